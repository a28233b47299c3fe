//! Runs nginx, HAProxy or Varnish in front of members, if installed. Each proxy uses a free loopback port and is stopped on drop.

use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use metcd_harness::{SOON, free_port};

/// A running proxy.
pub struct Gateway {
    child: Child,
    pub port: u16,
    dir: tempfile::TempDir,
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // Use SIGTERM, because varnishd must stop its child process.
        let _ = Command::new("kill").arg(self.child.id().to_string()).status();
        let deadline = Instant::now() + Duration::from_secs(10);
        while matches!(self.child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                let _ = self.child.kill();
                let _ = self.child.wait();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        if std::thread::panicking() {
            println!("---- proxy log ----\n{}", self.said());
        }
    }
}

impl Gateway {
    /// Starts nginx with Debian's defaults and `site` as a `conf.d` file. `{port}` is the listen port. Returns `None` if it is not
    /// installed.
    pub fn nginx(site: &str) -> Option<Gateway> {
        let main = |dir: &Path| {
            let dir = dir.display();
            let temp = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {dir}/{kind};"));
            format!(
                "daemon off; master_process off; pid {dir}/pid; error_log stderr;\nevents {{}}\n\
                 http {{ {} access_log off; sendfile on; tcp_nopush on; gzip on; include {dir}/site; }}\n",
                temp.join(" ")
            )
        };
        Gateway::start("nginx", site, |dir| {
            std::fs::write(dir.join("main"), main(dir)).unwrap();
            vec!["-e".into(), "stderr".into(), "-c".into(), dir.join("main").display().to_string()]
        })
    }

    /// Starts HAProxy with a complete configuration.
    pub fn haproxy(config: &str) -> Option<Gateway> {
        Gateway::start("haproxy", config, |dir| {
            vec!["-db".into(), "-f".into(), dir.join("site").display().to_string()]
        })
    }

    /// Starts Varnish with its defaults and `rules` in front of one member.
    pub fn varnish(member: u16, rules: &str) -> Option<Gateway> {
        let port = free_port();
        let vcl = format!("vcl 4.1;\nbackend default {{ .host = \"127.0.0.1\"; .port = \"{member}\"; }}\n{rules}# {{port}}\n");
        Gateway::start_at(port, "varnishd", &vcl, |dir| {
            let path = |name: &str| dir.join(name).display().to_string();
            let address = format!("127.0.0.1:{port}");
            ["-F", "-j", "none", "-n", &path("work"), "-a", &address, "-f", &path("site")]
                .map(str::to_owned)
                .to_vec()
        })
    }

    fn start(program: &str, config: &str, args: impl Fn(&Path) -> Vec<String>) -> Option<Gateway> {
        Gateway::start_at(free_port(), program, config, args)
    }

    fn start_at(port: u16, program: &str, config: &str, args: impl Fn(&Path) -> Vec<String>) -> Option<Gateway> {
        assert!(config.contains("{port}"), "the configuration has no port placeholder: {config}");
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("site"), config.replace("{port}", &port.to_string())).unwrap();
        let log = std::fs::File::create(dir.path().join("log")).unwrap();
        // Debian installs the proxies in sbin, which is not in every PATH.
        let path = format!("{}:/usr/sbin:/usr/local/sbin", std::env::var("PATH").unwrap_or_default());
        let started = Command::new("env")
            .arg(format!("PATH={path}"))
            .args(["sh", "-c", "command -v \"$0\" >/dev/null || exit 127; exec \"$0\" \"$@\"", program])
            .args(args(dir.path()))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        let mut gateway = Gateway {
            child: started.unwrap(),
            port,
            dir,
        };
        let deadline = Instant::now() + SOON;
        while TcpStream::connect(("127.0.0.1", port)).is_err() {
            if let Some(status) = gateway.child.try_wait().unwrap() {
                assert_eq!(status.code(), Some(127), "{program} exited: {}", gateway.said());
                // Write to stderr directly, because the test harness hides the output of passing tests.
                let _ = writeln!(std::io::stderr(), "!!! NOT TESTED: members behind {program}. It is not installed");
                return None;
            }
            assert!(Instant::now() < deadline, "{program} does not listen: {}", gateway.said());
            std::thread::sleep(Duration::from_millis(20));
        }
        Some(gateway)
    }

    fn said(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

//! Runs a proxy, such as nginx, HAProxy or Varnish, in front of members, if installed. Each proxy uses a free loopback port and is stopped on drop.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use metcd_harness::{ServerProcess, free_port, not_tested, poll};

/// A running proxy.
pub struct Gateway {
    process: ServerProcess,
    pub port: u16,
    _dir: tempfile::TempDir,
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // Use SIGTERM, because varnishd must stop its child process.
        if self.process.is_running() {
            self.process.terminate();
            poll(Duration::from_secs(10), || (!self.process.is_running()).then_some(()));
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

    /// Starts a program that listens on this port. Returns `None` if it is not installed.
    pub fn start_at(port: u16, program: &str, config: &str, args: impl Fn(&Path) -> Vec<String>) -> Option<Gateway> {
        assert!(config.contains("{port}"), "the configuration has no port placeholder: {config}");
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("site"), config.replace("{port}", &port.to_string())).unwrap();
        // Debian installs the proxies in sbin, which is not in every PATH.
        let path = format!("{}:/usr/sbin:/usr/local/sbin", std::env::var("PATH").unwrap_or_default());
        let mut command = Command::new("env");
        command.arg(format!("PATH={path}"));
        command.args(["sh", "-c", "command -v \"$0\" >/dev/null || exit 127; exec \"$0\" \"$@\"", program]);
        let process = ServerProcess::spawn_with_log(command.args(args(dir.path())), &dir.path().join("log"));
        let mut gateway = Gateway { process, port, _dir: dir };
        let listens = |_: &_| TcpStream::connect(("127.0.0.1", port)).is_ok();
        if let Err(status) = gateway.process.try_until(&format!("{program} listens"), listens) {
            assert_eq!(status.code(), Some(127), "{program} exited");
            not_tested(&format!("members behind {program}. It is not installed"));
            return None;
        }
        Some(gateway)
    }

    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

//! Configuration goes from a git repository into Traefik, nginx and a service, and back, while the leader crashes.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metcd_harness::{Cluster, Running, Setup, binary, client, end_of, free_ports, program, soon, succeeds};

use crate::gateway::Gateway;

/// Traefik and nginx each get two headers from two files. A mixture of two commits would give them different values.
const COMMIT: &str = r#"
cd origin
headers=traefik/http/middlewares/tag/headers/customresponseheaders
mkdir -p nginx service $headers traefik/http/routers/web/middlewares traefik/http/services/web/loadbalancer/servers/0
echo "$TAG" >$headers/Traefik-A
echo "$TAG" >$headers/Traefik-B
echo 'PathPrefix(`/`)' >traefik/http/routers/web/rule
echo 10 >traefik/http/routers/web/priority
echo web >traefik/http/routers/web/service
echo tag >traefik/http/routers/web/middlewares/0
echo "http://127.0.0.1:$NGINX_PORT" >traefik/http/services/web/loadbalancer/servers/0/url
echo "add_header Nginx-A $TAG always;" >nginx/a.conf
echo "add_header Nginx-B $TAG always;" >nginx/b.conf
echo "hello $TAG" >service/greeting
[ "$TAG" != worse ] || echo 'return 418;' >nginx/broken.conf
git add . && git -c user.name=a -c user.email=a@example.com commit -qm "$TAG"
cd .. && rm -rf clone && git clone -q origin clone
"#;

const SERVICE: &str = "
import http.server, os, sys
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(os.environ['GREETING'].encode())
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(('127.0.0.1', int(sys.argv[1])), Handler).serve_forever()
";

/// The status, the versions of Traefik and nginx, and the body of a response.
type Page = (u16, [String; 4], String);

struct Site {
    dir: PathBuf,
    endpoints: String,
    nginx_port: u16,
}

/// Gets SIGTERM on drop, so that it stops its program.
struct Daemon(Running);

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Ok(None) = self.0.0.try_wait() {
            self.0.signal("TERM");
            end_of(&mut self.0.0);
        }
    }
}

impl Site {
    fn shell(&self, script: &str) -> Command {
        let mut command = program("sh");
        let path = format!("{}:/usr/sbin", std::env::var("PATH").unwrap());
        command.args(["-ec", script]).current_dir(&self.dir).env("PATH", path);
        command.env("METCD_ENDPOINTS", &self.endpoints).env("METCD_TIMEOUT", "60s");
        command.env("M", binary()).env("NGINX_PORT", self.nginx_port.to_string());
        command.env("GIT_CONFIG_GLOBAL", "/dev/null");
        command
    }

    fn daemon(&self, args: &str) -> Daemon {
        Daemon(Running::spawn(&mut self.shell(&format!("exec \"$M\" {args}"))))
    }

    /// Commits, clones and syncs. Returns the revision.
    fn deploy(&self, tag: &str) -> u64 {
        succeeds(self.shell(COMMIT).env("TAG", tag));
        let done = succeeds(&mut self.shell("\"$M\" sync clone --prefix site/ -o json"));
        serde_json::from_str::<serde_json::Value>(&done.text()).unwrap()["revision"]
            .as_u64()
            .unwrap()
    }

    /// A reload needs the master process. The first server only keeps an empty list of upstreams valid.
    fn start_nginx(&self) -> Option<Gateway> {
        let (dir, port) = (self.dir.display(), self.nginx_port);
        let temp = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {dir}/{kind};"));
        let config = format!(
            "daemon off; pid {dir}/nginx.pid; error_log stderr; events {{}}\n\
             http {{ {} access_log off;\n\
             upstream app {{ server 127.0.0.1:1 down; include {dir}/upstreams/*; }}\n\
             server {{ listen 127.0.0.1:{port}; location / {{ include {dir}/live/*.conf; proxy_pass http://app; }} }} }}\n",
            temp.join(" ")
        );
        let file = self.dir.join("nginx.conf");
        std::fs::write(&file, config).unwrap();
        let args = ["-e", "stderr", "-c", file.to_str().unwrap()].map(str::to_owned);
        Gateway::start_at(port, "nginx", "{port}", |_| args.to_vec())
    }

    fn start_traefik(&self, port: u16) -> Option<Gateway> {
        let args = [
            "--global.checknewversion=false".to_owned(),
            "--global.sendanonymoususage=false".to_owned(),
            format!("--entrypoints.web.address=127.0.0.1:{port}"),
            "--entrypoints.web.transport.lifecycle.gracetimeout=1s".to_owned(),
            "--providers.providersthrottleduration=100ms".to_owned(),
            "--providers.etcd.rootkey=site/traefik".to_owned(),
            format!("--providers.etcd.endpoints={}", self.endpoints.replace("http://", "")),
        ];
        Gateway::start_at(port, "traefik", "{port}", |_| args.to_vec())
    }
}

async fn page(http: &reqwest::Client, url: &str) -> Option<Page> {
    let response = http.get(url).send().await.ok()?;
    let header = |name| response.headers().get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
    let versions = ["traefik-a", "traefik-b", "nginx-a", "nginx-b"].map(header);
    Some((response.status().as_u16(), versions, response.text().await.ok()?))
}

/// Reads the two files of one version, unless it has been removed.
fn files(live: &Path) -> Option<[String; 2]> {
    let version = live.join("..data").canonicalize().ok()?;
    let tag = |name| Some(std::fs::read_to_string(version.join(name)).ok()?.split(' ').nth(2)?.to_owned());
    Some([tag("a.conf")?, tag("b.conf")?])
}

/// Collects each pair of versions that a reader gets.
async fn observe(url: String, live: PathBuf, pairs: Arc<Mutex<BTreeSet<[String; 2]>>>) -> Infallible {
    let http = client();
    loop {
        if let Some((_, [a, b, c, d], _)) = page(&http, &url).await {
            pairs.lock().unwrap().extend([[a, b], [c, d]]);
        }
        pairs.lock().unwrap().extend(files(&live));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deployments_reach_traefik_nginx_and_a_service_and_are_reverted_through_a_leader_crash() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let (dir, [nginx_port, traefik_port, service_port]) = (tempfile::tempdir().unwrap(), free_ports());
    let site = Site {
        dir: dir.path().to_owned(),
        endpoints: cluster.urls().join(","),
        nginx_port,
    };
    succeeds(&mut site.shell("git init -q origin"));
    site.deploy("good");

    // A reload before the start of nginx fails, and is repeated.
    let reload = "-- nginx -e stderr -c \"$PWD/nginx.conf\" -s reload";
    let _settings = site.daemon(&format!("mirror --prefix site/nginx/ --directory live {reload}"));
    let _upstreams = site.daemon(&format!("mirror --prefix registry/ --directory upstreams {reload}"));
    let (Some(_nginx), Some(traefik)) = (site.start_nginx(), site.start_traefik(traefik_port)) else {
        return;
    };
    let pairs = Arc::default();
    let observer = tokio::spawn(observe(traefik.url(), site.dir.join("live"), Arc::clone(&pairs)));
    let (http, url) = (client(), traefik.url());
    let serves = async |status: u16, tag: &str| {
        let is_served = |page: Page| page.0 == status && page.1 == [tag; 4] && (status != 200 || page.2 == format!("hello {tag}"));
        soon(&format!("{status} for {tag}"), async || {
            page(&http, &url).await.is_some_and(is_served)
        })
        .await;
    };
    serves(502, "good").await;

    std::fs::write(site.dir.join("service.py"), SERVICE).unwrap();
    let service = site.daemon(&format!(
        "register registry/one 'server 127.0.0.1:{service_port} max_fails=0;' --check 'test ! -e unhealthy' -- \
         \"$M\" run --prefix site/service/ --uppercase --restart -- python3 service.py {service_port}"
    ));
    serves(200, "good").await;
    std::fs::write(site.dir.join("unhealthy"), "").unwrap();
    serves(502, "good").await;
    let direct = page(&http, &format!("http://127.0.0.1:{service_port}")).await;
    assert_eq!(direct.unwrap().2, "hello good", "a failed check stops no program");
    std::fs::remove_file(site.dir.join("unhealthy")).unwrap();
    serves(200, "good").await;

    let leader = cluster.leader().await;
    cluster.node(leader).kill();
    let bad = site.deploy("bad");
    serves(200, "bad").await;
    let worse = site.deploy("worse");
    serves(418, "worse").await;
    cluster.start_member(leader).await;
    let leader = cluster.leader().await;
    succeeds(&mut site.shell(&format!("\"$M\" revert {worse}")));
    cluster.node(leader).kill();
    serves(200, "bad").await;
    succeeds(&mut site.shell(&format!("\"$M\" revert {bad}")));
    serves(200, "good").await;
    succeeds(&mut site.shell("git -C clone checkout -q HEAD~2 && \"$M\" sync clone --prefix site/ --check"));

    drop(service);
    assert_eq!(site.shell("\"$M\" get registry/one").output().unwrap().stdout, b"");
    serves(502, "good").await;
    observer.abort();
    let pairs = pairs.lock().unwrap();
    assert!(pairs.iter().all(|[one, other]| one == other), "{pairs:?}");
    assert!(pairs.iter().any(|[one, _]| one == "good"), "{pairs:?}");
}

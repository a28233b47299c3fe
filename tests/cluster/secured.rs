//! Enabling peer TLS, rotating its secret and disabling it under load.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use metcd_harness::{Cluster, Node, SOON, Setup, eventually, soon};
use metcd_setup::tls::{PeerKeys, PeerSecret};
use reqwest::Method;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;

use crate::figures::sample;
use crate::upgrade::Load;

const WRITERS: u64 = 32;
const ACCEPTS_PLAINTEXT: &str = "plaintext connections are also accepted";

/// Restarts a member gracefully with these `[tls.peer]` settings.
pub async fn restart(cluster: &mut Cluster, load: &Load, id: u64, settings: &[String]) {
    load.progress(50).await;
    let node = cluster.node(id);
    node.terminate();
    let ended = node.ended(SOON).await;
    assert!(ended.success(), "member {id}: {ended}");
    node.drop_args("--set");
    settings.iter().for_each(|setting| node.set(setting));
    node.start();
    cluster.ready(id).await;
    load.progress(50).await;
}

async fn plain_connections(cluster: &Cluster, id: u64) -> Option<f64> {
    sample(cluster, id, "metcd_peer_plain_connections").await
}

async fn none_is_plain(cluster: &Cluster) {
    for id in cluster.ids() {
        eventually("no plaintext peer connections", SOON, async || {
            (plain_connections(cluster, id).await? == 0.0).then_some(())
        })
        .await;
    }
}

/// Returns the number of times that a member has reloaded its secrets.
fn times_read(node: &Node) -> usize {
    node.log_text().matches("reloaded the peer TLS secrets").count()
}

pub fn write_secrets(path: &Path, secrets: &[&PeerSecret]) {
    let lines: Vec<String> = secrets.iter().map(|secret| secret.reveal()).collect();
    // A member could read the file between its truncation and the write.
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, lines.join("\n")).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_tls_is_enabled_rotated_and_disabled_under_load_without_errors() {
    let mut cluster = Cluster::start(Setup::default().permitting(ACCEPTS_PLAINTEXT)).await;
    let (old, new) = (PeerSecret::random(), PeerSecret::random());
    let file = |id: u64| cluster.dir().join(format!("peer{id}.secret"));
    let files: Vec<_> = (1..=3).map(file).collect();
    files.iter().for_each(|file| write_secrets(file, &[&old]));
    let secret = |id: u64| format!("tls.peer.secret_file={}", files[id as usize - 1].display());
    let accept = "tls.peer.plain=accept".to_owned();
    let load = Load::start(&cluster.urls(), WRITERS);

    for id in 1..=3 {
        restart(&mut cluster, &load, id, &[secret(id), accept.clone()]).await;
        if id == 1 {
            eventually("a plaintext peer connection", SOON, async || {
                (plain_connections(&cluster, 1).await? > 0.0).then_some(())
            })
            .await;
        }
    }
    none_is_plain(&cluster).await;
    for id in 1..=3 {
        restart(&mut cluster, &load, id, &[secret(id)]).await;
    }

    for secrets in [&[&old, &new][..], &[&new, &old], &[&new]] {
        let before: Vec<usize> = cluster.nodes.iter().map(times_read).collect();
        for file in &files {
            write_secrets(file, secrets);
            load.progress(50).await;
        }
        soon("every member to reload the secrets", async || {
            let mut now = cluster.nodes.iter().map(times_read).zip(&before);
            now.all(|(now, before)| now > *before)
        })
        .await;
        load.progress(100).await;
    }
    cluster.assert_only_permitted_warnings();

    // A member with only the old secret is excluded.
    write_secrets(&files[2], &[&old]);
    let node = cluster.node(3);
    node.kill();
    node.start();
    soon("member 3 to be without a leader", async || {
        let (status, _) = cluster.get(3, "readyz").await;
        status == 503
    })
    .await;
    write_secrets(&files[2], &[&new]);
    cluster.ready(3).await;

    for id in 1..=3 {
        restart(&mut cluster, &load, id, &[secret(id), accept.clone()]).await;
    }
    for id in 1..=3 {
        restart(&mut cluster, &load, id, &[]).await;
    }
    // The warnings about the old secret in the earlier runs were correct.
    let last_runs = Vec::from_iter(cluster.nodes.iter().flat_map(|node| node.runs().into_iter().take(2)));
    let mut unexpected = cluster.unexpected_warnings();
    unexpected.retain(|line| last_runs.iter().any(|run| run.log.contains(line)));
    assert_eq!(unexpected, [""; 0]);
    let acknowledged = load.end().await;
    let found = cluster.all(1, "load/").await.len() as u64;
    assert!(found >= acknowledged, "{found} of {acknowledged} writes exist");
    cluster.same_content(&[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_crash_and_pause_of_a_secured_leader_cause_no_false_warning() {
    let mut cluster = Cluster::start(Setup::routine(3).secured(true)).await;
    let stopped = cluster.leader().await;
    cluster.stop(stopped).await;
    write_without(&cluster, stopped).await;
    cluster.node(stopped).start();
    cluster.all_ready().await;

    let killed = cluster.leader().await;
    cluster.node(killed).kill();
    write_without(&cluster, killed).await;
    cluster.node(killed).start();
    cluster.all_ready().await;

    let paused = cluster.leader().await;
    cluster.node(paused).pause();
    write_without(&cluster, paused).await;
    cluster.node(paused).resume();
    cluster.all_ready().await;
    cluster.same_content(&[1, 2, 3]).await;
}

async fn write_without(cluster: &Cluster, absent: u64) {
    let status = cluster.put(absent % 3 + 1, "k", "v").await.unwrap();
    assert!(status.is_success(), "{status} without member {absent}");
}

/// Duration of a flood of unauthorized requests.
const FLOOD: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_handshakes_and_logins_cause_no_election() {
    let dir = tempfile::tempdir().unwrap();
    let [ours, theirs] = ["ours", "theirs"].map(|name| dir.path().join(name));
    for file in [&ours, &theirs] {
        write_secrets(file, &[&PeerSecret::random()]);
    }
    let cluster = Cluster::start(Setup::default().set(&format!("tls.peer.secret_file={}", ours.display()))).await;
    eventually("feature level 2", SOON, async || {
        cluster.status(1).await["feature_level"].as_u64().filter(|&level| level >= 2)
    })
    .await;
    for (path, body) in [
        ("/v1/auth/users/root", json!({ "roles": ["root"], "password": "correct horse" })),
        ("/v1/auth/users/anonymous", json!({ "roles": ["monitor"] })),
        ("/v1/auth", json!({ "enabled": true })),
    ] {
        let (status, answer) = cluster.call(Method::PUT, 1, path, Some(body)).await;
        assert!([200, 201].contains(&status), "{path}: {answer}");
    }

    let stranger = TlsConnector::from(PeerKeys::open(&theirs).unwrap().client_config().unwrap());
    let leader_and_term = async || {
        let leader = cluster.leader().await;
        (leader, cluster.status(leader).await["term"].as_u64())
    };
    // Retry, because a machine stall of one second also causes an election.
    for _ in 0..5 {
        let before = leader_and_term().await;
        let port = cluster.nodes[before.0 as usize - 1].peer_port;
        let (url, end) = (format!("{}/a", cluster.url(before.0)), Instant::now() + FLOOD);
        let knock = async |_| {
            while Instant::now() < end {
                let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                let name = ServerName::try_from("member").unwrap();
                let _ = timeout(FLOOD, stranger.connect(name, socket)).await;
            }
        };
        let guess = async |guesser: u64| {
            for guess in 0.. {
                let password = format!("{guesser} {guess}");
                let asked = cluster.http.get(&url).basic_auth("root", Some(password)).send().await;
                assert_ne!(asked.unwrap().status(), 200);
                if Instant::now() > end {
                    return;
                }
            }
        };
        tokio::join!(join_all((0..32).map(knock)), join_all((0..16).map(guess)));
        let is_same = leader_and_term().await == before;
        if cluster.unless_overloaded(is_same, "the flood caused an election").is_some() {
            return;
        }
    }
    panic!("every flood caused an election");
}

/// Lets the proxies of a secured cluster terminate peer TLS.
pub fn peer_tls(secret: &std::path::Path) -> metcd_harness::PeerTls {
    let keys = metcd_setup::tls::PeerKeys::open(secret).unwrap();
    (keys.server_config().unwrap().into(), keys.client_config().unwrap().into())
}

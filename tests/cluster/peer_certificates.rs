//! Peers that authenticate each other with certificates of a CA.

use std::path::Path;

use metcd_harness::{Cluster, Setup};
use metcd_setup::tls::{Authority, CertFiles, Issued, PeerFiles, PeerKeys, PeerSecret};

use crate::secured::restart;
use crate::support::until_leaderless;
use crate::upgrade::Load;

/// Writes the files of one certificate and returns them.
fn save(dir: &Path, name: &str, ca: &Issued, issued: &Issued) -> CertFiles {
    let write = |extension: &str, text: &str| {
        let path = dir.join(format!("{name}.{extension}"));
        std::fs::write(&path, text).unwrap();
        path
    };
    CertFiles {
        cert: write("crt", &issued.cert),
        key: write("key", &issued.key),
        ca: Some(write("ca", &ca.cert)),
        ..CertFiles::default()
    }
}

fn settings(files: &CertFiles) -> Vec<String> {
    let pairs = [("cert", &files.cert), ("key", &files.key), ("ca", files.ca.as_ref().unwrap())];
    pairs.map(|(key, path)| format!("tls.peer.{key}={}", path.display())).into()
}

fn for_host(authority: &Authority, host: &str) -> Issued {
    authority.sign_peer(&[host.to_owned()], 365).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_changes_from_the_secret_to_certificates_under_load_without_errors() {
    let dir = tempfile::tempdir().unwrap();
    let (authority, ca) = Authority::create().unwrap();
    let secret_file = dir.path().join("secret");
    std::fs::write(&secret_file, PeerSecret::random().reveal()).unwrap();
    let secret = format!("tls.peer.secret_file={}", secret_file.display());
    let mut cluster = Cluster::start(Setup::routine(3).set(&secret)).await;
    let files = [1, 2, 3].map(|id| save(dir.path(), &format!("member{id}"), &ca, &for_host(&authority, "127.0.0.1")));
    let load = Load::start(&cluster.urls(), 8);
    // The way back has the same pairs of neighbouring steps.
    for step in [vec![secret.clone()], vec![secret, "tls.peer.present=cert".to_owned()], Vec::new()] {
        for (id, files) in (1..).zip(&files) {
            restart(&mut cluster, &load, id, &[settings(files), step.clone()].concat()).await;
        }
    }
    let acknowledged = load.end().await;
    let found = cluster.all(1, "load/").await.len() as u64;
    assert!(found >= acknowledged, "{found} of {acknowledged} writes exist");
    cluster.same_content(&[1, 2, 3]).await;
}

/// Sends an empty batch to member 1 in the name of member 2. Returns the problem code, or `None` if the handshake fails.
async fn impersonate(cluster: &Cluster, files: CertFiles, advertised: &str) -> Option<String> {
    let keys = PeerKeys::load(PeerFiles {
        certificate: Some(files),
        ..PeerFiles::default()
    });
    let tls = keys.unwrap().client_config().unwrap().as_ref().clone();
    let client = reqwest::Client::builder()
        .no_proxy()
        .tls_backend_preconfigured(tls)
        .build()
        .unwrap();
    let members = cluster.get_json(1, "/members").await.unwrap();
    let sender = format!("cluster={};from=2;incarnation=1;to=1", members["cluster_id"].as_str().unwrap());
    let request = client
        .post(format!("https://127.0.0.1:{}/raft", cluster.nodes[0].peer_port))
        .header("metcd-header-checksum", crc32c::crc32c(format!("{sender}{advertised}").as_bytes()))
        .header("metcd-peer", sender)
        .header("metcd-peer-url", advertised);
    let problem: serde_json::Value = request.send().await.ok()?.json().await.unwrap();
    Some(problem["code"].as_str().unwrap().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_acts_only_as_the_member_at_its_host_until_it_is_revoked() {
    let dir = tempfile::tempdir().unwrap();
    let ((authority, ca), (other, _)) = (Authority::create().unwrap(), Authority::create().unwrap());
    let issued = [1, 2, 3].map(|_| for_host(&authority, "127.0.0.1"));
    let crl = dir.path().join("crl.pem");
    let unused = for_host(&authority, "127.0.0.1");
    std::fs::write(&crl, authority.revoke(None, unused.cert.as_bytes()).unwrap()).unwrap();
    let mut cluster = Cluster::prepare(Setup::default().set(&format!("tls.peer.crl={}", crl.display()))).await;
    for (node, issued) in cluster.nodes.iter_mut().zip(&issued) {
        for setting in settings(&save(dir.path(), &format!("member{}", node.id), &ca, issued)) {
            node.set(&setting);
        }
        node.start();
    }
    cluster.all_ready().await;
    cluster.same_content(&[1, 2, 3]).await;

    let own_url = cluster.nodes[1].peer_url.clone();
    for (certificate, advertised, expected) in [
        // The right host passes the certificate check and fails the next one.
        (for_host(&authority, "127.0.0.1"), &*own_url, Some("member_reincarnated")),
        (for_host(&authority, "other.example"), &own_url, Some("certificate_mismatch")),
        (
            for_host(&authority, "other.example"),
            "http://other.example:1",
            Some("certificate_mismatch"),
        ),
        (for_host(&other, "127.0.0.1"), &own_url, None),
        (unused, &own_url, None),
    ] {
        let code = impersonate(&cluster, save(dir.path(), "intruder", &ca, &certificate), advertised).await;
        assert_eq!(code.as_deref(), expected, "{advertised}");
    }

    let next = dir.path().join("next.pem");
    std::fs::write(&next, authority.revoke(None, issued[2].cert.as_bytes()).unwrap()).unwrap();
    std::fs::rename(next, &crl).unwrap();
    cluster.nodes.iter().for_each(|node| node.signal("HUP"));
    until_leaderless("member 3 to be without a leader", &cluster, 3).await;
    cluster.put_soon(1, "a", "b").await;
    // A new certificate needs no restart.
    save(dir.path(), "member3", &ca, &for_host(&authority, "127.0.0.1"));
    cluster.nodes[2].signal("HUP");
    cluster.ready(3).await;
    assert_eq!(cluster.get(3, "a").await, (200, "b".to_owned()));
}

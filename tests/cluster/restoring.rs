//! Restores from pipes and under clients that keep their IDs, and `auth.root_token_file` in a cluster with keys.

use std::process::Command;

use metcd_harness::{Cluster, SOON, Setup, eventually, soon};

use crate::identity::{back_up, metcd, restore, standalone, start_with};

async fn get_as(http: &reqwest::Client, token: &str, url: String) -> reqwest::Result<String> {
    http.get(url).bearer_auth(token).send().await?.text().await
}

#[tokio::test]
async fn backup_is_read_from_a_pipe() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    standalone(&mut cluster, 1, "v").await;
    back_up(&mut cluster, "backup");
    let (dir, data) = (cluster.dir().to_owned(), cluster.node(1).data_dir.clone());
    let run = |script: &str| {
        let mut bash = Command::new("bash");
        bash.args(["-c", script])
            .current_dir(&dir)
            .env("M", env!("CARGO_BIN_EXE_metcd"))
            .env("METCD__NODE__DATA_DIR", &data)
            .output()
            .unwrap()
    };
    for (script, message) in [
        ("head -c -9 backup | \"$M\" snapshot restore -", "standard input"),
        ("yes | \"$M\" snapshot restore -", "standard input"),
        ("gzip <backup | \"$M\" snapshot status -", "gzip"),
        ("cat backup | TMPDIR=missing \"$M\" snapshot restore -", "TMPDIR"),
    ] {
        let output = run(script);
        assert_eq!(output.status.code(), Some(1), "{script}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
        assert!(!data.exists(), "{script}");
    }
    for source in ["-", "/dev/stdin", "<(cat backup)"] {
        for command in ["status", "restore"] {
            let output = run(&format!("cat backup | \"$M\" snapshot {command} {source}"));
            assert!(output.status.success(), "{source}: {output:?}");
        }
        cluster.start_member(1).await;
        assert_eq!(cluster.get(1, "k").await, (200, "v".to_owned()));
        cluster.wipe(1);
    }
}

/// Restores member 1 to all members and starts them with a root token file. Returns the secret of the token.
async fn restore_with_root_token(cluster: &mut Cluster) -> String {
    let file = back_up(cluster, "backup");
    let (secret, token_file) = ("5a".repeat(32), cluster.dir().join("root.token"));
    std::fs::write(&token_file, format!("mct_1_{secret}")).unwrap();
    let ids = cluster.ids();
    for &id in &ids {
        restore(cluster, id, &file, &ids);
        cluster.node(id).set(&format!("auth.root_token_file={}", token_file.display()));
        start_with(cluster, id, &ids);
    }
    is_never_open(cluster).await;
    secret
}

async fn is_never_open(cluster: &Cluster) {
    soon("all members to require credentials", async || {
        let mut statuses = Vec::new();
        for id in cluster.ids() {
            statuses.push(cluster.get(id, "k?consistency=serializable").await.0);
        }
        assert!(!statuses.contains(&200), "{statuses:?}");
        statuses.iter().all(|status| *status == 401)
    })
    .await;
}

/// Restarts all members at once with a root token file. Returns the token.
async fn restart_with_root_token(cluster: &mut Cluster) -> String {
    let (token, file) = (format!("mct_1_{}", "5a".repeat(32)), cluster.dir().join("root.token"));
    std::fs::write(&file, &token).unwrap();
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes {
        node.add_env("METCD__AUTH__ROOT_TOKEN_FILE", &file);
        node.start();
    }
    token
}

#[tokio::test]
async fn root_token_file_protects_a_cluster_with_keys_until_auth_disable() {
    let mut cluster = Cluster::start(Setup::of(3)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    metcd(&["user", "add", "alice", "--endpoints", &cluster.url(1), "--timeout", "60s"]);
    let token = restart_with_root_token(&mut cluster).await;
    is_never_open(&cluster).await;
    let (http, url) = (cluster.http.clone(), cluster.url(1));
    let get = async |path: &str| get_as(&http, &token, format!("{url}/{path}")).await.ok();
    assert_eq!(get("k").await.unwrap(), "v");
    eventually("one token and no further role", SOON, async || {
        let listed = get("v1/auth/tokens").await? + &get("v1/auth/roles").await?;
        (listed.matches("root_token_file").count() == 1).then_some(())
    })
    .await;

    let disable = http.put(format!("{url}/v1/auth")).json(&serde_json::json!({"enabled": false}));
    assert_eq!(disable.bearer_auth(&token).send().await.unwrap().status(), 200);
    // A graceful shutdown records the commit index, so the start finds authentication disabled.
    cluster.node(1).shut_down().await;
    restart_with_root_token(&mut cluster).await;
    cluster.logs(1, "because the user root exists").await;
    for id in 1..=3 {
        soon("anonymous access", async || cluster.get(id, "k").await.0 == 200).await;
    }
}

#[tokio::test]
async fn root_token_file_is_applied_after_a_crash_between_its_steps() {
    let mut cluster = Cluster::start(Setup::of(1)).await;
    assert!(cluster.put(1, "k", "v").await.unwrap().is_success());
    let url = cluster.url(1);
    for step in [&["role", "add", "root_token_file"][..], &["user", "add", "root", "--role", "root"]] {
        metcd(&[step, &["--endpoints", &url, "--timeout", "60s"]].concat());
    }
    let token = restart_with_root_token(&mut cluster).await;
    is_never_open(&cluster).await;

    // After a crash before the last step, only the role remains.
    let (http, role) = (cluster.http.clone(), format!("{url}/v1/auth/roles/root_token_file"));
    let is_deleted = async || (http.get(&role).bearer_auth(&token).send().await.ok()?.status() == 404).then_some(());
    eventually("the deletion of the role", SOON, is_deleted).await;
    let created = http.put(&role).bearer_auth(&token).body("{}").send().await.unwrap();
    assert_eq!(created.status(), 201);
    restart_with_root_token(&mut cluster).await;
    eventually("the deletion of the role after a restart", SOON, is_deleted).await;
}

#[tokio::test]
async fn backup_without_users_is_never_open_with_a_root_token_file() {
    let mut cluster = Cluster::prepare(Setup::of(3)).await;
    standalone(&mut cluster, 1, "v").await;
    let token = format!("mct_1_{}", restore_with_root_token(&mut cluster).await);
    let (http, url) = (cluster.http.clone(), cluster.url(1));
    let get = async |path: &str| get_as(&http, &token, format!("{url}/{path}")).await.unwrap();
    assert_eq!(get("k").await, "v");
    soon("exactly one token", async || {
        get("v1/auth/tokens").await.matches("root_token_file").count() == 1
    })
    .await;

    // An administrator's decision to disable authentication survives a restart.
    let marker = cluster.node(1).data_dir.join("restored-open");
    soon("the end of the restore", async || !marker.exists()).await;
    let disable = http
        .put(format!("{url}/v1/auth"))
        .bearer_auth(&token)
        .json(&serde_json::json!({"enabled": false}));
    assert_eq!(disable.send().await.unwrap().status(), 200);
    start_with(&mut cluster, 1, &[1, 2, 3]);
    soon("anonymous access", async || cluster.get(1, "k").await.0 == 200).await;
}

#[tokio::test]
async fn backup_with_disabled_authentication_is_never_open_with_a_root_token_file() {
    let mut cluster = Cluster::prepare(Setup::of(1)).await;
    standalone(&mut cluster, 1, "v").await;
    let url = cluster.url(1);
    metcd(&["user", "add", "alice", "--endpoints", &url, "--timeout", "60s"]);
    metcd(&["token", "new", "alice", "--endpoints", &url, "--timeout", "60s"]);
    let secret = restore_with_root_token(&mut cluster).await;
    cluster.logs(1, "with the prefix").await;
    let log = cluster.node(1).log_text();
    let prefix = log.split_whitespace().find(|word| word.starts_with("mct_")).unwrap();
    let request = cluster.http.get(format!("{url}/k")).bearer_auth(format!("{prefix}{secret}"));
    assert_eq!(request.send().await.unwrap().text().await.unwrap(), "v");
}

#[tokio::test]
async fn restored_clusters_repeat_no_lease_id_and_no_revision() {
    let mut cluster = Cluster::prepare(Setup::routine(3)).await;
    // This backup keeps its level until all restored members run.
    cluster.node(1).add_env("METCD__CLUSTER__FEATURE_LEVEL", "4");
    standalone(&mut cluster, 1, "v").await;
    let mut files = vec![back_up(&mut cluster, "original")];
    cluster.node(1).add_env(
        "METCD__CLUSTER__FEATURE_LEVEL",
        metcd_core::state::command::FEATURE_LEVEL.to_string(),
    );
    let mut leases = std::collections::BTreeSet::from([1]);
    let mut revisions = Vec::new();
    for (ids, file) in [(&[1, 2, 3][..], 0), (&[1, 2, 3], 1), (&[1], 2), (&[1], 0), (&[1, 2, 3], 0)] {
        for &id in ids {
            restore(&mut cluster, id, &files[file], ids);
        }
        for &id in ids {
            start_with(&mut cluster, id, ids);
        }
        cluster.ready(1).await;
        let client = metcd::client::Client::new([cluster.url(1)]).unwrap().with_timeout(SOON);
        let id: u64 = client.grant_lease(SOON).await.unwrap().id.parse().unwrap();
        assert!(leases.insert(id) && id < 10u64.pow(14), "{id} after {leases:?}");
        revisions.push(client.put(b"k", "v").await.unwrap().revision);
        assert!(revisions.is_sorted_by(|earlier, later| earlier < later), "{revisions:?}");
        files.push(back_up(&mut cluster, &format!("backup{}", files.len())));
        cluster.wipe_each(ids[1..].iter().copied());
    }
}

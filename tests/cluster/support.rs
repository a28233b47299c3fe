//! Requests and waits that several files of this suite share.

use metcd_harness::{Cluster, SOON, client, eventually, soon};

/// Opens a watch that outlasts each wait of its test.
pub async fn open_watch(url: &str) -> reqwest::Response {
    client().get(url).timeout(SOON * 10).send().await.unwrap()
}

/// Waits until a member reports no leader.
pub async fn until_leaderless(what: &str, cluster: &Cluster, id: u64) {
    soon(what, async || cluster.status(id).await["leader"].is_null()).await;
}

/// Waits until the member list of member `id` has a name for each member.
pub async fn until_named(what: &str, cluster: &Cluster, id: u64) {
    eventually(what, SOON, async || {
        let table = cluster.get_json(id, "/members").await?;
        let mut names = table["members"].as_array()?.iter().map(|member| member["name"].as_str());
        names.all(|name| name.is_some_and(|name| !name.is_empty())).then_some(())
    })
    .await;
}

/// Returns the cluster ID that member 1 reports.
pub async fn cluster_id_of(cluster: &Cluster) -> String {
    let table = cluster.get_json(1, "/members").await.unwrap();
    table["cluster_id"].as_str().unwrap().to_owned()
}

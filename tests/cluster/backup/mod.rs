//! The continuous backup, with real members and real destinations. The failure scenarios run against a directory and against S3. A
//! simulated bucket has the faults that a test server lacks.

mod bucket;
mod destinations;
mod failures;
mod lost_data;
mod restores;
pub mod s3;
mod simulation;
pub mod store;
mod successors;

use metcd_harness::{Cluster, SOON, eventually};
use serde_json::Value;

use self::store::Store;
use crate::Seed;

/// Returns the field `backup` of the member that uploads.
async fn uploader_status(cluster: &Cluster) -> Option<Value> {
    for id in cluster.ids() {
        let status = cluster.status(id).await;
        if status["role"] == "leader" && status["backup"]["role"] == "uploader" {
            return Some(status["backup"].clone());
        }
    }
    None
}

/// Waits until the status of the uploader meets a condition.
async fn status_where(cluster: &Cluster, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    eventually(what, SOON, async || uploader_status(cluster).await.filter(&condition)).await
}

/// Returns the hash of the cluster at a revision, or at its current revision.
async fn live_hash(cluster: &Cluster, revision: Option<u64>) -> (u64, String) {
    let path = revision.map_or("/v1/hash".to_owned(), |revision| format!("/v1/hash?revision={revision}"));
    eventually("the hash", SOON, async || {
        let hash = cluster.get_json(cluster.ids()[0], &path).await?;
        Some((hash["revision"].as_u64()?, hash["hash"].as_str()?.to_owned()))
    })
    .await
}

/// Waits until the current revision is in a verified backup without errors, and returns the revision.
pub async fn caught_up(cluster: &Cluster) -> u64 {
    let (revision, _) = live_hash(cluster, None).await;
    status_where(cluster, "the backup to catch up", |status| {
        status["revision"].as_u64() >= Some(revision) && status["error"].is_null() && status["verification"] == "passed"
    })
    .await;
    revision
}

/// Writes a key, retrying across elections, and returns the revision afterwards.
async fn put(cluster: &Cluster, key: &str, value: &str) -> u64 {
    let id = cluster.ids()[0];
    cluster.put_soon(id, key, value).await;
    live_hash(cluster, None).await.0
}

/// Restores a revision and compares it with the cluster.
async fn check_revision(cluster: &Cluster, store: &Store, revision: u64) {
    let restored = store.restore(&["--revision", &revision.to_string()]).await;
    assert_eq!(restored, Ok(live_hash(cluster, Some(revision)).await));
}

/// Restores random revisions of all periods, and returns the number of revisions that can be restored.
pub async fn check_random_revisions(cluster: &Cluster, store: &Store, count: u64, seed: &mut Seed) -> u64 {
    let revisions: Vec<u64> = store.windows().await.into_iter().flat_map(|(from, to)| from..=to).collect();
    for _ in 0..count {
        check_revision(cluster, store, revisions[seed.below(revisions.len() as u64) as usize]).await;
    }
    revisions.len() as u64
}

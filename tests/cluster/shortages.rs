//! The record of each rejection for lack of memory or disk space: its status, code, message and metric. Scripts depend on them.

use metcd_harness::{Cluster, SOON, Setup, SmallDisk, eventually, noise};
use reqwest::Method;
use serde_json::{Value, json};

use crate::engines::{STORES, built};
use crate::full_memory::{fill_with_keys, run, start_as};

const FREE_SPACE: &str = "find the largest prefixes with `metcd du`, then delete keys and compact the history with `metcd compact --all`";
const NO_MEMORY: &str = "this member has too little free memory for";
const NO_SPACE_IN_ETCD: &str = "mvcc: database space exceeded";

/// A rejection. Each `#` stands for a number.
struct Recorded<'a> {
    limit: &'a str,
    cause: &'a str,
    advice: &'a str,
    remedy: &'a str,
}

impl Recorded<'_> {
    fn message(&self) -> String {
        format!("{}: {}", self.cause, self.advice)
    }

    fn shortage(&self) -> Value {
        json!({"limit": self.limit, "cause": self.cause, "remedy": self.remedy})
    }

    #[track_caller]
    fn assert_is(&self, (status, error): (u16, Value)) {
        let expected = json!({
            "type": "about:blank", "title": "Insufficient Storage", "status": 507, "detail": self.message(), "code": "quota_exceeded",
            "outcome": "not_applied", "shortage": self.shortage(),
        });
        assert_eq!((status, masked(&error)), (507, expected));
    }

    /// Checks a shortage that rejects all puts.
    async fn assert_stops_puts(&self, cluster: &Cluster) {
        self.assert_is(put(cluster).await);
        assert_in_etcd(cluster, "put", json!({"key": "eA=="}), NO_SPACE_IN_ETCD).await;
        let status = masked(&cluster.status(1).await);
        assert_eq!(status["writes_refused"], self.message());
        assert_eq!(status["shortage"], self.shortage());
        assert_eq!(status["ready"], true);
    }
}

fn masked(value: &Value) -> Value {
    match value {
        Value::String(text) => {
            let mut masked: Vec<char> = text.chars().map(|c| if c.is_ascii_digit() { '#' } else { c }).collect();
            masked.dedup_by(|a, b| (*a, *b) == ('#', '#'));
            String::from_iter(masked).into()
        }
        Value::Object(fields) => {
            // The command line turns the details into its advice, which its own tests follow.
            let texts = fields.iter().filter(|(name, _)| *name != "details");
            texts.map(|(name, value)| (name.clone(), masked(value))).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) => value.clone(),
    }
}

async fn put(cluster: &Cluster) -> (u16, Value) {
    cluster.call(Method::PUT, 1, "/x", Some(json!(noise(2000)))).await
}

async fn assert_in_etcd(cluster: &Cluster, method: &str, request: Value, message: &str) {
    let (status, error) = cluster.post(1, &format!("/v3/kv/{method}"), request).await;
    assert_eq!(
        (status, &error["code"], &masked(&error)["message"]),
        (429, &json!(8), &json!(format!("etcdserver: {message}")))
    );
}

async fn assert_metrics(cluster: &Cluster, lines: &[&str]) {
    let (_, page) = cluster.get(1, "metrics").await;
    for line in lines {
        assert!(page.lines().any(|found| found == *line), "{line}\n{page}");
    }
}

async fn put_until_rejected(cluster: &Cluster, value: &str) {
    let mut number = 0;
    eventually("a rejection", 4 * SOON, async || {
        number += 1;
        (cluster.put(1, &format!("v/{number}"), value).await.ok()? == 507).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quotas_of_a_prefix_and_of_the_store() {
    let cluster = &Cluster::start(Setup::of(1).set("limits.max_store_bytes=1MiB")).await;
    let quota = json!({"max_bytes": 1000});
    assert_eq!(cluster.call(Method::PUT, 1, "/v1/quotas?prefix=x", Some(quota)).await.0, 204);
    let prefix = Recorded {
        limit: "prefix_quota",
        cause: "the prefix `x` would exceed its quota of #B",
        advice: "raise the quota with `metcd quota set x #B`, or delete keys and compact the history with `metcd compact --all`",
        remedy: "raise the quota with `metcd quota set x #B`",
    };
    prefix.assert_is(put(cluster).await);
    assert_in_etcd(cluster, "put", json!({"key": "eA==", "value": "A".repeat(2800)}), &prefix.message()).await;

    put_until_rejected(cluster, &noise(300_000)).await;
    let store = Recorded {
        limit: "store",
        cause: "the store holds # bytes and limits.max_store_bytes is #",
        advice: &format!("raise the limit, or {FREE_SPACE}"),
        remedy: "restart each member with a higher limits.max_store_bytes",
    };
    store.assert_stops_puts(cluster).await;
    let metrics = [
        "metcd_quota_rejections_total 2",
        "metcd_limit_rejections_total{limit=\"prefix_quota\"} 2",
        "metcd_limit_rejections_total{limit=\"memory\"} 0",
        "metcd_disk_full 0",
    ];
    assert!(put(cluster).await.1.to_string().contains("limits.max_store_bytes is 1048576:"));
    assert_metrics(cluster, &metrics).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_space() {
    let cause = "# bytes are free on this member's disk and limits.min_free_disk is #";
    for store in built(&["memory", "rocksdb"]) {
        let mut cluster = Cluster::prepare(Setup::of(1).engines("sled", store).set("limits.min_free_disk=255MiB")).await;
        let Some(_disk) = SmallDisk::mount(&mut cluster, 256) else { break };
        cluster.start_member(1).await;
        put_until_rejected(&cluster, "v").await;
        let until = if store == "rocksdb" {
            ""
        } else {
            " until the rest fits into the free space"
        };
        let disk = Recorded {
            limit: "disk",
            cause,
            advice: &format!("delete keys and compact the history with `metcd compact --all`{until}, or free disk space to resume writes"),
            remedy: "free disk space or enlarge the disk",
        };
        disk.assert_stops_puts(&cluster).await;
        assert!(put(&cluster).await.1.to_string().contains("limits.min_free_disk is 267386880:"));
        assert_metrics(&cluster, &["metcd_disk_full 1"]).await;
    }
    let cluster = Cluster::start(Setup::of(1).set("limits.min_free_disk=1000000GiB")).await;
    put_until_rejected(&cluster, "v").await;
    let small_disk = Recorded {
        limit: "disk",
        cause: &format!("{cause}, but the disk size is only #"),
        advice: "lower or unset limits.min_free_disk",
        remedy: "lower or unset limits.min_free_disk",
    };
    small_disk.assert_stops_puts(&cluster).await;
    assert_metrics(&cluster, &["metcd_disk_full 1"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_memory_store() {
    let Some(limited) = start_as(Setup::of(1), 192).await else { return };
    let cluster = &limited.cluster;
    fill_with_keys(cluster, 3000, &"x".repeat(4000)).await;
    put_until_rejected(cluster, &noise(1_000_000)).await;
    let store = Recorded {
        limit: "memory",
        cause: "the store has filled this member's # MiB of memory before it reached limits.max_store_bytes",
        advice: &format!("{FREE_SPACE}, or add memory"),
        remedy: "add memory",
    };
    store.assert_stops_puts(cluster).await;

    assert!(put(cluster).await.1.to_string().contains("this member's 192 MiB"));

    let deletion = Recorded {
        cause: &format!("{NO_MEMORY} the deletion, because deleted keys need memory until their compaction"),
        advice: "delete fewer keys at once (`metcd del --prefix P --batches`). If that also fails, add memory, or discard all history \
                 with `metcd compact #`",
        ..store
    };
    deletion.assert_is(cluster.delete(1, "/v1/kv?prefix=k/").await);
    assert_in_etcd(
        cluster,
        "deleterange",
        json!({"key": "ay8=", "range_end": "azA="}),
        &deletion.message(),
    )
    .await;

    let sorted = json!({"key": "di8=", "range_end": "djA=", "limit": 1, "sort_target": "VALUE"});
    let list = format!("{NO_MEMORY} the sorted or filtered list or transaction: select a smaller range, or use a plain list");
    assert_in_etcd(cluster, "range", sorted.clone(), &list).await;
    let txn = json!({"success": [{"request_delete_range": {"key": "eA=="}}, {"request_range": sorted}]});
    let selection = format!("{NO_MEMORY} the keys that the transaction selects: set a lower limit, narrow the range, or add memory");
    assert_in_etcd(cluster, "txn", txn, &selection).await;
    let metrics = [
        "metcd_store_memory_percent 100",
        "metcd_limit_rejections_total{limit=\"memory\"} 4",
        "metcd_limit_rejections_total{limit=\"prefix_quota\"} 0",
    ];
    assert_metrics(cluster, &metrics).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deletion_that_exceeds_the_memory_of_a_store_on_disk_fails_and_a_smaller_one_succeeds() {
    let store = built(&STORES).last().unwrap();
    let Some(limited) = start_as(Setup::of(1).engines("sled", store), 256).await else {
        return;
    };
    let cluster = &limited.cluster;
    fill_with_keys(cluster, 13_000, &"x".repeat(4000)).await;
    let deletion = Recorded {
        limit: "memory",
        cause: &format!("{NO_MEMORY} the deletion"),
        advice: "delete fewer keys at once (`metcd del --prefix P --batches`), or add memory",
        remedy: "add memory",
    };
    deletion.assert_is(cluster.delete(1, "/v1/kv?prefix=k/").await);
    assert_metrics(cluster, &["metcd_limit_rejections_total{limit=\"memory\"} 1"]).await;
    let output = run(cluster, &["del", "--prefix", "k/", "--batches", "--timeout", "60s"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(cluster.all(1, "k/").await.is_empty());
}

//! Watches and paginated lists that resume on another member after a crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use metcd_harness::load::Writers;
use metcd_harness::{Cluster, SOON, Setup, client, in_time, soon};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::support::open_watch;

/// The revision and keys of each delivered change.
type Changes = Vec<(u64, Vec<String>)>;

/// Key that marks the end of the workload.
const END: &str = "end";

#[derive(Clone, Copy, Debug)]
enum Form {
    /// Resumed by `Last-Event-ID`.
    Events,
    /// Resumed by `from_revision`.
    Lines,
}

impl Form {
    fn request(self, url: &str, last: u64) -> reqwest::RequestBuilder {
        // Use a long timeout, so that only a crash closes the stream.
        let get = |query: &str| {
            client()
                .get(format!("{url}/v1/watch?prefix={query}"))
                .timeout(Duration::from_secs(600))
        };
        match self {
            Form::Events => get("").header("last-event-id", last.to_string()),
            Form::Lines => get(&format!("&from_revision={}", last + 1)).header("accept", "application/x-ndjson"),
        }
    }

    fn delimiter(self) -> &'static str {
        match self {
            Form::Events => "\n\n",
            Form::Lines => "\n",
        }
    }

    /// Parses a message if it is a change.
    fn change(self, message: &str) -> Option<Value> {
        match self {
            Form::Events => {
                let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name));
                if field("event: ") != Some("change") {
                    return None;
                }
                let change: Value = serde_json::from_str(field("data: ").unwrap()).unwrap();
                assert_eq!(change["revision"].to_string(), field("id: ").unwrap());
                Some(change)
            }
            Form::Lines => {
                let message: Value = serde_json::from_str(message).unwrap();
                (message["type"] == "change").then_some(message)
            }
        }
    }
}

/// Watches all keys after revision `last` until the stream closes or [`END`] arrives. A truncated message is ignored.
async fn follow(form: Form, url: String, last: u64, seen_upto: Arc<AtomicU64>) -> Changes {
    let mut response = form.request(&url, last).send().await.unwrap();
    assert_eq!(response.status(), 200);
    let (mut bytes, mut changes) = (Vec::new(), Vec::new());
    while let Ok(Some(chunk)) = response.chunk().await {
        bytes.extend_from_slice(&chunk);
        let delimiter = form.delimiter().as_bytes();
        while let Some(at) = bytes.windows(delimiter.len()).position(|found| found == delimiter) {
            let message = bytes.drain(..at + delimiter.len()).take(at).collect();
            let Some(change) = form.change(&String::from_utf8(message).unwrap()) else {
                continue;
            };
            let revision = change["revision"].as_u64().unwrap();
            let keys = change["events"].as_array().unwrap().iter();
            let keys: Vec<String> = keys.map(|event| event["kv"]["key"].as_str().unwrap().to_owned()).collect();
            let is_end = keys.iter().any(|key| key == END);
            changes.push((revision, keys));
            seen_upto.store(revision, Ordering::Relaxed);
            if is_end {
                return changes;
            }
        }
    }
    changes
}

/// A watcher that moves from member to member.
struct Watching {
    form: Form,
    seen_upto: Arc<AtomicU64>,
    stream: JoinHandle<Changes>,
    changes: Changes,
}

impl Watching {
    fn begin(form: Form, url: String) -> Watching {
        // An empty store is at revision 1.
        let seen_upto = Arc::new(AtomicU64::new(1));
        let stream = tokio::spawn(follow(form, url, 1, seen_upto.clone()));
        Watching {
            form,
            seen_upto,
            stream,
            changes: Vec::new(),
        }
    }

    /// Waits for `more` further changes.
    async fn progress(&self, more: u64) {
        let goal = self.seen_upto.load(Ordering::Relaxed) + more;
        soon(&format!("changes by {:?}", self.form), async || {
            self.seen_upto.load(Ordering::Relaxed) >= goal
        })
        .await;
    }

    /// Resumes on another member after the last complete message.
    async fn resume(&mut self, url: String) {
        self.changes.append(&mut (&mut self.stream).await.unwrap());
        let last = self.changes.last().map_or(1, |(revision, _)| *revision);
        self.stream = tokio::spawn(follow(self.form, url, last, self.seen_upto.clone()));
    }

    async fn end(mut self) -> Changes {
        let rest = in_time("the end marker arrives", self.stream).await.unwrap();
        self.changes.extend(rest);
        self.changes
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_29_watch_resumes_after_a_crash_without_gaps_or_duplicates() {
    // A memory store restores its history from a local snapshot or from the leader's.
    let mut cluster = Cluster::start(Setup::of(3).steady().snapshots(50, 10)).await;
    // Only writers on the killed member can get unknown outcomes.
    let writers = Writers::start(&cluster.urls(), 12, "w");
    let mut watched = cluster.leader().await;
    let mut clients = [Form::Events, Form::Lines].map(|form| Watching::begin(form, cluster.url(watched)));
    for round in 0..3 {
        for client in &clients {
            client.progress(150).await;
        }
        cluster.node(watched).kill();
        let next = watched % 3 + 1;
        for client in &mut clients {
            client.resume(cluster.url(next)).await;
        }
        for n in 0..10 {
            let put = |half: &str| json!({ "put": { "key": format!("pair/{round}-{n}/{half}"), "value": "v" } });
            let txn = json!({ "then": [put("a"), put("b")] });
            assert_eq!(cluster.post(next, "/v1/txn", txn).await.0, 200);
        }
        cluster.start_member(watched).await;
        watched = next;
    }
    writers.progress(100).await;
    let record = writers.stop().await;
    let end = cluster.send_put(1, END, "v").await.unwrap();
    let last: u64 = end.headers()["metcd-revision"].to_str().unwrap().parse().unwrap();
    for client in clients {
        let form = client.form;
        let changes = client.end().await;
        // An unfiltered watch receives every revision.
        let revisions: Vec<u64> = changes.iter().map(|(revision, _)| *revision).collect();
        assert_eq!(revisions, (2..=last).collect::<Vec<_>>(), "{form:?}");
        let mut seen = BTreeMap::new();
        for (revision, keys) in changes {
            if let Some(pair) = keys[0].strip_suffix("/a") {
                assert_eq!(
                    keys,
                    [format!("{pair}/a"), format!("{pair}/b")],
                    "{form:?}: a transaction was split"
                );
            } else {
                assert_eq!(keys.len(), 1, "{form:?}: {keys:?}");
            }
            for key in keys {
                assert_eq!(seen.insert(key.clone(), revision), None, "{form:?}: {key} was delivered twice");
            }
        }
        for (key, revision) in &record.acknowledged {
            assert_eq!(seen.get(key), Some(revision), "{form:?}: {key}");
        }
        for (key, reason) in &record.refused {
            assert!(!seen.contains_key(key), "{form:?}: {key} was rejected: {reason}");
        }
    }
}

/// Returns the keys and values of one page, its revision and the continuation token.
async fn page(cluster: &Cluster, id: u64, query: &str, after: Option<&str>) -> (Vec<(String, String)>, u64, Option<String>) {
    let after = after.map_or_else(String::new, |token| format!("&after={token}"));
    let path = format!("/v1/kv?prefix=p/&limit=20{query}{after}");
    let (status, list) = cluster.call(Method::GET, id, &path, None).await;
    assert_eq!(status, 200, "{list}");
    let text = |kv: &Value, name: &str| kv[name].as_str().unwrap().to_owned();
    let kvs = list["kvs"].as_array().unwrap().iter();
    let kvs = kvs.map(|kv| (text(kv, "key"), text(kv, "value"))).collect();
    (kvs, list["revision"].as_u64().unwrap(), list["next"].as_str().map(str::to_owned))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn list_pages_share_one_revision_across_members_writes_and_crashes() {
    const KEYS: usize = 100;
    let mut cluster = Cluster::start(Setup::of(3).steady()).await;
    let mut wanted: Vec<(String, String)> = (0..KEYS).map(|n| (format!("p/{n:03}"), format!("old {n}"))).collect();
    for (key, value) in &wanted {
        assert!(cluster.put(1, key, value).await.unwrap().is_success());
    }
    let first = cluster.leader().await;
    let (second, third) = (first % 3 + 1, (first + 1) % 3 + 1);
    let (mut ascending, revision, mut next) = page(&cluster, first, "", None).await;
    let (mut descending, _, mut next_down) = page(&cluster, first, "&order=desc", None).await;

    // Overwrite, delete and create keys throughout the range until the last page is read.
    let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writing = {
        let (stop, rounds, url) = (stop.clone(), rounds.clone(), cluster.url(third));
        tokio::spawn(async move {
            let http = client();
            while !stop.load(Ordering::Relaxed) {
                let n = rounds.fetch_add(1, Ordering::Relaxed) * 7 % KEYS as u64;
                let put = |key: String| http.put(format!("{url}/{key}")).body("new").send();
                assert!(put(format!("p/{n:03}")).await.unwrap().status().is_success());
                assert!(put(format!("p/{n:03}-new")).await.unwrap().status().is_success());
                let gone = http.delete(format!("{url}/p/{:03}", (n + 1) % KEYS as u64)).send().await.unwrap();
                assert!(matches!(gone.status().as_u16(), 204 | 404), "{}", gone.status());
            }
        })
    };
    let progress = async || {
        let goal = rounds.load(Ordering::Relaxed) + KEYS as u64 / 2;
        soon("writes", async || rounds.load(Ordering::Relaxed) >= goal).await;
    };
    progress().await;
    let mut requested = [second, third, second, first].into_iter();
    let mut turn = 0;
    while let Some(token) = next {
        turn += 1;
        match turn {
            // The member that issued the token is killed, and serves a later page after its restart.
            2 => cluster.node(first).kill(),
            4 => {
                cluster.start_member(first).await;
            }
            _ => {}
        }
        let id = requested.next().expect("five pages");
        let (kvs, of, after) = page(&cluster, id, "", Some(&token)).await;
        assert_eq!(of, revision, "the page from member {id}");
        ascending.extend(kvs);
        next = after;
        let (kvs, of, after) = page(&cluster, id, "&order=desc", next_down.as_deref()).await;
        assert_eq!(of, revision, "the page from member {id}");
        descending.extend(kvs);
        next_down = after;
        progress().await;
    }
    stop.store(true, Ordering::Relaxed);
    writing.await.unwrap();
    assert_eq!(ascending, wanted);
    assert_eq!(next_down, None);
    wanted.reverse();
    assert_eq!(descending, wanted);
    assert_ne!(
        page(&cluster, second, "", None).await.0,
        ascending[..20],
        "the current list must have changed"
    );
}

/// A browser's `EventSource` never reconnects after a status other than 200.
#[tokio::test]
async fn event_source_waits_for_a_leader_and_ndjson_watch_fails() {
    let mut cluster = Cluster::start(Setup::default()).await;
    let leader = cluster.leader().await;
    let [left, others @ ..] = &mut [1, 2, 3];
    if *left == leader {
        std::mem::swap(left, &mut others[0]);
    }
    cluster.kill_each(others.iter().copied());
    let url = cluster.url(*left);
    let lines = client().get(format!("{url}/v1/watch?key=a&timeout=100ms"));
    let rejected = lines.header("accept", "application/x-ndjson").send().await.unwrap();
    assert!(rejected.status().is_server_error(), "{rejected:?}");
    // Errors that need no leader are returned immediately.
    for (query, header, status) in [("", "", 400), ("key=a&kye=b", "", 400), ("key=a", "http://evil.example", 403)] {
        let mut request = client().get(format!("{url}/v1/watch?{query}"));
        if !header.is_empty() {
            request = request.header("origin", header);
        }
        assert_eq!(request.send().await.unwrap().status(), status, "{query}");
    }

    // The client of an isolated member must be able to move on, also if it resumes after a later revision.
    let ends = async |query: &str| {
        let request = client().get(format!("{url}/v1/watch?key=a&timeout=1s{query}")).timeout(SOON * 3);
        let text = request.send().await.unwrap().text().await.unwrap();
        assert!(text.starts_with(": ") && text.contains("event: error\n"), "{text}");
    };
    tokio::join!(ends(""), ends("&from_revision=1000"), ends("&min_revision=1000"));

    let mut watch = open_watch(&format!("{url}/v1/watch?key=a&timeout=60s")).await;
    assert_eq!(
        (watch.status().as_u16(), &watch.headers()["content-type"]),
        (200, &"text/event-stream; charset=utf-8".parse().unwrap())
    );
    let mut text = String::new();
    let mut read_until = async |wanted: &str| {
        let reading = async {
            while !text.contains(wanted) {
                let chunk = watch.chunk().await.unwrap().expect("the stream stays open");
                text.push_str(&String::from_utf8_lossy(&chunk));
            }
        };
        assert!(tokio::time::timeout(SOON, reading).await.is_ok(), "{wanted} did not arrive");
    };
    read_until(": no leader yet\n\n").await;
    cluster.node(others[0]).start();
    read_until("event: open\n").await;
    cluster.put_soon(*left, "a", "x").await;
    read_until("event: change\n").await;
}

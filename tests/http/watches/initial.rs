//! Watches with `initial=true`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Lines, NDJSON};
use crate::support::Server;

const TARGET: &str = "/v1/watch?prefix=a/&initial=true";

/// A client that follows the manual, in either format.
#[derive(Default)]
struct Follower {
    is_ndjson: bool,
    last_id: Option<String>,
    /// The revision in the data of the last message that has one.
    revision: u64,
    keys: BTreeMap<String, Value>,
}

impl Follower {
    fn connect(&self, server: &Server, target: &str) -> Lines {
        let accept = self.is_ndjson.then_some(NDJSON);
        let id = self.last_id.as_deref().map(|id| ("Last-Event-ID", id));
        Lines::open(server, target, &Vec::from_iter(accept.into_iter().chain(id)))
    }

    /// Applies one message, and returns its type.
    fn step(&mut self, lines: &mut Lines) -> String {
        let (kind, data) = if self.is_ndjson {
            let data = lines.json();
            self.last_id = data.get("revision").map(Value::to_string).or(self.last_id.take());
            (data["type"].as_str().unwrap().to_owned(), data)
        } else {
            let event = lines.event();
            let field = |name| event.iter().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
            self.last_id = field("id: ").or(self.last_id.take());
            (field("event: ").unwrap(), serde_json::from_str(&field("data: ").unwrap()).unwrap())
        };
        self.revision = data["revision"].as_u64().unwrap_or(self.revision);
        if kind == "reset" {
            self.keys.clear();
        }
        for event in data["events"].as_array().into_iter().flatten() {
            let key = event["kv"]["key"].as_str().unwrap().to_owned();
            match event["type"] == "put" {
                true => self.keys.insert(key, event["kv"].clone()),
                false => Some(self.keys.remove(&key).expect("a deleted key was sent before")),
            };
        }
        kind
    }

    /// Reads up to a message of this type, and returns the types without repetitions.
    fn until(&mut self, lines: &mut Lines, last: &str) -> String {
        let mut kinds = vec![self.step(lines)];
        while ![last, "error"].contains(&&*kinds[kinds.len() - 1]) {
            kinds.push(self.step(lines));
        }
        kinds.dedup();
        kinds.join(" ")
    }

    fn assert_equals(&self, server: &Server, query: &str) {
        let list = server.get(&format!("/v1/kv?{query}&limit=10000")).json();
        let listed = list["kvs"].as_array().unwrap();
        assert!(
            self.keys.values().eq(listed),
            "{query}: {} of {} keys",
            self.keys.len(),
            listed.len()
        );
    }
}

fn both_formats() -> [Follower; 2] {
    [false, true].map(|is_ndjson| Follower {
        is_ndjson,
        ..Follower::default()
    })
}

fn fill(server: &Server, keys: usize) {
    let puts = Vec::from_iter((0..keys).map(|at| json!({"put": {"key": format!("a/{at:04}"), "value": "x"}})));
    assert_eq!(server.post("/v1/txn", &json!({"then": puts})).status, 200);
}

/// Compacts the changes up to now.
fn compact(server: &Server) {
    server.put("/other", "");
    let revision = server.put("/other", "").revision();
    assert_eq!(server.post("/v1/compact", &json!({"revision": revision})).status, 200);
}

#[test]
fn the_state_of_each_kind_of_range_equals_its_list() {
    let server = Server::start();
    fill(&server, 3);
    compact(&server);
    for (watched, listed) in [
        ("prefix=a/", "prefix=a/"),
        ("prefix=", "prefix="),
        ("prefix=absent/", "prefix=absent/"),
        ("key=a/0001", "prefix=a/0001"),
        ("key=a/000", "prefix=absent/"),
        ("start=a/0001&end=a/0002", "prefix=a/0001"),
        ("start=b&end=a", "prefix=absent/"),
        ("start=a/0001", "start=a/0001"),
        ("prefix=a/&keys_only=true", "prefix=a/&keys_only=true"),
        ("prefix=a/&only=delete&prev=true&consistency=serializable", "prefix=a/"),
    ] {
        for mut follower in both_formats() {
            let mut lines = follower.connect(&server, &format!("/v1/watch?{watched}&initial=true"));
            let kinds = follower.until(&mut lines, "synced");
            let change = if follower.keys.is_empty() { "" } else { "change " };
            assert_eq!((kinds, follower.revision), (format!("open reset {change}synced"), 4));
            follower.assert_equals(&server, listed);
        }
    }
    server.get(&format!("{TARGET}&from_revision=4")).invalid();
}

#[test]
fn a_reconnect_after_any_message_ends_with_the_current_keys() {
    let server = Server::start();
    // `open`, `reset`, two parts and `synced`.
    for messages in 0..=5 {
        // The IDs of a new client, of a compacted revision, and of another cluster.
        for first_id in [None, Some("1"), Some("999999")] {
            for mut follower in both_formats() {
                fill(&server, 600);
                compact(&server);
                follower.last_id = first_id.map(str::to_owned);
                follower.keys.insert("a/stale".to_owned(), Value::Null);
                let mut lines = follower.connect(&server, TARGET);
                let kinds = Vec::from_iter((0..messages).map(|_| follower.step(&mut lines)));
                assert_eq!(kinds, ["open", "reset", "change", "change", "synced"][..messages]);
                if (1..5).contains(&messages) {
                    assert_eq!(follower.last_id.as_deref().unwrap_or("0"), "0");
                }
                drop(lines);
                server.delete("/a/0000");
                let mut lines = follower.connect(&server, TARGET);
                match messages {
                    5 => assert_eq!(follower.until(&mut lines, "change"), "open change"),
                    _ => assert_eq!(follower.until(&mut lines, "synced"), "open reset change synced"),
                }
                follower.assert_equals(&server, "prefix=a/");
            }
        }
    }
}

#[test]
fn an_event_id_resumes_only_in_its_cluster() {
    let [old, new] = [(); 2].map(|()| Server::start());
    (0..5).for_each(|at| drop(new.put(&format!("/a/new{at}"), "")));
    // These watches share their events, but not their IDs.
    let mut plain = Lines::open(&old, "/v1/watch?prefix=a/", &[]);
    let mut follower = Follower::default();
    let mut lines = follower.connect(&old, TARGET);
    follower.until(&mut lines, "synced");
    let mut ids = vec![follower.last_id.clone()];
    old.put("/a/old", "");
    assert_eq!([plain.event().remove(0), plain.event().remove(0)], ["id: 1", "id: 2"]);
    follower.until(&mut lines, "change");
    ids.push(follower.last_id.clone());
    // This change is encoded in parts.
    fill(&old, 200);
    follower.until(&mut lines, "change");
    ids.push(follower.last_id.clone());
    follower.until(&mut follower.connect(&old, TARGET), "open");
    ids.push(follower.last_id.clone());

    for (last_id, revision) in ids.into_iter().zip([1, 2, 3, 3]) {
        let id = last_id.as_deref().unwrap();
        // A member that reads each ID as a revision must see a future one.
        assert!(id.parse::<i64>().unwrap() > 1 << 60, "{id}");
        for id in [id, &revision.to_string()] {
            for target in [TARGET, "/v1/watch?prefix=a/"] {
                let open = Lines::open(&old, target, &[("Last-Event-ID", id)]).event();
                assert_eq!(open[2], format!("data: {{\"revision\":{revision}}}"), "{id} {target}");
            }
        }
        follower.last_id = last_id;
        let kinds = follower.until(&mut follower.connect(&new, TARGET), "change");
        assert_eq!(kinds, "open reset change");
        follower.assert_equals(&new, "prefix=a/");
    }
}

/// Writes 24 MB, which exceeds the socket buffers.
fn fill_large(server: &Server) {
    let value = "x".repeat(200_000);
    (0..120).for_each(|at| assert_eq!(server.put(&format!("/a/{at:04}"), &value).status, 201));
}

#[test]
fn a_slow_reader_gets_one_revision_through_writes_and_a_compaction() {
    let server = Server::start();
    fill_large(&server);
    let mut follower = Follower::default();
    let mut lines = follower.connect(&server, TARGET);
    assert_eq!(follower.until(&mut lines, "change"), "open reset change");
    server.delete("/v1/kv?prefix=a/01");
    server.put("/a/new", "");
    compact(&server);
    assert_eq!(follower.until(&mut lines, "synced"), "change synced");
    assert_eq!((follower.keys.len(), follower.revision), (120, 121));
    // The member can still have the compacted changes in memory.
    while !follower.keys.contains_key("a/new") {
        if follower.step(&mut lines) == "error" {
            lines = follower.connect(&server, TARGET);
            assert_eq!(follower.until(&mut lines, "synced"), "open reset change synced");
        }
    }
    assert_eq!(follower.keys.len(), 101);
}

#[cfg(target_os = "linux")]
#[test]
fn readers_that_stop_hold_chunks_instead_of_the_state() {
    let server = Server::start();
    fill_large(&server);
    let before = server.peak_bytes();
    let stop = |_| {
        let mut follower = Follower::default();
        let mut lines = follower.connect(&server, TARGET);
        follower.until(&mut lines, "change");
        lines
    };
    let _stopped = Vec::from_iter((0..20).map(stop));
    let growth = server.peak_growth(before);
    assert!(growth < 20 * 24_000_000 / 8, "{} MiB", growth >> 20);
}

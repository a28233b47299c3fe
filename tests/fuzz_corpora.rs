//! Replays the fuzzing corpora and past findings through the entry points of `scripts/fuzz`. The seed corpora are generated with the
//! production encoders: `cargo test --test fuzz_corpora -- --ignored`.

#![allow(clippy::print_stdout, reason = "prints the input on which a target panics")]
#![allow(clippy::wildcard_enum_match_arm, reason = "most kinds of message carry nothing")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::sync::Arc;

use bytes::Bytes;
use metcd_core::kv_store::MemoryStore;
use metcd_core::state::State;
use metcd_core::state::command::{
    Body, Command, Compare, Delete, DeleteRange, EntryPayload, FEATURE_LEVEL, Idempotency, KeySpan, LeaseGrant, LeaseRevoke, MemberRecord,
    MembershipChange, Put, RevisionFilter, SortBy, Txn, TxnGet, TxnOp, TxnOpBody,
};
use metcd_core::state::compression::compress;
use metcd_core::testing::random::Random;
use metcd_storage::snapshot::SnapshotWriter;
use metcd_storage::snapshot::etcd::bbolt;
use prost::Message as _;
use protobuf::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, Message, MessageType};

fn corpus(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus").join(target)
}

#[test]
fn corpus_inputs_cause_no_panic() {
    for (target, _) in metcd::fuzzing::TARGETS {
        let files = fs::read_dir(corpus(target)).unwrap_or_else(|e| panic!("fuzz/corpus/{target}: {e}"));
        let mut inputs = 0;
        for file in files {
            let path = file.unwrap().path();
            let data = fs::read(&path).unwrap();
            // Identifies the file after a panic.
            println!("{}", path.display());
            assert!(metcd::fuzzing::run(target, &data));
            inputs += 1;
        }
        assert!(inputs > 0, "fuzz/corpus/{target} is empty");
    }
}

/// Returns a random transaction as JSON, with these names of the lists and the nested transaction, and these operations.
fn random_transaction(random: &mut Random, names: [&str; 4], comparison: &str, operations: &[&str], depth: u64) -> String {
    let mut lists = Vec::new();
    for (at, name) in names[..3].iter().enumerate() {
        let length = random.below(4);
        let element = |_| match random.below(3) {
            _ if at == 0 => comparison.to_owned(),
            0 if depth > 0 => {
                let nested = random_transaction(random, names, comparison, operations, depth - 1);
                format!(r#"{{"{}":{nested}}}"#, names[3])
            }
            _ => operations[random.index(operations.len())].to_owned(),
        };
        let list = format!(r#""{name}":[{}]"#, Vec::from_iter((0..length).map(element)).join(","));
        lists.insert(random.index(at + 1), list);
    }
    format!("{{{}}}", lists[..1 + random.index(3)].join(","))
}

/// A fuzzer rarely finds nested transactions. `METCD_TRANSACTIONS` sets the number of seeds.
#[test]
fn generated_and_mutated_transactions_are_parsed_consistently() {
    let descriptors = prost_reflect::DescriptorPool::decode(&include_bytes!("../src/storage/etcd_proto/descriptors.bin")[..]).unwrap();
    let methods = Vec::from_iter(descriptors.services().flat_map(|service| service.methods().collect::<Vec<_>>()));
    let position = methods.iter().position(|method| method.name() == "Txn").unwrap();
    for seed in 0..std::env::var("METCD_TRANSACTIONS").map_or(200, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let random = &mut Random(seed);
        let comparison = r#"{"key":"a","target":"lease","op":"=","value":"7"}"#;
        let operations = [r#"{"get":{"key":"a"}}"#, r#"{"put":{"key":"a","value":"","lease":1},"txn":null}"#];
        let native = random_transaction(random, ["compare", "then", "else", "txn"], comparison, &operations, 3);
        let operations = [
            r#"{"requestRange":{"key":"YQ=="}}"#,
            r#"{"request_delete_range":{"key":"YQ=="},"requestPut":null}"#,
        ];
        let gateway = random_transaction(
            random,
            ["compare", "success", "failure", "requestTxn"],
            r#"{"key":"YQ=="}"#,
            &operations,
            3,
        );
        let message =
            prost_reflect::DynamicMessage::deserialize(methods[position].input(), &mut serde_json::Deserializer::from_str(&gateway));
        for mut input in [
            native.into_bytes(),
            [&[position as u8], gateway.as_bytes()].concat(),
            message.unwrap().encode_to_vec(),
        ] {
            for _ in 0..4 {
                assert!(metcd::fuzzing::run("json_bodies", &input));
                input.push(0);
                let (from, to) = (random.index(input.len()), random.index(input.len()));
                input[to] = input[from];
                input.pop();
            }
        }
    }
}

/// The fuzzers are a separate package with their own lock file. A new dependency makes it stale and breaks `scripts/fuzz`, which no test
/// runs.
#[test]
fn fuzz_lock_file_lists_every_dependency() {
    let read = |name: &str| -> toml::Table {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
        let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        text.parse().unwrap_or_else(|e| panic!("{}: {e}", path.display()))
    };
    let lock = read("fuzz/Cargo.lock");
    for directory in [".", "src/core", "src/storage", "src/setup", "src/server"] {
        let manifest = read(&format!("{directory}/Cargo.toml"));
        let required = manifest["dependencies"]
            .as_table()
            .unwrap()
            .iter()
            .filter(|(_, dependency)| dependency.get("optional").is_none());
        let wanted = BTreeSet::from_iter(required.map(|(name, _)| name.as_str()));
        let mut packages = lock["package"].as_array().unwrap().iter();
        let own = packages.find(|package| package["name"] == manifest["package"]["name"]).unwrap();
        // A name is followed by its version if several versions are locked.
        let dependencies = own["dependencies"].as_array().unwrap().iter();
        let locked = BTreeSet::from_iter(dependencies.filter_map(|name| name.as_str()?.split(' ').next()));
        assert_eq!(locked, wanted, "run: cargo update --workspace --manifest-path fuzz/Cargo.toml");
    }
}

/// Default number of mutations per input. `FUZZ_MUTATIONS` overrides it.
const MUTATIONS: u64 = 60;

/// Applies up to four mutations: flip a bit, replace a byte, or delete, duplicate or splice a chunk.
fn mutated(input: &[u8], other: &[u8], random: &mut Random) -> Vec<u8> {
    let mut data = input.to_vec();
    for _ in 0..1 + random.index(4) {
        let at = random.index(data.len() + 1);
        let length = random.index((data.len() - at + 1).min(16));
        match random.index(5) {
            0 => {
                if let Some(byte) = data.get_mut(at) {
                    *byte ^= 1 << random.index(8);
                }
            }
            1 => {
                if let Some(byte) = data.get_mut(at) {
                    *byte = [0, 1, 0x7f, 0x80, 0xff, b'"', b'%', random.index(256) as u8][random.index(8)];
                }
            }
            2 => drop(data.drain(at..at + length)),
            3 => {
                let chunk = data[at..at + length].to_vec();
                data.splice(at..at, chunk);
            }
            _ => {
                let from = random.index(other.len() + 1);
                let chunk = other[from..(from + 16).min(other.len())].to_vec();
                data.splice(at..at, chunk);
            }
        }
    }
    data
}

#[test]
fn mutated_inputs_cause_no_panic() {
    let mutations = std::env::var("FUZZ_MUTATIONS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(MUTATIONS);
    for (target, run) in metcd::fuzzing::TARGETS {
        let mut paths: Vec<PathBuf> = fs::read_dir(corpus(target)).unwrap().map(|file| file.unwrap().path()).collect();
        paths.sort();
        let inputs: Vec<Vec<u8>> = paths.iter().map(|path| fs::read(path).unwrap()).collect();
        for (input, path) in inputs.iter().zip(&paths) {
            for seed in 0..mutations {
                let mut random = Random(seed);
                let other = &inputs[random.index(inputs.len())];
                let data = mutated(input, other, &mut random);
                let outcome = std::panic::catch_unwind(|| run(&data));
                assert!(outcome.is_ok(), "{}, mutation {seed}: {data:?}", path.display());
            }
        }
    }
}

#[test]
fn archived_fuzzer_inputs_cause_no_panic() {
    for (target, run) in metcd::fuzzing::TARGETS {
        let packed = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("fuzz/found")
            .join(format!("{target}.tar.gz"));
        let place = tempfile::tempdir().unwrap();
        let unpacked = Program::new("tar").arg("-xzf").arg(&packed).arg("-C").arg(place.path()).status();
        assert!(unpacked.unwrap().success(), "{}", packed.display());
        let mut inputs = 0;
        for file in fs::read_dir(place.path()).unwrap() {
            let path = file.unwrap().path();
            let data = fs::read(&path).unwrap();
            let outcome = std::panic::catch_unwind(|| run(&data));
            assert!(outcome.is_ok(), "{target}: {}: {data:?}", path.display());
            inputs += 1;
        }
        assert!(inputs > 100, "{target}: {inputs} inputs");
    }
}

#[test]
fn every_target_has_a_fuzzer_binary() {
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/fuzz_targets");
    let mut names: Vec<String> = fs::read_dir(programs)
        .unwrap()
        .map(|file| file.unwrap().path().file_stem().unwrap().to_string_lossy().into_owned())
        .collect();
    names.sort();
    let mut known: Vec<&str> = metcd::fuzzing::TARGETS.iter().map(|(name, _)| *name).collect();
    known.sort_unstable();
    assert_eq!(names, known);
}

fn write(target: &str, name: &str, data: &[u8]) {
    let dir = corpus(target);
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(name), data).unwrap();
}

#[test]
#[ignore = "special: cargo test --test fuzz_corpora -- --ignored"]
fn write_seed_corpora() {
    peer_messages();
    wal_records();
    history_files();
    snapshot_stream();
    etcd_file();
    commands();
    texts();
}

fn entry(index: u64, term: u64) -> Entry {
    Entry {
        index,
        term,
        data: payload(vec![put("k", "v")]).into(),
        context: vec![0, 0, 0, 0, 0, 0, 1, 0].into(),
        ..Entry::default()
    }
}

fn peer_messages() {
    use MessageType::*;
    let kinds = [
        MsgAppend,
        MsgAppendResponse,
        MsgRequestVote,
        MsgRequestVoteResponse,
        MsgRequestPreVote,
        MsgRequestPreVoteResponse,
        MsgHeartbeat,
        MsgHeartbeatResponse,
        MsgTimeoutNow,
        MsgReadIndex,
        MsgReadIndexResp,
        MsgPropose,
        MsgTransferLeader,
    ];
    let message = |kind: MessageType| {
        let mut message = Message {
            from: 1,
            to: 2,
            term: if matches!(kind, MsgPropose | MsgReadIndex) { 0 } else { 2 },
            index: 1,
            log_term: 1,
            commit: 1,
            ..Message::default()
        };
        message.set_msg_type(kind);
        match kind {
            MsgAppend => message.set_entries(vec![entry(2, 2), entry(3, 2)].into()),
            MsgReadIndex | MsgReadIndexResp | MsgPropose => message.set_entries(vec![entry(0, 0)].into()),
            _ => {}
        }
        message
    };
    let frame = |out: &mut Vec<u8>, message: &Message| {
        let bytes = message.write_to_bytes().unwrap();
        prost::encoding::encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(&bytes);
    };
    for (role, name) in [(0, "follower"), (1, "candidate"), (2, "leader")] {
        let mut all = vec![role];
        for kind in kinds {
            let mut one = vec![role];
            frame(&mut one, &message(kind));
            frame(&mut all, &message(kind));
            write("peer_messages", &format!("{name}-{kind:?}"), &one);
        }
        write("peer_messages", &format!("{name}-all"), &all);
    }
}

fn wal_records() {
    let mut data = 7u64.to_le_bytes().to_vec();
    data.extend_from_slice(&3u64.to_le_bytes());
    data.extend_from_slice(&entry(7, 3).write_to_bytes().unwrap());
    write("wal_records", "entry", &data);
    let mut meta = 0u64.to_le_bytes().to_vec();
    meta.extend_from_slice(&1u32.to_le_bytes());
    (1..=9u64).for_each(|number| meta.extend_from_slice(&number.to_le_bytes()));
    write("wal_records", "meta", &meta);
    let mut unit = 0u64.to_le_bytes().to_vec();
    // seq, kind, from, to, meta, one record.
    unit.extend_from_slice(&9u64.to_le_bytes());
    unit.extend_from_slice(&1u32.to_le_bytes());
    unit.extend_from_slice(&2u64.to_le_bytes());
    unit.extend_from_slice(&5u64.to_le_bytes());
    unit.extend_from_slice(&2u32.to_le_bytes());
    unit.extend_from_slice(b"mm");
    unit.extend_from_slice(&1u32.to_le_bytes());
    unit.extend_from_slice(&2u64.to_le_bytes());
    unit.extend_from_slice(&3u32.to_le_bytes());
    unit.extend_from_slice(b"rec");
    write("wal_records", "unit", &unit);
}

/// The first byte selects the corruption, and the second one its position.
fn history_files() {
    for (name, data) in [
        ("row", [0, 9, 1]),
        ("truncated", [1, 9, 0]),
        ("leaf", [2, 3, 1]),
        ("new-leaf", [3, 0, 68]),
    ] {
        write("history_files", name, &data);
    }
}

fn founded() -> State {
    let mut state = State::open(Arc::new(MemoryStore::new())).unwrap();
    let member = |id: u64| MemberRecord {
        id,
        peer_url: format!("http://machine-{id}:3380"),
        ..MemberRecord::default()
    };
    state.bootstrap(7, &[member(1), member(2), member(3)]).unwrap();
    state
}

fn command(seq: u64, body: Body) -> Command {
    Command {
        seq,
        idempotency: seq.is_multiple_of(2).then(|| Idempotency {
            key: format!("key-{seq}"),
            fingerprint: Bytes::from_static(b"f"),
            max_entries: 100,
            max_bytes: 1 << 20,
        }),
        caller: None,
        body: Some(body),
    }
}

fn put(key: &str, value: &str) -> Body {
    Body::Put(Put {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Put::default()
    })
}

fn payload(bodies: Vec<Body>) -> Vec<u8> {
    EntryPayload {
        feature_level: FEATURE_LEVEL,
        member: 1,
        boot: 1,
        low_water: 1,
        commands: (1..).zip(bodies).map(|(seq, body)| command(seq, body)).collect(),
    }
    .encode_to_vec()
}

fn bodies() -> Vec<Body> {
    let op = |key: &str| TxnOp {
        body: Some(TxnOpBody::Put(Put {
            key: key.to_owned().into(),
            ..Put::default()
        })),
    };
    vec![
        put("a", "1"),
        put("a", "2"),
        put("b", "3"),
        Body::LeaseGrant(LeaseGrant { ttl_ms: 500, id: 9 }),
        Body::Put(Put {
            key: "leased".into(),
            lease: 9,
            ..Put::default()
        }),
        Body::Txn(Txn {
            compare: Vec::new(),
            then: vec![op("x"), op("y")],
            or_else: vec![op("z")],
            ..Txn::default()
        }),
        Body::Delete(Delete {
            key: "b".into(),
            conditions: None,
            want_prev: true,
        }),
        Body::DeleteRange(DeleteRange {
            span: KeySpan::prefix(b"x"),
            max_keys: 10,
            ..DeleteRange::default()
        }),
        Body::LeaseRevoke(LeaseRevoke { id: 9 }),
        Body::Compact(metcd_core::state::command::Compact { revision: 3 }),
        Body::RevisionJump(metcd_core::state::command::RevisionJump { revision: 3_000 }),
        Body::Put(Put {
            key: "a".into(),
            keep_value: true,
            keep_lease: true,
            want_prev: true,
            ..Put::default()
        }),
        Body::Txn(nested()),
        compress(&command(1, put("large", &"text ".repeat(500)))).into_owned().body.unwrap(),
    ]
}

/// Returns a transaction that uses the additions of feature level 2.
fn nested() -> Txn {
    let ops = |bodies: Vec<TxnOpBody>| bodies.into_iter().map(|body| TxnOp { body: Some(body) }).collect();
    let get = TxnGet {
        span: KeySpan::prefix(b""),
        sort_by: SortBy::ModRevision as i32,
        is_unlimited: true,
        filter: Some(RevisionFilter {
            min_mod: Some(2),
            ..RevisionFilter::default()
        }),
        revision: Some(4),
        ..TxnGet::default()
    };
    let delete = DeleteRange {
        span: KeySpan::prefix(b"a"),
        want_prev: true,
        ..DeleteRange::default()
    };
    let inner = Txn {
        compare: vec![Compare {
            span: Some(KeySpan::prefix(b"a")),
            op: 3,
            target: 1,
            is_negative: true,
            ..Compare::default()
        }],
        then: ops(vec![TxnOpBody::Get(get), TxnOpBody::Delete(delete)]),
        ..Txn::default()
    };
    Txn {
        then: ops(vec![TxnOpBody::Txn(inner)]),
        ..Txn::default()
    }
}

fn commands() {
    let mut all = Vec::new();
    for (number, body) in bodies().into_iter().enumerate() {
        let data = payload(vec![body]);
        let mut one = (data.len() as u16).to_le_bytes().to_vec();
        one.extend_from_slice(&data);
        write("commands", &format!("body-{number}"), &one);
    }
    let data = payload(bodies());
    all.extend_from_slice(&(data.len() as u16).to_le_bytes());
    all.extend_from_slice(&data);
    write("commands", "all", &all);
    let change = MembershipChange {
        add: vec![MemberRecord {
            id: 4,
            peer_url: "http://machine-4:3380".into(),
            ..MemberRecord::default()
        }],
        ..MembershipChange::default()
    };
    let mut conf = ConfChangeV2 {
        context: change.encode_to_vec().into(),
        ..ConfChangeV2::default()
    };
    conf.set_changes(
        vec![ConfChangeSingle {
            change_type: ConfChangeType::AddLearnerNode,
            node_id: 4,
            ..ConfChangeSingle::default()
        }]
        .into(),
    );
    let data = conf.write_to_bytes().unwrap();
    let mut one = (data.len() as u16 | 0x8000).to_le_bytes().to_vec();
    one.extend_from_slice(&data);
    write("commands", "conf", &one);
}

fn snapshot_stream() {
    let mut state = founded();
    let entry = Entry {
        index: 2,
        term: 2,
        data: payload(bodies()).into(),
        ..Entry::default()
    };
    state.apply(&[entry]).unwrap();
    let mut writer = SnapshotWriter::new(state.snapshot_view());
    let mut chunks: Vec<Bytes> = Vec::new();
    while let Some(piece) = writer.next_chunk().unwrap() {
        chunks.push(piece);
    }
    write("snapshot_stream", "whole", &chunks.concat());
    // Omit the magic number and the frame headers, which the target adds with valid checksums.
    const FRAME_HEAD: usize = 9;
    let (header, chunk) = (&chunks[0][8 + FRAME_HEAD..], &chunks[1][FRAME_HEAD..]);
    let mut bare = (header.len() as u16).to_le_bytes().to_vec();
    bare.extend_from_slice(header);
    bare.extend_from_slice(chunk);
    write("snapshot_stream", "bare", &bare);
}

/// Uses the smallest page size, so that each file fits the input limit of the fuzzer.
fn etcd_file() {
    let at = |revision: u8, mark: &[u8]| [&[0, 0, 0, 0, 0, 0, 0, revision, b'_'][..], &[0; 8], mark].concat();
    let version = |revision: u8, version: u8| vec![10, 1, b'k', 16, 2, 24, revision, 32, version, 42, 1, b'v', 48, 7];
    let pair = |key: &[u8], value: &[u8]| (key.to_vec(), value.to_vec());
    let mut history: Vec<_> = (2..7)
        .map(|revision| (at(revision, b""), version(revision, revision - 1)))
        .collect();
    history.push(pair(&at(7, b"t"), b"\n\x01k"));
    let keys = vec![
        ("key", history),
        ("lease", vec![pair(&7_u64.to_be_bytes(), &[8, 7, 16, 60])]),
        (
            "meta",
            vec![pair(b"scheduledCompactRev", &at(3, b"")), pair(b"storageVersion", b"3.6.0")],
        ),
    ];
    let user = [&b"\n\x01u\x12\x3c$2a$04$"[..], &[b'a'; 53], b"\x1a\x01r\x1a\x04root"].concat();
    let users = vec![
        ("key", Vec::new()),
        (
            "auth",
            vec![pair(b"authEnabled", &[1]), pair(b"authRevision", &5_u64.to_be_bytes())],
        ),
        ("authUsers", vec![pair(b"u", &user)]),
        ("authRoles", vec![pair(b"r", b"\n\x01r\x12\x08\x08\x02\x12\x01a\x1a\x01b")]),
    ];
    // The kind and the data of each record: metadata, a member, a lease, a put, a transaction, a user, and the commit index.
    let entry = |kind: u8, index: u8, data: &[u8]| [&[2, 8, kind, 16, 1, 24, index, 34, data.len() as u8][..], data].concat();
    let log = [
        vec![1, 8, 1, 16, 1],
        entry(1, 1, b"\x18\x01\x22\x0c{\"name\":\"a\"}"),
        entry(0, 2, b"\x42\x04\x08\x3c\x10\x07"),
        entry(0, 3, b"\x22\x08\x0a\x01k\x12\x01v\x18\x07"),
        entry(0, 4, b"\x32\x10\x0a\x07\x10\x02\x1a\x01k\x30\x02\x12\x05\x1a\x03\x0a\x01k"),
        entry(0, 5, b"\xe2\x44\x07\x0a\x01u\x1a\x02\x08\x01"),
        vec![3, 8, 1, 24, 5],
    ];
    write("snapshot_stream", "etcd-log", &log.join(&0xff));
    for (name, buckets) in [("etcd-keys", keys), ("etcd-users", users)] {
        let mut writer = bbolt::Writer::new(128);
        for (bucket, records) in buckets {
            records.iter().for_each(|(key, value)| writer.put(key, value));
            writer.end_bucket(bucket);
        }
        write(
            "snapshot_stream",
            name,
            &[writer.finish().meta_pages(), writer.take_pages()].concat(),
        );
    }
}

fn texts() {
    let inputs: &[(&str, &[(&str, &str)])] = &[
        (
            "urls",
            &[
                ("key", "/a%2Fb/c?revision=3&consistency=serializable&timeout=2s"),
                ("long", "/v1/kv/%ff%00?ttl=1m&lease=7&prev=true"),
                (
                    "list",
                    "/v1/kv?prefix=a/&limit=10&after=AQAAAAAAAAAHAAAAAAAAAANh&order=desc&keys_only",
                ),
                ("watch", "/v1/watch?start=a&end=b&from_revision=2&only=put"),
                ("lease", "/v1/leases/7/keepalive?timeout=500ms"),
                ("member", "/members/3/promote"),
            ],
        ),
        (
            "json_bodies",
            &[
                (
                    "txn",
                    r#"{"compare":[{"key":"a","target":"value","op":"=","value":"1"},{"key_base64":"/w==","target":"lease","op":">","value":"7"}],"then":[{"put":{"key":"a","value":"2"}},{"get":{"prefix":"a","limit":3,"order":"desc"}}],"else":[{"delete":{"start":"a","end":"b"}}]}"#,
                ),
                ("grant", r#"{"ttl":1.5}"#),
                (
                    "add",
                    r#"{"id":4,"peer_url":"http://a:1","client_url":"http://b:2","name":"n","role":"learner","incarnation":"7"}"#,
                ),
                ("replace", r#"{"remove":1,"add":{"peer_url":"http://[::1]:1"}}"#),
                ("update", r#"{"peer_url":"http://a:1"}"#),
                ("transfer", r#"{"id":2}"#),
                ("compact", r#"{"revision":9}"#),
                ("call-keep-alive", r#"{"keep_alive":{"lease":7}}"#),
                (
                    "call-replace",
                    r#"{"replace":{"remove":1,"add":{"id":null,"peer_url":"http://a:1","client_url":null,"name":"n","voter":true,"incarnation":null}}}"#,
                ),
                ("call-progress", r#""progress""#),
                (
                    "table",
                    r#"{"cluster_id":"c1","applied_index":9,"members":[{"id":1,"peer_url":"http://a:1","client_url":"","name":"","incarnation":7,"wanted_role":1,"replaces":0,"feature_level":1}],"removed":[3],"departed":[3]}"#,
                ),
                ("answer-lease", r#"{"Ok":{"lease":{"ttl_ms":1000,"remaining_ms":1}}}"#),
                (
                    "answer-conflict",
                    r#"{"Err":{"conflict":{"code":"change_in_progress","detail":"d"}}}"#,
                ),
            ],
        ),
        (
            "headers",
            &[
                ("conditions", "if-match: \"7\", W/\"8-json\"\nif-none-match: *"),
                ("resume", "last-event-id: 42"),
                ("accept", "accept: application/json;q=0.5, */*\naccept: application/x-ndjson"),
                (
                    "peer",
                    "metcd-peer: cluster=00000000000000c1;from=1;incarnation=0000000000000007;to=2\nmetcd-stream: 1.2.3",
                ),
            ],
        ),
        (
            "request_splits",
            &[
                (
                    "pipelined",
                    "\x07GET /a HTTP/1.1\r\n\r\nPUT /b HTTP/1.1\r\ncontent-length: 2\r\n\r\n#!DELETE /c#d HTTP/1.1\r\n\r\n",
                ),
                (
                    "chunked",
                    "\x03PUT /a HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n2;x\r\n#\n\r\n0\r\nt: #\r\n\r\n\r\nGET /b HTTP/1.0\n\n",
                ),
                (
                    "frames",
                    "\x05\0\0\x01\0\0\0\0\0\x01a\0\0\x02\0\0\0\0\0\x01#b\0\0\x05\x01\x05\0\0\0\x03A\x03a/b",
                ),
            ],
        ),
        (
            "config_file",
            &[
                (
                    "small",
                    "[node]\nid = 2\n[raft]\ntick = \"50ms\"\n[limits]\nmax_value_bytes = \"2MiB\"\n",
                ),
                (
                    "cluster",
                    "[node]\nid = 1\nname = \"n\"\n[cluster]\nmembers = [\"1=http://a:1\", \"2=http://b:2\"]\n[log]\nrotation = \"daily\"\n",
                ),
            ],
        ),
    ];
    for (target, texts) in inputs {
        for (name, text) in *texts {
            write(target, name, text.as_bytes());
        }
    }
    write("config_file", "defaults", metcd_setup::config::DEFAULTS.as_bytes());
}

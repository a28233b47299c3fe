//! Fuzz targets for all decoders of external input, used by `fuzz/` and `tests/fuzz_corpora.rs`. Release builds include this module
//! only with the feature `fuzzing`.
//!
//! A target must not panic on any input. Where possible, targets also assert that decoded values round-trip. Input protected by a checksum
//! is tried both unchanged and with a valid checksum, because a fuzzer cannot guess it.

use std::fmt::Debug;

use metcd_core::replica::admission::MemberTable;
use metcd_core::replica::{LeaderError, LeaderReply, LeaderRequest};
use serde::{Serialize, de::DeserializeOwned};

/// Name and function of a target. The name is also its directory under `fuzz/corpus/`.
pub type Target = (&'static str, fn(&[u8]));

pub const TARGETS: &[Target] = &[
    ("peer_messages", peer_messages),
    ("wal_records", metcd_storage::wal::fuzzing::wal_records),
    ("history_files", metcd_storage::store::history_files),
    ("snapshot_stream", snapshot_stream),
    ("commands", metcd_core::state::fuzzing::commands),
    ("urls", crate::api::http::fuzzing::urls),
    ("json_bodies", json_bodies),
    ("headers", headers),
    ("request_splits", crate::listener::fuzzing::request_splits),
    ("config_file", metcd_setup::config::fuzzing::config_file),
];

/// Decodes and validates the body of a `POST /raft`, then steps a member with its messages.
fn peer_messages(data: &[u8]) {
    let Some((&role, body)) = data.split_first() else { return };
    metcd_core::consensus::fuzzing::step_all(role, crate::transport::fuzzing::received(body));
}

/// Reads a snapshot of metcd, a snapshot or database of etcd, and the objects of a continuous backup.
fn snapshot_stream(data: &[u8]) {
    metcd_storage::snapshot::fuzzing::snapshot_stream(data);
    metcd_storage::snapshot::etcd::fuzzing::etcd_file(data);
    crate::backup::fuzzing::objects(data);
}

/// Parses client request bodies, leader requests and responses, and member tables.
fn json_bodies(data: &[u8]) {
    crate::api::http::fuzzing::json_bodies(data);
    crate::api::etcd::fuzzing::messages(data);
    read_again::<LeaderRequest>(data);
    read_again::<Result<LeaderReply, LeaderError>>(data);
    read_again::<MemberTable>(data);
}

/// Checks that a peer message round-trips.
fn read_again<T: Serialize + DeserializeOwned + PartialEq + Debug>(data: &[u8]) {
    if let Ok(read) = serde_json::from_slice::<T>(data) {
        let again = serde_json::to_vec(&read).and_then(|written| serde_json::from_slice(&written));
        assert_eq!(again.map_err(|error| error.to_string()), Ok(read));
    }
}

/// Reads the input as HTTP/2 frames, and as lines of `name: value` with the headers of a client and of a peer.
fn headers(data: &[u8]) {
    crate::listener::fuzzing::http2(data);
    let headers = header_map(data);
    crate::api::http::fuzzing::headers(&headers);
    crate::transport::fuzzing::headers(&headers);
}

fn header_map(data: &[u8]) -> http::HeaderMap {
    let mut headers = http::HeaderMap::new();
    for line in data.split(|&byte| byte == b'\n') {
        let Some(colon) = line.iter().position(|&byte| byte == b':') else {
            continue;
        };
        let name = http::HeaderName::from_bytes(&line[..colon]);
        let value = http::HeaderValue::from_bytes(line[colon + 1..].trim_ascii());
        if let (Ok(name), Ok(value)) = (name, value) {
            headers.append(name, value);
        }
    }
    headers
}

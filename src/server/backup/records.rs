//! The content of the objects, as protobuf messages. The field numbers are part of the format.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::eraftpb::Entry;

use super::BackupError;
use crate::raft_loop::Link;

/// The cluster that writes to a destination.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct OwnerRecord {
    #[prost(uint64, tag = "1")]
    pub(super) cluster_id: u64,
    /// The incarnation of each member by ID.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    pub(super) incarnations: BTreeMap<u64, u64>,
    /// The Raft term of the last leader that has claimed the destination, or 0.
    #[prost(uint64, tag = "3")]
    pub(super) term: u64,
    /// A random number that identifies the process of that leader, or of the first uploader.
    #[prost(uint64, tag = "4")]
    pub(super) process: u64,
}

/// Completes a full backup.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Manifest {
    #[prost(uint64, tag = "1")]
    pub(super) cluster_id: u64,
    /// The hash of the live cluster at the revision of the backup.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) hash: Bytes,
    /// The size of each part.
    #[prost(uint64, repeated, tag = "3")]
    pub(super) part_bytes: Vec<u64>,
    /// The history of the state. Missing before 0.3.0.
    #[prost(message, optional, tag = "4")]
    pub(super) link: Option<Link>,
}

/// Consecutive log entries.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct ChangesRecord {
    #[prost(uint64, tag = "1")]
    pub(super) cluster_id: u64,
    /// The hash of the live cluster after the last entry.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) hash: Bytes,
    /// The history of the state before the first entry. Missing before 0.3.0.
    #[prost(message, optional, tag = "3")]
    pub(super) previous: Option<Link>,
    /// The hash of that state.
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) previous_hash: Bytes,
    /// Encoded Raft entries. [`crate::raft_loop::AppliedBatch::encoded`] has the encoding of this field.
    #[prost(bytes = "bytes", repeated, tag = "15")]
    pub(super) entries: Vec<Bytes>,
}

impl ChangesRecord {
    pub(super) fn decode_entries(&self, name: &str) -> Result<Vec<Entry>, BackupError> {
        let decode = |entry| <Entry as protobuf::Message>::parse_from_carllerche_bytes(entry).map_err(|error| undecodable(name, error));
        self.entries.iter().map(decode).collect()
    }
}

pub(super) fn decode<T: prost::Message + Default>(name: &str, content: Vec<u8>) -> Result<T, BackupError> {
    T::decode(Bytes::from(content)).map_err(|error| undecodable(name, error))
}

pub(super) fn encode_hash(hash: u128) -> Bytes {
    Bytes::copy_from_slice(&hash.to_be_bytes())
}

pub(super) fn decode_hash(name: &str, hash: &[u8]) -> Result<u128, BackupError> {
    hash.try_into().map(u128::from_be_bytes).map_err(|error| undecodable(name, error))
}

fn undecodable(name: &str, error: impl std::fmt::Display) -> BackupError {
    BackupError::corrupted(name, format!("cannot be decoded ({error})"))
}

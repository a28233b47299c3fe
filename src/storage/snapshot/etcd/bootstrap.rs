//! Writes the `member` directory of etcd 3.4 to 3.7: a database, a snapshot with the members, and a log.
//!
//! Each member writes its own state, and these states can differ. etcd's own Raft then selects the newest one:
//! - The snapshot gets an index and a term that have the order of the positions in metcd's log.
//! - The log starts at that snapshot, so a member with an older state receives the database of the leader.
//! - A member with a newer state than the leader would never be corrected. The snapshot therefore has additional voters that do not exist,
//!   so that an election needs all real voters. The log ends with uncommitted entries that remove them.
//! - Uncommitted revisions are entries that end at the position of the state. The snapshot moves back by their number. Members at one
//!   position thus have matching logs, even if they know different commit indexes.

use std::io::{self, Write as _};
use std::path::Path;

use bytes::Bytes;
use metcd_core::state::StateError;
use prost::Message;
use serde_json::{Value, json};

use super::log::{self, EntryRecord, HardState, Metadata, Position};
use super::members::{Configuration, ConfigurationChange, REMOVE, SnapFile, Snapshot, SnapshotMetadata};
use super::{EtcdMember, Export};
use crate::disk::{self, NewFile};

const NORMAL_ENTRY: i32 = 0;
const CONFIGURATION_ENTRY: i32 = 1;
/// No connection to port 0 succeeds.
const NOWHERE: &str = "http://127.0.0.1:0";
/// etcd can append entries and start elections before a member returns to metcd. Their positions stay below the next position of metcd.
const TERM_SHIFT: u32 = 16;
const INDEX_SHIFT: u32 = 8;
/// Makes a position of a later term higher than each uncommitted position of an earlier term.
const INDEXES_PER_TERM: u64 = 1 << 32;

/// A snapshot record of the log.
#[derive(Message)]
struct SnapshotInLog {
    #[prost(uint64, required, tag = "1")]
    index: u64,
    #[prost(uint64, required, tag = "2")]
    term: u64,
    #[prost(message, optional, tag = "3")]
    configuration: Option<Configuration>,
}

/// The Raft state with which a member of etcd starts.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    metadata: Metadata,
    /// The position of the snapshot.
    pub(super) position: Position,
    /// The requests after the snapshot, one for each revision.
    pub(super) tail: Vec<Bytes>,
    /// Includes the placeholders.
    members: Vec<EtcdMember>,
    placeholders: Vec<u64>,
}

impl Bootstrap {
    /// `applied` is the position of the state in the log of metcd.
    pub fn new(cluster_id: u64, member_id: u64, mut members: Vec<EtcdMember>, applied: Position) -> Bootstrap {
        // A learner does not vote, so it always gets the state of the leader.
        let is_learner = members.iter().any(|member| member.id == member_id && member.is_learner);
        let Position { term, index } = if is_learner { Position { term: 1, index: 0 } } else { applied };
        let voters = members.iter().filter(|member| !member.is_learner).count();
        let unused = (1..=u64::MAX).rev().filter(|id| members.iter().all(|member| member.id != *id));
        let placeholders: Vec<u64> = unused.take(voters.saturating_sub(1)).collect();
        members.extend(placeholders.iter().map(|id| EtcdMember {
            id: *id,
            name: "placeholder-until-all-members-start".to_owned(),
            peer_urls: vec![NOWHERE.to_owned()],
            ..EtcdMember::default()
        }));
        Bootstrap {
            metadata: Metadata { member_id, cluster_id },
            position: Position {
                term: term << TERM_SHIFT,
                index: term * INDEXES_PER_TERM + (index << INDEX_SHIFT),
            },
            tail: Vec::new(),
            members,
            placeholders,
        }
    }

    /// Moves the revisions after `committed` from the database to the log. Returns false if they stay in the database.
    pub fn keep_in_log(&mut self, export: &Export, committed: u64) -> Result<bool, StateError> {
        // Without a second voter, no other history exists.
        if self.placeholders.is_empty() {
            return Ok(true);
        }
        // The snapshot must stay above the entire log of a member at the previous position.
        let limit = ((1_u64 << INDEX_SHIFT) - 1).saturating_sub(self.placeholders.len() as u64);
        let Some(tail) = export.requests_after(committed, limit)? else {
            return Ok(false);
        };
        self.position.index -= tail.len() as u64;
        self.tail = tail;
        Ok(true)
    }

    /// Returns the index of the last entry of the log.
    pub fn last_index(&self) -> u64 {
        self.position.index + (self.tail.len() + self.placeholders.len()) as u64
    }

    /// Writes `snap/` with the content of `export` durably.
    ///
    /// # Errors
    /// The state cannot be read, or a file cannot be written.
    pub fn write_database(&self, export: Export, snap: &Path) -> io::Result<()> {
        disk::create_dir_durably(snap)?;
        let (mut export, mut file) = (export.into_database(self.clone()), NewFile::create(&snap.join("db"))?);
        while let Some(chunk) = export.next_chunk().map_err(io::Error::other)? {
            file.write_all(&chunk.bytes)?;
        }
        file.finish()?;
        let Position { term, index } = self.position;
        let configuration = self.configuration();
        let snapshot = Snapshot {
            store: self.v2_store().to_string().into(),
            metadata: SnapshotMetadata {
                configuration,
                index,
                term,
            },
        };
        let snapshot = Bytes::from(snapshot.encode_to_vec());
        let checksum = crc32c::crc32c(&snapshot);
        let path = snap.join(format!("{term:016x}-{index:016x}.snap"));
        disk::write_atomically(&path, &SnapFile { checksum, snapshot }.encode_to_vec())
    }

    /// Writes the log durably. The directory must contain no other log.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_log(&self, wal: &Path) -> io::Result<()> {
        let Position { term, index } = self.position;
        let configuration = Some(self.configuration());
        let mut records = vec![
            (log::CHECKSUM, Vec::new()),
            (log::METADATA, self.metadata.encode_to_vec()),
            (log::SNAPSHOT, SnapshotInLog::default().encode_to_vec()),
            (
                log::SNAPSHOT,
                SnapshotInLog {
                    index,
                    term,
                    configuration,
                }
                .encode_to_vec(),
            ),
        ];
        for (index, data) in (index + 1..).zip(self.tail.iter().cloned()) {
            let kind = NORMAL_ENTRY;
            records.push((log::ENTRY, EntryRecord { kind, term, index, data }.encode_to_vec()));
        }
        for (index, member_id) in (index + self.tail.len() as u64 + 1..).zip(self.placeholders.iter().copied()) {
            let (kind, context) = (REMOVE, Bytes::new());
            let data = ConfigurationChange { kind, member_id, context }.encode_to_vec().into();
            let kind = CONFIGURATION_ENTRY;
            records.push((log::ENTRY, EntryRecord { kind, term, index, data }.encode_to_vec()));
        }
        records.push((log::HARD_STATE, HardState { term, commit: index }.encode_to_vec()));
        let file = log::encode(records.iter().map(|(kind, data)| (*kind, &data[..])));
        disk::create_dir_durably(wal)?;
        disk::write_atomically(&wal.join(format!("{0:016x}-{0:016x}.wal", 0)), &file)
    }

    fn configuration(&self) -> Configuration {
        let ids = |is_learner: bool| {
            let members = self.members.iter().filter(|member| member.is_learner == is_learner);
            members.map(|member| member.id).collect()
        };
        Configuration {
            voters: ids(false),
            learners: ids(true),
        }
    }

    /// Returns the value of [`CONFIGURATION`](super::schema::CONFIGURATION).
    pub(super) fn configuration_json(&self) -> String {
        let Configuration { voters, learners } = self.configuration();
        json!({ "voters": voters, "learners": learners, "auto_leave": false }).to_string()
    }

    /// Returns the records of [`MEMBERS`](super::schema::MEMBERS) in order.
    pub(super) fn member_records(&self) -> std::collections::BTreeMap<String, String> {
        let record = |member: &EtcdMember| {
            let value = json!({
                "id": member.id,
                "peerURLs": member.peer_urls,
                "isLearner": member.is_learner,
                "name": member.name,
                "clientURLs": member.client_urls,
            });
            (format!("{:x}", member.id), value.to_string())
        };
        self.members.iter().map(record).collect()
    }

    /// etcd 3.4 and 3.5 read their members from this store.
    fn v2_store(&self) -> Value {
        let directory = |path: &str, children: Value| json!({ "Path": path, "Children": children });
        let member = |member: &EtcdMember| {
            let id = format!("{:x}", member.id);
            let file = |name: &str, value: Value| json!({ "Path": format!("/0/members/{id}/{name}"), "Value": value.to_string() });
            let files = json!({
                "raftAttributes": file("raftAttributes", json!({ "peerURLs": member.peer_urls, "isLearner": member.is_learner })),
                "attributes": file("attributes", json!({ "name": member.name, "clientURLs": member.client_urls })),
            });
            let node = directory(&format!("/0/members/{id}"), files);
            (id, node)
        };
        let members = directory("/0/members", Value::Object(self.members.iter().map(member).collect()));
        let top = json!({ "0": directory("/0", json!({ "members": members })), "1": directory("/1", json!({})) });
        json!({ "Root": directory("/", top), "CurrentVersion": 2 })
    }
}

//! Streams a state as a snapshot of etcd.
//!
//! The file starts with its size and its root page. A first pass therefore produces all pages and discards them. A second pass over the same
//! view produces them again for the output.

use bytes::Bytes;
use metcd_core::state::outcome::KeyValue;
use metcd_core::state::{HistoryEntry, SnapshotView, StateError, StateExport};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use super::accounts::{self, EtcdAccounts, NoAdministrator};
use super::bbolt::{Layout, PAGE_BYTES, Writer};
use super::schema::{self, LeaseRecord};
use super::{Bootstrap, CHECKSUM_BYTES, STORAGE_VERSION};

/// Size of the records that one step reads.
const STEP_BYTES: usize = 256 << 10;
/// Number of leases that one step reads.
const STEP_LEASES: usize = 4096;

/// Produces the file in chunks. It reads the store, so use it on a blocking thread.
pub struct Export {
    view: SnapshotView,
    accounts: EtcdAccounts,
    pass: Pass,
    stage: Stage,
    checksum: Context,
    sent_bytes: u64,
    /// Set for the database of a data directory.
    raft: Option<Bootstrap>,
}

#[derive(Clone, Copy)]
enum Stage {
    Measuring,
    Writing(Layout),
    Checksum,
    End,
}

/// A part of the file.
#[derive(Debug, Default)]
pub struct Chunk {
    /// Empty if the step completed no page. The last chunk is the SHA-256 of all earlier chunks.
    pub bytes: Bytes,
    /// The number of bytes after this chunk, without the SHA-256.
    pub remaining_bytes: u64,
}

impl Export {
    /// Prepares the export of `view`.
    ///
    /// # Errors
    /// The restored etcd would lock out all administrators.
    pub fn new(view: SnapshotView) -> Result<Export, NoAdministrator> {
        Ok(Export {
            accounts: accounts::to_etcd(view.accounts())?,
            pass: Pass::new(StateExport::verifying(&view)),
            view,
            stage: Stage::Measuring,
            checksum: Context::new(&SHA256),
            sent_bytes: 0,
            raft: None,
        })
    }

    /// Produces a `member/snap/db` instead, which has the state of Raft and no checksum.
    pub(super) fn into_database(self, raft: Bootstrap) -> Export {
        Export { raft: Some(raft), ..self }
    }

    /// Returns the revisions after `base` as requests for the log, unless they exceed `limit` or cannot be reproduced.
    pub(super) fn requests_after(&self, base: u64, limit: u64) -> Result<Option<Vec<Bytes>>, StateError> {
        if self.view.revision <= base {
            return Ok(Some(Vec::new()));
        }
        if self.view.revision - base > limit {
            return Ok(None);
        }
        super::tail::requests_after(base, &self.view, &self.accounts)
    }

    /// Describes the users that cannot authenticate in etcd as they do in metcd.
    pub fn warnings(&self) -> &[String] {
        &self.accounts.warnings
    }

    /// Performs a bounded step. Returns `None` at the end.
    ///
    /// # Errors
    /// The store fails or was replaced. The checksum is then missing, so etcd rejects the file.
    pub fn next_chunk(&mut self) -> Result<Option<Chunk>, StateError> {
        let (pages, layout) = match self.stage {
            Stage::Measuring => {
                let (_, finished) = self.pass.step(&self.view, &self.accounts, self.raft.as_ref())?;
                let Some(layout) = finished else {
                    return Ok(Some(Chunk::default()));
                };
                self.pass = Pass::new(StateExport::new(&self.view));
                self.stage = Stage::Writing(layout);
                (layout.meta_pages(), layout)
            }
            Stage::Writing(layout) => {
                let (pages, finished) = self.pass.step(&self.view, &self.accounts, self.raft.as_ref())?;
                match finished {
                    Some(found) if found == layout && self.raft.is_some() => self.stage = Stage::End,
                    Some(found) if found == layout => self.stage = Stage::Checksum,
                    Some(_) => return Err(StateError::Corrupt("two reads of one snapshot view differ".into())),
                    None => {}
                }
                (pages, layout)
            }
            Stage::Checksum => {
                self.stage = Stage::End;
                let bytes = Bytes::copy_from_slice(&self.checksum.clone().finish().as_ref()[..CHECKSUM_BYTES]);
                return Ok(Some(Chunk { bytes, remaining_bytes: 0 }));
            }
            Stage::End => return Ok(None),
        };
        self.checksum.update(&pages);
        self.sent_bytes += pages.len() as u64;
        Ok(Some(Chunk {
            bytes: pages.into(),
            remaining_bytes: layout.bytes().saturating_sub(self.sent_bytes),
        }))
    }
}

/// One pass over the state.
struct Pass {
    state: StateExport,
    writer: Writer,
    has_all_keys: bool,
    /// The revision of the last record, or that of an empty store.
    revision: u64,
    value: Vec<u8>,
}

impl Pass {
    fn new(state: StateExport) -> Pass {
        Pass {
            state,
            writer: Writer::new(PAGE_BYTES),
            has_all_keys: false,
            revision: 1,
            value: Vec::new(),
        }
    }

    /// Returns the completed pages, and the layout after the last page.
    fn step(
        &mut self,
        view: &SnapshotView,
        accounts: &EtcdAccounts,
        raft: Option<&Bootstrap>,
    ) -> Result<(Vec<u8>, Option<Layout>), StateError> {
        let mut layout = None;
        if !self.has_all_keys {
            let last = view.revision - raft.map_or(0, |raft| raft.tail.len() as u64);
            match self.state.next_entries(STEP_BYTES)? {
                Some(entries) => {
                    for entry in entries.into_iter().filter(|entry| entry.kv.mod_revision <= last) {
                        self.put_entry(entry);
                    }
                }
                None => self.end_keys(last),
            }
        } else if !self.put_leases() {
            self.writer.end_bucket(schema::LEASES);
            self.put_accounts(accounts);
            self.put_meta(view, raft);
            layout = Some(self.writer.finish());
        }
        Ok((self.writer.take_pages(), layout))
    }

    fn put_entry(&mut self, entry: HistoryEntry) {
        self.revision = entry.kv.mod_revision;
        let key = schema::encode_entry(entry, &mut self.value);
        self.writer.put_packed(&key, &self.value);
    }

    fn end_keys(&mut self, last_revision: u64) {
        if self.revision < last_revision {
            // etcdutl takes the revision from the last record, also for `--bump-revision`. The empty key never exists, so its deletion only
            // sets the revision.
            let kv = KeyValue {
                mod_revision: last_revision,
                ..KeyValue::default()
            };
            self.put_entry(HistoryEntry {
                kv,
                position: 0,
                is_deletion: true,
            });
        }
        self.writer.end_bucket(schema::KEYS);
        self.has_all_keys = true;
    }

    /// Returns whether more leases may follow.
    fn put_leases(&mut self) -> bool {
        for _ in 0..STEP_LEASES {
            let Some(lease) = self.state.next_lease() else { return false };
            let record = LeaseRecord {
                id: lease.id,
                // A lease must not expire early.
                ttl_s: lease.ttl_ms.div_ceil(1000).cast_signed(),
            };
            self.writer.put(&lease.id.to_be_bytes(), &record.encode_to_vec());
        }
        true
    }

    fn put_accounts(&mut self, accounts: &EtcdAccounts) {
        let writer = &mut self.writer;
        writer.put(schema::AUTH_ENABLED, &[u8::from(accounts.is_enabled)]);
        writer.put(schema::AUTH_REVISION, &accounts.revision.to_be_bytes());
        writer.end_bucket(schema::AUTH);
        for user in &accounts.users {
            writer.put(user.name.as_bytes(), &user.encode_to_vec());
        }
        writer.end_bucket(schema::USERS);
        for role in &accounts.roles {
            writer.put(role.name.as_bytes(), &role.encode_to_vec());
        }
        writer.end_bucket(schema::ROLES);
    }

    fn put_meta(&mut self, view: &SnapshotView, raft: Option<&Bootstrap>) {
        if let Some(raft) = raft {
            for (id, member) in raft.member_records() {
                self.writer.put(id.as_bytes(), member.as_bytes());
            }
            self.writer.end_bucket(schema::MEMBERS);
            self.writer.end_bucket(schema::REMOVED_MEMBERS);
            self.writer.put(schema::CONFIGURATION, raft.configuration_json().as_bytes());
            self.writer.put(schema::APPLIED_INDEX, &raft.position.index.to_be_bytes());
        }
        if view.compacted_revision > 0 {
            let compacted = schema::revision_key(view.compacted_revision, 0);
            self.writer.put(schema::FINISHED_COMPACTION, &compacted);
            self.writer.put(schema::SCHEDULED_COMPACTION, &compacted);
        }
        self.writer.put(schema::STORAGE_VERSION, STORAGE_VERSION.as_bytes());
        if let Some(raft) = raft {
            self.writer.put(schema::APPLIED_TERM, &raft.position.term.to_be_bytes());
        }
        self.writer.end_bucket(schema::META);
    }
}

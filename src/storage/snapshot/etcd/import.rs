//! Converts a file of etcd to the records of a state.
//!
//! etcd stores versions in revision order and has no index on disk. The import sorts them by key to build the index and the totals, and sorts
//! the result by revision again to write the history. Values are never sorted: a second pass reads them from the file.

use std::io;
use std::path::Path;

use metcd_core::state::command::MemberRecord;
use metcd_core::state::outcome::KeyValue;
use metcd_core::state::usage::{Usage, UsageQuery, UsageTally};
use metcd_core::state::{ImportError, Record, RowEncoder, State, StateError, StateImport};
use prost::Message;

use super::accounts::{self, EtcdAccounts};
use super::content::{Content, History, corruption_alarm};
use super::replay::replay;
use super::schema::MAX_TTL_S;
use super::sort::{Sorted, Sorter};
use super::{Directory, EtcdFile, EtcdFileError, corrupt};
use crate::snapshot::{RecordSource, SnapshotError};

/// Memory of each of the three sorters.
pub(super) const RUN_BYTES: usize = 4 << 20;
/// The limit of metcd's API.
pub(super) const MAX_KEY_BYTES: usize = 4096;

const WITHOUT_LOG: &str = "the file is a database without a checksum. If etcd crashed, its last writes are only in its log and are missing \
                           here: specify the data directory of etcd, or use a file from `etcdctl snapshot save`";

/// The content of a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// The file is a snapshot with a correct SHA-256, and not a `member/snap/db`.
    pub has_checksum: bool,
    /// The size of the file.
    pub bytes: u64,
    /// The current revision.
    pub revision: u64,
    /// The revision of the last compaction, or 0.
    pub compacted_revision: u64,
    /// The number of existing keys.
    pub keys: u64,
    /// The hash of the existing keys, as in `/v1/hash` after a restore.
    pub hash: u128,
    /// The number of leases.
    pub leases: usize,
    /// The number of users.
    pub users: usize,
    /// The number of roles.
    pub roles: usize,
    /// Whether authentication is enabled.
    pub is_auth_enabled: bool,
    /// Equal for files that produce equal states, regardless of their page layout.
    pub digest: [u8; 32],
    /// Content that is missing or has another meaning in metcd.
    pub warnings: Vec<String>,
}

/// A file that was read and verified completely.
pub struct Import {
    /// The content of the file.
    pub summary: Summary,
    state: StateImport,
    records: KeyRecords,
}

impl Import {
    /// Reads a file. Large files need unnamed temporary files in `scratch`, with about 100 bytes plus twice the key size per version.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn read(file: EtcdFile, scratch: &Path) -> Result<Import, EtcdFileError> {
        let mut content = file.content()?;
        replay(&mut content, file.requests.as_deref().unwrap_or_default())?;
        let (compacted_revision, keeps_compacted) = (content.meta.compacted_revision, content.meta.has_version);
        let mut digest = blake3::Hasher::new();
        add_accounts(&content.accounts, &mut digest);
        let (accounts, mut warnings) = accounts::from_etcd(std::mem::take(&mut content.accounts));
        if !file.has_checksum && file.requests.is_none() {
            warnings.push(WITHOUT_LOG.to_owned());
        }
        warnings.extend(corruption_alarm(&content.alarms).into_iter().chain(file.warnings));
        let mut state = StateImport::new(compacted_revision, keeps_compacted, &accounts)?;
        grant_leases(&content, &mut state, &mut digest);
        let (by_key, last_revision, bytes) = sort_by_key(content.history("reading the history of etcd")?, scratch)?;
        let (index, rows) = select_versions(by_key, &mut state, scratch, &mut digest)?;
        let revision = last_revision.max(compacted_revision).max(1);
        for number in [revision, compacted_revision, keeps_compacted.into()] {
            digest.update(&number.to_le_bytes());
        }
        let summary = Summary {
            has_checksum: file.has_checksum,
            bytes: file.bytes,
            revision,
            compacted_revision,
            keys: state.keys(),
            hash: state.hash(),
            leases: content.leases.len(),
            users: accounts.users.len(),
            roles: accounts.roles.len(),
            is_auth_enabled: accounts.is_enabled,
            digest: digest.finalize().into(),
            warnings,
        };
        let records = KeyRecords {
            index,
            rows,
            entries: content.history("converting the history of etcd")?,
            encoder: RowEncoder::default(),
            bytes,
        };
        Ok(Import { summary, state, records })
    }

    /// Like [`read`](Self::read), for the state of a directory after the entry `through`.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn replay(directory: &Directory, through: u64, scratch: &Path) -> Result<Import, EtcdFileError> {
        Import::read(directory.file_through(through)?, scratch)
    }

    /// Returns the usage that the content has after a restore. `scratch` is the argument of [`read`](Self::read).
    ///
    /// # Errors
    /// A temporary file fails.
    pub fn usage(mut self, query: UsageQuery, scratch: &Path) -> Result<Usage, EtcdFileError> {
        let mut tally = UsageTally::new(query, self.summary.revision, self.summary.compacted_revision);
        while let Some(entry) = self.records.index.pop().map_err(scratch_error(scratch))? {
            let noted = StateImport::index_record(&entry).and_then(|record| tally.note(record.table, &record.key, &record.value));
            noted.map_err(ImportError::from)?;
        }
        Ok(tally.finish())
    }

    /// Produces the state and the records of a cluster with one member, and discards them.
    pub(super) fn discard(self) -> Result<(), EtcdFileError> {
        let member = MemberRecord {
            id: 1,
            ..MemberRecord::default()
        };
        let (_, mut records) = self.into_cluster(1, &[member]).map_err(ImportError::from)?;
        while records.next_record()?.is_some() {}
        Ok(())
    }

    /// Returns the state of a new cluster without its keys, and the records of the keys.
    ///
    /// # Errors
    /// Member IDs are zero or duplicated.
    pub fn into_cluster(self, cluster_id: u64, members: &[MemberRecord]) -> Result<(State, KeyRecords), StateError> {
        Ok((self.state.finish(self.summary.revision, cluster_id, members)?, self.records))
    }
}

fn add_accounts(accounts: &EtcdAccounts, digest: &mut blake3::Hasher) {
    digest
        .update(&[accounts.is_enabled.into()])
        .update(&accounts.revision.to_le_bytes());
    add_records(&accounts.users, digest);
    add_records(&accounts.roles, digest);
}

fn add_records(records: &[impl Message], digest: &mut blake3::Hasher) {
    for record in records.iter().map(Message::encode_to_vec) {
        digest.update(&(record.len() as u64).to_le_bytes()).update(&record);
    }
    digest.update(&(records.len() as u64).to_le_bytes());
}

fn grant_leases(content: &Content, state: &mut StateImport, digest: &mut blake3::Hasher) {
    for (&id, &ttl_s) in &content.leases {
        let ttl_ms = ttl_s.clamp(1, MAX_TTL_S).cast_unsigned() * 1000;
        state.grant(id, ttl_ms);
        digest.update(&id.to_be_bytes()).update(&ttl_ms.to_le_bytes());
    }
    digest.update(&(content.leases.len() as u64).to_le_bytes());
}

/// Describes a key above [`MAX_KEY_BYTES`].
pub(super) fn long_key(KeyValue { key, mod_revision, .. }: &KeyValue) -> EtcdFileError {
    EtcdFileError::Unsupported(format!(
        "the key `{}…` of revision {mod_revision} has {} bytes, and metcd allows {MAX_KEY_BYTES}: delete the key in etcd, write another key, \
         compact the history and try again",
        key[..64].escape_ascii(),
        key.len()
    ))
}

/// Returns the versions in index order, the revision of the last record, and the size of the keys and values.
fn sort_by_key(mut entries: History, scratch: &Path) -> Result<(Sorted, u64, u64), EtcdFileError> {
    let mut sorter = Sorter::new(scratch, RUN_BYTES);
    let (mut last, mut bytes) = ((0, 0), 0);
    while let Some(entry) = entries.next_entry()? {
        let (key, revision) = (&entry.kv.key, entry.kv.mod_revision);
        if (revision, entry.position) <= last {
            return Err(corrupt(format!("two records of revision {revision} have the same position")));
        }
        last = (revision, entry.position);
        bytes += (key.len() + entry.kv.value.len()) as u64;
        if key.len() > MAX_KEY_BYTES {
            return Err(long_key(&entry.kv));
        }
        if !key.is_empty() {
            sorter.push(&StateImport::version_of(&entry)).map_err(scratch_error(scratch))?;
        }
    }
    Ok((sorter.finish().map_err(scratch_error(scratch))?, last.0, bytes))
}

/// Passes the versions to `state`. Returns the index entries and the row plans of the retained versions.
fn select_versions(
    mut by_key: Sorted,
    state: &mut StateImport,
    scratch: &Path,
    digest: &mut blake3::Hasher,
) -> Result<(Sorted, Sorted), EtcdFileError> {
    let (mut index, mut rows) = (Sorter::new(scratch, RUN_BYTES), Sorter::new(scratch, RUN_BYTES));
    let failed = scratch_error(scratch);
    while let Some(version) = by_key.pop().map_err(&failed)? {
        let Some(retained) = state.note(&version, by_key.peek())? else {
            continue;
        };
        digest.update(&version);
        if let Some(entry) = retained.index_entry {
            index.push(&entry).map_err(&failed)?;
        }
        rows.push(&retained.row_plan).map_err(&failed)?;
    }
    Ok((index.finish().map_err(&failed)?, rows.finish().map_err(&failed)?))
}

pub(super) fn scratch_error(directory: &Path) -> impl Fn(io::Error) -> EtcdFileError {
    move |source| EtcdFileError::Scratch {
        directory: directory.to_owned(),
        source,
    }
}

impl From<ImportError> for EtcdFileError {
    fn from(error: ImportError) -> EtcdFileError {
        match error {
            ImportError::Gap { .. } => corrupt(error.to_string()),
            ImportError::Account(_) | ImportError::State(_) => {
                EtcdFileError::Unsupported(format!("the content cannot be converted: {error}"))
            }
        }
    }
}

/// The records of the index and the history, in snapshot order.
pub struct KeyRecords {
    index: Sorted,
    rows: Sorted,
    entries: History,
    encoder: RowEncoder,
    bytes: u64,
}

impl KeyRecords {
    fn next_record(&mut self) -> io::Result<Option<Record>> {
        if let Some(entry) = self.index.pop()? {
            return StateImport::index_record(&entry).map(Some).map_err(io::Error::other);
        }
        let Some(plan) = self.rows.pop()? else { return Ok(None) };
        while let Some(entry) = self.entries.next_entry().map_err(io::Error::other)? {
            if let Some(row) = self.encoder.encode(&entry, &plan) {
                return Ok(Some(row));
            }
        }
        Err(io::Error::other("the file changed during the restore"))
    }
}

impl RecordSource for KeyRecords {
    fn next_records(&mut self, max_bytes: usize) -> Result<Option<Vec<Record>>, SnapshotError> {
        let failed = |source| SnapshotError::Io {
            what: "converting the file of etcd".into(),
            source,
        };
        let (mut records, mut bytes) = (Vec::new(), 0);
        while bytes < max_bytes
            && let Some(record) = self.next_record().map_err(failed)?
        {
            bytes += record.key.len() + record.value.len();
            records.push(record);
        }
        Ok((!records.is_empty()).then_some(records))
    }

    fn expected_bytes(&self) -> u64 {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::super::bbolt::Writer;
    use super::super::schema::{self, AlarmRecord};
    use super::*;

    #[test]
    fn only_the_corruption_alarm_causes_a_warning() {
        for (kind, has_warning) in [(1, false), (schema::CORRUPT, true)] {
            let mut writer = Writer::new(4096);
            writer.put(&AlarmRecord { member_id: 0xabc, kind }.encode_to_vec(), &[]);
            for bucket in [schema::ALARMS, schema::KEYS, schema::META] {
                writer.end_bucket(bucket);
            }
            let file = [writer.finish().meta_pages(), writer.take_pages()].concat();
            let file = EtcdFile::from_source(std::sync::Arc::new(file)).unwrap();
            let warnings = Import::read(file, &std::env::temp_dir()).unwrap().summary.warnings.concat();
            assert_eq!(warnings.contains("CORRUPT alarm for the member abc"), has_warning, "{warnings}");
        }
    }
}

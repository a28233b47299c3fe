//! Converts a file of etcd to the records of a state.
//!
//! etcd stores versions in revision order and has no index on disk. The import sorts them by key to build the index and the totals, and sorts
//! the result by revision again to write the history. Values are never sorted: a second pass reads them from the file.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use prost::Message;

use super::accounts::{self, EtcdAccounts};
use super::bbolt::{Cursor, Database};
use super::schema::{self, AlarmRecord, LeaseRecord, RoleRecord, UserRecord};
use super::sort::{Sorted, Sorter};
use super::{EtcdFile, EtcdFileError, corrupt};
use crate::snapshot::{RecordSource, SnapshotError};
use crate::state::command::MemberRecord;
use crate::state::usage::{Usage, UsageQuery, UsageTally};
use crate::state::{HistoryEntry, ImportError, Record, RowEncoder, State, StateError, StateImport};

/// Memory of each of the three sorters.
const RUN_BYTES: usize = 4 << 20;
/// The newest storage version of etcd 3 that this build reads.
const NEWEST_MINOR: u32 = 7;
/// The limits of metcd's API.
const MAX_KEY_BYTES: usize = 4096;
const MAX_TTL_S: i64 = 9_000_000_000;

const WITHOUT_LOG: &str = "the file is a database without a checksum. If etcd crashed, its last writes are only in its log and are missing \
                           here: shut etcd down gracefully, or use a file from `etcdctl snapshot save`";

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
        let database = &file.database;
        let (compacted_revision, keeps_compacted) = read_meta(database)?;
        let mut digest = blake3::Hasher::new();
        let (accounts, mut warnings) = accounts::from_etcd(read_accounts(database, &mut digest)?);
        if !file.has_checksum {
            warnings.push(WITHOUT_LOG.to_owned());
        }
        warnings.extend(corruption_alarm(database)?);
        let mut state = StateImport::new(compacted_revision, keeps_compacted, &accounts)?;
        let leases = read_leases(database, &mut state, &mut digest)?;
        let (by_key, last_revision) = sort_by_key(database, scratch)?;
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
            leases,
            users: accounts.users.len(),
            roles: accounts.roles.len(),
            is_auth_enabled: accounts.is_enabled,
            digest: digest.finalize().into(),
            warnings,
        };
        let records = KeyRecords {
            index,
            rows,
            entries: key_bucket(database)?,
            encoder: RowEncoder::default(),
        };
        Ok(Import { summary, state, records })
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

    /// Returns the state of a new cluster without its keys, and the records of the keys.
    ///
    /// # Errors
    /// Member IDs are zero or duplicated.
    pub fn into_cluster(self, cluster_id: u64, members: &[MemberRecord]) -> Result<(State, KeyRecords), StateError> {
        Ok((self.state.finish(self.summary.revision, cluster_id, members)?, self.records))
    }
}

/// Returns a warning if etcd had found that its members have different data.
fn corruption_alarm(database: &Database) -> Result<Option<String>, EtcdFileError> {
    let mut members = Vec::new();
    for_each(database, schema::ALARMS, |key, _| {
        let alarm = AlarmRecord::decode(key).map_err(|error| corrupt(format!("an alarm cannot be decoded: {error}")))?;
        members.extend((alarm.kind == schema::CORRUPT).then(|| format!("{:x}", alarm.member_id)));
        Ok(())
    })?;
    Ok((!members.is_empty()).then(|| {
        format!(
            "etcd had an active CORRUPT alarm for the member {}, so this file can contain wrong data. Use a file from a member without \
             the alarm, or from before the alarm",
            members.join(", ")
        )
    }))
}

/// Returns the compacted revision, and whether the deletions of that revision are retained.
fn read_meta(database: &Database) -> Result<(u64, bool), EtcdFileError> {
    let (mut compacted_revision, mut has_version) = (0, false);
    for_each(database, schema::META, |key, value| {
        match &key[..] {
            // After an interrupted compaction, the history is incomplete up to the scheduled revision.
            schema::FINISHED_COMPACTION | schema::SCHEDULED_COMPACTION => {
                compacted_revision = schema::split_revision_key(&value)?.0.max(compacted_revision);
            }
            schema::STORAGE_VERSION => {
                check_version(&String::from_utf8_lossy(&value))?;
                has_version = true;
            }
            _ => {}
        }
        Ok(())
    })?;
    // Some releases of etcd 3.4 and 3.5 discard these deletions.
    Ok((compacted_revision, has_version))
}

fn check_version(version: &str) -> Result<(), EtcdFileError> {
    let minor = version
        .strip_prefix("3.")
        .and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    if minor.is_some_and(|minor| minor <= NEWEST_MINOR) {
        return Ok(());
    }
    Err(EtcdFileError::Unsupported(format!(
        "the file has the storage version {version:?}, and this build reads etcd 3.4 to 3.{NEWEST_MINOR}: use a newer metcd, or `metcd \
         import --from-etcd`"
    )))
}

fn read_accounts(database: &Database, digest: &mut blake3::Hasher) -> Result<EtcdAccounts, EtcdFileError> {
    let mut accounts = EtcdAccounts::default();
    let invalid = || corrupt("the authentication status cannot be decoded");
    for_each(database, schema::AUTH, |key, value| {
        match (&key[..], &value[..]) {
            (schema::AUTH_ENABLED, [flag @ (0 | 1)]) => accounts.is_enabled = *flag == 1,
            (schema::AUTH_ENABLED, _) => return Err(invalid()),
            (schema::AUTH_REVISION, bytes) => {
                let revision = bytes.try_into().map(i64::from_be_bytes).map_err(|_| invalid())?;
                accounts.revision = revision.try_into().map_err(|_| invalid())?;
            }
            _ => {}
        }
        Ok(())
    })?;
    digest
        .update(&[accounts.is_enabled.into()])
        .update(&accounts.revision.to_le_bytes());
    accounts.users = read_named(database, schema::USERS, digest, |user: &UserRecord| &user.name)?;
    accounts.roles = read_named(database, schema::ROLES, digest, |role: &RoleRecord| &role.name)?;
    Ok(accounts)
}

/// Reads a bucket whose keys are the names in its records.
fn read_named<M: Message + Default>(
    database: &Database,
    bucket: &str,
    digest: &mut blake3::Hasher,
    name: impl Fn(&M) -> &String,
) -> Result<Vec<M>, EtcdFileError> {
    let mut records = BTreeMap::new();
    for_each(database, bucket, |key, value| {
        digest.update(&(value.len() as u64).to_le_bytes()).update(&value);
        let record = M::decode(value)
            .ok()
            .filter(|record| !key.is_empty() && name(record).as_bytes() == key);
        let invalid = || corrupt(format!("the record `{}` in the bucket `{bucket}` is invalid", key.escape_ascii()));
        records.insert(key.to_vec(), record.ok_or_else(invalid)?);
        Ok(())
    })?;
    digest.update(&(records.len() as u64).to_le_bytes());
    Ok(records.into_values().collect())
}

/// Grants the leases and returns their number.
fn read_leases(database: &Database, state: &mut StateImport, digest: &mut blake3::Hasher) -> Result<usize, EtcdFileError> {
    let mut count = 0_usize;
    for_each(database, schema::LEASES, |key, value| {
        let lease = LeaseRecord::decode(value).ok();
        let lease = lease.filter(|lease| lease.id != 0 && lease.id.to_be_bytes() == key[..]);
        let LeaseRecord { id, ttl_s } = lease.ok_or_else(|| corrupt("the record of a lease is invalid"))?;
        let ttl_ms = ttl_s.clamp(1, MAX_TTL_S).cast_unsigned() * 1000;
        state.grant(id, ttl_ms);
        digest.update(&key).update(&ttl_ms.to_le_bytes());
        count += 1;
        Ok(())
    })?;
    digest.update(&(count as u64).to_le_bytes());
    Ok(count)
}

/// Returns the versions in index order, and the revision of the last record.
fn sort_by_key(database: &Database, scratch: &Path) -> Result<(Sorted, u64), EtcdFileError> {
    let (mut entries, mut sorter) = (key_bucket(database)?, Sorter::new(scratch, RUN_BYTES));
    let mut last = (0, 0);
    while let Some(entry) = next_entry(&mut entries)? {
        let (key, revision) = (&entry.kv.key, entry.kv.mod_revision);
        if (revision, entry.position) <= last {
            return Err(corrupt(format!("two records of revision {revision} have the same position")));
        }
        last = (revision, entry.position);
        if key.len() > MAX_KEY_BYTES {
            return Err(EtcdFileError::Unsupported(format!(
                "the key `{}…` of revision {revision} has {} bytes, and metcd allows {MAX_KEY_BYTES}: delete the key in etcd, write another \
                 key, compact the history and save a new snapshot",
                key[..64].escape_ascii(),
                key.len()
            )));
        }
        if !key.is_empty() {
            sorter.push(&StateImport::version_of(&entry)).map_err(scratch_error(scratch))?;
        }
    }
    Ok((sorter.finish().map_err(scratch_error(scratch))?, last.0))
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

fn key_bucket(database: &Database) -> Result<Cursor, EtcdFileError> {
    let missing =
        || EtcdFileError::Unsupported("this bbolt file has no bucket `key`: specify a snapshot or a data directory of etcd 3".into());
    database.bucket(schema::KEYS)?.ok_or_else(missing)
}

fn next_entry(entries: &mut Cursor) -> Result<Option<HistoryEntry>, EtcdFileError> {
    entries
        .next_record()?
        .map(|(key, value)| schema::decode_entry(&key, value))
        .transpose()
}

/// Calls `visit` for each record of a bucket. A missing bucket is empty.
fn for_each(
    database: &Database,
    bucket: &str,
    mut visit: impl FnMut(Bytes, Bytes) -> Result<(), EtcdFileError>,
) -> Result<(), EtcdFileError> {
    let Some(mut cursor) = database.bucket(bucket)? else {
        return Ok(());
    };
    while let Some((key, value)) = cursor.next_record()? {
        visit(key, value)?;
    }
    Ok(())
}

fn scratch_error(directory: &Path) -> impl Fn(io::Error) -> EtcdFileError {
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
    entries: Cursor,
    encoder: RowEncoder,
}

impl KeyRecords {
    fn next_record(&mut self) -> io::Result<Option<Record>> {
        if let Some(entry) = self.index.pop()? {
            return StateImport::index_record(&entry).map(Some).map_err(io::Error::other);
        }
        let Some(plan) = self.rows.pop()? else { return Ok(None) };
        while let Some(entry) = next_entry(&mut self.entries).map_err(io::Error::other)? {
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
}

#[cfg(test)]
mod tests {
    use super::super::bbolt::Writer;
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

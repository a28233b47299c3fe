//! The content of a database of etcd, before its conversion. Only the history stays in the file.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use metcd_core::state::HistoryEntry;
use prost::Message;

use super::accounts::EtcdAccounts;
use super::bbolt::{Cursor, Database};
use super::live::{LiveCursor, consistent, key_bucket};
use super::schema::{self, AlarmRecord, LeaseRecord, RoleRecord, UserRecord};
use super::{EtcdFileError, corrupt};
use crate::progress::Progress;

/// The newest storage version of etcd 3 that this build reads.
const NEWEST_MINOR: u32 = 7;

/// The buckets `meta` and `cluster`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Meta {
    pub(super) compacted_revision: u64,
    /// The revision up to which etcd has deleted the compacted records.
    finished_revision: u64,
    /// metcd or etcd 3.6 or later wrote the file. Some earlier releases discard the deletions of the compacted revision.
    pub(super) has_version: bool,
    /// The oldest release among the members, such as 5 for etcd 3.5. 0 until a leader has determined it.
    pub(super) cluster_minor: u32,
    /// The index of the last applied entry. etcd 3.4 does not count later entries that changed no key or user.
    pub(super) applied: u64,
    /// The term of that entry, or 0.
    pub(super) term: u64,
}

impl Meta {
    pub(super) fn read(database: &Database) -> Result<Meta, EtcdFileError> {
        let mut meta = Meta::default();
        for_each(database, schema::META, |key, value| {
            let number = || {
                value[..]
                    .try_into()
                    .map(u64::from_be_bytes)
                    .map_err(|_| corrupt("its Raft index is invalid"))
            };
            match &key[..] {
                // After an interrupted compaction, the history is incomplete up to the scheduled revision.
                schema::SCHEDULED_COMPACTION => {
                    meta.compacted_revision = schema::split_revision_key(&value)?.0.max(meta.compacted_revision);
                }
                schema::FINISHED_COMPACTION => {
                    meta.finished_revision = schema::split_revision_key(&value)?.0;
                    meta.compacted_revision = meta.finished_revision.max(meta.compacted_revision);
                }
                schema::STORAGE_VERSION => {
                    check_version(&String::from_utf8_lossy(&value))?;
                    meta.has_version = true;
                }
                schema::APPLIED_INDEX => meta.applied = number()?,
                schema::APPLIED_TERM => meta.term = number()?,
                _ => {}
            }
            Ok(())
        })?;
        for_each(database, schema::CLUSTER, |key, value| {
            if key == schema::CLUSTER_VERSION {
                meta.cluster_minor = minor_of(&String::from_utf8_lossy(&value)).unwrap_or(0);
            }
            Ok(())
        })?;
        Ok(meta)
    }
}

fn minor_of(version: &str) -> Option<u32> {
    version.strip_prefix("3.")?.split('.').next()?.parse().ok()
}

fn check_version(version: &str) -> Result<(), EtcdFileError> {
    if minor_of(version).is_some_and(|minor| minor <= NEWEST_MINOR) {
        return Ok(());
    }
    Err(EtcdFileError::Unsupported(format!(
        "the file has the storage version {version:?}, and this build reads etcd 3.4 to 3.{NEWEST_MINOR}: use a newer metcd, or `metcd \
         import --from-etcd`"
    )))
}

/// A database, and the changes of the entries that were replayed on it.
#[derive(Clone)]
pub(super) struct Content {
    database: Database,
    /// Set if etcd can be running. It replaces the history in `database`.
    pub(super) live: Option<LiveCursor>,
    pub(super) meta: Meta,
    pub(super) accounts: EtcdAccounts,
    /// The TTL of each lease in seconds.
    pub(super) leases: BTreeMap<u64, i64>,
    /// The kind and the member of each active alarm.
    pub(super) alarms: BTreeSet<(i32, u64)>,
    /// The history after the end of the database.
    pub(super) later: Vec<HistoryEntry>,
}

impl Content {
    pub(super) fn read(database: &Database) -> Result<Content, EtcdFileError> {
        Ok(Content {
            database: database.clone(),
            live: None,
            meta: Meta::read(database)?,
            accounts: read_accounts(database)?,
            leases: read_leases(database)?,
            alarms: read_alarms(database)?,
            later: Vec::new(),
        })
    }

    /// Returns whether a running etcd can have deleted versions since [`read`](Self::read).
    pub(super) fn was_compacted(&self) -> Result<bool, EtcdFileError> {
        let Some(live) = &self.live else { return Ok(false) };
        if self.database.is_newest()? {
            return Ok(false);
        }
        Ok(consistent(&live.source, Meta::read)?.compacted_revision > self.meta.finished_revision)
    }

    /// Returns all versions in revision order. `step` names the pass in progress reports.
    pub(super) fn history(&self, step: &'static str) -> Result<History, EtcdFileError> {
        Ok(History {
            stored: match &self.live {
                Some(live) => Records::Live(live.clone()),
                None => Records::Locked(key_bucket(&self.database)?),
            },
            later: self.later.clone().into_iter(),
            progress: Progress::new(step, self.database.bytes()),
            read_bytes: 0,
        })
    }
}

/// Returns a warning if etcd had found that its members have different data.
pub(super) fn corruption_alarm(alarms: &BTreeSet<(i32, u64)>) -> Option<String> {
    let corrupted = alarms.iter().filter(|(kind, _)| *kind == schema::CORRUPT);
    let members: Vec<String> = corrupted.map(|(_, member)| format!("{member:x}")).collect();
    (!members.is_empty()).then(|| {
        format!(
            "etcd had an active CORRUPT alarm for the member {}, so this file can contain wrong data. Use a file from a member without \
                 the alarm, or from before the alarm",
            members.join(", ")
        )
    })
}

enum Records {
    Locked(Cursor),
    Live(LiveCursor),
}

/// The result of [`Content::history`].
pub(super) struct History {
    stored: Records,
    later: std::vec::IntoIter<HistoryEntry>,
    progress: Progress,
    read_bytes: u64,
}

impl History {
    pub(super) fn next_entry(&mut self) -> Result<Option<HistoryEntry>, EtcdFileError> {
        let record = match &mut self.stored {
            Records::Locked(cursor) => cursor.next_record()?,
            Records::Live(cursor) => cursor.next_record()?,
        };
        match record {
            Some((key, value)) => {
                self.read_bytes += (key.len() + value.len()) as u64;
                self.progress.reach(self.read_bytes);
                schema::decode_entry(&key, value).map(Some)
            }
            None => Ok(self.later.next()),
        }
    }
}

pub(super) fn read_alarms(database: &Database) -> Result<BTreeSet<(i32, u64)>, EtcdFileError> {
    let mut alarms = BTreeSet::new();
    for_each(database, schema::ALARMS, |key, _| {
        let alarm = AlarmRecord::decode(key).map_err(|error| corrupt(format!("an alarm cannot be decoded: {error}")))?;
        alarms.insert((alarm.kind, alarm.member_id));
        Ok(())
    })?;
    Ok(alarms)
}

fn read_accounts(database: &Database) -> Result<EtcdAccounts, EtcdFileError> {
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
    accounts.users = read_named(database, schema::USERS, |user: &UserRecord| &user.name)?;
    accounts.roles = read_named(database, schema::ROLES, |role: &RoleRecord| &role.name)?;
    Ok(accounts)
}

/// Reads a bucket whose keys are the names in its records.
fn read_named<M: Message + Default>(database: &Database, bucket: &str, name: impl Fn(&M) -> &String) -> Result<Vec<M>, EtcdFileError> {
    let mut records = Vec::new();
    for_each(database, bucket, |key, value| {
        let record = M::decode(value)
            .ok()
            .filter(|record| !key.is_empty() && name(record).as_bytes() == key);
        let invalid = || corrupt(format!("the record `{}` in the bucket `{bucket}` is invalid", key.escape_ascii()));
        records.push(record.ok_or_else(invalid)?);
        Ok(())
    })?;
    Ok(records)
}

fn read_leases(database: &Database) -> Result<BTreeMap<u64, i64>, EtcdFileError> {
    let mut leases = BTreeMap::new();
    for_each(database, schema::LEASES, |key, value| {
        let lease = LeaseRecord::decode(value).ok();
        let lease = lease.filter(|lease| lease.id != 0 && lease.id.to_be_bytes() == key[..]);
        let LeaseRecord { id, ttl_s } = lease.ok_or_else(|| corrupt("the record of a lease is invalid"))?;
        leases.insert(id, ttl_s);
        Ok(())
    })?;
    Ok(leases)
}

/// Calls `visit` for each record of a bucket. A missing bucket is empty.
pub(super) fn for_each(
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

//! Inspects the data directory of an etcd that can be running. It takes no lock and changes nothing.
//!
//! bbolt never overwrites a page of its last transaction. A read is therefore consistent if no transaction ends during it. The history is
//! read in such short steps, and each step continues after the last revision of the previous one.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::bbolt::{Database, Source};
use super::content::{Content, key_bucket, read_accounts};
use super::directory::{Stored, log_files, member_directory};
use super::import::MAX_KEY_BYTES;
use super::log::Log;
use super::replay::replay;
use super::{Directory, EtcdFile, EtcdFileError, EtcdMember, accounts, schema};
use crate::state::outcome::KeyValue;
use crate::state::{HistoryEntry, ImportError, StateImport};

const STEP_BYTES: usize = 1 << 20;
/// etcd normally ends ten transactions per second, and a step takes about a millisecond.
const MAX_ATTEMPTS: usize = 1000;

/// What a conversion of a data directory would find.
#[derive(Debug, Default)]
pub struct Survey {
    pub member_id: u64,
    /// The members of its cluster.
    pub members: Vec<EtcdMember>,
    /// The number of versions of all keys.
    pub versions: u64,
    /// The size of their keys and values.
    pub bytes: u64,
    /// Content that prevents the conversion, or that it would lose.
    pub problems: Vec<String>,
    /// Content that is missing or has another meaning in metcd.
    pub warnings: Vec<String>,
}

impl Survey {
    /// Reads a directory. The arguments are those of [`Directory::open`].
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn of(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Survey, EtcdFileError> {
        Survey::with_directory(data_dir, wal_dir).map(|(survey, _)| survey)
    }

    /// Also returns the directory for its members. It has no lock, so its database can change.
    pub(crate) fn with_directory(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(Survey, Directory), EtcdFileError> {
        let member = member_directory(data_dir);
        let path = member.join("snap/db");
        let source: Arc<dyn Source> = Arc::new(File::open(&path).map_err(|source| EtcdFileError::Open { path, source })?);
        let mut survey = Survey::default();

        let (database, stored) = consistent(&source, |database| Ok((database.clone(), Stored::read(database)?)))?;
        let log = Log::read(&log_files(&member, wal_dir)?, stored.meta.applied)?;
        let directory = Directory::new(EtcdFile::unverified(database), stored, log, &member.join("snap"))?;
        (survey.member_id, survey.members) = (directory.member_id, directory.members(directory.last.index));
        survey.problems.extend(directory.loss_of_v2_keys(directory.last.index));
        survey.warnings.extend(directory.disagreement.clone());
        let later = survey.try_replay(&directory)?;

        let (accounts, warnings) = accounts::from_etcd(consistent(&source, read_accounts)?);
        survey.warnings.extend(warnings);
        if let Err(error @ ImportError::Account(_)) = StateImport::new(0, false, &accounts) {
            survey.problems.push(EtcdFileError::from(error).to_string());
        }
        for id in directory.corrupted_members() {
            let member = match id {
                0 => "an unidentified member".to_owned(),
                _ => format!("member {id:x}"),
            };
            survey.problems.push(format!(
                "etcd has a CORRUPT alarm for {member}: compare `etcdctl endpoint hashkv --cluster`, replace the member with the wrong \
                 data, and run `etcdctl alarm disarm`"
            ));
        }
        survey.read_history(&source, &later)?;
        Ok((survey, directory))
    }

    /// Replays the log as the conversion does, and returns the versions that the database lacks.
    fn try_replay(&mut self, directory: &Directory) -> Result<Vec<HistoryEntry>, EtcdFileError> {
        let file = directory.file_through(directory.last.index)?;
        let replayed = Content::read(&file.database).and_then(|mut content| {
            replay(&mut content, file.requests.as_deref().unwrap_or_default())?;
            Ok(content.later)
        });
        // etcd has saved its database since, so the read can be inconsistent, and the conversion replays other entries.
        if !file.database.is_newest()? {
            return Ok(Vec::new());
        }
        self.problems.extend(replayed.as_ref().err().map(ToString::to_string));
        Ok(replayed.unwrap_or_default())
    }

    fn read_history(&mut self, source: &Arc<dyn Source>, later: &[HistoryEntry]) -> Result<(), EtcdFileError> {
        let mut long_keys = std::collections::BTreeSet::new();
        let mut check_key = |kv: &KeyValue| {
            if kv.key.len() > MAX_KEY_BYTES && long_keys.insert(blake3::hash(&kv.key).as_bytes().to_owned()) {
                self.problems.push(super::import::long_key(kv).to_string());
            }
        };
        later.iter().for_each(|entry| check_key(&entry.kv));
        let mut last = Bytes::new();
        // Later writes would prolong the survey without end.
        let mut end = None;
        loop {
            let (records, newest) = consistent(source, |database| {
                let (mut cursor, mut records, mut bytes) = (key_bucket(database)?, Vec::new(), 0);
                cursor.skip_while(|key| key <= &last[..])?;
                while bytes < STEP_BYTES
                    && let Some((key, value)) = cursor.next_record()?
                {
                    bytes += key.len() + value.len();
                    records.push((key, value));
                }
                Ok((records, key_bucket(database)?.skip_while(|_| true)?))
            })?;
            let end = end.get_or_insert(newest);
            for (key, value) in &records {
                let kv = schema::decode_entry(key, value.clone())?.kv;
                self.versions += 1;
                self.bytes += (kv.key.len() + kv.value.len()) as u64;
                check_key(&kv);
            }
            match records.into_iter().next_back() {
                Some((key, _)) if Some(&key) < end.as_ref() => last = key,
                Some(_) | None => return Ok(()),
            }
        }
    }
}

/// Repeats `read` until no transaction of etcd ends during it.
fn consistent<T>(source: &Arc<dyn Source>, read: impl Fn(&Database) -> Result<T, EtcdFileError>) -> Result<T, EtcdFileError> {
    for _ in 0..MAX_ATTEMPTS {
        let database = Database::open(source.clone())?;
        let result = read(&database);
        if database.is_newest()? {
            return result;
        }
    }
    Err(EtcdFileError::Unsupported(
        "etcd changes its database too often for a consistent read: repeat the command when etcd has less load".into(),
    ))
}

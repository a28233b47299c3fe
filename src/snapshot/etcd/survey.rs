//! Inspects the data directory of an etcd that can be running. It takes no lock and changes nothing.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use super::bbolt::Source;
use super::content::Content;
use super::directory::{Stored, log_files, member_directory};
use super::import::MAX_KEY_BYTES;
use super::live::{LiveCursor, consistent};
use super::log::Log;
use super::replay::replay;
use super::{Directory, EtcdFile, EtcdFileError, EtcdMember, accounts};
use crate::state::{HistoryEntry, ImportError, StateImport};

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

        let (database, stored, mut content) = consistent(&source, |database| {
            let mut content = Content::read(database)?;
            content.live = Some(LiveCursor::new(source.clone(), database)?);
            Ok((database.clone(), Stored::read(database)?, content))
        })?;
        let log = Log::read(&log_files(&member, wal_dir)?, stored.meta.applied)?;
        let directory = Directory::new(EtcdFile::unverified(database), stored, log, &member.join("snap"))?;
        survey.member_id = directory.member_id;
        survey.members = directory.members(directory.last.index);
        survey.problems.extend(directory.loss_of_v2_keys(directory.last.index));
        survey.warnings.extend(directory.disagreement.clone());
        let requests = directory.file_through(directory.last.index)?.requests;
        if let Err(error) = replay(&mut content, &requests.unwrap_or_default()) {
            survey.problems.push(error.to_string());
        }

        let (accounts, warnings) = accounts::from_etcd(std::mem::take(&mut content.accounts));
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
        survey.read_history(&content)?;
        Ok((survey, directory))
    }

    fn read_history(&mut self, content: &Content) -> Result<(), EtcdFileError> {
        let mut long_keys = std::collections::BTreeSet::new();
        let mut history = content.history("reading the history of etcd")?;
        while let Some(HistoryEntry { kv, .. }) = history.next_entry()? {
            self.versions += 1;
            self.bytes += (kv.key.len() + kv.value.len()) as u64;
            if kv.key.len() > MAX_KEY_BYTES && long_keys.insert(*blake3::hash(&kv.key).as_bytes()) {
                self.problems.push(super::import::long_key(&kv).to_string());
            }
        }
        Ok(())
    }
}

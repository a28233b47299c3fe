//! Inspects the data directory of an etcd that can be running, and tries its import. It takes no lock and changes nothing.
//!
//! The records of the import are discarded, so only its sorted runs need space. Their files have no name, and end with the process.

use std::io;
use std::path::Path;

use metcd_core::state::{HistoryEntry, ImportError, StateImport};

use super::content::Content;
use super::import::{MAX_KEY_BYTES, RUN_BYTES, scratch_error};
use super::replay::replay;
use super::{Directory, EtcdFileError, EtcdMember, Import, accounts};
use crate::disk;

/// The number of imports that a compaction in etcd can interrupt.
const ATTEMPTS: usize = 3;
/// The temporary files of an import need this space per version, and twice the size of its key.
const SCRATCH_BYTES_PER_VERSION: u64 = 100;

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

/// The size of the temporary files of an import.
struct ScratchBytes(u64);

impl ScratchBytes {
    /// Half of the free space stays for other programs, because etcd can use the same disk.
    fn wanted(&self) -> u64 {
        2 * self.0
    }

    fn check_space(&self, scratch: &Path) -> Result<(), EtcdFileError> {
        let failed = scratch_error(scratch);
        let needs_files = self.0 >= RUN_BYTES as u64;
        if needs_files && disk::free_bytes(scratch).map_err(&failed)? < self.wanted() {
            return Err(failed(io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }
}

impl Survey {
    /// Reads a directory. The arguments are those of [`Directory::open`]. Temporary files use `$TMPDIR`.
    /// Also returns the directory for its members. It has no lock, so its database can change.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn with_directory(data_dir: &Path, wal_dir: Option<&Path>) -> Result<(Survey, Directory), EtcdFileError> {
        let directory = Directory::open_live(data_dir, wal_dir)?;
        let (mut survey, size) = Survey::read(&directory)?;
        survey.try_import(data_dir, wal_dir, &std::env::temp_dir(), &size)?;
        Ok((survey, directory))
    }

    /// Adds the error of the import, which stops at the first problem. An obstacle that the conversion would not meet is a warning.
    fn try_import(&mut self, data_dir: &Path, wal_dir: Option<&Path>, scratch: &Path, size: &ScratchBytes) -> Result<(), EtcdFileError> {
        for _ in 0..ATTEMPTS {
            let directory = Directory::open_live(data_dir, wal_dir)?;
            let last = directory.last.index;
            let import = || Import::replay(&directory, last, scratch)?.discard();
            let Err(error) = size.check_space(scratch).and_then(|()| import()) else {
                return Ok(());
            };
            if let EtcdFileError::Scratch { source, .. } = &error {
                self.warnings.push(format!(
                    "the import was not tried, because {} cannot hold its temporary files ({source}): set TMPDIR to a directory with {} MiB \
                     free",
                    scratch.display(),
                    size.wanted().div_ceil(1 << 20)
                ));
                return Ok(());
            }
            let problem = error.to_string();
            if self.problems.contains(&problem) {
                return Ok(());
            }
            // A compaction deletes versions during the import, which then finds gaps in an intact history.
            if !directory.file_through(last)?.content()?.was_compacted()? {
                self.problems.push(problem);
                return Ok(());
            }
        }
        self.warnings.push(format!(
            "the import was not completed, because etcd compacted its history during each of {ATTEMPTS} attempts: repeat the command \
             between two compactions, or when etcd has stopped"
        ));
        Ok(())
    }

    /// Finds the size of the data, and all problems that an operator must correct in etcd.
    fn read(directory: &Directory) -> Result<(Survey, ScratchBytes), EtcdFileError> {
        let file = directory.file_through(directory.last.index)?;
        let mut content = file.content()?;
        let mut survey = Survey {
            member_id: directory.member_id,
            members: directory.members(directory.last.index),
            ..Survey::default()
        };
        survey.problems.extend(directory.loss_of_v2_keys(directory.last.index));
        survey.warnings.extend(directory.disagreement.clone());
        survey.warnings.extend_from_slice(directory.warnings());
        if let Err(error) = replay(&mut content, &file.requests.unwrap_or_default()) {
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
        let size = survey.read_history(&content)?;
        Ok((survey, size))
    }

    fn read_history(&mut self, content: &Content) -> Result<ScratchBytes, EtcdFileError> {
        let mut scratch_bytes = 0;
        let mut long_keys = std::collections::BTreeSet::new();
        let mut history = content.history("reading the history of etcd")?;
        while let Some(HistoryEntry { kv, .. }) = history.next_entry()? {
            self.versions += 1;
            self.bytes += (kv.key.len() + kv.value.len()) as u64;
            scratch_bytes += SCRATCH_BYTES_PER_VERSION + 2 * kv.key.len() as u64;
            if kv.key.len() > MAX_KEY_BYTES && long_keys.insert(*blake3::hash(&kv.key).as_bytes()) {
                self.problems.push(super::import::long_key(&kv).to_string());
            }
        }
        Ok(ScratchBytes(scratch_bytes))
    }
}

//! A data directory of etcd: its database, and the log entries that the database lacks.
//!
//! etcd acknowledges a write when it is in the logs of a majority, and saves its database later. It does not sync the commit index, so the
//! entries after [`Directory::commit`] can be acknowledged too.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::bbolt::{Database, PAGE_BYTES, Source, Writer};
use super::content::{self, Meta, read_alarms};
use super::live::{LiveCursor, consistent};
use super::log::{self, Content, Log, Position};
use super::members::{Change, EtcdMember, Members};
use super::replay::replay_alarms;
use super::{EtcdFile, EtcdFileError, corrupt, file, schema};

const REBUILT: &str = "snap/db is missing or empty, so the keys come only from the log, as in etcd. If a snapshot was copied to that \
                       file, its keys are missing: restore it again";

/// A data directory of etcd. It holds a shared lock, so etcd cannot start on it.
pub struct Directory {
    pub member_id: u64,
    pub cluster_id: u64,
    /// The index of the last entry in the database.
    pub applied: u64,
    /// Entries up to this index are known to be committed.
    pub commit: u64,
    pub last: Position,
    file: EtcdFile,
    log: Log,
    /// The members before the entries after this index.
    members: (u64, Members),
    /// Describes a difference between the voters in the database and those of Raft.
    pub(super) disagreement: Option<String>,
    /// The alarms in the database.
    alarms: BTreeSet<(i32, u64)>,
}

/// Returns the directory that contains `snap` and, by default, `wal`.
fn member_directory(data_dir: &Path) -> PathBuf {
    let has = |name: &str| data_dir.join(name).is_dir();
    match !has("member") && (has("snap") || has("wal")) {
        true => data_dir.to_owned(),
        false => data_dir.join("member"),
    }
}

impl Directory {
    /// Reads the log of a stopped etcd, and changes nothing. `data_dir` is a data directory or its `member` directory. `wal_dir` is
    /// etcd's `--wal-dir`.
    ///
    /// # Errors
    /// See [`EtcdFileError`].
    pub fn open(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Directory, EtcdFileError> {
        Directory::open_with(data_dir, wal_dir, open_locked)
    }

    /// Like [`open`](Self::open), for an etcd that can be running. It takes no lock.
    pub(super) fn open_live(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Directory, EtcdFileError> {
        Directory::open_with(data_dir, wal_dir, open_unlocked)
    }

    fn open_with(data_dir: &Path, wal_dir: Option<&Path>, open_database: OpenDatabase) -> Result<Directory, EtcdFileError> {
        let member = member_directory(data_dir);
        let snap = member.join("snap");
        // A running etcd can start another file of the log, so the list is read after the database.
        let read_log = |stored: &Stored| Log::read(&log_files(&member, wal_dir)?, stored.meta.applied);
        let path = snap.join("db");
        let lacks_database = !log_files(&member, wal_dir)?.is_empty() && is_missing_or_empty(&path);
        let (mut file, mut stored) = if lacks_database { empty_database()? } else { open_database(&path)? };
        let mut log = read_log(&stored)?;
        // etcd stopped before it renamed a database that it had received from the leader.
        let received = snap.join(format!("{:016x}.snap.db", log.snapshot().index));
        if log.snapshot().index > stored.meta.applied && received.exists() {
            let replaced = file.database;
            (file, stored) = open_database(&received)?;
            file._replaced = Some(replaced);
            log = read_log(&stored)?;
        } else if lacks_database && log.snapshot().index > 0 {
            // etcd rebuilds its database only from a log without a snapshot. After a restore, the keys are in no entry.
            return Err(corrupt(format!(
                "{} is missing or empty, and the log does not have all writes",
                path.display()
            )));
        }
        Directory::new(file, stored, log, &snap)
    }

    pub(super) fn new(
        file: EtcdFile,
        Stored { meta, members, alarms }: Stored,
        mut log: Log,
        snap: &Path,
    ) -> Result<Directory, EtcdFileError> {
        let metadata = log.metadata.ok_or_else(|| corrupt("its log names no member"))?;
        let (applied, snapshot) = (meta.applied, log.snapshot());
        let commit = log.commit.max(applied);
        // A follower can apply entries before it has replaced those of an earlier leader in its log.
        let applied_term = if meta.term <= log.term { meta.term } else { 0 };
        let next = commit.saturating_add(1);
        if log.term_at(next).is_some_and(|term| term < applied_term) {
            log.truncate(next);
        }
        let mut last = log.last();
        if last.index < applied {
            let term = last.term.max(snapshot.term).max(applied_term);
            last = Position { term, index: applied };
        }
        let later = log
            .entries
            .range(applied.saturating_add(1)..)
            .filter(|(index, _)| **index > applied);
        if later.count() as u64 != last.index - applied || commit > last.index {
            return Err(corrupt(format!(
                "its database ends at entry {applied}, and its log lacks entries from there to entry {}",
                commit.max(last.index)
            )));
        }
        let of_raft = raft_members(&mut log, &meta, &members, snap);
        let disagreement = of_raft
            .as_ref()
            .and_then(|of_raft| disagreement(&log, of_raft, &(applied, members.clone())));
        Ok(Directory {
            member_id: metadata.member_id,
            cluster_id: metadata.cluster_id,
            applied,
            commit,
            last,
            members: first_members(&log, &meta, members, of_raft, metadata.member_id),
            disagreement,
            alarms,
            file,
            log,
        })
    }

    fn members_through(&self, through: u64) -> Members {
        apply_changes(&self.log, &self.members, through)
    }

    /// Returns the members after the entry `through`, in the order of their IDs.
    pub fn members(&self, through: u64) -> Vec<EtcdMember> {
        self.members_through(through).current.into_values().collect()
    }

    /// Returns the IDs of the members that were removed up to the entry `through`.
    pub fn removed(&self, through: u64) -> Vec<u64> {
        self.members_through(through).removed.into_iter().collect()
    }

    /// Returns the term of an entry, if the log has it.
    pub fn term_at(&self, index: u64) -> Option<u64> {
        let is_last = index == self.last.index;
        self.log.term_at(index).or(is_last.then_some(self.last.term))
    }

    /// Returns the warnings about the database.
    pub(super) fn warnings(&self) -> &[String] {
        &self.file.warnings
    }

    /// Describes the keys of the v2 API that exist after the entry `through`.
    pub(super) fn loss_of_v2_keys(&self, through: u64) -> Option<String> {
        let key = self.members_through(through).v2_keys.pop_first()?;
        Some(format!(
            "etcd has keys of its v2 API, such as {key:?}, which are not converted: move their clients to the v3 API, and delete the keys \
             with `ETCDCTL_API=2 etcdctl rm --recursive KEY` while etcd has --enable-v2"
        ))
    }

    /// Returns the members that have a CORRUPT alarm at the end of the log. 0 stands for a member that etcd has not identified.
    pub fn corrupted_members(&self) -> Vec<u64> {
        let mut alarms = self.alarms.clone();
        replay_alarms(&mut alarms, &self.requests(self.last.index));
        alarms.retain(|(kind, _)| *kind == schema::CORRUPT);
        alarms.into_iter().map(|(_, member)| member).collect()
    }

    /// Returns the requests up to the entry `through` that the database lacks.
    fn requests(&self, through: u64) -> Vec<(u64, Bytes)> {
        let request = |(index, entry): (&u64, &log::Entry)| match &entry.content {
            Content::Request(data) if *index > self.applied && *index <= through && !data.is_empty() => Some((*index, data.clone())),
            Content::Request(_) | Content::Other(_) => None,
        };
        self.log.entries.iter().filter_map(request).collect()
    }

    /// Returns the database with the entries up to `through`.
    pub(super) fn file_through(&self, through: u64) -> Result<EtcdFile, EtcdFileError> {
        if !(self.applied..=self.last.index).contains(&through) {
            return Err(EtcdFileError::Unsupported(format!(
                "the directory of etcd has the states after the entries {} to {}, and not after entry {through}: use the directory of \
                 another member",
                self.applied, self.last.index
            )));
        }
        Ok(EtcdFile {
            requests: Some(self.requests(through)),
            warnings: self.file.warnings.iter().cloned().chain(self.loss_of_v2_keys(through)).collect(),
            ..self.file.clone()
        })
    }
}

type OpenDatabase = fn(&Path) -> Result<(EtcdFile, Stored), EtcdFileError>;

fn is_missing_or_empty(path: &Path) -> bool {
    match path.metadata() {
        Ok(metadata) => metadata.len() == 0,
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

fn empty_database() -> Result<(EtcdFile, Stored), EtcdFileError> {
    let mut writer = Writer::new(PAGE_BYTES);
    writer.end_bucket(schema::KEYS);
    let pages = [writer.finish().meta_pages(), writer.take_pages()].concat();
    let mut file = EtcdFile::unverified(Database::open(Arc::new(pages))?);
    file.warnings.push(REBUILT.to_owned());
    let stored = Stored::read(&file.database)?;
    Ok((file, stored))
}

fn open_locked(path: &Path) -> Result<(EtcdFile, Stored), EtcdFileError> {
    let file = EtcdFile::open_in_directory(path)?;
    let stored = Stored::read(&file.database)?;
    Ok((file, stored))
}

fn open_unlocked(path: &Path) -> Result<(EtcdFile, Stored), EtcdFileError> {
    let source: Arc<dyn Source> = Arc::new(file::open(path)?);
    consistent(&source, |database| {
        let mut content = content::Content::read(database)?;
        content.live = Some(LiveCursor::new(source.clone(), database)?);
        let mut file = EtcdFile::unverified(database.clone());
        file.live = Some(Arc::new(content));
        Ok((file, Stored::read(database)?))
    })
}

/// Returns the directory of the log.
pub fn log_directory(member: &Path, wal_dir: Option<&Path>) -> PathBuf {
    wal_dir.map_or_else(|| member.join("wal"), Path::to_owned)
}

/// Returns the files of the log, of which there is at least one.
fn log_files(member: &Path, wal_dir: Option<&Path>) -> Result<Vec<PathBuf>, EtcdFileError> {
    let wal = log_directory(member, wal_dir);
    let files = log::files(&wal)?;
    if files.is_empty() && member.join("snap/db").exists() {
        return Err(EtcdFileError::Unsupported(format!(
            "{} has no log of etcd, and the database can lack the last acknowledged writes: if etcd ran with --wal-dir, link that directory \
             to {}. If the log is lost, restore the file {} with `metcd snapshot restore`",
            wal.display(),
            member.join("wal").display(),
            member.join("snap/db").display()
        )));
    }
    Ok(files)
}

/// The parts of a database that describe its cluster.
pub(super) struct Stored {
    meta: Meta,
    members: Members,
    alarms: BTreeSet<(i32, u64)>,
}

impl Stored {
    pub(super) fn read(database: &Database) -> Result<Stored, EtcdFileError> {
        Ok(Stored {
            meta: Meta::read(database)?,
            members: Members::of_database(database)?,
            alarms: read_alarms(database)?,
        })
    }
}

/// Applies the entries after the index of a list, up to `through`.
fn apply_changes(log: &Log, (first, members): &(u64, Members), through: u64) -> Members {
    let mut members = members.clone();
    for (_, entry) in log.entries.iter().filter(|(index, _)| *index > first && **index <= through) {
        if let Content::Other(change) = &entry.content {
            members.apply(change);
        }
    }
    members
}

/// Returns the members in the newest snapshot of Raft, and its index. Returns `None` if its file is missing or invalid.
fn raft_members(log: &mut Log, meta: &Meta, stored: &Members, snap: &Path) -> Option<(u64, Members)> {
    let Position { term, index } = log.snapshot();
    let members = match index {
        0 => log.term_at(1).map(|_| Members::default()),
        _ => std::fs::read(snap.join(format!("{term:016x}-{index:016x}.snap")))
            .ok()
            .and_then(|file| Members::of_snap_file(file.into()))
            .filter(|members| !members.current.is_empty()),
    }?;
    // Whether etcd rejected a learner depends on a flag. The database shows it.
    for (_, entry) in log.entries.range_mut(..=meta.applied) {
        if matches!(&entry.content, Content::Other(Change::Add(new)) if new.is_learner && !stored.knows(new.id)) {
            entry.content = Content::Other(Change::Nothing);
        }
    }
    Some((index, members))
}

/// Returns the list from which etcd would start, and its index.
fn first_members(log: &Log, meta: &Meta, mut stored: Members, of_raft: Option<(u64, Members)>, own_id: u64) -> (u64, Members) {
    let Some(of_raft) = of_raft else { return (meta.applied, stored) };
    // The storage version alone does not identify etcd 3.6, because older releases keep it in a database from metcd.
    if !meta.has_version || meta.cluster_minor < 6 || !stored.knows(own_id) {
        return of_raft;
    }
    // The database of 3.6 can have outdated records from an older release, which do not affect the votes.
    if meta.cluster_minor == 6 {
        stored.follow(&apply_changes(log, &of_raft, meta.applied).configuration());
    }
    (meta.applied, stored)
}

fn disagreement(log: &Log, of_raft: &(u64, Members), stored: &(u64, Members)) -> Option<String> {
    let [of_raft, stored] = [of_raft, stored].map(|list| apply_changes(log, list, u64::MAX).configuration().voters);
    // `etcdutl snapshot restore` can leave the database without members.
    if of_raft == stored || stored.is_empty() {
        return None;
    }
    Some(format!(
        "etcd's database lists the voters {stored:x?}, and its Raft configuration has {of_raft:x?}. The conversion uses the same \
         voters as this release of etcd: verify the line `members`"
    ))
}

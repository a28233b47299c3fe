//! The data directory, which belongs permanently to one member.
//!
//! ```text
//! metcd-data/
//! ├─ LOCK                locked while in use; contains the PID
//! ├─ identity.toml       cluster, member and engines
//! ├─ origin.toml         creation of the cluster, confirmed join URLs and the cluster before a recovery
//! ├─ first-start.toml    until the first start ends: restored members, votes on the cluster ID
//! ├─ listed-by.toml      marker: another cluster has reached this member and a majority of the voters
//! ├─ joined-from.toml    the peers that the first start has found
//! ├─ discarded           marker: the next start deletes this unused cluster
//! ├─ boot                boot count
//! ├─ advertised.toml     last published name and URLs
//! ├─ local-address.toml  while the member runs: its address for `--local`
//! ├─ reserve             deleted if the disk is full
//! ├─ departed            marker: the member was removed
//! ├─ outdated            marker: acknowledged data is missing
//! ├─ restored-open       marker: restored from a backup with authentication disabled
//! ├─ wal/  store/  snapshots/
//! ├─ before-recovery-1/  content before a recovery or a repair (`replace.rs`, `copies.rs`)
//! ```
//!
//! With etcd's command line, this directory is `member/snap/db` in the `--data-dir` (`etcd.rs`, `place.rs`, `relocate.rs`).
//!
//! *Invariants*
//! - At most one process opens a directory.
//! - A directory is never opened for another cluster, member, role or engine.
//! - The incarnation is constant, and the [boot ID](DataDir::boot) increases durably before any message is sent. The pair is unique, even
//!   among copies of the directory.
//! - An empty or restored directory is [unbound](DataDir::unbound) until [`bind`](DataDir::bind), so the member checks its peers again
//!   after a rejected or interrupted first start.

pub mod address;
pub mod advertised;
pub mod copies;
pub mod etcd;
pub mod file_system;
mod identity;
mod marker;
pub mod names;
pub mod nearby;
pub mod origin;
mod place;
pub mod relocate;
mod replace;
pub mod reserve;
mod store_change;
pub mod unbound;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::path::{Path, PathBuf};

use metcd_storage::disk::{self, Locked};
use xxhash_rust::xxh3::Xxh3Default;

use crate::config::advice::{AdvisedId, JOIN_EMPTY_WITH_NEW_ID, MEMBER_REMOVE, SNAPSHOT_RESTORE};
use crate::config::{Config, InitialMember, given_directory};
pub(crate) use identity::FORMAT;
pub use identity::Identity;
pub use store_change::store_backend_of;

/// The file with the local administrator token, which is replaced at each start.
pub const ADMIN_TOKEN: &str = "admin-token";
const LOCK_NAME: &str = "LOCK";
const WAL_NAME: &str = "wal";
const STORE_NAME: &str = "store";
const SNAPSHOTS_NAME: &str = "snapshots";
const DEPARTED_NAME: &str = "departed";
const OUTDATED_NAME: &str = "outdated";

/// The remedy for a member that has lost acknowledged data.
pub const WAY_OUT: WayOut = WayOut;

pub struct WayOut;

impl std::fmt::Display for WayOut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "remove this member from the cluster and add it under a new ID with an empty directory, or, if it is the only member, restore \
             a snapshot ({SNAPSHOT_RESTORE})"
        )
    }
}

/// The reason why a data directory cannot be used. Each message includes the remedy.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O error.
    #[error("data directory: {path}: {source}: --data-dir must be writable by this user and have free disk space")]
    Io { path: String, source: io::Error },
    /// Another process holds the lock.
    #[error("data directory {path} is in use by {holder}: stop that process, or choose another --data-dir")]
    InUse { path: String, holder: String },
    /// The directory contains unrelated files.
    #[error("{path} is not a metcd data directory: it contains {found} and no identity.toml: choose another --data-dir")]
    Foreign { path: String, found: String },
    /// etcd has the current data.
    #[error(
        "{0} contains data of etcd: start metcd with etcd's flags (`metcd etcd FLAGS`), which converts it, or choose another --data-dir"
    )]
    OfEtcd(String),
    /// `member` stops etcd, but metcd has no files there.
    #[error(
        "{0} has only the placeholders of metcd, without its data in snap/db: put a complete copy back. Releases before 0.9.0 kept \
         the data next to `member`, so a copy from them needs the entire data directory. For an empty member, delete or empty `member`"
    )]
    MarkerWithoutData(String),
    /// A copy that should replace `snap/db` has gone into that directory.
    #[error(
        "{0} is a file of etcd, and has not replaced the data of metcd in the directory around it. To keep that data, move the file \
         away. To restore the file, move it and `member` away, and run `etcdutl snapshot restore`"
    )]
    DatabaseInside(String),
    /// A copy of etcd's files over `member` has not replaced `snap/db`.
    #[error(
        "{0} has a log of etcd, but its database has not replaced the data of metcd in snap/db. To keep that data, move wal/*.wal and \
         snap/*.snap away. To restore the files of etcd, move {0} away, and copy them again"
    )]
    LogBeside(String),
    /// A copy of the directory `snap/db` has gone into that directory.
    #[error(
        "{0} is a copy of a data directory, and has not replaced the directory around it. Move it out, and keep only the one that you \
         need at member/snap/db"
    )]
    CopyInside(String),
    /// Both places below `member` have a member.
    #[error("{0} contains two members of metcd, in `db` and in `metcd`: move one of these directories away")]
    BothPlaces(String),
    /// The move below `member` has failed.
    #[error(
        "cannot move the files of metcd in {path} below `member`: {source}. No data is lost: make `member` writable, provide \
         disk space there, and repeat the command"
    )]
    Move { path: String, source: io::Error },
    /// The move below `member` was interrupted.
    #[error("the move of the files in {0} below `member` is incomplete: start the member with etcd's flags, which completes it")]
    PartlyMoved(String),
    /// Both layouts have a member.
    #[error("{0} contains two members of metcd, one at the top and one below `member`: move either `member` or all other files away")]
    TwoMembers(String),
    /// An offline command was given a directory without an identity.
    #[error("{0} is not the data directory of a member: it has no identity.toml. Specify the --data-dir of `metcd serve`")]
    NoMembers(String),
    /// The member was removed from the cluster.
    #[error(
        "data directory {path} belongs to member {}, which was removed from the cluster: to rejoin, {JOIN_EMPTY_WITH_NEW_ID}",
        AdvisedId(*id)
    )]
    Departed { path: String, id: u64 },
    /// The directory lacks acknowledged data.
    #[error(
        "data directory {path} is an older copy, or its disk lost writes: it lacks data that member {advised} acknowledged. Remove the \
         member ({MEMBER_REMOVE} {advised}), then {JOIN_EMPTY_WITH_NEW_ID}",
        advised = AdvisedId(*id)
    )]
    Outdated { path: String, id: u64 },
    /// Written by a newer program.
    #[error("{path} has format {format}, this program knows formats up to {FORMAT}: start the newer version of metcd that wrote it")]
    NewerFormat { path: String, format: i64 },
    /// A file is corrupted or missing.
    #[error("{path} is corrupted ({why}): {WAY_OUT}. Do not use an older copy of the directory: the member could vote twice")]
    Damaged { path: String, why: String },
    /// The log was created and is now missing.
    #[error("the log of this member is missing from {0}, including acknowledged entries. Move it back, or {WAY_OUT}")]
    LogLost(String),
    /// A restore was interrupted.
    #[error("the restore into {0} was interrupted: run metcd snapshot restore again, or empty the directory")]
    HalfRestored(String),
    /// A subdirectory that must be moved is a mount point.
    #[error("{0} is a mount point and cannot be moved: copy the data directory to a single file system (cp -a) and use the copy")]
    PartMounted(String),
    /// The directory contradicts the configuration.
    #[error("data directory {path} belongs to {what} {theirs}, but the configuration has {ours}: {remedy}")]
    Mismatch {
        path: String,
        what: &'static str,
        theirs: String,
        ours: String,
        remedy: &'static str,
    },
}

impl DataDirError {
    fn io(path: &Path, source: io::Error) -> Self {
        Self::Io {
            path: path.display().to_string(),
            source,
        }
    }

    fn damaged(path: &Path, why: &str) -> Self {
        Self::Damaged {
            path: path.display().to_string(),
            why: why.trim().replace('\n', "; "),
        }
    }
}

/// An open data directory. The lock is held until it is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    boot: u64,
    _lock: Locked,
}

impl DataDir {
    /// Creates the directory if necessary, locks it, checks it against the configuration and increments the boot count.
    ///
    /// # Errors
    /// See [`DataDirError`]. The directory is unchanged, except that the reserve file may be deleted on a full disk.
    pub fn open(config: &Config) -> Result<Self, DataDirError> {
        Self::open_as(config, false)
    }

    /// Opens a directory for a restore. No member can start on it before [`set_cluster`](Self::set_cluster), because it would bootstrap an
    /// empty cluster.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub fn open_to_restore(config: &Config) -> Result<Self, DataDirError> {
        Self::open_as(config, true)
    }

    fn open_as(config: &Config, restores: bool) -> Result<Self, DataDirError> {
        let path = &config.node.data_dir;
        let io_error = |source| DataDirError::io(path, source);
        relocate::reject_split(path)?;
        place::reject_both(path)?;
        let has_files_of_etcd = etcd::has_files_of_etcd(&etcd::member(path)) || etcd::is_converting(path);
        let is_etcds = etcd::is_reverted(path) || (!Self::is_bound(path) && has_files_of_etcd);
        if is_etcds && config.as_etcd.is_none() {
            return Err(DataDirError::OfEtcd(given_directory(path).display().to_string()));
        }
        reject_foreign(path, config)?;
        disk::create_dir_durably(path).map_err(io_error)?;
        let lock = lock(path)?;
        replace::complete_or_discard(path)?;
        unbound::complete_discard(path)?;
        relocate::ignore_erasure(path).map_err(io_error)?;
        let found = Identity::read(path)?;
        if let Some(identity) = &found {
            check(path, identity, config)?;
            reject_marked(path, identity)?;
        }
        reserve::release_if_full(path).map_err(io_error)?;
        let is_new = found.as_ref().is_none_or(|identity| identity.cluster_id.is_none());
        replace::check_restore(path, is_new, restores)?;
        let identity = match found {
            Some(identity) if identity.cluster_id.is_some() => identity,
            unfinished => {
                if unfinished.is_some() {
                    unbound::clear_data(path).map_err(io_error)?;
                }
                begin(path, config, unfinished)?
            }
        };
        let boot = start(path, &identity)?;
        // The reserve file is only needed on a full disk.
        if !reserve::keep(path).unwrap_or(false) {
            let copies = copies::in_warning(path);
            tracing::warn!(data_dir = %path.display(), "cannot create the reserve file: disk space is low or cannot be allocated{copies}");
        }
        Ok(Self {
            path: path.clone(),
            identity,
            boot,
            _lock: lock,
        })
    }

    /// Opens the directory of a stopped member, without checking a configuration or incrementing the boot count.
    ///
    /// # Errors
    /// As [`open`](Self::open), or [`DataDirError::NoMembers`] if the directory has no identity.
    pub fn open_offline(path: &Path) -> Result<Self, DataDirError> {
        relocate::reject_split(path)?;
        place::reject_both(path)?;
        Self::lock_offline(path)
    }

    fn lock_offline(path: &Path) -> Result<Self, DataDirError> {
        let foreign = || DataDirError::NoMembers(path.display().to_string());
        if !path.join(identity::IDENTITY_NAME).exists() {
            return Err(foreign());
        }
        let lock = lock(path)?;
        replace::complete_or_discard(path)?;
        reserve::release_if_full(path).map_err(|source| DataDirError::io(path, source))?;
        let identity = Identity::read(path)?.ok_or_else(foreign)?;
        let starts = identity::read_boot(path)?.unwrap_or(0);
        let mut opened = Self {
            path: path.to_owned(),
            identity,
            boot: metcd_core::replica::boot::boot_id(starts, 0).unwrap_or(u64::MAX),
            _lock: lock,
        };
        opened.finish_store_change()?;
        Ok(opened)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of the log.
    pub fn wal_dir(&self) -> PathBuf {
        names::locate(&self.path, WAL_NAME)
    }

    /// Returns the directory of the store.
    pub fn store_dir(&self) -> PathBuf {
        names::locate(&self.path, STORE_NAME)
    }

    /// Returns the directory of the snapshots.
    pub fn snapshot_dir(&self) -> PathBuf {
        names::locate(&self.path, SNAPSHOTS_NAME)
    }

    /// Returns the owner of the directory.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the stored member ID, or the configured ID for a new directory. `None` while a joining member waits for its ID.
    pub fn node_id(&self) -> Option<u64> {
        self.identity.node_id
    }

    /// Returns the boot ID, which increases at each start.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Returns true until the member has bootstrapped or joined a cluster.
    pub fn is_new(&self) -> bool {
        self.identity.cluster_id.is_none()
    }

    /// Binds the directory durably to a cluster and a member. Idempotent. An initial member calls this after checking its peers and writing
    /// its first snapshot, a joining member after its registration.
    ///
    /// # Errors
    /// [`DataDirError::Mismatch`] if the directory already has another owner.
    pub fn set_cluster(&mut self, cluster_id: u64, node_id: u64) -> Result<(), DataDirError> {
        if let Some(theirs) = self.identity.cluster_id {
            let remedy = "a directory never changes its cluster or member: use an empty one";
            agree(
                &self.path,
                "cluster id",
                format!("{theirs:016x}"),
                format!("{cluster_id:016x}"),
                remedy,
            )?;
            let theirs = self.identity.node_id.unwrap_or_default();
            return agree(&self.path, "node id", theirs, node_id, remedy);
        }
        let identity = Identity {
            cluster_id: Some(cluster_id),
            node_id: Some(node_id),
            configured_id: self.identity.node_id.filter(|configured| *configured != node_id),
            ..self.identity.clone()
        };
        identity.write(&self.path)?;
        self.identity = identity;
        replace::check_restore(&self.path, false, false)
    }

    /// Fails if the log was created and is now missing. With an empty log, this member could form a quorum that lacks committed entries.
    pub fn check_log(&self) -> Result<(), DataDirError> {
        let is_gone = self.identity.has_log && !self.wal_dir().join("FORMAT").exists();
        if is_gone {
            Err(DataDirError::LogLost(self.wal_dir().display().to_string()))
        } else {
            Ok(())
        }
    }

    /// Fails if the member was removed, or if the directory lacks acknowledged data.
    pub fn check_marks(&self) -> Result<(), DataDirError> {
        reject_marked(&self.path, &self.identity)
    }

    /// Records durably that the log exists.
    pub fn note_log(&mut self) -> Result<(), DataDirError> {
        if self.identity.has_log {
            return Ok(());
        }
        let identity = Identity {
            has_log: true,
            ..self.identity.clone()
        };
        identity.write(&self.path)?;
        self.identity = identity;
        Ok(())
    }

    /// Records the feature level durably, so that an older release rejects the directory before modifying it.
    ///
    /// # Errors
    /// The identity cannot be read or written.
    pub fn note_feature_level(path: &Path, level: u32) -> Result<(), DataDirError> {
        match Identity::read(path)? {
            Some(identity) if identity.format < level => Identity { format: level, ..identity }.write(path),
            Some(_) | None => Ok(()),
        }
    }

    /// Records durably that the removal of the member is complete. [`open`](Self::open) then rejects the directory.
    pub fn note_departure(&self) -> io::Result<()> {
        disk::write_atomically(&self.path.join(DEPARTED_NAME), b"This member was removed from its cluster.\n")
    }

    /// Records durably that the directory lacks acknowledged data. [`open`](Self::open) then rejects it, because further starts would raise
    /// the boot count and hide the loss.
    pub fn note_outdated(&self) -> io::Result<()> {
        disk::write_atomically(&self.path.join(OUTDATED_NAME), b"This directory lacks acknowledged data.\n")
    }
}

fn reject_marked(path: &Path, identity: &Identity) -> Result<(), DataDirError> {
    let has = |name: &str| path.join(name).try_exists().map_err(|source| DataDirError::io(path, source));
    let (path_name, id) = (path.display().to_string(), identity.node_id.unwrap_or_default());
    if has(DEPARTED_NAME)? {
        return Err(DataDirError::Departed { path: path_name, id });
    }
    if has(OUTDATED_NAME)? {
        return Err(DataDirError::Outdated { path: path_name, id });
    }
    Ok(())
}

/// Derives the fingerprint of a new cluster from its name and its initial members. Before 0.3.0, it was also the cluster ID.
pub fn initial_cluster_id(name: &str, members: &[InitialMember]) -> u64 {
    let mut members: Vec<&InitialMember> = members.iter().collect();
    members.sort_by_key(|member| member.id);
    let mut hash = Xxh3Default::new();
    let mut add = |bytes: &[u8]| {
        hash.update(&bytes.len().to_le_bytes());
        hash.update(bytes);
    };
    add(name.as_bytes());
    for member in members {
        add(&member.id.to_le_bytes());
        add(member.peer_url.as_bytes());
    }
    // 0 encodes a missing ID on the wire.
    hash.digest().max(1)
}

/// Runs before any write, so that a mistyped path does not create files in an unrelated directory.
fn reject_foreign(path: &Path, config: &Config) -> Result<(), DataDirError> {
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(DataDirError::io(path, error)),
    };
    let identity = path.join(identity::IDENTITY_NAME);
    if identity.exists() {
        return Ok(());
    }
    // This directory has member data, so the error must not suggest emptying it.
    if path.join(identity::BOOT_NAME).exists() && path.join(WAL_NAME).exists() {
        return Err(DataDirError::damaged(&identity, "it is missing"));
    }
    // etcd accepts other files.
    if config.as_etcd.is_some() {
        return Ok(());
    }
    let mut foreign = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|source| DataDirError::io(path, source))?;
        if !is_ours(&entry.path(), config) {
            foreign.push(entry.file_name().to_string_lossy().into_owned());
        }
    }
    foreign.sort();
    if foreign.is_empty() {
        return Ok(());
    }
    let mut found = foreign[..foreign.len().min(3)].join(", ");
    if foreign.len() > 3 {
        found += &format!(" and {} more", foreign.len() - 3);
    }
    Err(DataDirError::Foreign {
        path: path.display().to_string(),
        found,
    })
}

/// Returns whether the entry is allowed without an identity: leftovers of an interrupted first start, `lost+found` and log files.
fn is_ours(entry: &Path, config: &Config) -> bool {
    let name = entry.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let is_unfinished = |of: &str| Path::new(name) == disk::temporary_name(Path::new(of));
    let is_known = [LOCK_NAME, replace::RESTORING_NAME, "lost+found"].contains(&name)
        || names::is_prefixed_part(name)
        || [identity::IDENTITY_NAME, replace::RESTORING_NAME].into_iter().any(is_unfinished);
    let (entry, logs) = (
        std::path::absolute(entry).ok(),
        config.log.directory.as_ref().and_then(|dir| std::path::absolute(dir).ok()),
    );
    let is_log = entry
        .zip(logs)
        .is_some_and(|(entry, logs)| logs.starts_with(&entry) || entry.parent() == Some(&logs));
    is_known || is_log
}

/// Takes the lock and writes the PID for the error message of other processes.
fn lock(path: &Path) -> Result<Locked, DataDirError> {
    let name = path.join(LOCK_NAME);
    let io_error = |source| DataDirError::io(&name, source);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&name)
        .map_err(io_error)?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            return Err(DataDirError::InUse {
                path: path.display().to_string(),
                holder: holder(&mut file),
            });
        }
        Err(TryLockError::Error(source)) => return Err(io_error(source)),
    }
    // The lock works without the PID, for example on a full disk.
    let noted = file
        .set_len(0)
        .and_then(|()| file.rewind())
        .and_then(|()| writeln!(file, "{}", std::process::id()));
    if let Err(error) = noted {
        tracing::warn!(file = %name.display(), %error, "cannot write the PID to the lock file");
    }
    Ok(Locked(file))
}

fn holder(file: &mut File) -> String {
    let mut text = String::new();
    match file
        .take(32)
        .read_to_string(&mut text)
        .ok()
        .and_then(|_| text.trim().parse::<u32>().ok())
    {
        Some(pid) => format!("process {pid}"),
        None => "another process".to_owned(),
    }
}

/// Rejects a directory that contradicts the configuration. A new directory accepts any configuration.
fn check(path: &Path, identity: &Identity, config: &Config) -> Result<(), DataDirError> {
    if identity.cluster_id.is_none() {
        return Ok(());
    }
    let other_directory = "choose the --data-dir of this member, or an empty one for a new member";
    if !identity.cluster_name.is_empty() {
        agree(
            path,
            "a cluster named",
            format!("{:?}", identity.cluster_name),
            format!("{:?}", config.cluster.name),
            other_directory,
        )?;
    }
    if let (Some(theirs), Some(ours), true) = (identity.node_id, config.node.id, config.id_is_given)
        && identity.configured_id != Some(ours)
    {
        agree(path, "node id", theirs, ours, other_directory)?;
    }
    let role = |is_witness| if is_witness { "witness" } else { "data member" };
    let role_stays = "start a witness with `metcd witness` and a data member with `metcd serve`; to change the role, replace the member";
    agree(path, "the role", role(identity.witness), role(config.node.witness), role_stays)?;
    let engine_stays =
        "configure the original engine; to change the engine, add a new member with an empty directory and remove this member";
    let (wal, store) = (config.wal.engine.name(), config.store.backend.name());
    agree(path, "the WAL engine", &*identity.wal_engine, wal, engine_stays)?;
    let only_explicitly = "set store.backend to the store of the directory: only `metcd serve` changes the store";
    agree(path, "the store backend", &*identity.store_backend, store, only_explicitly)
}

fn agree<T: ToString>(path: &Path, what: &'static str, theirs: T, ours: T, remedy: &'static str) -> Result<(), DataDirError> {
    let (theirs, ours) = (theirs.to_string(), ours.to_string());
    if theirs == ours {
        return Ok(());
    }
    Err(DataDirError::Mismatch {
        path: path.display().to_string(),
        what,
        theirs,
        ours,
        remedy,
    })
}

/// Builds the identity of a new directory from the configuration. Keeps the incarnation of an earlier attempt.
fn begin(path: &Path, config: &Config, unfinished: Option<Identity>) -> Result<Identity, DataDirError> {
    let identity = Identity {
        // An older release would start a witness as a member without keys.
        format: if config.node.witness {
            identity::WITNESS_FORMAT
        } else {
            identity::FIRST_FORMAT
        },
        cluster_name: match config.cluster.join.is_empty() {
            true => config.cluster.name.clone(),
            false => String::new(),
        },
        cluster_id: None,
        node_id: config.node.id,
        incarnation: unfinished.as_ref().map_or_else(draw_incarnation, |identity| identity.incarnation),
        wal_engine: config.wal.engine.name().to_owned(),
        store_backend: config.store.backend.name().to_owned(),
        configured_id: None,
        has_log: false,
        witness: config.node.witness,
    };
    if unfinished.as_ref() != Some(&identity) {
        identity.write(path)?;
    }
    Ok(identity)
}

/// Never 0, which encodes a missing incarnation on the wire.
fn draw_incarnation() -> u64 {
    rand::random::<u64>().max(1)
}

/// Increments the boot count durably and returns the boot ID. A missing count is an error, because peers reject a lower one.
fn start(path: &Path, identity: &Identity) -> Result<u64, DataDirError> {
    let last = match (identity::read_boot(path)?, identity.cluster_id) {
        (Some(last), _) => last,
        (None, None) => 0,
        (None, Some(_)) => return Err(DataDirError::damaged(&path.join(identity::BOOT_NAME), "it is missing")),
    };
    let count = last.saturating_add(1);
    let boot = metcd_core::replica::boot::boot_id(count, rand::random())
        .ok_or_else(|| DataDirError::damaged(&path.join(identity::BOOT_NAME), "the boot count overflows"))?;
    identity::write_boot(path, count)?;
    Ok(boot)
}

#[cfg(test)]
mod tests;

//! Returns the data directory of a stopped member to etcd.
//!
//! *Invariants*
//! - The result contains the entire log of the member. etcd selects the newest state among all voters ([`Bootstrap`]).
//! - The result has a new cluster ID, so it forms no cluster with a directory from before the conversion, or with another member list.
//! - The files of metcd stay. They are current until etcd adds an entry.

use std::path::{Path, PathBuf};
use std::{fs, io};

use metcd_core::state::State;
use metcd_core::state::command::{Body, Command, EntryPayload};
use metcd_setup::config::Config;
use metcd_setup::datadir::etcd::{self, Marker, Reverted};
use metcd_setup::datadir::{DataDir, names};
use metcd_storage::disk;
use metcd_storage::snapshot::etcd::{self as etcd_snapshot, Bootstrap, EtcdMember, Export, Position};
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType};

use super::conversion::{is_unchanged, open_files};
use super::{RecoveryError, offline, start};

/// The settings of etcd that the directory does not determine.
#[derive(Debug, Clone, Default)]
pub struct RevertOptions {
    /// etcd's `--wal-dir`.
    pub wal_dir: Option<PathBuf>,
    /// Whether the peer URLs have the scheme `https`. Default: as at the last start under the name `etcd`.
    pub has_peer_tls: Option<bool>,
    /// Names or hexadecimal IDs of members that do not return.
    pub without: Vec<String>,
}

/// The cluster that etcd finds in a reverted directory.
#[derive(Debug, Clone)]
pub struct RevertedCluster {
    /// Equal on all members that form one cluster.
    pub cluster_id: u64,
    /// The revision of this member.
    pub revision: u64,
    /// The names of the members that must start before etcd serves.
    pub voters: Vec<String>,
    /// Content that is missing in etcd.
    pub warnings: Vec<String>,
}

/// Writes the files of etcd. Returns `None` if the files from before the conversion are current and in place again.
///
/// # Errors
/// See [`RecoveryError`]. etcd then still exits on the directory, and the command can be repeated.
pub fn revert(config: &Config, options: &RevertOptions) -> Result<Option<RevertedCluster>, RecoveryError> {
    let path = &config.node.data_dir;
    let mut data_dir = DataDir::open_offline(path)?;
    data_dir.check_marks()?;
    let earlier = data_dir.reverted()?;
    let member = etcd::member(path);
    let last_start = Marker::read(&member).or_else(|| etcd::marker_before_revert(path));
    let wal_dir = wal_directory(&member, options, last_start.as_ref())?;
    let wal_dir = wal_dir.as_deref();
    let found = open_files(path, wal_dir)?;
    if earlier.is_some() || found.is_some() {
        let repeated = earlier.as_ref().zip(found.as_ref());
        if !repeated.is_some_and(|(earlier, found)| is_unchanged(earlier, found)) {
            return Err(RecoveryError::Refused(format!(
                "{} has been used by etcd since metcd stopped, so the data of metcd can be outdated: start etcd",
                member.display()
            )));
        }
    }
    if etcd::is_converting(path) {
        if is_unused_conversion(config, &data_dir)? {
            data_dir.discard()?;
            data_dir.unseal()?;
            return Ok(None);
        }
        etcd::keep_files_of_etcd(path)?;
    }
    let (state, committed_revision) = offline::latest_with_committed_revision(config, &data_dir, &path.join(names::BACKUP_SCRATCH))?;
    let mut marker = last_start.clone().unwrap_or_else(|| Marker::of(config));
    marker.has_peer_tls = (options.has_peer_tls.or(last_start.map(|marker| marker.has_peer_tls))).ok_or_else(|| {
        RecoveryError::Refused("the directory does not record whether the peers use TLS: specify --peer-scheme http or https".into())
    })?;
    marker.wal_dir = wal_dir.map(|path| path.display().to_string());
    let own_id = data_dir.node_id().unwrap_or_default();
    let (members, mut warnings) = members(&state, own_id, marker.has_peer_tls, &options.without)?;
    let (view, applied) = (state.snapshot_view(), state.applied());
    let (cluster_id, revision) = (cluster_id(view.cluster_id, &members), view.revision);
    let export = Export::new(view).map_err(|error| RecoveryError::Refused(error.to_string()))?;
    warnings.extend_from_slice(export.warnings());
    let voters = members.iter().filter(|member| !member.is_learner).map(name_of).collect();
    let (term, index) = (applied.term, applied.index);
    let mut bootstrap = Bootstrap::new(cluster_id, own_id, members, Position { term, index });
    if !bootstrap.keep_in_log(&export, committed_revision)? {
        warnings.push(
            "the database has writes that can be uncommitted. If etcd reports `found data inconsistency with peers`, start it once \
             without its initial corruption check"
                .to_owned(),
        );
    }

    if let Some(wal_dir) = wal_dir.filter(|wal_dir| wal_dir.join("FORMAT").exists()) {
        return Err(RecoveryError::Refused(format!(
            "{} contains the log of metcd: choose another --wal-dir for this command and for etcd",
            wal_dir.display()
        )));
    }
    drop(found);
    if let Some(earlier) = &earlier {
        data_dir.undo_revert(earlier)?;
    }
    let snap = data_dir.begin_revert(&marker)?;
    let wal = etcd_snapshot::log_directory(&member, wal_dir);
    let write = || {
        bootstrap.write_database(export, &snap)?;
        move_log_away(&wal)?;
        bootstrap.write_log(&wal)?;
        disk::give_to(&path.metadata()?, &wal.canonicalize()?)?;
        snap.join("db").metadata()
    };
    let database = write().map_err(|error| {
        RecoveryError::Refused(format!(
            "cannot write the files of etcd to {}: {error}: check the permissions and the disk space, and repeat the command",
            member.display()
        ))
    })?;
    warnings.extend(quota_warning(database.len(), &marker));
    let last_index = bootstrap.last_index();
    // Its scratch files are in the directory, which moves.
    drop(state);
    data_dir.finish_revert(&Reverted {
        cluster_id,
        last_index,
        marker,
    })?;
    Ok(Some(RevertedCluster {
        cluster_id,
        revision,
        voters,
        warnings,
    }))
}

/// Whether this member knows of no commit and has no write of a client. If that holds for a majority, no write was acknowledged.
fn is_unused_conversion(config: &Config, data_dir: &DataDir) -> Result<bool, RecoveryError> {
    let (state, wal, log) = start::open_offline(config, data_dir)?;
    // Index 1 is the converted state. After a later commit, the peers can have given up their original files.
    if state.applied().index.max(log.hard_state.commit) > 1 {
        return Ok(false);
    }
    for index in 2..=log.last_index {
        if !wal.entries(index, index + 1, u64::MAX)?.iter().all(is_housekeeping) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether an entry has only maintenance and updates of member records. The first entry of a leader has no commands.
fn is_housekeeping(entry: &Entry) -> bool {
    let is_internal = |command: &Command| {
        matches!(
            command.body,
            Some(Body::MemberUpdate(_) | Body::HashReport(_) | Body::LeaseExpire(_) | Body::LeaseExpiries(_) | Body::Evict(_))
        )
    };
    let payload = EntryPayload::decode(entry.data.clone());
    entry.get_entry_type() == EntryType::EntryNormal && payload.is_ok_and(|payload| payload.commands.iter().all(is_internal))
}

fn wal_directory(member: &Path, options: &RevertOptions, last_start: Option<&Marker>) -> Result<Option<PathBuf>, RecoveryError> {
    let (None, Some(flag)) = (&options.wal_dir, last_start.and_then(|marker| marker.wal_dir.as_ref())) else {
        return Ok(options.wal_dir.clone());
    };
    // Another path can depend on the working directory or the container of the member.
    let is_member = |part: &Path| {
        part.canonicalize()
            .is_ok_and(|part| member.canonicalize().is_ok_and(|member| part == member))
    };
    if Path::new(flag).ancestors().any(is_member) {
        return Ok(Some(flag.into()));
    }
    Err(RecoveryError::Refused(format!(
        "the member ran with --wal-dir={flag}, where etcd expects its log: specify that directory with --wal-dir"
    )))
}

fn quota_warning(database_bytes: u64, marker: &Marker) -> Option<String> {
    let quota = marker.quota_bytes.unwrap_or(etcd::DEFAULT_QUOTA_BYTES.unsigned_abs());
    // The file has no free pages, so it grows with the first writes.
    if quota == 0 || database_bytes < quota - quota / 10 {
        return None;
    }
    Some(format!(
        "the database has {database_bytes} bytes, and etcd rejects writes at a quota of {quota} bytes: start etcd with a higher \
         --quota-backend-bytes"
    ))
}

fn name_of(member: &EtcdMember) -> String {
    match member.name.is_empty() {
        true => format!("{:x}", member.id),
        false => member.name.clone(),
    }
}

/// Returns the members for etcd, which has no witnesses, and the warnings.
fn members(state: &State, own_id: u64, has_tls: bool, without: &[String]) -> Result<(Vec<EtcdMember>, Vec<String>), RecoveryError> {
    let (conf, mut records) = (state.applied().conf_state, state.reader().members());
    let mut warnings = Vec::new();
    records.retain(|record| {
        warnings.extend(
            record
                .witness
                .then(|| format!("the witness {} is omitted, because etcd has no witnesses", record.id)),
        );
        !record.witness
    });
    let member = |record: metcd_core::state::command::MemberRecord| {
        // etcd requires a port.
        let address = record.peer_url.trim_start_matches("http://").trim_end_matches('/');
        let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let (scheme, port) = (if has_tls { "https" } else { "http" }, if has_port { "" } else { ":80" });
        EtcdMember {
            id: record.id,
            peer_urls: vec![format!("{scheme}://{address}{port}")],
            client_urls: Vec::from_iter(Some(record.client_url).filter(|url| !url.is_empty())),
            name: record.name,
            is_learner: !conf.voters.contains(&record.id) && !conf.voters_outgoing.contains(&record.id),
        }
    };
    let mut members: Vec<EtcdMember> = records.into_iter().map(member).collect();
    if members.iter().all(|member| member.id != own_id) {
        return Err(RecoveryError::Refused(
            "this member was removed, or has not received the data of its cluster: add it to etcd with an empty directory".into(),
        ));
    }
    let is_named = |member: &EtcdMember, name: &String| member.id != own_id && [&member.name, &format!("{:x}", member.id)].contains(&name);
    if let Some(name) = without.iter().find(|name| !members.iter().any(|member| is_named(member, name))) {
        let peers: Vec<String> = members.iter().filter(|member| member.id != own_id).map(name_of).collect();
        return Err(RecoveryError::Refused(format!(
            "--without {name} names no peer of this member: choose from [{}]",
            peers.join(", ")
        )));
    }
    members.retain(|member| !without.iter().any(|name| is_named(member, name)));
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if voters == 0 {
        members.iter_mut().for_each(|member| member.is_learner = false);
    }
    if !without.is_empty() && 2 * voters < conf.voters.len() {
        warnings.push(
            "a majority of the voters is omitted, so writes that reached only those members are lost. Do not start etcd on their \
             directories, which would form a second cluster"
                .to_owned(),
        );
    }
    Ok((members, warnings))
}

fn cluster_id(old_id: u64, members: &[EtcdMember]) -> u64 {
    let ids = std::iter::once(old_id).chain(members.iter().map(|member| member.id));
    xxhash_rust::xxh3::xxh3_64(&ids.flat_map(u64::to_le_bytes).collect::<Vec<u8>>()).max(1)
}

/// Moves the log from before the conversion to a subdirectory, which etcd ignores.
fn move_log_away(wal: &Path) -> io::Result<()> {
    let files = etcd_snapshot::log_files(wal).map_err(io::Error::other)?;
    if files.is_empty() {
        return Ok(());
    }
    let kept = etcd::unused_name(wal, "before-metcd-")?;
    disk::create_dir_durably(&kept)?;
    for file in files {
        fs::rename(&file, kept.join(file.file_name().unwrap_or_default()))?;
    }
    disk::sync_dir(&kept).and_then(|()| disk::sync_dir(wal))
}

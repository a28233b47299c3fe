//! Takes over a data directory of etcd in place. `startup::first_start` decides whose log becomes the state of the cluster.

use std::path::Path;

use metcd_client::member_url::MemberUrl;
use metcd_core::state::command::{MemberRecord, MemberRole};
use metcd_setup::config::{Config, given_directory, own_directory, parse_etcd_peer_url};
use metcd_setup::datadir::etcd::{self, Reverted};
use metcd_setup::datadir::{DataDir, origin};
use metcd_storage::disk::create_dir_durably;
use metcd_storage::snapshot::etcd::{Directory, EtcdFile, EtcdFileError, EtcdMember, Import, log_directory};
use metcd_storage::snapshot::{self, files};

use super::RecoveryError;

/// The term of the entries that `etcdutl snapshot restore` and the first start of etcd write. A leader has a higher term.
const FIRST_TERM: u64 = 1;

fn in_directory(data_dir: &Path) -> impl Fn(EtcdFileError) -> RecoveryError {
    move |source| RecoveryError::EtcdFile {
        file: given_directory(data_dir).to_owned(),
        source,
    }
}

/// Whether etcd would continue as a member with the directory `member`. An unreadable log counts.
pub fn has_log_of_etcd(member: &Path, wal_dir: Option<&Path>) -> bool {
    let wal = log_directory(member, wal_dir);
    !metcd_storage::snapshot::etcd::log_files(&wal).is_ok_and(|files| files.is_empty())
}

/// Opens the files of etcd. Returns `None` if they contain no member and no keys, as after a failed attempt to join.
pub(super) fn open_files(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Option<Directory>, RecoveryError> {
    let Some(member) = etcd::files_of_etcd(data_dir) else {
        return Ok(None);
    };
    let is_stopped = wal_dir.is_none() && etcd::has_only_log_of_marker(data_dir);
    let (database, has_log) = (member.join("snap/db"), !is_stopped && has_log_of_etcd(&member, wal_dir));
    // The log can be from before a conversion, after which the operator has emptied `member`.
    if has_log && !etcd::has_files_of_etcd(&member) && etcd::marker_before_revert(data_dir).is_none() {
        return Err(RecoveryError::Refused(format!(
            "{} is empty, but --wal-dir has a log of etcd, which can be outdated. For an empty member, empty that directory too. To \
             rebuild the keys from the log, create {} as an empty file",
            member.display(),
            database.display()
        )));
    }
    let open = || {
        if !has_log && (!database.exists() || Import::read(EtcdFile::open(&database)?, &member)?.summary.revision <= 1) {
            return Ok(None);
        }
        Directory::open(&member, wal_dir).map(Some)
    };
    open().map_err(in_directory(data_dir))
}

/// Under the name `etcd`, returns the files of etcd that this start must convert. If the directory also has a member of metcd, decides which
/// data is current, and leaves the directory bound only if that is the data of metcd. Updates `node.data_dir` to its current place.
///
/// # Errors
/// etcd is running, its files are unusable, or both programs have data that the other lacks.
pub(crate) fn find_data_of_etcd(config: &mut Config) -> Result<Option<Directory>, RecoveryError> {
    let Some(settings) = &config.as_etcd else { return Ok(None) };
    // `--force-new-cluster` can have returned an unused conversion to etcd.
    config.node.data_dir = own_directory(&config.node.data_dir, true);
    let found = select_data(config, settings.wal_dir.as_deref())?;
    config.node.data_dir = own_directory(&config.node.data_dir, true);
    if found.is_some() {
        etcd::create_missing_database(&etcd::member(&config.node.data_dir))?;
    }
    Ok(found)
}

fn select_data(config: &Config, wal_dir: Option<&Path>) -> Result<Option<Directory>, RecoveryError> {
    let path = &config.node.data_dir;
    if !DataDir::is_bound(path) {
        return open_files(path, wal_dir);
    }
    let mut data_dir = DataDir::open_offline(path)?;
    let found = open_files(path, wal_dir)?;
    match (data_dir.reverted()?, &found) {
        (None, None) => {
            data_dir.clear_revert()?;
            return Ok(None);
        }
        (Some(reverted), Some(directory)) if is_unchanged(&reverted, directory) => {
            tracing::info!("etcd has not written since `metcd etcd revert`; continuing with the files of metcd");
            data_dir.undo_revert(&reverted)?;
            data_dir.become_database()?;
            return Ok(None);
        }
        (None, Some(directory)) if !is_restored_snapshot(directory, path)? => {
            return Err(RecoveryError::Refused(data_of_both(path)));
        }
        (Some(_), _) | (None, Some(_)) => {}
    }
    let mut next = config.clone();
    next.node.data_dir = data_dir.begin_next()?;
    drop(DataDir::open(&next)?);
    let kept = data_dir.finish_next()?;
    tracing::warn!(kept = %kept.display(), "the earlier data of metcd is outdated and was moved; it can be deleted");
    Ok(found)
}

fn data_of_both(path: &Path) -> String {
    let member = etcd::member(path);
    let member = member.display();
    format!(
        "{member} contains a member of metcd, and data that etcd has written without `metcd etcd revert`. To keep the data of metcd, move \
         snap/db and wal out of that directory. To keep the data of etcd, move snap/metcd out of it"
    )
}

/// Returns the error of [`find_data_of_etcd`] if etcd has run next to a member of metcd. Changes nothing.
pub fn competing_data(path: &Path, directory: &Directory) -> Option<String> {
    let has_both = DataDir::is_bound(path) && etcd::is_owned_by_etcd(path);
    if has_both && directory.last.term > FIRST_TERM && etcd::marker_before_revert(path).is_none() {
        return Some(data_of_both(path));
    }
    None
}

/// Returns the reason why this member cannot take part in a conversion, with the remedy.
pub fn conversion_obstacle(config: &Config, directory: &Directory) -> Option<String> {
    let path = given_directory(&config.node.data_dir).display();
    if config.node.witness {
        return Some(format!(
            "{path} contains data of etcd, which a witness does not store: convert it without node.witness, or use an empty directory"
        ));
    }
    let id = directory.member_id;
    if directory.removed(directory.last.index).contains(&id) && !config.forces_new_cluster() {
        return Some(format!(
            "{path} belongs to member {id:x} of etcd, which was removed from its cluster: add the member again, with an empty directory"
        ));
    }
    None
}

/// Whether no leader of etcd has added an entry to the files of `metcd etcd revert`.
pub(super) fn is_unchanged(reverted: &Reverted, directory: &Directory) -> bool {
    (directory.cluster_id, directory.last.index) == (reverted.cluster_id, reverted.last_index)
}

fn is_restored_snapshot(directory: &Directory, data_dir: &Path) -> Result<bool, RecoveryError> {
    let import = || Import::replay(directory, directory.last.index, data_dir).map_err(in_directory(data_dir));
    Ok(directory.last.term <= FIRST_TERM && import()?.summary.revision > 1)
}

/// Whether no client has written a key, as after the first start of etcd on a new volume. Larger files are not read, because the member
/// does not respond to its peers yet. A member with unusable files can still receive the data of a peer.
pub(crate) fn is_unwritten(directory: &Directory, data_dir: &Path) -> bool {
    const MAX_ENTRIES: u64 = 1000;
    const MAX_DATABASE_BYTES: u64 = 1 << 20;
    let database = etcd::member(data_dir).join("snap/db").metadata();
    directory.last.index <= MAX_ENTRIES
        && database.is_ok_and(|file| file.len() <= MAX_DATABASE_BYTES)
        && Import::replay(directory, directory.last.index, data_dir).is_ok_and(|import| import.summary.revision <= 1)
}

/// Distinguishes directories with equal logs that were restored from different snapshots. Returns 0 if the log identifies the content.
///
/// # Errors
/// The files of etcd are unusable.
pub(crate) fn digest_of_restored(directory: &Directory, data_dir: &Path) -> Result<u64, RecoveryError> {
    if directory.last.term > FIRST_TERM {
        return Ok(0);
    }
    let import = Import::replay(directory, directory.last.index, data_dir).map_err(in_directory(data_dir))?;
    Ok(xxhash_rust::xxh3::xxh3_64(&import.summary.digest))
}

/// Returns the peer URL that a member of etcd has in metcd. As for `--initial-cluster`, it is the smallest one.
pub fn peer_url_of(member: &EtcdMember) -> Option<String> {
    member.peer_urls.iter().filter_map(|url| parse_etcd_peer_url(url).ok()).min()
}

/// Returns the URL at which the peers expect this member, if it advertises another one.
pub fn other_registered_url(config: &Config, directory: &Directory) -> Option<String> {
    let members = directory.members(directory.last.index);
    let own = members.iter().find(|member| member.id == directory.member_id)?;
    let is_advertised = |url: &String| parse_etcd_peer_url(url).is_ok_and(|url| url == config.advertise.peer_url);
    if members.len() == 1 || own.peer_urls.iter().any(is_advertised) {
        return None;
    }
    peer_url_of(own)
}

/// Returns the members at the end of the log. With `--force-new-cluster`, only this member remains.
fn members(config: &Config, directory: &Directory, level: u32) -> Result<(Vec<MemberRecord>, Vec<u64>), RecoveryError> {
    let (mut members, mut removed) = (directory.members(directory.last.index), directory.removed(directory.last.index));
    if config.forces_new_cluster() {
        let mut own = members
            .iter()
            .find(|member| member.id == directory.member_id)
            .cloned()
            .unwrap_or_default();
        // Members that join a copy must not contact its original.
        if other_registered_url(config, directory).is_some() {
            own.peer_urls.clear();
        }
        removed.extend(members.iter().map(|member| member.id));
        removed.retain(|id| *id != directory.member_id);
        members = vec![EtcdMember {
            id: directory.member_id,
            is_learner: false,
            ..own
        }];
    }
    let is_alone = members.len() == 1;
    let record = |member: EtcdMember| {
        // `etcdutl snapshot restore` has the default `localhost`, which peers that are added later cannot reach.
        let is_usable = |url: &String| !(is_alone && MemberUrl::parse(url).is_ok_and(|url| url.is_loopback()));
        let configured = (member.id == directory.member_id).then(|| config.advertise.peer_url.clone());
        let peer_url = peer_url_of(&member).filter(is_usable).or(configured).ok_or_else(|| {
            RecoveryError::Refused(format!(
                "member {:x} of etcd has no http or https peer URL: start etcd, and run `etcdctl member update`",
                member.id
            ))
        })?;
        let role = if member.is_learner {
            MemberRole::Learner
        } else {
            MemberRole::Voter
        };
        Ok(MemberRecord {
            id: member.id,
            name: member.name,
            peer_url,
            client_url: member.client_urls.into_iter().next().unwrap_or_default(),
            wanted_role: role as i32,
            feature_level: level,
            ..MemberRecord::default()
        })
    };
    Ok((members.into_iter().map(record).collect::<Result<_, RecoveryError>>()?, removed))
}

/// Writes the first snapshot of the cluster from the entire log of etcd. Returns its revision and the warnings.
///
/// # Errors
/// The files of etcd are unusable, or the snapshot cannot be written.
pub(crate) fn convert(
    config: &Config,
    directory: &Directory,
    snapshot_dir: &Path,
    (cluster_id, level): (u64, u32),
) -> Result<(u64, Vec<String>), RecoveryError> {
    let data_dir = &config.node.data_dir;
    let (members, removed) = members(config, directory, level)?;
    let import = Import::replay(directory, directory.last.index, data_dir).map_err(in_directory(data_dir))?;
    let summary = import.summary.clone();
    let (mut state, keys) = import.into_cluster(cluster_id, &members)?;
    state.add_removed(&removed)?;
    if !summary.is_auth_enabled {
        origin::mark_restored_open(data_dir)?;
    }
    create_dir_durably(snapshot_dir)?;
    snapshot::write_file_with(state.snapshot_view(), keys, &files::path_of(snapshot_dir, state.applied().index))?;
    Ok((summary.revision, summary.warnings))
}

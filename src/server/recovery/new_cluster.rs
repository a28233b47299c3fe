//! Writes the first state of a new cluster, empty or from a backup. `survivor.rs` uses the same steps.
//!
//! Invariants:
//! - A file is verified completely before any write.
//! - A restore leaves the directory unbound. Its first start decides whether the cluster is created (`startup::first_start`).
//! - The fingerprint is derived from the file and the member list, so members can be restored independently.
//! - The snapshot is durable before the identity is set. After a crash in between, the restore can be repeated.
//! - The revision jumps to [`first_revision`] and all history is compacted, so revisions of the old cluster and of earlier restores are invalid.
//!
//! A restore reads the file three times (verify, select, copy). It keeps the small tables and about 24 bytes per key in memory. A recovery
//! loads the complete state: in memory for the memory store, otherwise as a copy on disk.
//!
//! Clients can keep identifiers of the old cluster. New lease and token IDs count from a random number, and the `ETag`s
//! of users and roles jump with the revision. Data that never had credentials starts its token IDs at 1. Member IDs, terms and indexes can
//! repeat, because they are valid only with their cluster ID.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use metcd_core::kv_store::{KvStore as _, MemoryStore, Table, WriteBatch};
use metcd_core::state::command::{FEATURE_LEVEL, MemberRecord};
use metcd_core::state::reader::ReadError;
use metcd_core::state::{LiveVersions, Record, State, level};
use metcd_setup::config::Config;
use metcd_setup::config::advice::{IN_MEMBER_LIST, JOIN, MEMBER_FLAG, SPECIFY_ID};
use metcd_setup::datadir::DataDir;
use metcd_setup::datadir::origin::{self, EtcdPast, Founding};
use metcd_setup::datadir::unbound::{self, RestoredState, Unbound};
use metcd_storage::disk::create_dir_durably;
use metcd_storage::snapshot::{self, RecordSource, SnapshotError, SnapshotReader, files};

use super::RecoveryError;

/// Exceeds the number of revisions that a cluster can plausibly create after a backup.
pub(crate) const REVISION_JUMP: u64 = 1_000_000_000;

/// Converts a wall-clock time to a revision. This clock advances by 100,000 revisions per second, and stays below 10^14, which the JSON
/// libraries of Lua still print exactly.
fn revision_clock(time_ms: u64) -> u64 {
    /// 2026-01-01T00:00:00Z
    const EPOCH_MS: u64 = 1_767_225_600_000;
    /// About 16 years.
    const PERIOD_MS: u64 = 500_000_000_000;
    time_ms.abs_diff(EPOCH_MS) % PERIOD_MS * 100
}

/// Returns the first revision of a cluster that is restored at the time `time_ms` from a backup with the revision `saved`. All initial
/// members support `level`.
///
/// A restore cannot know the earlier restores, so the result follows [`revision_clock`].
fn first_revision(saved: u64, time_ms: u64, level: u32) -> u64 {
    /// If the clock is too low, it is raised in steps that keep the results of two restores apart.
    const STEP: u64 = 100_000_000_000;
    let clock = revision_clock(time_ms);
    // A revision this high comes from a restore, and its cluster has stayed behind the clock since then. A further jump would get ahead of
    // the clock, and thus of the next restore.
    if level >= level::CLOCK_ALIGNED_RESTORE && saved >= STEP && saved < clock {
        return clock;
    }
    clock + (saved + REVISION_JUMP).saturating_sub(clock).next_multiple_of(STEP)
}

/// The result of a restore or recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// The ID of a cluster of one member, otherwise the fingerprint. Several members agree on their cluster ID at their first start.
    pub cluster_id: u64,
    /// Whether the cluster has one member.
    pub is_single: bool,
    pub id: u64,
    /// The new revision. Several members agree on another one at their first start, unless the file is from etcd.
    pub revision: u64,
    /// Whether authentication is enabled in the restored state.
    pub is_auth_enabled: bool,
    /// The path of the previous content after a recovery.
    pub kept: Option<PathBuf>,
    /// A changed member list, or content of an etcd file that is missing or has another meaning in metcd. The caller reports them.
    pub warnings: Vec<String>,
}

/// Writes the first snapshot of an initial member, which is identical on all of them. An empty cluster has index 1, term 1 and the feature
/// level of `founding`. No log contains that index, so a joining member always receives a snapshot. A restored state gets the cluster ID,
/// and the revision for the time of `founding`, on which the members have agreed.
///
/// # Errors
/// See [`RecoveryError`].
pub(crate) fn create(config: &Config, data_dir: &DataDir, cluster_id: u64, founding: Option<Founding>) -> Result<(), RecoveryError> {
    let snapshot_dir = data_dir.snapshot_dir();
    create_dir_durably(&snapshot_dir)?;
    if !data_dir.is_new() {
        let missing = || RecoveryError::Refused(format!("{} has no snapshot: repeat the restore", snapshot_dir.display()));
        let (_, file) = files::newest(&snapshot_dir)?.ok_or_else(missing)?;
        // An offline command may have loaded the snapshot into the store.
        unbound::empty(&data_dir.store_dir())?;
        let jumps = data_dir
            .unbound()?
            .and_then(|unbound| unbound.restored)
            .is_some_and(|restored| restored.jumps);
        let of_file = |source| RecoveryError::of_state_file(file.clone(), source);
        // Each member has restored the file, and therefore supports its level.
        let file_level = snapshot::open_reader(&file).map_err(of_file)?.feature_level();
        let level = founding.map_or(0, |founding| founding.level).max(file_level);
        let revision = |restored: u64| match founding {
            Some(founding) if jumps => first_revision(restored.saturating_sub(REVISION_JUMP), founding.created_ms, level),
            Some(_) | None => restored,
        };
        return snapshot::set_identity(&file, cluster_id, level, revision).map_err(of_file);
    }
    // The members of a cluster of an older release publish their levels later.
    write_empty(config, &snapshot_dir, cluster_id, founding.map_or(0, |founding| founding.level))
}

pub(super) fn write_empty(config: &Config, snapshot_dir: &Path, cluster_id: u64, level: u32) -> Result<(), RecoveryError> {
    let mut members = initial_members(config);
    members.iter_mut().for_each(|member| member.feature_level = level);
    let mut state = State::open(Arc::new(MemoryStore::new()))?;
    state.bootstrap(cluster_id, &members)?;
    snapshot::write_file(state.snapshot_view(), &files::path_of(snapshot_dir, state.applied().index))?;
    Ok(())
}

/// Restores `file` into `config.node.data_dir` as one member of a new cluster. All members must use the same file, `cluster.members` and
/// `drops_tokens`.
///
/// # Errors
/// See [`RecoveryError`].
pub fn restore(file: &Path, config: &Config, drops_tokens: bool) -> Result<Restored, RecoveryError> {
    let (meta, content) = snapshot::tally_file(file)?;
    require_members(config)?;
    let (mut state, live, bytes) = read_small(file)?;
    if let Some(problem) = wrong_hash(&state, Ok(content.hash())) {
        return Err(RecoveryError::Refused(format!("{}: {problem}: use another backup", file.display())));
    }
    let data_dir = new_directory(config)?;
    if drops_tokens {
        state.forget_tokens();
    }
    if !state.reader().is_auth_enabled() {
        origin::mark_restored_open(data_dir.path())?;
    }
    let more = Kept {
        reader: snapshot::open_for(file, "copying the keys")?,
        live,
        bytes,
    };
    let warning = other_members(&state.reader().members(), &initial_members(config));
    let cluster_id = new_cluster_id(&meta.digest, config, drops_tokens);
    let mut restored = begin(state, Some(more), data_dir, cluster_id, config)?;
    restored.warnings.extend(warning);
    Ok(restored)
}

/// Returns a warning if the member lists differ. A list from before a replacement would create a voter that does not exist.
fn other_members(saved: &[MemberRecord], given: &[MemberRecord]) -> Option<String> {
    // The address of a single member cannot cost a quorum.
    if let ([saved], [given]) = (saved, given)
        && saved.id == given.id
    {
        return None;
    }
    let [saved, given] = [saved, given].map(|members| {
        // The records have `http://` even with TLS.
        let mut members = Vec::from_iter(
            members
                .iter()
                .map(|member| (member.id, member.peer_url.trim_start_matches("http://"))),
        );
        members.sort_unstable();
        Vec::from_iter(members.iter().map(|(id, address)| format!("{id} at {address}"))).join(", ")
    });
    if saved == given {
        return None;
    }
    Some(format!(
        "the given members ({given}) differ from those of the snapshot ({saved}). If the given list is outdated, correct cluster.members \
         or {MEMBER_FLAG}, and repeat the restore of each member with a new data directory"
    ))
}

/// Compares the hash that a state has maintained with the hash that was computed from its keys.
pub(super) fn wrong_hash(state: &State, computed: Result<u128, ReadError>) -> Option<String> {
    match state.reader().hash(None).and_then(|(_, recorded)| Ok((recorded, computed?))) {
        Ok((recorded, computed)) if recorded == computed => None,
        Ok((recorded, computed)) => Some(format!(
            "the keys have the hash {computed:032x}, but the cluster had {recorded:032x}"
        )),
        Err(error) => Some(format!("the hash of the keys cannot be computed ({error})")),
    }
}

/// Reads the small tables and the last revision row, which has the totals. Also determines the key versions to keep, and their size.
fn read_small(file: &Path) -> Result<(State, LiveVersions, u64), RecoveryError> {
    let store = Arc::new(MemoryStore::new());
    let (mut live, mut bytes) = (LiveVersions::default(), 0);
    let mut last_row: Option<Record> = None;
    let mut reader = snapshot::open_for(file, "selecting the keys")?;
    while let Some(records) = reader.next_records()? {
        let mut batch = WriteBatch::default();
        for record in records {
            live.note(&record)?;
            if live.keeps(&record)? {
                bytes += (record.key.len() + record.value.len()) as u64;
            }
            match record.table {
                Table::Index => {}
                Table::Revision if last_row.as_ref().is_some_and(|last| last.key >= record.key) => {}
                Table::Revision => last_row = Some(record),
                Table::Meta | Table::Lease | Table::LeaseKey | Table::Session | Table::Idempotency | Table::Member | Table::Auth => {
                    batch.put(record.table, record.key, record.value);
                }
            }
        }
        store.write(batch)?;
    }
    let mut batch = WriteBatch::default();
    if let Some(Record { table, key, value }) = last_row {
        batch.put(table, key, value);
    }
    store.write(batch)?;
    Ok((State::open(store)?, live, bytes))
}

/// Streams the retained records in a second pass over the file.
pub(super) struct Kept {
    reader: SnapshotReader<BufReader<File>>,
    live: LiveVersions,
    bytes: u64,
}

impl RecordSource for Kept {
    fn next_records(&mut self, _: usize) -> Result<Option<Vec<Record>>, SnapshotError> {
        while let Some(records) = self.reader.next_records()? {
            let mut kept = Vec::with_capacity(records.len());
            for record in records {
                if self.live.keeps(&record)? {
                    kept.push(record);
                }
            }
            // An empty chunk would end the stream.
            if !kept.is_empty() {
                return Ok(Some(kept));
            }
        }
        Ok(None)
    }

    fn expected_bytes(&self) -> u64 {
        self.bytes
    }
}

/// Fails if [`restore`] would reject the configuration or the data directory. Creates the directory.
///
/// # Errors
/// See [`RecoveryError`].
pub fn prepare_restore(config: &Config) -> Result<(), RecoveryError> {
    require_members(config)?;
    new_directory(config).map(drop)
}

pub(super) fn require_members(config: &Config) -> Result<(), RecoveryError> {
    if config.cluster.members.is_empty() {
        return Err(RecoveryError::Refused(format!(
            "a restore creates a new cluster: list its members {IN_MEMBER_LIST} instead of {JOIN}"
        )));
    }
    config.check_witness_can_create().map_err(RecoveryError::Refused)
}

/// Opens a data directory that has no owner yet.
pub(super) fn new_directory(config: &Config) -> Result<DataDir, RecoveryError> {
    let data_dir = DataDir::open_to_restore(config)?;
    if !data_dir.is_new() {
        let path = data_dir.path().display();
        return Err(RecoveryError::Refused(format!(
            "{path} already contains the data of a member: specify an empty --data-dir"
        )));
    }
    Ok(data_dir)
}

/// Returns the value of [`Restored::cluster_id`]. The fingerprint is the cluster ID that 0.2.0 derives, so both releases can restore members
/// of one cluster.
pub(super) fn new_cluster_id(digest: &[u8; 32], config: &Config, drops_tokens: bool) -> u64 {
    if config.cluster.members.len() == 1 {
        return random_cluster_id();
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(digest);
    for member in &config.cluster.members {
        hasher.update(&member.id.to_le_bytes());
        hasher.update(&(member.peer_url.len() as u64).to_le_bytes());
        hasher.update(member.peer_url.as_bytes());
    }
    if drops_tokens {
        // The state differs from that of a member restored with tokens.
        hasher.update(b"without tokens");
    }
    let mut id = [0; 8];
    hasher.finalize_xof().fill(&mut id);
    // 0 encodes a missing ID on the wire.
    u64::from_le_bytes(id).max(1)
}

/// Returns a cluster ID that no other cluster has. It is never 0, which encodes a missing ID on the wire.
pub(crate) fn random_cluster_id() -> u64 {
    rand::random::<u64>().max(1)
}

/// `more` supplies the keys if `state` has only the small tables.
pub(super) fn begin(
    mut state: State,
    more: Option<Kept>,
    data_dir: DataDir,
    cluster_id: u64,
    config: &Config,
) -> Result<Restored, RecoveryError> {
    let (revision, is_single) = (state.reader().revision(), config.cluster.members.len() == 1);
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    // Several members are restored at different times.
    let jump = match is_single {
        true => first_revision(revision, now_ms, FEATURE_LEVEL) - revision,
        false => REVISION_JUMP,
    };
    state.force_new_cluster(cluster_id, &initial_members(config), jump)?;
    write_member(&state, more, data_dir, config, !is_single, None)
}

pub(super) fn initial_members(config: &Config) -> Vec<MemberRecord> {
    let members = config.cluster.members.iter().map(|member| MemberRecord {
        id: member.id,
        peer_url: member.peer_url.clone(),
        ..MemberRecord::default()
    });
    members.collect()
}

/// Writes the first snapshot of the new cluster, then the identity. A witness gets no keys, leases or users. With `jumps`, the first start
/// raises the revision. With `etcd`, the cluster continues that one for the clients of etcd.
pub(super) fn write_member(
    state: &State,
    more: Option<impl RecordSource + 'static>,
    mut data_dir: DataDir,
    config: &Config,
    jumps: bool,
    etcd: Option<EtcdPast>,
) -> Result<Restored, RecoveryError> {
    let id = data_dir
        .node_id()
        .ok_or_else(|| RecoveryError::Refused(format!("the member ID is missing: {SPECIFY_ID}")))?;
    let view = state.snapshot_view();
    let (cluster_id, revision) = (view.cluster_id, view.revision);
    let snapshot_dir = data_dir.snapshot_dir();
    create_dir_durably(&snapshot_dir)?;
    let file = files::path_of(&snapshot_dir, state.applied().index);
    match more {
        _ if config.node.witness => snapshot::write_file(state.reader().witness_view()?, &file)?,
        Some(more) => snapshot::write_file_with(view, more, &file)?,
        None => snapshot::write_file(view, &file)?,
    };
    let restored = RestoredState {
        fingerprint: cluster_id,
        members: config.cluster.members.clone(),
        jumps: jumps && !config.node.witness,
        etcd,
    };
    data_dir.write_unbound(&Unbound {
        restored: Some(restored),
        votes: None,
    })?;
    data_dir.set_cluster(cluster_id, id)?;
    Ok(Restored {
        cluster_id,
        is_single: config.cluster.members.len() == 1,
        id,
        revision,
        is_auth_enabled: state.reader().is_auth_enabled(),
        kept: None,
        warnings: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const DAY_MS: u64 = 86_400_000;

    #[test]
    fn a_later_restore_starts_above_the_revisions_of_an_earlier_one() {
        let restored = first_revision(0, NOW_MS, FEATURE_LEVEL);
        // A backup of a new cluster, of a restored cluster, and of a cluster with a wrong clock.
        for saved in [7, restored + 7, 3 * restored] {
            for time_ms in [0, NOW_MS + 1000, NOW_MS + DAY_MS] {
                let first = first_revision(saved, time_ms, FEATURE_LEVEL);
                let second = first_revision(saved, time_ms + 1000, FEATURE_LEVEL);
                assert!(first.min(second) > saved && first.abs_diff(second) >= 100_000, "{first} {second}");
                assert!(first < 10u64.pow(14) && (second > first || time_ms == 0), "{first} {second}");
            }
        }
    }

    #[test]
    fn revisions_rise_with_each_restore_of_any_earlier_backup() {
        for pause_ms in [1_000, 3_600_000, DAY_MS] {
            let mut backups = vec![7];
            let mut highest = 7;
            for round in 0..30 {
                let saved = backups[if round % 3 == 2 { round / 2 } else { round }];
                let first = first_revision(saved, NOW_MS + round as u64 * pause_ms, FEATURE_LEVEL);
                assert!(first > highest, "restore {round} starts at {first}, after {highest}");
                backups.push(first + 5);
                // 50,000 writes per second.
                highest = first + 50 * pause_ms;
            }
        }
    }

    #[test]
    fn fingerprint_is_the_cluster_id_that_older_releases_derive() {
        let member = |id: u64| metcd_setup::config::InitialMember {
            id,
            peer_url: format!("http://10.0.0.{id}:3380"),
        };
        let mut config = Config::default();
        config.cluster.members = (1..=3).map(member).collect();
        assert_eq!(new_cluster_id(&[7; 32], &config, false), 0x17ca_cd92_cd7e_1a38);
        assert_eq!(new_cluster_id(&[7; 32], &config, true), 0x33fa_f781_dfa2_12b0);
    }

    #[test]
    fn restore_with_an_older_member_has_the_revision_of_that_release() {
        let saved = revision_clock(NOW_MS);
        assert_eq!(first_revision(saved, NOW_MS + 1, level::FOURTH), saved + 100_000_000_100);
    }
}

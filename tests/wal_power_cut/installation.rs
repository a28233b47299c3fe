//! Power failure workload for the installation of snapshots in steps. A member receives one snapshot after the other, and its start installs
//! each of them. After a power failure, the start must yield the complete state of the last received snapshot or of the next one.

use std::error::Error;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use metcd_core::kv_store::MemoryStore;
use metcd_core::state::command::{Body, Command, EntryPayload, FEATURE_LEVEL, MemberRecord, Put, Stamp};
use metcd_core::state::{Record, State, level};
use metcd_server::recovery::{self, RecoveredMember};
use metcd_setup::config::{self, Sources};
use metcd_setup::datadir::DataDir;
use metcd_storage::snapshot::{files, write_file};
use prost::Message as _;
use raft::eraftpb::Entry;

pub const NAME: &str = "installation-rocksdb";
/// Printed if the power failed between two steps.
pub const CONTINUES: &str = "the installation continues";

/// Values of 1 MiB, which take four steps.
const LARGE: u8 = 14;
const CLUSTER: u64 = 77;

/// Returns the state of a snapshot. All large values differ from those of the previous one.
fn state(number: u64) -> State {
    let mut state = State::open_as(Arc::new(MemoryStore::new()), FEATURE_LEVEL).unwrap();
    let members = [1, 2, 3].map(|id| MemberRecord {
        id,
        peer_url: format!("http://127.0.0.1:{}", 2000 + id),
        feature_level: FEATURE_LEVEL,
        ..MemberRecord::default()
    });
    state.bootstrap(CLUSTER, &members).unwrap();
    let large = (0..LARGE).map(|key| (vec![key], vec![key.wrapping_add(number as u8); 1 << 20]));
    let counts = (0..number).map(|count| (b"count".to_vec(), count.to_le_bytes().to_vec()));
    for (seq, (key, value)) in (1..).zip(large.chain(counts)) {
        let mut put = Put::default();
        (put.key, put.value) = (key.into(), value.into());
        let commands = vec![Command {
            seq,
            body: Some(Body::Put(put)),
            ..Command::default()
        }];
        let payload = EntryPayload {
            feature_level: level::FIRST,
            member: 1,
            boot: 1,
            low_water: seq,
            commands,
        };
        let mut entry = Entry::default();
        (entry.index, entry.term) = (state.applied().index + 1, 3);
        (entry.data, entry.context) = (payload.encode_to_vec().into(), Stamp(1000 + 10 * seq).encode());
        state.apply(&[entry]).unwrap();
    }
    state
}

fn records_of(state: &State) -> Vec<Record> {
    let mut view = state.snapshot_view();
    std::iter::from_fn(|| view.next_records(100).unwrap()).flatten().collect()
}

/// Starts the member, and returns the number of its state.
fn start(dir: &Path) -> Result<(DataDir, RecoveredMember, u64), Box<dyn Error>> {
    let env = [
        ("METCD__NODE__DATA_DIR", dir.as_os_str()),
        ("METCD__STORE__BACKEND", "rocksdb".as_ref()),
        ("METCD__WAL__ENGINE", "raft-engine".as_ref()),
    ];
    let sources = Sources {
        file: None,
        env: env.map(|(name, value)| (name.into(), value.into())).into(),
        flags: Vec::new(),
    };
    let config = config::load(&sources)?.config;
    let mut data_dir = DataDir::open(&config)?;
    if data_dir.is_new() {
        data_dir.set_cluster(CLUSTER, 1)?;
    }
    let member = recovery::open(&config, &data_dir, None)?;
    let count = member.state.reader().get(b"count", None)?.1;
    Ok((data_dir, member, count.map_or(0, |count| count.version)))
}

/// Runs until killed, and prints the number of each snapshot before its installation.
pub fn append(dir: &Path) {
    loop {
        let (data_dir, _member, number) = start(dir).unwrap();
        let (next, received) = (state(number + 1), data_dir.snapshot_dir().join("incoming"));
        write_file(next.snapshot_view(), &received).unwrap();
        files::adopt(&received, &data_dir.snapshot_dir(), next.applied().index).unwrap();
        if writeln!(std::io::stdout(), "\nacknowledged {}", number + 1).is_err() {
            return;
        }
    }
}

/// Returns a verdict as for a log.
pub fn verify(dir: &Path, acknowledged: u64) -> String {
    let newest = files::newest(&dir.join("snapshots")).unwrap();
    if newest.is_some_and(|(_, file)| files::installed_bytes(&file).is_ok_and(|bytes| bytes.is_some())) {
        println!("\n{CONTINUES}");
    }
    match start(dir) {
        Err(error) => format!("refused {error}"),
        Ok((_, _, number)) if number < acknowledged => format!("silent: snapshot {acknowledged} was received, the state is {number}"),
        Ok((_, member, number)) if records_of(&member.state) != records_of(&state(number)) => format!("silent: state {number} differs"),
        Ok((_, _, number)) => format!("whole {number}"),
    }
}

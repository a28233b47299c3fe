//! Power failure workload for the installation of snapshots in steps. A member receives one snapshot after the other, and its start installs
//! each of them. After a power failure, the start must yield the complete state of the last received snapshot or of the next one.

use std::error::Error;
use std::io::Write as _;
use std::path::Path;

use metcd::config::{self, Sources};
use metcd::datadir::DataDir;
use metcd::recovery::{self, RecoveredMember};
use metcd::snapshot::{files, write_file};
use metcd::state::command::FEATURE_LEVEL;

use super::support::{CLUSTER, Node, records_of};

pub const NAME: &str = "installation-rocksdb";
/// Printed if the power failed between two steps.
pub const CONTINUES: &str = "the installation continues";

/// Values of 1 MiB, which take four steps.
const LARGE: u8 = 14;

/// Returns the state of a snapshot. All large values differ from those of the previous one.
fn state(number: u64) -> Node {
    let mut node = Node::at_level(FEATURE_LEVEL);
    (0..LARGE).for_each(|key| drop(node.put(&[key], &vec![key.wrapping_add(number as u8); 1 << 20])));
    (0..number).for_each(|count| drop(node.put(b"count", &count.to_le_bytes())));
    node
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
        write_file(next.state.snapshot_view(), &received).unwrap();
        files::adopt(&received, &data_dir.snapshot_dir(), next.state.applied().index).unwrap();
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
        Ok((_, member, number)) if records_of(&member.state) != state(number).records() => format!("silent: state {number} differs"),
        Ok((_, _, number)) => format!("whole {number}"),
    }
}

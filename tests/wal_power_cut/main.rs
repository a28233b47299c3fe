//! Power failure tests. Data that a log or cluster acknowledged, or that a store made durable, must survive the loss of all unflushed
//! writes. A store that is not crash-safe may also be empty.
//!
//! A child process appends and compacts continuously on ext4, XFS or btrfs on a [`disk`] that tracks flushes. At random times, the disk is
//! copied as a power failure would leave it. Another process opens the log on the mounted copy and checks it against the acknowledged
//! operations. After every fourth copy, the child is killed and restarted from that copy.
//!
//! [`failing`] runs the same workload with temporary write errors.
//!
//! Control runs without syncs show that the harness detects losses in a log, a store and a cluster. The tests need root, FUSE and loop
//! devices. Otherwise they print a notice and run a weaker test with `kill -9`.
//!
//! For a long run, use `scripts/power-cut --engine sled --cuts 500`.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the test's processes communicate over stdout and print statistics"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "the test sleeps for random times, and child processes report through exit codes"
)]

use std::{
    env,
    io::{self, BufRead, BufReader, Write},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

mod cluster;
mod disk;
mod failing;
mod installation;
mod store;
mod workload;

use metcd_core::testing::random::Random;
use metcd_harness::poll;

use disk::{Disk, EXT4, Mounted};

const DISK_BYTES: u64 = 320 * 1024 * 1024;
/// Disk size for three members.
const CLUSTER_DISK_BYTES: u64 = 768 * 1024 * 1024;
const KILL_EVERY: u64 = 4;
/// Exit code of a runner that could not set up its disk.
const NO_DISK: i32 = 77;
/// Exit code of a runner that detected data loss.
const LOST: i32 = 78;
/// Deadline for a child process to make progress.
const TIMEOUT: Duration = Duration::from_secs(120);
const ROLE: &str = "METCD_POWER_CUT_ROLE";

/// Serializes the tests, which would otherwise compete for loop devices and CPU time.
static ONE_AT_A_TIME: std::sync::Mutex<()> = std::sync::Mutex::new(());

/// Instructions for a child process, passed in one environment variable.
#[derive(Clone)]
struct Task {
    role: &'static str,
    engine: String,
    file_system: &'static str,
    dir: PathBuf,
    seed: u64,
    /// Number of power failures for a runner, or the last acknowledged operation for a verifier.
    number: u64,
    sync: bool,
}

impl Task {
    fn from_env() -> Option<Self> {
        let text = env::var(ROLE).ok()?;
        let fields: Vec<&str> = text.split('|').collect();
        let role = ["run", "fail", "append", "verify"].into_iter().find(|role| *role == fields[0])?;
        Some(Self {
            role,
            engine: fields[1].to_owned(),
            file_system: disk::FILE_SYSTEMS.into_iter().find(|name| *name == fields[6])?,
            dir: PathBuf::from(fields[2]),
            seed: fields[3].parse().ok()?,
            number: fields[4].parse().ok()?,
            sync: fields[5] == "true",
        })
    }

    /// Returns a command that runs this test binary with the task, prefixed with `before`.
    fn command(&self, before: &[&str]) -> Command {
        let exe = env::current_exe().unwrap();
        let mut words: Vec<String> = before.iter().map(|word| (*word).to_owned()).collect();
        words.push(exe.to_string_lossy().into_owned());
        let mut command = Command::new(&words[0]);
        command
            .args(&words[1..])
            .args(["--exact", "task_of_a_child_process", "--nocapture", "--test-threads=1"]);
        let Self {
            role,
            engine,
            file_system,
            dir,
            seed,
            number,
            sync,
        } = self;
        command.env(
            ROLE,
            format!("{role}|{engine}|{}|{seed}|{number}|{sync}|{file_system}", dir.display()),
        );
        command
    }
}

/// Does nothing unless the environment names a task.
#[test]
fn task_of_a_child_process() {
    let Some(task) = Task::from_env() else { return };
    if cluster::engines(&task.engine).is_some() {
        match task.role {
            "append" => cluster::append(&task.engine, &task.dir, task.seed, task.sync),
            "verify" => println!("\n{}", cluster::verify(&task.engine, &task.dir, task.seed, task.number)),
            _ => std::process::exit(run(&task)),
        }
        return;
    }
    match (task.role, store::backend(&task.engine)) {
        ("append", _) if task.engine == installation::NAME => installation::append(&task.dir),
        ("verify", _) if task.engine == installation::NAME => println!("\n{}", installation::verify(&task.dir, task.number)),
        ("append", Some(backend)) => store::append(backend, &task.dir, task.seed, task.sync),
        ("verify", Some(backend)) => println!("\n{}", store::verify(backend, &task.dir, task.seed, task.number)),
        ("append", None) => workload::append(&task.engine, &task.dir, task.seed, task.sync),
        ("verify", None) => workload::verify(&task.engine, &task.dir, task.seed, task.number),
        ("fail", None) => std::process::exit(failing::run(&task)),
        _ => std::process::exit(run(&task)),
    }
}

/// An appending child process and its last acknowledged operation.
struct Appender {
    child: Child,
    acknowledged: Arc<AtomicU64>,
    reader: Option<JoinHandle<()>>,
}

impl Appender {
    fn start(task: &Task, dir: &Path) -> Self {
        // Hide the expected error output on a failing disk.
        let may_say_why = task.role != "fail";
        let task = Task {
            role: "append",
            dir: dir.to_owned(),
            ..task.clone()
        };
        let mut command = task.command(&[]);
        if !may_say_why {
            command.stderr(Stdio::null());
        }
        let mut child = command.stdout(Stdio::piped()).process_group(0).spawn().unwrap();
        let acknowledged = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&acknowledged);
        let out = BufReader::new(child.stdout.take().unwrap());
        let reader = std::thread::spawn(move || {
            for line in out.lines().map_while(Result::ok) {
                if let Some(op) = line.strip_prefix("acknowledged ").and_then(|op| op.parse().ok()) {
                    counter.store(op, Ordering::SeqCst);
                }
            }
        });
        Self {
            child,
            acknowledged,
            reader: Some(reader),
        }
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits until `op` is acknowledged, so that every cut sees new operations.
    fn wait_for(&mut self, op: u64) {
        assert!(self.reaches(op), "the appending process exited");
    }

    /// Waits until `op` is acknowledged. Returns `false` if the process exits first.
    fn reaches(&mut self, op: u64) -> bool {
        let deadline = Instant::now() + TIMEOUT;
        while self.acknowledged() < op {
            assert!(Instant::now() < deadline, "nothing more is acknowledged");
            if self.child.try_wait().unwrap().is_some() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }

    /// Waits for the process to exit. Returns `false` on timeout.
    fn ends_within(&mut self, timeout: Duration) -> bool {
        poll(timeout, || self.child.try_wait().unwrap()).is_some()
    }
}

impl Appender {
    /// Kills the process and its children.
    fn end(&mut self) {
        // A killed process cannot stop its children, so kill the process group.
        let group = format!("-{}", self.child.id());
        let _ = Command::new("kill").args(["-KILL", "--", &group]).stderr(Stdio::null()).status();
        let _ = self.child.wait();
    }

    /// Kills the process and returns its last acknowledged operation.
    fn end_and_count(mut self) -> u64 {
        self.end();
        if let Some(reader) = self.reader.take() {
            reader.join().unwrap();
        }
        self.acknowledged()
    }
}

impl Drop for Appender {
    fn drop(&mut self) {
        self.end();
    }
}

/// Printed at the end of a run.
#[derive(Debug, Default)]
struct Tally {
    cuts: u64,
    operations: u64,
    /// All acknowledged data was present.
    whole: u64,
    /// A store that is not crash-safe detected the unclean shutdown and was discarded.
    empty: u64,
    /// The log detected a loss and failed to open.
    refused: u64,
    /// Data was lost without an error.
    silent: u64,
    /// The journal restored entries that were missing in sled, or the installation of a snapshot continued.
    restored: u64,
    /// Write errors made the file system read-only.
    read_only: u64,
    unflushed_writes: u64,
    flushes: u64,
}

impl Tally {
    fn count(&mut self, cut: u64, verdict: &str) {
        match verdict.split([' ', ':']).next() {
            Some("whole") => self.whole += 1,
            Some("empty") => self.empty += 1,
            Some("refused") => {
                self.refused += 1;
                println!("cut {cut}: {verdict}");
            }
            _ => {
                self.silent += 1;
                println!("cut {cut}: {verdict}");
            }
        }
    }
}

/// Checks the log in `dir` in a separate process. A crash counts as `refused`, because the server would not have started.
fn verify(task: &Task, dir: &Path, acknowledged: u64, tally: &mut Tally) -> String {
    let task = Task {
        role: "verify",
        dir: dir.to_owned(),
        number: acknowledged,
        ..task.clone()
    };
    let output = task.command(&[]).env("RUST_BACKTRACE", "0").output().unwrap();
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    tally.restored += u64::from(out.contains("replayed log entries from the journal") || out.contains(installation::CONTINUES));
    let verdict = out
        .lines()
        .find(|line| ["whole", "empty", "refused", "silent"].iter().any(|word| line.starts_with(word)));
    let verdict = verdict.map_or_else(
        || format!("refused: the process crashed: {}", String::from_utf8_lossy(&output.stderr).trim()),
        str::to_owned,
    );
    if !verdict.starts_with("whole") && !verdict.starts_with("empty") {
        // Show the engine's recovery messages.
        print!("{out}");
    }
    verdict
}

/// A running log on a disk. Dropped in order: the process, the mounts, the disk.
struct Live {
    appender: Appender,
    _mounted: Mounted,
    disk: Arc<Disk>,
}

impl Live {
    fn start(task: &Task, content: Vec<u8>) -> io::Result<Self> {
        let disk = Arc::new(Disk::new(content));
        let mounted = disk::mount(&disk, &task.dir)?;
        Ok(Self {
            appender: Appender::start(task, &mounted.dir.join("log")),
            _mounted: mounted,
            disk,
        })
    }
}

/// The runner: cuts the power `task.number` times. Returns its exit code: 0, [`LOST`] or [`NO_DISK`].
fn run(task: &Task) -> i32 {
    // A cluster has fixed ports, so it must stop before each verification.
    let is_cluster = cluster::engines(&task.engine).is_some();
    if is_cluster {
        cluster::reserve_ports(&task.dir);
    }
    let (disk_bytes, kill_every, millis) = match is_cluster {
        true => (CLUSTER_DISK_BYTES, 1, 2_000),
        false if task.engine == installation::NAME => (DISK_BYTES, KILL_EVERY, 1_000),
        // XFS and btrfs do not mount a copy while its original is mounted.
        false if task.file_system != EXT4 => (DISK_BYTES, 1, 1_000),
        false => (DISK_BYTES, KILL_EVERY, 250),
    };
    let started = disk::format(task.file_system, disk_bytes, &task.dir).and_then(|content| Live::start(task, content));
    let mut live = match started {
        Ok(live) => live,
        Err(error) => {
            println!("no disk: {error}");
            return NO_DISK;
        }
    };
    let mut random = Random(task.seed);
    let mut tally = Tally::default();
    let mut floor = 0;
    for cut in 1..=task.number {
        live.appender.wait_for(floor + 1);
        std::thread::sleep(Duration::from_millis(random.below(millis)));
        let acknowledged = live.appender.acknowledged();
        let (image, unflushed) = live.disk.cut(&mut random);
        tally.cuts += 1;
        tally.operations += acknowledged - floor;
        tally.unflushed_writes += unflushed as u64;
        floor = acknowledged;
        let mut check = |flushes| {
            let verdict = match disk::mount_image(&image, &task.dir) {
                Ok(after) => verify(task, &after.dir.join("log"), acknowledged, &mut tally),
                Err(error) => format!("refused: the file system: {error}"),
            };
            tally.flushes += flushes;
            tally.count(cut, &verdict);
            verdict
        };
        if cut % kill_every != 0 {
            check(0);
            continue;
        }
        let flushes = live.disk.flushes();
        drop(live);
        let verdict = check(flushes);
        let went_on = verdict.starts_with("whole") || verdict.starts_with("empty");
        floor = if verdict.starts_with("whole") { floor } else { 0 };
        let content = if went_on {
            image
        } else {
            disk::format(task.file_system, disk_bytes, &task.dir).unwrap()
        };
        live = Live::start(task, content).unwrap();
    }
    tally.flushes += live.disk.flushes();
    drop(live);
    println!("{}{}: {tally:?}", task.engine, if task.sync { "" } else { " without sync" });
    if tally.refused + tally.silent > 0 { LOST } else { 0 }
}

/// Result of a run in a private mount namespace.
#[derive(Debug, PartialEq)]
enum Outcome {
    NothingLost,
    Lost,
    NoDisk(String),
}

fn number_from_env(name: &str, default: u64) -> u64 {
    env::var(name).ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn cut_power(engine: &str, default_cuts: u64, sync: bool) -> Outcome {
    in_a_runner("run", engine, EXT4, default_cuts, sync)
}

fn in_a_runner(role: &'static str, engine: &str, file_system: &'static str, default_cuts: u64, sync: bool) -> Outcome {
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
    let place = tempfile::tempdir().unwrap();
    let task = Task {
        role,
        engine: engine.to_owned(),
        file_system,
        dir: place.path().to_owned(),
        seed: number_from_env("METCD_POWER_CUT_SEED", 1),
        number: number_from_env("METCD_POWER_CUT_CUTS", default_cuts),
        sync,
    };
    // The namespace's mounts are removed when its last process exits.
    let ran = task
        .command(&["unshare", "--mount", "--propagation", "private"])
        .stderr(Stdio::inherit())
        .output();
    let output = match ran {
        Ok(output) => output,
        Err(error) => return Outcome::NoDisk(format!("unshare: {error}")),
    };
    let out = String::from_utf8_lossy(&output.stdout).into_owned();
    print!("{out}");
    match output.status.code() {
        Some(0) => Outcome::NothingLost,
        Some(LOST) => Outcome::Lost,
        Some(NO_DISK) => Outcome::NoDisk(out),
        // unshare failed.
        Some(1) => Outcome::NoDisk("unshare is not allowed".to_owned()),
        _ => panic!("the runner exited with {}", output.status),
    }
}

fn survives(engine: &str) {
    // Use fewer rounds for a cluster, which starts slowly.
    let cuts = if cluster::engines(engine).is_some() { 2 } else { 8 };
    match cut_power(engine, cuts, true) {
        Outcome::NothingLost => {}
        Outcome::Lost => panic!("{engine} lost acknowledged entries; repeat with scripts/power-cut --engine {engine}"),
        Outcome::NoDisk(why) => survives_kills(engine, &why),
    }
}

/// Writes to stderr directly, because the test harness hides the output of passing tests.
fn print_notice(what: &str) {
    let _ = writeln!(io::stderr(), "!!! {what}");
}

/// Fallback test for machines that cannot create the simulated disk.
fn survives_kills(engine: &str, why: &str) {
    print_notice(&format!(
        "NOT TESTED: POWER CUTS OF {engine}. This needs root, /dev/fuse, loop devices, mkfs.ext4 and unshare. Here: {why}\n\
         !!! Instead: kill -9, and one fdatasync or more counted for each append."
    ));
    let place = tempfile::tempdir().unwrap();
    std::fs::create_dir(place.path().join("live")).unwrap();
    let dir = place.path().join("live").join("log");
    let task = Task {
        role: "run",
        engine: engine.to_owned(),
        file_system: EXT4,
        dir: dir.clone(),
        seed: 1,
        number: 0,
        sync: true,
    };
    let mut random = Random(task.seed);
    let mut floor = 0;
    for kill in 0..8 {
        let mut appender = Appender::start(&task, &dir);
        appender.wait_for(floor + 1 + random.below(if engine == installation::NAME { 2 } else { 200 }));
        floor = appender.acknowledged();
        drop(appender);
        let verdict = verify(&task, &dir, floor, &mut Tally::default());
        assert!(
            verdict.starts_with("whole") || verdict.starts_with("empty"),
            "kill {kill}: {verdict}"
        );
        floor = if verdict.starts_with("whole") { floor } else { 0 };
    }
    if store::backend(engine).is_some() || cluster::engines(engine).is_some() || engine == installation::NAME {
        return;
    }
    let mut wal = workload::open(&task.engine, &place.path().join("counted"), true).unwrap();
    for term in 1..=20 {
        let before = wal.stats().syncs;
        let hard_state = raft::eraftpb::HardState {
            term,
            ..Default::default()
        };
        wal.append(&metcd_core::wal::WalBatch {
            entries: Vec::new(),
            hard_state: Some(hard_state),
        })
        .unwrap();
        assert!(wal.stats().syncs > before, "an append without a sync");
    }
}

#[test]
fn sled_loses_nothing_in_a_power_cut() {
    survives("sled");
}

#[test]
fn sled_small_journal_loses_nothing_in_a_power_cut() {
    survives("sled-small-journal");
}

/// The small journal often exchanges its halves, which no other engine does.
fn survives_on(file_system: &'static str) {
    match in_a_runner("run", "sled-small-journal", file_system, 4, true) {
        Outcome::NothingLost => {}
        Outcome::Lost => panic!("acknowledged entries were lost; repeat with scripts/power-cut --engine sled-on-{file_system}"),
        Outcome::NoDisk(why) => print_notice(&format!("NOT TESTED: POWER CUTS on {file_system}, with mkfs.{file_system}. {why}")),
    }
}

#[test]
fn sled_on_xfs_loses_nothing_in_a_power_cut() {
    survives_on("xfs");
}

#[test]
fn sled_on_btrfs_loses_nothing_in_a_power_cut() {
    survives_on("btrfs");
}

#[test]
#[ignore = "release: an optional engine"]
fn raft_engine_loses_nothing_in_a_power_cut() {
    survives("raft-engine");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn rocksdb_loses_nothing_in_a_power_cut() {
    survives("rocksdb");
}

#[test]
fn store_sled_loses_nothing_in_a_power_cut() {
    survives("store-sled");
}

#[cfg(feature = "rocksdb")]
#[test]
fn store_rocksdb_loses_nothing_in_a_power_cut() {
    survives("store-rocksdb");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn installation_rocksdb_loses_nothing_in_a_power_cut() {
    survives(installation::NAME);
}

#[test]
fn cluster_sled_memory_loses_nothing_in_a_power_cut() {
    survives("cluster-sled-memory");
}

#[test]
#[ignore = "release: optional engines"]
fn cluster_sled_changing_loses_nothing_in_a_power_cut() {
    survives("cluster-sled-changing");
}

#[test]
#[ignore = "release: an optional engine"]
fn cluster_raft_engine_sled_loses_nothing_in_a_power_cut() {
    survives("cluster-raft-engine-sled");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn cluster_rocksdb_rocksdb_loses_nothing_in_a_power_cut() {
    survives("cluster-rocksdb-rocksdb");
}

#[test]
fn sled_discards_unwritten_pages_after_a_write_error() {
    survives_write_errors("sled");
}

#[test]
fn sled_small_journal_discards_unwritten_pages_after_a_write_error() {
    survives_write_errors("sled-small-journal");
}

#[test]
#[ignore = "release: an optional engine"]
fn raft_engine_discards_unwritten_pages_after_a_write_error() {
    survives_write_errors("raft-engine");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn rocksdb_discards_unwritten_pages_after_a_write_error() {
    survives_write_errors("rocksdb");
}

fn survives_write_errors(engine: &str) {
    match in_a_runner("fail", engine, EXT4, 4, true) {
        Outcome::NothingLost => {}
        Outcome::Lost => panic!("{engine} relied on data that was only in the page cache"),
        Outcome::NoDisk(why) => print_notice(&format!("NOT TESTED: WRITE ERRORS with {engine}. {why}")),
    }
}

#[test]
fn without_sync_this_test_sees_losses() {
    sees_losses("raft-engine");
}

#[test]
fn without_sync_this_test_sees_losses_of_sled() {
    sees_losses("sled");
}

#[test]
fn without_sync_this_test_sees_losses_of_a_cluster() {
    sees_losses("cluster-raft-engine-sled");
}

#[cfg(feature = "rocksdb")]
#[test]
#[ignore = "release: an optional engine"]
fn without_sync_this_test_sees_losses_of_a_store() {
    sees_losses("store-rocksdb");
}

fn sees_losses(engine: &str) {
    // A cluster loses data in every round, and its rounds are slow.
    let cuts = if cluster::engines(engine).is_some() { 2 } else { 6 };
    match cut_power(engine, cuts, false) {
        Outcome::Lost => {}
        Outcome::NothingLost => panic!("nothing was lost without a single sync: the test proves nothing"),
        Outcome::NoDisk(why) => print_notice(&format!("NOT TESTED: whether the power-cut test sees losses. {why}")),
    }
}

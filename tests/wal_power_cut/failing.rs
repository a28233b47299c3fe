//! Temporary write errors, after which the log is reopened without remounting.
//!
//! The kernel reports a failed write to one sync, then marks the page clean and keeps it cached. The next process therefore reads data that
//! is not on disk, and could acknowledge entries after a gap. sled and raft-engine would lose entries if opening a log did not drop these
//! pages.
//!
//! In each round, writes fail until the process exits (rule 5). A new process reopens the log and continues, and then the power fails. All
//! acknowledged entries must exist both after the reopening and after the power failure. In odd rounds, the kernel cannot evict the
//! pages, which otherwise happens only by chance on a busy machine.
//!
//! If the kernel writes a directory or an extent block during the errors, ext4 becomes read-only. The round then continues after a
//! remount, with all checks. The remount empties the page cache, so another round is added.

use std::{
    fs,
    io::Read as _,
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use super::{Appender, DISK_BYTES, LOST, NO_DISK, Random, TIMEOUT, Tally, Task, disk, disk::Disk, verify};

/// Maps all files below a directory, prints a line and waits.
const MAP_FILES: &str = "
import mmap, pathlib, sys
files = [path for path in pathlib.Path(sys.argv[1]).rglob('*') if path.is_file() and path.stat().st_size]
opened = [path.open('rb') for path in files]
maps = [mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE, mmap.PROT_READ) for file in opened]
print(flush=True)
sys.stdin.read()
";

/// A process that keeps the cached pages of a log in use until it is dropped.
struct Pinned(Child);

impl Pinned {
    fn new(log: &Path) -> std::io::Result<Pinned> {
        let mut python = Command::new("python3");
        python.args(["-c", MAP_FILES]).arg(log).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut pinned = Pinned(python.spawn()?);
        pinned.0.stdout.take().unwrap().read_exact(&mut [0]).expect("the files are mapped");
        Ok(pinned)
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        // Closes stdin first.
        let _ = self.0.wait();
    }
}

/// Runs all rounds and returns an exit code, like the power failure runner.
pub fn run(task: &Task) -> i32 {
    let mut random = Random(task.seed);
    let mut tally = Tally::default();
    let mut content = match disk::format(task.file_system, DISK_BYTES, &task.dir) {
        Ok(content) => content,
        Err(error) => {
            println!("no disk: {error}");
            return NO_DISK;
        }
    };
    let mut floor = 0;
    while tally.cuts - tally.read_only < task.number {
        let pins = (tally.cuts - tally.read_only).is_multiple_of(2);
        let number = tally.cuts + 1;
        assert!(tally.read_only <= 2 * task.number, "most rounds end read-only: {tally:?}");
        match round(task, content, pins, &mut floor, &mut random, &mut tally) {
            Ok((image, verdict)) => {
                let is_whole = verdict.starts_with("whole");
                tally.count(number, &verdict);
                if !is_whole {
                    break;
                }
                content = image;
            }
            Err(error) => {
                println!("no disk: {error}");
                return NO_DISK;
            }
        }
    }
    println!("{} on a disk that fails: {tally:?}", task.engine);
    if tally.refused + tally.silent > 0 { LOST } else { 0 }
}

/// Runs one round and returns the final disk image and its verdict. Updates `floor`, the last acknowledged operation.
fn round(
    task: &Task,
    content: Vec<u8>,
    pins: bool,
    floor: &mut u64,
    random: &mut Random,
    tally: &mut Tally,
) -> std::io::Result<(Vec<u8>, String)> {
    let disk = Arc::new(Disk::new(content));
    let mut mounted = disk::mount(&disk, &task.dir)?;
    let log = mounted.dir.join("log");
    let mut appender = Appender::start(task, &log);
    appender.wait_for(*floor + 1);
    std::thread::sleep(Duration::from_millis(random.below(700)));
    disk.fail(true);
    let ended = appender.ends_within(TIMEOUT);
    let refused = disk.fail(false);
    assert!(ended, "the process did not exit after a write error");
    assert!(refused > 0, "no write failed");
    disk.assert_failed_writes_are_unreadable(&mounted)?;
    let before = appender.end_and_count();
    // ext4 notices lost metadata at its next change.
    let probe = mounted.dir.join("probe");
    if fs::write(&probe, "").and_then(|()| fs::remove_file(&probe)).is_err() {
        tally.read_only += 1;
        drop(mounted);
        mounted = disk::mount(&disk, &task.dir).expect("the remount succeeds");
    }
    let mut pinned = pins.then(|| Pinned::new(&log)).transpose()?;
    let mut verdict = verify(task, &log, before, tally);
    // Some kernels fail reads of the affected pages until the next mount. The log must report the error and stay complete.
    if verdict.starts_with("refused") && verdict.contains("Input/output error") {
        drop((pinned.take(), mounted));
        mounted = disk::mount(&disk, &task.dir).expect("the remount succeeds");
        verdict = verify(task, &mounted.dir.join("log"), before, tally);
    }
    if !verdict.starts_with("whole") {
        return Ok((Vec::new(), verdict));
    }

    let mut appender = Appender::start(task, &log);
    if !appender.reaches(before + 1) {
        return Ok((Vec::new(), format!("refused: the log made no progress after operation {before}")));
    }
    std::thread::sleep(Duration::from_millis(random.below(2_000)));
    let acknowledged = appender.acknowledged();
    let (image, unflushed) = disk.cut(random);
    drop(appender);
    tally.cuts += 1;
    tally.operations += acknowledged - *floor;
    tally.unflushed_writes += unflushed as u64;
    tally.flushes += disk.flushes();
    *floor = acknowledged;
    let after = disk::mount_image(&image, &task.dir).expect("the file system survives the power failure");
    let verdict = verify(task, &after.dir.join("log"), acknowledged, tally);
    Ok((image, verdict))
}

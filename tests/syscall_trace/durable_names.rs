//! Rule 4 at the system call level. A file is synced before it is renamed, and its directory afterwards. When the first write is
//! acknowledged, every directory entry has been made durable by an fsync of its directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Instant;

use super::traced::{Call, Place, SOON, calls, wait_for};

const TRACED: &str = "trace=openat,creat,mkdir,mkdirat,rename,renameat,renameat2,unlink,unlinkat,rmdir,fsync,fdatasync,\
                      write,writev,pwrite64,pwritev,ftruncate,fallocate,sendto,sendmsg";
const WRITES: [&str; 6] = ["write", "writev", "pwrite64", "pwritev", "ftruncate", "fallocate"];
/// Status line that only an acknowledged write has.
const ACKNOWLEDGED: &str = "HTTP/1.1 201";
const NONE_ACKNOWLEDGED: &str = "no write was acknowledged";

/// Whether the file does not need to survive a power failure.
fn may_vanish(path: &Path) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    // A lock file is never read and is recreated if missing.
    let is_lock = name == "LOCK";
    // RocksDB's diagnostic log.
    let is_rocksdbs_diary = name == "LOG" || name.starts_with("LOG.old");
    is_lock || is_rocksdbs_diary
}

/// File system state reconstructed from a trace. Times are line numbers.
#[derive(Default)]
struct Seen {
    /// Creation time of each existing path.
    names: BTreeMap<PathBuf, usize>,
    /// Time of the last write to each file.
    written: BTreeMap<PathBuf, usize>,
    /// Latest start time of a successful sync of each path.
    synced: BTreeMap<PathBuf, usize>,
    /// Renames whose directory is not synced yet.
    renamed: Vec<(usize, PathBuf)>,
    faults: Vec<String>,
}

impl Seen {
    fn is_synced_after(&self, path: &Path, moment: usize) -> bool {
        self.synced.get(path).is_some_and(|begun| *begun > moment)
    }

    fn take(&mut self, call: &Call) {
        let creates = call.is_one_of(&["creat", "mkdir", "mkdirat"]) || call.name() == "openat" && call.text.contains("O_CREAT");
        let paths = call.paths();
        if let (true, Some(path)) = (creates, paths.first()) {
            self.names.entry(path.to_path_buf()).or_insert(call.ended);
            if call.text.contains("O_TRUNC") {
                self.written.insert(path.to_path_buf(), call.ended);
            }
        } else if let (true, [from, to]) = (call.name().starts_with("rename"), &paths[..]) {
            let written = self.written.remove(*from).or(self.names.get(*from).copied()).unwrap_or_default();
            if !self.is_synced_after(from, written) {
                self.faults.push(format!("renamed before it was synced: {}", call.text));
            }
            self.names.remove(*from);
            self.names.insert(to.to_path_buf(), call.ended);
            self.renamed.push((call.ended, to.to_path_buf()));
        } else if let (true, Some(path)) = (call.is_one_of(&["unlink", "unlinkat", "rmdir"]), paths.first()) {
            self.names.remove(*path);
        } else if let (true, Some(file)) = (call.is_one_of(&["fsync", "fdatasync"]), call.file()) {
            // The syncs of two threads can return in either order.
            let latest = self.synced.entry(file.to_owned()).or_default();
            *latest = call.begun.max(*latest);
            self.renamed
                .retain(|(renamed, to)| to.parent() != Some(file) || call.begun < *renamed);
        } else if let (true, Some(file)) = (call.is_one_of(&WRITES), call.file()) {
            self.written.insert(file.to_owned(), call.ended);
        }
    }

    /// Checks that all directory entries are durable.
    fn expect_durable_names(&mut self) {
        for (path, created) in &self.names {
            let parent = path.parent().unwrap_or(path);
            if !may_vanish(path) && !self.is_synced_after(parent, *created) {
                self.faults.push(format!(
                    "{} was created, but {} was not synced afterwards",
                    path.display(),
                    parent.display()
                ));
            }
        }
        self.expect_durable_renames();
    }

    fn expect_durable_renames(&mut self) {
        for (_, to) in self.renamed.drain(..) {
            self.faults.push(format!("{} is a new name that was not synced", to.display()));
        }
    }
}

/// Returns the violations for paths under `root`. Directory entries are checked at the first acknowledged write, which the trace must
/// contain.
fn faults(trace: &str, root: &Path) -> Vec<String> {
    let mut seen = Seen::default();
    let mut is_acknowledged = false;
    for call in calls(trace) {
        if !is_acknowledged && call.text.contains(ACKNOWLEDGED) {
            is_acknowledged = true;
            seen.expect_durable_names();
        }
        let is_below = |path: &&Path| path.starts_with(root) || Some(*path) == root.parent();
        let is_ours = call.paths().iter().any(is_below) || call.file().as_ref().is_some_and(is_below);
        if is_ours && call.succeeded() {
            seen.take(&call);
        }
    }
    seen.expect_durable_renames();
    if !is_acknowledged {
        seen.faults.push(NONE_ACKNOWLEDGED.to_owned());
    }
    seen.faults
}

/// Whether each new `identity.toml` is renamed and durable. A rename takes effect before strace logs its return.
fn is_settled(trace: &str, root: &Path) -> bool {
    let temporary = root.join("identity.toml.tmp");
    let last_use = calls(trace).into_iter().rfind(|call| call.paths().contains(&temporary.as_path()));
    last_use.is_some_and(|call| call.name().starts_with("rename") && call.succeeded()) && faults(trace, root) == [NONE_ACKNOWLEDGED]
}

fn snapshots_written(trace: &str, root: &Path) -> usize {
    let dir = root.join("snapshots");
    let is_snapshot = |call: &&Call| call.name() == "rename" && call.succeeded() && call.paths().iter().all(|path| path.starts_with(&dir));
    calls(trace).iter().filter(is_snapshot).count()
}

/// Starts a new member and writes until it has created `snapshots` snapshot files, including the bootstrap snapshot.
fn every_name_is_durable(wal: &str, store: &str, snapshots: usize) {
    let place = Place::new();
    let serve = ["--wal", wal, "--store", store, "--set", "raft.snapshot_entries=20"];
    let traced = place.start(&serve, &["-e".to_owned(), TRACED.to_owned()]);
    let root = place.data();
    // During or after startup, the member records the feature level with a rename. The first response must not overlap it.
    wait_for("the feature level was not recorded", || {
        let identity = std::fs::read_to_string(root.join("identity.toml")).unwrap();
        let is_noted = !identity.contains("\nformat = 1\n");
        (is_noted && is_settled(&place.trace(), &root)).then_some(())
    });
    let deadline = Instant::now() + SOON;
    let mut puts = 0;
    loop {
        let response = traced.request(&format!("PUT /k{puts}"), "v").expect("a response");
        assert!(response.starts_with("HTTP/1.1 201"), "{response}");
        puts += 1;
        let trace = place.trace();
        let (written, faults) = (snapshots_written(&trace, &root), faults(&trace, &root));
        // The trace can end between a rename and its directory sync.
        if written >= snapshots && faults.is_empty() {
            println!("{wal}, {store}: {written} snapshots, {} calls", calls(&trace).len());
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{written} snapshots after {puts} puts\n{}",
            faults.join("\n")
        );
    }
}

#[test]
fn rule_4_every_name_is_durable_with_sled_and_memory() {
    every_name_is_durable("sled", "memory", 3);
}

#[test]
fn rule_4_every_name_is_durable_with_raft_engine_and_sled() {
    every_name_is_durable("raft-engine", "sled", 3);
}

#[cfg(feature = "rocksdb")]
#[test]
fn rule_4_every_name_is_durable_with_rocksdb() {
    every_name_is_durable("rocksdb", "rocksdb", 1);
}

#[test]
fn checker_detects_a_name_that_is_not_durable() {
    let root = Path::new("/p/data");
    let found = |lines: &[&str]| faults(&lines.join("\n"), root);
    let made = "7 mkdir(\"/p/data\", 0700) = 0";
    let parent = "7 fsync(9</p>) = 0";
    let opened = "7 openat(AT_FDCWD</x>, \"/p/data/f.tmp\", O_WRONLY|O_CREAT|O_TRUNC|O_CLOEXEC, 0666) = 9</p/data/f.tmp>";
    let written = "7 write(9</p/data/f.tmp>, \"v\", 1) = 1";
    let file = "7 fsync(9</p/data/f.tmp>) = 0";
    let renamed = "7 rename(\"/p/data/f.tmp\", \"/p/data/f\") = 0";
    let dir = "7 fsync(9</p/data>) = 0";
    let response = "8 writev(5<socket:[1]>, [{iov_base=\"HTTP/1.1 201 Created\"}], 1) = 50";
    assert_eq!(found(&[made, parent, opened, written, file, renamed, dir, response]), [""; 0]);
    assert_eq!(found(&[made, parent]).len(), 1, "no response");
    assert_eq!(found(&[made, response, parent]).len(), 1, "the directory's own name");
    assert_eq!(found(&[made, parent, opened, written, file, response, dir]).len(), 1, "a new file");
    assert_eq!(
        found(&[made, parent, opened, file, written, renamed, dir, response]).len(),
        1,
        "written after its sync"
    );
    assert_eq!(
        found(&[made, parent, opened, written, renamed, dir, response]).len(),
        1,
        "never synced"
    );
    let failed = "7 fsync(9</p/data/f.tmp>) = -1 EIO (Input/output error)";
    assert_eq!(
        found(&[made, parent, opened, written, failed, renamed, dir, response]).len(),
        1,
        "not synced"
    );
    let late = [made, parent, opened, written, file, renamed, response, dir];
    assert!(!found(&late).is_empty(), "the directory is synced after the response");
    let never = [made, parent, response, opened, written, file, renamed];
    assert_eq!(found(&never).len(), 1, "a later rename is never synced");
    let (begins, ends) = ("7 fsync(9</p/data> <unfinished ...>", "7 <... fsync resumed>) = 0");
    let early = [
        made,
        parent,
        opened,
        written,
        file,
        begins,
        "8 rename(\"/p/data/f.tmp\", \"/p/data/f\") = 0",
        ends,
        response,
    ];
    assert!(!found(&early).is_empty(), "a sync that began before the rename");
    let gone = [made, parent, opened, "7 unlink(\"/p/data/f.tmp\") = 0", response];
    assert_eq!(found(&gone), [""; 0], "a deleted file need not be durable");
}

#[test]
fn checker_accepts_a_sync_that_overtakes_an_earlier_one() {
    let trace = [
        "7 openat(AT_FDCWD</x>, \"/p/data/f.tmp\", O_WRONLY|O_CREAT|O_TRUNC|O_CLOEXEC, 0666) = 9</p/data/f.tmp>",
        "7 fsync(9</p/data/f.tmp>) = 0",
        "8 fsync(10</p/data> <unfinished ...>",
        "7 rename(\"/p/data/f.tmp\", \"/p/data/f\") = 0",
        "7 fsync(9</p/data>) = 0",
        "8 <... fsync resumed>) = 0",
        "6 writev(5<socket:[1]>, [{iov_base=\"HTTP/1.1 201 Created\"}], 1) = 50",
    ];
    assert_eq!(faults(&trace.join("\n"), Path::new("/p/data")), [""; 0]);
}

#[test]
fn identity_is_settled_only_after_its_rename_and_sync() {
    let trace = [
        "7 openat(AT_FDCWD</x>, \"/d/identity.toml.tmp\", O_WRONLY|O_CREAT, 0666) = 9</d/identity.toml.tmp>",
        "7 fsync(9</d/identity.toml.tmp>) = 0",
        "7 rename(\"/d/identity.toml.tmp\", \"/d/identity.toml\" <unfinished ...>",
        "7 <... rename resumed>) = 0",
        "7 fsync(9</d>) = 0",
    ];
    let settled = [3, 4, 5].map(|lines| is_settled(&trace[..lines].join("\n"), Path::new("/d")));
    assert_eq!(settled, [false, false, true]);
}

//! Checks that pure modules use no sockets, clocks, disks, threads, global randomness or unordered maps. Any such use would make simulation
//! failures irreproducible. Also checks that only the files listed here read the wall clock.

use std::fs;
use std::path::{Path, PathBuf};

/// Files and directories under `src/` that are pure.
const PURE: &[&str] = &[
    "core/consensus",
    "core/state",
    "core/resources",
    "server/api/operations/readiness.rs",
    "core/kv_store/memory",
    "core/replica",
    "core/sender",
    "storage/replay/log.rs",
    "server/backup/rules.rs",
    "server/startup/first_start/decision.rs",
    "server/startup/first_start/decision/etcd.rs",
    "server/startup/first_start/agreement.rs",
    "server/startup/cluster_check/claims.rs",
    "server/startup/cluster_check/rules.rs",
];

/// Names that are forbidden in pure modules, with the reason.
const FORBIDDEN: &[(&str, &str)] = &[
    ("Instant::now", "a clock: time comes in as an input"),
    ("SystemTime", "a clock: time comes in as an input"),
    ("tokio::time", "a clock: time comes in as an input"),
    ("thread::", "a thread: the caller decides what runs where"),
    ("tokio::spawn", "a task: the caller decides what runs where"),
    ("task::spawn", "a task: the caller decides what runs where"),
    ("tokio::net", "a socket"),
    ("std::net::Tcp", "a socket"),
    ("reqwest", "a socket"),
    ("axum", "a socket"),
    ("std::fs", "the disk"),
    ("tokio::fs", "the disk"),
    ("File::", "the disk"),
    ("std::env", "the environment"),
    ("thread_rng", "global randomness: it comes in as a seed"),
    ("rand::rng", "global randomness: it comes in as a seed"),
    ("rand::random", "global randomness: it comes in as a seed"),
    ("HashMap", "its order differs from run to run: use BTreeMap"),
    ("HashSet", "its order differs from run to run: use BTreeSet"),
    ("RandomState", "its order differs from run to run"),
];

/// Sources of wall-clock time. No decision may depend on them, because the clock can be wrong by years or jump.
const WALL_CLOCKS: &[&str] = &[
    "SystemTime",
    "UNIX_EPOCH",
    "OffsetDateTime::now",
    "UtcDateTime::now",
    "Utc::now",
    "Local::now",
    "chrono::",
    "CLOCK_REALTIME",
    "gettimeofday",
    "libc::time(",
    // File timestamps use the same clock.
    ".modified()",
    ".accessed()",
    ".created()",
];

/// Files that are allowed to read the wall clock, with the purpose.
const WALL_CLOCK_USERS: &[(&str, &str)] = &[
    ("cli/changes/moment.rs", "`--at 10m` names a time of day"),
    ("server/telemetry/files.rs", "log file names and rotation"),
    (
        "../clients/rust/src/session.rs",
        "the age of an idle session, including a suspension of the machine",
    ),
    ("server/listener/date.rs", "the Date header"),
    ("cli/changes/undo.rs", "the time until which an undo works, for messages"),
    ("cli/import/input.rs", "detects a write during the read, by equal times only"),
    ("cli/keys/holder.rs", "the acquisition time of a lock, for messages"),
    (
        "server/recovery/new_cluster.rs",
        "the first revision of a restore, which is valid with any clock",
    ),
    ("setup/tls/time.rs", "certificate validity"),
    (
        "server/raft_loop/time_of_day.rs",
        "informational timestamps of changes, and the age of a cluster",
    ),
];

/// Marker that exempts a line in a pure module, followed by the reason: `// pure: the name of a type only`.
const EXEMPTION: &str = "// pure: ";

fn rust_files(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_file() {
        files.extend(path.extension().is_some_and(|kind| kind == "rs").then(|| path.to_owned()));
    } else if path.is_dir() {
        let entries = fs::read_dir(path).expect("read_dir");
        entries.for_each(|entry| rust_files(&entry.expect("entry").path(), files));
    }
}

/// Returns the numbered lines of production code, without comments and trailing tests.
fn shipped(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_code = |line: &str| !line.trim_start().starts_with("//");
    let numbered = text.lines().enumerate().map(|(at, line)| (at + 1, line));
    numbered
        .take_while(|(_, line)| line.trim() != "#[cfg(test)]")
        .filter(move |(_, line)| is_code(line))
}

fn violations(file: &Path, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in shipped(text).filter(|(_, line)| !line.contains(EXEMPTION)) {
        for (name, why) in FORBIDDEN.iter().filter(|(name, _)| line.contains(name)) {
            found.push(format!("{}:{number}: {name}: {why}", file.display()));
        }
    }
    found
}

#[test]
fn pure_modules_see_no_clock_disk_socket_thread_randomness_or_unordered_map() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    PURE.iter().for_each(|pure| rust_files(&source.join(pure), &mut files));
    for pure in PURE {
        assert!(
            files.iter().any(|file| file.starts_with(source.join(pure))),
            "src/{pure} does not exist"
        );
    }
    let found: Vec<String> = files
        .iter()
        .flat_map(|file| violations(file, &fs::read_to_string(file).expect("read")))
        .collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Finds wall clock uses. Tests are included, because a test that reads the wall clock implies a function that accepts it.
fn wall_clocks(file: &Path, text: &str) -> Vec<String> {
    let is_code = |line: &str| !line.trim_start().starts_with("//");
    let lines = text.lines().enumerate().filter(|(_, line)| is_code(line));
    let found = lines.flat_map(|(at, line)| {
        let names = WALL_CLOCKS.iter().filter(move |name| line.contains(**name));
        names.map(move |name| format!("{}:{}: {name}", file.display(), at + 1))
    });
    found.collect()
}

#[test]
fn only_listed_files_read_the_wall_clock() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    rust_files(&source, &mut files);
    rust_files(&source.join("../clients/rust/src"), &mut files);
    assert!(
        files.len() > 100 && files.iter().any(|file| file.ends_with("kept_lease.rs")),
        "{files:?}"
    );
    let (excused, others): (Vec<PathBuf>, Vec<PathBuf>) = files
        .into_iter()
        .partition(|file| WALL_CLOCK_USERS.iter().any(|(excused, _)| *file == source.join(excused)));
    let read = |file: &PathBuf| fs::read_to_string(file).expect("read");
    let found: Vec<String> = others.iter().flat_map(|file| wall_clocks(file, &read(file))).collect();
    assert!(found.is_empty(), "\nunexpected use of the wall clock:\n{}", found.join("\n"));
    // An unused exemption would hide a future violation.
    assert_eq!(excused.len(), WALL_CLOCK_USERS.len(), "{WALL_CLOCK_USERS:?}");
    for file in excused {
        assert!(
            !wall_clocks(&file, &read(&file)).is_empty(),
            "{} needs no exemption",
            file.display()
        );
    }
}

#[test]
fn a_wall_clock_is_found_in_code_and_tests_and_not_in_comments() {
    let text = "// SystemTime\nlet now = SystemTime::now();\n#[cfg(test)]\nmod tests { fn f() { Utc::now(); } }\n";
    assert_eq!(wall_clocks(Path::new("x.rs"), text), ["x.rs:2: SystemTime", "x.rs:4: Utc::now"]);
}

#[test]
fn check_finds_violations_and_skips_comments_tests_and_exemptions() {
    let text = "// HashMap\nuse std::collections::HashMap;\nlet x = HashSet::new(); // pure: never iterated\n#[cfg(test)]\nmod tests { fn f() { std::fs::read(\"x\"); } }\n";
    let found = violations(Path::new("x.rs"), text);
    assert_eq!(found, ["x.rs:2: HashMap: its order differs from run to run: use BTreeMap"]);
}

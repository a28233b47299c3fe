//! The points at which strace can kill a program before it changes its files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::traced::{Line, parse};

/// Selects the system calls that change a file or directory.
pub const TRACE_CHANGES: &str =
    "--trace=write,writev,pwrite64,pwritev,pwritev2,ftruncate,fallocate,rename,renameat,renameat2,unlink,unlinkat,rmdir,mkdir,mkdirat";

/// strace counts each system call of each thread separately. The first thread that reaches the ordinal causes the kill.
#[derive(Debug)]
pub struct KillPoint {
    call: String,
    ordinal: usize,
}

impl KillPoint {
    pub fn strace_options(&self) -> [String; 2] {
        let KillPoint { call, ordinal } = self;
        [TRACE_CHANGES.to_owned(), format!("--inject={call}:signal=KILL:when={ordinal}")]
    }
}

/// Returns the changes under `dirs` in the order of a trace with [`TRACE_CHANGES`]. It omits a change if another thread reaches
/// the same ordinal earlier.
pub fn kill_points(trace: &str, dirs: &[PathBuf]) -> Vec<KillPoint> {
    let mut counts: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    let mut reached = BTreeSet::new();
    let mut points = Vec::new();
    for (thread, line) in trace.lines().filter_map(parse) {
        let (Line::Whole(text) | Line::Begins(text)) = line else { continue };
        let Some((call, arguments)) = text.split_once('(') else { continue };
        let count = counts.entry((thread, call)).or_default();
        *count += 1;
        let is_first = reached.insert((call, *count));
        if is_first && dirs.iter().any(|dir| arguments.contains(&format!("{}/", dir.display()))) {
            points.push(KillPoint {
                call: call.to_owned(),
                ordinal: *count,
            });
        }
    }
    points
}

/// In `scripts/test extended`, keeps the renames, which make a change visible, and a few of the other points.
pub fn sampled(mut points: Vec<KillPoint>) -> Vec<KillPoint> {
    if std::env::var_os("METCD_TEST_SAMPLE").is_some() {
        points.retain(|point| point.call.starts_with("rename") || point.ordinal.is_multiple_of(8));
    }
    points
}

/// A run can need fewer changes than the traced run, so a few points kill nothing.
pub fn assert_enough_kills(killed: usize, points: usize) {
    assert!(
        killed > 0 && killed * 2 >= points,
        "only {killed} of {points} points killed the program"
    );
}

#[test]
fn each_call_of_each_thread_is_counted_separately() {
    let trace = [
        "7 write(2</p/stderr>, \"v\", 1) = 1",
        "7 write(9</p/data/f.tmp>, \"v\", 1 <unfinished ...>",
        "8 write(10</p/data/g>, \"v\", 1) = 1",
        "7 <... write resumed>) = 1",
        "7 rename(\"/p/data/f.tmp\", \"/p/data/f\") = 0",
    ];
    let points = kill_points(&trace.join("\n"), &["/p/data".into()]);
    let points = Vec::from_iter(points.iter().map(|point| (point.call.as_str(), point.ordinal)));
    assert_eq!(points, [("write", 2), ("rename", 1)]);
}

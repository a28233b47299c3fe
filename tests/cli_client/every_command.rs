//! Runs a success case and a failure case of every command in `metcd --help` against a follower.

mod coordination;
mod hostile;
mod keys;
mod local;
mod members;
mod operations;
mod stage;
mod usage;
mod users;

use std::collections::BTreeSet;

use self::stage::Stage;
use crate::support::{Done, metcd, run};

/// A revision that the test never reaches.
const FUTURE: &str = "999999999";

/// Command name, success case, failure case.
type Case = (&'static str, fn(&mut Stage), fn(&mut Stage));

/// All cases, in the order in which they run.
const CASES: &[&[Case]] = &[
    keys::CASES,
    coordination::CASES,
    operations::CASES,
    usage::CASES,
    members::CASES,
    local::CASES,
    users::CASES,
];

/// Runs an offline command and asserts success.
fn succeeds(args: &[&str]) -> String {
    let done: Done = run(metcd().args(args), b"");
    assert_eq!((done.code, done.stderr.as_str()), (0, ""), "{args:?}");
    done.text()
}

/// Returns the full names of all leaf commands that the help lists below `path`.
fn listed(path: &[&str]) -> BTreeSet<String> {
    let help = succeeds(&[path, &["--help"]].concat());
    assert_eq!(
        help.contains("Client URLs of the cluster"),
        path.is_empty(),
        "client options appear once: {help}"
    );
    let is_command_list = |section: &&str| {
        section
            .lines()
            .next()
            .is_some_and(|heading| heading.to_lowercase().ends_with("commands:"))
    };
    let names = help.split("\n\n").filter(is_command_list).flat_map(str::lines).filter_map(|line| {
        let line = line.strip_prefix("  ").filter(|line| !line.starts_with(' '))?;
        line.split_whitespace().next().filter(|name| *name != "help")
    });
    let names: Vec<&str> = names.collect();
    if names.is_empty() {
        return BTreeSet::from([path.join(" ")]);
    }
    names.into_iter().flat_map(|name| listed(&[path, &[name]].concat())).collect()
}

#[test]
fn every_command_succeeds_on_a_follower_and_fails_with_one_line() {
    let cases = || CASES.iter().copied().flatten();
    let tried: BTreeSet<String> = cases().map(|(name, _, _)| (*name).to_owned()).collect();
    assert_eq!(tried, listed(&[]), "every command in the help needs a case");
    let mut stage = Stage::new();
    for (_, goes, fails) in cases() {
        stage.asks_a_follower();
        goes(&mut stage);
        fails(&mut stage);
    }
}

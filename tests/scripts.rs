//! Checks that the scripts which run the tests report every result, and never wait without a limit.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use metcd_harness::{Running, assert_contains, free_ports, program, signal, until, wait_for};

/// The working directory of a finished script.
struct Finished(tempfile::TempDir);

impl Finished {
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.0.path().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    fn pid(&self) -> u32 {
        self.read("pid").trim().parse().unwrap()
    }

    /// Returns the result and the name of each step.
    fn results(&self) -> Vec<String> {
        let result = |line: &str| {
            let words: Vec<_> = line.split_whitespace().collect();
            format!("{} {}", words[0], words[3].trim_end_matches(':'))
        };
        self.read("summary").lines().map(result).collect()
    }
}

/// Runs bash code with the function `step`. `$scripts` is the directory of the scripts under test.
fn run(code: &str) -> Finished {
    let work = tempfile::tempdir().unwrap();
    let code = format!("set -uo pipefail; exec >out 2>err; . \"$scripts/../lib.sh\"; . \"$scripts/step.sh\"\n{code}");
    let child = program("bash")
        .args(["-c", &code])
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("work", work.path())
        .env("scripts", Path::new("scripts/test.d").canonicalize().unwrap())
        .current_dir(work.path())
        .stdin(Stdio::null())
        .spawn();
    let mut bash = Running(child.unwrap());
    let status = wait_for("the script ends", || bash.0.try_wait().unwrap());
    let finished = Finished(work);
    assert!(status.success(), "{status}: {}", finished.read("err"));
    finished
}

/// A killed process can remain a zombie, if its new parent does not collect it.
fn is_running(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[test]
fn step_reports_its_status_its_output_and_skipped_tests() {
    let finished = run(r#"
        step first sh -c 'echo result; echo "!!! NOT TESTED: a tool" >&2; echo >&2; printf unfinished >&2'
        step second sh -c 'exit 3'
        step third exit 0
    "#);
    assert_eq!(finished.results(), ["ok first", "FAILED second", "ok third"]);
    assert!(finished.read("out").contains("\nresult\n"));
    assert_eq!(finished.read("err"), "!!! NOT TESTED: a tool\n\nunfinished\n");
    assert_eq!(finished.read("not-tested"), "!!! NOT TESTED: a tool\n");
}

#[test]
fn step_ends_although_its_command_left_a_process() {
    let finished = run("step leak sh -c 'sleep 300 & echo $! >pid'");
    assert!(signal(finished.pid(), "KILL"));
    assert_eq!(finished.results(), ["ok leak"]);
}

#[test]
fn time_limit_kills_and_names_all_processes_of_a_step() {
    // The clock of the step passes the limit once the grandchild exists.
    let finished = run(r#"
        trap 'SECONDS=100000' USR1
        step hang sh -c "setsid sleep 301 & echo \$! >pid; trap '' TERM; kill -USR1 $$; while echo waiting >&2; do sleep 0.1; done"
        step next true
    "#);
    assert_eq!(finished.results(), ["FAILED hang", "ok next"]);
    let errors = finished.read("err");
    assert_contains(&errors, &["the step hang exceeded its time limit", &format!("{} ", finished.pid())]);
    until("the grandchild is killed", || !is_running(finished.pid()));
}

#[test]
fn silent_step_reaches_its_time_limit() {
    let finished = run("METCD_STEP_LIMIT=1 step silent sleep 300");
    assert_eq!(finished.results(), ["FAILED silent"]);
}

#[test]
fn runner_kills_the_descendants_of_a_test_over_its_limit() {
    let finished = run(r#"
        program='sh -c "sleep 302 & echo \$! >pid; echo test slow has been running; wait"; true'
        METCD_TEST_LIMIT=-1 step tests "$scripts/run" sh -c "$program"
    "#);
    assert_eq!(finished.results(), ["FAILED tests"]);
    assert!(finished.read("out").contains("test slow exceeded its time limit"));
    until("the grandchild is killed", || !is_running(finished.pid()));
}

#[test]
fn runner_selects_tests_by_their_marks() {
    let finished = run(&format!(
        r#"
        mark() {{ echo " #[test] #[$1] fn $2() {{}}"; }}
        {{ mark inline quick; mark 'ignore = "extended: a"' quick_matrix; mark 'ignore = "special: b"' manual; }} >suite.rs
        {rustc:?} --test suite.rs
        for tiers in unmarked extended 'unmarked extended' release; do
            METCD_TEST_TIERS=$tiers "$scripts/run" ./suite | awk '$4 == "ok" {{ print $2 }}' | sort | xargs >>selected
        done
        METCD_TEST_TIERS=extended step unreadable "$scripts/run" echo
    "#,
        rustc = Path::new(env!("CARGO")).with_file_name("rustc")
    ));
    assert_eq!(finished.read("selected"), "quick\nquick_matrix\nquick quick_matrix\n\n");
    assert_eq!(finished.results(), ["FAILED unreadable"]);
}

#[test]
fn cluster_script_tells_a_slow_start_from_an_exit() {
    let port = wait_for("two adjacent ports", || {
        let [client, peer] = free_ports();
        (peer == client + 1).then_some(client)
    });
    // The slow process never reaches its exec, and only the second probe succeeds.
    let finished = run(&format!(
        r#"
        export METCD_BIN=/bin/false METCD_CLUSTER_DIR=$PWD METCD_CLUSTER_PORTS='{port} {port} {port}'
        step exit "$scripts/../cluster" start 1
        setsid() {{ exec sleep 303; }}
        curl() {{ ! mkdir probed; }}
        export -f setsid curl
        step slow "$scripts/../cluster" start 1
        kill "$(<node1.pid)"
    "#
    ));
    assert_eq!(finished.results(), ["FAILED exit", "ok slow"]);
    assert!(finished.read("err").contains("node1 has exited"));
}

#[test]
fn simulation_fails_if_a_named_test_is_missing() {
    let finished = run(r#"
        printf '#!/bin/sh\necho "$LISTED: test"\n' >cargo
        chmod +x cargo
        export PATH=$PWD:$PATH
        LISTED=explore step present "$scripts/../simulate"
        LISTED=explore_more step renamed "$scripts/../simulate"
    "#);
    assert_eq!(finished.results(), ["ok present", "FAILED renamed"]);
    assert!(finished.read("err").contains("the test explore is missing"));
}

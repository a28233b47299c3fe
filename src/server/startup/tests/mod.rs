//! Explores each order of the first start, the conversion and the claims between clusters (tests/README.md).
//!
//! The decisions are those of the server. `world.rs` and `steps.rs` replace the disks, the network and Raft. `FAULTS` and `SEEDS` set the bounds.

mod inputs;
mod properties;
mod released;
mod remedies;
mod scenarios;
mod search;
mod steps;
mod world;

use std::io::Write as _;

use properties::Violation;
use scenarios::{Directory, Role, Scenario, beside};

fn bound<T: std::str::FromStr<Err: std::fmt::Debug>>(name: &str, default: T) -> T {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

fn explore_all(name: &str, scenarios: &[Scenario], default_faults: usize) {
    let faults = bound("FAULTS", default_faults);
    let mut states = 0;
    let mut failures = 0;
    for scenario in scenarios {
        match search::explore(scenario, faults) {
            Ok(count) => states += count,
            Err(failure) => {
                let _ = writeln!(std::io::stderr(), "{scenario:?}\n{failure}\n");
                failures += 1;
            }
        }
    }
    let _ = writeln!(
        std::io::stderr(),
        "{name}: {} scenarios, {states} states, FAULTS={faults}",
        scenarios.len()
    );
    assert_eq!(failures, 0, "failed scenarios");
}

#[test]
#[ignore = "extended: searches many states"]
fn three_members_with_one_list() {
    explore_all("one list", &scenarios::of_three(false), 1);
}

#[test]
#[ignore = "extended: searches many states"]
fn three_members_with_growing_lists() {
    explore_all("growing lists", &scenarios::of_three(true), 1);
}

#[test]
#[ignore = "extended: searches many states"]
fn three_members_and_a_foreign_cluster() {
    use Directory::*;
    let running = scenarios::with_foreign_cluster(&[[Existing; 3], [Existing, Existing, Learner]]);
    explore_all("foreign and existing cluster", &running, 1);
}

#[test]
#[ignore = "release: searches 300,000 states"]
fn three_members_and_a_new_foreign_cluster() {
    use Directory::*;
    // A fault would take several minutes here.
    let starting = scenarios::with_foreign_cluster(&[[Empty; 3], [Restored; 3], [Etcd; 3]]);
    explore_all("foreign and new cluster", &starting, 0);
}

#[test]
#[ignore = "extended: searches many states"]
fn a_reused_address_with_equal_url_texts() {
    let reused = [&[2][..], &[1, 2]].map(|listed| beside(listed, Role::Namesake));
    explore_all("equal URL texts", &reused, 2);
}

#[test]
#[ignore = "extended: searches many states"]
fn five_members_by_seeds() {
    for seed in 0..bound("SEEDS", 1000) {
        let scenario = scenarios::of_five(seed);
        if let Err(failure) = search::walk(&scenario, 4, seed) {
            panic!("seed {seed}: {scenario:?}\n{failure}");
        }
    }
}

#[test]
#[ignore = "extended: searches many states"]
fn the_faults_of_0_3_0_are_found() {
    use Directory::*;
    for (scenario, expected) in [
        (Scenario::new(&[Empty, Etcd, Etcd], true), Violation::TwoClustersWrite),
        (Scenario::new(&[Corrupted, Etcd, Etcd], false), Violation::IntactDataIsReplaced),
        (Scenario::new(&[Etcd, Etcd, Ahead], false), Violation::StateIsNotFound),
        (
            Scenario {
                directories: vec![Existing, Existing, Learner],
                ..beside(&[2], Role::Learner)
            },
            Violation::HealthyClusterStops,
        ),
        // A forgotten machine without a quorum, and a reused pod address. Release 0.4.0 also has these two faults.
        (beside(&[0, 1], Role::Voter), Violation::WrittenClusterStops),
        (beside(&[2], Role::Namesake), Violation::HealthyClusterStops),
    ] {
        assert!(search::explore(&scenario, 0).is_ok(), "{scenario:?}");
        let failure = search::explore(
            &Scenario {
                is_released: true,
                ..scenario
            },
            0,
        )
        .expect_err("a fault is not found");
        assert_eq!(failure.violation, expected, "{failure}");
    }
}

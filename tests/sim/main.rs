//! Deterministic simulation of a cluster with fault injection. It runs the production consensus layer, state machine, log and lease clock
//! in one thread on a virtual clock. See `README.md` in this directory.

#![allow(clippy::print_stdout, reason = "reports and traces are printed")]
#![allow(clippy::wildcard_enum_match_arm, reason = "an oracle matches only the variants that it checks")]

mod admin;
mod aging;
mod availability;
mod calls;
mod clients;
mod faults;
mod impairments;
mod machine;
mod network;
mod node;
mod oracle;
mod plan;
mod report;
mod rng;
mod run;
mod schedules;
mod stats;
mod successors;
mod trace;
mod users;
mod watching;
mod world;

use std::os::unix::fs::PermissionsExt as _;

use plan::Settings;
use run::run;

/// The production allocator. The system allocator would take a third of the run time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of fixed seeds that a release runs.
const CI_SEEDS: u64 = 200;

#[test]
fn the_same_seed_has_the_same_history() {
    for seed in [3, 10] {
        let first = run(Settings::new(seed));
        let second = run(Settings::new(seed));
        assert_eq!(first.violation, None, "seed {seed}");
        assert_eq!(first.trace_hash, second.trace_hash, "seed {seed}");
        assert_eq!(first.stats.events, second.stats.events, "seed {seed}");
    }
}

#[test]
#[ignore = "release: 200 seeds"]
fn invariants_hold_under_all_faults() {
    let stats = report::explore(0, CI_SEEDS, &report::RunOptions::default());
    // Guard against a vacuous pass: every fault and every check must have occurred.
    for kind in plan::FAULT_KINDS {
        assert!(
            stats.faults.get(&kind).is_some_and(|&count| count > 0),
            "{kind:?} was never injected"
        );
    }
    let looked_at = [
        ("operations checked for linearizability", stats.checked),
        ("batches in duplex requests", stats.duplex_batches),
        ("batches in single requests", stats.single_batches),
        ("reports of lost messages", stats.reported_losses),
        ("revisions watched", stats.watched),
        ("revision jumps", stats.leaps),
        ("leases renewed", stats.renewals),
        ("leases expired", stats.expired),
        ("TTL queries", stats.ttl_queries),
        ("reused lease IDs", stats.reused_ids),
        ("disks lost during a membership change", stats.losses_in_changes),
        ("majorities with an older configuration", stats.outdated_majorities),
        ("successors at the same peer URL", stats.reused_addresses),
        ("snapshots installed", stats.installs),
        ("members removed", stats.removed),
        ("states compared", stats.compared),
        ("clusters upgraded", stats.upgraded),
        ("writes without permission", stats.denied),
        ("delays for authentication changes", stats.auth_delays),
        ("snapshots for witnesses", stats.witness_snapshots),
        ("entries from witnesses", stats.witness_appends),
        ("schedules with a witness", stats.schedules),
        ("lasting impairments", stats.impairments),
        ("writes by a bare majority", stats.availability_checks),
        ("lost members replaced", stats.replaced - stats.replaced_alive),
        ("running members replaced", stats.replaced_alive),
        ("retries on another member", stats.retries_elsewhere),
        ("retries in a later term", stats.retries_in_later_terms),
    ];
    for (what, count) in looked_at {
        assert!(count > 0, "no {what}");
    }
    for kind in ["put", "conditional write", "delete", "transaction", "grant"] {
        assert!(stats.replays.contains_key(kind), "no retried {kind} returned a stored result");
    }
    assert_eq!(stats.given_up, 0, "the linearizability search was abandoned");
}

/// Parses a printed command with `scripts/simulate`, without running the simulation.
fn parse_command(command: &str) -> Settings {
    let (script, options) = command.split_once(' ').unwrap();
    let bin = tempfile::tempdir().unwrap();
    // A fake cargo lists the test, and prints its environment.
    let cargo = bin.path().join("cargo");
    std::fs::write(&cargo, "#!/bin/sh\necho explore: test\nexec env\n").unwrap();
    std::fs::set_permissions(&cargo, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("{}:{}", bin.path().display(), std::env::var("PATH").unwrap());
    let output = std::process::Command::new("sh")
        .arg(std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(script))
        .args(options.split(' '))
        .env("PATH", path)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let variable = |wanted: &str| {
        let mut pairs = text.lines().filter_map(|line| line.split_once('='));
        pairs.find(|(name, _)| *name == wanted).map(|(_, value)| value.to_owned())
    };
    let requested = report::RunOptions::from(&variable);
    assert_eq!(requested.seeds, 1, "{command}: {text}");
    requested.settings(requested.from)
}

#[test]
fn printed_command_reproduces_the_settings() {
    let whole = Settings {
        trace: true,
        ..Settings::new(8)
    };
    assert_eq!(parse_command(&report::command(&whole)), whole);
    let smaller = Settings {
        without: vec![plan::FaultKind::Loss, plan::FaultKind::ClockJump],
        faults_until: 16 * plan::SECOND,
        ..whole
    };
    assert_eq!(parse_command(&report::command(&smaller)), smaller);
}

/// With an injected bug, the shrunken command that is printed reproduces the same failure.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "special: scripts/simulate --mutants"]
fn a_failure_is_repeated_by_the_command_that_is_printed() {
    use metcd_core::testing::mutants::Mutant;
    for mutant in [Mutant::ApplyTwice, Mutant::OldOffer, Mutant::ShortLeases] {
        let failures = (0..400).filter_map(|seed| {
            let settings = Settings {
                mutant: Some(mutant),
                ..Settings::new(seed)
            };
            run(settings.clone()).violation.map(|what| (settings, what))
        });
        // Any removed fault changes the whole history, so a single seed can resist shrinking.
        let mut shrunken = failures.take(3).map(|(settings, what)| report::shrink(&settings, &what));
        let few_faults = shrunken.find(|(smaller, _)| smaller.without.len() > 1);
        let (smaller, what) = few_faults.unwrap_or_else(|| panic!("{mutant:?} needs few kinds of fault"));
        let told = Settings {
            trace: false,
            ..parse_command(&report::command(&smaller))
        };
        assert_eq!(run(told).violation, Some(what), "{mutant:?}");
    }
}

/// Entry point of `scripts/simulate`.
#[test]
#[ignore = "extended: 40 seeds, or those of scripts/simulate"]
fn explore() {
    let asked = report::RunOptions::from_environment();
    report::explore(asked.from, asked.seeds, &asked);
}

/// The simulation detects every injected bug.
#[cfg(feature = "mutants")]
#[test]
#[ignore = "special: scripts/simulate --mutants"]
fn mutants_are_found() {
    report::find_mutants(1_000);
}

//! End-to-end tests with real processes, signals and disks: `cargo test --features rocksdb --test cluster`.
//!
//! Each test is named after the guarantee that it checks. Up to four clusters run at once. For undisturbed measurements, use
//! `-- --nocapture --test-threads 1`.

#![allow(clippy::print_stdout, reason = "measurements are printed for --nocapture")]
#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

mod addresses;
mod anywhere;
mod auth_after_restart;
mod backup;
mod behind_proxies;
mod chaos;
mod compaction;
mod compression;
mod connections;
mod delivery;
mod directories;
mod disk_waits;
mod engines;
mod failover;
mod figures;
mod first_start;
mod full_disk;
mod full_memory;
mod gateway;
mod grpc;
mod hashes;
mod identity;
mod impaired;
mod lagging_reads;
mod large_snapshots;
mod lists;
mod locks;
mod lost_members;
mod membership;
mod mixed;
mod old_commands;
mod peer_certificates;
mod proposal_shares;
mod quarantine;
mod readiness;
mod recovery;
mod replacing;
mod restoring;
mod resuming;
mod retention;
mod returning;
mod secured;
mod service;
mod settings;
mod shortages;
mod standby;
mod stateful_set;
mod stores;
mod support;
mod trouble;
mod upgrade;
mod usage;
mod users;
mod wall_clocks;
mod witness;
mod wrong_clock;

use metcd_core::testing::random::Random as Seed;

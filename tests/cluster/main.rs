//! End-to-end tests with real processes, signals and disks: `cargo test --features rocksdb --test cluster`.
//!
//! Each test is named after the guarantee that it checks. Up to four clusters run at once. For undisturbed measurements, use
//! `-- --nocapture --test-threads 1`.

#![allow(clippy::print_stdout, reason = "measurements are printed for --nocapture")]
#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

#[path = "../common/mod.rs"]
mod common;
mod engines;
mod full_memory;
mod gateway;
mod harness;
mod identity;
mod impaired;
mod lagging_reads;
mod large_snapshots;
mod lists;
mod load;
#[path = "../common/noise.rs"]
mod noise;
#[path = "../common/ports.rs"]
mod ports;
#[path = "../common/program.rs"]
mod program;
mod proxy;
mod secrets;
mod service;
mod small_disk;
mod wrong_clock;

mod addresses;
mod anywhere;
mod auth_after_restart;
mod backup;
mod behind_proxies;
mod chaos;
mod compaction;
mod compression;
mod connections;
mod directories;
mod disk_waits;
mod failover;
mod figures;
mod first_start;
mod full_disk;
mod grpc;
mod hashes;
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
mod returning;
mod secured;
mod settings;
mod shortages;
mod standby;
mod stateful_set;
mod stores;
mod trouble;
mod upgrade;
mod usage;
mod users;
mod wall_clocks;
mod witness;

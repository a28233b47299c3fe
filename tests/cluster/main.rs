//! The product as users run it: real processes, real signals, real disks. `cargo test --features rocksdb --test cluster`.
//!
//! Each test is named after the promise it holds the product to. Clusters run one after the other, so that the figures that are
//! printed (`-- --nocapture`) are not disturbed by a neighbour.

#![allow(clippy::print_stdout, reason = "figures, for whoever looks with --nocapture")]
#![allow(clippy::disallowed_methods, reason = "processes are polled, with a deadline")]

#[path = "../common/mod.rs"]
mod common;
mod gateway;
mod harness;
mod load;
#[path = "../common/ports.rs"]
mod ports;
#[path = "../common/program.rs"]
mod program;
mod proxy;
mod secrets;
mod small_disk;
mod wrong_clock;

mod addresses;
mod anywhere;
mod behind_proxies;
mod chaos;
mod compaction;
mod connections;
mod directories;
mod failover;
mod figures;
mod full_disk;
mod hashes;
mod membership;
mod mixed;
mod proposal_shares;
mod quarantine;
mod recovery;
mod replacing;
mod resuming;
mod returning;
mod secured;
mod stateful_set;
mod trouble;
mod upgrade;
mod users;
mod wall_clocks;

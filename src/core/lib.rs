//! The decisions of a member. This crate knows no engine on disk, no socket and no configuration file, so the simulation runs it unchanged.
//!
//! | Module | Owns |
//! |---|---|
//! | [`consensus`] | raft-rs behind a validated interface: inputs in, effects out |
//! | [`replica`] | What a member does: events in, jobs out. Snapshots, log compaction, membership changes, lease expiry |
//! | [`wal`] | The trait of the log (step 2) |
//! | [`sender`] | When a batch is sent to a peer, and when a silence is a failure (step 3) |
//! | [`state`] | The state machine (step 4): commands, their execution, keys and history, users, leases, watches, reads |
//! | [`kv_store`] | The trait `KvStore` below it, and the memory store |
//! | [`resources`] | The rules for memory and disk space |
//! | [`steps`] | The advised commands of an error, as data |
//! | [`units`] | The syntax of durations and sizes |
//! | [`testing`] | Injected bugs, a simulated link, fixtures and seeded randomness |

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used, unreachable_pub))]

#[macro_use]
pub mod testing;

pub mod consensus;
pub mod kv_store;
pub mod replica;
pub mod resources;
pub mod sender;
pub mod state;
pub mod steps;
pub mod units;
pub mod wal;

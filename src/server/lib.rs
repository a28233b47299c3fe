//! A running member: it does the I/O for the decisions of `metcd-core`. This crate does not know the command line.
//!
//! | Module | Owns |
//! |---|---|
//! | [`api`] | The handlers of the HTTP API and of etcd's API, which send proposals into a channel (step 1) |
//! | [`raft_loop`] | The loop that reads this channel, and its threads for the log (step 2) and for apply (step 4) |
//! | [`transport`] | Messages and snapshots between peers, as HTTP POSTs (step 3) |
//! | [`listener`] | Connections: TLS, HTTP/1.1, HTTP/2, timeouts, limits, graceful shutdown |
//! | [`startup`] | The start and the stop of a member, its first start, and its checks of the cluster's identity |
//! | [`recovery`] | The opening of stored data, restores and disaster recovery |
//! | [`backup`] | The continuous backup |
//! | [`telemetry`] | The log, the audit log and their files |
//! | [`quoting`] | The arguments of advised commands |

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used, unreachable_pub))]

pub mod api;
pub mod backup;
#[cfg(any(feature = "fuzzing", debug_assertions))]
pub mod fuzzing;
pub mod listener;
pub mod quoting;
mod raft_loop;
pub mod recovery;
pub mod startup;
pub mod telemetry;
mod transport;

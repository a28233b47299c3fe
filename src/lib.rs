//! metcd: an HTTP key-value server replicated by Raft.
//!
//! This crate contains the implementation, and `src/main.rs` only calls [`cli`]. `ARCHITECTURE.md` describes the request paths and global
//! invariants. Each module documents its own invariants. In reading order:
//!
//! | Module | Purpose |
//! |---|---|
//! | [`cli`] | command line: server, client commands and tools |
//! | [`config`], [`datadir`], [`telemetry`] | configuration, data directory and logging |
//! | [`server`] | member lifecycle: recovery, listeners, wiring and shutdown |
//! | [`serve`] | connection handling |
//! | [`front`] | host checks, tracing, logs, audit and metrics of all client requests |
//! | [`http`], [`etcd`] | the HTTP API and the etcd v3 API |
//! | [`api`] | protocol-independent requests, authorization and the handle to the running member |
//! | [`runtime`] | executes the replica's jobs, with threads for the log, state machine and checkpoints |
//! | [`replica`] | PURE. Sans-I/O replica that turns events into jobs |
//! | [`consensus`] | PURE. Sans-I/O Raft protocol based on raft-rs |
//! | [`wal`] | write-ahead log and its durability record |
//! | [`recovery`] | reconciles log and state at startup, on restore and after quorum loss |
//! | [`transport`] | peer streams, flow control, snapshot transfer and message validation |
//! | [`state`] | PURE. Replicated state machine with revisions, leases, sessions, idempotency, members and watches |
//! | [`store`] | ordered storage engines (memory, sled, RocksDB) |
//! | [`snapshot`] | checksummed snapshot streams and files |
//! | [`etcd_snapshot`] | snapshots in the format of etcd: export and import |
//! | [`backup`] | continuous backup to an object store: upload, verification, retention and restore |
//! | [`disk`] | durable file operations |
//! | [`client`] | Rust client, used by the command line |
//! | [`v1`] | JSON types of the HTTP API, shared by the server and the client |
//! | [`tls`] | certificates and outgoing TLS connections |
//! | [`text`] | conversion of text input to UTF-8 |

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used))]

#[macro_use]
pub mod mutants;

pub mod api;
pub mod backup;
pub mod cli;
pub mod client;
pub mod config;
pub mod consensus;
pub mod datadir;
pub mod disk;
mod engines;
pub mod etcd;
mod etcd_proto;
pub mod etcd_snapshot;
pub mod front;
#[cfg(any(feature = "fuzzing", debug_assertions))]
#[doc(hidden)]
pub mod fuzzing;
pub mod http;
pub mod member_url;
pub mod recovery;
pub mod replica;
pub mod runtime;
pub mod serve;
pub mod server;
pub mod snapshot;
pub mod socket_url;
pub mod state;
pub mod store;
pub mod telemetry;
#[cfg(test)]
mod test_child;
pub mod text;
pub mod tls;
pub mod transport;
mod v1;
pub mod wal;

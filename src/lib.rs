//! metcd: a key-value server that is replicated by Raft. Applications use the crate `metcd-client`, which is also available as [`client`].
//! The other modules are the implementation of the program. Their public items keep their signatures, but are not meant for applications.
//!
//! A write takes four steps, as in etcd's raftexample:
//!
//! | Step | File | In raftexample |
//! |---|---|---|
//! | 1. A handler sends a proposal into a channel | `api/http/kv.rs`, `api/operations/node.rs` | `httpKVAPI`, `proposeC`, `confChangeC` |
//! | 2. The Raft loop persists the entry in the log | `replication/raft_loop/mod.rs`, `storage/wal/mod.rs` | `raftNode` |
//! | 3. Peers exchange messages as HTTP POSTs | `replication/transport/stream.rs`, `replication/transport/inbound.rs` | `rafthttp` |
//! | 4. The committed entry is applied to a `KvStore` | `state/apply/mod.rs`, `storage/store/mod.rs` | `commitC`, `kvstore` |
//!
//! `ARCHITECTURE.md` describes the threads and the invariants.

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used))]

#[doc(hidden)]
#[macro_use]
pub mod testing;

#[doc(hidden)]
pub mod api;
#[doc(hidden)]
pub mod backup;
#[doc(hidden)]
pub mod cli;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod datadir;
mod etcd_proto;
#[doc(hidden)]
pub mod listener;
#[doc(hidden)]
pub mod recovery;
#[doc(hidden)]
pub mod replication;
mod resources;
#[doc(hidden)]
pub mod server;
#[doc(hidden)]
pub mod snapshot;
#[doc(hidden)]
pub mod state;
#[doc(hidden)]
pub mod storage;
#[doc(hidden)]
pub mod telemetry;
#[doc(hidden)]
pub mod tls;

pub use metcd_client as client;
use metcd_client::v1;
#[doc(hidden)]
pub use metcd_client::{member_url, socket_url, text};

// The paths of 0.2.0. This crate does not use them.
#[cfg(any(feature = "fuzzing", debug_assertions))]
#[doc(hidden)]
pub use testing::fuzzing;
#[doc(hidden)]
pub use {
    api::{etcd, http, router as front},
    listener as serve,
    replication::{consensus, raft_loop as runtime, replica, transport},
    snapshot::etcd as etcd_snapshot,
    storage::{disk, store, wal},
    testing::mutants,
};

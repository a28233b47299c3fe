//! The engines, the disk and the snapshot formats. This crate knows no request and no peer.
//!
//! | Module | Owns |
//! |---|---|
//! | [`wal`] | The engines of the log (step 2): sled, raft-engine and RocksDB |
//! | [`store`] | The engines of `KvStore` on disk (step 4): sled and RocksDB |
//! | [`replay`] | The way from a stored state to the end of its log |
//! | [`snapshot`] | The snapshot format, and the snapshots and data directories of etcd |
//! | [`etcd_proto`] | The generated messages of etcd |
//! | [`disk`] | Durable files and directories, and free space |
//! | [`linux`] | The system calls that only Linux has |
//! | [`progress`] | Reports of long steps |

// Set here instead of in Cargo.toml, so that tests can use `unwrap` and `expect`.
#![cfg_attr(not(test), warn(clippy::expect_used, clippy::unwrap_used, unreachable_pub))]

#[cfg(test)]
mod child;
pub mod disk;
mod engines;
pub mod etcd_proto;
pub mod linux;
pub mod progress;
pub mod replay;
pub mod snapshot;
pub mod store;
pub mod wal;

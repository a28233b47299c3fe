//! Crash recovery workarounds for sled and RocksDB, shared by the log and the store. Without them, both engines report corruption for
//! states that a kill or power failure can legitimately leave.

#[cfg(feature = "rocksdb")]
pub(crate) mod rocksdb;
pub(crate) mod sled;

//! The commands of an application: keys, history, transactions, watches, leases and locks.

pub(super) mod delete_batches;
pub(super) mod history;
pub(super) mod holder;
mod initial;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod list;
pub(super) mod lock;
pub(super) mod log;
mod missing;
pub(super) mod revert;
pub(super) mod txn;
pub(super) mod watch;

//! Keys and their history.
//!
//! - `key`, `row`, `kv`, `rows`: storage layout and scans
//! - `blocks`, `counts`: key counts
//! - `gaps`: deleted keys that a repeated scan skips
//! - `keyspace`, `txn`: reads at a revision and transaction planning
//! - `gc`: deletion of compacted history

pub(super) mod blocks;
pub(super) mod counts;
pub(super) mod gaps;
pub(super) mod gc;
pub(super) mod key;
pub(super) mod keyspace;
pub(super) mod kv;
pub(super) mod row;
pub(super) mod rows;
pub(super) mod txn;

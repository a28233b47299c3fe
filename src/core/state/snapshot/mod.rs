//! The state as a sequence of records, for snapshots and restores. `metcd_storage::snapshot` defines the file format.

pub(super) mod export;
pub(super) mod import;
pub(super) mod new_cluster;
pub(super) mod tally;
pub(super) mod view;
mod witness;

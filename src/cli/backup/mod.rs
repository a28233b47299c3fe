//! `metcd backup`, `metcd snapshot` and `metcd recover`.

pub(super) mod continuous;
pub(super) mod offline;
pub(super) mod snapshot;
pub(super) mod spool;

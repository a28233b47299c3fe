//! `metcd backup`, `metcd snapshot`, `metcd recover` and the online restore.

pub(super) mod continuous;
mod interrupt;
pub(super) mod offline;
pub(super) mod online;
pub(super) mod snapshot;
pub(super) mod spool;

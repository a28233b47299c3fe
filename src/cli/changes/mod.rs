//! Compares two states of keys, shows the difference, and applies it in guarded transactions.
//!
//! `sync`, `revert`, `diff`, `log`, `import` and each restore share these modules.

pub(super) mod batch;
pub(super) mod compare;
pub(super) mod consent;
pub(super) mod guard;
mod hunks;
pub(super) mod moment;
pub(super) mod show;
pub(super) mod space;
pub(super) mod undo;

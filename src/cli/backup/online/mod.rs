//! The online restore: writes the old values of a key or a prefix to a running cluster, as ordinary transactions of the caller.
//!
//! ```text
//! history, snapshot file or continuous backup → temporary copy ┐
//!                                                              ├→ comparison in key order → transactions
//! the cluster at the start of the command     → temporary copy ┘
//! ```
//!
//! *Invariants*
//! - Both copies are complete before the first write. A corrupted source changes nothing, and a later compaction has no effect.
//! - A first comparison writes nothing. It checks the space, and counts the changes for the confirmation.
//! - The writes are one transaction if the limits of the member allow it.
//! - Each write compares the revision that its key had at the start of the command, so it never overwrites a concurrent write.
//! - A key with a lease on either side is not changed, unless the user asks for it.
//! - The command stores no state. A repeated command finds the restored keys unchanged, and writes the rest.
//!
//! A missing key has no revision to compare. If a client creates and deletes it during the command, it is therefore still restored.

pub(in crate::cli) mod args;
pub(super) mod cluster;
pub(super) mod copy;
pub(in crate::cli) mod history;
pub(in crate::cli) mod no_space;
pub(super) mod plan;
pub(in crate::cli) mod snapshot;
pub(in crate::cli) mod summary;
pub(super) mod write;

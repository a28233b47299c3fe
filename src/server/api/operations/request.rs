//! The description of a request from which its permissions follow.

use metcd_core::replica::LeaderRequest;
use metcd_core::state::command::{Body, KeySpan, Txn};

/// The part of a request that determines the required permissions.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request<'a> {
    /// A command for the Raft log.
    Command(&'a Body),
    /// A request that the leader handles.
    Leader(&'a LeaderRequest),
    /// Reads or long-polls a key.
    Key(&'a [u8]),
    /// Reads or watches a range.
    Range(&'a KeySpan),
    /// Runs a read-only transaction.
    Txn(&'a Txn),
    /// Reads a lease and its keys.
    Lease(u64),
    /// Lists all leases.
    Leases,
    /// Reads the member list or the leader.
    Members,
    /// Reads the hash of the store.
    Hash,
    /// Downloads a snapshot.
    Backup,
    /// Reads the status of this member.
    Status,
    /// Reads the metrics.
    Figures,
    /// Reads or changes the log filter.
    Log,
    /// Store maintenance, such as a change of quotas, or defragmentation, which has no effect in metcd.
    Maintenance,
    /// Reads the caller's identity, or data that all users may read.
    Identity,
    /// Reads one user, with its roles and tokens.
    Account(&'a str),
    /// Reads all users and roles.
    Accounts,
}

//! Feature levels, which let members of two releases form one cluster.
//!
//! *Invariants*
//! - An entry carries the lowest level that its commands need, which never exceeds the cluster's level.
//! - The cluster's level is replicated, is the lowest level that a member advertises, and never decreases. Until the last member is
//!   upgraded, older members can apply every entry and a rollback is possible.
//! - The effect of a command may depend on the cluster's level, but never on the build. A replayed entry therefore keeps its meaning.
//! - Snapshots and data directories have the level of their state. A build rejects levels above its own.
//! - A decision uses the constant of its feature, never a numbered level above [`FIRST`] (`tests/architecture/main.rs`).

use prost::Message;

/// The level of the first release. Each member supports it.
pub const FIRST: u32 = 1;
/// The level of the later builds of release 0.1.0.
pub(crate) const SECOND: u32 = 2;
/// The level of release 0.2.0.
pub const THIRD: u32 = 3;
/// The level of release 0.3.0.
pub const FOURTH: u32 = 4;
/// The level of releases 0.4.0 and 0.5.0.
pub(crate) const FIFTH: u32 = 5;

// ---- stored data
//
// These features change commands, their effects or a stored format. Both branches of each decision stay permanently, because each release
// opens the data and replays the backups of all earlier releases.

/// Users, roles and tokens. Commands carry their caller.
pub const USERS: u32 = SECOND;
/// The options of puts, deletes and transactions that etcd's API needs, such as nested transactions.
pub(crate) const EXTENDED_OPERATIONS: u32 = SECOND;
/// The command that skips revisions.
pub(crate) const REVISION_JUMPS: u32 = SECOND;
/// Changes record their wall-clock time.
pub(crate) const CHANGE_TIMES: u32 = SECOND;
/// The meta record has the message `since_2`.
pub(crate) const EXTENDED_META_RECORD: u32 = SECOND;
/// Session blocks store further kinds of results.
pub(crate) const EXTENDED_SESSION_RESULTS: u32 = SECOND;

/// Users can have a bcrypt hash.
pub const BCRYPT_HASHES: u32 = THIRD;
/// A client certificate identifies a caller, and counts as the credentials of an administrator.
pub(crate) const CLIENT_CERTIFICATES: u32 = THIRD;
/// A token ends with the credentials that created it.
pub(crate) const DERIVED_TOKENS: u32 = THIRD;
/// The idempotency table is divided among users.
pub(crate) const IDEMPOTENCY_SHARES: u32 = THIRD;
/// A retry finds its idempotency record after authentication was disabled.
pub(crate) const RETRIES_AFTER_AUTH_DISABLE: u32 = THIRD;
/// Results below the low-water mark are deleted from their session block.
pub(crate) const TRIMMED_SESSION_BLOCKS: u32 = THIRD;
/// Member records and data directories mark a witness.
pub const WITNESSES: u32 = THIRD;

/// Large values are compressed in commands and revision rows.
pub(crate) const COMPRESSED_VALUES: u32 = FOURTH;
/// A token with a short TTL is renewed after half of it.
pub(crate) const EARLY_TOKEN_RENEWAL: u32 = FOURTH;
/// Quotas per prefix.
pub(crate) const QUOTAS: u32 = FOURTH;
/// Large leases are deleted in steps.
pub const STEPWISE_LEASE_DELETION: u32 = FOURTH;
/// The first failing operation of a transaction decides its error.
pub(crate) const ORDERED_TXN_CHECKS: u32 = FOURTH;
/// The effort of a transaction and the sum of its range deletes are limited.
pub(crate) const TXN_TOTAL_LIMITS: u32 = FOURTH;

/// A client session has one idempotency record.
pub(crate) const CLIENT_SESSIONS: u32 = FIFTH;
/// The counters of lease IDs, and after a restore of token IDs, depend on the cluster ID.
pub const CLUSTER_SPECIFIC_IDS: u32 = FIFTH;
/// The time samples of the history have no gaps.
pub(crate) const COMPLETE_TIME_SAMPLES: u32 = FIFTH;
/// The size of a restored store without history is corrected.
pub(crate) const CORRECTED_STORE_SIZE: u32 = FIFTH;
/// Leases can have a recorded expiry.
pub(crate) const RECORDED_LEASE_EXPIRY: u32 = FIFTH;

// ---- low levels
//
// A member still works at each level: old data opens at its level, and `cluster.feature_level` can pin one.

/// Members can connect to `https` peer URLs.
pub(crate) const TLS_PEERS: u32 = SECOND;
/// A member continues the installation of a snapshot after a crash.
pub const RESUMABLE_INSTALLATION: u32 = FOURTH;
/// The first revision after the restore of a restored cluster does not get ahead of the clock. A late member derives the same revision
/// from the level of the founding.
pub const CLOCK_ALIGNED_RESTORE: u32 = FIFTH;

/// A command needs a higher level than the cluster has. It was not proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "this request needs feature level {needed} and the cluster has {cluster}: upgrade every member (see own_feature_level in GET \
     /status), and remove cluster.feature_level where it is set"
)]
pub struct NotYet {
    /// The required level.
    pub needed: u32,
    /// The cluster's level.
    pub cluster: u32,
}

/// Returns `needed` if the cluster has reached that level.
///
/// # Errors
/// The cluster's level is lower.
pub fn admit(needed: u32, cluster: u32) -> Result<u32, NotYet> {
    if needed > cluster {
        Err(NotYet { needed, cluster })
    } else {
        Ok(needed)
    }
}

/// Returns whether `message` accounts for all of `bytes`. The decoder skips unknown fields, which makes the message shorter than its input.
/// This detects a field that was added without a feature level.
pub(in crate::state) fn is_whole(message: &impl Message, bytes: &[u8]) -> bool {
    message.encoded_len() == bytes.len()
}

/// Decodes a table record. Returns `None` if it is corrupted or has unknown fields.
pub(in crate::state) fn decode_whole<M: Message + Default>(bytes: &[u8]) -> Option<M> {
    M::decode(bytes).ok().filter(|message| is_whole(message, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::log::command::Put;

    #[test]
    fn error_names_the_required_and_the_current_level() {
        assert_eq!(admit(1, 1), Ok(1));
        let failed = admit(2, 1).unwrap_err().to_string();
        assert!(failed.contains("needs feature level 2 and the cluster has 1"), "{failed}");
    }

    #[test]
    fn unknown_fields_are_rejected() {
        let known = Put {
            key: "k".into(),
            ..Put::default()
        };
        let mut bytes = known.encode_to_vec();
        assert_eq!(decode_whole(&bytes), Some(known));
        prost::encoding::uint64::encode(99, &7, &mut bytes);
        assert!(Put::decode(&bytes[..]).is_ok());
        assert_eq!(decode_whole::<Put>(&bytes), None);
    }
}

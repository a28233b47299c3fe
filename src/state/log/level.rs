//! Feature levels, which let members of two releases form one cluster.
//!
//! *Invariants*
//! - An entry carries the lowest level that its commands need, which never exceeds the cluster's level.
//! - The cluster's level is replicated, is the lowest level that a member advertises, and never decreases. Until the last member is
//!   upgraded, older members can apply every entry and a rollback is possible.
//! - The effect of a command may depend on the cluster's level, but never on the build. A replayed entry therefore keeps its meaning.
//! - Snapshots and data directories have the level of their state. A build rejects levels above its own.

use prost::Message;

/// The level of the first release.
pub const FIRST: u32 = 1;
/// Adds authentication, peer TLS and the commands of the etcd API.
pub const SECOND: u32 = 2;

/// Adds derived tokens, per-user shares of the idempotency table, bcrypt hashes, client certificates, witnesses and trimmed session
/// blocks.
pub const THIRD: u32 = 3;

/// The level of release 0.3.0. A new cluster starts at the level of its initial members. Large leases are deleted in steps, large
/// values are compressed, and transactions have further limits.
pub const FOURTH: u32 = 4;

/// The level of release 0.4.0. Lease IDs depend on the cluster ID, leases can have a recorded expiry, and a client session has
/// one idempotency record.
pub const FIFTH: u32 = 5;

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

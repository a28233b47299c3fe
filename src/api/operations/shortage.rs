//! The field `shortage` of `quota_exceeded` and of the status.
//!
//! A restore must not pass on the advice to compact the history, so it needs the cause alone. The released error types carry only a
//! message. It is therefore divided here, in the build that wrote it, and clients do not depend on its wording.

use serde::Serialize;

use crate::replication::raft_loop::{FREE_PREFIX, RAISE_QUOTA};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Limit {
    PrefixQuota,
    Store,
    Memory,
    Disk,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Shortage {
    limit: Limit,
    /// The message without its advice.
    cause: String,
    /// An instruction that deletes nothing.
    remedy: String,
}

impl Shortage {
    /// Divides the message of a rejection for lack of space.
    pub(crate) fn of(message: &str) -> Option<Shortage> {
        let shortage = |limit, cause: &str, remedy: &str| Shortage {
            limit,
            cause: cause.to_owned(),
            remedy: remedy.to_owned(),
        };
        // Only this message contains text of a user.
        if let Some(rest) = message.strip_suffix(FREE_PREFIX) {
            let (cause, command) = rest.rsplit_once(&format!(": {RAISE_QUOTA}"))?;
            return Some(shortage(Limit::PrefixQuota, cause, &format!("{RAISE_QUOTA}{command}")));
        }
        let (cause, advice) = message.split_once(": ")?;
        if cause.contains("memory") {
            return Some(shortage(Limit::Memory, cause, "add memory"));
        }
        if cause.contains("limits.max_store_bytes") {
            let remedy = "restart each member with a higher limits.max_store_bytes";
            return Some(shortage(Limit::Store, cause, remedy));
        }
        if cause.contains("limits.min_free_disk") {
            // If the disk is smaller than the setting, the advice names only the setting.
            let remedy = match advice.contains("limits.min_free_disk") {
                true => advice,
                false => "free disk space or enlarge the disk",
            };
            return Some(shortage(Limit::Disk, cause, remedy));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::operations::RequestError;

    /// The tests of the command line provoke the other limits.
    #[test]
    fn a_lack_of_memory_has_a_remedy_without_a_compaction() {
        let error = RequestError::of_memory("the deletion: delete fewer keys: or run `metcd compact 7`");
        let RequestError::PrefixQuotaExceeded(message) = error else {
            panic!("{error:?}")
        };
        let Shortage { limit, cause, remedy } = Shortage::of(&message).unwrap();
        assert_eq!((limit, remedy.as_str()), (Limit::Memory, "add memory"));
        assert!(cause.ends_with("the deletion"), "{cause}");
    }
}

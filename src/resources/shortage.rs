//! The rejections for lack of memory or disk space, with their messages.

use serde_json::{Value, json};

const DELETE_KEYS: &str = "delete keys and compact the history with `metcd compact --all`";
const FREE_ON_DISK: &str = "bytes are free on this member's disk and limits.min_free_disk is";
const RAISE_QUOTA: &str = "raise the quota with `metcd quota set";
pub(super) const SHRINK_STORE: &str =
    "find the largest prefixes with `metcd du`, then delete keys and compact the history with `metcd compact --all`";
const NO_MEMORY: &str = "this member has too little free memory for";
const IN_BATCHES: &str = "delete fewer keys at once (`metcd del --prefix P --batches`)";

/// The cause of a 507. Each message is a cause, a colon and advice. The command line of 0.6.0 looks for `compact` in that advice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shortage {
    #[error("{cause}: {RAISE_QUOTA} {arguments}`, or {DELETE_KEYS}")]
    Prefix { cause: String, arguments: String },
    #[error("the store holds {0} bytes and limits.max_store_bytes is {1}: raise the limit, or {SHRINK_STORE}")]
    Store(u64, u64),
    #[error("the store has filled this member's {0} MiB of memory before it reached limits.max_store_bytes: {SHRINK_STORE}, or add memory")]
    StoreInMemory(u64),
    #[error("{NO_MEMORY} the sorted or filtered list or transaction: select a smaller range, or use a plain list")]
    List,
    #[error("{NO_MEMORY} the keys that the transaction selects: set a lower limit, narrow the range, or add memory")]
    Selection,
    #[error("{NO_MEMORY} the deletion: {IN_BATCHES}, or add memory")]
    Deletion,
    #[error(
        "{NO_MEMORY} the deletion, because deleted keys need memory until their compaction: {IN_BATCHES}. If that also fails, add memory, \
         or discard all history with `metcd compact {0}`"
    )]
    DeletionInMemory(u64),
    #[error("{0} {FREE_ON_DISK} {1}: {DELETE_KEYS}, or free disk space to resume writes")]
    Disk(u64, u64),
    /// Only RocksDB frees space without a copy of the remaining keys.
    #[error("{0} {FREE_ON_DISK} {1}: {DELETE_KEYS} until the rest fits into the free space, or free disk space to resume writes")]
    DiskForCopy(u64, u64),
    #[error("{0} {FREE_ON_DISK} {1}, but the disk size is only {2}: lower or unset limits.min_free_disk")]
    DiskSize(u64, u64, u64),
}

impl Shortage {
    /// Returns the case that writes this message. The public error types cannot change, and carry only the message.
    pub(crate) fn read(message: &str) -> Option<Shortage> {
        // Only this message contains text of a user.
        if let Some(rest) = message.strip_suffix(&format!("`, or {DELETE_KEYS}")) {
            let (cause, arguments) = rest.rsplit_once(&format!(": {RAISE_QUOTA} "))?;
            let (cause, arguments) = (cause.into(), arguments.into());
            return Some(Self::Prefix { cause, arguments });
        }
        let mut numbers = message.split([' ', ':', ',', '`']).filter_map(|word| word.parse().ok());
        let [a, b, c] = [(); 3].map(|()| numbers.next().unwrap_or(0));
        let of_store = [Self::Store(a, b), Self::StoreInMemory(a)].into_iter();
        let of_disk = [Self::Disk(a, b), Self::DiskForCopy(a, b), Self::DiskSize(a, b, c)];
        let of_request = [Self::List, Self::Selection, Self::Deletion, Self::DeletionInMemory(a)];
        of_store.chain(of_disk).chain(of_request).find(|case| case.to_string() == message)
    }

    /// Returns whether only this request exceeds the free memory, so that others still succeed.
    pub(crate) fn is_of_request(&self) -> bool {
        matches!(self, Self::List | Self::Selection | Self::Deletion | Self::DeletionInMemory(_))
    }

    /// Returns the field `shortage` of an error or the status. Its remedy deletes nothing, because a restore needs the history.
    pub(crate) fn field(&self) -> Value {
        let message = self.to_string();
        let (cause, advice) = message.split_once(": ").unwrap_or_default();
        let (limit, cause, remedy) = match self {
            Self::Prefix { cause, arguments } => ("prefix_quota", &cause[..], &format!("{RAISE_QUOTA} {arguments}`")[..]),
            Self::Store(..) => ("store", cause, "restart each member with a higher limits.max_store_bytes"),
            Self::Disk(..) | Self::DiskForCopy(..) => ("disk", cause, "free disk space or enlarge the disk"),
            Self::DiskSize(..) => ("disk", cause, advice),
            Self::StoreInMemory(_) | Self::List | Self::Selection | Self::Deletion | Self::DeletionInMemory(_) => {
                ("memory", cause, "add memory")
            }
        };
        json!({"limit": limit, "cause": cause, "remedy": remedy})
    }
}

#[cfg(test)]
mod tests {
    use super::Shortage::*;
    use super::*;

    #[test]
    fn each_case_is_read_from_its_message() {
        let prefix = |text: &str| Prefix {
            cause: format!("the prefix `{text}` would exceed its quota of 1B"),
            arguments: format!("'{text}' 2B"),
        };
        for (case, limit, is_of_request) in [
            (prefix("a"), "prefix_quota", false),
            (prefix(&Deletion.to_string()), "prefix_quota", false),
            (prefix(": raise the quota with memory"), "prefix_quota", false),
            (Store(7, 5), "store", false),
            (StoreInMemory(192), "memory", false),
            (List, "memory", true),
            (Selection, "memory", true),
            (Deletion, "memory", true),
            (DeletionInMemory(9), "memory", true),
            (Disk(0, u64::MAX), "disk", false),
            (DiskForCopy(1, 2), "disk", false),
            (DiskSize(1, 3, 2), "disk", false),
        ] {
            let (message, field) = (case.to_string(), case.field());
            assert_eq!(Shortage::read(&message).as_ref(), Some(&case));
            let text = |name: &str| field[name].as_str().unwrap();
            assert_eq!((text("limit"), case.is_of_request()), (limit, is_of_request), "{message}");
            assert!(message.starts_with(&format!("{}: ", text("cause"))), "{field}");
            assert!(!text("remedy").contains("compact"), "{field}");
        }
    }

    #[test]
    fn other_text_is_no_shortage() {
        for text in ["", "no memory: add memory", "the store holds 7 bytes", DELETE_KEYS] {
            assert_eq!(Shortage::read(text), None);
        }
    }
}

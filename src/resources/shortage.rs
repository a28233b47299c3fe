//! The rejections for lack of memory or disk space, with their messages.

use serde::Serialize;

const FREE_PREFIX: &str = ", or delete keys and compact the history with `metcd compact --all`";
const RAISE_QUOTA: &str = "raise the quota with `metcd quota set";
pub(super) const FREE_STORE: &str =
    "find the largest prefixes with `metcd du`, then delete keys and compact the history with `metcd compact --all`";
const NO_MEMORY: &str = "this member has too little free memory for";
const IN_BATCHES: &str = "delete fewer keys at once (`metcd del --prefix P --batches`)";

/// The cause of a 507. Each message is a cause, a colon and advice. The command line of 0.6.0 looks for `compact` in that advice.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Shortage {
    #[error("{cause}: {RAISE_QUOTA} {arguments}`{FREE_PREFIX}")]
    Prefix { cause: String, arguments: String },
    #[error("the store holds {0} bytes and limits.max_store_bytes is {1}: raise the limit, or {FREE_STORE}")]
    Store(u64, u64),
    #[error("the store has filled this member's {0} MiB of memory before it reached limits.max_store_bytes: {FREE_STORE}, or add memory")]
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
    /// Only RocksDB frees space without a copy of the remaining keys.
    #[error(
        "{free} bytes are free on this member's disk and limits.min_free_disk is {min_free}: delete keys and compact the history with \
         `metcd compact --all`{}, or free disk space to resume writes",
        if *.needs_copy { " until the rest fits into the free space" } else { "" }
    )]
    Disk { free: u64, min_free: u64, needs_copy: bool },
    #[error(
        "{0} bytes are free on this member's disk and limits.min_free_disk is {1}, but the disk size is only {2}: lower or unset \
         limits.min_free_disk"
    )]
    DiskSize(u64, u64, u64),
}

/// The field `shortage` of an error and of the status. A restore must not pass on the advice to compact, so the remedy deletes nothing.
#[derive(Debug, Serialize)]
pub(crate) struct ShortageField {
    limit: &'static str,
    cause: String,
    remedy: String,
}

impl Shortage {
    /// Recovers a shortage from a released error type, which carries only its message. The result is the case that writes the same text.
    pub(crate) fn read(message: &str) -> Option<Shortage> {
        use Shortage::{Deletion, DeletionInMemory, Disk, DiskSize, List, Prefix, Selection, Store, StoreInMemory};
        // Only this message contains text of a user.
        if let Some(rest) = message.strip_suffix(FREE_PREFIX) {
            let (cause, arguments) = rest.strip_suffix('`')?.rsplit_once(&format!(": {RAISE_QUOTA} "))?;
            let (cause, arguments) = (cause.into(), arguments.into());
            return Some(Prefix { cause, arguments });
        }
        let mut numbers = message.split([' ', ':', ',', '`']).filter_map(|word| word.parse().ok());
        let [a, b, c] = [(); 3].map(|()| numbers.next().unwrap_or(0));
        let disks = [false, true].map(|needs_copy| Disk {
            free: a,
            min_free: b,
            needs_copy,
        });
        let others = [
            Store(a, b),
            StoreInMemory(a),
            List,
            Selection,
            Deletion,
            DeletionInMemory(a),
            DiskSize(a, b, c),
        ];
        others.into_iter().chain(disks).find(|case| case.to_string() == message)
    }

    /// Returns whether only this request exceeds the free memory, so that others still succeed.
    pub(crate) fn is_of_request(&self) -> bool {
        matches!(self, Self::List | Self::Selection | Self::Deletion | Self::DeletionInMemory(_))
    }

    pub(crate) fn field(&self) -> ShortageField {
        let message = self.to_string();
        let (cause, advice) = message.split_once(": ").unwrap_or_default();
        let (limit, cause, remedy) = match self {
            Self::Prefix { cause, arguments } => ("prefix_quota", &cause[..], &format!("{RAISE_QUOTA} {arguments}`")[..]),
            Self::Store(..) => ("store", cause, "restart each member with a higher limits.max_store_bytes"),
            Self::Disk { .. } => ("disk", cause, "free disk space or enlarge the disk"),
            Self::DiskSize(..) => ("disk", cause, advice),
            Self::StoreInMemory(_) | Self::List | Self::Selection | Self::Deletion | Self::DeletionInMemory(_) => {
                ("memory", cause, "add memory")
            }
        };
        let (cause, remedy) = (cause.into(), remedy.into());
        ShortageField { limit, cause, remedy }
    }
}

#[cfg(test)]
mod tests {
    use super::Shortage::*;
    use super::*;

    #[test]
    fn each_case_is_read_from_its_message() {
        let disk = |needs_copy| Disk {
            free: 0,
            min_free: u64::MAX,
            needs_copy,
        };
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
            (disk(false), "disk", false),
            (disk(true), "disk", false),
            (DiskSize(1, 3, 2), "disk", false),
        ] {
            let (message, field) = (case.to_string(), case.field());
            assert_eq!(Shortage::read(&message).as_ref(), Some(&case));
            assert_eq!((field.limit, case.is_of_request()), (limit, is_of_request), "{message}");
            assert!(
                message.starts_with(&format!("{}: ", field.cause)) && !field.remedy.contains("compact"),
                "{field:?}"
            );
        }
    }

    #[test]
    fn other_text_is_no_shortage() {
        for text in ["", "no memory: add memory", "the store holds 7 bytes", FREE_PREFIX] {
            assert_eq!(Shortage::read(text), None);
        }
    }
}

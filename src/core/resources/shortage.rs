//! The rejections and warnings for lack of memory or disk space.
//!
//! Responses contain these values beside their messages. The command line writes the messages again with its own [`Commands`], so a variant
//! or field keeps its name and meaning.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::disk::TOO_SMALL;

/// The variable parts of the commands that a message advises.
#[derive(Debug, Clone, Copy)]
pub struct Commands<'a> {
    /// The program with the flags that select the cluster.
    pub metcd: &'a str,
    /// The arguments that select the keys of a rejected deletion.
    pub deleted: &'a str,
}

impl Commands<'_> {
    /// The commands in the messages of a member.
    pub const PLAIN: Commands<'static> = Commands {
        metcd: "metcd",
        deleted: "--prefix P",
    };

    fn delete_keys(self) -> String {
        format!("delete keys and compact the history with `{} compact --all`", self.metcd)
    }

    /// Returns two steps between two texts.
    fn shrink_store(self, before: &str, after: &str) -> Vec<String> {
        let find = format!("{before}find the largest prefixes with `{} du`,", self.metcd);
        vec![find, format!("then {}{after}", self.delete_keys())]
    }
}

/// The cause of a 507.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Shortage {
    /// The quota of a prefix. The `arguments` of `metcd quota set` raise it.
    Prefix { cause: String, arguments: String },
    /// `limits.max_store_bytes`.
    Store { bytes: u64, max_bytes: u64 },
    /// The store has filled the memory.
    StoreInMemory { mebibytes: u64 },
    /// The memory for a sorted or filtered list.
    List,
    /// The memory for one revision of the history.
    History,
    /// The memory for a list of leases, or for the keys of one.
    Leases,
    /// The memory for the keys that a transaction selects.
    Selection,
    /// The memory for a deletion.
    Deletion,
    /// The memory for a deletion in a store that keeps the deleted keys in memory.
    DeletionInMemory { revision: u64 },
    /// `limits.min_free_disk`.
    Disk { free: u64, min_free: u64 },
    /// The same, for a store that frees space only with a copy of the remaining keys.
    DiskForCopy { free: u64, min_free: u64 },
    /// `limits.min_free_disk` exceeds the disk.
    DiskSize { free: u64, min_free: u64, total: u64 },
}

impl Shortage {
    /// Returns whether only this request exceeds the free memory, so that others still succeed.
    pub fn is_of_request(&self) -> bool {
        matches!(
            self,
            Self::List | Self::History | Self::Leases | Self::Selection | Self::Deletion | Self::DeletionInMemory { .. }
        )
    }

    /// Returns whether the member rejects all writes that need space.
    pub fn stops_writes(&self) -> bool {
        !self.is_of_request() && !matches!(self, Self::Prefix { .. })
    }

    pub fn limit(&self) -> &'static str {
        match self {
            Self::Prefix { .. } => "prefix_quota",
            Self::Store { .. } => "store",
            Self::Disk { .. } | Self::DiskForCopy { .. } | Self::DiskSize { .. } => "disk",
            Self::StoreInMemory { .. }
            | Self::List
            | Self::History
            | Self::Leases
            | Self::Selection
            | Self::Deletion
            | Self::DeletionInMemory { .. } => "memory",
        }
    }

    pub fn cause(&self) -> String {
        const NO_MEMORY: &str = "this member has too little free memory for";
        const FREE: &str = "bytes are free on this member's disk and limits.min_free_disk is";
        match self {
            Self::Prefix { cause, .. } => cause.clone(),
            Self::Store { bytes, max_bytes } => format!("the store holds {bytes} bytes and limits.max_store_bytes is {max_bytes}"),
            Self::StoreInMemory { mebibytes } => {
                format!("the store has filled this member's {mebibytes} MiB of memory before it reached limits.max_store_bytes")
            }
            Self::List => format!("{NO_MEMORY} the sorted or filtered list or transaction"),
            Self::History => format!("{NO_MEMORY} the changes of one revision"),
            Self::Leases => format!("{NO_MEMORY} the list of leases or of their keys"),
            Self::Selection => format!("{NO_MEMORY} the keys that the transaction selects"),
            Self::Deletion => format!("{NO_MEMORY} the deletion"),
            Self::DeletionInMemory { .. } => format!("{NO_MEMORY} the deletion, because deleted keys need memory until their compaction"),
            Self::Disk { free, min_free } | Self::DiskForCopy { free, min_free } => format!("{free} {FREE} {min_free}"),
            Self::DiskSize { free, min_free, total } => format!("{free} {FREE} {min_free}, but the disk size is only {total}"),
        }
    }

    /// Returns all remedies, in one step for each command.
    pub fn advice(&self, commands: Commands<'_>) -> Vec<String> {
        let (Commands { metcd, deleted }, delete_keys) = (commands, commands.delete_keys());
        let in_batches = format!("delete fewer keys at once (`{metcd} del {deleted} --batches`)");
        match self {
            Self::Prefix { .. } => vec![format!("{},", self.remedy(commands)), format!("or {delete_keys}")],
            Self::Store { .. } => commands.shrink_store("raise the limit, or ", ""),
            Self::StoreInMemory { .. } => commands.shrink_store("", ", or add memory"),
            Self::List => vec!["select a smaller range, or use a plain list".to_owned()],
            Self::History => vec!["select a smaller range, or add memory".to_owned()],
            Self::Leases => vec!["list the keys instead, which name their leases, or add memory".to_owned()],
            Self::Selection => vec!["set a lower limit, narrow the range, or add memory".to_owned()],
            Self::Deletion => vec![format!("{in_batches}, or add memory")],
            Self::DeletionInMemory { revision } => vec![
                format!("{in_batches}."),
                format!("If that also fails, add memory, or discard all history with `{metcd} compact {revision}`"),
            ],
            Self::Disk { .. } => vec![format!("{delete_keys}, or free disk space to resume writes")],
            Self::DiskForCopy { .. } => {
                vec![format!(
                    "{delete_keys} until the rest fits into the free space, or free disk space to resume writes"
                )]
            }
            Self::DiskSize { .. } => vec![self.remedy(commands)],
        }
    }

    /// Returns a remedy that deletes nothing, because a restore needs the history.
    pub fn remedy(&self, commands: Commands<'_>) -> String {
        let remedy = match self {
            Self::Prefix { arguments, .. } => return format!("raise the quota with `{} quota set {arguments}`", commands.metcd),
            Self::Store { .. } => "restart each member with a higher limits.max_store_bytes",
            Self::Disk { .. } | Self::DiskForCopy { .. } => "free disk space or enlarge the disk",
            Self::DiskSize { .. } => "lower or unset limits.min_free_disk",
            Self::StoreInMemory { .. }
            | Self::List
            | Self::History
            | Self::Leases
            | Self::Selection
            | Self::Deletion
            | Self::DeletionInMemory { .. } => "add memory",
        };
        remedy.to_owned()
    }
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.cause(), self.advice(Commands::PLAIN).join(" "))
    }
}

/// A store that will soon reject writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
pub struct NearlyFull {
    pub(super) percent: u64,
    /// The memory of the member, if it is the limit.
    pub(super) mebibytes: Option<u64>,
}

impl NearlyFull {
    /// Returns the steps of the message, which begins with `intro`.
    pub(crate) fn message(self, intro: &str, commands: Commands<'_>) -> Vec<String> {
        let cause = format!("{intro}the store is nearly full, it uses {} % of", self.percent);
        match self.mebibytes {
            None => commands.shrink_store(&format!("{cause} limits.max_store_bytes: raise the limit, or "), ""),
            Some(mebibytes) => {
                let cause = format!("{cause} its space in this member's {mebibytes} MiB of memory: ");
                commands.shrink_store(&cause, ", or add memory")
            }
        }
    }
}

/// A warning about the store of a member.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum StoreWarning {
    FailedRead { reason: String },
    SmallDisk { nearly_full: Option<NearlyFull> },
    NearlyFull(NearlyFull),
}

impl StoreWarning {
    /// Returns the message, in one step for each command.
    pub fn message(&self, commands: Commands<'_>) -> Vec<String> {
        match self {
            Self::FailedRead { reason } => vec![reason.clone()],
            Self::SmallDisk { nearly_full: None } => vec![TOO_SMALL.to_owned()],
            Self::SmallDisk { nearly_full: Some(full) } => [vec![format!("{TOO_SMALL}.")], full.message("Also, ", commands)].concat(),
            Self::NearlyFull(full) => full.message("", commands),
        }
    }
}

impl fmt::Display for StoreWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message(Commands::PLAIN).join(" "))
    }
}

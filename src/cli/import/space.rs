//! Predicts whether writes fit into `limits.max_store_bytes` and the quotas, by the rules of `state::read::quota`, and into the
//! memory and the disk.
//!
//! An unknown limit or usage never rejects a write. A user sees only the quotas of readable prefixes, and the need for memory and
//! disk space is a lower bound. The writer must therefore still expect `quota_exceeded`.

use std::collections::BTreeMap;

use super::batch::Batch;
use crate::api::http::ops::responses::Status;
use crate::cli::admin::du;
use crate::cli::client::Session;
use crate::cli::io::output::{argument, size, warn};
use crate::client::ClientError;
use crate::config::units::format_size;
use crate::state::compression::min_stored_len;
use crate::state::usage::{UsageQuery, child_len};
use crate::v1::usage::Usage;

/// Counted for each version, in addition to its key and value.
const VERSION_BYTES: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scope {
    Store,
    Prefix,
    EachChild,
}

struct Limit {
    scope: Scope,
    prefix: Vec<u8>,
    max_bytes: u64,
    /// For a quota per child, the usage of the largest child.
    used_bytes: u64,
    /// By [`Limit::counter_of`].
    growth: BTreeMap<Vec<u8>, Growth>,
}

#[derive(Debug, Default)]
struct Growth {
    /// Includes all deletions, because each adds a version.
    total_bytes: u64,
    /// The total after the last put. A limit rejects no deletion.
    needed_bytes: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Used {
    bytes: u64,
    /// The part that remains after a compaction.
    live_bytes: u64,
}

/// The limits that the writes would exceed.
pub(in crate::cli) struct Shortage {
    pub(in crate::cli) cause: String,
    /// An instruction that deletes nothing.
    pub(in crate::cli) remedy: String,
    /// False if the writes are known not to fit after a compaction either, or if the disk is the limit.
    pub(in crate::cli) can_compaction_help: bool,
}

impl Shortage {
    /// Recognizes a rejected write, and drops the server's advice to compact the history.
    pub(in crate::cli) fn of_error(error: &ClientError) -> Option<Shortage> {
        let problem = error.problem()?;
        if problem.code != "quota_exceeded" {
            return None;
        }
        Some(Shortage::of_rejection(&problem.detail))
    }

    fn of_rejection(detail: &str) -> Shortage {
        // Each release puts its advice after the last colon. The advice for `limits.min_free_disk` is harmless.
        let (cause, advice) = detail.rsplit_once(": ").unwrap_or((detail, "add space"));
        let can_compaction_help = advice.contains("compact");
        let remedy = match can_compaction_help {
            true if advice.contains("add memory") => "add memory",
            true if advice.contains("enlarge the disk") => "enlarge the disk",
            true => "add space or raise the limit (for a prefix, with metcd quota set)",
            false => advice,
        };
        Shortage {
            cause: format!("{cause} (quota_exceeded)"),
            remedy: remedy.to_owned(),
            can_compaction_help,
        }
    }

    fn and(self, other: Shortage) -> Shortage {
        Shortage {
            cause: format!("{}; {}", self.cause, other.cause),
            remedy: format!("{}, {}", self.remedy, other.remedy),
            can_compaction_help: self.can_compaction_help && other.can_compaction_help,
        }
    }
}

/// The limits of a cluster, and the space that the planned writes need.
#[derive(Default)]
pub(in crate::cli) struct Space {
    limits: Vec<Limit>,
    /// The reason why the member already rejects puts.
    rejection: Option<String>,
    has_puts: bool,
    free_memory_bytes: Option<u64>,
    free_disk_bytes: Option<u64>,
    /// The size of the puts after compression.
    stored_bytes: u64,
}

impl Space {
    pub(in crate::cli) async fn read(session: &Session) -> Space {
        let mut space = Space::default();
        match session.client.quotas().await {
            Ok(listed) => space.limits.extend(listed.quotas.iter().map(|quota| Limit {
                scope: if quota.per_child { Scope::EachChild } else { Scope::Prefix },
                prefix: quota.name.bytes(),
                max_bytes: quota.max_bytes,
                used_bytes: quota.bytes,
                growth: BTreeMap::new(),
            })),
            // A release without quotas.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => {}
            Err(error) => warn(&format!("warning: the quotas are not checked: {error}")),
        }
        // The status is local, so it follows a linearizable read. Otherwise it could lack a compaction.
        let status = session.client.status().await.map_err(|error| error.to_string());
        match status.and_then(|status| serde_json::from_value::<Status>(status).map_err(|error| error.to_string())) {
            Ok(status) => {
                space.free_memory_bytes = status.free_memory_bytes;
                space.free_disk_bytes = status.free_disk_bytes;
                let max_bytes = status.store.max_bytes.unwrap_or(0);
                // The limit of the store has a more precise remedy.
                if max_bytes == 0 || status.store.bytes < max_bytes {
                    space.rejection = status.writes_refused;
                }
                if max_bytes > 0 {
                    space.limits.push(Limit {
                        scope: Scope::Store,
                        prefix: Vec::new(),
                        max_bytes,
                        used_bytes: status.store.bytes,
                        growth: BTreeMap::new(),
                    });
                }
            }
            Err(error) => warn(&format!("warning: limits.max_store_bytes is not checked: {error}")),
        }
        space
    }

    /// Adds a transaction. The server checks its puts before its deletions count.
    pub(in crate::cli) fn add_batch<T>(&mut self, batch: &Batch<T>) {
        let (puts, deletions): (Vec<_>, Vec<_>) = batch.writes().iter().partition(|write| write.change.value().is_some());
        for write in puts.into_iter().chain(deletions) {
            self.add(&write.key, write.change.value().map(|value| &value[..]));
        }
    }

    /// Adds a put, or without a value, a deletion.
    pub(in crate::cli) fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.has_puts |= value.is_some();
        self.stored_bytes += value.map_or(0, |value| (key.len() + min_stored_len(value)) as u64 + VERSION_BYTES);
        for limit in self.limits.iter_mut().filter(|limit| key.starts_with(&limit.prefix)) {
            let counter = limit.counter_of(key).to_vec();
            let growth = limit.growth.entry(counter).or_default();
            growth.total_bytes += (key.len() + value.unwrap_or_default().len()) as u64 + VERSION_BYTES;
            if value.is_some() {
                growth.needed_bytes = growth.total_bytes;
            }
        }
    }

    /// Like `metcd put`, a single write can take the store beyond its limit.
    pub(in crate::cli) fn add_only_put(&mut self, key: &[u8], value: &[u8]) {
        self.add(key, Some(value));
        self.stored_bytes = 0;
        for limit in &mut self.limits {
            if limit.scope == Scope::Store && limit.used_bytes < limit.max_bytes {
                limit.growth.values_mut().for_each(|growth| growth.needed_bytes = 0);
            }
        }
    }

    /// Returns the limits that prevent the writes. Without one, warns of the limits that will reject later puts.
    pub(in crate::cli) async fn shortage(&self, session: &Session) -> Option<Shortage> {
        let mut found = Vec::new();
        for limit in &self.limits {
            found.extend(self.shortage_of(limit, session).await);
        }
        if self.has_puts {
            found.extend(self.rejection.as_deref().map(Shortage::of_rejection));
        }
        if self.rejection.is_none() {
            let of_memory = self.shortage_of_machine(self.free_memory_bytes, "memory", "add memory");
            found.extend(of_memory.map(|shortage| Shortage {
                can_compaction_help: true,
                ..shortage
            }));
            found.extend(self.shortage_of_machine(self.free_disk_bytes, "disk space", "free disk space or enlarge the disk"));
        }
        if found.is_empty() {
            self.limits.iter().for_each(Limit::warn_if_filled);
        }
        found.into_iter().reduce(Shortage::and)
    }

    fn shortage_of_machine(&self, free_bytes: Option<u64>, resource: &str, remedy: &str) -> Option<Shortage> {
        let free_bytes = free_bytes.filter(|free_bytes| *free_bytes < self.stored_bytes)?;
        Some(Shortage {
            cause: format!(
                "the writes need at least {} of {resource}, and the member has {} for them (quota_exceeded)",
                size(self.stored_bytes),
                size(free_bytes)
            ),
            remedy: remedy.to_owned(),
            can_compaction_help: false,
        })
    }

    async fn shortage_of(&self, limit: &Limit, session: &Session) -> Option<Shortage> {
        let mut suspects = Vec::from_iter(&limit.growth);
        suspects.retain(|(counter, growth)| !limit.admits(limit.used_bytes, growth) && !self.is_exempt(limit, counter));
        // The usage costs a scan.
        if suspects.is_empty() {
            return None;
        }
        let usage = limit.usage(session).await;
        let used = |counter: &[u8]| usage.get(counter).copied().unwrap_or_default();
        suspects.retain(|(counter, growth)| !limit.admits(used(counter).bytes, growth));
        // The new limit leaves other clients the free space that they have now, and at least a tenth of the old limit.
        let new_limit =
            |counter: &[u8], growth: &Growth| limit.max_bytes.max(used(counter).bytes + limit.max_bytes / 10) + growth.total_bytes;
        let (counter, growth) = suspects.iter().max_by_key(|(counter, growth)| new_limit(counter, growth))?;
        Some(Shortage {
            cause: limit.cause(counter, used(counter).bytes, growth),
            remedy: limit.remedy(new_limit(counter, growth), &session.flags),
            can_compaction_help: suspects
                .iter()
                .all(|(counter, growth)| limit.admits(used(counter).live_bytes, growth)),
        })
    }

    /// The quota of a child replaces the quota per child.
    fn is_exempt(&self, limit: &Limit, counter: &[u8]) -> bool {
        counter != limit.prefix && self.limits.iter().any(|own| own.scope == Scope::Prefix && own.prefix == counter)
    }
}

impl Limit {
    /// Returns the prefix of the keys that share the limit with this key. The keys outside of all children share one limit too.
    fn counter_of<'a>(&'a self, key: &'a [u8]) -> &'a [u8] {
        if self.scope == Scope::EachChild
            && let Some(len) = child_len(key, self.prefix.len(), b"/")
        {
            return &key[..len];
        }
        &self.prefix
    }

    fn admits(&self, used_bytes: u64, growth: &Growth) -> bool {
        if growth.needed_bytes == 0 {
            return true;
        }
        match self.scope {
            // A store at its limit rejects the puts of all clients.
            Scope::Store => used_bytes + growth.needed_bytes < self.max_bytes,
            Scope::Prefix | Scope::EachChild => used_bytes + growth.needed_bytes <= self.max_bytes,
        }
    }

    fn warn_if_filled(&self) {
        let name = match self.scope {
            Scope::Store => "limits.max_store_bytes".to_owned(),
            Scope::Prefix => format!("the quota of {}", argument(&self.prefix)),
            // `used_bytes` can belong to another child.
            Scope::EachChild => return,
        };
        if self
            .growth
            .values()
            .any(|growth| self.used_bytes + growth.total_bytes >= self.max_bytes)
        {
            warn(&format!(
                "warning: after these changes, {name} rejects puts until it is raised or the history expires"
            ));
        }
    }

    /// Returns a lower bound of the usage of each counter.
    async fn usage(&self, session: &Session) -> BTreeMap<Vec<u8>, Used> {
        let query = UsageQuery {
            prefix: self.prefix.clone(),
            depth: usize::from(self.scope == Scope::EachChild),
            limit: UsageQuery::MAX_LIMIT as usize,
            ..Usage::overview()
        };
        let scanned = du::of_cluster(session, &query).await;
        if self.scope != Scope::EachChild {
            let used = Used {
                bytes: self.used_bytes,
                // The user of one prefix cannot scan the store.
                live_bytes: scanned.map_or(0, |usage| usage.total.live_bytes),
            };
            return BTreeMap::from([(self.prefix.clone(), used)]);
        }
        let scanned = scanned.inspect_err(|error| warn(&format!("warning: a quota per child is not checked: {error}")));
        let mut counters = BTreeMap::<Vec<u8>, Used>::new();
        for entry in scanned.iter().flat_map(|usage| &usage.entries) {
            let used = counters.entry(self.counter_of(&entry.name.bytes()).to_vec()).or_default();
            used.bytes += entry.amount.bytes();
            used.live_bytes += entry.amount.live_bytes;
        }
        counters
    }

    fn cause(&self, counter: &[u8], used_bytes: u64, growth: &Growth) -> String {
        let max = format_size(self.max_bytes);
        let event = match self.scope {
            Scope::Store => format!("the store would reach limits.max_store_bytes of {max}"),
            Scope::Prefix | Scope::EachChild => format!("the prefix {} would exceed its quota of {max}", argument(counter)),
        };
        format!(
            "{event} (quota_exceeded): its keys and history use {}, and the writes add {}",
            size(used_bytes),
            size(growth.needed_bytes)
        )
    }

    fn remedy(&self, bytes: u64, flags: &str) -> String {
        let unit = if bytes < 10 << 20 { 1 << 10 } else { 1 << 20 };
        let max = format_size((bytes + 1).next_multiple_of(unit));
        let scope = match self.scope {
            Scope::Store => return format!("restart each member with limits.max_store_bytes of {max} if its memory and disk suffice"),
            Scope::Prefix => "",
            Scope::EachChild => " --per-child",
        };
        let separator = if self.prefix.starts_with(b"-") { " --" } else { "" };
        let prefix = argument(&self.prefix);
        format!("run `metcd{flags} quota set{scope}{separator} {prefix} {max}` as an administrator")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_memory_needs_memory_instead_of_a_higher_limit() {
        let shortage = Shortage::of_rejection("the store has filled the memory: delete keys and compact the history, or add memory");
        assert_eq!(shortage.remedy, "add memory");
    }
}

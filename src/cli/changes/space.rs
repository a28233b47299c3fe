//! Predicts whether writes fit into `limits.max_store_bytes` and the quotas, by the rules of `state::read::quota`, and into the
//! memory and the disk.
//!
//! An unknown limit or usage never rejects a write. A user sees only the quotas of readable prefixes, and the need for memory and
//! disk space is a lower bound. The writer must therefore still expect `quota_exceeded`.
//!
//! A compaction during an import can free the history, and the values that the import overwrites. An import is therefore rejected only if
//! its keys exceed a limit together with the keys that it leaves as they are.

use std::collections::BTreeMap;

use metcd_client::v1::usage::{Usage, UsageQuery};
use metcd_client::{ClientError, KeyValue, Shortage as Reported};
use metcd_core::resources::{Commands, Shortage};
use metcd_core::state::compression::min_stored_len;
use metcd_core::state::usage::child_len;
use metcd_core::units::format_size;
use metcd_server::quoting::quota_arguments;
use tokio::sync::OnceCell;

use super::batch::{Batch, Write};
use crate::cli::client::{Session, advice};
use crate::cli::error::Message;
use crate::cli::io::output::{argument, size, warn};

/// Counted for each version, in addition to its key and value.
const VERSION_BYTES: u64 = 64;
/// Bounds the memory for a quota per child. Further children are left to the server.
const MAX_COUNTERS: usize = 100_000;
/// A member measures its memory at intervals, so it can accept an import that exceeds the free memory by this much.
const UNMEASURED_BYTES: u64 = 16 << 20;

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
    /// The result of [`Limit::usage`], which costs a scan.
    usage: OnceCell<BTreeMap<Vec<u8>, Used>>,
}

#[derive(Debug, Default)]
struct Growth {
    /// Includes all deletions, because each adds a version.
    total_bytes: u64,
    /// The total after the last put. A limit rejects no deletion.
    needed_bytes: u64,
    /// The last transaction of an import. The store accepts it as long as it is below its limit before.
    last_bytes: u64,
    /// The part of an import that no compaction frees.
    lasting_bytes: u64,
    /// The current versions of the keys that an import overwrites.
    overwritten_bytes: u64,
}

#[derive(Debug, Default, Clone, Copy)]
struct Used {
    bytes: u64,
    /// The part that remains after a compaction.
    live_bytes: u64,
}

/// The limits that the writes would exceed.
pub(in crate::cli) struct Shortfall {
    pub(in crate::cli) cause: String,
    /// An instruction that deletes nothing.
    pub(in crate::cli) remedy: Message,
    /// False if the writes are known not to fit after a compaction either, or if the disk is the limit.
    pub(in crate::cli) can_compaction_help: bool,
}

impl From<Shortfall> for crate::cli::CliError {
    fn from(Shortfall { cause, remedy, .. }: Shortfall) -> Self {
        (Message::from(cause) + ": " + remedy).into()
    }
}

impl Shortfall {
    /// Recognizes a rejected write, and drops the server's advice to compact the history.
    pub(in crate::cli) fn of_error(session: &Session, error: &ClientError) -> Option<Shortfall> {
        let problem = error.problem()?;
        if problem.code != "quota_exceeded" {
            return None;
        }
        Some(Shortfall::of_rejection(&problem.detail, problem.shortage.as_ref(), &session.flags))
    }

    fn of_rejection(detail: &str, reported: Option<&Reported>, flags: &str) -> Shortfall {
        let Some(reported) = reported else {
            return Shortfall {
                cause: format!("{detail} (quota_exceeded)"),
                remedy: "add space or raise the limit".into(),
                can_compaction_help: false,
            };
        };
        let commands = Commands {
            metcd: &format!("metcd{flags}"),
            ..Commands::PLAIN
        };
        let shortage = advice::details::<Shortage>(reported.details.as_ref());
        Shortfall {
            cause: format!("{} (quota_exceeded)", reported.cause),
            remedy: match shortage {
                Some(quota @ Shortage::Prefix { .. }) => Message::of_commands([quota.remedy(commands)]),
                Some(shortage) => shortage.remedy(commands).into(),
                None => advice::with_note(&reported.remedy, flags).into(),
            },
            can_compaction_help: reported.limit != "disk",
        }
    }

    fn and(self, other: Shortfall) -> Shortfall {
        Shortfall {
            cause: format!("{}; {}", self.cause, other.cause),
            remedy: self.remedy.then(",", other.remedy),
            can_compaction_help: self.can_compaction_help && other.can_compaction_help,
        }
    }
}

/// The limits of a cluster, and the space that the planned writes need.
#[derive(Default)]
pub(in crate::cli) struct Space {
    limits: Vec<Limit>,
    /// The reason why the member already rejects puts, and its field `shortage`.
    rejection: Option<(String, Option<Reported>)>,
    /// The writes follow without a request for this prediction, so only a certain rejection counts, and unknown limits cause no warning.
    is_for_import: bool,
    has_puts: bool,
    free_memory_bytes: Option<u64>,
    free_disk_bytes: Option<u64>,
    /// The size of the puts after compression.
    stored_bytes: u64,
    /// The part of `stored_bytes` that no compaction frees.
    lasting_bytes: u64,
    /// The size of the keys and the history before the writes.
    store_bytes: u64,
    /// The current versions of the keys that an import overwrites. `None` if they were not read.
    overwritten_bytes: Option<u64>,
}

impl Space {
    pub(in crate::cli) async fn read(session: &Session) -> Space {
        Space::default().with_limits(session).await
    }

    pub(in crate::cli) async fn read_for_import(session: &Session) -> Space {
        let space = Space {
            is_for_import: true,
            ..Space::default()
        };
        space.with_limits(session).await
    }

    fn warn_of_unknown(&self, text: &str) {
        if !self.is_for_import {
            warn(text);
        }
    }

    async fn with_limits(self, session: &Session) -> Space {
        let mut space = self;
        match session.client.quotas().await {
            Ok(listed) => space.limits.extend(listed.quotas.iter().map(|quota| Limit {
                scope: if quota.per_child { Scope::EachChild } else { Scope::Prefix },
                prefix: quota.name.bytes(),
                max_bytes: quota.max_bytes,
                used_bytes: quota.bytes,
                growth: BTreeMap::new(),
                usage: OnceCell::new(),
            })),
            // A release without quotas.
            Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => {}
            Err(error) => space.warn_of_unknown(&format!("warning: the quotas are not checked: {error}")),
        }
        // The status is local, so it follows a linearizable read. Otherwise it could lack a compaction.
        match session.client.member_status().await {
            Ok(status) => {
                space.free_memory_bytes = status.free_memory_bytes;
                space.free_disk_bytes = status.free_disk_bytes;
                space.store_bytes = status.store.bytes;
                let max_bytes = status.store.max_bytes;
                // The limit of the store has a more precise remedy.
                if max_bytes == 0 || status.store.bytes < max_bytes {
                    space.rejection = status.writes_refused.map(|reason| (reason, status.shortage));
                }
                if max_bytes > 0 {
                    space.limits.push(Limit {
                        scope: Scope::Store,
                        prefix: Vec::new(),
                        max_bytes,
                        used_bytes: status.store.bytes,
                        growth: BTreeMap::new(),
                        usage: OnceCell::new(),
                    });
                }
            }
            Err(error) => space.warn_of_unknown(&format!("warning: limits.max_store_bytes is not checked: {error}")),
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

    /// Adds a transaction of an import, which can be its last. `is_lasting` selects the puts whose space no compaction frees.
    pub(in crate::cli) fn add_import<T>(&mut self, batch: &Batch<T>, mut is_lasting: impl FnMut(&Write<T>) -> bool) {
        let before = self.growth_of_store().map_or(0, |growth| growth.total_bytes);
        for write in batch.writes() {
            self.add_write(&write.key, write.change.value().map(|value| &value[..]), is_lasting(write));
        }
        if let Some(growth) = self.growth_of_store() {
            growth.last_bytes = growth.total_bytes - before;
        }
    }

    /// Whether the verdict on an import depends on [the values that it overwrites](Self::add_overwritten).
    pub(in crate::cli) async fn needs_overwritten(&self, session: &Session) -> bool {
        !self.cannot_fit_alone() && (self.memory_depends_on_overwritten() || self.cannot_fit_beside_others(session).await)
    }

    /// Whether an import fits into the memory only if a compaction frees a part of the store.
    fn memory_depends_on_overwritten(&self) -> bool {
        let missing_bytes = |free_bytes: u64| self.lasting_bytes.saturating_sub(free_bytes + UNMEASURED_BYTES);
        let is_in_doubt = |free_bytes| (1..=self.store_bytes).contains(&missing_bytes(free_bytes));
        self.rejection.is_none() && self.free_memory_bytes.is_some_and(is_in_doubt)
    }

    /// Adds the current versions of keys that [`add_import`](Self::add_import) has added. New keys have none.
    pub(in crate::cli) fn add_overwritten(&mut self, current: &[KeyValue]) {
        // A key that was deleted since an earlier scan would count as one that stays.
        self.limits.iter_mut().for_each(|limit| limit.usage = OnceCell::new());
        let total_bytes = self.overwritten_bytes.get_or_insert(0);
        for KeyValue { key, value, .. } in current {
            let bytes = (key.len() + value.len()) as u64 + VERSION_BYTES;
            *total_bytes += bytes;
            for limit in self.limits.iter_mut().filter(|limit| key.starts_with(&limit.prefix)) {
                let counter = limit.counter_of(key).to_vec();
                if let Some(growth) = limit.growth.get_mut(&counter) {
                    growth.overwritten_bytes += bytes;
                }
            }
        }
    }

    /// Makes the verdict presume that an import overwrites all keys.
    pub(in crate::cli) fn forget_overwritten(&mut self) {
        self.overwritten_bytes = None;
    }

    fn growth_of_store(&mut self) -> Option<&mut Growth> {
        let store = self.limits.iter_mut().find(|limit| limit.scope == Scope::Store)?;
        store.growth.values_mut().next()
    }

    /// Adds a put, or without a value, a deletion.
    pub(in crate::cli) fn add(&mut self, key: &[u8], value: Option<&[u8]>) {
        self.add_write(key, value, false);
    }

    fn add_write(&mut self, key: &[u8], value: Option<&[u8]>, is_lasting: bool) {
        self.has_puts |= value.is_some();
        let stored_bytes = value.map_or(0, |value| (key.len() + min_stored_len(value)) as u64 + VERSION_BYTES);
        self.stored_bytes += stored_bytes;
        if is_lasting {
            self.lasting_bytes += stored_bytes;
        }
        for limit in self.limits.iter_mut().filter(|limit| key.starts_with(&limit.prefix)) {
            let counter = limit.counter_of(key).to_vec();
            if limit.growth.len() >= MAX_COUNTERS && !limit.growth.contains_key(&counter) {
                continue;
            }
            let growth = limit.growth.entry(counter).or_default();
            let bytes = (key.len() + value.unwrap_or_default().len()) as u64 + VERSION_BYTES;
            growth.total_bytes += bytes;
            if is_lasting {
                growth.lasting_bytes += bytes;
            }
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
    pub(in crate::cli) async fn shortage(&self, session: &Session) -> Option<Shortfall> {
        let mut found = Vec::new();
        for limit in &self.limits {
            found.extend(self.shortage_of(limit, session).await);
        }
        let has_doubt = !found.is_empty();
        if self.is_for_import && has_doubt && !self.cannot_fit(session).await {
            for Shortfall { cause, remedy, .. } in found.drain(..) {
                warn(&format!(
                    "warning: without a compaction, {cause}. The puts of other clients then fail too. If the import stops, {remedy}, and \
                     repeat the import"
                ));
            }
        }
        // The member itself rejects the first write of an import, unless it has recovered.
        if self.has_puts
            && !self.is_for_import
            && let Some((reason, field)) = &self.rejection
        {
            found.push(Shortfall::of_rejection(reason, field.as_ref(), &session.flags));
        }
        if self.rejection.is_none() {
            let mut freeable_bytes = self.store_bytes;
            if let Some(overwritten_bytes) = self.overwritten_bytes
                && self.memory_depends_on_overwritten()
            {
                let untouched_bytes = live_bytes_of_store(session).await.saturating_sub(overwritten_bytes);
                freeable_bytes = freeable_bytes.saturating_sub(untouched_bytes);
            }
            let doubtful_bytes = UNMEASURED_BYTES + freeable_bytes + self.stored_bytes.saturating_sub(self.lasting_bytes);
            let of_memory = self.shortage_of_machine(self.free_memory_bytes, "memory", "add memory", doubtful_bytes);
            found.extend(of_memory.map(|shortage| Shortfall {
                can_compaction_help: true,
                ..shortage
            }));
            // An engine can compress small values together, so an import can need less than the estimate.
            let remedy = "free disk space or enlarge the disk";
            found.extend(self.shortage_of_machine(self.free_disk_bytes, "disk space", remedy, u64::MAX));
        }
        if found.is_empty() && !has_doubt {
            self.limits.iter().for_each(Limit::warn_if_filled);
        }
        found.into_iter().reduce(Shortfall::and)
    }

    /// Whether an import exceeds a limit even after a compaction.
    async fn cannot_fit(&self, session: &Session) -> bool {
        self.cannot_fit_alone() || (self.overwritten_bytes.is_some() && self.cannot_fit_beside_others(session).await)
    }

    fn cannot_fit_alone(&self) -> bool {
        self.limits.iter().any(|limit| self.exceeds(limit, |_, _| 0))
    }

    /// Counts each existing key that is not known to be overwritten.
    async fn cannot_fit_beside_others(&self, session: &Session) -> bool {
        // The usage costs a scan.
        for limit in self.limits.iter().filter(|limit| self.exceeds(limit, |_, _| limit.used_bytes)) {
            let usage = limit.usage(self, session).await;
            let live_bytes = |counter: &[u8]| usage.get(counter).map_or(0, |used| used.live_bytes);
            if self.exceeds(limit, |counter, growth| {
                live_bytes(counter).saturating_sub(growth.overwritten_bytes)
            }) {
                return true;
            }
        }
        false
    }

    /// Whether the lasting keys of an import exceed a limit together with `other_bytes`.
    fn exceeds(&self, limit: &Limit, other_bytes: impl Fn(&[u8], &Growth) -> u64) -> bool {
        limit.growth.iter().any(|(counter, growth)| {
            let lasting = Growth {
                needed_bytes: growth.lasting_bytes,
                ..*growth
            };
            !limit.admits(other_bytes(counter, growth), &lasting) && !self.is_exempt(limit, counter)
        })
    }

    /// An import gets only a warning if at most `doubtful_bytes` are missing.
    fn shortage_of_machine(&self, free_bytes: Option<u64>, resource: &str, remedy: &str, doubtful_bytes: u64) -> Option<Shortfall> {
        let free_bytes = free_bytes.filter(|free_bytes| *free_bytes < self.stored_bytes)?;
        let cause = format!(
            "the writes need at least {} of {resource}, and the member has {} for them",
            size(self.stored_bytes),
            size(free_bytes)
        );
        if self.is_for_import && self.stored_bytes - free_bytes <= doubtful_bytes {
            warn(&format!("warning: {cause}: {remedy}"));
            return None;
        }
        Some(Shortfall {
            cause: format!("{cause} (quota_exceeded)"),
            remedy: remedy.into(),
            can_compaction_help: false,
        })
    }

    async fn shortage_of(&self, limit: &Limit, session: &Session) -> Option<Shortfall> {
        let mut suspects = Vec::from_iter(&limit.growth);
        suspects.retain(|(counter, growth)| !limit.admits(limit.used_bytes, growth) && !self.is_exempt(limit, counter));
        // The usage costs a scan.
        if suspects.is_empty() {
            return None;
        }
        let usage = limit.usage(self, session).await;
        let used = |counter: &[u8]| usage.get(counter).copied().unwrap_or_default();
        suspects.retain(|(counter, growth)| !limit.admits(used(counter).bytes, growth));
        // The new limit leaves other clients the free space that they have now, and at least a tenth of the old limit.
        let new_limit =
            |counter: &[u8], growth: &Growth| limit.max_bytes.max(used(counter).bytes + limit.max_bytes / 10) + growth.total_bytes;
        let (counter, growth) = suspects.iter().max_by_key(|(counter, growth)| new_limit(counter, growth))?;
        Some(Shortfall {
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

/// Returns 0 for the user of one prefix, who cannot scan the store.
async fn live_bytes_of_store(session: &Session) -> u64 {
    let query = UsageQuery {
        depth: 0,
        ..Usage::overview()
    };
    session.usage(&query).await.map_or(0, |usage| usage.total.live_bytes)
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
        if growth.needed_bytes <= growth.last_bytes {
            return true;
        }
        match self.scope {
            // A store at its limit rejects the puts of all clients.
            Scope::Store => used_bytes + growth.needed_bytes - growth.last_bytes < self.max_bytes,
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
    async fn usage(&self, space: &Space, session: &Session) -> &BTreeMap<Vec<u8>, Used> {
        self.usage.get_or_init(|| self.scan(space, session)).await
    }

    async fn scan(&self, space: &Space, session: &Session) -> BTreeMap<Vec<u8>, Used> {
        let query = UsageQuery {
            prefix: self.prefix.clone(),
            depth: usize::from(self.scope == Scope::EachChild),
            limit: UsageQuery::MAX_LIMIT as usize,
            ..Usage::overview()
        };
        let scanned = session.usage(&query).await;
        if self.scope != Scope::EachChild {
            let used = Used {
                bytes: self.used_bytes,
                // The user of one prefix cannot scan the store.
                live_bytes: scanned.map_or(0, |usage| usage.total.live_bytes),
            };
            return BTreeMap::from([(self.prefix.clone(), used)]);
        }
        let scanned = scanned.inspect_err(|error| space.warn_of_unknown(&format!("warning: a quota per child is not checked: {error}")));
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

    fn remedy(&self, bytes: u64, flags: &str) -> Message {
        let unit = if bytes < 10 << 20 { 1 << 10 } else { 1 << 20 };
        let max_bytes = (bytes + 1).next_multiple_of(unit);
        if self.scope == Scope::Store {
            let max = format_size(max_bytes);
            return format!("restart each member with limits.max_store_bytes of {max} if its memory and disk suffice").into();
        }
        let arguments = quota_arguments(&self.prefix, self.scope == Scope::EachChild, max_bytes);
        Message::of_commands([format!("run `metcd{flags} quota set {arguments}` as an administrator")])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fields_decide_and_not_the_wording() {
        let details = serde_json::json!({"kind": "prefix", "cause": "full: very", "arguments": "a 2B"});
        let field = serde_json::json!({"limit": "a_new_limit", "cause": "full: very", "remedy": "any wording", "details": details});
        let mut field: Reported = serde_json::from_value(field).unwrap();
        let shortage = Shortfall::of_rejection("full: very: compact the history: now", Some(&field), " --local");
        assert_eq!(shortage.cause, "full: very (quota_exceeded)");
        assert_eq!(shortage.remedy.to_string(), "raise the quota with `metcd --local quota set a 2B`");
        field.details = None;
        assert_eq!(Shortfall::of_rejection("", Some(&field), "").remedy.to_string(), "any wording");
        field.remedy = "run `metcd quota set p/ 2`".to_owned();
        assert!(
            Shortfall::of_rejection("", Some(&field), " --local")
                .remedy
                .to_string()
                .contains("add --local to")
        );
    }
}

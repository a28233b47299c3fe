//! Copies a key range while it is being modified.
//!
//! A watch is opened before the first key is read. Each page is read at the latest revision, so compaction cannot fail a read. An event is
//! applied if it is newer than the page of its key. Puts to unread keys are skipped, because a later page contains them. When the watch
//! reaches the revision of the last page, the target equals the source at that revision.
//!
//! Before 3.4.25 and 3.5.8, etcd sends a progress notification ahead of its queued events. The position of the mirror is therefore only a
//! claim, which [`verify`](super::verify) confirms with a read, and a watch resumes after its last event unless that is compacted.
//!
//! *Invariants*
//! - At most one page and one batch of changes are in memory, and a hash and the revision of each key.
//! - A key is deleted only after its event, or after a read of that key has confirmed its absence.
//! - A key that only the target has is deleted, kept or reported, as [`Surplus`] decides.
//! - Every step is cancel safe: events stay in `pending` until they are written.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use metcd_client::{ClientError, Range};
use metcd_server::api::etcd::client::{Code, Trouble};
use metcd_storage::etcd_proto::mvccpb::event::EventType;
use metcd_storage::etcd_proto::mvccpb::{Event, KeyValue};
use tokio::time::{Instant, timeout};

use super::leases::{Ensured, Fault, Leases};
use super::report::Report;
use super::source::{Page, Source, Span, Watch, WatchMessage};
use super::target::{Changes, Target, Written};
use super::verify::{KeySample, Versions};
use crate::cli::CliError;
use crate::cli::changes::batch::{Change, can_fit};
use crate::cli::io::output::shortened;

/// Limits of a batch of changes.
const MAX_PENDING: usize = 1000;
const MAX_PENDING_BYTES: usize = 4 << 20;
/// Interval for requesting progress notifications from an idle watch.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// A watch without events for this time counts as having no backlog.
const LATE_EVENTS: Duration = Duration::from_secs(1);
/// The import fails if more keys than this are too large for the target.
const MAX_REFUSED: usize = 1000;
/// Number of oversized keys that are reported individually.
const NAMED: usize = 10;
/// Number of passes that oversized messages of the watch can start. The next such message fails the import.
const MAX_OVERSIZED: u32 = 3;

const LOST: &str = "a lease and its keys expired only in metcd";

/// The treatment of keys that the target had before the import, and that the source lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Surplus {
    /// They can be deleted keys of the source or data of the target, so the operator must decide.
    Reject,
    Keep,
    Delete,
}

/// The key ranges of an import.
pub(super) struct Scope {
    /// The keys to copy.
    pub(super) wanted: Span,
    /// The range that is read from the source. It differs only for kine.
    pub(super) read: Span,
}

impl Scope {
    /// Returns the range of the target that corresponds to a page from `start` to `end`. The first and last page reach the bounds of `wanted`.
    fn of_page(&self, start: &Bytes, end: Option<&Bytes>) -> Option<Range> {
        let wanted = &self.wanted;
        let start = if *start == self.read.start {
            &wanted.start
        } else {
            start.max(&wanted.start)
        };
        let end = end.into_iter().chain(wanted.bound()).min();
        end.is_none_or(|end| start < end).then(|| Range::Between {
            start: Some(start.to_vec()),
            end: end.map(|end| end.to_vec()),
        })
    }
}

/// Keeps a key range in the target equal to the source.
pub(super) struct Mirror {
    pub(super) source: Source,
    pub(super) target: Target,
    pub(super) leases: Leases,
    report: Report,
    pub(super) scope: Scope,
    surplus: Surplus,
    /// A key of the target that was modified after this revision comes from the source.
    ours_after: u64,
    /// The keys that the last pass has found only in the target, and has left there.
    surplus_keys: KeySample,
    /// Number of oversized messages of the watch.
    oversized: u32,
    watch: Option<Watch>,
    pass: Option<Pass>,
    /// Events that are not written yet.
    pending: Changes,
    pending_bytes: usize,
    /// All events up to this revision were received. 0 before the first watch.
    received: i64,
    /// The events up to this revision were skipped, because pages or a progress notification replace them.
    skipped: i64,
    /// The revision of the last progress notification.
    announced: i64,
    /// Everything up to this revision is written, according to the watch.
    pub(super) position: i64,
    /// The revision to reach.
    goal: i64,
    /// Changes applied since the last full pass.
    changes: u64,
    /// The keys of the source, according to the pages of the last pass and the later events.
    pub(super) keys: Versions,
    /// Like `keys`, for the keys that were read and are not wanted.
    pub(super) unwanted: Versions,
    /// Keys that were skipped because their lease has expired, with that lease. Their delete events follow.
    pub(super) expired: BTreeMap<Bytes, i64>,
    /// Keys that are too large for the target, and whether a higher limit admits them.
    pub(super) refused: BTreeMap<Bytes, bool>,
}

/// One paginated pass over all keys.
struct Pass {
    /// Start of the next page, or `None` after the last page.
    next: Option<Bytes>,
    /// Exclusive upper bound and revision of each page read. The last page has no bound.
    read: Vec<(Option<Bytes>, i64)>,
    /// Set if the target may already contain keys, so that pages must be compared.
    compares: Option<Ours>,
    /// The keys of [`Ours::Copied`].
    copied: Versions,
}

/// Identifies keys that this import created. They are deleted if the source no longer has them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ours {
    /// Keys modified after this revision of the target.
    After(u64),
    /// Keys that the source had before this pass.
    Copied,
}

impl Surplus {
    /// Returns the keys that a pass deletes if it knows each key that this run has copied.
    fn deleted(self) -> Ours {
        match self {
            Surplus::Delete => Ours::After(0),
            Surplus::Reject | Surplus::Keep => Ours::Copied,
        }
    }
}

impl Pass {
    fn new(span: &Span, compares: Option<Ours>) -> Pass {
        Pass {
            next: Some(span.start.clone()),
            read: Vec::new(),
            compares,
            copied: Versions::default(),
        }
    }

    /// Returns whether a key of the target is deleted if the source lacks it.
    fn is_ours(&self, key: &[u8], mod_revision: u64) -> bool {
        match self.compares {
            Some(Ours::After(revision)) => mod_revision > revision,
            Some(Ours::Copied) => self.copied.revision(key).is_some(),
            None => false,
        }
    }

    /// Returns whether an event must be applied, because it is newer than the page of its key. For an unread page, only deletions are
    /// applied. A key from an earlier import could otherwise be mistaken for a key that belongs to the target.
    fn lacks(&self, key: &[u8], revision: i64, is_delete: bool) -> bool {
        let page = self
            .read
            .partition_point(|(end, _)| end.as_ref().is_some_and(|end| end[..] <= *key));
        match self.read.get(page) {
            Some(&(_, read_at)) => revision > read_at,
            None => is_delete && self.compares.is_some(),
        }
    }

    fn add(&mut self, end: Option<Bytes>, revision: i64) {
        match self.read.last_mut() {
            Some(last) if last.1 == revision => last.0 = end.clone(),
            _ => self.read.push((end.clone(), revision)),
        }
        self.next = end;
    }

    /// Returns the revision of the last page, once all pages are read.
    fn complete_at(&self) -> Option<i64> {
        self.read.last().filter(|_| self.next.is_none()).map(|&(_, revision)| revision)
    }
}

impl Mirror {
    /// Creates a mirror. `there` is the number of keys in the target's range, and `begun` is the target's revision.
    pub(super) fn new(
        source: Source,
        target: Target,
        report: Report,
        scope: Scope,
        surplus: Surplus,
        (there, begun): (u64, u64),
    ) -> Mirror {
        Mirror {
            pass: Some(Pass::new(&scope.read, (there > 0).then_some(surplus.deleted()))),
            source,
            target,
            leases: Leases::default(),
            report,
            scope,
            surplus,
            ours_after: if surplus == Surplus::Delete { 0 } else { begun },
            surplus_keys: KeySample::default(),
            oversized: 0,
            watch: None,
            pending: Changes::new(),
            pending_bytes: 0,
            received: 0,
            skipped: 0,
            announced: 0,
            position: 0,
            goal: 0,
            changes: 0,
            keys: Versions::default(),
            unwanted: Versions::default(),
            expired: BTreeMap::new(),
            refused: BTreeMap::new(),
        }
    }

    /// Fails if the complete first copy has left keys that the source lacks, unless the operator keeps them.
    pub(super) fn settle_surplus(&mut self) -> Result<(), CliError> {
        if self.surplus != Surplus::Reject {
            return Ok(());
        }
        let count = self.surplus_keys.count();
        if count > 0 {
            let example = self
                .surplus_keys
                .example()
                .map(|key| format!(", such as {}", shortened(key)))
                .unwrap_or_default();
            return Err(CliError::Failed(format!(
                "{count} keys exist only in metcd{example}. etcd can have deleted them after an earlier import: add --delete to delete \
                 them, or --keep to keep them"
            )));
        }
        // The source had each key of the target. A key that a later pass lacks was deleted there, even if this run has not written it.
        self.ours_after = 0;
        Ok(())
    }

    /// Runs until the target has all changes up to `revision`.
    pub(super) async fn reach(&mut self, revision: i64) -> Result<(), CliError> {
        self.goal = revision;
        // A canceled step can have left events from before the position.
        self.write().await?;
        while self.pass.is_some() || self.position < self.goal {
            self.step().await?;
        }
        Ok(())
    }

    /// Applies the events up to the position that a progress notification has overtaken, until they stop arriving.
    pub(super) async fn take_late_events(&mut self) -> Result<(), CliError> {
        let (claimed, mut last_event) = (self.position, Instant::now());
        while self.received < claimed && last_event.elapsed() < LATE_EVENTS {
            let received = self.received;
            self.step().await?;
            if self.received > received {
                last_event = Instant::now();
            }
        }
        Ok(())
    }

    /// Whether the watch has sent each event after `revision`, up to the position. Events arrive in order, so the last one shows it.
    pub(super) fn has_events_after(&self, revision: i64) -> bool {
        (self.skipped.max(1)..self.received).contains(&revision) && self.received >= self.position
    }

    /// Applies changes indefinitely.
    pub(super) async fn follow(&mut self) -> Result<(), CliError> {
        loop {
            self.step().await?;
        }
    }

    /// Reads the next page, or waits for the next changes.
    async fn step(&mut self) -> Result<(), CliError> {
        self.look_for_lost_keys();
        self.write().await?;
        if self.watch.is_none() {
            self.open().await?;
        }
        let reads = self.pass.as_ref().is_some_and(|pass| pass.next.is_some());
        if !reads && let Some(watch) = &mut self.watch {
            match timeout(ASK_EVERY, watch.next()).await {
                Ok(message) => self.take(message)?,
                Err(_elapsed) if self.pass.is_some() || self.position < self.goal => watch.ask_progress(),
                Err(_elapsed) => {}
            }
        }
        // Batch the events that have already arrived.
        while self.pending.len() < MAX_PENDING && self.pending_bytes < MAX_PENDING_BYTES {
            let Some(message) = self.watch.as_mut().and_then(|watch| watch.next().now_or_never()) else {
                break;
            };
            self.take(message)?;
        }
        self.write().await?;
        // Without a watch, a change between two pages could be missed.
        if reads && self.watch.is_some() { self.read().await } else { Ok(()) }
    }

    /// Starts a new pass and returns true if a lease expired only in the target.
    pub(super) fn look_for_lost_keys(&mut self) -> bool {
        let is_lost = self.leases.take_lost();
        if is_lost {
            self.compare_again(LOST);
        }
        is_lost
    }

    /// Opens or resumes the watch.
    async fn open(&mut self) -> Result<(), CliError> {
        let is_new = self.received == 0;
        if is_new {
            // Without a revision, kine would send its complete history.
            self.received = self.source.revision(&self.scope.read).await.map_err(Fault::Source)?;
            self.skipped = self.received;
        }
        let watch = match self.source.watch(&self.scope.read, self.received + 1).await {
            Err(Trouble::Refused(status)) if status.code == Code::OutOfRange => {
                self.skip_compacted();
                return Ok(());
            }
            watch => watch.map_err(Fault::Source)?,
        };
        if !is_new && watch.revision < self.position {
            // The member may be lagging, so confirm with a linearizable read.
            let revision = self.source.revision(&self.scope.read).await.map_err(Fault::Source)?;
            if revision < self.position {
                self.begin_again("the revision of etcd has decreased");
                return Ok(());
            }
        }
        self.watch = Some(watch);
        Ok(())
    }

    /// Resumes after the last progress notification, as an idle range needs. Without a later one, starts a new pass.
    fn skip_compacted(&mut self) {
        if self.announced > self.received {
            (self.watch, self.received, self.skipped) = (None, self.announced, self.announced);
        } else {
            self.begin_again("etcd has compacted changes that were not copied yet");
        }
    }

    /// Discards the watch and its events, and starts a new pass.
    fn begin_again(&mut self, why: &str) {
        self.discard_watch();
        self.compare_again(why);
    }

    fn discard_watch(&mut self) {
        self.watch = None;
        self.pending.clear();
        self.pending_bytes = 0;
        (self.received, self.announced, self.position) = (0, 0, 0);
    }

    fn compare_again(&mut self, why: &str) {
        self.start_pass(why, Ours::After(self.ours_after), Versions::default());
    }

    /// Starts a new watch and a new pass after a failed verification. All copied keys are known, so new keys of the target's own clients
    /// stay.
    pub(super) fn repair(&mut self) {
        self.discard_watch();
        let copied = std::mem::take(&mut self.keys);
        self.start_pass("a read of etcd does not confirm the copy", self.surplus.deleted(), copied);
    }

    fn start_pass(&mut self, why: &str, ours: Ours, copied: Versions) {
        self.report.say(&format!("{why}: comparing all keys again"));
        self.pass = Some(Pass {
            copied,
            ..Pass::new(&self.scope.read, Some(ours))
        });
        (self.keys, self.unwanted, self.surplus_keys) = Default::default();
        self.expired.clear();
    }

    fn take(&mut self, message: Result<WatchMessage, Trouble>) -> Result<(), CliError> {
        match message {
            Ok(WatchMessage::Changes { events, is_part }) => {
                let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
                for event in events {
                    self.note(event);
                }
                self.received = self.received.max(last - i64::from(is_part));
            }
            Ok(WatchMessage::Progress(revision)) => self.announced = self.announced.max(revision),
            Ok(WatchMessage::Compacted) => self.skip_compacted(),
            Ok(WatchMessage::TooLarge) if self.oversized == MAX_OVERSIZED => {
                return Err(CliError::failed(
                    "etcd repeatedly sends more changes in one message than the import can receive: stop or slow down its clients",
                ));
            }
            Ok(WatchMessage::TooLarge) => {
                self.oversized += 1;
                self.begin_again("etcd has sent too many changes in one message");
            }
            // The next step resumes the watch.
            Err(_) => self.watch = None,
        }
        Ok(())
    }

    fn note(&mut self, event: Event) {
        let is_delete = event.r#type == EventType::Delete as i32;
        let Some(kv) = event.kv else { return };
        // A page of kine can lack an earlier write. Repeated events are harmless, because they arrive in order.
        let revision = if self.source.is_kine() { i64::MAX } else { kv.mod_revision };
        let is_in_a_page = self.pass.as_ref().is_some_and(|pass| !pass.lacks(&kv.key, revision, is_delete));
        // A page can lack a key of the target because of this deletion.
        let explains_surplus = is_delete && self.surplus_keys.contains(&kv.key);
        if is_in_a_page && !explains_surplus {
            return;
        }
        let keys = self.set_for(&kv.key);
        match is_delete {
            true => keys.remove(&kv.key),
            false => keys.insert(&kv.key, kv.mod_revision),
        }
        if !self.scope.wanted.contains(&kv.key) {
            return;
        }
        self.surplus_keys.remove(&kv.key);
        self.pending_bytes += kv.key.len() + kv.value.len();
        let key = kv.key.clone();
        let change = if is_delete { Change::Delete } else { put(kv) };
        self.pending.insert(key, change);
        self.changes += 1;
    }

    fn set_for(&mut self, key: &[u8]) -> &mut Versions {
        if self.scope.wanted.contains(key) {
            &mut self.keys
        } else {
            &mut self.unwanted
        }
    }

    /// Writes the pending changes.
    async fn write(&mut self) -> Result<(), CliError> {
        if !self.pending.is_empty() {
            let changes = self.pending.clone();
            self.make(changes).await?;
            self.pending.clear();
            self.pending_bytes = 0;
        }
        self.position = self.received.max(self.announced);
        if let Some(pass) = &self.pass {
            if pass.complete_at().is_some_and(|revision| revision <= self.position) {
                self.pass = None;
                self.changes = 0;
            }
        } else {
            self.report.followed(self.position, self.changes);
        }
        Ok(())
    }

    /// Reads a page and applies it to the target.
    async fn read(&mut self) -> Result<(), CliError> {
        let Some(pass) = &self.pass else { return Ok(()) };
        let Some(next) = pass.next.clone() else { return Ok(()) };
        let page = self.source.page(&self.scope.read.from(next.clone())).await.map_err(Fault::Source)?;
        let Page {
            mut kvs,
            revision,
            next: end,
        } = page;
        let keys = Vec::from_iter(kvs.iter().map(|kv| (kv.key.clone(), kv.mod_revision)));
        kvs.retain(|kv| self.scope.wanted.contains(&kv.key));
        let found = if pass.compares.is_some()
            && let Some(there) = self.scope.of_page(&next, end.as_ref())
        {
            let compare = async || difference(&self.target, &there, &kvs, pass, self.surplus_keys.empty_part()).await;
            self.target.persist(compare).await?
        } else {
            Difference {
                changes: kvs.into_iter().map(|kv| (kv.key.clone(), put(kv))).collect(),
                surplus_keys: self.surplus_keys.empty_part(),
            }
        };
        let changes = self.confirm_deletions(found.changes).await?;
        self.make(changes).await?;
        // `make` may have started a new pass.
        if let Some(pass) = self.pass.as_mut().filter(|pass| pass.next.as_ref() == Some(&next)) {
            pass.add(end, revision);
            keys.iter().for_each(|(key, revision)| self.set_for(key).insert(key, *revision));
            self.surplus_keys.merge(found.surplus_keys);
            self.report.copied(keys.len() as u64);
        }
        Ok(())
    }

    /// Replaces the deletion of each key that the source has with a put. A page is no proof, because a server can omit keys.
    async fn confirm_deletions(&mut self, mut changes: Changes) -> Result<Changes, CliError> {
        let deletions = changes.iter().filter(|(_, change)| matches!(change, Change::Delete));
        let keys = Vec::from_iter(deletions.map(|(key, _)| key.clone()));
        let existing = self.source.get(&keys).await.map_err(Fault::Source)?;
        changes.extend(existing.into_iter().map(|kv| (kv.key.clone(), put(kv))));
        Ok(changes)
    }

    /// Applies changes to the target, after granting their leases.
    async fn make(&mut self, mut changes: Changes) -> Result<(), CliError> {
        let lease = |change: &Change| match change {
            Change::Put { lease, .. } if *lease != 0 => Some(lease.cast_signed()),
            Change::Put { .. } | Change::Expiring { .. } | Change::Delete => None,
        };
        let leases: BTreeSet<i64> = changes.values().filter_map(lease).collect();
        let mut has_lacked = false;
        loop {
            let Ensured { ended, is_any_new } = self.leases.ensure(&leases, &mut self.source, &self.target).await?;
            if has_lacked && is_any_new {
                self.compare_again(LOST);
            }
            // Skip the keys of expired leases. Their delete events follow.
            changes.retain(|key, change| {
                let ended = lease(change).filter(|lease| ended.contains(lease));
                match ended {
                    Some(lease) => self.expired.insert(Bytes::copy_from_slice(key), lease),
                    None => self.expired.remove(key),
                };
                ended.is_none()
            });
            let Written { refused, lacks_lease } = self.target.write(&changes).await?;
            if !self.refused.is_empty() {
                self.refused.retain(|key, _| !changes.contains_key(key));
            }
            for (key, why) in refused {
                self.refuse(&key, changes.get(&key).is_some_and(|change| can_fit(&key, change)), &why)?;
            }
            if !lacks_lease {
                return Ok(());
            }
            // A lease expired in the target. If it still exists in the source, its keys must be copied again.
            self.leases.forget(&leases);
            has_lacked = true;
        }
    }

    fn refuse(&mut self, key: &[u8], can_fit: bool, why: &str) -> Result<(), CliError> {
        if self.refused.len() < NAMED {
            self.report.say(&format!("not copied: key {}: {why}", shortened(key)));
        }
        // Copy the key, so that it does not keep the page buffer alive.
        self.refused.insert(Bytes::copy_from_slice(key), can_fit);
        if self.refused.len() > MAX_REFUSED {
            return Err(CliError::Failed(format!(
                "more than {MAX_REFUSED} keys are too large for this cluster: see limits.max_value_bytes in its configuration"
            )));
        }
        Ok(())
    }
}

fn put(kv: KeyValue) -> Change {
    Change::Put {
        value: kv.value,
        lease: kv.lease.cast_unsigned(),
    }
}

/// The result of the comparison of the target with a page.
struct Difference {
    changes: Changes,
    /// The keys that exist only in the target and stay there.
    surplus_keys: KeySample,
}

/// Compares the target with a page. Keys that exist only in the target are deleted if the pass counts them as ours.
async fn difference(
    target: &Target,
    range: &Range,
    page: &[KeyValue],
    pass: &Pass,
    mut surplus_keys: KeySample,
) -> Result<Difference, ClientError> {
    let mut scan = target.scan(range).await?;
    let mut changes = Changes::new();
    let mut page = page.iter().peekable();
    while let Some(there) = scan.next().await? {
        while let Some(kv) = page.next_if(|kv| kv.key[..] < there.key[..]) {
            changes.insert(kv.key.clone(), put(kv.clone()));
        }
        match page.next_if(|kv| kv.key[..] == there.key[..]) {
            Some(kv) if kv.value[..] == there.value[..] && kv.lease.cast_unsigned() == there.lease.unwrap_or(0) => {}
            Some(kv) => drop(changes.insert(kv.key.clone(), put(kv.clone()))),
            None if pass.is_ours(&there.key, there.mod_revision) => {
                changes.insert(there.key.into(), Change::Delete);
            }
            None => surplus_keys.insert(&there.key),
        }
    }
    changes.extend(page.map(|kv| (kv.key.clone(), put(kv.clone()))));
    Ok(Difference { changes, surplus_keys })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::state::command::KeySpan;

    #[test]
    fn event_is_applied_if_newer_than_its_page() {
        let mut pass = Pass::new(&Span::prefix(b""), None);
        assert!(!pass.lacks(b"a", 9, false), "it is read later");
        pass.add(KeySpan::single(b"f").end, 10);
        pass.add(KeySpan::single(b"m").end, 10);
        pass.add(KeySpan::single(b"p").end, 12);
        for (key, revision, lacks) in [
            (&b"f"[..], 10, false),
            (b"f", 11, true),
            (b"f\0", 11, true),
            (b"m", 11, true),
            (b"m\0", 12, false),
            (b"p", 13, true),
            (b"q", 99, false),
        ] {
            assert_eq!(pass.lacks(key, revision, true), lacks, "{key:?} at {revision}");
        }
        assert_eq!(pass.read.len(), 2, "pages of the same revision are merged");
        assert_eq!(pass.complete_at(), None);
        pass.add(None, 14);
        assert_eq!(
            (pass.complete_at(), pass.lacks(b"q", 15, true), pass.lacks(b"q", 14, true)),
            (Some(14), true, false)
        );
    }

    #[test]
    fn page_of_a_folder_covers_its_part_of_the_wanted_keys() {
        let of_page = |prefix: &str, start: &'static str, end: Option<&'static str>| {
            let scope = Scope {
                wanted: Span::prefix(prefix.as_bytes()),
                read: Span::prefix(b"/"),
            };
            scope
                .of_page(&start.into(), end.map(Bytes::from).as_ref())
                .map(|range| format!("{range:?}"))
        };
        let range = |start: &str, end: Option<&str>| {
            let (start, end) = (Some(start.into()), end.map(Into::into));
            Some(format!("{:?}", Range::Between { start, end }))
        };
        assert_eq!(of_page("", "/", Some("/b")), range("\0", Some("/b")));
        assert_eq!(of_page("", "/b", None), range("/b", None));
        assert_eq!(of_page("/c", "/", Some("/b")), None);
        assert_eq!(of_page("/c", "/b", Some("/c5")), range("/c", Some("/c5")));
        assert_eq!(of_page("/c", "/c5", Some("/e")), range("/c5", Some("/d")));
        assert_eq!(of_page("/c", "/e", None), None);
    }

    #[test]
    fn deletion_in_an_unread_page_is_applied_to_an_earlier_import() {
        let mut pass = Pass::new(&Span::prefix(b""), Some(Ours::Copied));
        pass.add(KeySpan::single(b"f").end, 10);
        assert!(pass.lacks(b"g", 9, true) && !pass.lacks(b"g", 9, false));
        assert!(!pass.lacks(b"f", 9, true), "its page was read later");
    }
}

//! Ranges without live keys that the scans of one batch or read have found. Later scans skip them.
//!
//! The limits of a transaction count only live keys. Without the gaps, each of its operations could scan the same deleted keys again.
//! A gap never changes the result of a scan.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::key::{IndexSpan, unescape};
use super::kv::{self, AsOf, Visit, break_if};
use crate::state::error::StateError;
use crate::state::log::command::KeySpan;

/// A scan looks for a gap at its start, and after each run of this many deleted keys. Fewer keys cost less than a seek.
const RUN_KEYS: usize = 8;
/// Further gaps are not recorded once the earlier ones have taken this much memory.
const MAX_BYTES: usize = 8 << 20;
/// The memory of a gap without its keys.
const GAP_BYTES: usize = 128;

/// The gaps at each revision that was read. The live keys of these revisions must not change while this value exists.
#[derive(Default)]
pub(in crate::state) struct Gaps(RefCell<Known>);

#[derive(Default)]
struct Known {
    /// The end of each gap, by revision and start. The gaps of a revision neither overlap nor touch.
    ends: BTreeMap<(u64, Bytes), Option<Bytes>>,
    bytes: usize,
}

impl Gaps {
    /// Like [`kv::walk`], but skips the known gaps, and records new ones.
    pub(super) fn walk(&self, index: AsOf<'_>, span: &KeySpan, is_descending: bool, visit: &mut Visit<'_>) -> Result<(), StateError> {
        let mut rest = span.clone();
        let origin = if is_descending { span.end.as_ref() } else { Some(&span.start) };
        let mut known = origin.and_then(|origin| self.0.borrow().reaching(index.at, origin));
        // The number of deleted keys since the last live key.
        let (mut deleted, mut has_live_key) = (0, false);
        // The gap that the scan is in. It ends with the range, unless a live key follows.
        let mut open = None::<KeySpan>;
        loop {
            match known.take() {
                None => {}
                Some(gap) if is_descending => rest.end = Some(gap.start),
                Some(KeySpan { end: Some(end), .. }) => rest.start = end,
                Some(KeySpan { end: None, .. }) => break,
            }
            let index_span = IndexSpan::new(&rest, None, is_descending);
            kv::scan(index, index_span, is_descending, true, &mut |user, version| {
                if !version.is_tombstone {
                    (deleted, has_live_key) = (0, true);
                    if let Some(mut gap) = open.take()
                        && let Some(live) = unescape(user)
                    {
                        match is_descending {
                            true => gap.start = after(&live),
                            false => gap.end = Some(live.into()),
                        }
                        self.0.borrow_mut().add(index.at, gap);
                    }
                    return visit(user, version);
                }
                deleted += 1;
                if deleted % RUN_KEYS != 0 {
                    return ControlFlow::Continue(());
                }
                if let Some(key) = unescape(user).map(Bytes::from) {
                    known = self.0.borrow().reaching(index.at, &key).filter(|gap| gap.contains(&key));
                    open.get_or_insert_with(|| {
                        let mut gap = span.clone();
                        match (has_live_key, is_descending) {
                            (false, _) => {}
                            (true, true) => gap.end = Some(after(&key)),
                            (true, false) => gap.start = key,
                        }
                        gap
                    });
                }
                break_if(known.is_some())
            })?;
            if known.is_none() {
                break;
            }
        }
        // `visit` stops a scan only at a live key, so this gap reaches the end of the range.
        if let Some(gap) = open {
            self.0.borrow_mut().add(index.at, gap);
        }
        Ok(())
    }
}

fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Known {
    /// Returns the gap that contains `key`, or ends at it.
    fn reaching(&self, at: u64, key: &Bytes) -> Option<KeySpan> {
        let ((_, start), end) = self.ends.range((at, Bytes::new())..=(at, key.clone())).next_back()?;
        let (start, end) = (start.clone(), end.clone());
        end.as_ref().is_none_or(|end| end >= key).then_some(KeySpan { start, end })
    }

    /// Adds a gap, and merges it with those that it reaches.
    fn add(&mut self, at: u64, KeySpan { start, end }: KeySpan) {
        if self.bytes > MAX_BYTES {
            return;
        }
        let start = self.reaching(at, &start).map_or(start, |before| before.start);
        let end = end.and_then(|end| self.reaching(at, &end).map_or(Some(end), |after| after.end));
        let last = match &end {
            Some(end) => Bound::Included((at, end.clone())),
            None => Bound::Unbounded,
        };
        let covered = self.ends.range((Bound::Included((at, start.clone())), last));
        for place in Vec::from_iter(covered.map(|(place, _)| place.clone()).take_while(|place| place.0 == at)) {
            self.bytes -= memory_of(&place.1, self.ends.remove(&place).flatten().as_ref());
        }
        self.bytes += memory_of(&start, end.as_ref());
        self.ends.insert((at, start), end);
    }
}

fn memory_of(start: &Bytes, end: Option<&Bytes>) -> usize {
    GAP_BYTES + start.len() + end.map_or(0, Bytes::len)
}

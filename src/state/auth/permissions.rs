//! The readable and writable keys of a user, merged into minimal sets of ranges.

use bytes::Bytes;

use crate::state::log::auth_command::{Permission, PermissionType};
use crate::state::log::command::KeySpan;
use crate::state::log::needs::{End, Span};
use crate::state::work;

/// The smallest key. Keys are never empty, so an empty start is normalized to this key.
const FIRST_KEY: &[u8] = b"\0";

/// The union of the permissions of a user's roles.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct PermissionSet {
    read: Ranges,
    write: Ranges,
}

impl PermissionSet {
    pub(super) fn of<'a>(permissions: impl Iterator<Item = &'a Permission>) -> PermissionSet {
        let permissions = Vec::from_iter(permissions);
        let without = |excluded| permissions.iter().filter(move |permission| permission.access() != excluded);
        let union = |excluded| Ranges::union(without(excluded).map(|permission| &permission.span).collect());
        PermissionSet {
            read: union(PermissionType::Write),
            write: union(PermissionType::Read),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.read.0.is_empty() && self.write.0.is_empty()
    }

    pub(super) fn can_write(&self) -> bool {
        !self.write.0.is_empty()
    }

    pub(super) fn allow(&self, access: PermissionType, span: &Span<'_>) -> bool {
        match access {
            PermissionType::Read => self.read.cover(span),
            PermissionType::Write => self.write.cover(span),
            PermissionType::ReadWrite => self.read.cover(span) && self.write.cover(span),
        }
    }

    /// Returns the end of the permitted range that contains `key`, if any.
    pub(super) fn reach(&self, access: PermissionType, key: &[u8]) -> Option<Reach<'_>> {
        match access {
            PermissionType::Read => self.read.reach(key),
            PermissionType::Write => self.write.reach(key),
            PermissionType::ReadWrite => Some(self.read.reach(key)?.min(self.write.reach(key)?)),
        }
    }
}

/// The end of a permitted range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) enum Reach<'a> {
    /// Before this key.
    Before(&'a [u8]),
    /// Unbounded.
    Open,
}

/// Sorted ranges that neither overlap nor touch. A covered key range therefore lies within a single range.
#[derive(Debug, Clone, Default, PartialEq)]
struct Ranges(Vec<KeySpan>);

impl Ranges {
    fn union(mut spans: Vec<&KeySpan>) -> Ranges {
        spans.retain(|span| span.end.as_ref().is_none_or(|end| &end[..] > begin(&span.start)));
        spans.sort_unstable_by_key(|span| begin(&span.start));
        let mut ranges: Vec<KeySpan> = Vec::new();
        for span in spans {
            work::step();
            match ranges.last_mut() {
                Some(KeySpan { end: None, .. }) => break,
                Some(KeySpan { end: Some(end), .. }) if begin(&span.start) <= &end[..] => {
                    if span.end.as_ref().is_none_or(|further| further > end) {
                        ranges.last_mut().into_iter().for_each(|last| last.end.clone_from(&span.end));
                    }
                }
                Some(_) | None => ranges.push(KeySpan {
                    start: Bytes::copy_from_slice(begin(&span.start)),
                    end: span.end.clone(),
                }),
            }
        }
        Ranges(ranges)
    }

    /// Returns whether a key range is covered. An empty range requires permission on its start key.
    fn cover(&self, span: &Span<'_>) -> bool {
        match (self.reach(span.start), span.end) {
            (None, _) => false,
            (Some(Reach::Open), _) | (Some(Reach::Before(_)), End::Single) => true,
            (Some(Reach::Before(end)), End::Before(last)) => last <= end,
            (Some(Reach::Before(_)), End::Open) => false,
        }
    }

    /// Returns the end of the range that contains `key`.
    fn reach(&self, key: &[u8]) -> Option<Reach<'_>> {
        let key = begin(key);
        let before = self.0.partition_point(|range| &range.start[..] <= key);
        match &self.0.get(before.checked_sub(1)?)?.end {
            None => Some(Reach::Open),
            Some(end) => (key < &end[..]).then_some(Reach::Before(end)),
        }
    }
}

fn begin(start: &[u8]) -> &[u8] {
    if start.is_empty() { FIRST_KEY } else { start }
}

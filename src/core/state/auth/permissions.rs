//! The readable and writable keys of a user, merged into minimal sets of ranges.

use std::sync::Arc;

use bytes::Bytes;

use crate::state::log::auth_command::{Permission, PermissionType};
use crate::state::log::command::KeySpan;
use crate::state::log::needs::{End, Span};
use crate::state::work;

/// The smallest key. Keys are never empty, so an empty start is normalized to this key.
const FIRST_KEY: &[u8] = b"\0";

/// Number of roles up to which a user's roles are never merged.
const FEW_ROLES: usize = 8;
/// Number of permissions up to which a role is merged with the other small roles of a user.
const FEW_PERMISSIONS: usize = 4;

/// The permissions of a user, as references to the sets of its roles. Only small roles are copied, so that the memory of a user does not
/// depend on the size of its roles.
#[derive(Debug, Clone)]
pub(super) struct Rights(Arc<[Arc<PermissionSet>]>);

impl Rights {
    /// Takes the permissions of each role, as a list and as a set.
    pub(super) fn of(roles: Vec<(&[Permission], &Arc<PermissionSet>)>) -> Rights {
        let has_many = roles.len() > FEW_ROLES;
        let is_small = |(list, _): &(&[Permission], _)| has_many && list.len() <= FEW_PERMISSIONS;
        let (small, large): (Vec<_>, Vec<_>) = roles.into_iter().partition(is_small);
        let merged = Arc::new(PermissionSet::of(small.into_iter().flat_map(|(list, _)| list)));
        let sets = large.into_iter().map(|(_, set)| set.clone()).chain([merged]);
        Rights(sets.filter(|set| !(set.read.0.is_empty() && set.write.0.is_empty())).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn can_write(&self) -> bool {
        self.0.iter().any(|set| !set.write.0.is_empty())
    }

    /// Returns whether the roles together cover a key range. An empty range requires permission on its start key.
    pub(super) fn allow(&self, access: PermissionType, span: &Span<'_>) -> bool {
        let mut from = span.start;
        loop {
            match (self.reach(access, from), span.end) {
                (None, _) => return false,
                (Some(Reach::Open), _) | (Some(Reach::Before(_)), End::Single) => return true,
                (Some(Reach::Before(end)), End::Before(last)) if last <= end => return true,
                (Some(Reach::Before(end)), End::Before(_) | End::Open) => from = end,
            }
        }
    }

    /// Returns the end of a permitted range that contains `key`, if any. Another permitted range can start there.
    pub(super) fn reach(&self, access: PermissionType, key: &[u8]) -> Option<Reach<'_>> {
        let read = || self.0.iter().filter_map(|set| set.read.reach(key)).max();
        let write = || self.0.iter().filter_map(|set| set.write.reach(key)).max();
        match access {
            PermissionType::Read => read(),
            PermissionType::Write => write(),
            PermissionType::ReadWrite => Some(read()?.min(write()?)),
        }
    }
}

/// The union of a list of permissions.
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
}

/// The end of a permitted range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::state) enum Reach<'a> {
    /// Before this key.
    Before(&'a [u8]),
    /// Unbounded.
    Open,
}

/// Sorted ranges that neither overlap nor touch.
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

    /// Returns the end of the range that contains `key`.
    fn reach(&self, key: &[u8]) -> Option<Reach<'_>> {
        work::step();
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

//! The ordered page index of a table.
//!
//! A lookup searches a dense array with one `u64` per page: the first eight bytes of its separator after the group's common prefix. Unlike
//! a map of separators, these arrays stay in the CPU cache with millions of keys.

use std::iter::successors;

use super::page::Page;
use super::separator::Separator;

/// Maximum number of pages per group.
const MAX_GROUP: usize = 256;

/// Maps keys to pages.
///
/// *Invariant*: separators ascend, and each page holds the keys from its separator up to the next.
#[derive(Debug, Default)]
pub(super) struct Directory {
    groups: Vec<Group>,
}

/// A non-empty run of adjacent pages.
#[derive(Debug)]
struct Group {
    /// Length of the common prefix of all separators except the first. Lookups never need to compare the first separator.
    shared: usize,
    /// The eight bytes after the prefix of each separator. The first entry is unused.
    heads: Vec<u64>,
    pages: Vec<(Separator, Page)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PagePosition(usize, usize);

impl Directory {
    /// The page that a key belongs to; `None` if it is below the first separator.
    pub(super) fn find(&self, key: &[u8]) -> Option<PagePosition> {
        let group = self.groups.partition_point(|group| group.first() <= key).checked_sub(1)?;
        Some(PagePosition(group, self.groups[group].find(key)))
    }

    pub(super) fn first(&self) -> Option<PagePosition> {
        (!self.groups.is_empty()).then_some(PagePosition(0, 0))
    }

    pub(super) fn last(&self) -> Option<PagePosition> {
        let group = self.groups.len().checked_sub(1)?;
        Some(PagePosition(group, self.groups[group].pages.len() - 1))
    }

    pub(super) fn next(&self, PagePosition(group, at): PagePosition) -> Option<PagePosition> {
        if at + 1 < self.groups[group].pages.len() {
            return Some(PagePosition(group, at + 1));
        }
        (group + 1 < self.groups.len()).then_some(PagePosition(group + 1, 0))
    }

    pub(super) fn previous(&self, PagePosition(group, at): PagePosition) -> Option<PagePosition> {
        if let Some(at) = at.checked_sub(1) {
            return Some(PagePosition(group, at));
        }
        let group = group.checked_sub(1)?;
        Some(PagePosition(group, self.groups[group].pages.len() - 1))
    }

    /// Iterates forwards from `place`.
    pub(super) fn up_from(&self, place: Option<PagePosition>) -> impl Iterator<Item = &Page> {
        successors(place, |place| self.next(*place)).map(|place| self.page(place))
    }

    /// Iterates backwards from `place`.
    pub(super) fn down_from(&self, place: Option<PagePosition>) -> impl Iterator<Item = &Page> {
        successors(place, |place| self.previous(*place)).map(|place| self.page(place))
    }

    pub(super) fn page(&self, PagePosition(group, at): PagePosition) -> &Page {
        &self.groups[group].pages[at].1
    }

    pub(super) fn page_mut(&mut self, PagePosition(group, at): PagePosition) -> &mut Page {
        &mut self.groups[group].pages[at].1
    }

    /// Inserts a page after `after`, or at the start for `None`.
    pub(super) fn insert(&mut self, after: Option<PagePosition>, separator: Separator, page: Page) {
        let PagePosition(group, at) = after.map_or(PagePosition(0, 0), |PagePosition(group, at)| PagePosition(group, at + 1));
        let Some(full) = self.groups.get_mut(group) else {
            return self.groups.push(Group::new(vec![(separator, page)]));
        };
        if full.pages.len() < MAX_GROUP {
            return full.insert(at, separator, page);
        }
        // For sequential inserts, keep the old group full.
        let kept = if at == MAX_GROUP { MAX_GROUP } else { MAX_GROUP / 2 };
        let mut upper = full.pages.split_off(kept);
        full.compare();
        match at.checked_sub(kept) {
            Some(at) => upper.insert(at, (separator, page)),
            None => full.insert(at, separator, page),
        }
        self.groups.insert(group + 1, Group::new(upper));
    }

    pub(super) fn remove(&mut self, PagePosition(group, at): PagePosition) -> (Separator, Page) {
        let pages = &mut self.groups[group];
        pages.heads.remove(at);
        let removed = pages.pages.remove(at);
        if pages.pages.is_empty() {
            self.groups.remove(group);
        }
        removed
    }
}

impl Group {
    fn new(pages: Vec<(Separator, Page)>) -> Group {
        let mut group = Group {
            shared: 0,
            heads: Vec::new(),
            pages,
        };
        group.compare();
        group
    }

    /// Recomputes the common prefix and `heads`.
    fn compare(&mut self) {
        let separators = || self.pages.iter().skip(1).map(|(separator, _)| separator.bytes());
        self.shared = match (separators().next(), separators().next_back()) {
            (Some(first), Some(last)) => first.iter().zip(last).take_while(|(first, last)| first == last).count(),
            _ => 0,
        };
        self.heads.clear();
        self.heads.push(0);
        self.heads.extend(separators().map(|separator| head_of(&separator[self.shared..])));
    }

    fn first(&self) -> &[u8] {
        self.pages.first().map_or(&[], |(separator, _)| separator.bytes())
    }

    fn shared(&self) -> &[u8] {
        self.pages.get(1).map_or(&[], |(separator, _)| &separator.bytes()[..self.shared])
    }

    /// Returns the last page whose separator is at most `key`. The key must not be below the first separator.
    fn find(&self, key: &[u8]) -> usize {
        let shared = self.shared();
        let Some(rest) = key.strip_prefix(shared) else {
            return if key < shared { 0 } else { self.pages.len() - 1 };
        };
        let wanted = head_of(rest);
        let heads = &self.heads[1..];
        let (alike, above) = (
            heads.partition_point(|head| *head < wanted),
            heads.partition_point(|head| *head <= wanted),
        );
        alike + self.pages[1 + alike..1 + above].partition_point(|(separator, _)| separator.bytes() <= key)
    }

    fn insert(&mut self, at: usize, separator: Separator, page: Page) {
        let head = separator.bytes().strip_prefix(self.shared()).map(head_of);
        self.pages.insert(at, (separator, page));
        match head {
            Some(head) if at > 0 && self.heads.len() > 1 => self.heads.insert(at, head),
            Some(_) | None => self.compare(),
        }
    }
}

/// Converts the first eight bytes to an order-preserving integer.
fn head_of(bytes: &[u8]) -> u64 {
    match bytes.first_chunk() {
        Some(head) => u64::from_be_bytes(*head),
        None => {
            let mut head = [0; 8];
            head[..bytes.len()].copy_from_slice(bytes);
            u64::from_be_bytes(head)
        }
    }
}

//! A table: pages in key order and a slab for long values.

use std::{iter::once, ops::Bound, sync::Arc};

use super::super::{KeyRange, Order, Visitor};
use super::directory::{Directory, PagePosition};
use super::page::{MAX_PACKED_VALUE, Page, Stored};
use super::separator::Separator;

/// Size of a directory entry: the page struct, its separator, its head and spare capacity.
const PAGE_OVERHEAD: usize = size_of::<Page>() + size_of::<Separator>() + 32;
/// Initial capacity of a scan's key buffer.
const KEY_BYTES: usize = 64;
/// Reference counts in front of a shared value, and the slot that holds it.
const SLOT_OVERHEAD: usize = 16 + size_of::<Option<Arc<[u8]>>>();

/// Long values, by slot. Slots of removed values are used again.
#[derive(Debug, Default)]
pub(super) struct Slab {
    slots: Vec<Option<Arc<[u8]>>>,
    free: Vec<u32>,
    bytes: usize,
}

impl Slab {
    fn insert(&mut self, value: Arc<[u8]>) -> u32 {
        self.bytes += value.len() + SLOT_OVERHEAD;
        if let Some(slot) = self.free.pop() {
            self.slots[slot as usize] = Some(value);
            return slot;
        }
        self.slots.push(Some(value));
        (self.slots.len() - 1) as u32
    }

    fn remove(&mut self, slot: u32) {
        if let Some(value) = self.slots[slot as usize].take() {
            self.bytes -= value.len() + SLOT_OVERHEAD;
            self.free.push(slot);
        }
    }

    fn get(&self, slot: u32) -> Option<&Arc<[u8]>> {
        self.slots.get(slot as usize)?.as_ref()
    }
}

/// Result of a bounded scan.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// The range is exhausted or the visitor stopped.
    Done,
    /// The limit was reached. Resume after this key.
    After(Vec<u8>),
}

/// An ordered map of packed records.
///
/// *Invariants*: a page is never empty and holds the keys from its separator up to the next. The first separator is empty unless the first
/// page was removed. An insert below the first separator then creates a page with the empty separator.
#[derive(Debug)]
pub struct Table {
    pages: Directory,
    slab: Slab,
    page_heap: usize,
    /// Page size in bytes.
    capacity: u16,
}

impl Table {
    pub fn new(capacity: u16) -> Table {
        Table {
            pages: Directory::default(),
            slab: Slab::default(),
            page_heap: 0,
            capacity,
        }
    }

    /// Empties the table and returns its previous contents.
    pub(super) fn take(&mut self) -> Table {
        std::mem::replace(self, Table::new(self.capacity))
    }

    /// Returns the value of `key`. Short values are copied, which saves a reference count per value.
    pub(super) fn get(&self, key: &[u8]) -> Option<Arc<[u8]>> {
        let page = self.pages.page(self.pages.find(key)?);
        match page.value(page.search(key).ok()?) {
            Stored::Packed(bytes) => Some(Arc::from(bytes)),
            Stored::Slot(slot) => self.slab.get(slot).cloned(),
        }
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, key: &[u8], value: &Arc<[u8]>) {
        // Fast path for sequential inserts, such as history rows and snapshot loading.
        let last = self.pages.last().filter(|last| self.pages.page(*last).ends_before(key));
        let Some(place) = last.or_else(|| self.pages.find(key)) else {
            let stored = store_value(&mut self.slab, value);
            let mut page = Page::new(self.capacity);
            page.insert(0, key, stored);
            return self.add_page(None, Separator::default(), page);
        };
        let page = self.pages.page_mut(place);
        let heap_before = page.heap();
        let position = if last.is_some() { Err(page.len()) } else { page.search(key) };
        if let Ok(i) = position {
            if let Stored::Slot(slot) = page.value(i) {
                self.slab.remove(slot);
            }
            page.forget(i);
        }
        let i = position.unwrap_or_else(|i| i);
        let stored = store_value(&mut self.slab, value);
        let new_page = insert(page, i, key, stored);
        self.page_heap = self.page_heap + page.heap() - heap_before;
        if let Some((separator, page)) = new_page {
            self.add_page(Some(place), separator, page);
        }
    }

    /// Removes `key` if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        let Some(place) = self.pages.find(key) else { return };
        let page = self.pages.page_mut(place);
        let Ok(i) = page.search(key) else { return };
        if let Stored::Slot(slot) = page.value(i) {
            self.slab.remove(slot);
        }
        let heap_before = page.heap();
        page.remove(i);
        self.page_heap = self.page_heap + page.heap() - heap_before;
        if page.len() == 0 {
            self.remove_page(place);
        } else if page.is_sparse() {
            self.join_neighbours(place);
        }
    }

    /// Visits at most `limit` records of the range.
    pub fn scan(&self, range: KeyRange<'_>, order: Order, limit: usize, visit: Visitor<'_>) -> Step {
        match order {
            Order::Asc => self.scan_up(range, limit, visit),
            Order::Desc => self.scan_down(range, limit, visit),
        }
    }

    /// Heap held, estimated.
    pub fn heap(&self) -> usize {
        self.page_heap + self.slab.bytes
    }

    fn scan_up(&self, (low, high): KeyRange<'_>, mut limit: usize, visit: Visitor<'_>) -> Step {
        let first = match low {
            Bound::Included(key) | Bound::Excluded(key) => self.pages.find(key),
            Bound::Unbounded => None,
        };
        let begin = first.map_or(0, |first| lower_index(self.pages.page(first), low));
        let begins = once(begin).chain(std::iter::repeat(0));
        let mut key = Vec::with_capacity(KEY_BYTES);
        for (page, begin) in self.pages.up_from(first.or_else(|| self.pages.first())).zip(begins) {
            page.begin(&mut key);
            for i in begin..page.len() {
                let value = page.read(i, &mut key);
                if !is_below(&key, high) || visit(&key, self.value(value)).is_break() {
                    return Step::Done;
                }
                limit -= 1;
                if limit == 0 {
                    return Step::After(key);
                }
            }
        }
        Step::Done
    }

    fn scan_down(&self, (low, high): KeyRange<'_>, mut limit: usize, visit: Visitor<'_>) -> Step {
        let last = match high {
            Bound::Included(key) | Bound::Excluded(key) => self.pages.find(key),
            Bound::Unbounded => self.pages.last(),
        };
        let (mut from, mut key) = (Some(high), Vec::with_capacity(KEY_BYTES));
        for page in self.pages.down_from(last) {
            let end = from.take().map_or(page.len(), |high| upper_index(page, high));
            page.begin(&mut key);
            for i in (0..end).rev() {
                let value = page.read(i, &mut key);
                if !is_above(&key, low) || visit(&key, self.value(value)).is_break() {
                    return Step::Done;
                }
                limit -= 1;
                if limit == 0 {
                    return Step::After(key);
                }
            }
        }
        Step::Done
    }

    fn value<'a>(&'a self, value: Stored<'a>) -> &'a [u8] {
        match value {
            Stored::Packed(bytes) => bytes,
            Stored::Slot(slot) => self.slab.get(slot).map_or(&[], |value| value),
        }
    }

    fn add_page(&mut self, after: Option<PagePosition>, separator: Separator, page: Page) {
        self.page_heap += PAGE_OVERHEAD + separator.heap() + page.heap();
        self.pages.insert(after, separator, page);
    }

    fn remove_page(&mut self, place: PagePosition) -> Page {
        let (separator, page) = self.pages.remove(place);
        self.page_heap -= PAGE_OVERHEAD + separator.heap() + page.heap();
        page
    }

    /// Merges a sparse page with a neighbor, so that compaction does not leave nearly empty pages.
    fn join_neighbours(&mut self, place: PagePosition) {
        let can_join = |(page, next): &(PagePosition, PagePosition)| self.pages.page(*page).can_join(self.pages.page(*next));
        let left = self.pages.previous(place).map(|left| (left, place));
        let right = self.pages.next(place).map(|right| (place, right));
        let Some((page, next)) = left.filter(can_join).or_else(|| right.filter(can_join)) else {
            return;
        };
        // Remove the later page, so that the position of the earlier page stays valid.
        let next = self.remove_page(next);
        let page = self.pages.page_mut(page);
        let heap_before = page.heap();
        page.join(&next);
        self.page_heap = self.page_heap + page.heap() - heap_before;
    }
}

/// Packs a short value or moves a long value to the slab.
fn store_value<'a>(slab: &mut Slab, value: &'a Arc<[u8]>) -> Stored<'a> {
    match value.len() {
        0..=MAX_PACKED_VALUE => Stored::Packed(value),
        _ => Stored::Slot(slab.insert(value.clone())),
    }
}

/// Inserts a record before record `i` and returns a new page if it did not fit. An append starts a new page, so sequential inserts leave
/// full pages. Other inserts split the page.
fn insert(page: &mut Page, i: usize, key: &[u8], stored: Stored<'_>) -> Option<(Separator, Page)> {
    if page.fits(key, stored) {
        page.insert(i, key, stored);
        return None;
    }
    if i == page.len() {
        return Some((Separator::between(&page.key(page.len() - 1), key), page.next(key, stored)));
    }
    let (kept, mut right) = page.split(i, key);
    // At the split point, insert into the smaller page.
    let is_right = right.len() > 0 && (i > kept || (i == kept && right.size() <= page.size()));
    if is_right {
        right.insert(i - kept, key, stored);
    } else {
        page.insert(i, key, stored);
    }
    (right.len() > 0).then(|| (Separator::between(&page.key(page.len() - 1), &right.key(0)), right))
}

/// Index of the first record not below `low`.
fn lower_index(page: &Page, low: Bound<&[u8]>) -> usize {
    match low {
        Bound::Included(key) => page.search(key).unwrap_or_else(|i| i),
        Bound::Excluded(key) => page.search(key).map_or_else(|i| i, |i| i + 1),
        Bound::Unbounded => 0,
    }
}

/// Index after the last record not above `high`.
fn upper_index(page: &Page, high: Bound<&[u8]>) -> usize {
    match high {
        Bound::Included(key) => page.search(key).map_or_else(|i| i, |i| i + 1),
        Bound::Excluded(key) => page.search(key).unwrap_or_else(|i| i),
        Bound::Unbounded => page.len(),
    }
}

fn is_below(key: &[u8], high: Bound<&[u8]>) -> bool {
    match high {
        Bound::Included(bound) => key <= bound,
        Bound::Excluded(bound) => key < bound,
        Bound::Unbounded => true,
    }
}

fn is_above(key: &[u8], low: Bound<&[u8]>) -> bool {
    match low {
        Bound::Included(bound) => key >= bound,
        Bound::Excluded(bound) => key > bound,
        Bound::Unbounded => true,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::ControlFlow;

    use proptest::prelude::*;

    use super::*;

    /// Generates keys with long, short and no common prefixes, including short keys and trailing zeros.
    fn any_key() -> impl Strategy<Value = Vec<u8>> {
        let some = prop::collection::vec(prop::sample::select(vec![0, 1, b'a', 0xff]), 0..6);
        let run = (
            prop::sample::select(vec![0, b'a']),
            prop::sample::select(vec![1, 2, 130, 5000]),
            0..2000_u16,
        );
        let revision = |n: u64| [&n.to_be_bytes()[..], &[0; 4]].concat();
        prop_oneof![
            some,
            run.prop_map(|(byte, len, n)| [&vec![byte; len][..], &n.to_be_bytes()].concat()),
            (0..2000_u64).prop_map(revision),
        ]
    }

    /// Generates a key and a value length. `None` deletes the next existing key.
    fn any_change() -> impl Strategy<Value = (Vec<u8>, Option<usize>)> {
        let len = prop_oneof![9 => 0..40_usize, 1 => 0..2 * MAX_PACKED_VALUE];
        (any_key(), prop::option::weighted(0.6, len))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 20, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn table_behaves_like_a_btree_map(changes in prop::collection::vec(any_change(), 0..800), capacity in prop::sample::select(vec![4096, 16384])) {
            let (mut table, mut map) = (Table::new(capacity), BTreeMap::<Vec<u8>, Arc<[u8]>>::new());
            for (n, (key, len)) in changes.iter().enumerate() {
                let value = len.map(|len| Arc::from(vec![n as u8; len]));
                let next = map.range(key.clone()..).next().map(|(key, _)| key.clone());
                match (value, next) {
                    (Some(value), _) => {
                        table.put(key, &value);
                        map.insert(key.clone(), value);
                    }
                    (None, next) => {
                        let key = next.unwrap_or_else(|| key.clone());
                        table.delete(&key);
                        map.remove(&key);
                    }
                }
                prop_assert_eq!(table.get(key), map.get(key).cloned());
            }
            for order in [Order::Asc, Order::Desc] {
                let mut found = Vec::new();
                let step = table.scan((Bound::Unbounded, Bound::Unbounded), order, usize::MAX, &mut |key, value| {
                    found.push((key.to_vec(), Arc::from(value)));
                    ControlFlow::Continue(())
                });
                prop_assert_eq!(step, Step::Done);
                if order == Order::Desc {
                    found.reverse();
                }
                prop_assert!(found.iter().map(|(key, value)| (key, value)).eq(map.iter()));
            }
            map.keys().for_each(|key| table.delete(key));
            prop_assert_eq!(table.heap(), 0);
        }
    }
}

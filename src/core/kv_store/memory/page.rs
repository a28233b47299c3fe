//! A slotted page: adjacent records of a table, packed into a single allocation.
//!
//! ```text
//! prefix | record … | free | entry …
//! entry  = head (the two key bytes after the prefix, zero-padded) | record offset (u16)
//! record = key length without the prefix | value length (varints) | key after the head | value
//! ```
//!
//! The common prefix of all keys is stored once. Records are in insertion order. Entries are in key order and grow from the end of the
//! page, so most comparisons do not need to read a record. A value that is too long to pack is stored in the table's
//! [`Slab`](super::table::Slab), and the record holds its slot (u32).

use std::cmp::Ordering;
use std::ops::Range;

/// Longest value that is packed into a page. Longer ones are shared, never copied.
pub(super) const MAX_PACKED_VALUE: usize = 1024;

/// Sentinel value length for a value stored in the slab.
const IN_SLAB: usize = MAX_PACKED_VALUE + 1;
const HEAD: usize = 2;
const ENTRY: usize = HEAD + size_of::<u16>();

/// Representation of a value in a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stored<'a> {
    /// Inline bytes, at most [`MAX_PACKED_VALUE`].
    Packed(&'a [u8]),
    /// A slot of the slab.
    Slot(u32),
}

/// A page of packed records.
///
/// *Invariants*: each entry points to a complete record, and keys ascend. Offsets fit into 16 bits, because a full page is split before an
/// insert and stays below 54 KiB even with the longest keys.
#[derive(Debug, Default)]
pub(super) struct Page {
    bytes: Box<[u8]>,
    /// Nominal size, at most 16 KiB. The page is split when a record does not fit. Equal allocation sizes limit heap fragmentation: pages
    /// that grow on demand use 10 % more memory for a million records.
    capacity: u16,
    count: u16,
    prefix_len: u16,
    /// Offset of the free space.
    used: u16,
    /// Bytes of removed records before `used`.
    dead: u16,
}

/// A decoded record.
struct Record<'a> {
    /// Key length without the prefix.
    key_len: usize,
    /// Key bytes after the head.
    tail: &'a [u8],
    value: Stored<'a>,
    /// Encoded size.
    len: usize,
}

impl Page {
    pub(super) fn new(capacity: u16) -> Page {
        Page {
            capacity,
            ..Page::default()
        }
    }

    /// Creates the following page for a key above all keys of this page. Its prefix is shared with this page's last key.
    pub(super) fn next(&self, key: &[u8], value: Stored<'_>) -> Page {
        let shared = common(&self.key(self.len() - 1), key);
        let needed = shared + record_len(key.len() - shared, value) + ENTRY;
        let mut next = Page::allocated(self.capacity, &key[..shared], needed.max(self.capacity()));
        next.insert(0, key, value);
        next
    }

    fn capacity(&self) -> usize {
        usize::from(self.capacity)
    }

    /// Whether a record fits. An empty page accepts any record.
    pub(super) fn fits(&self, key: &[u8], value: Stored<'_>) -> bool {
        self.len() == 0 || self.size_with(key, value) <= self.capacity()
    }

    /// Whether the page should be merged with a neighbor.
    pub(super) fn is_sparse(&self) -> bool {
        self.size() < self.capacity() * 3 / 8
    }

    /// Number of records.
    pub(super) fn len(&self) -> usize {
        usize::from(self.count)
    }

    /// Bytes in use.
    pub(super) fn size(&self) -> usize {
        usize::from(self.used - self.dead) + self.len() * ENTRY
    }

    /// Upper bound on the size after inserting a record, which may shorten the prefix.
    fn size_with(&self, key: &[u8], value: Stored<'_>) -> usize {
        let shared = self.shared_with(key);
        self.size_with_prefix(shared) + record_len(key.len() - shared, value) + ENTRY
    }

    /// Upper bound on the size with a prefix of `shared` bytes.
    fn size_with_prefix(&self, shared: usize) -> usize {
        match usize::from(self.prefix_len) - shared {
            0 => self.size(),
            // Each key grows by `more` bytes, and its length may need another byte.
            more => self.size() + self.len() * (more + 1),
        }
    }

    /// Heap held, without the allocator's own overhead.
    pub(super) fn heap(&self) -> usize {
        self.bytes.len()
    }

    fn prefix(&self) -> &[u8] {
        &self.bytes[..usize::from(self.prefix_len)]
    }

    /// Length of the common prefix of the page and `key`.
    fn shared_with(&self, key: &[u8]) -> usize {
        if key.starts_with(self.prefix()) {
            self.prefix().len()
        } else {
            common(self.prefix(), key)
        }
    }

    /// Returns the head and offset of record `i`.
    #[inline]
    fn entry(&self, i: usize) -> ([u8; HEAD], usize) {
        let at = self.bytes.len() - (i + 1) * ENTRY;
        let [a, b, low, high] = [self.bytes[at], self.bytes[at + 1], self.bytes[at + 2], self.bytes[at + 3]];
        ([a, b], usize::from(u16::from_le_bytes([low, high])))
    }

    #[inline]
    fn record_at(&self, place: usize) -> Record<'_> {
        let bytes = &self.bytes[place..];
        let (key_len, rest) = varint(bytes);
        let (value_len, rest) = varint(rest);
        let (tail, rest) = rest.split_at(key_len.saturating_sub(HEAD));
        let (value, held) = match value_len {
            IN_SLAB => (
                Stored::Slot(u32::from_le_bytes([rest[0], rest[1], rest[2], rest[3]])),
                size_of::<u32>(),
            ),
            len => (Stored::Packed(&rest[..len]), len),
        };
        Record {
            key_len,
            tail,
            value,
            len: bytes.len() - rest.len() + held,
        }
    }

    /// The value of record `i`.
    pub(super) fn value(&self, i: usize) -> Stored<'_> {
        self.record_at(self.entry(i).1).value
    }

    /// Sets `key` to the page prefix, in preparation for [`read`](Self::read).
    pub(super) fn begin(&self, key: &mut Vec<u8>) {
        key.clear();
        key.extend_from_slice(self.prefix());
    }

    /// Returns the value of record `i` and writes its key to `key`, which must have been prepared by [`begin`](Self::begin).
    #[inline]
    pub(super) fn read(&self, i: usize, key: &mut Vec<u8>) -> Stored<'_> {
        let (head, place) = self.entry(i);
        let record = self.record_at(place);
        key.truncate(usize::from(self.prefix_len));
        if record.key_len >= HEAD {
            key.extend_from_slice(&head);
            key.extend_from_slice(record.tail);
        } else {
            key.extend_from_slice(&head[..record.key_len]);
        }
        record.value
    }

    /// The key of record `i`.
    pub(super) fn key(&self, i: usize) -> Vec<u8> {
        let mut key = Vec::new();
        self.begin(&mut key);
        self.read(i, &mut key);
        key
    }

    /// Returns the index of `key` (`Ok`) or its insertion point (`Err`).
    pub(super) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Some(key) = key.strip_prefix(self.prefix()) else {
            return Err(if key < self.prefix() { 0 } else { self.len() });
        };
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = low.midpoint(high);
            match self.compare(middle, key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Whether all keys of the page are less than `key`.
    pub(super) fn ends_before(&self, key: &[u8]) -> bool {
        match (self.len().checked_sub(1), key.strip_prefix(self.prefix())) {
            (Some(last), Some(key)) => self.compare(last, key).is_lt(),
            (Some(_), None) => key > self.prefix(),
            (None, _) => true,
        }
    }

    /// Compares the key of record `i` with `key`, both without the prefix.
    #[inline]
    fn compare(&self, i: usize, key: &[u8]) -> Ordering {
        let (head, place) = self.entry(i);
        head.cmp(&head_of(key)).then_with(|| {
            let record = self.record_at(place);
            match key.get(HEAD..) {
                Some(tail) if record.key_len >= HEAD => record.tail.cmp(tail),
                // Equal heads can differ in their zero padding, so the length decides.
                Some(_) | None => record.key_len.cmp(&key.len()),
            }
        })
    }

    /// Inserts a record in front of record `i`.
    pub(super) fn insert(&mut self, i: usize, key: &[u8], value: Stored<'_>) {
        if self.bytes.is_empty() {
            let needed = key.len() + record_len(0, value) + ENTRY;
            *self = Page::allocated(self.capacity, key, needed.max(self.capacity()));
        }
        let shared = self.shared_with(key);
        if shared < usize::from(self.prefix_len) || self.free() < record_len(key.len() - shared, value) + ENTRY {
            *self = self.rebuilt(&key[..shared], self.size_with(key, value).max(self.capacity()));
        }
        self.write(i, &key[shared..], value);
    }

    /// Removes record `i` and shrinks the page if more than half of it is unused.
    pub(super) fn remove(&mut self, i: usize) {
        self.forget(i);
        if self.bytes.len() - self.size() > self.capacity() / 2 {
            *self = self.rebuilt(self.prefix(), self.size().next_multiple_of(self.capacity() / 8));
        }
    }

    /// Removes record `i` without shrinking the page, for a replacement.
    pub(super) fn forget(&mut self, i: usize) {
        let (_, place) = self.entry(i);
        let len = self.record_at(place).len;
        if place + len == usize::from(self.used) {
            self.used -= len as u16;
        } else {
            self.dead += len as u16;
        }
        let entries = self.bytes.len() - self.len() * ENTRY;
        let end = self.bytes.len() - (i + 1) * ENTRY;
        self.bytes.copy_within(entries..end, entries + ENTRY);
        self.count -= 1;
    }

    /// Moves the upper records to a new page, so that `key` fits before record `i`. Returns the number of remaining records and the new
    /// page.
    ///
    /// The split is at the midpoint, or an eighth from the edge if `i` is near that edge. Almost sequential inserts (many clients with a
    /// shared counter) would otherwise leave half-empty pages. All records move if `key` sorts first and does not have the page prefix.
    pub(super) fn split(&mut self, i: usize, key: &[u8]) -> (usize, Page) {
        if i == 0 && !key.starts_with(self.prefix()) {
            let empty = Page::new(self.capacity);
            return (0, std::mem::replace(self, empty));
        }
        if self.len() < 2 {
            return (self.len(), Page::new(self.capacity));
        }
        // Cumulative record sizes in key order.
        let begins: Vec<usize> = (0..self.len())
            .scan(0, |end, i| Some(std::mem::replace(end, *end + self.record_at(self.entry(i).1).len)))
            .collect();
        let eighth = (self.size() - self.len() * ENTRY) / 8;
        let cut = match begins.get(i) {
            Some(near_begin) if *near_begin <= eighth => eighth,
            Some(within) if *within < 7 * eighth => 4 * eighth,
            Some(_) | None => 7 * eighth,
        };
        let at = begins.partition_point(|begin| *begin < cut).clamp(1, self.len() - 1);
        let right = self.part(at..self.len());
        *self = self.part(0..at);
        (at, right)
    }

    /// Whether this page and the next can be merged with enough free space to avoid an immediate split.
    pub(super) fn can_join(&self, next: &Page) -> bool {
        let shared = common(self.prefix(), next.prefix());
        self.size_with_prefix(shared) + next.size_with_prefix(shared) <= self.capacity() * 3 / 4
    }

    /// Merges the next page into this page.
    pub(super) fn join(&mut self, next: &Page) {
        let shared = common(self.prefix(), next.prefix());
        let mut joined = self.rebuilt(&self.prefix()[..shared], self.capacity());
        joined.append(next, 0..next.len());
        *self = joined;
    }

    /// Copies a range of records to a new page, whose prefix may be longer.
    fn part(&self, records: Range<usize>) -> Page {
        let (first, last) = (self.key(records.start), self.key(records.end - 1));
        let mut part = Page::allocated(self.capacity, &first[..common(&first, &last)], self.size().max(self.capacity()));
        part.append(self, records);
        part
    }

    /// Copies all records to a new page with another common prefix.
    fn rebuilt(&self, prefix: &[u8], allocated: usize) -> Page {
        let mut page = Page::allocated(self.capacity, prefix, allocated);
        page.append(self, 0..self.len());
        page
    }

    fn allocated(capacity: u16, prefix: &[u8], allocated: usize) -> Page {
        assert!(allocated <= usize::from(u16::MAX), "a page of {allocated} bytes");
        let mut bytes = vec![0; allocated].into_boxed_slice();
        bytes[..prefix.len()].copy_from_slice(prefix);
        Page {
            bytes,
            capacity,
            count: 0,
            prefix_len: prefix.len() as u16,
            used: prefix.len() as u16,
            dead: 0,
        }
    }

    /// Appends records of another page. Their keys must be greater than all existing keys.
    fn append(&mut self, from: &Page, records: Range<usize>) {
        let mut key = Vec::new();
        from.begin(&mut key);
        for i in records {
            let value = from.read(i, &mut key);
            self.write(self.len(), &key[usize::from(self.prefix_len)..], value);
        }
    }

    /// Bytes between the records and their entries.
    fn free(&self) -> usize {
        self.bytes.len() - usize::from(self.used) - self.len() * ENTRY
    }

    /// Writes a record into the free space, which must be sufficient. `key` excludes the prefix.
    fn write(&mut self, i: usize, key: &[u8], stored: Stored<'_>) {
        let slot;
        let (value_len, value) = match stored {
            Stored::Packed(bytes) => (bytes.len(), bytes),
            Stored::Slot(n) => {
                slot = n.to_le_bytes();
                (IN_SLAB, slot.as_slice())
            }
        };
        let ([a, b], [low, high]) = (head_of(key), self.used.to_le_bytes());
        let mut at = usize::from(self.used);
        at += push_varint(&mut self.bytes[at..], key.len());
        at += push_varint(&mut self.bytes[at..], value_len);
        for part in [key.get(HEAD..).unwrap_or_default(), value] {
            self.bytes[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        self.used = at as u16;
        let entries = self.bytes.len() - self.len() * ENTRY;
        let end = self.bytes.len() - i * ENTRY;
        self.bytes.copy_within(entries..end, entries - ENTRY);
        self.bytes[end - ENTRY..end].copy_from_slice(&[a, b, low, high]);
        self.count += 1;
    }
}

/// Returns the first two bytes of a key, zero-padded.
#[inline]
fn head_of(key: &[u8]) -> [u8; HEAD] {
    match key {
        [a, b, ..] => [*a, *b],
        [a] => [*a, 0],
        [] => [0, 0],
    }
}

/// Length of the common prefix.
fn common(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// Encoded size of a record. `key_len` excludes the prefix.
fn record_len(key_len: usize, value: Stored<'_>) -> usize {
    let (value_len, held) = match value {
        Stored::Packed(bytes) => (bytes.len(), bytes.len()),
        Stored::Slot(_) => (IN_SLAB, size_of::<u32>()),
    };
    varint_len(key_len) + varint_len(value_len) + key_len.saturating_sub(HEAD) + held
}

// Varints have at most two bytes, because keys and packed values are shorter than 2^14.

fn varint_len(number: usize) -> usize {
    if number < 0x80 { 1 } else { 2 }
}

fn push_varint(out: &mut [u8], number: usize) -> usize {
    if number < 0x80 {
        out[0] = number as u8;
        return 1;
    }
    (out[0], out[1]) = (number as u8 | 0x80, (number >> 7) as u8);
    2
}

#[inline]
fn varint(bytes: &[u8]) -> (usize, &[u8]) {
    let low = usize::from(bytes[0]);
    if low < 0x80 {
        return (low, &bytes[1..]);
    }
    (low & 0x7f | usize::from(bytes[1]) << 7, &bytes[2..])
}

//! Writes a bbolt file sequentially, from the leaves to the root.
//!
//! *Invariants*
//! - The writer buffers one leaf and one branch per level.
//! - Each branch has at least two children. etcd opens a file with a smaller branch, but panics at a later compaction.
//! - Equal records produce equal pages, so a first pass can determine the [`Layout`] for the meta pages.

use bytes::BufMut as _;

use super::{BRANCH, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, META, VERSION, seal_meta};

const META_PAGES: u64 = 2;
const MIN_CHILDREN: usize = 2;
/// A packed leaf has at most one unused byte in this many.
const BYTES_PER_UNUSED: usize = 32;
const NO_FREELIST: u64 = u64::MAX;

/// The content of the meta pages, which is known after the last record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    page_bytes: usize,
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        self.pages * self.page_bytes as u64
    }

    /// Returns the first two pages of the file.
    pub fn meta_pages(&self) -> Vec<u8> {
        let mut pages = Vec::new();
        for number in 0..META_PAGES {
            let start = pages.len();
            put_header(&mut pages, number, META, 0, 0);
            for field in [MAGIC, VERSION, self.page_bytes as u32, 0] {
                pages.put_u32_le(field);
            }
            let transaction = META_PAGES - number;
            for field in [self.root, 0, NO_FREELIST, self.pages, transaction] {
                pages.put_u64_le(field);
            }
            pages.resize(start + self.page_bytes, 0);
            seal_meta(&mut pages[start..]);
        }
        pages
    }
}

/// Produces the pages that follow the meta pages.
pub struct Writer {
    page_bytes: usize,
    next_page: u64,
    output: Vec<u8>,
    /// Key length and value length of the records in the open leaf.
    lengths: Vec<(usize, usize)>,
    /// Keys and values of the open leaf.
    data: Vec<u8>,
    /// The children of the open branches, lowest level first.
    levels: Vec<Vec<Child>>,
    /// Name and root page of the finished buckets.
    buckets: Vec<(&'static str, u64)>,
}

struct Child {
    first_key: Vec<u8>,
    page: u64,
}

impl Writer {
    /// Creates a writer. `page_bytes` is a power of two from 128 to 65536.
    pub fn new(page_bytes: usize) -> Writer {
        Writer {
            page_bytes,
            next_page: META_PAGES,
            output: Vec::new(),
            lengths: Vec::new(),
            data: Vec::new(),
            levels: Vec::new(),
            buckets: Vec::new(),
        }
    }

    /// Appends a record to the current bucket. Keys must ascend.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        let needed = HEADER_BYTES + (self.lengths.len() + 1) * ELEMENT_BYTES + self.data.len() + key.len() + value.len();
        if needed > self.page_bytes && !self.lengths.is_empty() {
            let leaf = self.write_leaf(0);
            self.add_child(0, leaf);
        }
        self.append(key, value);
    }

    /// Like [`put`](Self::put), but extends a leaf over further pages instead of leaving much of a page unused.
    pub(in crate::snapshot::etcd) fn put_packed(&mut self, key: &[u8], value: &[u8]) {
        let used = HEADER_BYTES + self.lengths.len() * ELEMENT_BYTES + self.data.len();
        let allocated = used.next_multiple_of(self.page_bytes);
        let fits = used + ELEMENT_BYTES + key.len() + value.len() <= allocated;
        // As in bbolt, even the largest records share a leaf.
        if fits || self.lengths.len() < MIN_CHILDREN || (allocated - used) * BYTES_PER_UNUSED > allocated {
            self.append(key, value);
        } else {
            self.put(key, value);
        }
    }

    /// Finishes the current bucket and names it. The next record starts another bucket.
    pub fn end_bucket(&mut self, name: &'static str) {
        let mut top = self.write_leaf(0);
        let mut level = 0;
        while level < self.levels.len() {
            self.add_child(level, top);
            let children = std::mem::take(&mut self.levels[level]);
            top = self.write_branch(children);
            level += 1;
        }
        self.levels.clear();
        self.buckets.push((name, top.page));
    }

    /// Writes the root page after the last bucket.
    pub fn finish(&mut self) -> Layout {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort_unstable();
        for (name, root) in buckets {
            self.append(name.as_bytes(), &[root.to_le_bytes(), [0; 8]].concat());
        }
        let root = self.write_leaf(IS_BUCKET).page;
        Layout {
            page_bytes: self.page_bytes,
            root,
            pages: self.next_page,
        }
    }

    /// Returns the pages that were completed since the last call.
    pub fn take_pages(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    fn append(&mut self, key: &[u8], value: &[u8]) {
        self.lengths.push((key.len(), value.len()));
        self.data.extend_from_slice(key);
        self.data.extend_from_slice(value);
    }

    fn add_child(&mut self, level: usize, child: Child) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        let children = &mut self.levels[level];
        children.push(child);
        if children.len() >= 2 * MIN_CHILDREN && branch_bytes(children) > self.page_bytes {
            // The next branch may be the last of its level, so it starts with the minimum number of children.
            let rest = children.split_off(children.len() - MIN_CHILDREN);
            let full = std::mem::replace(children, rest);
            let branch = self.write_branch(full);
            self.add_child(level + 1, branch);
        }
    }

    fn write_leaf(&mut self, flags: u32) -> Child {
        let count = self.lengths.len();
        let (page, end) = self.begin_page(LEAF, count, HEADER_BYTES + count * ELEMENT_BYTES + self.data.len());
        let mut offset = count * ELEMENT_BYTES;
        for &(key_bytes, value_bytes) in &self.lengths {
            for field in [flags, offset as u32, key_bytes as u32, value_bytes as u32] {
                self.output.put_u32_le(field);
            }
            offset = offset + key_bytes + value_bytes - ELEMENT_BYTES;
        }
        self.output.extend_from_slice(&self.data);
        self.output.resize(end, 0);
        let first_key = self.data[..self.lengths.first().map_or(0, |lengths| lengths.0)].to_vec();
        self.lengths.clear();
        self.data.clear();
        Child { first_key, page }
    }

    fn write_branch(&mut self, mut children: Vec<Child>) -> Child {
        let (page, end) = self.begin_page(BRANCH, children.len(), branch_bytes(&children));
        let mut offset = children.len() * ELEMENT_BYTES;
        for child in &children {
            self.output.put_u32_le(offset as u32);
            self.output.put_u32_le(child.first_key.len() as u32);
            self.output.put_u64_le(child.page);
            offset = offset + child.first_key.len() - ELEMENT_BYTES;
        }
        for child in &children {
            self.output.extend_from_slice(&child.first_key);
        }
        self.output.resize(end, 0);
        let first_key = children.swap_remove(0).first_key;
        Child { first_key, page }
    }

    /// Allocates pages for `bytes` and writes the header. Returns the page number and the end of the pages in the output.
    fn begin_page(&mut self, kind: u16, count: usize, bytes: usize) -> (u64, usize) {
        let (page, pages) = (self.next_page, bytes.div_ceil(self.page_bytes));
        self.next_page += pages as u64;
        let end = self.output.len() + pages * self.page_bytes;
        put_header(&mut self.output, page, kind, count as u16, pages as u32 - 1);
        (page, end)
    }
}

fn branch_bytes(children: &[Child]) -> usize {
    HEADER_BYTES + children.iter().map(|child| ELEMENT_BYTES + child.first_key.len()).sum::<usize>()
}

fn put_header(output: &mut Vec<u8>, number: u64, kind: u16, count: u16, overflow: u32) {
    output.put_u64_le(number);
    output.put_u16_le(kind);
    output.put_u16_le(count);
    output.put_u32_le(overflow);
}

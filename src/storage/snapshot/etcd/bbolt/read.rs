//! Reads the buckets of an untrusted bbolt file in key order.
//!
//! *Invariants*
//! - Each page number, offset and length is checked before its use.
//! - A cursor buffers one path of the tree, and reads at most as many pages as the file has.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};

use super::{BRANCH, BUCKET_BYTES, CHECKED, ELEMENT_BYTES, HEADER_BYTES, IS_BUCKET, LEAF, MAGIC, VERSION, fnv1a};
use crate::snapshot::etcd::{EtcdFileError, corrupt};

/// The accepted page sizes, as powers of two. etcd uses the page size of its machine.
const PAGE_SHIFTS: std::ops::RangeInclusive<u32> = 7..=16;
/// Maximum size of a page with its overflow. A leaf has up to four large values, and etcd recommends at most 10 MiB per value.
const MAX_NODE_BYTES: u64 = 256 << 20;
const MAX_DEPTH: usize = 64;

/// The bytes of a file.
pub trait Source: Send + Sync {
    /// Returns the number of bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`.
    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Source for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }
}

impl Source for Vec<u8> {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes = usize::try_from(offset).ok().and_then(|at| self.get(at..)?.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

#[derive(Clone, Copy)]
struct Meta {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl Meta {
    /// Returns the valid meta page of the last transaction.
    fn newest(source: &dyn Source) -> Result<Meta, EtcdFileError> {
        let first = Meta::read(source, 0)?;
        let mut second = None;
        // The position of page 1 is unknown if page 0 is corrupted.
        for offset in PAGE_SHIFTS.map(|shift| 1 << shift) {
            if second.is_none() && first.is_none_or(|first| first.page_bytes == offset) {
                second = Meta::read(source, offset)?.filter(|meta| meta.page_bytes == offset);
            }
        }
        let newest = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        newest.ok_or_else(|| corrupt("it has no valid meta page"))
    }

    fn read(source: &dyn Source, offset: u64) -> Result<Option<Meta>, EtcdFileError> {
        let mut page = [0; CHECKED.end + 8];
        if source.size()? < offset + page.len() as u64 {
            return Ok(None);
        }
        source.fill(&mut page, offset)?;
        let mut fields = &page[HEADER_BYTES..];
        let [magic, version, page_bytes, _flags] = std::array::from_fn(|_| fields.get_u32_le());
        let [root, _sequence, _freelist, pages, transaction, checksum] = std::array::from_fn(|_| fields.get_u64_le());
        let is_valid = (magic, version, checksum) == (MAGIC, VERSION, fnv1a(&page[CHECKED]))
            && page_bytes.is_power_of_two()
            && PAGE_SHIFTS.contains(&page_bytes.ilog2());
        Ok(is_valid.then_some(Meta {
            page_bytes: page_bytes.into(),
            root,
            pages,
            transaction,
        }))
    }
}

/// An open bbolt file. Cheap to clone.
#[derive(Clone)]
pub struct Database {
    source: Arc<dyn Source>,
    meta: Meta,
}

impl Database {
    /// Returns the size of the used pages according to the meta pages, which are within the first 128 KiB.
    ///
    /// # Errors
    /// The source is unreadable or has no valid meta page.
    pub fn declared_bytes(source: &dyn Source) -> Result<u64, EtcdFileError> {
        Meta::newest(source).map(|meta| meta.pages.saturating_mul(meta.page_bytes))
    }

    /// Opens a file at its last transaction.
    ///
    /// # Errors
    /// The source is unreadable, truncated or has no valid meta page.
    pub fn open(source: Arc<dyn Source>) -> Result<Database, EtcdFileError> {
        let meta = Meta::newest(&*source)?;
        let (found, expected) = (source.size()?, meta.pages.saturating_mul(meta.page_bytes));
        if found < expected {
            return Err(corrupt(format!("it is truncated to {found} of {expected} bytes")));
        }
        Ok(Database { source, meta })
    }

    /// Returns the size of the used pages.
    pub(crate) fn bytes(&self) -> u64 {
        self.meta.pages.saturating_mul(self.meta.page_bytes)
    }

    /// Returns whether the file has no later transaction. Until then, a writer does not change the pages of this one.
    ///
    /// # Errors
    /// The source is unreadable or has no valid meta page.
    pub(crate) fn is_newest(&self) -> Result<bool, EtcdFileError> {
        Ok(Meta::newest(&*self.source)?.transaction == self.meta.transaction)
    }

    /// Returns a cursor before the first record of a bucket, or `None` if the bucket does not exist.
    ///
    /// # Errors
    /// The source is unreadable or corrupted.
    pub fn bucket(&self, name: &str) -> Result<Option<Cursor>, EtcdFileError> {
        let mut buckets = self.cursor(self.node(self.meta.root)?);
        while let Some((flags, key, value)) = buckets.next_element()? {
            if key != name.as_bytes() {
                continue;
            }
            if flags & IS_BUCKET == 0 || value.len() < BUCKET_BYTES {
                return Err(corrupt(format!("the entry of the bucket `{name}` is invalid")));
            }
            let root = match (&value[..]).get_u64_le() {
                0 => Node::parse(0, value.slice(BUCKET_BYTES..))?,
                page => self.node(page)?,
            };
            return Ok(Some(self.cursor(root)));
        }
        Ok(None)
    }

    fn cursor(&self, root: Node) -> Cursor {
        Cursor {
            database: self.clone(),
            path: vec![root],
            last_key: None,
            bytes_left: self.meta.pages * self.meta.page_bytes,
        }
    }

    fn node(&self, page: u64) -> Result<Node, EtcdFileError> {
        let Meta { page_bytes, pages, .. } = self.meta;
        if !(2..pages).contains(&page) {
            return Err(corrupt(format!("page {page} is outside of its {pages} pages")));
        }
        let mut bytes = vec![0; page_bytes as usize];
        self.source.fill(&mut bytes, page * page_bytes)?;
        let overflow = u64::from((&bytes[HEADER_BYTES - 4..]).get_u32_le());
        if overflow >= pages - page || (overflow + 1) * page_bytes > MAX_NODE_BYTES {
            return Err(corrupt(format!("page {page} has an invalid length")));
        }
        if overflow > 0 {
            bytes.resize(((overflow + 1) * page_bytes) as usize, 0);
            self.source.fill(&mut bytes[page_bytes as usize..], (page + 1) * page_bytes)?;
        }
        Node::parse(page, bytes.into())
    }
}

/// A leaf or branch, and the position of a cursor in it.
struct Node {
    page: u64,
    bytes: Bytes,
    is_leaf: bool,
    count: usize,
    next: usize,
}

impl Node {
    fn parse(page: u64, bytes: Bytes) -> Result<Node, EtcdFileError> {
        let invalid = || corrupt(format!("page {page} has an invalid header"));
        let mut header = bytes.get(..HEADER_BYTES).ok_or_else(invalid)?;
        let (number, kind, count) = (header.get_u64_le(), header.get_u16_le(), usize::from(header.get_u16_le()));
        let is_known = kind == LEAF || (kind == BRANCH && count > 0);
        if number != page || !is_known || HEADER_BYTES + count * ELEMENT_BYTES > bytes.len() {
            return Err(invalid());
        }
        Ok(Node {
            page,
            bytes,
            is_leaf: kind == LEAF,
            count,
            next: 0,
        })
    }

    /// Returns the flags, key and value of the leaf element at this offset.
    fn record(&self, element: usize) -> Result<(u32, Bytes, Bytes), EtcdFileError> {
        let mut fields = &self.bytes[element..];
        let [flags, offset, key_bytes, value_bytes] = std::array::from_fn(|_| fields.get_u32_le());
        let key = element as u64 + u64::from(offset);
        let value = key + u64::from(key_bytes);
        let end = value + u64::from(value_bytes);
        if end > self.bytes.len() as u64 {
            return Err(corrupt(format!("a record exceeds page {}", self.page)));
        }
        let slice = |from: u64, to: u64| self.bytes.slice(from as usize..to as usize);
        Ok((flags, slice(key, value), slice(value, end)))
    }

    /// Returns the key of an element. The key of a branch element is the first key of its child.
    fn key(&self, at: usize) -> Result<Bytes, EtcdFileError> {
        let element = HEADER_BYTES + at * ELEMENT_BYTES;
        if self.is_leaf {
            return Ok(self.record(element)?.1);
        }
        let mut fields = &self.bytes[element..];
        let start = element as u64 + u64::from(fields.get_u32_le());
        let end = start + u64::from(fields.get_u32_le());
        match end <= self.bytes.len() as u64 {
            true => Ok(self.bytes.slice(start as usize..end as usize)),
            false => Err(corrupt(format!("a key exceeds page {}", self.page))),
        }
    }
}

/// Iterates over the records of a bucket.
pub struct Cursor {
    database: Database,
    /// The nodes from the root to the current leaf.
    path: Vec<Node>,
    last_key: Option<Bytes>,
    /// Bounds the work if branches share their children.
    bytes_left: u64,
}

impl Cursor {
    /// Returns the next key and value, or `None` at the end.
    ///
    /// # Errors
    /// The source is unreadable or corrupted.
    pub fn next_record(&mut self) -> Result<Option<(Bytes, Bytes)>, EtcdFileError> {
        match self.next_element()? {
            Some((flags, ..)) if flags & IS_BUCKET != 0 => Err(corrupt("it has a nested bucket")),
            element => Ok(element.map(|(_, key, value)| (key, value))),
        }
    }

    fn next_element(&mut self) -> Result<Option<(u32, Bytes, Bytes)>, EtcdFileError> {
        while let Some(node) = self.path.last_mut() {
            if node.next == node.count {
                self.path.pop();
                continue;
            }
            let element = HEADER_BYTES + node.next * ELEMENT_BYTES;
            node.next += 1;
            if node.is_leaf {
                let (flags, key, value) = node.record(element)?;
                if self.last_key.replace(key.clone()).is_some_and(|last| last >= key) {
                    return Err(corrupt(format!("the keys of page {} are out of order", node.page)));
                }
                return Ok(Some((flags, key, value)));
            }
            self.descend()?;
        }
        Ok(None)
    }

    /// Enters the child before the position of the last branch.
    fn descend(&mut self) -> Result<(), EtcdFileError> {
        let Some(node) = self.path.last() else { return Ok(()) };
        let element = HEADER_BYTES + (node.next - 1) * ELEMENT_BYTES;
        let child = self.database.node((&node.bytes[element + 8..]).get_u64_le())?;
        match self.bytes_left.checked_sub(child.bytes.len() as u64) {
            Some(left) if self.path.len() < MAX_DEPTH => self.bytes_left = left,
            Some(_) | None => return Err(corrupt(format!("the branches above page {} do not form a tree", child.page))),
        }
        self.path.push(child);
        Ok(())
    }

    /// Moves a new cursor behind all keys that satisfy `is_before`, and returns the last of them.
    ///
    /// # Errors
    /// The source is unreadable or corrupted.
    pub(crate) fn skip_while(&mut self, is_before: impl Fn(&[u8]) -> bool) -> Result<Option<Bytes>, EtcdFileError> {
        while let Some(node) = self.path.last_mut() {
            while node.next < node.count && is_before(&node.key(node.next)?) {
                node.next += 1;
            }
            if node.next == 0 || node.is_leaf {
                return node.next.checked_sub(1).map(|at| node.key(at)).transpose();
            }
            self.descend()?;
        }
        Ok(None)
    }
}

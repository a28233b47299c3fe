//! Hierarchical listing with a delimiter. Each folder is skipped with one seek, regardless of its size.

use std::ops::ControlFlow;

use bytes::Bytes;

use super::reader::{RangeQuery, StateReader};
use crate::state::error::{ReadError, StateError};
use crate::state::log::command::KeySpan;
use crate::state::log::outcome::KeyValue;
use crate::state::mvcc::key::{IndexSpan, unescape};
use crate::state::mvcc::kv::{self, Hit};

/// Query for the direct children of a prefix: keys and folders (common prefixes).
#[derive(Debug, Clone, PartialEq)]
pub struct FolderQuery {
    /// The prefix range. A folder counts as one key for `limit` and can be used as `after`. Filters and sorting are not supported.
    pub range: RangeQuery,
    /// Length of the prefix in bytes.
    pub prefix_len: usize,
    /// The non-empty delimiter that ends a folder name.
    pub delimiter: Vec<u8>,
}

/// Result of a [`FolderQuery`].
#[derive(Debug, Clone, PartialEq)]
pub struct FolderPage {
    /// The revision of the read.
    pub revision: u64,
    /// Keys directly under the prefix.
    pub kvs: Vec<KeyValue>,
    /// Folder names, including the prefix and the delimiter.
    pub folders: Vec<Bytes>,
    /// Total number of keys with the prefix, or 0 if no count was requested.
    pub count: u64,
    /// The last key or folder of the page, if more follow.
    pub next: Option<Vec<u8>>,
}

impl FolderQuery {
    /// The folder that a key is in.
    fn folder_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.get(self.prefix_len..)?;
        let at = rest.windows(self.delimiter.len()).position(|window| window == self.delimiter)?;
        key.get(..self.prefix_len + at + self.delimiter.len())
    }

    /// Returns the rest of `span` after `key` or its folder. The result never extends beyond the authorized `span`, even if the client
    /// sends an arbitrary cursor.
    fn behind(&self, span: &KeySpan, key: &[u8]) -> Option<KeySpan> {
        let folder = self.folder_of(key);
        if self.range.descending {
            let before = Bytes::copy_from_slice(folder.unwrap_or(key));
            let end = match &span.end {
                Some(end) => before.min(end.clone()),
                None => before,
            };
            return Some(KeySpan {
                end: Some(end),
                ..span.clone()
            });
        }
        let start = match folder {
            Some(folder) => KeySpan::prefix(folder).end?,
            None => KeySpan::single(key).end?,
        };
        Some(KeySpan {
            start: start.max(span.start.clone()),
            ..span.clone()
        })
    }
}

/// A page under construction.
#[derive(Default)]
struct Found {
    hits: Vec<Hit>,
    folders: Vec<Bytes>,
    bytes: u64,
    last: Option<Vec<u8>>,
    is_full: bool,
}

impl StateReader {
    /// Lists one level of the hierarchy. The cost depends only on the number of returned entries.
    pub fn folders(&self, query: &FolderQuery) -> Result<FolderPage, ReadError> {
        let pin = self.pin(query.range.revision)?;
        let page = self.read_folders(query, pin.revision);
        pin.check()?;
        page
    }

    fn read_folders(&self, query: &FolderQuery, at: u64) -> Result<FolderPage, ReadError> {
        let mut found = Found::default();
        let mut rest = match &query.range.after {
            Some(after) => query.behind(&query.range.span, after),
            None => Some(query.range.span.clone()),
        };
        while let Some(span) = rest.take() {
            if self.read_to_folder(query, &span, at, &mut found)?
                && let Some(last) = &found.last
            {
                rest = query.behind(&span, last);
            }
        }
        let count = match query.range.with_count {
            true => self.count(&query.range.span, at)?,
            false => 0,
        };
        Ok(FolderPage {
            revision: at,
            count,
            kvs: self.load(found.hits, query.range.keys_only)?,
            folders: found.folders,
            next: found.last.filter(|_| found.is_full),
        })
    }

    /// Collects keys up to the next folder, the page limit or the end of the range. Returns `true` if it stopped at a folder.
    fn read_to_folder(&self, query: &FolderQuery, span: &KeySpan, at: u64, found: &mut Found) -> Result<bool, StateError> {
        let range = &query.range;
        let (mut is_folder, mut is_corrupted) = (false, false);
        let index_span = IndexSpan::new(span, None, range.descending);
        kv::walk(self.index(at), index_span, range.descending, &mut |user, version| {
            let Some(key) = unescape(user) else {
                is_corrupted = true;
                return ControlFlow::Break(());
            };
            if found.hits.len() + found.folders.len() >= range.limit || found.bytes > range.max_bytes as u64 {
                found.is_full = true;
                return ControlFlow::Break(());
            }
            if let Some(folder) = query.folder_of(&key) {
                found.folders.push(Bytes::copy_from_slice(folder));
                found.last = Some(folder.to_vec());
                is_folder = true;
                return ControlFlow::Break(());
            }
            if !range.keys_only {
                found.bytes += key.len() as u64 + version.value_len;
            }
            found.last = Some(key.clone());
            found.hits.push(Hit { key, version });
            ControlFlow::Continue(())
        })?;
        if is_corrupted {
            return Err(kv::corrupt_index());
        }
        Ok(is_folder)
    }
}

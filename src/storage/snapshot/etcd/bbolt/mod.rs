//! The file format of bbolt, the storage engine of etcd: named buckets, each a B+ tree of pages.
//!
//! ```text
//! page   = number: u64 | kind: u16 | count: u16 | overflow: u32 | body                                    (little endian)
//! meta   = magic: u32 | version: u32 | page size: u32 | 0: u32 | root: u64 | 0: u64 | freelist: u64 | pages: u64 | transaction: u64 | FNV-1a: u64
//! leaf   = (flags: u32 | offset: u32 | key length: u32 | value length: u32) … | (key | value) …
//! branch = (offset: u32 | key length: u32 | child: u64) … | key …
//! bucket = root: u64 | 0: u64 | a leaf page if the root is 0
//! ```
//!
//! Pages 0 and 1 are meta pages. `overflow` counts the following pages that continue the body. An offset starts at its own element. The
//! root tree maps the name of each bucket to a `bucket` value.

mod read;
mod write;

pub use self::read::Database;
pub(crate) use self::read::{Cursor, Source};
pub(crate) use self::write::Layout;
pub use self::write::Writer;

/// The page size of written files. etcd reads it on all platforms.
pub const PAGE_BYTES: usize = 4096;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_BYTES: usize = 16;
/// The range of a meta page that its checksum covers. The checksum follows.
const CHECKED: std::ops::Range<usize> = HEADER_BYTES..HEADER_BYTES + 56;

const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
/// Marks a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 1;

/// Returns whether the first bytes of a file belong to a bbolt file.
pub(crate) fn has_magic(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..HEADER_BYTES + 4) == Some(&MAGIC.to_le_bytes()[..])
}

/// Stores the checksum in a meta page. Has no effect if `page` is too short.
pub(super) fn seal_meta(page: &mut [u8]) {
    if page.len() >= CHECKED.end + 8 {
        let checksum = fnv1a(&page[CHECKED]);
        page[CHECKED.end..CHECKED.end + 8].copy_from_slice(&checksum.to_le_bytes());
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

//! Detects unsupported file formats by their magic bytes, so that `import` and `snapshot` can suggest the right command.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// Number of leading bytes that [`recognise`] needs.
pub(crate) const HEAD_BYTES: usize = 512;

/// An unsupported file format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Foreign {
    /// Description, such as `an etcd database (bolt)`.
    pub what: &'static str,
    /// The steps that migrate the data.
    pub way: &'static [&'static str],
}

const ETCD: Foreign = Foreign {
    what: "an etcd database (bolt)",
    way: &[
        "restore it as a new cluster with `metcd snapshot restore FILE --data-dir DIR`,",
        "or copy a running etcd with `metcd import --from-etcd URL`",
    ],
};
const REDIS: Foreign = Foreign {
    what: "a Redis file (RDB or AOF)",
    way: &[
        "copy the strings of a running Redis with `redis-cli --scan | while IFS= read -r k; do metcd put -- \"$k\" \"$(redis-cli get \
     \"$k\")\" </dev/null; done`",
    ],
};
const CONSUL: Foreign = Foreign {
    what: "a snapshot of Consul",
    way: &[
        "copy a running Consul with `consul kv export | metcd import`. To load this file into Consul, run `consul snapshot restore FILE`",
    ],
};
const GZIP: Foreign = Foreign {
    what: "compressed with gzip",
    way: &[
        "decompress it with `zcat FILE`, into a file or `| metcd import`. For a snapshot of Consul, use `consul kv export | metcd import`",
    ],
};
const ZSTD: Foreign = Foreign {
    what: "compressed with zstd",
    way: &["decompress it with `zstdcat FILE`, into a file or `| metcd import`"],
};
const XZ: Foreign = Foreign {
    what: "compressed with xz",
    way: &["decompress it with `xzcat FILE`, into a file or `| metcd import`"],
};
const BZIP2: Foreign = Foreign {
    what: "compressed with bzip2",
    way: &["decompress it with `bzcat FILE`, into a file or `| metcd import`"],
};
const ZIP: Foreign = Foreign {
    what: "a ZIP archive",
    way: &["extract it with `unzip -p FILE`, into a file or `| metcd import`. Save a spreadsheet as CSV for `metcd import --format csv`"],
};
const SNAPSHOT: Foreign = Foreign {
    what: "a snapshot of metcd",
    way: &[
        "restore it as a new cluster with `metcd snapshot restore FILE --data-dir DIR`.",
        "To create input for `metcd import`,",
        "use `metcd export`",
    ],
};
pub(crate) const LFS: Foreign = Foreign {
    what: "a pointer of Git LFS",
    way: &["fetch its content with `git lfs pull`"],
};

/// Offset and little-endian value of the magic number of bolt.
const BOLT_MAGIC: (usize, [u8; 4]) = (16, [0xed, 0xda, 0x0c, 0xed]);

/// Detects a binary format from the first bytes of a file.
pub(crate) fn recognise(head: &[u8]) -> Option<Foreign> {
    let beginnings: [(&[u8], Foreign); 10] = [
        (b"REDIS00", REDIS),
        (b"*2\r\n$6\r\nSELECT", REDIS),
        (b"\x1f\x8b", GZIP),
        (b"\x28\xb5\x2f\xfd", ZSTD),
        (b"\xfd7zXZ\0", XZ),
        (b"BZh", BZIP2),
        (b"PK\x03\x04", ZIP),
        (b"meta.json\0", CONSUL),
        (b"version https://git-lfs.github.com/spec/", LFS),
        (metcd_storage::snapshot::MAGIC, SNAPSHOT),
    ];
    let (at, magic) = BOLT_MAGIC;
    if head.get(at..at + magic.len()) == Some(&magic[..]) {
        return Some(ETCD);
    }
    beginnings
        .into_iter()
        .find(|(beginning, _)| head.starts_with(beginning))
        .map(|(_, foreign)| foreign)
}

/// Detects the format of a file. Returns `None` for text, metcd snapshots and unreadable files.
pub(crate) fn recognise_file(path: &Path) -> Option<Foreign> {
    let mut head = Vec::new();
    File::open(path).ok()?.take(HEAD_BYTES as u64).read_to_end(&mut head).ok()?;
    recognise(&head).filter(|found| *found != SNAPSHOT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_formats_are_detected_and_text_is_not() {
        // A bolt page starts with its number, flags (meta), count and overflow. The magic number follows.
        let mut bolt = vec![0; 4096];
        bolt[8] = 4;
        bolt[16..20].copy_from_slice(&0xed0c_daed_u32.to_le_bytes());
        assert_eq!(recognise(&bolt), Some(ETCD));
        assert_eq!(recognise(b"REDIS0011\xfa\x09redis-ver"), Some(REDIS));
        assert_eq!(recognise(b"\x1f\x8b\x08\0"), Some(GZIP));
        assert_eq!(recognise(b"metcdsnp"), Some(SNAPSHOT));
        for text in [&b""[..], b"{\"key\":\"a\"}", b"[", b"\xff\xfe{\0", b"REDIS=1", b"A=1\n"] {
            assert_eq!(recognise(text), None);
        }
    }
}

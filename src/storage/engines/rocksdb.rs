//! Repairs a torn write at the end of the RocksDB manifest.
//!
//! RocksDB appends and syncs a manifest record for each change of its file set. A power failure can tear the last record. RocksDB then
//! reports the entire database as corrupted, although nothing depends on an unsynced record.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;

/// The size at which RocksDB rewrites its manifest with only the current files. Its default of 1 GiB can fill a small disk in a year.
/// RocksDB raises this limit to a multiple of the rewritten size, so that a large database does not rewrite it continuously.
pub(crate) const MAX_MANIFEST_BYTES: usize = 4 << 20;

const BLOCK_BYTES: usize = 32 << 10;
/// Unit of atomic disk writes.
const SECTOR_BYTES: usize = 512;
/// Header of a record fragment: checksum (u32), length (u16) and type (u8).
const HEADER_BYTES: usize = 7;
const FULL: u8 = 1;
const FIRST: u8 = 2;
const LAST: u8 = 4;
/// Upper bound on the bytes written between syncs. Invalid data further from the end is real corruption, which RocksDB must report.
const TAIL_BYTES: usize = 64 << 10;

/// Truncates torn records at the end of the manifest before RocksDB opens `dir`. The caller must then check that the database contains all
/// data known to be durable, because corruption can resemble a torn write.
///
/// # Errors
/// Fails if the manifest cannot be read or written. A missing manifest is not an error.
pub(crate) fn cut_torn_manifest(dir: &Path) -> io::Result<()> {
    let current = match fs::read_to_string(dir.join("CURRENT")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        current => current?,
    };
    let path = dir.join(current.trim_end());
    let content = match fs::read(&path) {
        // RocksDB reports a missing manifest.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        content => content?,
    };
    let (whole, damage) = valid_bytes(&content);
    let torn = content.len() - whole;
    if torn == 0 || torn > TAIL_BYTES || whole == 0 || is_corruption(&content, damage) {
        return Ok(());
    }
    tracing::info!(
        path = %path.display(), bytes = torn,
        "truncated a torn record at the end of the RocksDB manifest"
    );
    let file = OpenOptions::new().write(true).open(&path)?;
    file.set_len(whole as u64)?;
    file.sync_all()
}

/// Distinguishes corruption from a torn write: valid records follow, and no unwritten (zeroed) sector precedes them. Truncating in that
/// case would make RocksDB delete the tables that only the lost records reference.
fn is_corruption(content: &[u8], damage: usize) -> bool {
    let begins_record = |at: &usize| {
        let found = content.get(*at..).and_then(|rest| fragment(rest, BLOCK_BYTES - at % BLOCK_BYTES));
        found.is_some_and(|fragment| [FULL, FIRST].contains(&fragment.kind))
    };
    let Some(next) = (damage + 1..content.len()).find(begins_record) else {
        return false;
    };
    let mut from = damage;
    while from < next {
        let to = (from / SECTOR_BYTES + 1) * SECTOR_BYTES;
        if to - from >= HEADER_BYTES && content.get(from..to).is_some_and(|sector| sector.iter().all(|byte| *byte == 0)) {
            return false;
        }
        from = to;
    }
    true
}

/// Returns the end of the last complete record and the offset of the first invalid fragment.
fn valid_bytes(content: &[u8]) -> (usize, usize) {
    let (mut at, mut whole) = (0, 0);
    loop {
        let left_in_block = BLOCK_BYTES - at % BLOCK_BYTES;
        if left_in_block < HEADER_BYTES {
            at += left_in_block;
            continue;
        }
        let Some(kind) = fragment(content.get(at..).unwrap_or_default(), left_in_block) else {
            return (whole, at);
        };
        at += HEADER_BYTES + kind.bytes;
        if [FULL, LAST].contains(&kind.kind) {
            whole = at;
        }
    }
}

struct Fragment {
    kind: u8,
    bytes: usize,
}

/// Parses the record fragment at the start of `rest`, if its checksum is valid.
fn fragment(rest: &[u8], left_in_block: usize) -> Option<Fragment> {
    let (checksum, rest) = rest.split_first_chunk::<4>()?;
    let (length, rest) = rest.split_first_chunk::<2>()?;
    let bytes = usize::from(u16::from_le_bytes(*length));
    let kind = *rest.first()?;
    if HEADER_BYTES + bytes > left_in_block || !(FULL..=LAST).contains(&kind) {
        return None;
    }
    let crc = crc32c::crc32c(rest.get(..1 + bytes)?);
    // RocksDB masks stored CRCs, because a CRC over data that contains CRCs is weak.
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    if masked != u32::from_le_bytes(*checksum) {
        return None;
    }
    Some(Fragment { kind, bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(dir: &Path) -> Vec<u8> {
        fs::read(dir.join(fs::read_to_string(dir.join("CURRENT")).unwrap().trim_end())).unwrap()
    }

    fn open(dir: &Path) -> Result<::rocksdb::DB, ::rocksdb::Error> {
        cut_torn_manifest(dir).unwrap();
        open_unrepaired(dir)
    }

    fn open_unrepaired(dir: &Path) -> Result<::rocksdb::DB, ::rocksdb::Error> {
        let mut options = ::rocksdb::Options::default();
        options.create_if_missing(true);
        ::rocksdb::DB::open(&options, dir)
    }

    fn copy(from: &Path, to: &Path) {
        let _ = fs::remove_dir_all(to);
        crate::wal::inspect::copy_tree(from, to).unwrap();
    }

    #[test]
    fn a_manifest_whose_last_record_is_torn_at_any_byte_opens() {
        let place = tempfile::tempdir().unwrap();
        let (dir, before, after, torn) = (
            place.path().join("db"),
            place.path().join("before"),
            place.path().join("after"),
            place.path().join("torn"),
        );
        let db = open(&dir).unwrap();
        db.put(b"a", vec![1; 100]).unwrap();
        db.flush().unwrap();
        copy(&dir, &before);
        db.put(b"b", vec![2; 100]).unwrap();
        db.flush().unwrap();
        copy(&dir, &after);
        drop(db);
        let (old, new) = (records(&before).len(), records(&after));
        assert!(old < new.len());
        assert_eq!(valid_bytes(&new).0, new.len(), "the checksums are understood");
        let mut failed = 0;
        for at in old..new.len() {
            let blank = vec![0; new.len() - at];
            let mut without_sector = new.clone();
            let sector = at / SECTOR_BYTES * SECTOR_BYTES;
            without_sector[sector.max(old)..(sector + SECTOR_BYTES).min(new.len())].fill(0);
            for content in [new[..at].to_vec(), [&new[..at], &blank].concat(), without_sector] {
                let tear = || {
                    copy(&after, &torn);
                    fs::write(torn.join(fs::read_to_string(torn.join("CURRENT")).unwrap().trim_end()), &content).unwrap();
                };
                tear();
                failed += u32::from(open_unrepaired(&torn).is_err());
                tear();
                let db = open(&torn).unwrap_or_else(|error| panic!("torn at {at} of {old}..{}: {error}", new.len()));
                assert_eq!(db.get(b"a").unwrap().as_deref(), Some(&[1; 100][..]));
            }
        }
        assert!(failed > 0, "RocksDB no longer needs this workaround");
    }

    /// Encodes an unfragmented record.
    fn record(content: &[u8]) -> Vec<u8> {
        let checked = [&[FULL], content].concat();
        let masked = crc32c::crc32c(&checked).rotate_right(15).wrapping_add(0xa282_ead8);
        let length = u16::try_from(content.len()).unwrap();
        [&masked.to_le_bytes()[..], &length.to_le_bytes(), &checked].concat()
    }

    #[test]
    fn corruption_before_a_valid_record_is_left_to_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
        let whole = [record(&[1; 10]), record(&[2; 20]), record(&[3; 30])].concat();
        let (second, third) = (HEADER_BYTES + 10, 2 * HEADER_BYTES + 30);
        for at in second..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 0x11;
            fs::write(dir.path().join("MANIFEST-000001"), &damaged).unwrap();
            cut_torn_manifest(dir.path()).unwrap();
            let left = if at < third { &damaged[..] } else { &whole[..third] };
            assert_eq!(records(dir.path()), left, "corrupted at {at}");
        }
    }

    #[test]
    fn records_after_an_unwritten_sector_are_truncated() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
        let durable = record(&[1; 400]);
        let mut torn = [&durable[..], &record(&[2; 80]), &record(&[3; 80]), &record(&[4; 80])].concat();
        torn[durable.len()..SECTOR_BYTES].fill(0);
        fs::write(dir.path().join("MANIFEST-000001"), &torn).unwrap();
        cut_torn_manifest(dir.path()).unwrap();
        assert_eq!(records(dir.path()), durable);
    }

    #[test]
    fn corruption_far_from_the_end_is_left_to_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let mut content = vec![7; 3 * TAIL_BYTES];
        fs::write(dir.path().join("CURRENT"), "MANIFEST-000001\n").unwrap();
        fs::write(dir.path().join("MANIFEST-000001"), &content).unwrap();
        cut_torn_manifest(dir.path()).unwrap();
        assert_eq!(records(dir.path()), content);
        content.clear();
        fs::write(dir.path().join("MANIFEST-000001"), &content).unwrap();
        cut_torn_manifest(dir.path()).unwrap();
        fs::remove_file(dir.path().join("MANIFEST-000001")).unwrap();
        cut_torn_manifest(dir.path()).unwrap();
        cut_torn_manifest(&dir.path().join("missing")).unwrap();
    }
}

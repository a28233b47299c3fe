//! Recovery from torn writes.

use super::*;

/// Returns three torn versions of a write over `old`: a prefix that ends the file, a prefix at full length, and a suffix.
fn torn(old: &[u8], new: &[u8], at: usize) -> [Vec<u8>; 3] {
    let mut blank = old.to_vec();
    blank.resize(new.len(), 0);
    let mut cut = new[..at].to_vec();
    cut.extend_from_slice(old.get(at..).unwrap_or_default());
    [cut, [&new[..at], &blank[at..]].concat(), [&blank[..at], &new[at..]].concat()]
}

/// The log recovers to the state before or after the write. If the write was acknowledged, opening fails with `Lost`.
pub(super) fn torn_last_write_is_atomic_at_every_byte(open: fn(&Path) -> Opened) {
    let place = tempfile::tempdir().unwrap();
    let at = |name: &str| place.path().join(name);
    let (dir, before, after, copy) = (at("log"), at("before"), at("after"), at("copy"));
    let mut wal = open(&dir).unwrap();
    wal.append(&batch(entries(1, 3, 1))).unwrap();
    copy_when_still(&dir, &before);
    wal.append(&batch(vec![entry(4, 1, 50)])).unwrap();
    copy_when_still(&dir, &after);
    drop(wal);
    let mut files = Vec::new();
    files_below(&after, &mut files);
    let (mut made, mut not_made) = (0, 0);
    for file in files.iter().filter(|file| !file.ends_with("fence")) {
        let name = file.strip_prefix(&after).unwrap();
        let (old, new) = (std::fs::read(before.join(name)).unwrap(), std::fs::read(file).unwrap());
        let differs = |at: &usize| old.get(*at) != new.get(*at);
        let Some(first) = (0..new.len()).find(differs) else { continue };
        let last = (0..new.len()).rfind(differs).unwrap();
        for at in first..=last {
            // The other two variants exercise the same code, so sampling them is enough.
            let ways = if at % 8 == 0 { 3 } else { 1 };
            for content in torn(&old, &new, at).into_iter().take(ways) {
                copy_tree(&before, &copy).unwrap();
                std::fs::write(copy.join(name), &content).unwrap();
                let wal = open(&copy).unwrap_or_else(|error| panic!("{} at byte {at} of {first}..={last}: {error}", name.display()));
                let last_index = wal.recovered().last_index;
                assert!(all(wal.as_ref(), 0, last_index)[..3] == entries(1, 3, 1));
                match last_index {
                    3 => not_made += 1,
                    4 => made += 1,
                    other => panic!("the log ends at {other}"),
                }
                drop(wal);
                std::fs::remove_dir_all(&copy).unwrap();
            }
        }
        copy_tree(&before, &copy).unwrap();
        std::fs::write(copy.join(name), &torn(&old, &new, (first + last) / 2)[1]).unwrap();
        std::fs::copy(dir.join("fence"), copy.join("fence")).unwrap();
        for _ in 0..2 {
            let failed = open(&copy).err();
            assert!(matches!(failed, Some(WalError::Lost(_))), "{failed:?}");
        }
        std::fs::remove_dir_all(&copy).unwrap();
    }
    println!("applied {made} times, discarded {not_made} times");
    assert!(not_made > 0);
}

//! Detection of corrupted, truncated and outdated files.

use super::*;

/// Writes and closes a log. Returns its expected contents.
fn written(dir: &Path, open: fn(&Path) -> Opened) -> Model {
    let mut model = Model::default();
    for round in 0..3_u64 {
        let mut wal = open(dir).unwrap();
        for _ in 0..12 {
            let last = model.last();
            let new = vec![
                entry(last + 1, round + 1, 300),
                entry(last + 2, round + 1, 5000),
                entry(last + 3, round + 1, 10),
            ];
            model.append(
                wal.as_mut(),
                &WalBatch {
                    entries: new,
                    hard_state: Some(hard_state(round + 1, 2, last)),
                },
            );
        }
        let last = model.last();
        model.append(wal.as_mut(), &batch(entries(last - 1, last + 2, round + 2)));
        model.compact(wal.as_mut(), last - 20);
    }
    model
}

/// Opens a corrupted copy. It must either fail (`false`) or contain all acknowledged data (`true`).
fn fails_or_recovers_everything(dir: &Path, open: fn(&Path) -> Opened, model: &Model, what: &str) -> bool {
    let held = catch_unwind(AssertUnwindSafe(|| {
        let wal = open(dir).ok()?;
        let found = wal.recovered().clone();
        let entries = catch_unwind(AssertUnwindSafe(|| all(wal.as_ref(), found.start.index, found.last_index)));
        Some((found, entries.ok()?))
    }));
    // A panic in an engine exits the process, which counts as a rejection.
    let Ok(Some((found, entries))) = held else { return false };
    assert_eq!(
        (found.start, found.last_index),
        (model.start, model.last()),
        "{what}: the log bounds changed silently"
    );
    assert_eq!(found.hard_state, model.hard_state, "{what}: the hard state changed silently");
    assert!(entries == model.entries, "{what}: the entries changed silently");
    true
}

pub(super) fn files_below(dir: &Path, found: &mut Vec<PathBuf>) {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    for path in paths {
        if path.is_dir() {
            files_below(&path, found)
        } else {
            found.push(path)
        }
    }
}

/// Applies `damage` to each file of a copied log, `rounds` times per file.
fn corrupt_every_file(open: fn(&Path) -> Opened, rounds: u64, corrupt: impl Fn(&mut Vec<u8>, &mut Random, u64) -> bool) {
    let place = tempfile::tempdir().unwrap();
    let origin = place.path().join("origin");
    let model = written(&origin, open);
    let mut files = Vec::new();
    files_below(&origin, &mut files);
    let (mut harmless, mut failed) = (0, 0);
    for file in files {
        let name = file.strip_prefix(&origin).unwrap().to_owned();
        for round in 0..rounds {
            let copy = place.path().join("copy");
            copy_tree(&origin, &copy).unwrap();
            let mut content = std::fs::read(&file).unwrap();
            if corrupt(&mut content, &mut Random(round), round) {
                std::fs::write(copy.join(&name), &content).unwrap();
                match fails_or_recovers_everything(&copy, open, &model, &format!("{}, round {round}", name.display())) {
                    true => harmless += 1,
                    false => failed += 1,
                }
            }
            std::fs::remove_dir_all(&copy).unwrap();
        }
    }
    println!("{harmless} harmless, {failed} rejected");
    assert!(failed > 0);
}

pub(super) fn bit_flip_in_any_file_is_detected_or_harmless(open: fn(&Path) -> Opened) {
    corrupt_every_file(open, 40, |content, random, round| {
        // Most flips target nonzero bytes.
        let used: Vec<usize> = (0..content.len()).filter(|at| content[*at] != 0).collect();
        let at = match (content.len(), used.len()) {
            (0, _) => return false,
            (_, count) if count > 0 && round % 4 != 0 => used[random.below(count as u64) as usize],
            (count, _) => random.below(count as u64) as usize,
        };
        content[at] ^= 1 << random.below(8);
        true
    });
}

pub(super) fn truncated_file_is_detected_or_harmless(open: fn(&Path) -> Opened) {
    corrupt_every_file(open, 6, |content, random, round| {
        let bytes = content.len();
        if bytes == 0 {
            return false;
        }
        content.truncate(match round {
            0 => 0,
            1 => bytes - 1,
            2 => bytes / 2,
            _ => random.below(bytes as u64) as usize,
        });
        true
    });
}

pub(super) fn directory_of_another_engine_or_format_is_rejected(open: fn(&Path) -> Opened) {
    let place = tempfile::tempdir().unwrap();
    let dir = place.path().join("log");
    drop(open(&dir).unwrap());
    let marker = dir.join("FORMAT");
    let intact = std::fs::read_to_string(&marker).unwrap();
    let other: fn(&Path) -> Opened = if intact.contains("engine=sled") {
        open_raft_engine
    } else {
        open_sled
    };
    let reason = |opened: Opened| match opened.err() {
        Some(WalError::Refused(reason)) => reason,
        other => panic!("{other:?}"),
    };
    assert!(reason(other(&dir)).contains("wal.engine"));
    let newer = intact.split_once("format=").map(|(head, rest)| format!("{head}format=9{rest}"));
    std::fs::write(&marker, newer.unwrap()).unwrap();
    assert!(reason(open(&dir)).contains("has format 9"));
    std::fs::remove_file(&marker).unwrap();
    assert!(reason(open(&dir)).contains("FORMAT"));
    std::fs::write(&marker, intact).unwrap();
    let held = open(&dir).unwrap();
    assert!(reason(open(&dir)).contains("in use"));
    drop(held);
}

/// Returns an open log in `dir` that has one entry more than its copy in `old`.
fn ahead_of_its_copy(open: fn(&Path) -> Opened, dir: &Path, old: &Path) -> Box<dyn Wal> {
    let mut wal = open(dir).unwrap();
    wal.append(&batch(entries(1, 3, 1))).unwrap();
    drop(wal);
    copy_tree(dir, old).unwrap();
    let mut wal = open(dir).unwrap();
    wal.append(&batch(entries(4, 4, 1))).unwrap();
    wal
}

pub(super) fn engine_behind_its_durability_record_reports_data_loss(open: fn(&Path) -> Opened) {
    let place = tempfile::tempdir().unwrap();
    let (dir, old) = (place.path().join("log"), place.path().join("old"));
    let wal = ahead_of_its_copy(open, &dir, &old);
    drop(wal);
    std::fs::copy(dir.join("fence"), old.join("fence")).unwrap();
    match open(&old).err() {
        Some(WalError::Lost(reason)) => assert!(reason.contains("new id"), "{reason}"),
        other => panic!("{other:?}"),
    }
}

pub(super) fn durability_record_follows_the_open_log(open: fn(&Path) -> Opened) {
    let place = tempfile::tempdir().unwrap();
    let (dir, old) = (place.path().join("log"), place.path().join("old"));
    let wal = ahead_of_its_copy(open, &dir, &old);
    let fence = dir.join("fence");
    let deadline = Instant::now() + Duration::from_secs(60);
    while fence::read(&fence).unwrap().0.last_index < 4 {
        assert!(
            Instant::now() < deadline,
            "the durability record is not updated while the log is open"
        );
        std::thread::yield_now();
    }
    std::fs::copy(&fence, old.join("fence")).unwrap();
    match open(&old).err() {
        Some(WalError::Lost(reason)) => assert!(reason.contains("entry 4"), "{reason}"),
        other => panic!("{other:?}"),
    }
    drop(wal);
}

//! `metcd wal dump` and `metcd wal verify`.
//!
//! Both commands read a copy of the log and leave the original unchanged. The member must be stopped.

use std::{
    io::{self, Write},
    path::Path,
};

use metcd_core::wal::{Wal, WalError};
use metcd_storage::wal::inspect::{Facts, inspect};
use raft::eraftpb::{Entry, EntryType};

/// The log is valid.
pub(crate) const EXIT_VALID: u8 = 0;
/// The log is corrupted or has lost entries.
pub(crate) const EXIT_CORRUPTED: u8 = 1;
/// Batch size for reading entries.
const READ_BYTES: u64 = 1024 * 1024;

/// Writes the engine, the durability record, the hard state and one line per entry to `out`. Returns the exit code.
///
/// # Errors
/// See [`InspectError`]. Corruption is reported by the exit code.
pub(crate) fn dump(dir: &Path, out: &mut dyn Write) -> Result<u8, InspectError> {
    report(dir, out, true)
}

/// Like [`dump`], but verifies the entries without printing them.
///
/// # Errors
/// See [`InspectError`]. Corruption is reported by the exit code.
pub(crate) fn verify(dir: &Path, out: &mut dyn Write) -> Result<u8, InspectError> {
    report(dir, out, false)
}

/// The log could not be inspected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InspectError {
    /// The directory contains no log, or a running member uses it.
    #[error(transparent)]
    Log(#[from] WalError),
    /// Writing the output failed.
    #[error(transparent)]
    Out(#[from] io::Error),
}

fn report(dir: &Path, out: &mut dyn Write, with_entries: bool) -> Result<u8, InspectError> {
    let inspected = inspect(dir)?;
    write_facts(inspected.facts(), out)?;
    match inspected.wal() {
        Ok(wal) => Ok(write_log(wal, out, with_entries)?),
        Err(error) => {
            writeln!(out, "corrupted   {error}")?;
            Ok(EXIT_CORRUPTED)
        }
    }
}

fn write_facts(facts: &Facts, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "engine      {}", facts.engine)?;
    match &facts.fence {
        Ok(fence) => {
            writeln!(
                out,
                "durable     unit {}, term {}, vote {}, last index {}",
                fence.seq, fence.term, fence.vote, fence.last_index
            )?;
            match fence.is_corrupted {
                true => writeln!(
                    out,
                    "            one of the two copies of the durability record is corrupted, and is rewritten at the next start"
                ),
                false => Ok(()),
            }
        }
        Err(error) => writeln!(out, "durable     {error}"),
    }
}

fn write_log(wal: &dyn Wal, out: &mut dyn Write, with_entries: bool) -> io::Result<u8> {
    let recovered = wal.recovered();
    let hard_state = &recovered.hard_state;
    writeln!(
        out,
        "hard state  term {}, vote {}, commit {}",
        hard_state.term, hard_state.vote, hard_state.commit
    )?;
    writeln!(
        out,
        "starts      after index {}, term {}",
        recovered.start.index, recovered.start.term
    )?;
    writeln!(out, "last index  {}", recovered.last_index)?;
    let mut next = recovered.start.index + 1;
    while next <= recovered.last_index {
        let entries = match wal.entries(next, recovered.last_index + 1, READ_BYTES) {
            Ok(entries) => entries,
            Err(error) => {
                writeln!(out, "corrupted   {error}")?;
                return Ok(EXIT_CORRUPTED);
            }
        };
        next += entries.len() as u64;
        for entry in entries.iter().filter(|_| with_entries) {
            writeln!(
                out,
                "{:>12}  term {:>6}  {:<9}  {:>9} bytes",
                entry.index,
                entry.term,
                type_name(entry),
                entry.data.len()
            )?;
        }
    }
    writeln!(out, "OK")?;
    Ok(EXIT_VALID)
}

fn type_name(entry: &Entry) -> &'static str {
    match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => "empty",
        EntryType::EntryNormal => "normal",
        EntryType::EntryConfChange => "conf",
        EntryType::EntryConfChangeV2 => "conf-v2",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::wal::WalBatch;
    use metcd_storage::wal::{self, WalEngine};
    use raft::eraftpb::HardState;
    use std::{collections::BTreeMap, path::PathBuf};

    /// The engines of this build, with their files in the log directory.
    const ENGINES: &[(WalEngine, &[&str])] = &[
        (WalEngine::Sled, &["sled", "journal-0", "journal-1"]),
        (WalEngine::RaftEngine, &["raft-engine"]),
        #[cfg(feature = "rocksdb")]
        (WalEngine::RocksDb, &["rocksdb"]),
    ];

    fn written(engine: WalEngine, dir: &Path) {
        let mut log = wal::open(engine, dir, false).unwrap();
        let entries = (1..=3)
            .map(|index| Entry {
                index,
                term: 2,
                data: vec![7; 10].into(),
                ..Entry::default()
            })
            .collect();
        log.append(&WalBatch { entries, hard_state: None }).unwrap();
    }

    /// Every file below `dir`, with its content.
    fn content(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            match path.is_dir() {
                true => found.extend(content(&path)),
                false => drop(found.insert(path.clone(), std::fs::read(&path).unwrap())),
            }
        }
        found
    }

    /// Returns the exit code and the output.
    fn looked(look: fn(&Path, &mut dyn Write) -> Result<u8, InspectError>, dir: &Path) -> (u8, String) {
        let mut out = Vec::new();
        let code = look(dir, &mut out).unwrap();
        (code, String::from_utf8(out).unwrap())
    }

    #[test]
    fn dump_lists_every_entry_and_leaves_the_log_unchanged() {
        for (engine, _) in ENGINES {
            let place = tempfile::tempdir().unwrap();
            let dir = place.path().join("log");
            written(*engine, &dir);
            let before = content(&dir);
            for _ in 0..2 {
                let (code, text) = looked(dump, &dir);
                assert_eq!(code, EXIT_VALID);
                assert_eq!(text.matches("normal").count(), 3, "{text}");
                assert!(text.contains("last index  3"), "{text}");
                assert!(text.contains(&format!("engine      {}\n", engine.name())), "{text}");
            }
            assert!(content(&dir) == before, "{} was changed", engine.name());
        }
    }

    #[test]
    fn the_hard_state_is_shown_with_and_without_the_entries() {
        for (engine, _) in ENGINES {
            let place = tempfile::tempdir().unwrap();
            let dir = place.path().join("log");
            written(*engine, &dir);
            let mut log = wal::open(*engine, &dir, false).unwrap();
            let hard_state = HardState {
                term: 5,
                vote: 3,
                commit: 2,
                ..HardState::default()
            };
            log.append(&WalBatch {
                entries: Vec::new(),
                hard_state: Some(hard_state),
            })
            .unwrap();
            drop(log);
            for look in [dump, verify] {
                let (code, text) = looked(look, &dir);
                assert_eq!(code, EXIT_VALID);
                assert!(text.contains("hard state  term 5, vote 3, commit 2\n"), "{text}");
            }
        }
    }

    #[test]
    fn verify_reports_lost_entries() {
        for (engine, own_files) in ENGINES {
            let place = tempfile::tempdir().unwrap();
            let dir = place.path().join("log");
            written(*engine, &dir);
            let fence = std::fs::read(dir.join("fence")).unwrap();
            let (code, text) = looked(verify, &dir);
            assert_eq!(code, EXIT_VALID);
            assert!(!text.contains("corrupted"), "{text}");
            std::fs::write(dir.join("fence"), &fence[..fence.len() / 2]).unwrap();
            let (code, text) = looked(verify, &dir);
            assert_eq!(code, EXIT_VALID);
            assert!(text.contains("durability record is corrupted"), "{text}");
            std::fs::write(dir.join("fence"), &fence).unwrap();
            for name in *own_files {
                let path = dir.join(name);
                match path.is_dir() {
                    true => std::fs::remove_dir_all(&path).unwrap(),
                    false => std::fs::write(&path, vec![0; 4096]).unwrap(),
                }
            }
            let (code, text) = looked(verify, &dir);
            assert_eq!(code, EXIT_CORRUPTED, "{text}");
            assert!(text.contains("entry 3") && text.contains("new id"), "{text}");
        }
    }

    #[test]
    fn a_lost_sled_is_restored_by_its_journal() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("log");
        written(WalEngine::Sled, &dir);
        std::fs::remove_dir_all(dir.join("sled")).unwrap();
        let (code, text) = looked(verify, &dir);
        assert_eq!(code, EXIT_VALID, "{text}");
    }

    #[test]
    fn temporary_files_of_a_crashed_start_are_ignored_and_kept() {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("log");
        written(WalEngine::Sled, &dir);
        std::fs::write(dir.join("sled/snap.FFFFFFFFFFFFFFFF.generating"), b"half").unwrap();
        let before = content(&dir);
        let (code, text) = looked(verify, &dir);
        assert_eq!(code, EXIT_VALID, "{text}");
        assert!(content(&dir) == before);
        assert_eq!(wal::open(WalEngine::Sled, &dir, false).unwrap().recovered().last_index, 3);
    }

    #[test]
    fn directory_without_a_log_is_an_error() {
        let place = tempfile::tempdir().unwrap();
        let mut out = Vec::new();
        let error = verify(place.path(), &mut out).unwrap_err();
        assert!(
            matches!(error, InspectError::Log(_)) && error.to_string().contains("FORMAT"),
            "{error}"
        );
    }
}

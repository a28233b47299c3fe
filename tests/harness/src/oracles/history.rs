//! The revision history observed on all members. It must be equal everywhere, without gaps or duplicate values. Responses, reads and
//! watches are checked against it.

use std::collections::{BTreeMap, BTreeSet};

/// A key and its new value, or `None` for a deletion.
pub type KeyChange = (String, Option<String>);

/// A read to be compared at the end.
struct Seen {
    revision: u64,
    key: String,
    value: Option<String>,
    who: String,
}

#[derive(Default)]
pub struct History {
    revisions: BTreeMap<u64, Vec<KeyChange>>,
    /// Targets of requested revision jumps. The next change has the following revision.
    leaps: BTreeSet<u64>,
    values: BTreeMap<String, u64>,
    /// Acknowledged changes, each of which must be in the history at its revision.
    acknowledged: Vec<(KeyChange, u64)>,
    /// Values of writes that were reported as not applied.
    refused: BTreeSet<String>,
    seen: Vec<Seen>,
}

impl History {
    /// Records the changes of a revision as observed on a member.
    pub fn take(&mut self, revision: u64, changes: Vec<KeyChange>) -> Result<(), String> {
        if let Some(known) = self.revisions.get(&revision) {
            return if *known == changes {
                Ok(())
            } else {
                Err(format!("revision {revision} is {changes:?} here and {known:?} elsewhere"))
            };
        }
        for (_, value) in &changes {
            let Some(value) = value else { continue };
            if let Some(first) = self.values.insert(value.clone(), revision)
                && first != revision
            {
                return Err(format!("{value} was written twice: in revisions {first} and {revision}"));
            }
            if self.refused.contains(value) {
                return Err(format!("{value} returned not_applied, but was written at revision {revision}"));
            }
        }
        self.revisions.insert(revision, changes);
        Ok(())
    }

    /// Records a requested revision jump.
    pub fn note_leap(&mut self, revision: u64) {
        self.leaps.insert(revision);
    }

    /// Records that the write of this value returned `not_applied`.
    pub fn note_refused(&mut self, value: &str) -> Result<(), String> {
        self.refused.insert(value.to_owned());
        match self.values.get(value) {
            Some(revision) => Err(format!("{value} returned not_applied, but was written at revision {revision}")),
            None => Ok(()),
        }
    }

    /// Records an acknowledged change.
    pub fn note_acknowledged(&mut self, key: &str, value: Option<&str>, revision: u64) {
        self.acknowledged.push(((key.to_owned(), value.map(str::to_owned)), revision));
    }

    /// Records a read.
    pub fn note_seen(&mut self, revision: u64, key: &str, value: Option<&str>, who: &str) {
        self.seen.push(Seen {
            revision,
            key: key.to_owned(),
            value: value.map(str::to_owned),
            who: who.to_owned(),
        });
    }

    /// Returns the changes of a prefix in (after, until], which a watch must deliver.
    pub fn between(&self, prefix: &str, after: u64, until: u64) -> Vec<(u64, Vec<KeyChange>)> {
        let mut found = Vec::new();
        for (&revision, changes) in self.revisions.range(after + 1..).take_while(|(revision, _)| **revision <= until) {
            let changes: Vec<KeyChange> = changes.iter().filter(|(key, _)| key.starts_with(prefix)).cloned().collect();
            if !changes.is_empty() {
                found.push((revision, changes));
            }
        }
        found
    }

    pub fn check_end(&mut self) -> Result<(), String> {
        let mut last = 1;
        for &revision in self.revisions.keys() {
            if revision != last + 1 && !self.leaps.contains(&(revision - 1)) {
                return Err(format!("the history has a gap: revision {} is missing", last + 1));
            }
            last = revision;
        }
        for (change, revision) in &self.acknowledged {
            let is_there = self.revisions.get(revision).is_some_and(|changes| changes.contains(change));
            if !is_there {
                let found = self.revisions.get(revision);
                return Err(format!(
                    "{change:?} was acknowledged at revision {revision}, but the history has {found:?}"
                ));
            }
        }
        self.check_seen()
    }

    fn check_seen(&mut self) -> Result<(), String> {
        self.seen.sort_by_key(|seen| seen.revision);
        let mut store: BTreeMap<&str, &str> = BTreeMap::new();
        let mut history = self.revisions.iter().peekable();
        for seen in &self.seen {
            while let Some((_, changes)) = history.next_if(|(revision, _)| **revision <= seen.revision) {
                for (key, value) in changes {
                    match value {
                        Some(value) => store.insert(key, value),
                        None => store.remove(key.as_str()),
                    };
                }
            }
            let value = store.get(seen.key.as_str()).copied();
            if value != seen.value.as_deref() {
                return Err(format!(
                    "{} read {:?} for {} at revision {}, but the history has {value:?}",
                    seen.who, seen.value, seen.key, seen.revision
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> KeyChange {
        (key.to_owned(), Some(value.to_owned()))
    }

    /// Returns a history of three revisions.
    fn three() -> History {
        let mut history = History::default();
        history.take(2, vec![put("a", "v1"), put("b", "v2")]).unwrap();
        history.take(3, vec![("a".to_owned(), None)]).unwrap();
        history.take(4, vec![put("a", "v3")]).unwrap();
        history
    }

    #[test]
    fn a_history_that_all_members_share_is_accepted() {
        let mut history = three();
        history.take(3, vec![("a".to_owned(), None)]).unwrap();
        history.note_refused("v4").unwrap();
        history.note_acknowledged("a", Some("v3"), 4);
        history.note_acknowledged("a", None, 3);
        for (revision, value) in [(2, Some("v1")), (3, None), (4, Some("v3"))] {
            history.note_seen(revision, "a", value, "c");
        }
        assert_eq!(history.check_end(), Ok(()));
        assert_eq!(history.between("b", 1, 4), [(2, vec![put("b", "v2")])]);
        assert_eq!(history.between("", 2, 3), [(3, vec![("a".to_owned(), None)])]);
    }

    #[test]
    fn duplicate_value_is_detected() {
        assert!(three().take(5, vec![put("a", "v1")]).is_err());
    }

    #[test]
    fn applied_write_that_returned_not_applied_is_detected_in_either_order() {
        assert!(three().note_refused("v2").is_err());
        let mut history = three();
        history.note_refused("v4").unwrap();
        assert!(history.take(5, vec![put("a", "v4")]).is_err());
    }

    #[test]
    fn diverging_members_are_detected() {
        assert!(three().take(4, vec![put("a", "v9")]).is_err());
        assert!(three().take(2, vec![put("a", "v1")]).is_err());
    }

    #[test]
    fn final_check_detects_gaps_lost_writes_and_stale_reads() {
        let mut history = three();
        history.take(6, vec![put("a", "v6")]).unwrap();
        assert!(history.check_end().is_err());
        history.note_leap(5);
        assert_eq!(history.check_end(), Ok(()));

        for (value, revision) in [("v1", 4), ("v8", 3), ("v3", 5)] {
            let mut history = three();
            history.note_acknowledged("a", Some(value), revision);
            assert!(history.check_end().is_err());
        }

        for (revision, value) in [(4, Some("v1")), (3, Some("v1")), (2, None)] {
            let mut history = three();
            history.note_seen(revision, "a", value, "c");
            assert!(history.check_end().is_err());
        }
    }
}

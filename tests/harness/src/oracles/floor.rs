//! Checks real-time order: a request must not return a revision below any revision observed before it started.

#[derive(Default)]
pub struct Floor(u64);

impl Floor {
    /// Returns the highest revision in any response so far.
    pub fn known(&self) -> u64 {
        self.0
    }

    /// Checks the revision of a linearizable response against `floor`, the lower bound when the request started. A change must exceed it.
    pub fn note(&mut self, revision: u64, floor: u64, is_change: bool, what: &str) -> Result<(), String> {
        self.0 = self.0.max(revision);
        let is_late = if is_change { revision <= floor } else { revision < floor };
        if is_late {
            return Err(format!(
                "{what} returned revision {revision}, but {floor} was observed before it started"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_below_the_floor_is_detected() {
        let mut floor = Floor::default();
        assert_eq!(floor.note(7, 0, true, "a write"), Ok(()));
        assert_eq!(floor.known(), 7);
        assert_eq!(floor.note(7, 7, false, "a read"), Ok(()));
        assert!(floor.note(6, 7, false, "a read").is_err());
        assert!(floor.note(7, 7, true, "a write").is_err());
        assert_eq!(floor.note(6, 5, true, "a write that overlapped"), Ok(()));
        assert_eq!(floor.known(), 7);
    }
}

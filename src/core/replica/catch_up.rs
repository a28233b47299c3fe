//! Retains the log for members that install a snapshot.
//!
//! The installation of a large snapshot takes minutes, and the member sends no messages in that time. If the leader compacted the entries
//! after the snapshot, the member would need the next snapshot, and would never catch up while clients write.

use std::collections::BTreeMap;

use crate::consensus::{LogIndex, PeerProgress, Tick};

/// An installation can take this multiple of the time of its transfer.
const PATIENCE: u64 = 30;

#[derive(Debug, Clone, Copy)]
struct Receiver {
    /// The member needs the entries after this index.
    index: LogIndex,
    /// The tick of the start of the transfer, and then of the last progress.
    since: Tick,
    /// Ticks without progress after which the member counts as down. `None` during the transfer.
    patience: Option<u64>,
}

/// The receivers of snapshots that have not caught up.
#[derive(Debug, Default)]
pub(super) struct CatchUp(BTreeMap<u64, Receiver>);

impl CatchUp {
    pub(super) fn begin_transfer(&mut self, to: u64, index: LogIndex, tick: Tick) {
        let (since, patience) = (tick, None);
        self.0.insert(to, Receiver { index, since, patience });
    }

    pub(super) fn end_transfer(&mut self, to: u64, ok: bool, tick: Tick) {
        match self.0.get_mut(&to) {
            Some(receiver) if ok => (receiver.patience, receiver.since) = (Some(PATIENCE * (tick - receiver.since)), tick),
            Some(_) | None => drop(self.0.remove(&to)),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the members that have caught up or are down, and those for which `is_affordable` rejects the entries after an index.
    /// Returns the latter. `peers` is empty unless this member is the leader.
    pub(super) fn update(&mut self, peers: &[PeerProgress], tick: Tick, is_affordable: impl Fn(LogIndex) -> bool) -> Vec<u64> {
        let mut rejected = Vec::new();
        self.0.retain(|id, receiver| {
            let Some(peer) = peers.iter().find(|peer| peer.id == *id) else {
                return false;
            };
            let Some(patience) = receiver.patience else { return true };
            if peer.match_index > receiver.index {
                (receiver.index, receiver.since) = (peer.match_index, tick);
            }
            let has_caught_up = peer.match_index == receiver.index && !peer.lags;
            let needs_entries = !has_caught_up && tick - receiver.since <= patience;
            let is_rejected = needs_entries && !is_affordable(receiver.index);
            rejected.extend(is_rejected.then_some(*id));
            needs_entries && !is_rejected
        });
        rejected
    }

    /// Returns the index after which entries must be retained.
    pub(super) fn needed_after(&self) -> Option<LogIndex> {
        self.0.values().map(|receiver| receiver.index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(match_index: u64, lags: bool) -> [PeerProgress; 1] {
        [PeerProgress {
            active: false,
            lags,
            ..PeerProgress::healthy(2, match_index)
        }]
    }

    /// Member 2 has received the snapshot at index 100 in 10 ticks.
    fn installing() -> CatchUp {
        let mut catch_up = CatchUp::default();
        catch_up.begin_transfer(2, 100, Tick(0));
        catch_up.end_transfer(2, true, Tick(10));
        catch_up
    }

    #[test]
    fn entries_are_retained_until_the_member_has_caught_up() {
        let mut catch_up = installing();
        let needed = [(310, 0, true), (311, 150, true), (611, 150, true), (612, 900, false)].map(|(tick, match_index, lags)| {
            catch_up.update(&peer(match_index, lags), Tick(tick), |_| true);
            catch_up.needed_after()
        });
        assert_eq!(needed, [Some(100), Some(150), Some(150), None]);
    }

    #[test]
    fn retention_is_bounded() {
        for (peers, tick, is_affordable) in [(&peer(0, true)[..], 311, true), (&peer(0, true), 11, false), (&[], 11, true)] {
            let mut catch_up = installing();
            assert_eq!(catch_up.update(peers, Tick(tick), |_| is_affordable).is_empty(), is_affordable);
            assert_eq!(catch_up.needed_after(), None, "{peers:?} at {tick}");
        }
        let mut catch_up = CatchUp::default();
        catch_up.begin_transfer(2, 100, Tick(0));
        catch_up.end_transfer(2, false, Tick(10));
        assert!(catch_up.is_empty());
    }
}

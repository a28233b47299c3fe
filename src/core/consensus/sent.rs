//! The entries that each peer was sent, which `repeats` omits from later appends.

use std::collections::BTreeMap;

use raft::eraftpb::Message;

use super::units::{LogIndex, Term, Tick};

/// Consecutive entries that were sent to a peer, without a sign of their loss.
#[derive(Debug)]
struct Run {
    term: Term,
    since_tick: Tick,
    /// The index before the first entry.
    after: LogIndex,
    last: LogIndex,
    /// The lowest index that a shortened append has followed.
    checked_from: Option<LogIndex>,
}

/// The current run of each peer.
#[derive(Debug, Default)]
pub(super) struct Sent(BTreeMap<u64, Run>);

impl Sent {
    /// Permits the repetition of all entries.
    pub(super) fn note_loss(&mut self, peer: u64) {
        self.0.remove(&peer);
    }

    /// Removes the entries that the receiver was already sent, and records the others.
    pub(super) fn shorten(&mut self, append: &mut Message, tick: Tick) {
        if append.entries.is_empty() {
            return;
        }
        let last = append.index + append.entries.len() as u64;
        let continues = |run: &&mut Run| run.term == append.term && (run.after..=run.last).contains(&append.index);
        let Some(run) = self.0.get_mut(&append.to).filter(continues) else {
            let run = Run {
                term: append.term,
                since_tick: tick,
                after: append.index,
                last,
                checked_from: None,
            };
            self.0.insert(append.to, run);
            return;
        };
        let repeated = (run.last.min(last) - append.index) as usize;
        run.last = run.last.max(last);
        if repeated == 0 {
            return;
        }
        let mut entries = append.take_entries().into_vec();
        (append.index, append.log_term) = (entries[repeated - 1].index, entries[repeated - 1].term);
        append.set_entries(entries.split_off(repeated).into());
        run.checked_from = Some(append.index.min(run.checked_from.unwrap_or(u64::MAX)));
    }

    /// Returns the tick at which the peer's run has started, if one of its shortened appends has followed `index`.
    pub(super) fn shortened_since(&self, peer: u64, index: LogIndex) -> Option<Tick> {
        let run = self.0.get(&peer)?;
        (run.checked_from?..=run.last).contains(&index).then_some(run.since_tick)
    }
}

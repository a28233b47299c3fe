//! The limits of the entries that wait in memory for the state machine.

use super::log::weight;
use super::{Consensus, MAX_CACHED_BYTES};

/// A backlog with this many entries counts as full, because each dropped append would otherwise measure all of them.
const MAX_MEASURED_ENTRIES: usize = 10_000;

impl Consensus {
    /// Sets a lower limit for the committed entries that a follower has not applied. They can use these bytes in addition to
    /// [`MAX_CACHED_BYTES`]. A catch-up delivers entries faster than they are applied.
    ///
    /// Uncommitted entries do not count, because only a further append can commit or replace them. A leader has no such limit, because it
    /// would drop the requests of its peers.
    pub(crate) fn limit_backlog(&mut self, bytes: usize) {
        self.max_backlog_bytes = bytes;
    }

    /// Whether unapplied entries exceed a memory limit. Applied entries are evicted down to [`MAX_CACHED_BYTES`], so any excess is
    /// unapplied.
    pub(super) fn is_apply_behind(&self) -> bool {
        let excess = self.node.store().cached_bytes().saturating_sub(MAX_CACHED_BYTES);
        excess > self.options.max_unapplied_bytes || (excess > self.max_backlog_bytes && !self.is_leader() && self.has_full_backlog())
    }

    fn has_full_backlog(&self) -> bool {
        let commit_index = self.node.raft.raft_log.committed;
        let mut bytes = 0;
        let backlog = self.unapplied_entries().take_while(|entry| entry.index <= commit_index);
        backlog.enumerate().any(|(count, entry)| {
            bytes += weight(entry);
            bytes > self.max_backlog_bytes || count >= MAX_MEASURED_ENTRIES
        })
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{ConfState, Entry, HardState, Message, MessageType};

    use super::super::{Input, LogImage, Options};
    use super::*;
    use crate::state::LogPosition;
    use crate::storage::wal::{LogStart, Recovered};

    const MIB: usize = 1 << 20;
    const LAST_INDEX: u64 = 80;

    fn follower() -> Consensus {
        let options = Options {
            id: 2,
            boot: 1,
            heartbeat_ticks: 2,
            election_ticks: 20,
            max_inflight: 64,
            max_message_bytes: 1 << 20,
            linger_ticks: 100,
            max_unapplied_bytes: 128 * MIB,
            batch_delay_ms: 0,
            seed: 7,
            witness: false,
        };
        let hard_state = HardState {
            term: 1,
            commit: 1,
            ..Default::default()
        };
        let image = LogImage {
            recovered: Recovered {
                hard_state,
                start: LogStart { index: 1, term: 1 },
                last_index: 1,
            },
            ..LogImage::default()
        };
        let applied = LogPosition {
            index: 1,
            term: 1,
            conf_state: ConfState::from((vec![1, 2, 3], vec![])),
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut core = Consensus::start(options, image, applied, 0, &logger).unwrap();
        core.limit_backlog(16 * MIB);
        core
    }

    /// Sends each missing entry once, and returns the last index of the follower.
    fn send_log(core: &mut Consensus, commit_index: u64) -> u64 {
        for index in core.view().last_index..LAST_INDEX {
            let entry = Entry {
                index: index + 1,
                term: 1,
                data: vec![0; MIB].into(),
                ..Entry::default()
            };
            core.step(Input::Message(Message {
                msg_type: MessageType::MsgAppend,
                from: 1,
                to: 2,
                term: 1,
                log_term: 1,
                index,
                commit: commit_index,
                entries: vec![entry].into(),
                ..Message::default()
            }));
            for unit in core.drain().persist {
                core.step(Input::Persisted(unit.number));
            }
            core.drain();
        }
        core.view().last_index
    }

    #[test]
    fn catch_up_continues_as_the_entries_are_applied() {
        let mut core = follower();
        let mut last_index = 1;
        while last_index < LAST_INDEX {
            let received = send_log(&mut core, LAST_INDEX);
            assert!(
                received > last_index && core.cached_bytes() < 34 * MIB,
                "{last_index} to {received}"
            );
            last_index = received;
            core.step(Input::Applied {
                index: last_index,
                cluster_time_ms: 0,
                settled: Vec::new(),
            });
            assert!(core.cached_bytes() <= MAX_CACHED_BYTES);
        }
    }

    #[test]
    fn uncommitted_entries_are_no_backlog() {
        let mut core = follower();
        assert_eq!(send_log(&mut core, 1), LAST_INDEX);
        assert!(!core.is_apply_behind());
    }
}

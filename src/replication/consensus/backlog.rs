//! The limits of the entries that wait in memory for the log and the state machine.
//!
//! A catch-up delivers entries faster than a member stores them, so it has a lower limit. A commit waits for those entries only if the
//! quorum needs this member. A follower that gets an entry before its commit keeps the higher limit, because each dropped append would
//! delay writes.

use raft::eraftpb::{Entry, Message, MessageType};

use super::{Consensus, LogIndex, MAX_CACHED_BYTES, Stall};

#[derive(Debug)]
pub(super) struct CatchUp {
    max_bytes: usize,
    /// Whether the last append began with an entry that was committed without this member.
    is_active: bool,
    /// The commit index of the leader at that append.
    commit_index: LogIndex,
}

impl CatchUp {
    pub(super) fn new(max_bytes: usize) -> CatchUp {
        CatchUp {
            max_bytes,
            is_active: false,
            commit_index: 0,
        }
    }
}

impl Consensus {
    /// Lowers the limit of the entries that a catch-up keeps in memory.
    pub(crate) fn limit_catch_up(&mut self, bytes: usize) {
        self.catch_up.max_bytes = self.catch_up.max_bytes.min(bytes);
    }

    /// Notes whether an append belongs to a catch-up, and removes its entries above the limit. The leader sends them again.
    pub(super) fn fit_into_catch_up(&mut self, message: &mut Message) {
        let is_append = message.get_msg_type() == MessageType::MsgAppend && message.term >= self.node.raft.term;
        let Some(first) = message.entries.first().filter(|_| is_append) else {
            return;
        };
        // After a short pause, the appends from the leader's queue have old commit indexes. Its heartbeats overtake them.
        self.catch_up.commit_index = message.commit.max(self.health.commit_index_of(message.from));
        self.catch_up.is_active = first.index <= self.catch_up.commit_index;
        self.trim_during_catch_up();
        if !self.is_catching_up() {
            return;
        }
        // Entries that the log already has need no memory, and the first new entry ensures progress.
        let last_index = self.node.raft.raft_log.last_index();
        let mut bytes = self.backlog_bytes();
        let fits = |entry: &&Entry| {
            let has_space = entry.index <= last_index + 1 || bytes <= self.catch_up.max_bytes;
            bytes += if entry.index > last_index { entry.data.len() } else { 0 };
            has_space
        };
        let count = message.entries.iter().take_while(fits).count();
        message.entries.truncate(count.max(1));
    }

    /// Leaves only the backlog in the cache. No peer needs the older entries of this member.
    pub(super) fn trim_during_catch_up(&mut self) {
        if self.is_catching_up() {
            self.node.mut_store().trim(self.delivery.settled_index(), 0);
        }
    }

    /// Whether unapplied entries exceed a memory limit. Applied entries are evicted down to [`MAX_CACHED_BYTES`], so any excess is
    /// unapplied.
    pub(super) fn is_apply_behind(&self) -> bool {
        let store = self.node.store();
        // Only a further append can commit or replace uncommitted entries, so they alone must not block a catch-up.
        let can_shrink = self.delivery.settled_index().max(store.start().index) < self.node.raft.raft_log.committed;
        store.cached_bytes() > MAX_CACHED_BYTES + self.options.max_unapplied_bytes
            || (self.is_catching_up() && can_shrink && self.backlog_bytes() > self.catch_up.max_bytes)
    }

    /// Whether this member still lacks committed entries, and can take its time with them.
    pub(crate) fn can_delay_catch_up(&self) -> bool {
        // The cluster may need this member for its quorum. The leader reports that only after four election timeouts.
        if !self.is_led() || self.health().stall == Some(Stall::Commit) {
            return false;
        }
        self.is_catching_up() && self.node.raft.raft_log.last_index() < self.catch_up.commit_index
    }

    fn is_catching_up(&self) -> bool {
        self.catch_up.is_active && !self.is_leader()
    }

    /// The cache gets the appends of this round only with the next Ready.
    fn backlog_bytes(&self) -> usize {
        self.node.store().cached_bytes() + self.node.raft.raft_log.unstable.entries_size
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{ConfState, HardState, Snapshot};

    use super::super::{Input, LogImage, Options, Vitals};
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
        core.limit_catch_up(8 * MIB);
        core
    }

    fn append(previous_index: u64, commit: u64) -> Message {
        let entry = Entry {
            index: previous_index + 1,
            term: 1,
            data: vec![0; MIB].into(),
            ..Entry::default()
        };
        Message {
            msg_type: MessageType::MsgAppend,
            from: 1,
            to: 2,
            term: 1,
            log_term: 1,
            index: previous_index,
            commit,
            entries: vec![entry].into(),
            ..Message::default()
        }
    }

    /// Sends the missing entries in one round, and returns the last index of the follower.
    fn send_log(core: &mut Consensus, commit_index_at: impl Fn(u64) -> u64) -> u64 {
        for index in core.view().last_index..LAST_INDEX {
            core.step(Input::Message(append(index, commit_index_at(index))));
        }
        for unit in core.drain().persist {
            core.step(Input::Persisted(unit.number));
        }
        // A Ready has a limited size.
        while !core.drain().apply.is_empty() {}
        core.view().last_index
    }

    fn apply_up_to(core: &mut Consensus, index: u64) {
        core.step(Input::Applied {
            index,
            cluster_time_ms: 0,
            settled: Vec::new(),
        });
    }

    #[test]
    fn catch_up_continues_as_the_entries_are_applied() {
        let mut core = follower();
        let mut last_index = 1;
        while last_index < LAST_INDEX {
            let [.., received] = [(); 3].map(|()| send_log(&mut core, |_| LAST_INDEX + 1));
            assert!(
                received > last_index && core.cached_bytes() < 10 * MIB,
                "{last_index} to {received}"
            );
            assert!(received == LAST_INDEX || core.is_apply_behind());
            last_index = received;
            apply_up_to(&mut core, last_index);
            assert!(!core.is_apply_behind());
        }
    }

    #[test]
    fn follower_that_is_up_to_date_has_the_higher_limit() {
        let mut core = follower();
        assert_eq!(send_log(&mut core, |previous| previous), LAST_INDEX);
        assert!(!core.is_apply_behind());
    }

    /// Sends a heartbeat of a leader that has committed all entries.
    fn send_heartbeat(core: &mut Consensus, is_blocked: bool) {
        let mut heartbeat = append(0, 1);
        heartbeat.msg_type = MessageType::MsgHeartbeat;
        heartbeat.entries.clear();
        heartbeat.index = LAST_INDEX;
        heartbeat.reject = is_blocked;
        core.step(Input::Message(heartbeat));
        core.check_health(50, &Vitals::default(), &[]);
    }

    #[test]
    fn heartbeat_reveals_that_queued_appends_belong_to_a_catch_up() {
        let mut core = follower();
        send_heartbeat(&mut core, false);
        let mut last_index = 1;
        while last_index < LAST_INDEX {
            let received = send_log(&mut core, |previous| previous);
            assert!(
                received > last_index && core.cached_bytes() < 11 * MIB,
                "{last_index} to {received}"
            );
            assert_eq!(core.can_delay_catch_up(), received < LAST_INDEX);
            last_index = received;
            apply_up_to(&mut core, last_index - 1);
        }
    }

    #[test]
    fn catch_up_is_not_delayed_if_the_cluster_can_need_this_member() {
        let mut core = follower();
        send_log(&mut core, |_| LAST_INDEX);
        for is_blocked in [false, true, false] {
            send_heartbeat(&mut core, is_blocked);
            assert_eq!(core.can_delay_catch_up(), !is_blocked);
        }
        (0..40).for_each(|_| core.step(Input::Tick));
        assert!(!core.can_delay_catch_up(), "the leader is silent");
    }

    #[test]
    fn long_append_of_a_catch_up_is_shortened() {
        let mut core = follower();
        let mut message = append(1, LAST_INDEX);
        message.entries = (1..LAST_INDEX).flat_map(|previous| append(previous, 0).entries).collect();
        core.step(Input::Message(message));
        assert_eq!(core.view().last_index, 10);
    }

    #[test]
    fn uncommitted_entries_after_a_snapshot_do_not_block_a_catch_up() {
        let mut core = follower();
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (5, 1);
        metadata.set_conf_state(ConfState::from((vec![1, 2, 3], vec![])));
        let mut message = append(0, 0);
        message.msg_type = MessageType::MsgSnapshot;
        message.entries.clear();
        message.set_snapshot(snapshot);
        core.step(Input::Message(message));
        for unit in core.drain().persist {
            core.step(Input::Persisted(unit.number));
        }
        apply_up_to(&mut core, 5);
        assert_eq!(core.view().last_index, 5);
        assert_eq!(send_log(&mut core, |_| 5), LAST_INDEX);
        core.step(Input::Message(append(LAST_INDEX, LAST_INDEX + 9)));
        assert_eq!(core.view().last_index, LAST_INDEX + 1);
    }
}

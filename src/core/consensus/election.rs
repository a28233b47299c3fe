//! The election timeout, which is drawn from a seed and grows if votes wait for slow syncs.

use raft::StateRole;

use super::io::Options;
use super::units::Term;

/// A candidate waits at most this many election timeouts for votes.
const MAX_VOTE_TIMEOUTS: u64 = 16;
/// Election timeouts after which a member that abstains starts an election. Its peers have two attempts in that time.
const ABSTAINING_TIMEOUTS: u64 = 3;

/// The campaigns of this member.
#[derive(Debug)]
pub(super) struct Elections {
    /// Number of campaigns, which seeds the election timeout. A failed pre-vote does not change the term, so two members could otherwise
    /// keep drawing equal timeouts.
    attempt: u64,
    /// The last attempt that this member gave up for a peer.
    yielded_attempt: Option<u64>,
    /// Election timeouts for which a candidate waits. Each voter syncs its vote first, so the number doubles after a failure.
    vote_timeouts: u64,
    /// Time that this member has spent on syncs of its term and vote in the current election.
    vote_sync_ticks: u64,
}

impl Elections {
    pub(super) fn new() -> Elections {
        Elections {
            attempt: 0,
            yielded_attempt: None,
            vote_timeouts: 1,
            vote_sync_ticks: 0,
        }
    }

    /// Restores the normal timeout, because a leader is known.
    pub(super) fn note_leader(&mut self) {
        self.vote_timeouts = 1;
        self.vote_sync_ticks = 0;
    }

    /// Counts a tick at which the term or vote was not durable.
    pub(super) fn note_sync_tick(&mut self) {
        self.vote_sync_ticks += 1;
    }

    /// Records that a timeout in the role `previous` has started a campaign.
    pub(super) fn note_campaign(&mut self, previous: StateRole) {
        self.attempt += 1;
        self.vote_sync_ticks = 0;
        // A failed pre-vote does not count. It needs no sync, and the end of a partition must be noticed quickly.
        if previous == StateRole::Candidate && !mutant!(FixedElectionTimeout) {
            self.vote_timeouts = MAX_VOTE_TIMEOUTS.min(2 * self.vote_timeouts);
        }
    }

    /// A peer that gets no responses keeps repeating its request, so a member never yields twice in a row.
    pub(super) fn may_yield(&self) -> bool {
        self.yielded_attempt != Some(self.attempt.wrapping_sub(1))
    }

    pub(super) fn note_yield(&mut self) {
        self.yielded_attempt = Some(self.attempt);
    }

    /// Returns the current election timeout, which is below [`max_timeout_ticks`].
    pub(super) fn timeout_ticks(&self, options: &Options, term: Term, role: StateRole, abstains: bool) -> usize {
        let base = options.election_ticks as u64;
        let draw = mix(&[options.seed, options.id, term, self.attempt]) % spread(base);
        let timeouts = if role == StateRole::Candidate {
            self.vote_timeouts
        } else if abstains {
            ABSTAINING_TIMEOUTS
        } else {
            1
        };
        // A voter with an equal disk can need one sync for the term and one for its vote. The other voters must wait for it too.
        let for_syncs = (2 * self.vote_sync_ticks / base).min(MAX_VOTE_TIMEOUTS / 2);
        let timeouts = MAX_VOTE_TIMEOUTS.min(timeouts + for_syncs);
        (timeouts * (base + draw)) as usize
    }

    pub(super) fn assert_invariants(&self) {
        assert!((1..=MAX_VOTE_TIMEOUTS).contains(&self.vote_timeouts), "{self:?}");
        assert!(self.yielded_attempt <= Some(self.attempt), "{self:?}");
    }
}

/// Returns the exclusive upper bound of all election timeouts.
pub(super) fn max_timeout_ticks(options: &Options) -> usize {
    MAX_VOTE_TIMEOUTS as usize * (options.election_ticks + spread(options.election_ticks as u64) as usize)
}

/// Election timeouts are drawn from [T, 1.4 T).
fn spread(base_ticks: u64) -> u64 {
    (base_ticks * 2 / 5).max(1)
}

/// Hashes several numbers with the splitmix64 finalizer.
fn mix(parts: &[u64]) -> u64 {
    parts.iter().fold(0x9e37_79b9_7f4a_7c15, |state, &part| {
        let mut z = state ^ part.wrapping_add(0x9e37_79b9_7f4a_7c15).wrapping_add(state << 6);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    })
}

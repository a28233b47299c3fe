//! ReadIndex rounds. A round serves all reads that were waiting when it started, and several rounds can be in flight.

use std::collections::VecDeque;

use super::units::{LogIndex, Term, Tick};

/// Number of unconfirmed batches of reads at which further reads wait for a confirmation or a timeout. More rounds would fill a
/// narrow link, and delay the writes on it. Fewer would make independent reads wait on an idle link.
const MAX_UNCONFIRMED: usize = 8;

/// ReadIndex state of this member.
#[derive(Debug)]
pub(crate) struct Reads {
    member: u64,
    boot: u64,
    counter: u64,
    waiting: Vec<u64>,
    /// Oldest first.
    rounds: VecDeque<Round>,
    leadership: (Term, u64),
    /// Round timeout in ticks, estimated from previous rounds.
    timeout: u64,
    now_tick: Tick,
}

#[derive(Debug)]
struct Round {
    context: Vec<u8>,
    tokens: Vec<u64>,
    since_tick: Tick,
}

impl Reads {
    pub(crate) fn new(member: u64, boot: u64) -> Reads {
        Reads {
            member,
            boot,
            counter: 0,
            waiting: Vec::new(),
            rounds: VecDeque::new(),
            leadership: (0, 0),
            timeout: 0,
            now_tick: Tick(0),
        }
    }

    /// Queues a read for the next round. A read never joins a round that is already in flight (rule 16).
    pub(crate) fn add(&mut self, token: u64) {
        self.waiting.push(token);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.rounds.is_empty()
    }

    /// Whether no further round can start. The limit counts tokens, because the repetition of many rounds is one round.
    pub(crate) fn is_full(&self) -> bool {
        self.rounds.iter().map(|round| round.tokens.len()).sum::<usize>() >= MAX_UNCONFIRMED
    }

    /// Starts a round for all waiting reads and returns its context, which is unique for each attempt (rule 17).
    pub(crate) fn begin_round(&mut self, tick: Tick) -> Option<Vec<u8>> {
        if self.waiting.is_empty() || self.is_full() {
            return None;
        }
        if !mutant!(ReuseReadContext) {
            self.counter += 1;
        }
        let context = [self.member, self.boot, self.counter].map(u64::to_be_bytes).concat();
        self.rounds.push_back(Round {
            context: context.clone(),
            tokens: std::mem::take(&mut self.waiting),
            since_tick: tick,
        });
        Some(context)
    }

    /// Completes the round with this context and returns (token, `index`) for its reads. Ignores contexts of abandoned rounds.
    ///
    /// The round also serves the reads of earlier rounds, because it started after their arrival (rule 16).
    pub(crate) fn finish_round(&mut self, context: &[u8], index: LogIndex) -> Vec<(u64, LogIndex)> {
        let Some(position) = self.rounds.iter().position(|round| round.context == context) else {
            return Vec::new();
        };
        self.timeout = 2 * self.now_tick.0.saturating_sub(self.rounds[position].since_tick.0);
        let index = if mutant!(ReadBeforeApplied) { 0 } else { index };
        let confirmed = if mutant!(ConfirmLaterRounds) {
            self.rounds.len()
        } else {
            position + 1
        };
        let tokens = self.rounds.drain(..confirmed).flat_map(|round| round.tokens);
        tokens.map(|token| (token, index)).collect()
    }

    /// Abandons all rounds if the oldest has timed out, because their messages may be lost. Their reads join the next round.
    ///
    /// The timeout stays between `least` and `most` ticks. It doubles after a timeout, and is otherwise twice the duration of the last
    /// confirmed round. With a fixed timeout, no round would complete on a high-latency network.
    pub(crate) fn handle_tick(&mut self, tick: Tick, least: u64, most: u64) {
        self.now_tick = tick;
        let timeout = self.timeout.min(most).max(least);
        if self.rounds.front().is_some_and(|round| tick - round.since_tick > timeout) {
            self.timeout = 2 * timeout;
            self.give_up();
        }
    }

    /// Abandons all rounds if the term or leader has changed (rule 18).
    pub(crate) fn watch_leader(&mut self, term: Term, leader: u64) {
        if self.leadership != (term, leader) {
            self.leadership = (term, leader);
            self.timeout = 0;
            self.give_up();
        }
    }

    fn give_up(&mut self) {
        self.waiting.splice(..0, self.rounds.drain(..).flat_map(|round| round.tokens));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_never_joins_a_round_in_flight() {
        let mut reads = Reads::new(1, 1);
        reads.add(10);
        let first = reads.begin_round(Tick(0)).unwrap();
        reads.add(11);
        let second = reads.begin_round(Tick(0)).unwrap();
        assert_ne!(first, second);
        assert_eq!(reads.finish_round(&first, 5), [(10, 5)]);
        assert_eq!(reads.finish_round(&second, 6), [(11, 6)]);
    }

    #[test]
    fn rule_16_round_serves_earlier_rounds_but_no_later_one() {
        let mut reads = Reads::new(1, 1);
        let [first, second, third] = [10, 11, 12].map(|token| {
            reads.add(token);
            reads.begin_round(Tick(0)).unwrap()
        });
        assert_eq!(reads.finish_round(&second, 6), [(10, 6), (11, 6)]);
        assert_eq!(reads.finish_round(&first, 5), []);
        assert_eq!(reads.finish_round(&third, 7), [(12, 7)]);
    }

    #[test]
    fn timeout_does_not_lift_the_limit_of_unconfirmed_reads() {
        let mut reads = Reads::new(1, 1);
        for token in 0..=MAX_UNCONFIRMED {
            reads.add(token as u64);
            assert_eq!(reads.begin_round(Tick(0)).is_some(), token < MAX_UNCONFIRMED);
        }
        reads.handle_tick(Tick(5), 4, 4);
        let retry = reads.begin_round(Tick(5)).unwrap();
        assert!(reads.is_full());
        assert_eq!(reads.finish_round(&retry, 5).len(), MAX_UNCONFIRMED + 1);
        assert!(!reads.is_full());
    }

    /// Rule 17: a late response or a response for another member must not match any round.
    #[test]
    fn no_two_members_or_boots_ever_have_the_same_context() {
        let mut contexts: Vec<Vec<u8>> = Vec::new();
        for (member, boot) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
            let mut reads = Reads::new(member, boot);
            for reader in 0..2 {
                reads.add(reader);
                let context = reads.begin_round(Tick(0)).unwrap();
                reads.finish_round(&context, 5);
                contexts.push(context);
            }
        }
        let count = contexts.len();
        contexts.sort();
        contexts.dedup();
        assert_eq!(contexts.len(), count);
    }

    #[test]
    fn waiting_reads_share_one_round() {
        let mut reads = Reads::new(1, 1);
        reads.add(10);
        reads.add(11);
        let shared = reads.begin_round(Tick(0)).unwrap();
        assert_eq!(reads.finish_round(&shared, 5), [(10, 5), (11, 5)]);
        assert_eq!(reads.begin_round(Tick(0)), None, "no read is left waiting");
        // A retry includes the reads that arrived during the first attempt.
        reads.add(12);
        reads.begin_round(Tick(0)).unwrap();
        reads.add(13);
        reads.handle_tick(Tick(5), 4, 4);
        let retry = reads.begin_round(Tick(5)).unwrap();
        assert_eq!(reads.finish_round(&retry, 6), [(12, 6), (13, 6)]);
    }

    #[test]
    fn retry_uses_a_new_context_and_ignores_the_late_response() {
        let mut reads = Reads::new(1, 1);
        reads.add(10);
        let lost = reads.begin_round(Tick(0)).unwrap();
        reads.handle_tick(Tick(4), 4, 4);
        assert!(!reads.is_idle());
        reads.handle_tick(Tick(5), 4, 4);
        let retry = reads.begin_round(Tick(5)).unwrap();
        assert_ne!(lost, retry);
        assert!(reads.finish_round(&lost, 5).is_empty());
        assert_eq!(reads.finish_round(&retry, 7), [(10, 7)]);
    }

    #[test]
    fn round_timeout_adapts_to_latency() {
        let mut reads = Reads::new(1, 1);
        let took = |reads: &mut Reads, begun: u64, most: u64| {
            let context = reads.begin_round(Tick(begun)).unwrap();
            let given_up = (begun + 1..).find(|&tick| {
                reads.handle_tick(Tick(tick), 4, most);
                reads.is_idle()
            });
            (context, given_up.unwrap() - begun)
        };
        reads.add(10);
        let tries: Vec<u64> = (0..4).map(|n| took(&mut reads, 100 * n, 20).1).collect();
        assert_eq!(tries, [5, 9, 17, 21], "the timeout doubles up to its limit");
        // A round that is confirmed after 6 ticks sets the timeout to 12 ticks.
        let context = reads.begin_round(Tick(500)).unwrap();
        reads.handle_tick(Tick(506), 4, 20);
        assert_eq!(reads.finish_round(&context, 5), [(10, 5)]);
        reads.add(11);
        assert_eq!(took(&mut reads, 600, 20).1, 13);
        // A leader change resets the timeout, because the latency can differ.
        reads.watch_leader(4, 3);
        assert_eq!(took(&mut reads, 700, 20).1, 5);
    }

    #[test]
    fn rule_18_leader_change_restarts_the_round() {
        let mut reads = Reads::new(1, 1);
        reads.watch_leader(3, 2);
        reads.add(10);
        reads.begin_round(Tick(0)).unwrap();
        reads.watch_leader(4, 3);
        assert!(reads.is_idle());
        assert!(reads.begin_round(Tick(0)).is_some());
    }
}

//! Reordering window for append streams. Batches arrive over several connections and are stepped in send order.
//!
//! An early batch is buffered. If the missing batch does not arrive within the gap timeout, it is skipped. Raft treats that as message loss
//! and recovers by probing. Duplicates and batches of older epochs are dropped.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use raft::eraftpb::Message;
use tokio::{sync::Notify, time::timeout};

use super::{
    Busy,
    wire::{Epoch, StreamPosition},
};

/// Maximum number of buffered batches. It exceeds a sender's in-flight limit.
const MAX_HELD: usize = 16;

/// Result of delivering a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivered {
    /// Stepped in order or after a skipped gap.
    Stepped,
    /// Dropped as a duplicate or as part of an older epoch.
    Stale,
}

/// Streams by sender. The map is bounded because only admitted senders reach it.
#[derive(Default)]
pub(super) struct Streams(Mutex<HashMap<u64, Arc<Stream>>>);

impl Streams {
    pub(super) fn of(&self, sender: u64) -> Arc<Stream> {
        self.0.lock().entry(sender).or_default().clone()
    }
}

/// One sender's stream.
#[derive(Default)]
pub(super) struct Stream {
    state: Mutex<State>,
    moved: Notify,
}

#[derive(Default)]
struct State {
    /// `None` until the first batch sets the position of the stream.
    epoch: Option<Epoch>,
    next: u64,
    held: BTreeMap<u64, Held>,
    held_bytes: usize,
}

struct Held {
    messages: Vec<Message>,
    bytes: usize,
}

enum Arrival {
    Done(Result<Delivered, Busy>),
    Held,
}

impl Stream {
    /// Passes a batch to `step` in sequence order and waits for the result. Returns `Busy` if the buffer is full, or if `step` rejects this
    /// batch or a batch that it unblocked.
    pub(super) async fn deliver<F>(
        &self,
        position: StreamPosition,
        messages: Vec<Message>,
        bytes: usize,
        limits: WindowLimits,
        step: F,
    ) -> Result<Delivered, Busy>
    where
        F: Fn(Vec<Message>) -> Result<(), Busy>,
    {
        let arrival = self
            .state
            .lock()
            .arrive(position, Held { messages, bytes }, limits.max_held_bytes, &step);
        match arrival {
            Arrival::Done(done) => {
                self.moved.notify_waiters();
                done
            }
            Arrival::Held => self.await_turn(position, limits.gap_timeout, step).await,
        }
    }

    async fn await_turn<F>(&self, position: StreamPosition, gap_timeout: Duration, step: F) -> Result<Delivered, Busy>
    where
        F: Fn(Vec<Message>) -> Result<(), Busy>,
    {
        let turn = async {
            loop {
                let moved = self.moved.notified();
                if !self.state.lock().holds(position) {
                    return;
                }
                moved.await;
            }
        };
        if timeout(gap_timeout, turn).await.is_ok() {
            return Ok(Delivered::Stepped);
        }
        let done = self.state.lock().skip_gap_before(position, &step);
        self.moved.notify_waiters();
        done.map(|()| Delivered::Stepped)
    }
}

/// Limits of a stream.
#[derive(Debug, Clone, Copy)]
pub(super) struct WindowLimits {
    pub(super) gap_timeout: Duration,
    pub(super) max_held_bytes: usize,
}

impl State {
    fn arrive(
        &mut self,
        position: StreamPosition,
        batch: Held,
        max_held_bytes: usize,
        step: &impl Fn(Vec<Message>) -> Result<(), Busy>,
    ) -> Arrival {
        self.enter_epoch(position);
        if self.epoch != Some(position.epoch) || position.seq < self.next || self.held.contains_key(&position.seq) {
            return Arrival::Done(Ok(Delivered::Stale));
        }
        if position.seq > self.next {
            if self.held.len() >= MAX_HELD || self.held_bytes + batch.bytes > max_held_bytes {
                return Arrival::Done(Err(Busy));
            }
            self.held_bytes += batch.bytes;
            self.held.insert(position.seq, batch);
            return Arrival::Held;
        }
        self.next = self.next.saturating_add(1);
        let stepped = step(batch.messages);
        let followed = self.step_consecutive(step);
        Arrival::Done(stepped.and(followed).map(|()| Delivered::Stepped))
    }

    fn enter_epoch(&mut self, position: StreamPosition) {
        if self.epoch.is_some_and(|epoch| epoch >= position.epoch) {
            return;
        }
        // After a receiver restart in the middle of a stream, resume at the first batch that arrives.
        let in_the_middle = self.epoch.is_none() && position.seq > MAX_HELD as u64;
        self.next = if in_the_middle { position.seq } else { 1 };
        self.epoch = Some(position.epoch);
        self.held.clear();
        self.held_bytes = 0;
    }

    fn step_consecutive(&mut self, step: &impl Fn(Vec<Message>) -> Result<(), Busy>) -> Result<(), Busy> {
        let mut outcome = Ok(());
        while let Some(batch) = self.held.remove(&self.next) {
            self.held_bytes = self.held_bytes.saturating_sub(batch.bytes);
            self.next = self.next.saturating_add(1);
            outcome = step(batch.messages).and(outcome);
        }
        outcome
    }

    fn holds(&self, position: StreamPosition) -> bool {
        self.epoch == Some(position.epoch) && self.held.contains_key(&position.seq)
    }

    fn skip_gap_before(&mut self, position: StreamPosition, step: &impl Fn(Vec<Message>) -> Result<(), Busy>) -> Result<(), Busy> {
        let mut outcome = Ok(());
        while self.holds(position) {
            let Some((&first, _)) = self.held.first_key_value() else { break };
            self.next = first;
            outcome = self.step_consecutive(step).and(outcome);
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;

    use super::*;

    const PATIENT: WindowLimits = WindowLimits {
        gap_timeout: Duration::from_secs(30),
        max_held_bytes: 1000,
    };
    const HASTY: WindowLimits = WindowLimits {
        gap_timeout: Duration::from_millis(30),
        max_held_bytes: 1000,
    };

    fn at(count: u64, seq: u64) -> StreamPosition {
        StreamPosition {
            epoch: Epoch { boot: 1, count },
            seq,
        }
    }

    fn batch(index: u64) -> Vec<Message> {
        vec![Message {
            index,
            ..Message::default()
        }]
    }

    struct Stepped(RefCell<Vec<u64>>);

    impl Stepped {
        fn step(&self, messages: Vec<Message>) -> Result<(), Busy> {
            self.0.borrow_mut().extend(messages.iter().map(|message| message.index));
            Ok(())
        }
    }

    async fn deliver_all(stream: &Stream, limits: WindowLimits, positions: &[StreamPosition]) -> (Vec<Result<Delivered, Busy>>, Vec<u64>) {
        let stepped = Stepped(RefCell::default());
        let one =
            |&position: &StreamPosition| stream.deliver(position, batch(position.seq), 100, limits, |messages| stepped.step(messages));
        let outcomes = join_all(positions.iter().map(one)).await;
        (outcomes, stepped.0.into_inner())
    }

    #[tokio::test]
    async fn reordered_batches_are_stepped_in_order() {
        let stream = Stream::default();
        let (outcomes, stepped) = deliver_all(&stream, PATIENT, &[at(0, 1), at(0, 4), at(0, 3), at(0, 2), at(0, 5)]).await;
        assert_eq!(stepped, [1, 2, 3, 4, 5]);
        assert_eq!(outcomes, vec![Ok(Delivered::Stepped); 5]);
    }

    #[tokio::test]
    async fn gap_is_skipped_after_the_timeout_and_the_late_batch_dropped() {
        let stream = Stream::default();
        let (_, stepped) = deliver_all(&stream, HASTY, &[at(0, 1), at(0, 3), at(0, 4), at(0, 6)]).await;
        assert_eq!(stepped, [1, 3, 4, 6]);
        let (outcomes, stepped) = deliver_all(&stream, HASTY, &[at(0, 2), at(0, 5), at(0, 7)]).await;
        assert_eq!(stepped, [7]);
        assert_eq!(outcomes, [Ok(Delivered::Stale), Ok(Delivered::Stale), Ok(Delivered::Stepped)]);
    }

    #[tokio::test]
    async fn duplicates_are_dropped() {
        let stream = Stream::default();
        let (outcomes, stepped) = deliver_all(&stream, HASTY, &[at(0, 1), at(0, 1), at(0, 3), at(0, 3), at(0, 2), at(0, 2)]).await;
        assert_eq!(stepped, [1, 2, 3]);
        assert_eq!(outcomes.iter().filter(|outcome| **outcome == Ok(Delivered::Stale)).count(), 3);
    }

    #[tokio::test]
    async fn new_epoch_starts_at_one_and_supersedes_the_old() {
        let stream = Stream::default();
        deliver_all(&stream, HASTY, &[at(3, 1), at(3, 2)]).await;
        let (outcomes, stepped) = deliver_all(&stream, PATIENT, &[at(4, 2), at(3, 3), at(4, 1)]).await;
        assert_eq!(stepped, [1, 2]);
        assert_eq!(outcomes, [Ok(Delivered::Stepped), Ok(Delivered::Stale), Ok(Delivered::Stepped)]);
    }

    #[tokio::test]
    async fn restarted_receiver_resumes_at_the_current_position() {
        let (outcomes, stepped) = deliver_all(&Stream::default(), PATIENT, &[at(2, 77), at(2, 78), at(2, 76)]).await;
        assert_eq!(stepped, [77, 78]);
        assert_eq!(outcomes[2], Ok(Delivered::Stale));
    }

    #[tokio::test]
    async fn reorder_buffer_is_bounded() {
        let stream = Stream::default();
        deliver_all(&stream, HASTY, &[at(0, 1)]).await;
        let ahead: Vec<_> = (3..20).map(|seq| at(0, seq)).collect();
        let (outcomes, _) = deliver_all(&stream, HASTY, &ahead).await;
        assert_eq!(
            outcomes.iter().filter(|outcome| outcome.is_err()).count(),
            7,
            "ten batches of 100 bytes fit"
        );
    }

    #[tokio::test]
    async fn a_full_queue_is_reported() {
        let outcome = Stream::default().deliver(at(0, 1), batch(1), 100, HASTY, |_| Err(Busy)).await;
        assert_eq!(outcome, Err(Busy));
    }
}

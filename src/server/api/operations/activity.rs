//! Samples of the reads and writes of this member, for [`Api::top`](super::Api::top).
//!
//! *Invariants*
//! - Without a recording, a request costs one atomic load.
//! - A recording holds at most [`MAX_SAMPLES`] reads and as many writes. Each operation has the same chance to be among them.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use metcd_core::state::auth::command::CallerId;
use metcd_core::state::command::{Body, KeySpan, Txn, TxnOpBody};
use parking_lot::Mutex;
use rand::RngExt as _;

use super::request::Request;
use crate::listener::client_address;

/// Counts are exact up to this number of operations. Above it, a key with 5 % of the operations has at least about 100 samples.
const MAX_SAMPLES: usize = 4096;
/// Maximum number of concurrent recordings.
const MAX_RECORDINGS: usize = 8;
/// The part of them that all users can start. The rest is reserved for the roles `root` and `monitor`.
const MAX_UNPRIVILEGED: usize = 4;

/// The keys of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Key,
    /// A range, represented by its start.
    Range,
    /// A command without keys, such as a lease grant.
    None,
}

/// One operation.
pub(super) struct Sample {
    pub(super) key: Box<[u8]>,
    pub(super) scope: Scope,
    pub(super) value_bytes: u64,
    /// `None` if authentication is disabled.
    pub(super) caller: Option<CallerId>,
    pub(super) address: Option<IpAddr>,
}

/// A uniform sample of unknown length: when it is full, each sample is dropped with probability 1/2, and the weight doubles.
pub(super) struct Reservoir {
    pub(super) samples: Vec<Sample>,
    /// The number of operations that one sample represents. A power of two.
    pub(super) weight: u64,
    random: u64,
}

impl Reservoir {
    fn new() -> Reservoir {
        Reservoir {
            samples: Vec::new(),
            weight: 1,
            random: rand::rng().random::<u64>() | 1,
        }
    }

    fn offer(&mut self, sample: impl FnOnce() -> Sample) {
        if next(&mut self.random) & (self.weight - 1) != 0 {
            return;
        }
        self.samples.push(sample());
        if self.samples.len() > MAX_SAMPLES {
            self.samples.retain(|_| next(&mut self.random) & 1 == 0);
            self.weight *= 2;
        }
    }
}

/// Xorshift64*. A fixed stride would miss the keys of a periodic workload.
fn next(state: &mut u64) -> u64 {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32
}

/// The samples of one recording. Reads and writes are separate, so that many reads cannot hide the writes.
pub(super) struct Samples {
    pub(super) reads: Reservoir,
    pub(super) writes: Reservoir,
}

/// The running recordings.
#[derive(Default)]
pub(super) struct Activity {
    is_recording: AtomicBool,
    slots: Mutex<Vec<Option<Samples>>>,
}

impl Activity {
    /// Records the operations of an authorized request.
    #[inline]
    pub(super) fn note(&self, request: Request<'_>, caller: Option<CallerId>, address: Option<IpAddr>) {
        if self.is_recording.load(Ordering::Relaxed) {
            self.record(request, caller, address);
        }
    }

    fn record(&self, request: Request<'_>, caller: Option<CallerId>, address: Option<IpAddr>) {
        let only_reads = matches!(request, Request::Command(Body::Txn(txn)) if !writes(txn));
        let is_write = matches!(request, Request::Command(_)) && !only_reads;
        for samples in self.slots.lock().iter_mut().flatten() {
            let reservoir = if is_write { &mut samples.writes } else { &mut samples.reads };
            operations(request, &mut |key, scope, value| {
                reservoir.offer(|| Sample {
                    key: key.into(),
                    scope,
                    value_bytes: value.len() as u64,
                    caller,
                    address: address.or_else(client_address),
                });
            });
        }
    }

    /// Starts a recording. Returns `None` if too many are running.
    pub(super) fn start(&self, is_privileged: bool) -> Option<Recording<'_>> {
        let mut slots = self.slots.lock();
        let allowed = if is_privileged { MAX_RECORDINGS } else { MAX_UNPRIVILEGED };
        let slot = (0..allowed).find(|slot| slots.get(*slot).is_none_or(Option::is_none))?;
        if slot == slots.len() {
            slots.push(None);
        }
        slots[slot] = Some(Samples {
            reads: Reservoir::new(),
            writes: Reservoir::new(),
        });
        self.is_recording.store(true, Ordering::Relaxed);
        Some(Recording {
            activity: self,
            slot: Some(slot),
        })
    }
}

/// A running recording. Stops on drop.
pub(super) struct Recording<'a> {
    activity: &'a Activity,
    slot: Option<usize>,
}

impl Recording<'_> {
    /// Stops the recording. Only the first call returns the samples.
    pub(super) fn stop(&mut self) -> Option<Samples> {
        let slot = self.slot.take()?;
        let mut slots = self.activity.slots.lock();
        let samples = slots[slot].take();
        while slots.last().is_some_and(Option::is_none) {
            slots.pop();
        }
        self.activity.is_recording.store(!slots.is_empty(), Ordering::Relaxed);
        samples
    }
}

impl Drop for Recording<'_> {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Calls `visit` with the key, the scope and the written value of each operation.
#[expect(clippy::wildcard_enum_match_arm, reason = "other requests access no keys")]
fn operations(request: Request<'_>, visit: &mut impl FnMut(&[u8], Scope, &[u8])) {
    match request {
        Request::Key(key) => visit(key, Scope::Key, &[]),
        Request::Range(span) => of_span(span, visit),
        Request::Txn(txn) | Request::Command(Body::Txn(txn)) => of_txn(txn, writes(txn), visit),
        Request::Command(Body::Put(put)) => visit(&put.key, Scope::Key, &put.value),
        Request::Command(Body::Delete(delete)) => visit(&delete.key, Scope::Key, &[]),
        Request::Command(Body::DeleteRange(delete)) => of_span(&delete.span, visit),
        Request::Command(_) => visit(&[], Scope::None, &[]),
        _ => {}
    }
}

fn of_span(span: &KeySpan, visit: &mut impl FnMut(&[u8], Scope, &[u8])) {
    visit(&span.start, if span.is_single() { Scope::Key } else { Scope::Range }, &[]);
}

/// Visits the writes of both branches, or the gets of a transaction without writes.
fn of_txn(txn: &Txn, has_writes: bool, visit: &mut impl FnMut(&[u8], Scope, &[u8])) {
    for op in txn.then.iter().chain(&txn.or_else) {
        match &op.body {
            Some(TxnOpBody::Put(put)) => visit(&put.key, Scope::Key, &put.value),
            Some(TxnOpBody::Delete(delete)) => of_span(&delete.span, visit),
            Some(TxnOpBody::Get(get)) if !has_writes => of_span(&get.span, visit),
            Some(TxnOpBody::Txn(txn)) => of_txn(txn, has_writes, visit),
            Some(TxnOpBody::Get(_)) | None => {}
        }
    }
}

fn writes(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.or_else).any(|op| match &op.body {
        Some(TxnOpBody::Put(_) | TxnOpBody::Delete(_)) => true,
        Some(TxnOpBody::Txn(txn)) => writes(txn),
        Some(TxnOpBody::Get(_)) | None => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use metcd_core::state::command::Put;

    #[test]
    fn a_key_with_5_percent_of_the_writes_stands_out_among_100_000_keys_in_bounded_memory() {
        let activity = Activity::default();
        let mut recording = activity.start(true).unwrap();
        for number in 0..200_000 {
            // The period is a multiple of 4, which a fixed stride would miss or exaggerate.
            let key = if number % 20 == 1 {
                "hot".to_owned()
            } else {
                format!("k{}", number % 100_000)
            };
            let put = Put {
                key: key.into(),
                ..Put::default()
            };
            activity.note(Request::Command(&Body::Put(put)), None, None);
            activity.note(Request::Key(b"read"), None, None);
        }
        let Samples { reads, writes } = recording.stop().unwrap();
        assert!(reads.samples.len() <= MAX_SAMPLES && writes.samples.len() <= MAX_SAMPLES);
        let hot = writes.samples.iter().filter(|sample| &*sample.key == b"hot").count() as u64;
        // The bounds are more than six standard deviations away. Each other key has at most two samples.
        assert!((5_000..16_000).contains(&(hot * writes.weight)), "{hot} × {}", writes.weight);
        assert!((170_000..230_000).contains(&(reads.samples.len() as u64 * reads.weight)));
    }

    #[test]
    fn other_users_cannot_take_the_recordings_of_administrators() {
        let activity = Activity::default();
        let unprivileged: Vec<_> = std::iter::from_fn(|| activity.start(false)).collect();
        let privileged: Vec<_> = std::iter::from_fn(|| activity.start(true)).collect();
        assert_eq!((unprivileged.len(), privileged.len()), (4, 4));
        drop(unprivileged);
        assert!(activity.start(false).is_some() && activity.is_recording.load(Ordering::Relaxed));
        drop(privileged);
        assert!(!activity.is_recording.load(Ordering::Relaxed));
    }
}

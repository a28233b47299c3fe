//! Rate limit for handshakes on a latency-sensitive thread, with round-robin scheduling between client addresses.

use std::{collections::HashMap, net::IpAddr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{self, Semaphore},
    time::{Instant, sleep_until},
};

/// Above this number, addresses without waiting connections are removed.
const MAX_ADDRESSES: usize = 1024;

/// The handshake queue, bounded by the listener's connection limit.
pub(super) struct Turns {
    pause: Duration,
    /// Each address has one permit for the queue, so that it cannot starve other addresses.
    permits: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
    next: sync::Mutex<Instant>,
}

impl Turns {
    /// Allows one handshake per `pause`.
    pub(super) fn every(pause: Duration) -> Turns {
        Turns {
            pause,
            permits: Mutex::default(),
            next: sync::Mutex::new(Instant::now()),
        }
    }

    /// Waits until a handshake from this address may start. Returns false without a pause if the client has given up meanwhile. Otherwise
    /// the retries of a slow period would keep the queue longer than the connect timeout of the peers.
    pub(super) async fn wait(&self, from: IpAddr, is_abandoned: impl FnOnce() -> bool) -> bool {
        let place = self.place_of(from);
        // The semaphore is never closed.
        let _place = place.acquire().await;
        let mut next = self.next.lock().await;
        if is_abandoned() {
            return false;
        }
        sleep_until(*next).await;
        *next = Instant::now() + self.pause;
        true
    }

    fn place_of(&self, from: IpAddr) -> Arc<Semaphore> {
        let mut permits = self.permits.lock();
        if permits.len() >= MAX_ADDRESSES {
            permits.retain(|_, permit| Arc::strong_count(permit) > 1);
        }
        permits.entry(from).or_insert_with(|| Arc::new(Semaphore::new(1))).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[tokio::test]
    async fn abandoned_handshake_takes_no_turn() {
        let (turns, from) = (Turns::every(Duration::from_secs(3600)), [10, 0, 0, 1].into());
        let handshakes = async { (turns.wait(from, || true).await, turns.wait(from, || false).await) };
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), handshakes).await, Ok((false, true)));
    }

    #[tokio::test]
    async fn one_address_does_not_starve_another() {
        let (turns, done) = (Arc::new(Turns::every(Duration::from_millis(1))), Arc::new(AtomicUsize::new(0)));
        let flood: Vec<_> = (0..100)
            .map(|_| {
                let (turns, done) = (turns.clone(), done.clone());
                tokio::spawn(async move {
                    turns.wait([10, 0, 0, 1].into(), || false).await;
                    done.fetch_add(1, SeqCst)
                })
            })
            .collect();
        while done.load(SeqCst) < 5 {
            tokio::task::yield_now().await;
        }
        let before = done.load(SeqCst);
        turns.wait([10, 0, 0, 2].into(), || false).await;
        let meanwhile = done.load(SeqCst) - before;
        assert!(meanwhile <= 2, "{meanwhile} handshakes of the busy address ran first");
        for one in flood {
            one.await.unwrap();
        }
    }
}

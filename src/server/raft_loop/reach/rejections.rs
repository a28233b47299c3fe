//! Lasting rejections between this member and its peers. They explain why running members elect no leader.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use metcd_core::replica::admission::{PEER_URL_MISMATCH, REINCARNATED, UNKNOWN};
use parking_lot::Mutex;

/// A shorter series is normal while a member learns of a new peer. A longer gap ends a series.
const LASTING: Duration = Duration::from_secs(5);
/// Bounds the memory, because a sender can claim any ID.
const MAX_SERIES: usize = 16;

/// The reported codes, each with its remedy. `/readyz` shows them without credentials, so no text of a peer is passed on.
const REMEDIES: [(&str, &str); 4] = [
    (
        UNKNOWN,
        "check that the peer URL of the rejected member is reachable, or start a member that knows both",
    ),
    (
        REINCARNATED,
        "start the rejected member with its original data directory, or start another voter",
    ),
    (
        PEER_URL_MISMATCH,
        "start the rejected member with the peer URL that it was added with",
    ),
    ("certificate_mismatch", "give the rejected member a certificate for its peer URL"),
];

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rejection {
    receiver: u64,
    sender: u64,
    code: &'static str,
    remedy: &'static str,
}

#[derive(Debug)]
struct Series {
    first: Instant,
    last: Instant,
}

/// The recent rejections in both directions.
#[derive(Debug, Default)]
pub(crate) struct Rejections(Mutex<BTreeMap<Rejection, Series>>);

impl Rejections {
    /// Records that member `receiver` has rejected a request of member `sender`.
    pub(crate) fn note(&self, receiver: u64, sender: u64, code: &str) {
        self.note_at(receiver, sender, code, Instant::now());
    }

    fn note_at(&self, receiver: u64, sender: u64, code: &str, now: Instant) {
        let Some((code, remedy)) = REMEDIES.into_iter().find(|(known, _)| *known == code) else {
            return;
        };
        let rejection = Rejection {
            receiver,
            sender,
            code,
            remedy,
        };
        let mut all = self.0.lock();
        all.retain(|_, series| now - series.last <= LASTING);
        if let Some(series) = all.get_mut(&rejection) {
            series.last = now;
        } else if all.len() < MAX_SERIES {
            all.insert(rejection, Series { first: now, last: now });
        }
    }

    /// Describes a lasting rejection and its remedy.
    pub(crate) fn lasting(&self) -> Option<String> {
        self.lasting_at(Instant::now())
    }

    fn lasting_at(&self, now: Instant) -> Option<String> {
        let is_lasting = |series: &Series| series.last - series.first >= LASTING && now - series.last <= LASTING;
        let all = self.0.lock();
        let (
            Rejection {
                receiver,
                sender,
                code,
                remedy,
            },
            _,
        ) = all.iter().find(|(_, series)| is_lasting(series))?;
        Some(format!(
            "member {receiver} rejects the messages of member {sender} ({code}): {remedy}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_series_with_a_known_code_is_reported() {
        let rejections = Rejections::default();
        let mut now = Instant::now();
        for _ in 0..2 {
            for _ in 0..=LASTING.as_secs() {
                assert_eq!(rejections.lasting_at(now), None);
                rejections.note_at(1, 2, "text of a peer", now);
                rejections.note_at(3, 4, UNKNOWN, now);
                now += Duration::from_secs(1);
            }
            assert!(
                rejections
                    .lasting_at(now)
                    .unwrap()
                    .starts_with("member 3 rejects the messages of member 4")
            );
            now += LASTING;
        }
        (10..100).for_each(|sender| rejections.note_at(3, sender, UNKNOWN, now));
        assert_eq!(rejections.0.lock().len(), MAX_SERIES);
    }
}

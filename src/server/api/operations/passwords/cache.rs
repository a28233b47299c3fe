//! The cache of verified passwords, which spares a client with HTTP Basic authentication one hash per request.
//!
//! A lookup reveals whether a guess is correct, so each wrong guess counts. Above the limit, all passwords are hashed until the period ends.
//! A network from which the correct password has come has its own count, so that guesses from elsewhere do not slow it down.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use metcd_core::state::auth::reader::KnownPassword;
use tokio::time::Instant;

use super::queue::network_of;

/// Wrong passwords per period. Hashing by itself allows about ten times as many.
const MAX_MISSES: u32 = 10;
const PERIOD: Duration = Duration::from_secs(10);
/// Further networks of a user share one count.
const MAX_NETWORKS: usize = 1024;

/// The last verified password of each user, by user ID.
#[derive(Default)]
pub(super) struct Cache(HashMap<u64, Entry>);

struct Entry {
    /// The ID of the password.
    id: u64,
    /// A keyed hash.
    hash: blake3::Hash,
    /// `None` stands for all other networks.
    misses: HashMap<Option<IpAddr>, Misses>,
}

#[derive(Default)]
struct Misses {
    since: Option<Instant>,
    count: u32,
    /// One request has several lookups, and a client with an outdated password repeats it.
    last: Option<blake3::Hash>,
}

impl Cache {
    pub(super) fn insert(&mut self, known: &KnownPassword, hash: blake3::Hash, address: Option<IpAddr>) {
        let (id, misses) = (known.id, HashMap::new());
        let entry = self.0.entry(known.user).or_insert(Entry { id, hash, misses });
        (entry.id, entry.hash) = (id, hash);
        if entry.misses.len() < MAX_NETWORKS {
            entry.misses.entry(address.map(network_of)).or_default();
        }
    }

    /// Returns whether the password is known to be correct. Otherwise it must be hashed.
    pub(super) fn contains(&mut self, known: &KnownPassword, hash: blake3::Hash, address: Option<IpAddr>, now: Instant) -> bool {
        let Some(entry) = self.0.get_mut(&known.user).filter(|entry| entry.id == known.id) else {
            return false;
        };
        let network = address.map(network_of).filter(|network| entry.misses.contains_key(&Some(*network)));
        let misses = entry.misses.entry(network).or_default();
        if misses.since.is_some_and(|since| now >= since + PERIOD) {
            *misses = Misses::default();
        }
        if misses.count >= MAX_MISSES {
            return false;
        }
        // Compared in constant time.
        let is_right = entry.hash == hash;
        if !is_right && misses.last.replace(hash) != Some(hash) {
            misses.since.get_or_insert(now);
            misses.count += 1;
        }
        is_right
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guesses_disable_the_cache_for_a_period_except_for_other_known_networks() {
        let known = KnownPassword {
            user: 1,
            id: 7,
            hash: String::new(),
            has_bcrypt: false,
        };
        let (mut cache, now, right) = (Cache::default(), Instant::now(), blake3::hash(b"right"));
        let at = |host: u8| Some(IpAddr::from([10, 0, 0, host]));
        for host in [1, 2] {
            cache.insert(&known, right, at(host));
        }
        for _ in 0..100 {
            assert!(!cache.contains(&known, blake3::hash(b"outdated"), at(2), now));
        }
        // Unknown networks share one count.
        for guess in 0..MAX_MISSES as u8 {
            assert!(cache.contains(&known, right, at(1), now) && cache.contains(&known, right, at(3), now));
            for host in [1, 100 + guess] {
                assert!(!cache.contains(&known, blake3::hash(&[guess]), at(host), now));
            }
        }
        let hits = |cache: &mut Cache, now| [at(1), at(2), at(3), None].map(|address| cache.contains(&known, right, address, now));
        assert_eq!(hits(&mut cache, now), [false, true, false, false]);
        // A successful login of the owner gives no new guesses.
        cache.insert(&known, right, at(1));
        assert_eq!(hits(&mut cache, now + PERIOD / 2), [false, true, false, false]);
        assert_eq!(hits(&mut cache, now + PERIOD), [true; 4]);
    }
}

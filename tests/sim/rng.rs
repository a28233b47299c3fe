//! The only source of randomness: seeded xoshiro256++. It is implemented here so that its output never changes.

use metcd_core::testing::random::Random;

/// A stream of random numbers.
pub struct Rng([u64; 4]);

impl Rng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> Rng {
        let mut state = Random(seed);
        Rng(std::array::from_fn(|_| state.draw()))
    }

    pub fn next(&mut self) -> u64 {
        let s = &mut self.0;
        let result = s[0].wrapping_add(s[3]).rotate_left(23).wrapping_add(s[0]);
        let t = s[1] << 17;
        s[2] ^= s[0];
        s[3] ^= s[1];
        s[1] ^= s[2];
        s[0] ^= s[3];
        s[2] ^= t;
        s[3] = s[3].rotate_left(45);
        result
    }

    /// Returns a number in `low..high`.
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        assert!(low < high, "an empty range");
        low + self.next() % (high - low)
    }

    /// Returns `true` with a probability of `per_mille` / 1000.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.next() % 1000 < per_mille
    }

    /// Returns a random element.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> Option<&'a T> {
        if of.is_empty() {
            return None;
        }
        of.get(self.range(0, of.len() as u64) as usize)
    }

    /// Returns a number in `low..high` that is skewed toward `low`, for latencies and durations.
    pub fn skewed(&mut self, low: u64, high: u64) -> u64 {
        let span = high - low;
        let shift = self.range(0, 10);
        low + self.next() % (span >> shift).max(1)
    }
}

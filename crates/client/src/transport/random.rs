use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::time::Duration;

/// Pseudorandom numbers for jitter. Seeded, so that simulations are reproducible. Not for secrets.
#[derive(Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn seeded(seed: u64) -> Random {
        Random(seed)
    }

    /// Returns a random seed from the system.
    pub(crate) fn seed_of_system() -> u64 {
        RandomState::new().build_hasher().finish()
    }

    /// Returns the next number (SplitMix64, which accepts any seed).
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns an independent generator.
    pub(crate) fn fork(&mut self) -> Random {
        Random(self.next())
    }

    /// Returns a random duration between 0.5 and 1.5 times `interval`.
    pub(crate) fn around(&mut self, interval: Duration) -> Duration {
        interval / 2 + self.below(interval)
    }

    /// Returns a random duration below `bound`.
    pub(crate) fn below(&mut self, bound: Duration) -> Duration {
        // 53 random bits fill the mantissa of a fraction in [0, 1).
        let share = (self.next() >> 11) as f64 / (1_u64 << 53) as f64;
        bound.mul_f64(share)
    }
}

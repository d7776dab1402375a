//! Exponential backoff with jitter, so that many clients do not reconnect at the same moment.

use super::{MILLIS, Nanos};

/// How long to wait between attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackoffConfig {
    /// The delay before the first retry.
    pub initial: Nanos,
    /// The maximum delay.
    pub max: Nanos,
}

impl Default for BackoffConfig {
    fn default() -> Self {
        Self {
            initial: 100 * MILLIS,
            max: 60_000 * MILLIS,
        }
    }
}

/// The backoff state of one retried operation. The delay doubles after each attempt, and jitter
/// reduces it by up to a tenth.
#[derive(Debug, Clone)]
pub struct Backoff {
    config: BackoffConfig,
    next: Nanos,
}

impl Backoff {
    /// Creates a backoff that starts at the initial delay.
    #[must_use]
    pub fn new(config: BackoffConfig) -> Self {
        Self {
            config,
            next: config.initial.max(1),
        }
    }

    /// Returns the next delay, with jitter applied.
    pub fn next(&mut self, rng: &mut Rng) -> Nanos {
        let wait = self.next.min(self.config.max.max(1));
        self.next = wait.saturating_mul(2);
        wait - rng.below(wait / 10 + 1)
    }

    /// Resets the backoff to the initial delay after a success.
    pub fn reset(&mut self) {
        self.next = self.config.initial.max(1);
    }
}

/// A deterministic pseudo-random number generator (SplitMix64).
#[derive(Debug, Clone)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator. The same seed gives the same sequence.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a random number below `n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(n)) >> 64) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_up_to_the_limit_and_starts_again() {
        let config = BackoffConfig {
            initial: 100,
            max: 1_000,
        };
        let (mut backoff, mut rng) = (Backoff::new(config), Rng::new(7));
        for upper in [100, 200, 400, 800, 1_000, 1_000] {
            let wait = backoff.next(&mut rng);
            assert!(
                wait <= upper && wait >= upper - upper / 10,
                "{wait} of {upper}"
            );
            // The delay doubles before jitter is applied, so the jitter of one delay does not
            // shrink the next.
        }
        backoff.reset();
        assert!(backoff.next(&mut rng) <= 100);
    }
}

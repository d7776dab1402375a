//! Exponential back-off.

use std::ops::Add;

/// A delay between attempts that doubles after each failure, up to a maximum.
///
/// `T` is a `Duration` or a number of milliseconds. Twice the maximum must not overflow it.
#[derive(Clone, Copy, Debug)]
pub struct Backoff<T> {
    initial: T,
    max: T,
    delay: T,
}

impl<T: Add<Output = T> + Copy + Ord> Backoff<T> {
    /// Starts with the delay `initial`.
    pub fn new(initial: T, max: T) -> Self {
        Self {
            initial,
            max,
            delay: initial,
        }
    }

    /// The current delay.
    pub fn delay(&self) -> T {
        self.delay
    }

    /// Doubles the delay, up to the maximum.
    pub fn increase(&mut self) {
        self.delay = self.max.min(self.delay + self.delay);
    }

    /// Returns to the initial delay.
    pub fn reset(&mut self) {
        self.delay = self.initial;
    }

    /// Sets the delay to the maximum.
    pub fn saturate(&mut self) {
        self.delay = self.max;
    }

    /// The delay after `increases` further calls of [`Self::increase`], for callers that store only a count of failures.
    pub fn delay_after(mut self, increases: u32) -> T {
        for _ in 0..increases {
            if self.delay == self.max {
                break;
            }
            self.increase();
        }
        self.delay
    }
}

#[cfg(test)]
mod tests {
    use super::Backoff;

    #[test]
    fn the_delay_doubles_up_to_the_maximum_until_it_is_reset() {
        let mut backoff = Backoff::new(100, 500);
        let delays = [0, 1, 2, 3, u32::MAX].map(|increases| backoff.delay_after(increases));
        assert_eq!(delays, [100, 200, 400, 500, 500]);
        backoff.saturate();
        assert_eq!(backoff.delay(), 500);
        backoff.reset();
        assert_eq!(backoff.delay(), 100);
    }
}

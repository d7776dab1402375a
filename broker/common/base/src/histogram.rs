//! A single-threaded histogram for hot loops. Recording a value takes a few instructions and no
//! synchronization.

/// The number of buckets. The last bucket counts all values above 2^24.
const BUCKETS: usize = 26;

/// Counts values in buckets whose upper bounds are the powers of two.
#[derive(Debug, Clone, Copy, Default)]
pub struct Histogram {
    buckets: [u64; BUCKETS],
    sum: u64,
}

impl Histogram {
    /// Records a value.
    #[inline]
    pub fn record(&mut self, value: u64) {
        let exponent = (u64::BITS - value.saturating_sub(1).leading_zeros()) as usize;
        if let Some(bucket) = self.buckets.get_mut(exponent.min(BUCKETS - 1)) {
            *bucket += 1;
        }
        self.sum = self.sum.wrapping_add(value);
    }

    /// Adds the values of another histogram.
    pub fn add(&mut self, other: &Histogram) {
        for (bucket, more) in self.buckets.iter_mut().zip(other.buckets) {
            *bucket += more;
        }
        self.sum = self.sum.wrapping_add(other.sum);
    }

    /// Returns the number of values that were at most 2^`exponent`. `exponent` must not exceed 24.
    pub fn up_to(&self, exponent: usize) -> u64 {
        self.buckets.iter().take(exponent + 1).sum()
    }

    /// The number of values.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// The sum of the values.
    pub fn sum(&self) -> u64 {
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_belongs_to_its_bucket() {
        let mut histogram = Histogram::default();
        for value in [0, 1, 2, 3, 4, 5, 1 << 24, (1 << 24) + 1, 1 << 40] {
            histogram.record(value);
        }
        assert_eq!(
            [0, 1, 2, 3, 24].map(|exponent| histogram.up_to(exponent)),
            [2, 3, 5, 6, 7]
        );
        assert_eq!(
            (histogram.count(), histogram.sum()),
            (9, 16 + (2 << 24) + (1 << 40))
        );
    }
}

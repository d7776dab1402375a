//! A summary of a set of topic names, by which brokers find out cheaply whether a namespace has changed.

use crate::murmur::murmur3;

/// The number of some names, and the sum of their hashes. It does not depend on their order, or on where they are.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct Tally {
    /// The number of names.
    pub count: u32,
    /// The sum of their hashes, modulo 2^32.
    pub sum: u32,
}

impl Tally {
    /// The tally of one name.
    pub fn of(name: &str) -> Tally {
        let sum = murmur3(name.as_bytes());
        Tally { count: 1, sum }
    }

    /// The tally of both sets together.
    #[must_use]
    pub fn plus(self, other: Tally) -> Tally {
        Tally {
            count: self.count.saturating_add(other.count),
            sum: self.sum.wrapping_add(other.sum),
        }
    }
}

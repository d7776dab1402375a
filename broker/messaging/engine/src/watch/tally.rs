//! A summary of a set of topic names, by which brokers find out cheaply whether a namespace has changed.

use crate::base::murmur::murmur3;

/// The count and the hash sum of a set of topic names. The value is independent of the names'
/// order, and of how they are spread over cores and brokers.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default)]
pub struct TopicSetDigest {
    /// The number of topic names.
    pub count: u32,
    /// The sum of the topic names' hashes, modulo 2^32.
    pub sum: u32,
}

impl TopicSetDigest {
    /// Returns the count and hash sum of a single topic name.
    pub fn of(name: &str) -> TopicSetDigest {
        let sum = murmur3(name.as_bytes());
        TopicSetDigest { count: 1, sum }
    }

    /// Combines the counts and hash sums of two disjoint sets of names.
    #[must_use]
    pub fn plus(self, other: TopicSetDigest) -> TopicSetDigest {
        TopicSetDigest {
            count: self.count.saturating_add(other.count),
            sum: self.sum.wrapping_add(other.sum),
        }
    }
}

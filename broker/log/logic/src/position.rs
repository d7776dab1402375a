//! The position of an entry: its ledger and its number in the ledger.

use std::fmt;

/// The position of an entry in a topic, in Pulsar's signed convention (`MessageIdData` of the binary protocol).
///
/// `entry == -1` is before the first entry of the ledger; only mark-delete positions have it. Positions are ordered by
/// ledger, then by entry.
#[derive(
    Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Hash, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct Position {
    /// The ledger's id.
    pub ledger: i64,
    /// The entry's number in the ledger, from 0.
    pub entry: i64,
}

impl Position {
    /// A position before all entries that a topic holds or ever held.
    pub const EARLIEST: Self = Self {
        ledger: -1,
        entry: -1,
    };
    /// A position after all entries that a topic will ever hold.
    pub const LATEST: Self = Self {
        ledger: i64::MAX,
        entry: i64::MAX,
    };

    /// The position `ledger:entry`.
    #[inline]
    pub const fn new(ledger: i64, entry: i64) -> Self {
        Self { ledger, entry }
    }

    /// Returns the mark-delete position that makes this entry the next to be read: the previous
    /// entry id, or `ledger:-1` for entry 0.
    pub const fn before(self) -> Self {
        Self {
            ledger: self.ledger,
            entry: if self.entry > 0 { self.entry - 1 } else { -1 },
        }
    }
}

/// Number of hash bits in the synthetic entry id of an excerpt, which is the part of a batch that a
/// message selector delivers to one consumer. That id consists of the bits 010, 30 bits of the
/// stored entry's id, and a hash of the selected messages.
const TAG_BITS: u32 = 31;
const EXCERPT_PREFIX: i64 = 1 << 62;

/// Synthetic message ids for *excerpts*, which are the parts of a batch that message selectors
/// deliver to different consumers. Such an id is never stored.
impl Position {
    /// Returns the synthetic id for the part of this batch entry (an excerpt) whose set of messages
    /// has `hash`. Relies on a ledger having fewer than 2^30 entries.
    pub const fn of_excerpt(self, hash: u32) -> Self {
        Self::new(
            self.ledger,
            EXCERPT_PREFIX | self.entry << TAG_BITS | (hash % (1 << TAG_BITS)) as i64,
        )
    }

    /// Returns whether this is the synthetic id of a filtered part of a batch (an excerpt).
    #[inline]
    pub const fn is_excerpt(self) -> bool {
        self.entry >> 61 == EXCERPT_PREFIX >> 61
    }

    /// Returns the position of the stored entry that a client's message id refers to. They differ
    /// if the client received only the part of a batch that its message selector matched, under a
    /// synthetic id.
    #[inline]
    pub const fn stored(self) -> Self {
        if self.is_excerpt() {
            Self::new(self.ledger, (self.entry ^ EXCERPT_PREFIX) >> TAG_BITS)
        } else {
            self
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.ledger, self.entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_an_excerpt_names_its_entry() {
        for at in [0, 1, 1_000_000_000].map(|entry| Position::new(7, entry)) {
            assert_eq!(
                [0, u32::MAX].map(|hash| at.of_excerpt(hash).stored()),
                [at; 2]
            );
            assert!(!at.is_excerpt());
        }
        assert!(!Position::EARLIEST.is_excerpt() && !Position::LATEST.is_excerpt());
    }

    #[test]
    fn order_and_text() {
        assert!(Position::EARLIEST < Position::new(0, -1));
        assert!(Position::new(1, 9) < Position::new(2, -1));
        assert!(Position::new(2, -1) < Position::new(2, 0));
        assert!(Position::new(i64::MAX, 0) < Position::LATEST);
        assert_eq!(Position::new(7, -1).to_string(), "7:-1");
    }

    #[test]
    fn before_steps_back_within_the_ledger() {
        assert_eq!(Position::new(3, 5).before(), Position::new(3, 4));
        assert_eq!(Position::new(3, 0).before(), Position::new(3, -1));
        assert_eq!(Position::new(3, -1).before(), Position::new(3, -1));
        assert_eq!(Position::new(3, i64::MIN).before(), Position::new(3, -1));
    }
}

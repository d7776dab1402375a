//! Flow control accounting: the permits that the broker charges for each MESSAGE, and their return
//! with FLOW.
//!
//! A MESSAGE costs the consumer `P` permits at the broker, and exactly `P` must be returned. With
//! fewer, delivery eventually stalls. With more, the receiver queue is no longer bounded (PIP-491).
//! Permits are therefore values that cannot be cloned: they are created once per command, split
//! among its messages, and returned once.

use super::ackset::AckSet;

/// Flow permits that delivered messages have used since the consumer's last SUBSCRIBE. They must be
/// passed on or returned to the consumer's permit accounting ([`Ledger`], which is unrelated to
/// storage ledgers).
#[derive(Debug)]
#[must_use = "permits that are dropped never go back to the broker"]
pub struct Permits {
    incarnation: u64,
    count: u32,
}

impl Permits {
    /// Splits off one permit, if any remains.
    pub fn take_one(&mut self) -> Option<Self> {
        self.count = self.count.checked_sub(1)?;
        Some(Self {
            incarnation: self.incarnation,
            count: 1,
        })
    }

    /// Merges in other permits of the same MESSAGE command.
    pub(super) fn join(&mut self, other: Self) {
        debug_assert_eq!(self.incarnation, other.incarnation);
        self.count += other.count;
    }

    /// Returns the number of permits.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }
}

/// A snapshot of a consumer's permit accounting since its last SUBSCRIBE. See [`Ledger::audit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Audit {
    /// The ordinal of the consumer's latest SUBSCRIBE, counted from 1; 0 before the first.
    pub incarnation: u64,
    /// Total permits granted with FLOW.
    pub granted: u64,
    /// Total permits used by the received MESSAGE commands.
    pub received: u64,
    /// Permits held by messages in the receiver queue.
    pub held: u64,
    /// Permits released by messages, whether or not a FLOW has granted them again.
    pub returned: u64,
    /// Permits the next FLOW would carry.
    pub pending: u64,
}

/// The flow permit accounting of one consumer, which is unrelated to storage ledgers. It is reset
/// for each SUBSCRIBE.
#[derive(Debug)]
pub struct Ledger {
    /// Number of permits that the broker has when no message is in flight or queued.
    window: u64,
    incarnation: u64,
    granted: u64,
    received: u64,
    returned: u64,
    held: u64,
    /// Number of MESSAGE commands received since the broker ran out of permits.
    uncovered: u32,
}

/// Maximum number of MESSAGE commands that a broker may send after running out of permits. It may
/// legitimately send the few hundred entries that it had already read. Without a limit, the
/// receiver queue could grow without bound.
const MAX_UNCOVERED: u32 = 1_000;

/// Maximum number of messages, counting those in batches, that a broker may send beyond its
/// permits.
const MAX_OVERDRAFT: u64 = 1 << 22;

impl Ledger {
    /// Creates the accounting for a receiver queue of the given size.
    pub fn new(receiver_queue_size: u32) -> Self {
        Self {
            window: u64::from(receiver_queue_size.max(1)),
            incarnation: 0,
            granted: 0,
            received: 0,
            returned: 0,
            held: 0,
            uncovered: 0,
        }
    }

    /// Resets the accounting for a new SUBSCRIBE. Permits from the previous one become invalid.
    pub fn begin(&mut self) {
        self.incarnation += 1;
        (self.granted, self.received, self.returned, self.held) = (0, 0, 0, 0);
        self.uncovered = 0;
    }

    /// Checks, before a MESSAGE is processed, that the broker has not greatly exceeded its permits.
    ///
    /// # Errors
    /// If the broker has sent far more than its permits allow.
    pub fn check_cover(&mut self) -> Result<(), BadPermits> {
        let overdraft = self.received.saturating_sub(self.granted);
        if self.received < self.granted {
            self.uncovered = 0;
            return Ok(());
        }
        self.uncovered += 1;
        if self.uncovered > MAX_UNCOVERED || overdraft > MAX_OVERDRAFT {
            return Err(BadPermits::Overdrawn {
                commands: self.uncovered,
                overdraft,
            });
        }
        Ok(())
    }

    /// Records a MESSAGE that cost `count` permits, and returns these permits.
    pub fn receive(&mut self, count: u32) -> Permits {
        self.received += u64::from(count);
        self.held += u64::from(count);
        Permits {
            incarnation: self.incarnation,
            count,
        }
    }

    /// Releases permits so that a FLOW can grant them again. Permits from before the last SUBSCRIBE
    /// are ignored.
    pub fn give_back(&mut self, permits: Permits) {
        if permits.incarnation == self.incarnation {
            debug_assert!(self.held >= u64::from(permits.count));
            self.held -= u64::from(permits.count);
            self.returned += u64::from(permits.count);
        }
    }

    /// Returns whether the broker has no permits left.
    #[must_use]
    pub fn is_spent(&self) -> bool {
        self.received >= self.granted
    }

    /// Returns the number of permits that could be granted to the broker now.
    #[must_use]
    pub fn pending(&self) -> u64 {
        self.window + self.returned - self.granted
    }

    /// Returns the number of permits to send with FLOW now. Unless `eager` is set, waits until half
    /// of the queue size has accumulated.
    pub fn flow(&mut self, eager: bool) -> Option<u32> {
        let pending = self.pending();
        if pending == 0 || (!eager && pending < (self.window / 2).max(1)) {
            return None;
        }
        // The broker reads the permits of a FLOW as a signed 32-bit number.
        let flow = u32::try_from(pending).map_or(i32::MAX as u32, |p| p.min(i32::MAX as u32));
        self.granted += u64::from(flow);
        Some(flow)
    }

    /// Returns the counters after checking that `received = returned + held`, and that no more
    /// permits were granted than available.
    ///
    /// # Errors
    /// If the counters are inconsistent, which would be a bug in this client.
    pub fn audit(&self, held_by_messages: u64) -> Result<Audit, String> {
        let audit = Audit {
            incarnation: self.incarnation,
            granted: self.granted,
            received: self.received,
            held: self.held,
            returned: self.returned,
            pending: self.pending(),
        };
        if self.held == held_by_messages
            && self.received == self.returned + self.held
            && self.granted <= self.window + self.returned
        {
            Ok(audit)
        } else {
            Err(format!(
                "permits do not add up: {audit:?}, {held_by_messages} held by messages"
            ))
        }
    }
}

/// The reason why the permits of a MESSAGE command are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BadPermits {
    /// `message_permits` is zero or does not fit in 31 bits.
    #[error("message_permits is {0}; it must be between 1 and 2147483647")]
    OutOfRange(u32),
    /// `message_permits` differs from the number of messages that the MESSAGE command delivers.
    #[error("message_permits is {sent}, but the command delivers {deliverable} messages")]
    Mismatch {
        /// The value of `message_permits`.
        sent: u32,
        /// Number of messages in the batch, or of set bits in the ack set.
        deliverable: u32,
    },
    /// The broker has sent far more than its permits allow.
    #[error(
        "the broker has sent {commands} entries without a permit left, and {overdraft} messages more than it had permits for"
    )]
    Overdrawn {
        /// Number of MESSAGE commands since the broker ran out of permits.
        commands: u32,
        /// Number of messages sent beyond the granted permits.
        overdraft: u64,
    },
    /// `message_permits` exceeds the number of set bits in the ack set.
    #[error("message_permits is {sent}, but the ack set has {bits} bits")]
    AboveAckSet {
        /// The value of `message_permits`.
        sent: u32,
        /// Number of set bits in the ack set.
        bits: u32,
    },
}

/// Returns the permits that a MESSAGE cost: `message_permits` if present, else the set bits of the
/// ack set, else the batch size, else 1.
///
/// `batch_size` is `None` if the metadata cannot be read. `trusted` means that the checksum was
/// valid, so `message_permits` can be checked against the batch size.
pub(super) fn resolve(
    message_permits: Option<u32>,
    ack_set: Option<&AckSet>,
    batch_size: Option<u32>,
    trusted: bool,
) -> Result<u32, BadPermits> {
    let within = ack_set.map(|set| match batch_size {
        Some(size) if trusted => set.count_below(size),
        _ => set.count(),
    });
    let Some(sent) = message_permits else {
        return Ok(within.or(batch_size).unwrap_or(1));
    };
    if sent == 0 || sent > i32::MAX as u32 {
        return Err(BadPermits::OutOfRange(sent));
    }
    match (within, batch_size) {
        (Some(deliverable), Some(_)) if trusted && sent != deliverable => {
            Err(BadPermits::Mismatch { sent, deliverable })
        }
        (None, Some(deliverable)) if trusted && sent != deliverable => {
            Err(BadPermits::Mismatch { sent, deliverable })
        }
        (Some(bits), _) if sent > bits => Err(BadPermits::AboveAckSet { sent, bits }),
        _ => Ok(sent),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn set(size: u32, acked: &[u32]) -> AckSet {
        let mut set = AckSet::full(size);
        for &index in acked {
            set.clear(index);
        }
        set
    }

    #[test]
    fn the_ladder() {
        let partial = set(10, &[0, 1, 2]);
        assert_eq!(resolve(Some(7), Some(&partial), Some(10), true), Ok(7));
        assert_eq!(resolve(None, Some(&partial), Some(10), true), Ok(7));
        assert_eq!(resolve(None, None, Some(10), true), Ok(10));
        assert_eq!(resolve(None, None, None, false), Ok(1));
        assert_eq!(resolve(None, Some(&partial), None, false), Ok(7));
        assert_eq!(resolve(Some(100), None, None, false), Ok(100));
    }

    #[test]
    fn bits_beyond_the_batch_do_not_count() {
        let words = AckSet::from_words(&[-1]);
        assert_eq!(resolve(Some(10), Some(&words), Some(10), true), Ok(10));
        assert_eq!(resolve(None, Some(&words), Some(10), true), Ok(10));
    }

    #[test]
    fn zero_out_of_range_and_mismatch_are_refused() {
        let partial = set(10, &[0, 1, 2]);
        for sent in [0, 1 << 31, u32::MAX] {
            assert_eq!(
                resolve(Some(sent), None, None, false),
                Err(BadPermits::OutOfRange(sent))
            );
        }
        for sent in [1, 9, 11] {
            assert!(resolve(Some(sent), None, Some(10), true).is_err());
        }
        for sent in [6, 8, 10] {
            assert!(resolve(Some(sent), Some(&partial), Some(10), true).is_err());
        }
        assert!(resolve(Some(8), Some(&partial), None, false).is_err());
        // The batch size of a corrupt entry is not used to reject `message_permits`.
        assert_eq!(resolve(Some(9), None, Some(10), false), Ok(9));
    }

    #[test]
    fn old_permits_are_void() {
        let mut ledger = Ledger::new(10);
        ledger.begin();
        assert_eq!(ledger.flow(false), Some(10));
        let old = ledger.receive(4);
        ledger.begin();
        ledger.give_back(old);
        assert_eq!(ledger.audit(0).unwrap().returned, 0);
        assert_eq!(ledger.flow(false), Some(10));
        let mut new = ledger.receive(10);
        let one = new.take_one().unwrap();
        ledger.give_back(new);
        assert_eq!(ledger.audit(1).unwrap().pending, 9);
        assert_eq!(ledger.flow(false), Some(9));
        ledger.give_back(one);
        assert_eq!(ledger.flow(false), None);
        assert_eq!(ledger.flow(true), Some(1));
        assert_eq!(ledger.audit(0).unwrap().granted, 20);
    }
}

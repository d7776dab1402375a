//! Permits: the cost of a delivery, and a consumer's balance.
//!
//! A delivered entry has one count P, fixed once: its messages that are still to be delivered
//! (PIP-491). The same P is deducted from the consumer's balance and the dispatcher's total, counts
//! as unacknowledged, updates the average of messages per entry, and is written into the MESSAGE.
//! Nothing computes it again.
//!
//! A [`ConsumerPermitBalance`] is dropped when its consumer closes, so a consumer that reconnects
//! inherits neither credit nor debt.

/// The cost of one delivery, in messages; never 0.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) struct Permits(u32);

impl Permits {
    /// The cost of a chunk.
    pub(crate) const ONE: Self = Permits(1);

    /// Returns the permits needed for an entry of `count` messages. Set bits in `ack_set` are
    /// unacknowledged messages; an empty set means all. Returns `None` if no message is left, in
    /// which case the entry is not delivered.
    #[inline]
    pub(crate) fn finalize(count: u32, ack_set: &[i64]) -> Option<Self> {
        let permits = if ack_set.is_empty() {
            count
        } else {
            open_messages(ack_set, count)
        };
        (permits > 0).then_some(Permits(permits))
    }

    /// Returns the permits needed to hand an entry to the geo-replication sender (pump). Its
    /// permits are bytes, because a message count would not bound its memory.
    pub(crate) fn of_bytes(entry: &[u8]) -> Self {
        Permits(u32::try_from(entry.len() + super::ENTRY_COST).unwrap_or(u32::MAX))
    }

    /// Returns the number of permits: messages, or bytes for the geo-replication sender.
    #[inline]
    pub(crate) fn get(self) -> u32 {
        self.0
    }
}

/// Counts the unacknowledged messages (set bits) of an ack set for a batch of `count` messages.
fn open_messages(ack_set: &[i64], count: u32) -> u32 {
    let mut left = u64::from(count);
    let mut open = 0;
    for word in ack_set {
        let bits = left.min(64);
        let mask = if bits == 64 {
            u64::MAX
        } else {
            (1_u64 << bits) - 1
        };
        open += (*word as u64 & mask).count_ones();
        left -= bits;
    }
    open
}

/// The permits that a consumer was granted, has spent, and has left since it last subscribed.
///
/// **Permits returned for whole batches.** An entry that is delivered in part costs P, the part.
/// The C++ and Go clients return permits for the whole batch, B, and would gain credit with each
/// redelivery of such an entry. So their credit above the previous peak of the balance is taken
/// back, up to the sum of B - P that was not taken back before. Other clients keep such credit: it
/// can mean that they have enlarged their receiver queue, and they return no more permits until
/// half of the larger queue is consumed.
///
/// **Permits of discarded batches.** Most clients return one permit for a batch that they cannot
/// read, and would run out. The broker refunds the others. If the client returns them after all,
/// they are taken back by the same rule.
#[derive(Debug, Default)]
pub(crate) struct ConsumerPermitBalance {
    returns_whole_batches: bool,
    balance: i64,
    /// Permits that arrived while the consumer was blocked.
    parked: i64,
    /// The highest number of available permits so far.
    peak: i64,
    /// Permits that the client may return for messages that were never delivered: the sum of batch
    /// size minus delivered messages.
    suspect: u64,
    /// The total permits granted by FLOW commands.
    granted: u64,
    /// The total permits consumed by deliveries.
    spent: u64,
    /// The total permits taken back because the client returned more than it was sent.
    reclaimed: u64,
    /// The total permits refunded for batches that the client discarded.
    refunded: u64,
    /// The most permits that a single delivery has consumed.
    largest: u32,
    /// The moving average of messages per delivered entry; 0 before the first delivery.
    average: f64,
    /// Entries and messages sent since `average` was last updated.
    recent: (u32, u64),
}

impl ConsumerPermitBalance {
    /// Creates a balance without permits.
    pub(crate) fn new(returns_whole_batches: bool) -> Self {
        ConsumerPermitBalance {
            returns_whole_batches,
            ..ConsumerPermitBalance::default()
        }
    }

    /// Returns the available permits. The value is negative after a batch larger than the balance,
    /// and is never clamped.
    #[inline]
    pub(crate) fn balance(&self) -> i64 {
        self.balance
    }

    /// Credits the permits of a FLOW command. Returns the change in the available permits.
    pub(crate) fn flow(&mut self, permits: u32, blocked: bool) -> i64 {
        self.granted += u64::from(permits);
        if blocked {
            self.parked += i64::from(permits);
            return 0;
        }
        self.credit(i64::from(permits))
    }

    /// Refunds all but one of the permits of a batch that the client discarded. If `permits` is
    /// unknown, the largest delivery so far is assumed. The refund never raises the balance above
    /// its peak. Returns the change of the balance.
    pub(crate) fn refund(&mut self, permits: Option<u32>) -> i64 {
        let lost = i64::from(permits.unwrap_or(self.largest)) - 1;
        let refund = lost.min(self.peak - self.balance - self.parked).max(0);
        self.refunded += refund.unsigned_abs();
        self.suspect += refund.unsigned_abs();
        self.balance += refund;
        refund
    }

    /// Credits the permits that arrived while the consumer was blocked. Returns the change of the
    /// balance.
    pub(crate) fn unpark(&mut self) -> i64 {
        let parked = std::mem::take(&mut self.parked);
        self.credit(parked)
    }

    fn credit(&mut self, permits: i64) -> i64 {
        let before = self.balance;
        let after = before.saturating_add(permits);
        let above = u64::try_from(after.saturating_sub(self.peak)).unwrap_or(0);
        let back = above.min(self.suspect);
        self.suspect -= back;
        self.reclaimed += back;
        self.balance = after.saturating_sub_unsigned(back);
        self.peak = self.peak.max(self.balance);
        self.balance - before
    }

    /// Charges a delivery of `permits` out of a batch of `count`. Returns the change of the balance.
    #[inline]
    pub(crate) fn debit(&mut self, permits: Permits, count: u32) -> i64 {
        let cost = i64::from(permits.get());
        self.balance -= cost;
        self.spent += u64::from(permits.get());
        if self.returns_whole_batches {
            self.suspect += u64::from(count.saturating_sub(permits.get()));
        }
        self.largest = self.largest.max(permits.get());
        self.recent.0 += 1;
        self.recent.1 += u64::from(permits.get());
        -cost
    }

    /// Returns whether nothing was sent since [`ConsumerPermitBalance::update_average`] last updated the
    /// average number of messages per entry.
    #[inline]
    pub(crate) fn is_average_current(&self) -> bool {
        self.recent.0 == 0
    }

    /// Updates the average number of messages per entry with the recent deliveries. The first
    /// sample sets it, later ones weigh a tenth.
    pub(crate) fn update_average(&mut self) {
        let (entries, messages) = std::mem::take(&mut self.recent);
        if entries == 0 {
            return;
        }
        let now = messages as f64 / f64::from(entries);
        self.average = if self.average == 0.0 {
            now
        } else {
            self.average * 0.9 + now * 0.1
        };
    }

    /// The average of messages per entry; 1 before the first delivery.
    pub(crate) fn average(&self) -> f64 {
        self.average.max(1.0)
    }

    /// Checks that the balance is the granted and refunded permits less the delivered and reclaimed ones.
    pub(crate) fn audit(&self) -> Result<(), String> {
        let booked = i128::from(self.balance) + i128::from(self.parked);
        let due = i128::from(self.granted + self.refunded)
            - i128::from(self.spent)
            - i128::from(self.reclaimed);
        if booked == due {
            Ok(())
        } else {
            Err(format!("{booked} booked, {due} due: {self:?}"))
        }
    }

    /// The granted, spent and reclaimed permits.
    pub(crate) fn totals(&self) -> (u64, u64, u64) {
        (self.granted, self.spent, self.reclaimed)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn whole(count: u32) -> Permits {
        Permits::finalize(count, &[]).unwrap()
    }

    #[test]
    fn only_open_bits_within_the_batch_count() {
        assert_eq!(open_messages(&[0b10101], 5), 3);
        assert_eq!(open_messages(&[-1], 5), 5);
        assert_eq!(open_messages(&[-1, -1], 70), 70);
        assert_eq!(open_messages(&[-2], 70), 63);
        assert_eq!(open_messages(&[0], 3), 0);
        assert_eq!(open_messages(&[0, 0, -1], 70), 0);
        assert_eq!(Permits::finalize(3, &[0]), None);
    }

    #[test]
    fn balances_go_below_zero_and_come_back_exactly() {
        let mut account = ConsumerPermitBalance::default();
        assert_eq!(account.flow(1, false), 1);
        assert_eq!(account.debit(whole(1000), 1000), -1000);
        assert_eq!(account.balance(), -999);
        account.flow(1000, false);
        assert_eq!(account.balance(), 1);
        account.audit().unwrap();
    }

    #[test]
    fn credit_for_a_blocked_consumer_waits() {
        let mut account = ConsumerPermitBalance::default();
        assert_eq!(account.flow(7, true), 0);
        assert_eq!(account.balance(), 0);
        account.audit().unwrap();
        assert_eq!(account.unpark(), 7);
        assert_eq!(account.unpark(), 0);
        account.audit().unwrap();
    }

    #[test]
    fn the_average_follows_what_was_sent() {
        let mut account = ConsumerPermitBalance::default();
        account.update_average();
        assert_eq!(account.average(), 1.0);
        account.debit(whole(10), 10);
        account.debit(whole(20), 20);
        account.update_average();
        assert_eq!(account.average(), 15.0);
        account.update_average();
        assert_eq!(account.average(), 15.0);
        account.debit(whole(25), 25);
        account.update_average();
        assert!((account.average() - 16.0).abs() < 1e-9);
    }

    /// A client with a receiver queue of 1000 gets ten half-acknowledged batches, and returns
    /// permits for each whole batch.
    #[test]
    fn whole_returns_of_half_batches_do_not_inflate() {
        let mut account = ConsumerPermitBalance::new(true);
        account.flow(1000, false);
        account.debit(whole(100), 100);
        account.flow(100, false);
        let half = Permits::finalize(100, &[-1 << 50, (1 << 36) - 1]).unwrap();
        assert_eq!(half.get(), 50);
        for _ in 0..10 {
            account.debit(half, 100);
            account.flow(100, false);
            assert_eq!(account.balance(), 1000);
            account.audit().unwrap();
        }
    }

    #[test]
    fn exact_returns_lose_nothing() {
        let mut account = ConsumerPermitBalance::new(true);
        account.flow(1000, false);
        let half = Permits::finalize(100, &[-1 << 50, (1 << 36) - 1]).unwrap();
        for _ in 0..10 {
            account.debit(half, 100);
            account.flow(50, false);
            assert_eq!(account.balance(), 1000);
        }
        assert_eq!(account.totals(), (1500, 500, 0));
        // Without partial batches, no credit is taken back.
        let mut account = ConsumerPermitBalance::new(true);
        for _ in 0..10 {
            account.flow(1000, false);
        }
        assert_eq!(account.balance(), 10_000);
    }
}

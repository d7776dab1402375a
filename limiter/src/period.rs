//! A token bucket for "so many in each period", whose limit can follow another flow: what dispatch rates need.

/// Holds one period's tokens and refills evenly. Times are the caller's, in milliseconds.
///
/// The balance is kept in tokens times milliseconds of the period, so a refill is a product and nothing is rounded.
#[derive(Clone, Debug)]
pub struct PeriodBucket {
    limit: u64,
    period_ms: u64,
    /// Negative: debt.
    balance: i128,
    refilled_ms: u64,
    /// Tokens granted beyond the limit in the previous period and in this one. They add to the capacity.
    granted: [u64; 2],
}

impl PeriodBucket {
    /// A full bucket of `limit` tokens for each period of so many seconds; both count as at least 1.
    #[must_use]
    pub fn new(limit: u64, period_seconds: u32, now_ms: u64) -> Self {
        let (limit, period_ms) = (limit.max(1), u64::from(period_seconds.max(1)) * 1000);
        Self {
            limit,
            period_ms,
            balance: i128::from(limit) * i128::from(period_ms),
            refilled_ms: now_ms,
            granted: [0; 2],
        }
    }

    fn scaled(&self, tokens: u64) -> i128 {
        i128::from(tokens) * i128::from(self.period_ms)
    }

    fn refill(&mut self, now_ms: u64) {
        if now_ms <= self.refilled_ms {
            return;
        }
        self.granted = match now_ms / self.period_ms - self.refilled_ms / self.period_ms {
            0 => self.granted,
            1 => [self.granted[1], 0],
            _ => [0; 2],
        };
        let capacity = self
            .granted
            .into_iter()
            .fold(self.limit, u64::saturating_add);
        let earned = i128::from(now_ms - self.refilled_ms).saturating_mul(self.limit.into());
        self.balance = self
            .balance
            .saturating_add(earned)
            .min(self.scaled(capacity));
        self.refilled_ms = now_ms;
    }

    /// Adds tokens beyond the limit. They lapse unless they are used by the end of the next period.
    pub fn grant(&mut self, now_ms: u64, tokens: u64) {
        self.refill(now_ms);
        self.granted[1] = self.granted[1].saturating_add(tokens);
        self.balance = self.balance.saturating_add(self.scaled(tokens));
    }

    /// Whole tokens that there are; 0 while in debt.
    pub fn available(&mut self, now_ms: u64) -> u64 {
        self.refill(now_ms);
        u64::try_from(self.balance.max(0) / self.scaled(1)).unwrap_or(u64::MAX)
    }

    /// Takes `tokens`, whatever is there.
    pub fn consume(&mut self, now_ms: u64, tokens: u64) {
        self.refill(now_ms);
        self.balance = self.balance.saturating_sub(self.scaled(tokens));
    }

    /// Milliseconds until there is a whole token; 0: there is one.
    pub fn wait_ms(&mut self, now_ms: u64) -> u64 {
        self.refill(now_ms);
        let missing = self.scaled(1).saturating_sub(self.balance).max(0);
        u64::try_from(missing.unsigned_abs().div_ceil(self.limit.into())).unwrap_or(u64::MAX)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn a_debt_is_paid_at_the_rate_and_idleness_saves_one_period() {
        let mut bucket = PeriodBucket::new(7, 3, 0);
        bucket.consume(0, 20);
        assert_eq!(bucket.wait_ms(0), 6000);
        assert_eq!((bucket.available(5999), bucket.available(6000)), (0, 1));
        assert_eq!(bucket.available(1_000_000), 7);
    }

    #[test]
    fn granted_tokens_lapse() {
        let mut bucket = PeriodBucket::new(10, 1, 0);
        bucket.grant(900, 500);
        assert_eq!((bucket.available(1999), bucket.available(2000)), (510, 10));
    }

    #[test]
    fn the_largest_numbers_do_not_overflow() {
        let mut bucket = PeriodBucket::new(u64::MAX, u32::MAX, 0);
        bucket.grant(1, u64::MAX);
        assert_eq!(bucket.available(u64::MAX), u64::MAX);
    }
}

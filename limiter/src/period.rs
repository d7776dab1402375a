//! A token bucket for dispatch rates. It gains a fixed number of tokens per period, and can be
//! granted extra tokens so that the limit follows another rate, such as the publish rate.

/// A token bucket that holds one period's tokens and refills evenly. The caller supplies the time
/// in milliseconds.
///
/// The balance is stored as tokens multiplied by the period in milliseconds, so a refill needs only
/// a multiplication and nothing is rounded.
#[derive(Clone, Debug)]
pub struct PeriodBucket {
    limit: u64,
    period_ms: u64,
    /// The balance in tokens multiplied by `period_ms`. A negative balance is debt.
    balance: i128,
    refilled_ms: u64,
    /// Extra tokens granted beyond the rate limit in the previous period and in this one. They add
    /// to the token bucket's capacity.
    granted: [u64; 2],
}

impl PeriodBucket {
    /// Creates a full token bucket of `limit` tokens per `period_seconds`. Both are raised to at
    /// least 1.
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

    /// Adds extra tokens beyond the rate limit. They expire unless they are used by the end of the
    /// next period.
    pub fn grant(&mut self, now_ms: u64, tokens: u64) {
        self.refill(now_ms);
        self.granted[1] = self.granted[1].saturating_add(tokens);
        self.balance = self.balance.saturating_add(self.scaled(tokens));
    }

    /// Returns the number of whole tokens available, or 0 while the balance is negative.
    pub fn available(&mut self, now_ms: u64) -> u64 {
        self.refill(now_ms);
        u64::try_from(self.balance.max(0) / self.scaled(1)).unwrap_or(u64::MAX)
    }

    /// Consumes `tokens`, going into debt if necessary.
    pub fn consume(&mut self, now_ms: u64, tokens: u64) {
        self.refill(now_ms);
        self.balance = self.balance.saturating_sub(self.scaled(tokens));
    }

    /// Returns the milliseconds until a whole token is available, or 0 if one is available now.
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

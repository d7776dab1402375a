//! When a credential that an issuer hands out is fetched anew.

use bytes::Bytes;
use std::time::{Duration, Instant};

/// The issuer is not asked again so soon: all connections of a client are challenged or refused at about the same time.
const FRESH: Duration = Duration::from_secs(1);
/// The same after a failed renewal.
const RETRY: Duration = Duration::from_secs(5);

pub(super) struct Cached {
    pub(super) token: Bytes,
    asked_at: Instant,
    lifetime: Duration,
    is_refused: bool,
    failed_at: Option<Instant>,
}

impl Cached {
    pub(super) fn new(token: Bytes, asked_at: Instant, lifetime: Option<Duration>) -> Self {
        Self {
            token,
            asked_at,
            lifetime: lifetime.unwrap_or(2 * FRESH),
            is_refused: false,
            failed_at: None,
        }
    }

    pub(super) fn refuse(&mut self) {
        self.is_refused = true;
    }

    fn is_valid(&self, now: Instant) -> bool {
        !self.is_refused && now - self.asked_at < self.lifetime
    }

    /// Whether it is used without asking the issuer.
    pub(super) fn serves(&self, now: Instant, is_challenged: bool) -> bool {
        let age = now - self.asked_at;
        let is_current =
            age < self.lifetime / 2 && (age < FRESH || !(is_challenged || self.is_refused));
        is_current || (self.is_valid(now) && self.failed_at.is_some_and(|it| now - it < RETRY))
    }

    /// The issuer has given no new one. Returns this one if it stays in use.
    pub(super) fn outlast_failure(&mut self, now: Instant) -> Option<Bytes> {
        self.failed_at = Some(now);
        self.is_valid(now).then(|| self.token.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_token_is_replaced_and_a_valid_one_outlasts_its_issuer() {
        // The second of 100, challenged, refused; whether it serves, and whether it does after a failed renewal.
        for (second, is_challenged, is_refused, expected) in [
            (49, false, false, (true, true)),
            (51, false, false, (false, true)),
            (101, false, false, (false, false)),
            (2, true, false, (false, true)),
            (0, true, true, (true, false)),
            (2, false, true, (false, false)),
        ] {
            let mut cached =
                Cached::new(Bytes::new(), Instant::now(), Some(Duration::from_secs(100)));
            cached.is_refused = is_refused;
            let now = cached.asked_at + Duration::from_secs(second);
            let found = (
                cached.serves(now, is_challenged),
                cached.outlast_failure(now).is_some(),
            );
            assert_eq!(found, expected, "{second}");
            assert_eq!(cached.serves(now + FRESH, true), expected.1);
            assert!(!cached.serves(now + RETRY, true));
        }
    }
}

//! Decides when a cached OAuth 2.0 token must be fetched again.

use bytes::Bytes;
use std::time::{Duration, Instant};

/// Minimum age of a cached token before a broker's AUTH_CHALLENGE or rejection causes a new one to
/// be fetched. All connections of a client are challenged or rejected at about the same time, and
/// should cause only one fetch.
const FRESH: Duration = Duration::from_secs(1);
/// Time to wait after a failed renewal before contacting the issuer again.
const RETRY: Duration = Duration::from_secs(5);

pub(super) struct CachedOAuthToken {
    pub(super) token: Bytes,
    asked_at: Instant,
    lifetime: Duration,
    is_refused: bool,
    failed_at: Option<Instant>,
}

impl CachedOAuthToken {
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

    /// Returns whether the cached token can be used without contacting the issuer.
    pub(super) fn serves(&self, now: Instant, is_challenged: bool) -> bool {
        let age = now - self.asked_at;
        let is_current =
            age < self.lifetime / 2 && (age < FRESH || !(is_challenged || self.is_refused));
        is_current || (self.is_valid(now) && self.failed_at.is_some_and(|it| now - it < RETRY))
    }

    /// Records a failed renewal. Returns the cached token if it is still valid.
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
        // Each case: the age of a token that lives 100 s, whether challenged, whether rejected, and
        // whether the token is usable before and after a failed renewal.
        for (second, is_challenged, is_refused, expected) in [
            (49, false, false, (true, true)),
            (51, false, false, (false, true)),
            (101, false, false, (false, false)),
            (2, true, false, (false, true)),
            (0, true, true, (true, false)),
            (2, false, true, (false, false)),
        ] {
            let mut cached =
                CachedOAuthToken::new(Bytes::new(), Instant::now(), Some(Duration::from_secs(100)));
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

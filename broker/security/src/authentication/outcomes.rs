//! Metrics and logging of authentication results. Labels and log lines contain only constants and
//! the peer's address, never data sent by a client.

use super::lock;
use metrics::{counter, describe_counter};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The metric labels of a provider: its name and its authentication method.
type AuthProviderLabels = (&'static str, &'static str);

/// The labels for failures that occur before any provider is consulted.
pub(super) const NO_PROVIDER: AuthProviderLabels = ("none", "none");
/// Minimum interval between warnings about authentication failures. Failures in between are logged
/// at debug level.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// The reason why credentials were not accepted. The variant names are the values of the metric's
/// `reason` label.
#[derive(Copy, Clone, Eq, PartialEq, Ord, PartialOrd, Debug)]
pub(super) enum AuthFailureReason {
    NoCredentials,
    Malformed,
    WrongAlgorithm,
    WrongSignature,
    Expired,
    NotYetValid,
    WrongAudience,
    MissingClaim,
    InvalidRole,
    UnknownIssuer,
    UnknownKey,
    WrongPassword,
    IssuerUnavailable,
    Overloaded,
    TimedOut,
}

impl AuthFailureReason {
    /// Returns whether the failure is temporary, and so says nothing about the validity of the
    /// credentials.
    pub(super) fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::IssuerUnavailable | Self::Overloaded | Self::TimedOut
        )
    }
}

/// Counters of authentication successes and failures since startup.
#[derive(Default)]
pub(super) struct AuthOutcomeCounters {
    successes: Mutex<BTreeMap<AuthProviderLabels, u64>>,
    failures: Mutex<BTreeMap<(AuthProviderLabels, AuthFailureReason), u64>>,
    overloads: AtomicU64,
    warned: Mutex<Option<Instant>>,
}

impl AuthOutcomeCounters {
    pub(super) fn success(&self, provider: AuthProviderLabels) {
        *lock(&self.successes).entry(provider).or_default() += 1;
    }

    pub(super) fn overload(&self) {
        self.overloads.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts and logs one authentication attempt that has failed with each of the given providers.
    pub(super) fn failure(
        &self,
        failures: &[(AuthProviderLabels, AuthFailureReason)],
        peer: IpAddr,
    ) {
        let mut reasons = Vec::new();
        for key @ ((provider, _), failure) in failures {
            *lock(&self.failures).entry(*key).or_default() += 1;
            reasons.push(format!("{failure:?} (provider: {provider})"));
        }
        let reasons = reasons.join(", ");
        let mut warned = lock(&self.warned);
        if warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            *warned = Some(Instant::now());
            tracing::warn!(%peer, "authentication failed: {reasons}");
        } else {
            tracing::debug!(%peer, "authentication failed: {reasons}");
        }
    }

    /// Records the counts of authentication successes and failures in the current metrics recorder.
    pub(super) fn record(&self) {
        const SUCCESSES: &str = "pulsar_authentication_success_total";
        const FAILURES: &str = "pulsar_authentication_failures_total";
        describe_counter!(SUCCESSES, "Credentials accepted, by provider");
        describe_counter!(FAILURES, "Credentials not accepted, by provider and reason");
        for (&(provider, method), &count) in lock(&self.successes).iter() {
            counter!(SUCCESSES, "provider_name" => provider, "auth_method" => method)
                .absolute(count);
        }
        let mut failures = lock(&self.failures).clone();
        failures.insert(
            (NO_PROVIDER, AuthFailureReason::Overloaded),
            self.overloads.load(Ordering::Relaxed),
        );
        for (((provider, method), failure), count) in failures {
            let reason = format!("{failure:?}");
            counter!(FAILURES, "provider_name" => provider, "auth_method" => method, "reason" => reason)
                .absolute(count);
        }
    }
}

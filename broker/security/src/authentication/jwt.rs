//! Validates the claims of a JSON Web Token (RFC 7519), for the token and OpenID providers.

use super::jws::UnverifiedJwt;
use super::keys::VerifyingKey;
use super::{AuthFailureReason, crypto};
use serde_json::{Map, Value};

/// The claims of a token that has a valid signature and is within its validity period.
pub(super) struct VerifiedClaims {
    pub(super) all: Map<String, Value>,
    /// When the token expires, leeway included, in milliseconds since the Unix epoch.
    pub(super) expires_ms: Option<u64>,
}

impl VerifiedClaims {
    pub(super) fn verify(
        token: &[u8],
        key: &VerifyingKey,
        now_ms: u64,
        leeway_ms: u64,
    ) -> Result<Self, AuthFailureReason> {
        let token = UnverifiedJwt::parse(token).ok_or(AuthFailureReason::Malformed)?;
        let algorithm = token.algorithm().ok_or(AuthFailureReason::Malformed)?;
        if !key.algorithms.contains(&algorithm) {
            return Err(AuthFailureReason::WrongAlgorithm);
        }
        let signature = token.signature().ok_or(AuthFailureReason::Malformed)?;
        if !crypto::verify(algorithm, &key.key, token.message, &signature) {
            return Err(AuthFailureReason::WrongSignature);
        }
        let all = token.claims;
        let expires_ms = time_ms(&all, "exp")?.map(|at| at.saturating_add(leeway_ms));
        if expires_ms.is_some_and(|at| at <= now_ms) {
            return Err(AuthFailureReason::Expired);
        }
        if time_ms(&all, "nbf")?.is_some_and(|at| at.saturating_sub(leeway_ms) > now_ms) {
            return Err(AuthFailureReason::NotYetValid);
        }
        Ok(Self { all, expires_ms })
    }

    /// Fails unless the `iat` claim is a valid time that is not after `latest_ms`.
    pub(super) fn require_issued_by(&self, latest_ms: u64) -> Result<(), AuthFailureReason> {
        match time_ms(&self.all, "iat")? {
            None => Err(AuthFailureReason::MissingClaim),
            Some(issued) if issued > latest_ms => Err(AuthFailureReason::NotYetValid),
            Some(_) => Ok(()),
        }
    }

    /// Returns the values of a claim, which may be a single value or a list.
    fn values(&self, claim: &str) -> &[Value] {
        match self.all.get(claim) {
            Some(Value::Array(values)) => values,
            Some(value) => std::slice::from_ref(value),
            None => &[],
        }
    }

    pub(super) fn require_audience(
        &self,
        claim: &str,
        allowed: &[String],
    ) -> Result<(), AuthFailureReason> {
        let is_allowed = |value: &Value| allowed.iter().any(|each| value == each);
        match self.values(claim).iter().any(is_allowed) {
            true => Ok(()),
            false => Err(AuthFailureReason::WrongAudience),
        }
    }

    /// Returns the role in `claim`: its string value, or the first item of a list. `sub` must not
    /// be a list.
    pub(super) fn role(&self, claim: &str) -> Result<&str, AuthFailureReason> {
        if self
            .all
            .get("sub")
            .is_some_and(|subject| !subject.is_string())
        {
            return Err(AuthFailureReason::Malformed);
        }
        let first = self
            .values(claim)
            .first()
            .ok_or(AuthFailureReason::MissingClaim)?;
        first.as_str().ok_or(AuthFailureReason::InvalidRole)
    }
}

/// Reads a claim in seconds since the Unix epoch, and returns it in milliseconds.
fn time_ms(claims: &Map<String, Value>, name: &str) -> Result<Option<u64>, AuthFailureReason> {
    match claims.get(name).map(Value::as_f64) {
        None => Ok(None),
        Some(None) => Err(AuthFailureReason::Malformed),
        // The float-to-integer cast saturates at both ends of the range.
        Some(Some(seconds)) => Ok(Some((seconds * 1000.0) as u64)),
    }
}

//! The OpenID Connect provider: verifies tokens from the configured issuers with the keys that
//! those issuers publish.

use super::issuer::OpenIdIssuer;
use super::jws::UnverifiedJwt;
use super::jwt::VerifiedClaims;
use super::{AuthFailureReason, VerifiedIdentity, identity, wall_ms};
use serde_json::Value;
use std::sync::Arc;
use vela_config::Settings;

/// How far `iat` may be ahead of the broker's clock even without a configured leeway, in
/// milliseconds. A token is used right after it is issued, so the smallest clock skew would
/// otherwise get it rejected.
const ISSUER_CLOCK_AHEAD_MS: u64 = 60_000;

pub(super) struct OpenIdAuthProvider {
    issuers: Vec<Arc<OpenIdIssuer>>,
    audiences: Vec<String>,
    role_claim: String,
    leeway_ms: u64,
}

impl OpenIdAuthProvider {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let urls = settings.open_id_allowed_token_issuers.0.clone();
        let audiences = settings.open_id_allowed_audiences.0.clone();
        if urls.is_empty() || audiences.is_empty() {
            return Err(
                "the OpenID provider needs openIDAllowedTokenIssuers and openIDAllowedAudiences"
                    .to_owned(),
            );
        }
        let issuers = urls
            .into_iter()
            .map(|url| OpenIdIssuer::new(url, settings).map(Arc::new));
        Ok(Self {
            issuers: issuers.collect::<Result<_, _>>()?,
            audiences,
            role_claim: settings.open_id_role_claim.clone(),
            leeway_ms: settings
                .open_id_accepted_time_leeway_seconds
                .saturating_mul(1000),
        })
    }

    pub(super) async fn verify(&self, token: &[u8]) -> Result<VerifiedIdentity, AuthFailureReason> {
        let (issuer, key_id) = self.signer(token)?;
        let key = issuer.key(key_id.as_deref()).await?;
        let claims = VerifiedClaims::verify(token, &key, wall_ms(), self.leeway_ms)?;
        if !["sub", "exp"]
            .iter()
            .all(|name| claims.all.contains_key(*name))
        {
            return Err(AuthFailureReason::MissingClaim);
        }
        let ahead_ms = self.leeway_ms.max(ISSUER_CLOCK_AHEAD_MS);
        claims.require_issued_by(wall_ms().saturating_add(ahead_ms))?;
        claims.require_audience("aud", &self.audiences)?;
        identity(claims.role(&self.role_claim)?, claims.expires_ms)
    }

    /// Returns the issuer and key id named by an unverified token. The token only selects among the
    /// configured issuers, and no URL from a token is ever fetched.
    fn signer(
        &self,
        token: &[u8],
    ) -> Result<(&Arc<OpenIdIssuer>, Option<String>), AuthFailureReason> {
        let unverified = UnverifiedJwt::parse(token).ok_or(AuthFailureReason::Malformed)?;
        let key_id = unverified.header.get("kid").filter(|id| !id.is_null());
        let key_id = key_id
            .map(|id| id.as_str().ok_or(AuthFailureReason::Malformed))
            .transpose()?;
        let named = unverified.claims.get("iss").and_then(Value::as_str);
        let issuer = self
            .issuers
            .iter()
            .find(|issuer| named == Some(&issuer.url));
        Ok((
            issuer.ok_or(AuthFailureReason::UnknownIssuer)?,
            key_id.map(str::to_owned),
        ))
    }
}

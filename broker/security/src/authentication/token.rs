//! The token provider: JSON Web Tokens signed with a configured key.

use super::jwt::VerifiedClaims;
use super::keys::VerifyingKey;
use super::{AuthFailureReason, VerifiedIdentity, identity, source};
use vela_config::{Secret, Settings};

pub(super) struct TokenAuthProvider {
    /// The primary verification key, followed by the alternate keys.
    pub(super) keys: Vec<VerifyingKey>,
    role_claim: String,
    /// The name of the audience claim, and the audience that the claim must contain.
    audience: Option<(String, [String; 1])>,
    leeway_ms: u64,
}

impl TokenAuthProvider {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let (secret, public) = (VerifyingKey::secret, VerifyingKey::public);
        let key = load("tokenSecretKey", &settings.token_secret_key, secret)
            .or_else(|| load("tokenPublicKey", &settings.token_public_key, public))
            .ok_or("the token provider needs tokenSecretKey or tokenPublicKey")?;
        let keys = std::iter::once(key)
            .chain(load(
                "tokenAlternateSecretKey",
                &settings.token_alternate_secret_key,
                secret,
            ))
            .chain(load(
                "tokenAlternatePublicKey",
                &settings.token_alternate_public_key,
                public,
            ))
            .collect::<Result<_, _>>()?;
        let audience = match (&settings.token_audience_claim, &settings.token_audience) {
            (Some(claim), Some(audience)) => Some((claim.clone(), [audience.clone()])),
            (Some(_), None) => {
                return Err(
                    "tokenAudienceClaim is set, so tokenAudience must be set too".to_owned(),
                );
            }
            (None, _) => None,
        };
        Ok(Self {
            keys,
            role_claim: settings.token_auth_claim.clone(),
            audience,
            leeway_ms: settings
                .token_allowed_clock_skew_seconds
                .saturating_mul(1000),
        })
    }

    pub(super) fn verify(
        &self,
        token: &[u8],
        now_ms: u64,
    ) -> Result<VerifiedIdentity, AuthFailureReason> {
        let claims = self.claims(token, now_ms)?;
        if let Some((claim, audience)) = &self.audience {
            claims.require_audience(claim, audience)?;
        }
        identity(claims.role(&self.role_claim)?, claims.expires_ms)
    }

    fn claims(&self, token: &[u8], now_ms: u64) -> Result<VerifiedClaims, AuthFailureReason> {
        let mut failure = AuthFailureReason::WrongAlgorithm;
        for key in &self.keys {
            match VerifiedClaims::verify(token, key, now_ms, self.leeway_ms) {
                Err(AuthFailureReason::WrongAlgorithm) => {}
                Err(AuthFailureReason::WrongSignature) => {
                    failure = AuthFailureReason::WrongSignature
                }
                outcome => return outcome,
            }
        }
        Err(failure)
    }
}

/// Loads the key in the setting `name`. Returns `None` if the setting is empty.
fn load(
    name: &str,
    value: &Secret,
    parse: fn(&[u8]) -> Result<VerifyingKey, String>,
) -> Option<Result<VerifyingKey, String>> {
    let key = source::read(value.expose()?).and_then(|bytes| parse(&bytes));
    Some(key.map_err(|cause| format!("{name}: {cause}")))
}

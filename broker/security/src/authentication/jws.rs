//! Parses and builds the three parts of a token, in the JWS compact serialization (RFC 7515,
//! section 7.1).

use super::algorithm::JwtAlgorithm;
use super::crypto;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};

/// A token whose signature has not been checked, so its content cannot be trusted.
pub(super) struct UnverifiedJwt<'a> {
    pub(super) header: Map<String, Value>,
    pub(super) claims: Map<String, Value>,
    /// The bytes that the signature covers: the encoded header and claims.
    pub(super) message: &'a [u8],
    signature: &'a str,
}

impl<'a> UnverifiedJwt<'a> {
    pub(super) fn parse(token: &'a [u8]) -> Option<Self> {
        let (message, signature) = str::from_utf8(token).ok()?.rsplit_once('.')?;
        let (header, claims) = message.split_once('.')?;
        let bytes = |part| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        Some(Self {
            header: serde_json::from_slice(&bytes(header)?).ok()?,
            claims: serde_json::from_slice(&bytes(claims)?).ok()?,
            message: message.as_bytes(),
            signature,
        })
    }

    pub(super) fn signature(&self) -> Option<Vec<u8>> {
        BASE64_URL_SAFE_NO_PAD.decode(self.signature).ok()
    }

    /// Returns the token's signature algorithm. Returns `None` if the algorithm is unknown, or if
    /// the token requires a JWS extension, none of which is supported.
    pub(super) fn algorithm(&self) -> Option<JwtAlgorithm> {
        JwtAlgorithm::named(self.header.get("alg")?.as_str()?).filter(|_| {
            !self.header.contains_key("crit")
                && self.header.get("b64").is_none_or(|b64| b64 == true)
        })
    }
}

/// Builds a signed token with these claims. Returns `None` if the key does not match the algorithm.
pub(super) fn sign(algorithm: JwtAlgorithm, key: &[u8], claims: &Value) -> Option<String> {
    let header = json!({ "typ": "JWT", "alg": algorithm.name() });
    let message = [&header, claims]
        .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
        .join(".");
    let signature = crypto::sign(algorithm, key, message.as_bytes())?;
    Some(format!(
        "{message}.{}",
        BASE64_URL_SAFE_NO_PAD.encode(signature)
    ))
}

//! Keys that verify and sign tokens. The key determines the allowed algorithms, and a token can
//! only choose among those.

use super::algorithm::JwtAlgorithm::{
    self, ES256, ES384, ES512, HS256, HS384, HS512, PS256, PS384, PS512, RS256, RS384, RS512,
};
use super::algorithm::JwtKeyType;
use super::crypto::{self, JwtSignatureScheme, KeyMaterial};
use super::jws;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{EcdsaKeyPair, KeyPair};
use serde_json::Value;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id,
};
use tokio_rustls::rustls::sign::public_key_to_spki;

/// Minimum secret length in bytes for each HMAC algorithm, which is the hash length (RFC 7518,
/// section 3.2).
const SECRET_SIZES: [(JwtAlgorithm, usize); 3] = [(HS256, 32), (HS384, 48), (HS512, 64)];
/// The supported elliptic curves: the algorithm, the curve's identifiers in X.509 and in JWKs, and
/// the length of a coordinate in bytes.
const CURVES: [(JwtAlgorithm, AlgorithmIdentifier, &str, usize); 3] = [
    (ES256, alg_id::ECDSA_P256, "P-256", 32),
    (ES384, alg_id::ECDSA_P384, "P-384", 48),
    (ES512, alg_id::ECDSA_P521, "P-521", 66),
];
/// The first byte of an uncompressed elliptic curve point (SEC 1).
const UNCOMPRESSED: u8 = 4;

/// A key that verifies tokens.
#[derive(Clone)]
pub(super) struct VerifyingKey {
    pub(super) key: KeyMaterial,
    /// The algorithms that the key may be used with, from weakest to strongest.
    pub(super) algorithms: Vec<JwtAlgorithm>,
}

impl VerifyingKey {
    pub(super) fn secret(secret: &[u8]) -> Result<Self, String> {
        let fitting = SECRET_SIZES
            .iter()
            .filter(|(_, size)| secret.len() >= *size);
        let algorithms: Vec<_> = fitting.map(|(algorithm, _)| *algorithm).collect();
        match algorithms.is_empty() {
            false => Ok(Self {
                key: KeyMaterial::Secret(secret.to_vec()),
                algorithms,
            }),
            true => Err(format!(
                "the key has {} bytes and needs at least 32: `vela tokens create-secret-key` makes one",
                secret.len()
            )),
        }
    }

    /// Parses a public key from an X.509 SubjectPublicKeyInfo in DER or PEM.
    pub(super) fn public(bytes: &[u8]) -> Result<Self, String> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(bytes)
            .unwrap_or_else(|_| bytes.to_vec().into());
        let malformed =
            |_| "it is not a public key (X.509 SubjectPublicKeyInfo in DER or PEM)".to_owned();
        let (kind, (key, _)) = yasna::parse_der(&der, |info| {
            info.read_sequence(|info| {
                Ok((
                    info.next().read_tagged_der()?,
                    info.next().read_bitvec_bytes()?,
                ))
            })
        })
        .map_err(malformed)?;
        if let Some((algorithm, ..)) = CURVES
            .iter()
            .find(|(_, id, ..)| id.as_ref() == kind.value())
        {
            return Ok(Self {
                key: KeyMaterial::Point(key),
                algorithms: vec![*algorithm],
            });
        }
        // Recognize RSA keys by their structure rather than their algorithm identifier, because PSS
        // keys have their own identifier with varying parameters.
        let rsa = yasna::parse_der(&key, |key| {
            key.read_sequence(|key| {
                Ok((
                    key.next().read_bigint_bytes()?.0,
                    key.next().read_bigint_bytes()?.0,
                ))
            })
        });
        match rsa {
            Ok((n, e)) if (257..=1025).contains(&n.len()) => Ok(Self::rsa(n, e)),
            _ => Err(
                "the key must be RSA of 2048 to 8192 bits, or on the curve P-256, P-384 or P-521"
                    .to_owned(),
            ),
        }
    }

    /// Returns a fingerprint that identifies the key regardless of its encoding. The fingerprint
    /// reveals no more about a secret than a signed token does.
    pub(super) fn fingerprint(&self) -> String {
        let (KeyMaterial::Secret(bytes)
        | KeyMaterial::Point(bytes)
        | KeyMaterial::Rsa { n: bytes, .. }) = &self.key;
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes), b"fingerprint");
        format!("fingerprint:{:.16}", BASE64_URL_SAFE_NO_PAD.encode(tag))
    }

    fn rsa(n: Vec<u8>, e: Vec<u8>) -> Self {
        Self {
            key: KeyMaterial::Rsa { n, e },
            algorithms: vec![RS256, RS384, RS512, PS256, PS384, PS512],
        }
    }

    /// Parses a JWK (RFC 7517). Returns `None` unless it is a public signature key of a supported
    /// type.
    pub(super) fn jwk(jwk: &Value) -> Option<Self> {
        let text = |name| jwk.get(name).and_then(Value::as_str);
        let number = |name| {
            BASE64_URL_SAFE_NO_PAD
                .decode(text(name)?.trim_end_matches('='))
                .ok()
        };
        let verifies = |operations: &Value| {
            operations
                .as_array()
                .is_some_and(|list| list.iter().any(|each| each == "verify"))
        };
        if !jwk
            .get("key_ops")
            .filter(|operations| !operations.is_null())
            .is_none_or(verifies)
        {
            return None;
        }
        let mut key = match (text("kty")?, text("use").unwrap_or("sig")) {
            ("RSA", "sig") => Self::rsa(number("n")?, number("e")?),
            ("EC", "sig") => {
                let (algorithm, .., size) = CURVES
                    .iter()
                    .find(|(_, _, name, _)| text("crv") == Some(name))?;
                let mut point = vec![UNCOMPRESSED];
                for coordinate in [number("x")?, number("y")?] {
                    // Restore leading zeros that some issuers omit. About half of all P-521
                    // coordinates start with a zero byte.
                    point.resize(point.len() + size.checked_sub(coordinate.len())?, 0);
                    point.extend(coordinate);
                }
                Self {
                    key: KeyMaterial::Point(point),
                    algorithms: vec![*algorithm],
                }
            }
            _ => return None,
        };
        if let Some(only) = text("alg") {
            let only = JwtAlgorithm::named(only)?;
            key.algorithms.retain(|algorithm| *algorithm == only);
        }
        Some(key)
    }
}

/// A key that signs tokens.
pub(super) enum SigningKey {
    Secret(Vec<u8>),
    /// A private key in PKCS#8, encoded as DER or PEM.
    Private(Vec<u8>),
}

impl SigningKey {
    /// Builds a signed token with these claims. If no algorithm is given, it is chosen from the
    /// key.
    pub(super) fn sign(
        &self,
        algorithm: Option<JwtAlgorithm>,
        claims: &Value,
    ) -> Result<String, String> {
        match self {
            Self::Secret(secret) => {
                let mut allowed = VerifyingKey::secret(secret)?.algorithms.into_iter();
                allowed
                    .rfind(|each| algorithm.is_none_or(|wanted| wanted == *each))
                    .and_then(|algorithm| jws::sign(algorithm, secret, claims))
                    .ok_or_else(|| {
                        "a secret key signs with HS256, HS384 (48 bytes) or HS512 (64 bytes)"
                            .to_owned()
                    })
            }
            Self::Private(bytes) => {
                let pem = PrivateKeyDer::from_pem_slice(bytes);
                let der = pem
                    .as_ref()
                    .map_or(bytes.as_slice(), PrivateKeyDer::secret_der);
                let candidates =
                    algorithm.map_or(vec![RS256, ES256, ES384, ES512], |wanted| vec![wanted]);
                let token = candidates
                    .into_iter()
                    .filter(|algorithm| algorithm.key_type() != JwtKeyType::Secret)
                    .find_map(|algorithm| jws::sign(algorithm, der, claims));
                token.ok_or_else(|| {
                    "the private key must be unencrypted PKCS#8 that fits the algorithm: RSA of 2048 to 4096 bits, \
                     P-521, or P-256 or P-384 with the public key included"
                        .to_owned()
                })
            }
        }
    }
}

pub(super) fn generate_secret(algorithm: JwtAlgorithm) -> Result<Vec<u8>, String> {
    let size = SECRET_SIZES.iter().find(|(each, _)| *each == algorithm);
    crypto::random(size.ok_or("a secret key is for HS256, HS384 or HS512")?.1)
}

/// Generates a key pair. Returns the private key in PKCS#8 and the public key as
/// SubjectPublicKeyInfo, both in DER.
pub(super) fn generate_pair(algorithm: JwtAlgorithm) -> Result<(Vec<u8>, Vec<u8>), String> {
    let named = CURVES.iter().find(|(each, ..)| *each == algorithm);
    let (JwtSignatureScheme::Ecdsa(_, curve), Some((_, id, ..))) =
        (crypto::scheme(algorithm), named)
    else {
        return Err("key pairs are made for ES256 and ES384. Make others with openssl, for RSA: \
                    `openssl genpkey -algorithm RSA -out PRIVATE && openssl pkey -in PRIVATE -pubout -out PUBLIC`"
            .to_owned());
    };
    let random = SystemRandom::new();
    let private =
        EcdsaKeyPair::generate_pkcs8(curve, &random).map_err(|error| error.to_string())?;
    let pair = EcdsaKeyPair::from_pkcs8(curve, private.as_ref(), &random)
        .map_err(|error| error.to_string())?;
    Ok((
        private.as_ref().to_vec(),
        public_key_to_spki(id, pair.public_key()).to_vec(),
    ))
}

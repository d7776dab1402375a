//! Keys that verify and sign tokens. The key decides which algorithms are allowed; a token only chooses among them.

use super::crypto::{self, Scheme};
use jsonwebtoken::Algorithm::{self, ES256, ES384, HS256, HS384, HS512, RS256};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, EncodingKey, Header};
use ring::rand::SystemRandom;
use ring::signature::{EcdsaKeyPair, KeyPair};
use serde_json::Value;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id,
};
use tokio_rustls::rustls::sign::public_key_to_spki;

/// A secret must be as long as the hash, in bytes (RFC 7518, section 3.2).
const SECRET_SIZES: [(Algorithm, usize); 3] = [(HS256, 32), (HS384, 48), (HS512, 64)];
/// Elliptic curves, by their names in X.509 and in JWKs.
const CURVES: [(Algorithm, AlgorithmIdentifier, &str); 2] = [
    (ES256, alg_id::ECDSA_P256, "P-256"),
    (ES384, alg_id::ECDSA_P384, "P-384"),
];

/// A key that verifies tokens.
#[derive(Clone)]
pub(super) struct VerifyingKey {
    pub(super) key: DecodingKey,
    /// From the weakest to the strongest.
    pub(super) algorithms: Vec<Algorithm>,
}

impl VerifyingKey {
    pub(super) fn secret(secret: &[u8]) -> Result<Self, String> {
        let fitting = SECRET_SIZES
            .iter()
            .filter(|(_, size)| secret.len() >= *size);
        let algorithms: Vec<_> = fitting.map(|(algorithm, _)| *algorithm).collect();
        match DecodingKey::from_secret(secret) {
            Ok(key) if !algorithms.is_empty() => Ok(Self { key, algorithms }),
            _ => Err(format!(
                "the key has {} bytes and needs at least 32: `vela tokens create-secret-key` makes one",
                secret.len()
            )),
        }
    }

    /// From an X.509 SubjectPublicKeyInfo in DER or PEM.
    pub(super) fn public(bytes: &[u8]) -> Result<Self, String> {
        let der = SubjectPublicKeyInfoDer::from_pem_slice(bytes)
            .unwrap_or_else(|_| bytes.to_vec().into());
        let malformed =
            |_| "it is no public key (X.509 SubjectPublicKeyInfo in DER or PEM)".to_owned();
        let (kind, (key, _)) = yasna::parse_der(&der, |info| {
            info.read_sequence(|info| {
                Ok((
                    info.next().read_tagged_der()?,
                    info.next().read_bitvec_bytes()?,
                ))
            })
        })
        .map_err(malformed)?;
        if let Some((algorithm, ..)) = CURVES.iter().find(|(_, id, _)| id.as_ref() == kind.value())
        {
            return Ok(Self {
                key: DecodingKey::from_ec_der(&key),
                algorithms: vec![*algorithm],
            });
        }
        // Not by the identifier: keys for PSS have one of their own, with varying parameters.
        let rsa = yasna::parse_der(&key, |key| {
            key.read_sequence(|key| {
                Ok((
                    key.next().read_bigint_bytes()?.0,
                    key.next().read_bigint_bytes()?.0,
                ))
            })
        });
        match rsa {
            Ok((n, e)) if (257..=1025).contains(&n.len()) => {
                Ok(Self::rsa(DecodingKey::from_rsa_raw_components(&n, &e)))
            }
            _ => Err(
                "the key must be RSA of 2048 to 8192 bits, or on the curve P-256 or P-384"
                    .to_owned(),
            ),
        }
    }

    fn rsa(key: DecodingKey) -> Self {
        let algorithms = AlgorithmFamily::Rsa.algorithms().to_vec();
        Self { key, algorithms }
    }

    /// From a member of a key set (RFC 7517), if it is a public key for signatures that can be verified here.
    pub(super) fn jwk(jwk: &Value) -> Option<Self> {
        let text = |name| jwk.get(name).and_then(Value::as_str);
        let number = |name| text(name).map(|base64| base64.trim_end_matches('='));
        let mut key = match (text("kty")?, text("use").unwrap_or("sig")) {
            ("RSA", "sig") => {
                Self::rsa(DecodingKey::from_rsa_components(number("n")?, number("e")?).ok()?)
            }
            ("EC", "sig") => Self {
                key: DecodingKey::from_ec_components(number("x")?, number("y")?).ok()?,
                algorithms: vec![
                    CURVES
                        .iter()
                        .find(|(.., name)| text("crv") == Some(name))?
                        .0,
                ],
            },
            _ => return None,
        };
        if let Some(only) = text("alg") {
            let only: Algorithm = only.parse().ok()?;
            key.algorithms.retain(|algorithm| *algorithm == only);
        }
        Some(key)
    }
}

/// A key that signs tokens.
pub(super) enum SigningKey {
    Secret(Vec<u8>),
    /// PKCS#8, in DER or PEM.
    Private(Vec<u8>),
}

impl SigningKey {
    /// A token with these claims. Without an algorithm, the key decides.
    pub(super) fn sign(
        &self,
        algorithm: Option<Algorithm>,
        claims: &Value,
    ) -> Result<String, String> {
        crypto::install();
        let encode = |algorithm, key: &EncodingKey| {
            jsonwebtoken::encode(&Header::new(algorithm), claims, key).ok()
        };
        match self {
            Self::Secret(secret) => {
                let mut allowed = VerifyingKey::secret(secret)?.algorithms.into_iter();
                allowed
                    .rfind(|each| algorithm.is_none_or(|wanted| wanted == *each))
                    .and_then(|algorithm| {
                        encode(algorithm, &EncodingKey::from_secret(secret).ok()?)
                    })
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
                let candidates = algorithm.map_or(vec![RS256, ES256, ES384], |wanted| vec![wanted]);
                let token = candidates
                    .into_iter()
                    .find_map(|algorithm| match algorithm.family() {
                        AlgorithmFamily::Rsa => encode(algorithm, &EncodingKey::from_rsa_der(der)),
                        _ => encode(algorithm, &EncodingKey::from_ec_der(der)),
                    });
                token.ok_or_else(|| {
                    "the private key must be unencrypted PKCS#8 that fits the algorithm: RSA of 2048 to 4096 bits, \
                     or P-256 or P-384 with the public key included"
                        .to_owned()
                })
            }
        }
    }
}

pub(super) fn generate_secret(algorithm: Algorithm) -> Result<Vec<u8>, String> {
    let size = SECRET_SIZES.iter().find(|(each, _)| *each == algorithm);
    crypto::random(size.ok_or("a secret key is for HS256, HS384 or HS512")?.1)
}

/// A private key in PKCS#8 and its public key as SubjectPublicKeyInfo, both in DER.
pub(super) fn generate_pair(algorithm: Algorithm) -> Result<(Vec<u8>, Vec<u8>), String> {
    let named = CURVES.iter().find(|(each, ..)| *each == algorithm);
    let (Some(Scheme::Ecdsa(_, curve)), Some((_, id, _))) = (crypto::scheme(algorithm), named)
    else {
        return Err("key pairs are made for ES256 and ES384. For RSA use \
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

//! Creates and verifies token signatures with `ring`, which TLS also uses. `p521` adds the one
//! curve that `ring` lacks.

use super::algorithm::Algorithm;
use p521::ecdsa::signature::{Signer, Verifier};
use p521::pkcs8::DecodePrivateKey;
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self as sig, EcdsaKeyPair, RsaKeyPair, UnparsedPublicKey};

pub(super) fn random(size: usize) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; size];
    match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(Unspecified) => Err("the operating system's random number generator failed".to_owned()),
    }
}

/// A signature algorithm in the form that the crypto libraries need.
pub(super) enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static sig::RsaParameters, &'static dyn sig::RsaEncoding),
    Ecdsa(
        &'static sig::EcdsaVerificationAlgorithm,
        &'static sig::EcdsaSigningAlgorithm,
    ),
    P521,
}

pub(super) fn scheme(algorithm: Algorithm) -> Scheme {
    use Scheme::{Ecdsa, Hmac, Rsa};
    match algorithm {
        Algorithm::HS256 => Hmac(hmac::HMAC_SHA256),
        Algorithm::HS384 => Hmac(hmac::HMAC_SHA384),
        Algorithm::HS512 => Hmac(hmac::HMAC_SHA512),
        Algorithm::RS256 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA256, &sig::RSA_PKCS1_SHA256),
        Algorithm::RS384 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA384, &sig::RSA_PKCS1_SHA384),
        Algorithm::RS512 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA512, &sig::RSA_PKCS1_SHA512),
        Algorithm::PS256 => Rsa(&sig::RSA_PSS_2048_8192_SHA256, &sig::RSA_PSS_SHA256),
        Algorithm::PS384 => Rsa(&sig::RSA_PSS_2048_8192_SHA384, &sig::RSA_PSS_SHA384),
        Algorithm::PS512 => Rsa(&sig::RSA_PSS_2048_8192_SHA512, &sig::RSA_PSS_SHA512),
        Algorithm::ES256 => Ecdsa(
            &sig::ECDSA_P256_SHA256_FIXED,
            &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
        ),
        Algorithm::ES384 => Ecdsa(
            &sig::ECDSA_P384_SHA384_FIXED,
            &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
        ),
        Algorithm::ES512 => Scheme::P521,
    }
}

/// The key material with which a signature is verified.
#[derive(Clone)]
pub(super) enum KeyMaterial {
    Secret(Vec<u8>),
    /// An RSA public key: modulus and exponent, big-endian.
    Rsa {
        n: Vec<u8>,
        e: Vec<u8>,
    },
    /// An elliptic curve public key, encoded as a SEC 1 point.
    Point(Vec<u8>),
}

pub(super) fn verify(
    algorithm: Algorithm,
    key: &KeyMaterial,
    message: &[u8],
    signature: &[u8],
) -> bool {
    match (scheme(algorithm), key) {
        (Scheme::Hmac(hash), KeyMaterial::Secret(secret)) => {
            hmac::verify(&hmac::Key::new(hash, secret), message, signature).is_ok()
        }
        (Scheme::Rsa(parameters, _), KeyMaterial::Rsa { n, e }) => {
            // DER and some issuers put a zero byte before the modulus, which ring rejects.
            let (n, e) = (n.strip_prefix(&[0]).unwrap_or(n), e.as_slice());
            sig::RsaPublicKeyComponents { n, e }
                .verify(parameters, message, signature)
                .is_ok()
        }
        (Scheme::Ecdsa(curve, _), KeyMaterial::Point(point)) => {
            UnparsedPublicKey::new(curve, point)
                .verify(message, signature)
                .is_ok()
        }
        (Scheme::P521, KeyMaterial::Point(point)) => {
            p521::ecdsa::VerifyingKey::from_sec1_bytes(point)
                .and_then(|key| {
                    key.verify(message, &p521::ecdsa::Signature::from_slice(signature)?)
                })
                .is_ok()
        }
        _ => false,
    }
}

/// Signs `message`. `key` is the HMAC secret, or a private key in PKCS#8 (or PKCS#1 for RSA).
/// Returns `None` if the key does not match the algorithm.
pub(super) fn sign(algorithm: Algorithm, key: &[u8], message: &[u8]) -> Option<Vec<u8>> {
    let random = SystemRandom::new();
    match scheme(algorithm) {
        Scheme::Hmac(hash) => Some(
            hmac::sign(&hmac::Key::new(hash, key), message)
                .as_ref()
                .to_vec(),
        ),
        Scheme::Rsa(_, padding) => {
            let pair = RsaKeyPair::from_pkcs8(key)
                .or_else(|_| RsaKeyPair::from_der(key))
                .ok()?;
            let mut signature = vec![0; pair.public().modulus_len()];
            pair.sign(padding, &random, message, &mut signature).ok()?;
            Some(signature)
        }
        Scheme::Ecdsa(_, curve) => {
            let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random).ok()?;
            Some(pair.sign(&random, message).ok()?.as_ref().to_vec())
        }
        Scheme::P521 => {
            let key = p521::ecdsa::SigningKey::from_pkcs8_der(key).ok()?;
            let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
            Some(signature.to_bytes().to_vec())
        }
    }
}

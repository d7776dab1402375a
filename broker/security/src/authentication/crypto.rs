//! Creates and verifies token signatures with `ring`, which TLS also uses. `p521` adds the one
//! curve that `ring` lacks.

use super::algorithm::JwtAlgorithm;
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
pub(super) enum JwtSignatureScheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static sig::RsaParameters, &'static dyn sig::RsaEncoding),
    Ecdsa(
        &'static sig::EcdsaVerificationAlgorithm,
        &'static sig::EcdsaSigningAlgorithm,
    ),
    P521,
}

pub(super) fn scheme(algorithm: JwtAlgorithm) -> JwtSignatureScheme {
    use JwtSignatureScheme::{Ecdsa, Hmac, Rsa};
    match algorithm {
        JwtAlgorithm::HS256 => Hmac(hmac::HMAC_SHA256),
        JwtAlgorithm::HS384 => Hmac(hmac::HMAC_SHA384),
        JwtAlgorithm::HS512 => Hmac(hmac::HMAC_SHA512),
        JwtAlgorithm::RS256 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA256, &sig::RSA_PKCS1_SHA256),
        JwtAlgorithm::RS384 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA384, &sig::RSA_PKCS1_SHA384),
        JwtAlgorithm::RS512 => Rsa(&sig::RSA_PKCS1_2048_8192_SHA512, &sig::RSA_PKCS1_SHA512),
        JwtAlgorithm::PS256 => Rsa(&sig::RSA_PSS_2048_8192_SHA256, &sig::RSA_PSS_SHA256),
        JwtAlgorithm::PS384 => Rsa(&sig::RSA_PSS_2048_8192_SHA384, &sig::RSA_PSS_SHA384),
        JwtAlgorithm::PS512 => Rsa(&sig::RSA_PSS_2048_8192_SHA512, &sig::RSA_PSS_SHA512),
        JwtAlgorithm::ES256 => Ecdsa(
            &sig::ECDSA_P256_SHA256_FIXED,
            &sig::ECDSA_P256_SHA256_FIXED_SIGNING,
        ),
        JwtAlgorithm::ES384 => Ecdsa(
            &sig::ECDSA_P384_SHA384_FIXED,
            &sig::ECDSA_P384_SHA384_FIXED_SIGNING,
        ),
        JwtAlgorithm::ES512 => JwtSignatureScheme::P521,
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
    algorithm: JwtAlgorithm,
    key: &KeyMaterial,
    message: &[u8],
    signature: &[u8],
) -> bool {
    match (scheme(algorithm), key) {
        (JwtSignatureScheme::Hmac(hash), KeyMaterial::Secret(secret)) => {
            hmac::verify(&hmac::Key::new(hash, secret), message, signature).is_ok()
        }
        (JwtSignatureScheme::Rsa(parameters, _), KeyMaterial::Rsa { n, e }) => {
            // DER and some issuers put a zero byte before the modulus, which ring rejects.
            let (n, e) = (n.strip_prefix(&[0]).unwrap_or(n), e.as_slice());
            sig::RsaPublicKeyComponents { n, e }
                .verify(parameters, message, signature)
                .is_ok()
        }
        (JwtSignatureScheme::Ecdsa(curve, _), KeyMaterial::Point(point)) => {
            UnparsedPublicKey::new(curve, point)
                .verify(message, signature)
                .is_ok()
        }
        (JwtSignatureScheme::P521, KeyMaterial::Point(point)) => {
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
pub(super) fn sign(algorithm: JwtAlgorithm, key: &[u8], message: &[u8]) -> Option<Vec<u8>> {
    let random = SystemRandom::new();
    match scheme(algorithm) {
        JwtSignatureScheme::Hmac(hash) => Some(
            hmac::sign(&hmac::Key::new(hash, key), message)
                .as_ref()
                .to_vec(),
        ),
        JwtSignatureScheme::Rsa(_, padding) => {
            let pair = RsaKeyPair::from_pkcs8(key)
                .or_else(|_| RsaKeyPair::from_der(key))
                .ok()?;
            let mut signature = vec![0; pair.public().modulus_len()];
            pair.sign(padding, &random, message, &mut signature).ok()?;
            Some(signature)
        }
        JwtSignatureScheme::Ecdsa(_, curve) => {
            let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random).ok()?;
            Some(pair.sign(&random, message).ok()?.as_ref().to_vec())
        }
        JwtSignatureScheme::P521 => {
            let key = p521::ecdsa::SigningKey::from_pkcs8_der(key).ok()?;
            let signature: p521::ecdsa::Signature = key.try_sign(message).ok()?;
            Some(signature.to_bytes().to_vec())
        }
    }
}

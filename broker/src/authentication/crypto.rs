//! `ring` as the cryptography of `jsonwebtoken`, so that TLS and tokens share one library.

use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Signer, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, EncodingKey};
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{self as sig, EcdsaKeyPair, RsaKeyPair, UnparsedPublicKey};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |algorithm, key| match algorithm.family() == key.family() {
        true => Ok(Box::new(Keyed(*algorithm, key.clone()))),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    verifier_factory: |algorithm, key| match algorithm.family() == key.family() {
        true => Ok(Box::new(Keyed(*algorithm, key.clone()))),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    // Only needed to write JWKs.
    key_utils: KeyUtils::new_unimplemented(),
};

/// To be called before `jsonwebtoken` signs or verifies. Later calls change nothing.
pub(super) fn install() {
    let _ = RING.install_default();
}

pub(super) fn random(size: usize) -> Result<Vec<u8>, String> {
    let mut bytes = vec![0; size];
    match SystemRandom::new().fill(&mut bytes) {
        Ok(()) => Ok(bytes),
        Err(Unspecified) => Err("the system gives no random numbers".to_owned()),
    }
}

/// What `ring` calls an algorithm of RFC 7518.
pub(super) enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static sig::RsaParameters, &'static dyn sig::RsaEncoding),
    Ecdsa(
        &'static sig::EcdsaVerificationAlgorithm,
        &'static sig::EcdsaSigningAlgorithm,
    ),
}

pub(super) fn scheme(algorithm: Algorithm) -> Option<Scheme> {
    use Scheme::{Ecdsa, Hmac, Rsa};
    Some(match algorithm {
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
        _ => return None,
    })
}

/// A key with an algorithm of its family.
struct Keyed<K>(Algorithm, K);

impl Verifier<Vec<u8>> for Keyed<DecodingKey> {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        use DecodingKeyKind::{RsaModulusExponent, SecretOrDer};
        let verdict = match (scheme(self.0), self.1.kind()) {
            (Some(Scheme::Hmac(hash)), SecretOrDer(secret)) => {
                hmac::verify(&hmac::Key::new(hash, secret), message, signature)
            }
            (Some(Scheme::Rsa(parameters, _)), RsaModulusExponent { n, e }) => {
                // DER and some issuers put a zero in front of the modulus, which ring refuses.
                let (n, e) = (n.strip_prefix(&[0]).unwrap_or(n), e.as_slice());
                sig::RsaPublicKeyComponents { n, e }.verify(parameters, message, signature)
            }
            (Some(Scheme::Ecdsa(curve, _)), SecretOrDer(point)) => {
                UnparsedPublicKey::new(curve, point).verify(message, signature)
            }
            _ => Err(Unspecified),
        };
        verdict.map_err(|_| Error::new())
    }
}

impl JwtVerifier for Keyed<DecodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Signer<Vec<u8>> for Keyed<EncodingKey> {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        sign(self.0, self.1.as_bytes(), message).map_err(|_| Error::new())
    }
}

impl JwtSigner for Keyed<EncodingKey> {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

/// `key` is the secret, or a private key in PKCS#8; for RSA also in PKCS#1.
fn sign(algorithm: Algorithm, key: &[u8], message: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let random = SystemRandom::new();
    match scheme(algorithm).ok_or(Unspecified)? {
        Scheme::Hmac(hash) => Ok(hmac::sign(&hmac::Key::new(hash, key), message)
            .as_ref()
            .to_vec()),
        Scheme::Rsa(_, padding) => {
            let pair = RsaKeyPair::from_pkcs8(key).or_else(|_| RsaKeyPair::from_der(key))?;
            let mut signature = vec![0; pair.public().modulus_len()];
            pair.sign(padding, &random, message, &mut signature)?;
            Ok(signature)
        }
        Scheme::Ecdsa(_, curve) => {
            let pair = EcdsaKeyPair::from_pkcs8(curve, key, &random)?;
            Ok(pair.sign(&random, message)?.as_ref().to_vec())
        }
    }
}

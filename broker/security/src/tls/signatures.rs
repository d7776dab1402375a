//! The signature algorithms that the broker verifies in a peer's certificates and handshake.
//!
//! ring supports neither P-521 nor ECDSA with SHA-512. Java accepts both, so they are added using
//! RustCrypto's curves.

use p521::ecdsa::signature::{self, hazmat::PrehashVerifier};
use ring::digest::{self, SHA256, SHA384, SHA512};
use std::sync::LazyLock;
use tokio_rustls::rustls::SignatureScheme;
use tokio_rustls::rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};

#[derive(Debug, Clone, Copy)]
enum EcdsaCurve {
    P256,
    P384,
    P521,
}

#[derive(Debug, Clone, Copy)]
enum EcdsaHash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct EcdsaVerifier(EcdsaCurve, EcdsaHash);

/// The algorithms added to ring's. TLS 1.3 uses only the first algorithm of a scheme, so P-521
/// comes first among those with SHA-512. TLS 1.2 tries all of them.
static ADDED: [(SignatureScheme, EcdsaVerifier); 5] = [
    (
        SignatureScheme::ECDSA_NISTP521_SHA512,
        EcdsaVerifier(EcdsaCurve::P521, EcdsaHash::Sha512),
    ),
    (
        SignatureScheme::ECDSA_NISTP521_SHA512,
        EcdsaVerifier(EcdsaCurve::P384, EcdsaHash::Sha512),
    ),
    (
        SignatureScheme::ECDSA_NISTP521_SHA512,
        EcdsaVerifier(EcdsaCurve::P256, EcdsaHash::Sha512),
    ),
    (
        SignatureScheme::ECDSA_NISTP384_SHA384,
        EcdsaVerifier(EcdsaCurve::P521, EcdsaHash::Sha384),
    ),
    (
        SignatureScheme::ECDSA_NISTP256_SHA256,
        EcdsaVerifier(EcdsaCurve::P521, EcdsaHash::Sha256),
    ),
];

/// All supported algorithms. rustls accepts these tables only as static slices, so they are leaked
/// once.
static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    let ring = crypto::ring::default_provider().signature_verification_algorithms;
    let mut all = ring.all.to_vec();
    let mut mapping = ring.mapping.to_vec();
    for (scheme, algorithm) in &ADDED {
        let algorithm: &dyn SignatureVerificationAlgorithm = algorithm;
        all.push(algorithm);
        match mapping.iter_mut().find(|(known, _)| known == scheme) {
            Some((_, list)) => *list = [*list, &[algorithm]].concat().leak(),
            None => mapping.push((*scheme, vec![algorithm].leak())),
        }
    }
    WebPkiSupportedAlgorithms {
        all: all.leak(),
        mapping: mapping.leak(),
    }
});

/// Returns ring's crypto provider, extended with the signature algorithms that ring lacks (P-521,
/// and ECDSA with SHA-512).
pub fn provider() -> CryptoProvider {
    CryptoProvider {
        signature_verification_algorithms: *ALGORITHMS,
        ..crypto::ring::default_provider()
    }
}

/// Returns whether the broker can verify signatures made with a key. `key_info` is the content of
/// the key's SubjectPublicKeyInfo.
pub(super) fn supports(key_info: &[u8]) -> bool {
    /// Modulus length in bytes of the smallest RSA key that ring accepts.
    const RSA_MIN: usize = 2048 / 8;
    // Two bytes of tag and length precede the algorithm identifier.
    let names =
        |id: AlgorithmIdentifier| key_info.get(2..).is_some_and(|rest| rest.starts_with(&id));
    let known = ALGORITHMS
        .all
        .iter()
        .any(|each| names(each.public_key_alg_id()));
    known && (key_info.len() > RSA_MIN || !names(alg_id::RSA_ENCRYPTION))
}

impl EcdsaVerifier {
    fn verify(&self, key: &[u8], message: &[u8], signature: &[u8]) -> signature::Result<()> {
        let hash = match self.1 {
            EcdsaHash::Sha256 => &SHA256,
            EcdsaHash::Sha384 => &SHA384,
            EcdsaHash::Sha512 => &SHA512,
        };
        let digest = digest::digest(hash, message);
        match self.0 {
            EcdsaCurve::P256 => p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(
                digest.as_ref(),
                &p256::ecdsa::Signature::from_der(signature)?,
            ),
            EcdsaCurve::P384 => p384::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(
                digest.as_ref(),
                &p384::ecdsa::Signature::from_der(signature)?,
            ),
            EcdsaCurve::P521 => p521::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(
                digest.as_ref(),
                &p521::ecdsa::Signature::from_der(signature)?,
            ),
        }
    }
}

impl SignatureVerificationAlgorithm for EcdsaVerifier {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        self.verify(key, message, signature)
            .map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            EcdsaCurve::P256 => alg_id::ECDSA_P256,
            EcdsaCurve::P384 => alg_id::ECDSA_P384,
            EcdsaCurve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            EcdsaHash::Sha256 => alg_id::ECDSA_SHA256,
            EcdsaHash::Sha384 => alg_id::ECDSA_SHA384,
            EcdsaHash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

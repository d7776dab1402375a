//! Which servers a list of trusted certificates admits. The broker's outgoing connections share
//! this module, which is not part of the stable API.

mod agent;

pub use self::agent::{ClientIdentity, agent};

use std::sync::Arc;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{
    ServerCertVerifierBuilder, VerifierBuilderError, WebPkiServerVerifier,
};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// The encoded object identifier of the extension `basicConstraints`, 2.5.29.19.
const BASIC_CONSTRAINTS: [u8; 5] = [6, 3, 0x55, 0x1d, 0x13];

/// Returns whether a certificate may issue others. As in Java, it must be marked as a CA, or have
/// version 1, which has no such mark. webpki does not check this for a trusted certificate.
#[must_use]
pub fn is_authority(certificate: &[u8]) -> bool {
    let read = || {
        let signed = members(members(certificate)?.first()?)?;
        // The version has the tag [0] and is omitted if it is 1. The extensions have the tag [3].
        if !signed.first()?.starts_with(&[0xa0]) {
            return Some(true);
        }
        let extensions = yasna::parse_ber(signed.last()?, |reader| {
            reader.read_tagged(yasna::Tag::context(3), |it| it.read_der())
        });
        let extensions = members(&extensions.ok()?)?;
        let mut extensions = extensions.iter().filter_map(|it| members(it));
        let found = extensions.find(|it| it.first().is_some_and(|id| *id == BASIC_CONSTRAINTS))?;
        let constraints = yasna::parse_ber(found.last()?, |it| it.read_bytes()).ok()?;
        yasna::parse_ber(members(&constraints)?.first()?, |it| it.read_bool()).ok()
    };
    read().unwrap_or(false)
}

/// Returns the DER-encoded members of an ASN.1 SEQUENCE.
#[must_use]
pub fn members(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    yasna::parse_ber(sequence, |reader| {
        reader.collect_sequence_of(|member| member.read_der())
    })
    .ok()
}

/// Returns a verifier for servers whose certificate chains to a CA in `trusted`, or is self-signed
/// and itself in `trusted`. With `None`, it trusts Mozilla's public CAs. Certificates that cannot be
/// parsed are ignored. `configure` may add options such as revocation lists.
///
/// # Errors
/// Fails if no certificate is usable, or `configure` has added an invalid revocation list.
pub fn verifier(
    trusted: Option<&[CertificateDer<'static>]>,
    provider: &Arc<CryptoProvider>,
    configure: impl Fn(ServerCertVerifierBuilder) -> ServerCertVerifierBuilder,
) -> Result<Arc<dyn ServerCertVerifier>, VerifierBuilderError> {
    let build = |roots: RootCertStore| {
        let provider = Arc::clone(provider);
        configure(WebPkiServerVerifier::builder_with_provider(
            roots.into(),
            provider,
        ))
        .build()
    };
    let Some(trusted) = trusted else {
        return Ok(build(
            webpki_roots::TLS_SERVER_ROOTS.iter().cloned().collect(),
        )?);
    };
    let (mut all, mut authorities) = (RootCertStore::empty(), RootCertStore::empty());
    all.add_parsable_certificates(trusted.iter().cloned());
    authorities.add_parsable_certificates(trusted.iter().filter(|it| is_authority(it)).cloned());
    let authorities = Some(authorities).filter(|it| !it.is_empty());
    Ok(Arc::new(TrustStoreServerCertVerifier {
        trusted: trusted.to_vec(),
        all: build(all)?,
        authorities: authorities.map(build).transpose()?,
    }))
}

#[derive(Debug)]
struct TrustStoreServerCertVerifier {
    trusted: Vec<CertificateDer<'static>>,
    /// Accepts each trusted certificate as an issuer, so it verifies only those certificates.
    all: Arc<WebPkiServerVerifier>,
    /// Verifies chains against the trusted certificates that are CAs, if there are any.
    authorities: Option<Arc<WebPkiServerVerifier>>,
}

impl ServerCertVerifier for TrustStoreServerCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verifier = match self.trusted.contains(certificate) {
            true => Some(&self.all),
            false => self.authorities.as_ref(),
        };
        verifier
            .ok_or(CertificateError::UnknownIssuer)?
            .verify_server_cert(certificate, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.all
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.all
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.all.supported_verify_schemes()
    }
}

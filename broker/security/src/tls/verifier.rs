//! Verifies client certificates against the trust file.

use super::validity::{CertificateValidityPeriod, members};
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

/// The encoded object identifier of the extension `basicConstraints`, 2.5.29.19.
const BASIC_CONSTRAINTS: [u8; 5] = [6, 3, 0x55, 0x1d, 0x13];

/// Returns whether a certificate may issue others. As in Java, it must be marked as a CA, or have
/// version 1, which has no such mark. webpki does not check this for a trusted certificate.
pub(super) fn is_authority(certificate: &[u8]) -> bool {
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

/// Accepts a client certificate that chains to a CA in the trust file or, as in Java, that is
/// itself in the trust file.
///
/// webpki rejects the second kind if it is marked as a CA, which `openssl req -x509` does by
/// default. Accepting it grants nothing new, because a CA can issue a certificate for any role.
#[derive(Debug)]
pub(super) struct TrustStoreClientCertVerifier {
    pub(super) trusted: Vec<CertificateDer<'static>>,
    /// Verifies handshake signatures, and names all trusted certificates to clients.
    pub(super) webpki: Arc<dyn ClientCertVerifier>,
    /// Verifies chains against the trusted certificates that are CAs, if there are any.
    pub(super) authorities: Option<Arc<dyn ClientCertVerifier>>,
}

impl ClientCertVerifier for TrustStoreClientCertVerifier {
    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let is_valid = || {
            CertificateValidityPeriod::of(certificate)
                .is_some_and(|period| period.contains(now.as_secs()))
        };
        if self.trusted.contains(certificate) && is_valid() {
            return Ok(ClientCertVerified::assertion());
        }
        let authorities = self.authorities.as_ref();
        authorities
            .ok_or(CertificateError::UnknownIssuer)?
            .verify_client_cert(certificate, intermediates, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.webpki.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

//! Verifies client certificates against the trust file.

use super::validity::CertificateValidityPeriod;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
};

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

//! Verifies client certificates against the trust file.

use super::validity::CertificateValidityPeriod;
use std::sync::Arc;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// Accepts a client certificate that chains to the trust file or, as in Java, that is itself in the
/// trust file.
///
/// webpki rejects the second kind if it is marked as a CA, which `openssl req -x509` does by
/// default. Accepting it grants nothing new, because the owner of a key in the trust file can issue
/// a certificate for any role.
#[derive(Debug)]
pub(super) struct TrustStoreClientCertVerifier {
    pub(super) trusted: Vec<CertificateDer<'static>>,
    pub(super) webpki: Arc<dyn ClientCertVerifier>,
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
        self.webpki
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

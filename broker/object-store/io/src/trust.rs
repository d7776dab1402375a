//! Which certificates a connection to an object store trusts.
//!
//! The `object_store` crate takes no verifier of ours, and its own accepts every trusted
//! certificate as an issuer. So a certificate that is not a CA is trusted only for the hosts that it
//! names itself, where issuing others gains its holder nothing.

use object_store::{Certificate, ClientConfigKey, ClientOptions};
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::ParsedCertificate;
use vela_client::trust::is_authority;

/// Returns the options for connections to `host`. They trust `own`, the system's certificates, which
/// a minimal image lacks, and Mozilla's.
pub(crate) fn for_host(
    options: &ClientOptions,
    own: &[CertificateDer<'static>],
    host: &str,
) -> object_store::Result<ClientOptions> {
    let mut system = Vec::new();
    if !crate::transport::is_on(options, ClientConfigKey::NoSystemCertificates) {
        system = rustls_native_certs::load_native_certs().certs;
    }
    let usable = (own.iter().chain(&system))
        .filter(|it| is_usable(it) && (is_authority(it) || names(it, host)));
    let mut options = options.clone().with_no_system_certificates(true);
    for root in usable.chain(webpki_root_certs::TLS_SERVER_ROOT_CERTS) {
        options = options.with_root_certificate(Certificate::from_der(root)?);
    }
    Ok(options)
}

/// Whether rustls can use the certificate as a trust anchor.
pub(crate) fn is_usable(certificate: &CertificateDer<'_>) -> bool {
    RootCertStore::empty().add(certificate.clone()).is_ok()
}

fn names(certificate: &CertificateDer<'_>, host: &str) -> bool {
    let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
    let parsed = ParsedCertificate::try_from(certificate).ok();
    (parsed.zip(name)).is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
}

//! The parts of a TLS client's set-up that etcd and PostgreSQL share. Each caller decides which authorities it trusts.

use std::path::Path;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::{Error, PemObject};

/// The certificate authorities of the operating system. Unreadable certificates are logged and skipped.
pub fn system_roots() -> Vec<CertificateDer<'static>> {
    let system = rustls_native_certs::load_native_certs();
    for error in system.errors {
        tracing::debug!("a certificate of the system cannot be read: {error}");
    }
    system.certs
}

/// All sections of type `T` in a PEM file, which may be none.
///
/// # Errors
/// The file cannot be read, or is not valid PEM.
pub fn read_pem<T: PemObject>(path: impl AsRef<Path>) -> Result<Vec<T>, Error> {
    T::pem_file_iter(path)?.collect()
}

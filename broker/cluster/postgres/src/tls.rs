//! Implements libpq's `sslmode` with rustls. Files are read for each connection, so a renewed
//! certificate needs no restart.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::crypto::{self, CryptoProvider};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
};
use vela_net::tls::{read_pem, system_roots};

use crate::PostgresConnectOptions;

/// Returns the TLS mode to try first for a TCP connection, and the fallback mode if the server
/// rejects the first.
pub(crate) fn modes(location: &PostgresConnectOptions) -> (SslMode, Option<SslMode>) {
    match location.get("sslmode").unwrap_or("prefer") {
        "disable" => (SslMode::Disable, None),
        "allow" => (SslMode::Disable, Some(SslMode::Require)),
        "prefer" => (SslMode::Prefer, Some(SslMode::Disable)),
        _ => (SslMode::Require, None),
    }
}

pub(crate) fn connector(location: &PostgresConnectOptions) -> Result<MakeRustlsConnect, String> {
    let is_used = modes(location) != (SslMode::Disable, None);
    let provider = Arc::new(crypto::ring::default_provider());
    let roots = if is_used { roots(location)? } else { None };
    let verifier = SslModeCertVerifier {
        chains: roots
            .as_ref()
            .map(|it| chains(location, it, &provider))
            .transpose()?,
        roots: roots.unwrap_or_default(),
        checks_name: location.get("sslmode") == Some("verify-full"),
        provider: Arc::clone(&provider),
    };
    let builder = ClientConfig::builder_with_provider(provider);
    let builder = match location.get("ssl_min_protocol_version") {
        Some("TLSv1.3") => builder.with_protocol_versions(&[&rustls::version::TLS13]),
        _ => builder.with_safe_default_protocol_versions(),
    };
    let builder = builder.map_err(|error| error.to_string())?.dangerous();
    let builder = builder.with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match location
        .file("sslcert", ".postgresql/postgresql.crt")
        .filter(|_| is_used)
    {
        None => builder.with_no_client_auth(),
        Some(certificate) => {
            let path = location
                .file("sslkey", ".postgresql/postgresql.key")
                .ok_or("sslcert needs sslkey")?;
            let key = PrivateKeyDer::from_pem_file(&path)
                .map_err(|error| fault("sslkey", &path, error))?;
            let config = builder.with_client_auth_cert(read("sslcert", &certificate)?, key);
            config.map_err(|error| fault("sslkey", &path, error))?
        }
    };
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    config.enable_sni = location.get("sslsni") != Some("0");
    Ok(MakeRustlsConnect::new(config))
}

fn fault(name: &str, path: &Path, error: impl Display) -> String {
    format!("{name} {} cannot be used: {error}", path.display())
}

/// Reads the items of a PEM file. Fails if the file contains no item of type `T`.
fn read<T: PemObject>(name: &str, path: &Path) -> Result<Vec<T>, String> {
    match read_pem(path) {
        Ok(all) if all.is_empty() => Err(fault(name, path, "it has no PEM section of that kind")),
        outcome => outcome.map_err(|error| fault(name, path, error)),
    }
}

/// Returns the trusted root certificates. If there are any, the server's certificate is verified in
/// every `sslmode`.
fn roots(
    location: &PostgresConnectOptions,
) -> Result<Option<Vec<CertificateDer<'static>>>, String> {
    match location.file("sslrootcert", ".postgresql/root.crt") {
        Some(path) if path == Path::new("system") => Ok(Some(system_roots())),
        Some(path) => read("sslrootcert", &path).map(Some),
        None if location
            .get("sslmode")
            .is_some_and(|it| it.starts_with("verify")) =>
        {
            Err("this sslmode needs sslrootcert: a file of CA certificates, or `system`".into())
        }
        None => Ok(None),
    }
}

fn chains(
    location: &PostgresConnectOptions,
    roots: &[CertificateDer<'static>],
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let revoked = location
        .file("sslcrl", ".postgresql/root.crl")
        .map(|path| read("sslcrl", &path));
    let revoked: Vec<CertificateRevocationListDer<'static>> =
        revoked.transpose()?.unwrap_or_default();
    vela_client::trust::verifier(Some(roots), provider, |it| {
        it.with_crls(revoked.clone())
            .enforce_revocation_expiration()
    })
    .map_err(|error| format!("sslrootcert or sslcrl cannot be used: {error}"))
}

#[derive(Debug)]
struct SslModeCertVerifier {
    /// The certificate chain verifier, or `None` to accept any certificate.
    chains: Option<Arc<dyn ServerCertVerifier>>,
    roots: Vec<CertificateDer<'static>>,
    checks_name: bool,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for SslModeCertVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        use CertificateError::{NotValidForName, NotValidForNameContext, Other};
        match self
            .chains
            .as_ref()
            .map(|it| it.verify_server_cert(own, others, name, ocsp, now))
        {
            // rustls checks the host name last, so a name error means that the chain is valid.
            None
            | Some(Err(Error::InvalidCertificate(
                NotValidForName | NotValidForNameContext { .. },
            ))) => {}
            // Accept a self-signed certificate that is itself a trusted root. `openssl req -x509`
            // creates a CA certificate, which rustls rejects for servers after it has checked the
            // validity dates.
            Some(Err(Error::InvalidCertificate(Other(_))))
                if self.roots.iter().any(|it| it == own) => {}
            Some(outcome) => return outcome,
        }
        if self.checks_name {
            verify_server_name(&own.try_into()?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(
            message,
            own,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(
            message,
            own,
            signed,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

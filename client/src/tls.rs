//! TLS for `pulsar+ssl://` URLs, implemented with rustls and ring.

use crate::{Error, Result, trust};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error as RustlsError, RootCertStore,
    SignatureScheme,
};

/// The client's TLS settings: trusted certificates, client certificate and verification options.
#[derive(Debug, Clone)]
pub struct TlsOptions {
    roots: TlsTrustRootSource,
    client: Option<(PathBuf, PathBuf)>,
    verify_hostname: bool,
    allow_insecure: bool,
}

#[derive(Debug, Clone)]
enum TlsTrustRootSource {
    Public,
    File(PathBuf),
    Pem(Vec<u8>),
}

impl Default for TlsOptions {
    /// Trusts Mozilla's public certificate authorities and verifies host names.
    fn default() -> Self {
        Self {
            roots: TlsTrustRootSource::Public,
            client: None,
            verify_hostname: true,
            allow_insecure: false,
        }
    }
}

impl TlsOptions {
    /// Returns the default options.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts the certificates in the given PEM file instead of the public authorities
    /// (`tlsTrustCertsFilePath`). A certificate that is not a CA admits only its own holder.
    #[must_use]
    pub fn trust_certs_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.roots = TlsTrustRootSource::File(path.into());
        self
    }

    /// Trusts the certificates in the given PEM data instead of the public authorities.
    #[must_use]
    pub fn trust_certs_pem(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.roots = TlsTrustRootSource::Pem(pem.into());
        self
    }

    /// Sets the client certificate (a PEM file, followed by its chain) and its private key.
    #[must_use]
    pub fn client_certificate(
        mut self,
        certificates: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.client = Some((certificates.into(), key.into()));
        self
    }

    /// Sets whether the broker's certificate must match the host name in its URL
    /// (`tlsHostnameVerificationEnable`). Default: true.
    #[must_use]
    pub fn verify_hostname(mut self, verify: bool) -> Self {
        self.verify_hostname = verify;
        self
    }

    /// Sets whether any server certificate is accepted (`tlsAllowInsecureConnection`). The
    /// connection is then encrypted but not authenticated. For tests only.
    #[must_use]
    pub fn allow_insecure(mut self, allow: bool) -> Self {
        self.allow_insecure = allow;
        self
    }

    /// Reads the configured files and builds a connector.
    ///
    /// # Errors
    /// [`Error::Tls`] if a file cannot be read, or its content is invalid.
    pub fn connector(&self) -> Result<Connector> {
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(fault)?;
        let strict = match self.allow_insecure {
            true => None,
            false => Some(
                trust::verifier(self.trusted()?.as_deref(), &provider, |it| it).map_err(fault)?,
            ),
        };
        let verifier: Arc<dyn ServerCertVerifier> = match strict {
            Some(verifier) if self.verify_hostname => verifier,
            inner => Arc::new(LenientCertVerifier { inner, provider }),
        };
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let config = match &self.client {
            None => builder.with_no_client_auth(),
            Some((certificates, key)) => {
                let chain = read_certificates(certificates)?;
                let key = read_pem(key)
                    .and_then(|pem| PrivateKeyDer::from_pem_slice(&pem))
                    .map_err(|error| {
                        Error::Tls(format!("the key in {}: {error}", key.display()))
                    })?;
                builder.with_client_auth_cert(chain, key).map_err(fault)?
            }
        };
        Ok(Connector(TlsConnector::from(Arc::new(config))))
    }

    /// Returns the trusted certificates, or `None` for the public authorities.
    fn trusted(&self) -> Result<Option<Vec<CertificateDer<'static>>>> {
        let certificates = match &self.roots {
            TlsTrustRootSource::Public => return Ok(None),
            TlsTrustRootSource::File(path) => read_certificates(path)?,
            TlsTrustRootSource::Pem(pem) => CertificateDer::pem_slice_iter(pem)
                .collect::<std::result::Result<_, _>>()
                .map_err(|error| Error::Tls(format!("the trusted certificates: {error}")))?,
        };
        let mut store = RootCertStore::empty();
        for certificate in &certificates {
            store.add(certificate.clone()).map_err(fault)?;
        }
        if store.is_empty() {
            return Err(Error::Tls(
                "there is no certificate to trust in what was given".to_owned(),
            ));
        }
        Ok(Some(certificates))
    }
}

/// Reads a PEM file, converting it to UTF-8 if possible. Comments between its sections may be in
/// any encoding.
fn read_pem(path: &Path) -> std::result::Result<Vec<u8>, pem::Error> {
    let bytes = std::fs::read(path).map_err(pem::Error::Io)?;
    Ok(vela_input::text(bytes.clone()).map_or(bytes, String::into_bytes))
}

pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    read_pem(path)
        .and_then(|pem| CertificateDer::pem_slice_iter(&pem).collect())
        .map_err(|error| Error::Tls(format!("the certificates in {}: {error}", path.display())))
}

fn fault(error: impl fmt::Display) -> Error {
    Error::Tls(error.to_string())
}

/// Reads the TLS files for each connection, because certificates are renewed while a client runs.
pub(crate) struct RenewingConnector {
    options: TlsOptions,
    last_valid: Mutex<Connector>,
}

impl RenewingConnector {
    pub(crate) fn new(options: TlsOptions) -> Result<Self> {
        Ok(Self {
            last_valid: Mutex::new(options.connector()?),
            options,
        })
    }

    /// Returns a connector for the current files. While they are missing or invalid, as they may be
    /// during a renewal, returns the last valid one.
    pub(crate) fn current(&self) -> Connector {
        let renewed = self.options.connector();
        let mut last_valid = (self.last_valid.lock()).unwrap_or_else(PoisonError::into_inner);
        match renewed {
            Ok(connector) => *last_valid = connector,
            Err(error) => tracing::warn!(%error, "the previous TLS files stay in use"),
        }
        last_valid.clone()
    }
}

/// Establishes TLS sessions with brokers.
#[derive(Clone)]
pub struct Connector(TlsConnector);

impl Connector {
    /// The configuration of rustls, for callers that do their own IO.
    #[must_use]
    pub fn config(&self) -> Arc<ClientConfig> {
        Arc::clone(self.0.config())
    }

    /// Performs the TLS handshake over `stream` with the broker `host`, a host name or IP address.
    ///
    /// # Errors
    /// [`Error::Tls`] if `host` is invalid, or the handshake fails.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        host: &str,
    ) -> Result<TlsStream<S>> {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let name = ServerName::try_from(bare.to_owned())
            .map_err(|_| Error::Tls(format!("{host} is neither a host name nor an IP address")))?;
        let session = self.0.connect(name, stream).await;
        session.map_err(|error| Error::Tls(format!("no TLS session with {host}: {error}")))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

/// A certificate verifier that ignores host name mismatches, or accepts any certificate if `inner`
/// is `None`. Handshake signatures are always checked.
#[derive(Debug)]
struct LenientCertVerifier {
    inner: Option<Arc<dyn ServerCertVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for LenientCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, RustlsError> {
        let Some(inner) = &self.inner else {
            return Ok(ServerCertVerified::assertion());
        };
        // The name is verified after the chain, so a name error implies that everything else is
        // valid.
        match inner.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            Err(RustlsError::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            other => other,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        tokio_rustls::rustls::crypto::verify_tls12_signature(
            message,
            certificate,
            signature,
            algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, RustlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        tokio_rustls::rustls::crypto::verify_tls13_signature(
            message,
            certificate,
            signature,
            algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;
    use tokio_rustls::rustls::server::WebPkiClientVerifier;

    struct Authority {
        issuer: Issuer<'static, KeyPair>,
        pem: String,
    }

    fn authority() -> Authority {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Authority { issuer, pem }
    }

    impl Authority {
        /// Issues a certificate for `name`, and returns it and its key in PEM.
        fn issue(&self, name: &str) -> (String, String) {
            let key = KeyPair::generate().unwrap();
            let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
            let certificate = params.signed_by(&key, &self.issuer).unwrap();
            (certificate.pem(), key.serialize_pem())
        }
    }

    fn server(authority: &Authority, name: &str, asks_client: bool) -> TlsAcceptor {
        let (certificate, key) = authority.issue(name);
        let chain = CertificateDer::pem_slice_iter(certificate.as_bytes())
            .collect::<Result<_, _>>()
            .unwrap();
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap();
        let provider = Arc::new(ring::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap();
        let builder = if asks_client {
            let mut roots = RootCertStore::empty();
            let trusted = CertificateDer::from_pem_slice(authority.pem.as_bytes());
            roots.add(trusted.unwrap()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .build()
                .unwrap();
            builder.with_client_cert_verifier(verifier)
        } else {
            builder.with_no_client_auth()
        };
        TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()))
    }

    #[test]
    fn a_trusted_certificate_that_is_no_ca_admits_only_its_holder() {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["own".to_owned()]).unwrap();
        let own = params.self_signed(&key).unwrap();
        let der = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.der().clone()], der);
        let holder = TlsAcceptor::from(Arc::new(config.unwrap()));
        let (issuer, pem) = (Issuer::new(params, key), own.pem());
        let (forger, real) = (Authority { issuer, pem }, authority());
        let both = TlsOptions::new().trust_certs_pem(format!("{}{}", forger.pem, real.pem));
        talks(&server(&real, "other", false), &both, "other").unwrap();
        for options in [both, TlsOptions::new().trust_certs_pem(own.pem())] {
            talks(&holder, &options, "own").unwrap();
            talks(&holder, &options, "other").unwrap_err();
            talks(&server(&forger, "other", false), &options, "other").unwrap_err();
        }
    }

    /// Connects to a TLS server with `options`, and checks that four bytes are echoed.
    fn talks(acceptor: &TlsAcceptor, options: &TlsOptions, host: &str) -> Result<()> {
        talks_through(acceptor, &options.connector()?, host)
    }

    fn talks_through(acceptor: &TlsAcceptor, connector: &Connector, host: &str) -> Result<()> {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(async {
                let (ours, theirs) = duplex(64 << 10);
                let serve = async {
                    let mut stream = acceptor.accept(theirs).await?;
                    let mut four = [0; 4];
                    stream.read_exact(&mut four).await?;
                    stream.write_all(&four).await?;
                    stream.shutdown().await
                };
                let talk = async {
                    let mut stream = connector.connect(ours, host).await?;
                    stream.write_all(b"ping").await.map_err(fault)?;
                    let mut four = [0; 4];
                    stream.read_exact(&mut four).await.map_err(fault)?;
                    assert_eq!(&four, b"ping");
                    Ok(())
                };
                let (_, talked) = tokio::join!(serve, talk);
                talked
            })
    }

    #[test]
    fn a_broker_is_known_by_its_authority_and_its_name() {
        let authority = authority();
        let acceptor = server(&authority, "broker.test", false);
        let trusting = TlsOptions::new().trust_certs_pem(authority.pem.as_str());
        talks(&acceptor, &trusting, "broker.test").unwrap();
        talks(&acceptor, &trusting, "127.0.0.1").unwrap_err();
        talks(&acceptor, &trusting, "other.test").unwrap_err();
        talks(
            &acceptor,
            &trusting.clone().verify_hostname(false),
            "other.test",
        )
        .unwrap();
        let strange = TlsOptions::new().trust_certs_pem(super::tests::authority().pem);
        talks(&acceptor, &strange, "broker.test").unwrap_err();
        talks(
            &acceptor,
            &strange.clone().verify_hostname(false),
            "broker.test",
        )
        .unwrap_err();
        talks(&acceptor, &TlsOptions::new(), "broker.test").unwrap_err();
        talks(&acceptor, &strange.allow_insecure(true), "whoever").unwrap();
    }

    #[test]
    fn renewed_files_are_used_and_invalid_ones_are_not() {
        let (old, new) = (authority(), authority());
        let acceptor = server(&new, "broker.test", false);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("trust.pem");
        std::fs::write(&path, &old.pem).unwrap();
        let tls = RenewingConnector::new(TlsOptions::new().trust_certs_file(&path)).unwrap();
        talks_through(&acceptor, &tls.current(), "broker.test").unwrap_err();
        for content in [new.pem.as_str(), ""] {
            std::fs::write(&path, content).unwrap();
            talks_through(&acceptor, &tls.current(), "broker.test").unwrap();
        }
    }

    #[test]
    fn a_client_shows_its_certificate() {
        let authority = authority();
        let acceptor = server(&authority, "broker.test", true);
        let trusting = TlsOptions::new().trust_certs_pem(authority.pem.as_str());
        talks(&acceptor, &trusting, "broker.test").unwrap_err();
        let directory = tempfile::tempdir().unwrap();
        let (certificate, key) = authority.issue("client.test");
        let (certificates, key_file) = (
            directory.path().join("client.pem"),
            directory.path().join("client.key"),
        );
        // Save the certificate as a Windows editor might: UTF-16 with a byte order mark and CR LF.
        let certificate = format!("\u{feff}{}", certificate.replace('\n', "\r\n"));
        let saved: Vec<u8> = certificate
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        std::fs::write(&certificates, saved).unwrap();
        std::fs::write(&key_file, key).unwrap();
        let showing = trusting.client_certificate(&certificates, &key_file);
        talks(&acceptor, &showing, "broker.test").unwrap();
        let missing = showing.client_certificate(directory.path().join("none"), key_file);
        assert!(
            missing
                .connector()
                .unwrap_err()
                .to_string()
                .contains("none")
        );
    }

    #[test]
    fn nothing_to_trust_is_refused_when_built() {
        TlsOptions::new()
            .trust_certs_pem("no certificate")
            .connector()
            .unwrap_err();
        TlsOptions::new()
            .trust_certs_file("/no/such/file")
            .connector()
            .unwrap_err();
    }
}

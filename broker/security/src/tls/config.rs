//! Builds the rustls server configurations from the settings and PEM files.

use super::validity::CertificateValidityPeriod;
use super::verifier::TrustStoreClientCertVerifier;
use super::{pem, signatures};
use std::fmt::Display;
use std::sync::Arc;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::{TLS12, TLS13};
use tokio_rustls::rustls::{Error, RootCertStore, ServerConfig, SupportedCipherSuite};
use vela_client::trust::is_authority;
use vela_config::Settings;

/// The contents of a PEM file, with its setting name and path for error messages.
#[derive(PartialEq, Eq)]
struct PemFile {
    origin: String,
    bytes: Vec<u8>,
}

impl PemFile {
    fn read(setting: &str, path: Option<&String>) -> Result<Option<Self>, String> {
        let Some(path) = path else {
            return Ok(None);
        };
        let origin = format!("{setting} {path}");
        let bytes = pem::read(path).map_err(|fault| format!("{origin}: {fault}"))?;
        Ok(Some(Self { origin, bytes }))
    }

    fn fault(&self, fault: impl Display) -> String {
        format!("{}: {fault}", self.origin)
    }
}

/// The certificate chain, key and trust files, read together.
#[derive(PartialEq, Eq)]
pub(super) struct TlsPemFiles {
    chain: PemFile,
    key: PemFile,
    trusted: Option<PemFile>,
}

impl TlsPemFiles {
    pub(super) fn read(settings: &Settings) -> Result<Self, String> {
        let required = |setting, path: &Option<String>| {
            PemFile::read(setting, path.as_ref())?.ok_or_else(|| {
                format!("a TLS port is set but {setting} is not; name a PEM file (key stores are not read)")
            })
        };
        Ok(Self {
            chain: required(
                "tlsCertificateFilePath",
                &settings.tls_certificate_file_path,
            )?,
            key: required("tlsKeyFilePath", &settings.tls_key_file_path)?,
            trusted: PemFile::read(
                "tlsTrustCertsFilePath",
                settings.tls_trust_certs_file_path.as_ref(),
            )?,
        })
    }

    fn identity(&self) -> Result<CertifiedKey, String> {
        let Self { chain, key, .. } = self;
        let certificates = pem::certificates(&chain.bytes).map_err(|fault| chain.fault(fault))?;
        let der = pem::private_key(&key.bytes).map_err(|fault| key.fault(fault))?;
        let signer = ring::sign::any_supported_type(&der).map_err(|_| {
            key.fault("the key is not a supported type: RSA with 2048 to 4096 bits, ECDSA P-256, ECDSA P-384 or Ed25519")
        })?;
        let identity = CertifiedKey::new(certificates, signer);
        match identity.keys_match() {
            Ok(()) => Ok(identity),
            Err(Error::InconsistentKeys(_)) => Err(key.fault(format!(
                "it is not the key of the first certificate in {}",
                chain.origin
            ))),
            Err(error) => Err(chain.fault(format!(
                "the first certificate is not valid X.509 version 3 ({error})"
            ))),
        }
    }

    /// Builds the client certificate verifier. Without a trust file, no client certificate is
    /// requested. Falling back to the system's CAs, as Pulsar does, would give a role to every
    /// customer of a public CA.
    fn verifier(&self, required: bool) -> Result<Arc<dyn ClientCertVerifier>, String> {
        let Some(file) = &self.trusted else {
            return match required {
                true => Err(
                    "tlsRequireTrustedClientCertOnConnect needs tlsTrustCertsFilePath".to_owned(),
                ),
                false => Ok(WebPkiClientVerifier::no_client_auth()),
            };
        };
        let mut roots = RootCertStore::empty();
        let trusted = pem::certificates(&file.bytes).map_err(|fault| file.fault(fault))?;
        for certificate in &trusted {
            roots
                .add(certificate.clone())
                .map_err(|fault| file.fault(fault))?;
        }
        for (number, root) in (1..).zip(&roots.roots) {
            if !signatures::supports(&root.subject_public_key_info) {
                tracing::warn!(
                    "{}: clients of certificate {number} are refused, because its key is not a \
                     supported type: RSA with 2048 to 8192 bits, ECDSA P-256, P-384, P-521 or Ed25519",
                    file.origin
                );
            }
        }
        let mut authorities = RootCertStore::empty();
        for (number, (certificate, root)) in (1..).zip(trusted.iter().zip(&roots.roots)) {
            match is_authority(certificate) {
                true => authorities.roots.push(root.clone()),
                false => tracing::info!(
                    "{}: certificate {number} is not marked as a CA, so it admits only its own holder",
                    file.origin
                ),
            }
        }
        let build = |roots: RootCertStore| {
            let provider = Arc::new(signatures::provider());
            let mut builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            if !required {
                builder = builder.allow_unauthenticated();
            }
            builder.build().map_err(|fault| file.fault(fault))
        };
        let authorities = Some(authorities).filter(|it| !it.is_empty());
        Ok(Arc::new(TrustStoreClientCertVerifier {
            trusted,
            webpki: build(roots)?,
            authorities: authorities.map(build).transpose()?,
        }))
    }
}

pub(super) struct TlsServerConfigs {
    pub(super) binary: Arc<ServerConfig>,
    pub(super) web: Arc<ServerConfig>,
    /// The validity period of each certificate in the broker's chain, or `None` where it cannot be
    /// parsed.
    pub(super) validity: Vec<Option<CertificateValidityPeriod>>,
}

/// The name and value of a setting that lists TLS versions or cipher suites, or `None` if the
/// setting is empty.
type TlsVersionsOrCiphersSetting<'a> = Option<(&'static str, &'a str)>;

impl TlsServerConfigs {
    pub(super) fn build(settings: &Settings, files: &TlsPemFiles) -> Result<Self, String> {
        let identity = files.identity()?;
        let validity = identity
            .cert
            .iter()
            .map(|der| CertificateValidityPeriod::of(der))
            .collect();
        let identity = Arc::new(SingleCertAndKey::from(identity));
        let verifier = files.verifier(settings.tls_require_trusted_client_cert_on_connect)?;
        let build = |protocols: TlsVersionsOrCiphersSetting<'_>,
                     ciphers: TlsVersionsOrCiphersSetting<'_>| {
            let versions = [
                ("TLSv1.3".to_owned(), &TLS13),
                ("TLSv1.2".to_owned(), &TLS12),
            ];
            let provider = CryptoProvider {
                cipher_suites: select(ciphers, &cipher_suites())?,
                ..ring::default_provider()
            };
            let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
                .with_protocol_versions(&select(protocols, &versions)?)
                .map_err(|_| {
                    let [ciphers, protocols] =
                        [ciphers, protocols].map(|list| list.unwrap_or_default().0);
                    format!("{ciphers} has no cipher suite for a version in {protocols}")
                })?
                .with_client_cert_verifier(Arc::clone(&verifier))
                .with_cert_resolver(identity.clone());
            // Disable session resumption: a resumed session would keep a client certificate's role
            // after the certificate has expired.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
            Ok::<_, String>(Arc::new(config))
        };
        let protocols = Some("tlsProtocols").zip(settings.tls_protocols.as_deref());
        let ciphers = Some("tlsCiphers").zip(settings.tls_ciphers.as_deref());
        let web_protocols =
            Some("webServiceTlsProtocols").zip(settings.web_service_tls_protocols.as_deref());
        let web_ciphers =
            Some("webServiceTlsCiphers").zip(settings.web_service_tls_ciphers.as_deref());
        Ok(Self {
            binary: build(protocols, ciphers)?,
            web: build(web_protocols.or(protocols), web_ciphers.or(ciphers))?,
            validity,
        })
    }
}

/// Returns the supported cipher suites with their IANA names, which Java also uses.
fn cipher_suites() -> Vec<(String, SupportedCipherSuite)> {
    let suites = ring::ALL_CIPHER_SUITES.iter();
    suites
        .filter_map(|suite| Some((suite.suite().as_str()?.replace("TLS13_", "TLS_"), *suite)))
        .collect()
}

/// Returns the supported items that `list` allows. Lists written for Java may name unsupported
/// items, which is harmless as long as one supported item remains.
fn select<T: Copy>(
    list: TlsVersionsOrCiphersSetting<'_>,
    supported: &[(String, T)],
) -> Result<Vec<T>, String> {
    let allows = |name: &str| {
        list.is_none_or(|(_, names)| {
            names
                .split(',')
                .any(|each| each.trim().eq_ignore_ascii_case(name))
        })
    };
    let allowed = supported.iter().filter(|(name, _)| allows(name));
    let allowed: Vec<T> = allowed.map(|(_, item)| *item).collect();
    match list {
        Some((setting, names)) if allowed.is_empty() => {
            let known: Vec<&str> = supported.iter().map(|(name, _)| name.as_str()).collect();
            Err(format!(
                "{setting} is {names:?}, which names none of {}",
                known.join(", ")
            ))
        }
        _ => Ok(allowed),
    }
}

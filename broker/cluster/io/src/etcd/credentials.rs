//! TLS certificates and the password for mutual authentication with etcd. The files are read for
//! each connection, so a renewed certificate or password needs no restart.

use super::messages::AuthenticateRequest;
use std::sync::Arc;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use vela_config::{Password, Settings};
use vela_net::tls::{read_pem, system_roots};

#[derive(Debug)]
pub(super) struct EtcdCredentials {
    authorities: Option<String>,
    /// The paths of the client certificate and its private key.
    identity: Option<(String, String)>,
    user: Option<String>,
    password: Password,
}

impl EtcdCredentials {
    pub(super) fn of(settings: &Settings) -> Self {
        let certificate = settings.etcd_certificate_file_path.clone();
        Self {
            authorities: settings.etcd_trust_certs_file_path.clone(),
            identity: certificate.zip(settings.etcd_key_file_path.clone()),
            user: settings.etcd_user.clone(),
            password: settings.etcd_password.clone(),
        }
    }

    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    /// Returns the request for an auth token, or `None` if no etcd user is configured.
    pub(super) fn login(&self) -> Result<Option<AuthenticateRequest>, String> {
        let Some(name) = self.user.clone() else {
            return Ok(None);
        };
        let password = self.password.read();
        let password = password.map_err(|error| format!("etcdPassword: {error}"))?;
        Ok(Some(AuthenticateRequest { name, password }))
    }

    pub(super) fn tls(&self) -> Result<TlsConnector, String> {
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier = vela_client::trust::verifier(Some(&self.roots()?), &provider, |it| it)
            .map_err(|error| format!("TLS for etcd: {error}"))?;
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| format!("TLS for etcd: {error}"))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let mut config = match &self.identity {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates("etcdCertificateFilePath", certificate)?;
                let fault = |error: &dyn std::error::Error| {
                    format!("etcdKeyFilePath {key} has no key for the certificate: {error}")
                };
                let key = PrivateKeyDer::from_pem_file(key).map_err(|error| fault(&error))?;
                let config = builder.with_client_auth_cert(chain, key);
                config.map_err(|error| fault(&error))?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config).into())
    }

    fn roots(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let Some(path) = &self.authorities else {
            let roots = system_roots();
            if roots.is_empty() {
                return Err(
                    "the system has no trusted CA certificates: set etcdTrustCertsFilePath"
                        .to_owned(),
                );
            }
            return Ok(roots);
        };
        let roots = certificates("etcdTrustCertsFilePath", path)?;
        for certificate in &roots {
            let added = RootCertStore::empty().add(certificate.clone());
            added.map_err(|error| format!("etcdTrustCertsFilePath {path}: {error}"))?;
        }
        Ok(roots)
    }
}

/// Reads the certificates of a PEM file. Fails if the file contains no certificate.
fn certificates(setting: &str, path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match read_pem(path) {
        Ok(all) if all.is_empty() => Err(format!("{setting} {path} has no PEM certificate")),
        Ok(all) => Ok(all),
        Err(error) => Err(format!("{setting} {path} cannot be read: {error}")),
    }
}

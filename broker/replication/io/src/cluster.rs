//! The client for a remote cluster, configured from its cluster record: addresses, TLS and
//! credentials.

use crate::fields::{JsonObjectFields, flag, small_file, text};
use crate::login::RemoteAuthMethod;
use crate::rest::AdminConnectionPool;
use crate::service::{RemoteServiceUrls, WEB};
use serde_json::{Map, Value};
use vela_client::TlsOptions;
use vela_client::tls::Connector;
use vela_config::Settings;

/// The client for a remote cluster. It keeps idle connections to the admin API open for a few
/// seconds.
pub struct RemoteClusterClient {
    pub(crate) name: String,
    pub(crate) login: Option<RemoteAuthMethod>,
    pub(crate) tls: RemoteTlsConfig,
    pub(crate) web: RemoteServiceUrls,
    pub(crate) connections: AdminConnectionPool,
}

impl RemoteClusterClient {
    /// Creates the client without reading any file or opening any connection. `record` has the
    /// fields of Pulsar's `ClusterData`. Credentials and TLS files that the record omits are taken
    /// from the `brokerClient*` settings.
    ///
    /// # Errors
    /// Fails if the record has no usable admin API URL or requires an unsupported feature, or if
    /// `replicationEnabled` is off.
    pub fn new(
        name: &str,
        record: &Map<String, Value>,
        settings: &Settings,
    ) -> Result<Self, String> {
        Self::parse(name, record, settings).map_err(|why| format!("cluster {name}: {why}"))
    }

    fn parse(name: &str, record: &JsonObjectFields, settings: &Settings) -> Result<Self, String> {
        if !settings.replication_enabled {
            return Err("this broker was started with replicationEnabled=false".into());
        }
        if text(record, "proxyServiceUrl").is_some() && text(record, "proxyProtocol").is_some() {
            return Err(
                "an SNI proxy is not supported: remove proxyServiceUrl from the cluster's configuration".into(),
            );
        }
        if flag(record, "brokerClientTlsEnabledWithKeyStore") {
            return Err(
                "key stores are not supported: name PEM files in brokerClientTrustCertsFilePath, \
                brokerClientCertificateFilePath and brokerClientKeyFilePath"
                    .into(),
            );
        }
        let (plugin, parameters) = match text(record, "authenticationPlugin") {
            Some(plugin) => (Some(plugin), text(record, "authenticationParameters")),
            None => (
                settings.broker_client_authentication_plugin.as_deref(),
                settings.broker_client_authentication_parameters.0.expose(),
            ),
        };
        let login = plugin.map_or(Ok(None), |plugin| {
            RemoteAuthMethod::parse(plugin, parameters.unwrap_or_default())
        })?;
        let tls = RemoteTlsConfig::of(record, settings, login.as_ref())?;
        Ok(Self {
            name: name.to_owned(),
            web: RemoteServiceUrls::of(record, &WEB, tls.is_required)?,
            login,
            tls,
            connections: AdminConnectionPool::new(),
        })
    }
}

/// The TLS settings for a remote cluster: the trusted certificates and the broker's client
/// certificate.
pub(crate) struct RemoteTlsConfig {
    pub(crate) is_required: bool,
    /// The path of the trusted CA certificates, or `None` to trust the public CAs.
    authorities: Option<String>,
    /// The paths of the client certificate and its private key.
    identity: Option<(String, String)>,
    trusts_anyone: bool,
}

impl RemoteTlsConfig {
    fn of(
        record: &JsonObjectFields,
        settings: &Settings,
        login: Option<&RemoteAuthMethod>,
    ) -> Result<Self, &'static str> {
        let file = |name| text(record, name).map(str::to_owned);
        let identity = match (
            login,
            file("brokerClientCertificateFilePath"),
            file("brokerClientKeyFilePath"),
        ) {
            (Some(RemoteAuthMethod::Certificate(Some(files))), ..) => Some(files.clone()),
            (_, None, None) => both(
                settings.broker_client_certificate_file_path.clone(),
                settings.broker_client_key_file_path.clone(),
            )?,
            (_, certificate, key) => both(certificate, key)?,
        };
        Ok(Self {
            is_required: flag(record, "brokerClientTlsEnabled")
                || settings.broker_client_tls_enabled,
            authorities: file("brokerClientTrustCertsFilePath")
                .or_else(|| settings.broker_client_trust_certs_file_path.clone()),
            identity,
            trusts_anyone: flag(record, "tlsAllowInsecureConnection"),
        })
    }

    /// Builds a TLS connector. The files are read on each call, so that renewed certificates are
    /// used.
    pub(crate) fn connector(&self) -> Result<Connector, String> {
        let mut options = TlsOptions::new().allow_insecure(self.trusts_anyone);
        if let Some(path) = &self.authorities {
            options = options.trust_certs_file(small_file("brokerClientTrustCertsFilePath", path)?);
        }
        if let Some((certificate, key)) = &self.identity {
            let certificate = small_file("the client certificate", certificate)?;
            options = options.client_certificate(
                certificate,
                small_file("the client certificate's key", key)?,
            );
        }
        options.connector().map_err(|error| error.to_string())
    }
}

fn both(
    certificate: Option<String>,
    key: Option<String>,
) -> Result<Option<(String, String)>, &'static str> {
    match certificate.is_some() == key.is_some() {
        true => Ok(certificate.zip(key)),
        false => {
            Err("set both brokerClientCertificateFilePath and brokerClientKeyFilePath, or neither")
        }
    }
}

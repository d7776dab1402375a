//! The common set-up of the blocking HTTP clients: the client that fetches keys from OpenID
//! issuers, and the client of the `vela` subcommands.

use std::sync::Arc;

use ureq::Agent;
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, ClientCert, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;

/// Starts the configuration of an HTTP client (a `ureq` agent) that uses the broker's cryptography
/// and ignores the environment's proxy.
///
/// The client trusts only the CAs in `authorities`, or the built-in public CAs if that is `None`.
pub fn agent_builder(
    authorities: Option<Vec<Certificate<'static>>>,
    identity: Option<ClientCert>,
) -> ConfigBuilder<AgentScope> {
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(super::provider()))
        .root_certs(authorities.map_or(RootCerts::WebPki, RootCerts::from))
        .client_cert(identity);
    Agent::config_builder().tls_config(tls.build()).proxy(None)
}

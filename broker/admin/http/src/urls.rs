//! The broker's URLs, as returned to clients in responses.

use crate::ApiState;
use axum::http::{HeaderMap, header};
use vela_config::endpoints::{HTTP, HTTPS, PULSAR, PULSAR_TLS, authority, url, without_port};
use vela_engine::cluster::ClusterBroker;
use vela_engine::message::CoreId;

/// The URLs at which one client can reach a broker. A disabled port has no URL.
#[derive(Debug, Clone)]
pub(super) struct BrokerUrls {
    /// The broker id in Pulsar's format: host and HTTP port.
    pub(super) broker_id: String,
    pub(super) http: Option<String>,
    pub(super) https: Option<String>,
    pub(super) broker: Option<String>,
    pub(super) broker_tls: Option<String>,
    host: String,
    core_ports: Vec<u16>,
}

impl BrokerUrls {
    /// Returns another broker's URLs. They use the port that all its cores (engine threads) share,
    /// because only that broker knows which core owns a topic.
    pub(super) fn of_peer(peer: &ClusterBroker) -> Self {
        let host = peer.service.advertised.clone().unwrap_or_default();
        BrokerUrls {
            broker_id: peer.name.clone(),
            http: url(HTTP, &host, peer.web_port),
            https: url(HTTPS, &host, peer.web_port_tls),
            broker: url(PULSAR, &host, peer.service.port),
            broker_tls: url(PULSAR_TLS, &host, peer.service.port_tls),
            core_ports: Vec::new(),
            host,
        }
    }

    /// Returns the binary protocol URL that leads directly to one core (engine thread), or the
    /// broker's general URL if cores have no ports of their own.
    pub(super) fn broker_of(&self, core: CoreId) -> Option<String> {
        match self.core_ports.get(usize::from(core)) {
            Some(port) => url(PULSAR, &self.host, *port),
            None => self.broker.clone(),
        }
    }
}

impl ApiState {
    /// Returns this broker's URLs, using the advertised address or else the address that the client
    /// connected to.
    pub(super) fn urls(&self, headers: &HeaderMap) -> BrokerUrls {
        let topology = self.broker.topology();
        let host = match &topology.advertised {
            Some(host) => host.clone(),
            None => {
                let host = headers
                    .get(header::HOST)
                    .and_then(|host| host.to_str().ok());
                without_port(host.unwrap_or("localhost")).to_owned()
            }
        };
        let id_port = match topology.web_port {
            0 => topology.web_port_tls,
            port => port,
        };
        BrokerUrls {
            broker_id: authority(&host, id_port),
            http: url(HTTP, &host, topology.web_port),
            https: url(HTTPS, &host, topology.web_port_tls),
            broker: url(PULSAR, &host, topology.port),
            broker_tls: url(PULSAR_TLS, &host, topology.port_tls),
            core_ports: topology.core_ports,
            host,
        }
    }
}

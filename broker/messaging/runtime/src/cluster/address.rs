//! Encodes a broker's ports and listeners for the metadata store. The encoding is JSON, so that
//! later versions can add fields.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use vela_cluster::ClusterMember;
use vela_config::endpoints::{Endpoint, Listeners};
use vela_engine::ServiceAddress;
use vela_engine::cluster::ClusterBroker;
use vela_http::BrokerLookupInfo;

pub(super) fn encode(topology: &BrokerLookupInfo) -> Bytes {
    let endpoints: Vec<_> = topology
        .listeners
        .endpoints
        .iter()
        .map(Endpoint::to_string)
        .collect();
    let address = json!({
        "advertisedAddress": topology.advertised,
        "brokerServicePort": topology.port,
        "brokerServicePortTls": topology.port_tls,
        "webServicePort": topology.web_port,
        "webServicePortTls": topology.web_port_tls,
        "corePorts": topology.core_ports,
        "advertisedListeners": endpoints.join(","),
        "internalListenerName": topology.listeners.internal,
    });
    address.to_string().into()
}

/// Decodes a member's addresses. A missing or invalid field means that the port or listener is
/// disabled.
pub(super) fn decode(member: &ClusterMember) -> ClusterBroker {
    let address: Value = serde_json::from_slice(&member.address).unwrap_or_default();
    let text = |name| {
        address
            .get(name)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    let number = |value: &Value| u16::try_from(value.as_u64()?).ok();
    let port = |name| address.get(name).and_then(number).unwrap_or(0);
    let core_ports = address
        .get("corePorts")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let listeners = Listeners {
        endpoints: Endpoint::list(text("advertisedListeners")).unwrap_or_default(),
        internal: text("internalListenerName").to_owned(),
        ports: Vec::new(),
    };
    ClusterBroker {
        id: member.id,
        name: member.name.clone(),
        service: ServiceAddress {
            advertised: Some(text("advertisedAddress").to_owned()),
            port: port("brokerServicePort"),
            port_tls: port("brokerServicePortTls"),
            core_ports: core_ports.filter_map(number).collect(),
            listeners: Arc::new(listeners),
        },
        web_port: port("webServicePort"),
        web_port_tls: port("webServicePortTls"),
        leaving: member.leaving,
        suspect: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_the_ports_and_listeners_that_its_broker_has_published() {
        let endpoints =
            Endpoint::list("out:pulsar+ssl://[::1]:7,in:http://b:8").unwrap_or_default();
        let listeners = Listeners {
            endpoints: endpoints.clone(),
            internal: "in".into(),
            ports: Vec::new(),
        };
        let topology = BrokerLookupInfo {
            advertised: Some("b".into()),
            port: 1,
            port_tls: 2,
            web_port: 3,
            web_port_tls: 4,
            core_ports: vec![5, 6],
            listeners: Arc::new(listeners),
            ..BrokerLookupInfo::default()
        };
        let peer = decode(&ClusterMember {
            name: "b:3".into(),
            address: encode(&topology),
            ..ClusterMember::default()
        });
        let service = &peer.service;
        assert_eq!(
            [
                service.port,
                service.port_tls,
                peer.web_port,
                peer.web_port_tls
            ],
            [1, 2, 3, 4]
        );
        assert_eq!(
            (service.advertised.as_deref(), &service.core_ports[..]),
            (Some("b"), &[5, 6][..])
        );
        assert_eq!(
            (endpoints.len(), &service.listeners.endpoints),
            (2, &endpoints)
        );
        assert_eq!(service.listeners.internal, "in");
        assert_eq!(peer.call_address(), "b:4");
        let plain = ClusterBroker {
            web_port_tls: 0,
            ..peer
        };
        assert_eq!(plain.call_address(), "b:3");
    }
}

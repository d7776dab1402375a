//! The addresses at which a client finds a broker: this one, or another one of the cluster.

use vela_config::endpoints::{PULSAR, PULSAR_TLS, url};
use vela_proto::ServerError;

use super::{ClientRequestRejection, SessionConnection};
use crate::context::EngineContext;
use crate::context::cluster::ClusterBroker;
use crate::context::settings::ServiceAddress;
use crate::message::ShardId;
use crate::wire::reply::BrokerServiceUrls;

/// Resolves the advertised listener for a client that requested `wanted`, which may be empty.
pub(super) fn listener<'a>(
    conn: &SessionConnection,
    cx: &'a EngineContext,
    wanted: &'a str,
) -> Result<&'a str, ClientRequestRejection> {
    // Reject an unknown listener with `NotAllowedError`: retrying does not help, and with Pulsar's
    // `ServiceNotReady` clients would retry until they time out.
    let found = cx.service.listeners.find(wanted, conn.local.port());
    found.map_err(|text| (ServerError::NotAllowedError, format!("The broker {text}")))
}

/// Returns the URLs at which clients of an advertised listener reach a shard on this broker, and
/// whether the clients should keep using their current address.
pub(super) fn of_this_broker(
    conn: &SessionConnection,
    cx: &EngineContext,
    listener: &str,
    shard: ShardId,
) -> (BrokerServiceUrls, bool) {
    let service = &cx.service;
    let mut urls = configured(service, listener);
    if listener != service.listeners.internal {
        return (urls, false);
    }
    let host = match &service.advertised {
        Some(host) => host.clone(),
        None => conn.local.ip().to_string(),
    };
    let owner = cx.routing.owner(shard);
    let core_port = service.core_ports.get(usize::from(owner)).copied();
    // Without an advertised address, the client keeps the address that it has connected to, which is also the one that
    // it has verified in the certificate.
    let through = service.advertised.is_none()
        && cx.cluster.is_none()
        && match conn.local.port() == service.port_tls {
            true => urls.tls.is_none(),
            false => urls.plain.is_none() && core_port.is_none(),
        };
    complete(&mut urls, &host, core_port.unwrap_or(service.port), service);
    (urls, through)
}

/// Returns the URLs of another broker for the clients of one of this broker's listeners.
pub(super) fn of_peer(
    cx: &EngineContext,
    peer: &ClusterBroker,
    listener: &str,
) -> Result<BrokerServiceUrls, ClientRequestRejection> {
    let service = &peer.service;
    let listener = match listener == cx.service.listeners.internal {
        true => &service.listeners.internal,
        false => listener,
    };
    let mut urls = configured(service, listener);
    if let Some(host) = &service.advertised
        && listener == service.listeners.internal
    {
        // Use the other broker's first open port, because only that broker knows which of its cores
        // has a shard.
        let mut ports = [service.port].into_iter().chain(service.core_ports.clone());
        let port = ports.find(|port| *port != 0).unwrap_or(0);
        complete(&mut urls, host, port, service);
    }
    if urls.plain.is_none() && urls.tls.is_none() {
        let text = format!(
            "The broker {} has the topic, and does not have '{listener}' listener configured; see advertisedListeners",
            peer.name
        );
        return Err((ServerError::NotAllowedError, text));
    }
    Ok(urls)
}

/// Returns a connection's listener if the local port identifies it. A listener without its own port
/// is instead named in each lookup.
pub(super) fn listener_of_port<'a>(
    conn: &SessionConnection,
    cx: &'a EngineContext,
) -> Option<&'a str> {
    let listeners = &cx.service.listeners;
    let name = listeners.find("", conn.local.port()).ok()?;
    let has_port = |name: &str| listeners.ports.iter().any(|(_, bound)| bound == name);
    let mut others = listeners.endpoints.iter().map(|each| &*each.listener);
    let is_shared = name == listeners.internal
        && others.any(|other| other != name && listeners.leads_here(other) && !has_port(other));
    (!is_shared).then_some(name)
}

/// Returns the URLs of a moved shard's new broker, so that clients reconnect without a lookup
/// (PIP-307). If the URLs are empty, clients look the topic up.
pub(super) fn assigned(
    conn: &SessionConnection,
    cx: &EngineContext,
    shard: ShardId,
) -> BrokerServiceUrls {
    let urls = || {
        let peer = cx.cluster.as_ref()?.peer(cx.routing.assigned(shard)?)?;
        let peer = Some(peer).filter(|peer| !peer.suspect)?;
        of_peer(cx, peer, listener_of_port(conn, cx)?).ok()
    };
    urls().unwrap_or_default()
}

fn configured(service: &ServiceAddress, listener: &str) -> BrokerServiceUrls {
    let [plain, tls] = [PULSAR, PULSAR_TLS].map(|scheme| service.listeners.url(listener, scheme));
    BrokerServiceUrls { plain, tls }
}

/// Fills in the URLs that the internal listener lacks from the broker's own ports.
fn complete(urls: &mut BrokerServiceUrls, host: &str, port: u16, service: &ServiceAddress) {
    urls.plain = urls.plain.take().or_else(|| url(PULSAR, host, port));
    let tls = || url(PULSAR_TLS, host, service.port_tls);
    urls.tls = urls.tls.take().or_else(tls);
}

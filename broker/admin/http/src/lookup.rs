//! `/lookup/v2/topic`: HTTP lookup of the broker that serves a topic.

use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::{ListTopics, Lookup};
use crate::routes::{AuthorizedRoutes, get};
use crate::target::{TopicPathParams, is_coordinator};
use crate::urls::BrokerUrls;
use crate::{ApiResult, ApiState, HttpRequestLocalPort};
use axum::Extension;
use axum::http::{HeaderMap, header};
use serde_json::{Value, json};
use std::sync::Once;
use vela_config::endpoints::{HTTP, HTTPS, PULSAR, PULSAR_TLS};
use vela_control::bundles::{boundaries, bundle_of};
use vela_control::forward;
use vela_control::namespaces::auto_creation;
use vela_engine::admin::{AdminResponse, TopicRequest};

const LISTENER: &str = "x-pulsar-listenername";

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/lookup/v2/topic/{domain}/{tenant}/{namespace}/{topic}")
        .route("", get(Lookup, lookup))
        .route("/bundle", get(ListTopics, bundle))
}

/// Ensures that the warning about a client that reaches the broker through a remapped port is
/// logged only once.
static MAPPED: Once = Once::new();

async fn lookup(
    api: ApiState,
    Extension(HttpRequestLocalPort(port)): Extension<HttpRequestLocalPort>,
    target: TopicPathParams,
    params: QueryParams,
    headers: HeaderMap,
) -> ApiResult {
    let urls = api.urls(&headers);
    let topology = api.broker.topology();
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text(header::HOST.as_str()).unwrap_or_default();
    let named = [params.get("listenerName"), text(LISTENER)];
    let named = named.into_iter().flatten().find(|name| !name.is_empty());
    // Most clients cannot send a listener name over HTTP, so the address that they use selects the
    // listener.
    let wanted = named.or(topology.listeners.at(host)).unwrap_or_default();
    let listener = match topology.listeners.find(wanted, port) {
        Ok(listener) => listener,
        Err(text) => {
            let text = format!("The broker '{}' {text}", urls.broker_id);
            return Ok(response::internal(&text));
        }
    };
    let name = &target.name;
    check_exists(&api, &target).await?;
    let owner = forward::locate(&api, name).await?;
    let (urls, listeners) = match &owner {
        Some(owner) => (BrokerUrls::of_peer(owner), &owner.service.listeners),
        None => (urls, &topology.listeners),
    };
    if let (Some(owner), Err(text)) = (&owner, listeners.find(listener, port)) {
        let text = format!("The broker '{}' {text}", owner.name);
        return Ok(response::internal(&text));
    }
    let url = |scheme| listeners.url(listener, scheme);
    let mut broker = url(PULSAR);
    let internal = listener == listeners.internal;
    if broker.is_none() && internal {
        broker = urls.broker_of(api.cores.core_of(name));
        let own = port_of(host) == Some(topology.web_port);
        if !own
            && port == topology.web_port
            && topology.advertised.is_none()
            && let Some(advertised) = &urls.broker
        {
            MAPPED.call_once(|| warn_of_mapping(host, advertised));
        }
    }
    let others = [
        ("brokerUrl", broker.clone()),
        (
            "brokerUrlTls",
            url(PULSAR_TLS).or(urls.broker_tls.filter(|_| internal)),
        ),
        ("httpUrl", url(HTTP).or(urls.http)),
        ("httpUrlTls", url(HTTPS).or(urls.https)),
        ("nativeUrl", broker),
    ];
    Ok(response::value(&lookup_json(&urls.broker_id, others)))
}

/// Builds the body of a lookup response from the broker's URLs, by field name.
fn lookup_json(broker_id: &str, others: [(&str, Option<String>); 5]) -> Value {
    let mut found = json!({
        "brokerId": broker_id,
        // The Python client (built on the C++ client) crashes if this field is missing, even when
        // it uses the TLS URL.
        "brokerUrl": "",
        "brokerUrlSsl": "",
    });
    if let Some(found) = found.as_object_mut() {
        let others = others.into_iter();
        found.extend(others.filter_map(|(name, url)| Some((name.to_owned(), url?.into()))));
    }
    found
}

/// Fails with 404 if the topic does not exist and would not be auto-created by its first client.
async fn check_exists(api: &ApiState, target: &TopicPathParams) -> Result<(), ApiError> {
    let name = &target.name;
    if is_coordinator(api, name) {
        return Ok(());
    }
    let creatable = auto_creation(api, name).await?.allowed;
    if target.partitions.is_none()
        && (!creatable && api.store.parent(name).await?.is_none()
            || api.store.is_partition_out_of_range(name).await?)
        && let AdminResponse::NoTopic = api.cores.ask(name, TopicRequest::Clients).await?
    {
        let text = format!("Topic not found {name}");
        return Err(response::not_found(&text));
    }
    Ok(())
}

/// Returns the port in a `Host` header.
fn port_of(host: &str) -> Option<u16> {
    host.rsplit_once(':')?.1.parse().ok()
}

fn warn_of_mapping(host: &str, advertised: &str) {
    tracing::warn!(
        "a client looks up topics at http://{host}, which is not the broker's own port, and is sent to {advertised}. If ports are mapped between the client \
         and the broker, advertise the mapped address of the binary protocol: --advertised-listeners external:http://{host},external:pulsar://HOST:PORT"
    );
}

async fn bundle(api: ApiState, target: TopicPathParams) -> ApiResult {
    let bounds = boundaries(&api.store.namespace_of(&target.name).await?);
    Ok(response::text(bundle_of(&bounds, target.name.as_str())))
}

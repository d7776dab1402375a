//! `/admin/v2/clusters`: metadata of the local cluster, and of remote clusters, whose records
//! configure replication to them.

use crate::body::{self, RequestBody};
use crate::given::RawJson;
use crate::pool::HttpMemoryReservation;
use crate::response::{self, ApiError, invalid, no_content, not_found, ok};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use serde_json::{Map, Value};
use vela_control::AdminRejectionReason;
use vela_control::clusters::{self, known, load};
use vela_control::store::document;
use vela_metadata::Table;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/clusters")
        .route("", get(ManageBroker, list))
        .route(
            "/{cluster}",
            get(ManageBroker, cluster)
                .put(ManageBroker, create)
                .post(ManageBroker, update)
                .delete(ManageBroker, remove),
        )
        .route(
            "/{cluster}/peers",
            get(ManageBroker, peers).post(ManageBroker, set_peers),
        )
        .route("/{cluster}/failureDomains", get(ManageBroker, domains))
        .route(
            "/{cluster}/failureDomains/{domain}",
            get(ManageBroker, domain)
                .post(ManageBroker, set_domain)
                .delete(ManageBroker, remove_domain),
        )
}

/// Boolean cluster fields that are always present in a response. They default to false.
const FLAGS: [&str; 3] = [
    "brokerClientTlsEnabled",
    "tlsAllowInsecureConnection",
    "brokerClientTlsEnabledWithKeyStore",
];

/// All fields of a cluster record, in Pulsar's order.
const FIELDS: [&str; 22] = [
    "serviceUrl",
    "serviceUrlTls",
    "brokerServiceUrl",
    "brokerServiceUrlTls",
    "proxyServiceUrl",
    "authenticationPlugin",
    "authenticationParameters",
    "proxyProtocol",
    "peerClusterNames",
    "brokerClientTlsEnabled",
    "tlsAllowInsecureConnection",
    "brokerClientTlsEnabledWithKeyStore",
    "brokerClientTlsTrustStoreType",
    "brokerClientTlsTrustStore",
    "brokerClientTlsTrustStorePassword",
    "brokerClientTlsKeyStoreType",
    "brokerClientTlsKeyStore",
    "brokerClientTlsKeyStorePassword",
    "brokerClientTrustCertsFilePath",
    "brokerClientKeyFilePath",
    "brokerClientCertificateFilePath",
    "listenerName",
];

/// Cluster fields that hold secrets. Responses show `MASK` instead of their values.
const SECRETS: [&str; 3] = [
    "authenticationParameters",
    "brokerClientTlsTrustStorePassword",
    "brokerClientTlsKeyStorePassword",
];
const MASK: &str = "********";

/// Replaces masked values with the stored secrets, so that a client can read, modify and write back
/// a cluster record.
fn unmask(given: &mut Map<String, Value>, mut stored: Map<String, Value>) -> Result<(), ApiError> {
    for field in SECRETS {
        if let Some(value) = given.get_mut(field).filter(|value| **value == MASK) {
            let secret = stored.remove(field).filter(|secret| !secret.is_null());
            *value = secret.ok_or_else(|| {
                invalid(&format!(
                    "{field} is {MASK}, but no value is stored for it; send the real one"
                ))
            })?;
        }
    }
    Ok(())
}

async fn list(api: ApiState) -> ApiResult {
    Ok(response::value(
        &api.store.names(Table::Cluster.all()).await?.into(),
    ))
}

async fn cluster(api: ApiState, Path(name): Path<String>, headers: HeaderMap) -> ApiResult {
    let stored = load(&api, &name).await?;
    let mut all = Map::from_iter(FLAGS.map(|flag| (flag.to_owned(), false.into())));
    if name.as_str() == api.cluster.as_ref() {
        // Use the current URLs of the local cluster, because ports may change with each restart.
        let urls = api.urls(&headers);
        for (field, url) in [
            ("serviceUrl", urls.http),
            ("serviceUrlTls", urls.https),
            ("brokerServiceUrl", urls.broker),
            ("brokerServiceUrlTls", urls.broker_tls),
        ] {
            all.extend(url.map(|url| (field.to_owned(), url.into())));
        }
        for store in [
            "brokerClientTlsTrustStoreType",
            "brokerClientTlsKeyStoreType",
        ] {
            all.insert(store.into(), "JKS".into());
        }
    }
    all.extend(stored);
    let mut ordered = Map::new();
    for field in FIELDS {
        if let Some(value) = all.remove(field).filter(|value| !value.is_null()) {
            let is_secret = SECRETS.contains(&field) && value != "";
            ordered.insert(
                field.to_owned(),
                if is_secret { MASK.into() } else { value },
            );
        }
    }
    Ok(response::value(&Value::Object(ordered)))
}

/// Validates the cluster data in a request body, and returns the fields to store.
pub(super) fn checked(
    api: &ApiState,
    body: RawJson<'_>,
) -> Result<(Map<String, Value>, HttpMemoryReservation), ApiError> {
    if body.is_null() {
        return Err(invalid("cluster data is required"));
    }
    let (given, lease) = body::documents(api, body, &FIELDS, "a cluster")?;
    let schemes = [
        (
            "serviceUrl",
            "http",
            "Illegal service url, example: http://pulsar.example.com:8080",
        ),
        (
            "serviceUrlTls",
            "https",
            "Illegal service tls url, example: https://pulsar.example.com:8443",
        ),
        (
            "brokerServiceUrl",
            "pulsar",
            "Illegal broker service url, example: pulsar://pulsar.example.com:6650",
        ),
        (
            "brokerServiceUrlTls",
            "pulsar+ssl",
            "Illegal broker service tls url, example: pulsar+ssl://pulsar.example.com:6651",
        ),
    ];
    for (field, scheme, text) in schemes {
        let url = given.get(field).and_then(Value::as_str).unwrap_or_default();
        // A URL may list further hosts after commas, with or without the scheme.
        let fits = url
            .split(',')
            .enumerate()
            .all(|(index, url)| match url.split_once("://") {
                Some((given, _)) => given == scheme,
                None => index > 0 && !url.trim().is_empty(),
            });
        if !url.is_empty() && !fits {
            return Err(invalid(text));
        }
    }
    Ok((given, lease))
}

async fn create(api: ApiState, Path(name): Path<String>, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    let (mut data, _lease) = checked(&api, body)?;
    unmask(&mut data, Map::new())?;
    if !response::is_name(&name) {
        return Err(response::precondition_failed("Cluster name is not valid"));
    }
    ok(clusters::create(&api, &name, data).await)
}

async fn update(api: ApiState, Path(name): Path<String>, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    let (mut data, _lease) = checked(&api, body)?;
    ok(clusters::update(&api, &name, |stored| {
        unmask(&mut data, stored).map(|()| data)
    })
    .await)
}

async fn remove(api: ApiState, Path(name): Path<String>) -> ApiResult {
    no_content(clusters::delete(&api, name).await)
}

async fn peers(api: ApiState, Path(name): Path<String>) -> ApiResult {
    let stored = load(&api, &name).await?;
    Ok(response::value(
        stored.get("peerClusterNames").unwrap_or(&Value::Null),
    ))
}

async fn set_peers(api: ApiState, Path(name): Path<String>, body: RequestBody) -> ApiResult {
    let body = body.json()?;
    let peers = body::strings(body, "peer clusters")?;
    no_content(clusters::set_peers(&api, &name, (!body.is_null()).then_some(peers)).await)
}

async fn domains(api: ApiState, Path(name): Path<String>) -> ApiResult {
    known(&api, &name, AdminRejectionReason::Missing).await?;
    let prefix = Table::FailureDomain.below(&name);
    let found = api.store.list(prefix.clone()).await?;
    let domains: Map<String, Value> = found
        .iter()
        .filter_map(|(key, stored)| {
            let domain = key.strip_prefix(&prefix)?;
            Some((domain.to_owned(), Value::Object(document(stored))))
        })
        .collect();
    Ok(response::value(&Value::Object(domains)))
}

fn no_domain(cluster: &str, domain: &str) -> ApiError {
    not_found(&format!(
        "Domain {domain} for cluster {cluster} does not exist"
    ))
}

async fn domain(api: ApiState, Path((name, domain)): Path<(String, String)>) -> ApiResult {
    known(&api, &name, AdminRejectionReason::Precondition).await?;
    let key = Table::FailureDomain.key(format!("{name}/{domain}"));
    let found = api.store.document(key).await?;
    let stored = found.ok_or_else(|| no_domain(&name, &domain))?;
    Ok(response::value(&Value::Object(stored)))
}

async fn set_domain(
    api: ApiState,
    Path((name, domain)): Path<(String, String)>,
    body: RequestBody,
) -> ApiResult {
    let body = body.json()?;
    let brokers = body::strings(body.field("brokers"), "brokers")?;
    no_content(clusters::set_domain(&api, &name, &domain, &brokers).await)
}

async fn remove_domain(api: ApiState, Path((name, domain)): Path<(String, String)>) -> ApiResult {
    known(&api, &name, AdminRejectionReason::Precondition).await?;
    if !api
        .store
        .delete(Table::FailureDomain.key(format!("{name}/{domain}")))
        .await?
    {
        return Err(no_domain(&name, &domain));
    }
    Ok(StatusCode::OK.into_response())
}

//! Extractors for the namespace or topic that a path names:
//! `/admin/v2/DOMAIN/TENANT/NAMESPACE/TOPIC/...`.

use crate::ApiState;
use crate::response::{self, ApiError};
use axum::extract::{FromRequestParts, Path};
use axum::http::StatusCode;
use axum::http::request::Parts;
use std::collections::HashMap;
use vela_control::partitioned::StoredPartitionedTopic;
use vela_engine::admin::transactions::{COORDINATOR_TOPIC, COORDINATORS};
use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_engine::name::{TopicDomain, TopicName};

/// Maximum length of a subscription name in bytes, the same as in the binary protocol.
const SUBSCRIPTION_MAX: usize = 4096;

/// The path prefix of the transaction routes. Topics in these paths are always persistent.
pub(super) const TRANSACTIONS: &str = "/admin/v3/transactions";

/// Extractor for the tenant and namespace in a request path.
pub(super) type NamespacePath = Path<(String, String)>;

/// The topic domain and namespace named in a request path.
#[derive(Debug)]
pub(super) struct NamespacePathParams {
    pub(super) domain: &'static str,
    /// The namespace as `tenant/namespace`. The extractor has checked that it exists.
    pub(super) namespace: String,
    /// All parameters of the path.
    pub(super) path: HashMap<String, String>,
}

/// The topic named in a request path. The topic's namespace exists, but the topic itself may not.
#[derive(Debug)]
pub(super) struct TopicPathParams {
    pub(super) name: TopicName,
    /// The partition metadata, if the topic is partitioned.
    pub(super) partitions: Option<StoredPartitionedTopic>,
    /// All parameters of the path.
    pub(super) path: HashMap<String, String>,
}

/// Returns the topic domain (`persistent` or `non-persistent`) named in a request path.
pub(super) fn domain(parts: &Parts, path: &HashMap<String, String>) -> Option<&'static str> {
    let named = path.get("domain").map(String::as_str);
    // The domain is at a fixed position in `/topics/DOMAIN/...` and `/admin/v2/DOMAIN/...`.
    let full = parts.uri.path();
    if full.starts_with(TRANSACTIONS) || full.starts_with("/admin/v2/scalable/") {
        return Some("persistent");
    }
    let index = if full.starts_with("/topics/") { 2 } else { 3 };
    let named = named.or_else(|| full.split('/').nth(index))?;
    ["persistent", "non-persistent"]
        .into_iter()
        .find(|domain| *domain == named)
}

impl NamespacePathParams {
    /// Reads the path, without checking that the namespace exists.
    async fn read(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        let Path(path) = Path::<HashMap<String, String>>::from_request_parts(parts, api)
            .await
            .map_err(|_| ApiError::from(response::bare(StatusCode::NOT_FOUND)))?;
        // Only lookup routes have the domain as a path parameter, so only there can it be invalid.
        let domain = domain(parts, &path).ok_or_else(|| {
            response::error_page(StatusCode::INTERNAL_SERVER_ERROR, "Request failed.")
        })?;
        let part = |name: &str| path.get(name).map(String::as_str).unwrap_or_default();
        let (tenant, namespace) = (part("tenant"), part("namespace"));
        if !response::is_name(tenant) || !response::is_name(namespace) {
            return Err(response::precondition_failed("Namespace name is not valid"));
        }
        let namespace = format!("{tenant}/{namespace}");
        Ok(Self {
            domain,
            namespace,
            path,
        })
    }
}

impl FromRequestParts<ApiState> for NamespacePathParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        let target = NamespacePathParams::read(parts, api).await?;
        if api.store.namespace(&target.namespace).await?.is_none() {
            return Err(response::not_found("Namespace not found"));
        }
        Ok(target)
    }
}

impl FromRequestParts<ApiState> for TopicPathParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        TopicPathParams::at(
            NamespacePathParams::from_request_parts(parts, api).await?,
            api,
        )
        .await
    }
}

/// Extractor for the topic in a request path that does not require the namespace to exist.
pub(super) struct UncheckedTopicPathParams(pub(super) TopicPathParams);

impl FromRequestParts<ApiState> for UncheckedTopicPathParams {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &ApiState) -> Result<Self, ApiError> {
        let namespace = NamespacePathParams::read(parts, api).await?;
        TopicPathParams::at(namespace, api)
            .await
            .map(UncheckedTopicPathParams)
    }
}

impl TopicPathParams {
    async fn at(namespace: NamespacePathParams, api: &ApiState) -> Result<Self, ApiError> {
        let NamespacePathParams {
            domain,
            namespace,
            path,
        } = namespace;
        let local = path.get("topic").map(String::as_str).unwrap_or_default();
        let full = format!("{domain}://{namespace}/{local}");
        let name = TopicName::parse_public(&full)
            .ok()
            .filter(|_| !local.contains('/'))
            .ok_or_else(|| response::precondition_failed("Topic name is not valid"))?;
        let subscription = path.get("subscription").map_or(0, String::len);
        if subscription > SUBSCRIPTION_MAX {
            return Err(response::precondition_failed(&format!(
                "A subscription's name may have at most {SUBSCRIPTION_MAX} bytes, this one has {subscription}"
            )));
        }
        let partitions = api.store.partitions(&name).await?;
        Ok(Self {
            name,
            partitions,
            path,
        })
    }

    /// Returns a path parameter, or an empty string if it is absent.
    pub(super) fn path_param(&self, name: &str) -> &str {
        self.path.get(name).map(String::as_str).unwrap_or_default()
    }

    /// Parses a numeric path parameter. Fails with 404 if it is not a number, because Pulsar then
    /// matches no route.
    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Result<T, ApiError> {
        let number = self.path_param(name).parse();
        number.map_err(|_| response::bare(StatusCode::NOT_FOUND).into())
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.name.domain() == TopicDomain::Persistent
    }

    /// Returns the topics that hold the messages: the partitions, or the topic itself.
    pub(super) fn topics(&self) -> Vec<TopicName> {
        match &self.partitions {
            Some(partitions) => partitions.names(&self.name),
            None => vec![self.name.clone()],
        }
    }

    /// Fails with 405 and the message `what` if the topic is partitioned.
    pub(super) fn reject_partitioned(&self, what: &str) -> Result<(), ApiError> {
        if self.partitions.is_none() {
            return Ok(());
        }
        Err(response::not_allowed(what))
    }

    /// Returns the 404 error for this topic.
    pub(super) fn missing(&self) -> ApiError {
        missing(self.name.as_str())
    }

    /// Converts an engine thread's response that the handler did not expect to an HTTP error.
    pub(super) fn error(&self, answer: AdminResponse) -> ApiError {
        error(&self.name, self.path_param("subscription"), answer)
    }
}

pub(super) fn missing(topic: &str) -> ApiError {
    vela_control::error::missing(topic).into()
}

/// Converts an engine thread's error response about a topic to an HTTP error.
pub(super) fn error(name: &TopicName, subscription: &str, answer: AdminResponse) -> ApiError {
    vela_control::error::from_topic_answer(name, subscription, answer).into()
}

/// Wraps `request` so that it addresses the subscription named in the path.
pub(super) fn about(target: &TopicPathParams, request: SubscriptionRequest) -> TopicRequest {
    TopicRequest::Subscription {
        name: target.path_param("subscription").to_owned(),
        request,
    }
}

/// Returns whether `name` is the topic through which clients find transaction coordinators. That
/// topic exists without being created.
pub(super) fn is_coordinator(api: &ApiState, name: &TopicName) -> bool {
    name.base() == COORDINATOR_TOPIC
        && i64::from(name.partition()) < i64::from(COORDINATORS)
        && api.settings().transaction_coordinator_enabled
}

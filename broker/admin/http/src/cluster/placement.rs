//! Routes that report shard placement and move shards between brokers.
//!
//! A shard contains topics of all namespaces. Bundles therefore have no owner, and namespaces
//! cannot be isolated on particular brokers.

use super::own_name;
use super::peers::PeerBrokerClient;
use crate::metrics::load;
use crate::params::QueryParams;
use crate::response::{self, ApiError, not_found};
use crate::routes::Operation::{Lookup, ManageBroker};
use crate::routes::{AuthorizedRoutes, get, post};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, shards};
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;
use tokio::time::Instant;
use vela_control::forward::owner;
use vela_control::topic_list::PagedTopicIterator;
use vela_engine::cluster::{BrokerId, ClusterTopologySnapshot};
use vela_engine::message::CoreId;
use vela_metadata::Table;

/// Name of the inter-broker call that lists the bundles in which a broker has topics.
pub(super) const BUNDLES: &str = "bundles";
/// Name of the inter-broker call that returns which core (engine thread) serves each of a broker's
/// shards.
pub(super) const CORES: &str = "cores";
/// Time that a shard listing waits for a peer broker to report which core (engine thread) serves
/// each of its shards. After the timeout, the listing omits those cores.
const CORES_TIMEOUT: Duration = Duration::from_secs(2);
/// Seconds that a request waits for its shard moves. After that, the response is 504, and moves
/// that have started continue.
const MOVE_SECONDS: u64 = 25;
/// Number of shards that one request moves concurrently. Further shards wait.
const MOVES: usize = 8;

const SHARD_OF_TOPIC: &str = "/lookup/v2/topic/{domain}/{tenant}/{namespace}/{topic}/shard";

type ShardPlacementPathParams = Path<HashMap<String, String>>;

pub(crate) fn routes() -> AuthorizedRoutes {
    let isolation =
        AuthorizedRoutes::under("/admin/v2/clusters/{cluster}/namespaceIsolationPolicies")
            .route("", get(ManageBroker, isolation_policies))
            .route("/brokers", get(ManageBroker, isolated_brokers))
            .route("/brokers/{broker}", get(ManageBroker, isolated_broker))
            .route(
                "/{policy}",
                get(ManageBroker, no_policy)
                    .delete(ManageBroker, no_policy)
                    .post(ManageBroker, refuse_policy),
            );
    AuthorizedRoutes::under("/admin/v2/brokers")
        .route("/shards/{shard}/broker", post(ManageBroker, move_shard))
        .route(
            "/shards/{shard}/broker/{broker}",
            post(ManageBroker, move_shard),
        )
        .merge(isolation)
        .merge(AuthorizedRoutes::new().route(SHARD_OF_TOPIC, get(Lookup, shard_of_topic)))
}

fn peers(api: &ApiState) -> Result<&PeerBrokerClient, ApiError> {
    let peers = api.peers.as_deref();
    peers.ok_or_else(|| not_found("This broker is not part of a cluster"))
}

/// Returns the id of the live broker with this name. Ignores a URL scheme, which Pulsar's tools may
/// prepend.
fn broker_named(map: &ClusterTopologySnapshot, name: &str) -> Result<BrokerId, ApiError> {
    let name = name.split_once("://").map_or(name, |(_, rest)| rest);
    let found = map.brokers.iter().rfind(|each| each.name == name);
    found.map(|broker| broker.id).ok_or_else(|| {
        not_found(&format!(
            "There is no broker {name:.300}; GET /admin/v2/brokers lists the brokers"
        ))
    })
}

fn part<'a>(Path(names): &'a ShardPlacementPathParams, name: &str) -> &'a str {
    names.get(name).map_or("", String::as_str)
}

/// Returns the brokers as JSON, oldest first, each with its number of shards.
pub(crate) fn brokers_json(map: &ClusterTopologySnapshot) -> Vec<Value> {
    let rows = map.brokers.iter().enumerate().map(|(index, broker)| {
        let owned = map.shards.iter().filter(|it| it.owner == Some(broker.id));
        json!({
            "name": broker.name, "id": broker.id, "leader": index == 0, "leaving": broker.leaving,
            "suspect": broker.suspect, "shards": owned.count(),
        })
    });
    rows.collect()
}

/// Returns each shard's owner and pending move as JSON. `rates` holds each shard's write rate in
/// bytes per second, where known.
pub(crate) fn shards_json(map: &ClusterTopologySnapshot, rates: &[u64]) -> Vec<Value> {
    let rows = (0..).zip(&map.shards).map(|(shard, placement)| {
        let next = placement.next.and_then(|next| map.peer(next));
        json!({
            "shard": shard, "broker": owner(map, shard).map(|it| &it.name), "movingTo": next.map(|it| &it.name),
            "epoch": placement.epoch, "bytesPerSecond": rates.get(shard as usize),
        })
    });
    rows.collect()
}

pub(super) fn own_cores(api: &ApiState) -> BTreeMap<u32, CoreId> {
    let routing = &api.cores.routing;
    let here = (0..routing.shards()).filter(|shard| routing.is_here(*shard));
    here.map(|shard| (shard, routing.owner(shard))).collect()
}

/// Returns, for each broker, the core (engine thread) that serves each of its loaded shards.
pub(crate) async fn cores(
    api: &ApiState,
    peers: &PeerBrokerClient,
) -> BTreeMap<BrokerId, BTreeMap<u32, CoreId>> {
    let answers = peers
        .call_all(CORES, &(), Instant::now() + CORES_TIMEOUT)
        .await;
    let answers = answers.into_iter();
    let others = answers.filter_map(|(peer, cores)| Some((peer.id, cores.ok()?)));
    others
        .chain([(peers.cluster.current_map().me, own_cores(api))])
        .collect()
}

/// Builds the response to `GET /admin/v2/brokers/shards`.
pub(crate) async fn list(api: &ApiState, peers: &PeerBrokerClient) -> Value {
    let (cores, status) = tokio::join!(cores(api, peers), peers.cluster.status());
    let map = peers.cluster.current_map();
    let mut shards = shards_json(&map, &status.unwrap_or_default().shard_rates);
    for (shard, row) in (0..).zip(&mut shards) {
        let core = owner(&map, shard).and_then(|owner| cores.get(&owner.id)?.get(&shard));
        if let Some(row) = row.as_object_mut() {
            row.insert("core".into(), json!(core));
        }
    }
    json!({
        "broker": own_name(&map), "cores": api.cores.routing.cores(), "brokers": brokers_json(&map), "shards": shards,
    })
}

/// Returns the number of a topic's shard, whether or not the topic exists.
async fn shard_of_topic(api: ApiState, target: TopicPathParams) -> ApiResult {
    Ok(response::value(
        &target.name.shard(api.cores.routing.shards()).into(),
    ))
}

/// Moves a shard to the named broker, or to the least loaded other broker if none is named.
/// Responds once that broker owns the shard.
async fn move_shard(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    let peers = peers(&api)?;
    let shard = shards::number(&api, part(&names, "shard"))?;
    let to = match part(&names, "broker") {
        "" => None,
        name => Some(broker_named(&peers.cluster.current_map(), name)?),
    };
    move_shards(peers, [shard].into(), to).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn move_shards(
    peers: &PeerBrokerClient,
    mut shards: BTreeSet<u32>,
    to: Option<BrokerId>,
) -> Result<(), ApiError> {
    let (cluster, map) = (&peers.cluster, peers.cluster.current_map());
    shards.retain(|shard| to.is_none() || map.serving(*shard).map(|it| it.id) != to);
    let moves = stream::iter(shards).map(|shard| async move {
        let moved = cluster.node.move_shard(shard, to).await;
        moved.map_err(|why| response::conflict(&format!("Shard {shard} has not moved: {why}")))
    });
    let all = moves.buffer_unordered(MOVES).collect::<Vec<_>>();
    match tokio::time::timeout(Duration::from_secs(MOVE_SECONDS), all).await {
        Ok(outcomes) => outcomes.into_iter().collect(),
        Err(_) => {
            let text = format!("The move has not finished within {MOVE_SECONDS} s; see `vela why`");
            Err(response::reason(StatusCode::GATEWAY_TIMEOUT, &text).into())
        }
    }
}

/// Moves the shards that hold a bundle's topics to `destinationBroker`, including all other topics
/// in those shards. A single broker ignores the parameter.
pub(crate) async fn move_to_destination(
    api: &ApiState,
    params: &QueryParams,
    mut topics: PagedTopicIterator,
) -> Result<(), ApiError> {
    let name = params
        .get("destinationBroker")
        .filter(|name| !name.is_empty());
    let Some((peers, name)) = api.peers.as_ref().zip(name) else {
        return Ok(());
    };
    let to = broker_named(&peers.cluster.current_map(), name)?;
    let mut shards = BTreeSet::new();
    while let Some(names) = topics.next_parsed().await? {
        shards.extend(
            names
                .iter()
                .map(|name| name.shard(api.cores.routing.shards())),
        );
    }
    move_shards(peers, shards, Some(to)).await
}

pub(super) async fn own_bundles(api: &ApiState) -> Result<Vec<String>, ApiError> {
    Ok(load::bundles(api).await?.0.into_keys().collect())
}

/// Lists the bundles in which a broker has at least one topic. Several brokers may list the same
/// bundle. A single broker accepts any broker name.
pub(crate) async fn owned_namespaces(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    check_cluster(&api, &names).await?;
    let bundles: Vec<String> = match &api.peers {
        None => own_bundles(&api).await?,
        Some(peers) => {
            let (map, deadline) = (
                peers.cluster.current_map(),
                Instant::now() + api.cores.timeout,
            );
            match broker_named(&map, part(&names, "broker"))? {
                id if id == map.me => own_bundles(&api).await?,
                id => peers.call(id, BUNDLES, &(), deadline).await?,
            }
        }
    };
    let status =
        json!({ "broker_assignment": "shared", "is_controlled": false, "is_active": true });
    let bundles = bundles.into_iter().map(|bundle| (bundle, status.clone()));
    Ok(response::value(&bundles.collect()))
}

async fn check_cluster(api: &ApiState, names: &ShardPlacementPathParams) -> Result<(), ApiError> {
    let cluster = part(names, "cluster");
    match api.store.get(Table::Cluster.key(cluster)).await? {
        Some(_) => Ok(()),
        None => Err(not_found(&format!("Cluster {cluster} does not exist."))),
    }
}

async fn isolation_policies(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    check_cluster(&api, &names).await?;
    Ok(response::value(&json!({})))
}

async fn isolated_brokers(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    check_cluster(&api, &names).await?;
    Ok(response::value(&json!([])))
}

async fn isolated_broker(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    check_cluster(&api, &names).await?;
    let broker = part(&names, "broker");
    broker_named(&peers(&api)?.cluster.current_map(), broker)?;
    Ok(response::value(
        &json!({ "brokerName": broker, "namespaceRegex": [], "primary": false }),
    ))
}

async fn no_policy(api: ApiState, names: ShardPlacementPathParams) -> ApiResult {
    check_cluster(&api, &names).await?;
    let (policy, cluster) = (part(&names, "policy"), part(&names, "cluster"));
    Err(not_found(&format!(
        "Cannot find NamespaceIsolationPolicy {policy} for cluster {cluster}"
    )))
}

async fn refuse_policy() -> ApiResult {
    let text = "Isolation policies are not served: brokers own shards, and each shard has topics of all namespaces. \
        To give a namespace brokers of its own, run another cluster";
    Err(response::reason(StatusCode::NOT_IMPLEMENTED, text).into())
}

//! Forwards shard requests in a cluster. A request goes to the broker that owns the shard, waits
//! while the shard has no owner, and is retried if the shard moves.

use crate::cores::CpuCoreAdminRequestSender;
use crate::host::{AdminCallDeadlineAndQuotaOwner, PeerBrokerCallError};
use crate::signal::run_until;
use crate::{ControlPlane, ControlPlaneErrorKind, Result, error};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use vela_engine::admin::{
    AdminRequest, AdminResponse, ShardTopicList, TopicNameRange, TopicRequest,
};
use vela_engine::cluster::{BrokerId, ClusterBroker, ClusterTopologySnapshot};
use vela_engine::message::CoreId;
use vela_engine::metadata::intent_id;
use vela_engine::name::TopicName;

/// Delay in milliseconds before retrying a request to the broker that owns a shard. A change in
/// cluster membership or shard ownership ends the delay early.
const RETRY_MS: u64 = 50;

/// The variants of [`AdminRequest`] that concern one shard.
#[derive(Clone, Serialize, Deserialize)]
pub enum ShardAdminRequest {
    /// An admin request about one topic. See [`AdminRequest::Topic`].
    Topic(TopicName, TopicRequest),
    /// Creates topics with the given properties. See [`AdminRequest::Create`].
    Create(Vec<TopicName>, Vec<(String, String)>),
    /// Moves a shard to another core (engine thread). See [`AdminRequest::MoveShard`].
    MoveToCore(u32, CoreId),
}

impl ShardAdminRequest {
    /// Converts a single-shard request. Any other request is returned unchanged as the error.
    pub(crate) fn of(request: AdminRequest) -> Result<Self, Box<AdminRequest>> {
        match request {
            AdminRequest::Topic { name, request } => Ok(Self::Topic(name, request)),
            AdminRequest::Create { names, properties } => Ok(Self::Create(names, properties)),
            AdminRequest::MoveShard { shard, to } => Ok(Self::MoveToCore(shard, to)),
            other => Err(Box::new(other)),
        }
    }

    fn into_request(self) -> AdminRequest {
        match self {
            Self::Topic(name, request) => AdminRequest::Topic { name, request },
            Self::Create(names, properties) => AdminRequest::Create { names, properties },
            Self::MoveToCore(shard, to) => AdminRequest::MoveShard { shard, to },
        }
    }

    fn shard(&self, shards: u32) -> u32 {
        match self {
            Self::Topic(name, _) => name.shard(shards),
            Self::Create(names, _) => names.first().map_or(0, |name| name.shard(shards)),
            Self::MoveToCore(shard, _) => *shard,
        }
    }

    /// Returns whether the request is read-only, and therefore safe to retry.
    pub fn only_reads(&self) -> bool {
        matches!(self, Self::Topic(_, request) if request.only_reads())
    }
}

/// Identifies a multi-step admin operation by its record in the metadata store. The operation's
/// steps are executed only while that record exists. Otherwise a broker that has lost the metadata
/// lock could delete a topic that was recreated after another broker completed the operation.
#[derive(Clone, Serialize, Deserialize)]
pub struct AdminOperationFencingToken {
    pub(crate) key: String,
    pub(crate) version: u64,
}

impl AdminOperationFencingToken {
    /// Returns the id by which cores identify the stored multi-step operation (intent), or `None`
    /// if this broker's copy of the cluster metadata does not have the operation, or not yet.
    async fn current_id(&self, cores: &CpuCoreAdminRequestSender) -> Result<Option<String>> {
        let stored = cores
            .host
            .get(self.key.clone())
            .await?
            .filter(|it| it.version == self.version);
        Ok(stored.map(|it| intent_id(&self.key, &it.value)))
    }
}

/// An admin request that is forwarded to the broker that owns a shard.
#[derive(Clone, Serialize, Deserialize)]
pub struct ForwardedShardRequest {
    /// The request to execute on the shard.
    pub request: ShardAdminRequest,
    /// The stored multi-step admin operation that this request is a step of, if any.
    pub fence: Option<AdminOperationFencingToken>,
}

/// Retry state of a request to a shard's owning broker. Retries continue until a deadline, and each
/// looks up the current owner.
struct ShardRequestRetryState<'a> {
    cores: &'a CpuCoreAdminRequestSender,
    map: Arc<ClusterTopologySnapshot>,
    limits: AdminCallDeadlineAndQuotaOwner,
}

impl<'a> ShardRequestRetryState<'a> {
    fn new(cores: &'a CpuCoreAdminRequestSender) -> Self {
        Self {
            cores,
            map: cores.host.map().unwrap_or_default(),
            limits: cores.limits(),
        }
    }

    fn refuse_stuck(&self, shard: u32) -> Result<()> {
        let refusal = self.cores.routing.stuck_refusal(shard);
        refusal.map_or(Ok(()), |text| Err(ControlPlaneErrorKind::Stuck.with(&text)))
    }

    /// Waits until the next retry, or fails at the deadline. `why` describes the last attempt's
    /// failure.
    async fn pause(&mut self, shard: u32, why: &str) -> Result<()> {
        self.refuse_stuck(shard)?;
        let host = &self.cores.host;
        if host.now_ms() + RETRY_MS >= self.limits.deadline_ms {
            let seconds = self.cores.timeout.as_secs();
            return Err(error::unavailable(&format!(
                "Shard {shard} has not been available for {seconds} s. {why}; see `vela why`"
            )));
        }
        run_until(host.sleep(RETRY_MS), host.map_changed(&self.map)).await;
        self.map = host.map().unwrap_or_default();
        Ok(())
    }
}

/// Returns the live broker that owns a shard, if any.
pub fn owner(map: &ClusterTopologySnapshot, shard: u32) -> Option<&ClusterBroker> {
    map.peer(map.placement(shard).owner?)
}

const NO_OWNER: &str = "No broker has taken it over";

fn not_loaded(peer: &ClusterBroker) -> String {
    format!("Broker {} has not loaded it", peer.name)
}

/// Returns the broker that serves a topic, or `None` if that is this broker. Waits while the
/// topic's shard is moving instead of failing, because clients back off longer after each failure.
pub async fn locate(control: &ControlPlane, topic: &TopicName) -> Result<Option<ClusterBroker>> {
    if control.host.map().is_none() {
        return Ok(None);
    }
    let shard = topic.shard(control.cores.routing.shards());
    let mut attempts = ShardRequestRetryState::new(&control.cores);
    loop {
        attempts.refuse_stuck(shard)?;
        let map = Arc::clone(&attempts.map);
        let why = match (map.serving(shard), owner(&map, shard)) {
            (Some(peer), _) => return Ok((peer.id != map.me).then(|| peer.clone())),
            (None, Some(owner)) => format!("It is leaving broker {}", owner.name),
            (None, None) => NO_OWNER.to_owned(),
        };
        attempts.pause(shard, &why).await?;
    }
}

/// Sends a request to the shard's owner and returns the response, which is never
/// [`AdminResponse::NotOwner`].
pub(crate) async fn ask(
    cores: &CpuCoreAdminRequestSender,
    request: ShardAdminRequest,
) -> Result<AdminResponse> {
    let (shard, only_reads) = (request.shard(cores.routing.shards()), request.only_reads());
    let call = ForwardedShardRequest {
        request,
        fence: cores.fence.clone(),
    };
    let mut attempts = ShardRequestRetryState::new(cores);
    loop {
        let (map, limits) = (Arc::clone(&attempts.map), attempts.limits);
        let Some(owner) = owner(&map, shard) else {
            attempts.pause(shard, NO_OWNER).await?;
            continue;
        };
        let outcome = match owner.id == map.me {
            true => Ok(ask_here(cores, call.clone(), limits).await?),
            false => cores.host.call_shard(owner.id, &call, limits).await,
        };
        let why = match outcome {
            Ok(AdminResponse::NotOwner)
                if let Some(fence) = &call.fence
                    && fence.current_id(cores).await?.is_none() =>
            {
                return Err(ControlPlaneErrorKind::OutcomeUnknown
                    .with("Another broker has completed the call"));
            }
            Ok(AdminResponse::NotOwner) => not_loaded(owner),
            Ok(answer) => return Ok(answer),
            Err(PeerBrokerCallError::NotSent(why)) => why,
            Err(PeerBrokerCallError::Lost(why)) if only_reads => why,
            Err(PeerBrokerCallError::Lost(why)) => {
                let text = format!("{why}; whether a change was made is not known");
                return Err(ControlPlaneErrorKind::OutcomeUnknown.with(&text));
            }
            Err(PeerBrokerCallError::Answered(error))
                if only_reads && error.kind() == ControlPlaneErrorKind::Unavailable =>
            {
                error.to_string()
            }
            Err(PeerBrokerCallError::Answered(error)) => return Err(error),
        };
        attempts.pause(shard, &why).await?;
    }
}

async fn ask_here(
    cores: &CpuCoreAdminRequestSender,
    call: ForwardedShardRequest,
    limits: AdminCallDeadlineAndQuotaOwner,
) -> Result<AdminResponse> {
    let shard = call.request.shard(cores.routing.shards());
    let mut request = call.request.into_request();
    if let Some(fence) = call.fence {
        let Some(intent) = fence.current_id(cores).await? else {
            return Ok(AdminResponse::NotOwner);
        };
        // The core checks again that the multi-step operation (intent) is still stored, because
        // this thread may stall. Cores do not know metadata key versions, so the operation is
        // identified by id.
        request = AdminRequest::Fenced {
            intent,
            request: Box::new(request),
        };
    }
    // Do not wait in a core (engine thread) for the shard to load, because that would block
    // requests for other shards.
    if !cores.routing.is_here(shard) {
        return Ok(AdminResponse::NotOwner);
    }
    cores
        .host
        .ask_core(cores.routing.owner(shard), request, limits)
        .await
}

/// Handles a shard request forwarded by another broker.
pub async fn answer(
    cores: &CpuCoreAdminRequestSender,
    call: ForwardedShardRequest,
) -> Result<AdminResponse> {
    ask_here(cores, call, cores.limits()).await
}

/// A request to list the topics of a namespace in the given shards.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListShardTopicsRequest {
    shards: Vec<u32>,
    namespace: String,
    /// The range of names to list.
    range: TopicNameRange,
}

/// Returns the topic listing of every shard in the cluster exactly once, as reported by the shard's
/// owner. Shards that are moving are retried.
pub(crate) async fn inventory(
    cores: &CpuCoreAdminRequestSender,

    namespace: &str,
    range: &TopicNameRange,
) -> Result<Vec<ShardTopicList>> {
    let mut missing: BTreeSet<u32> = (0..cores.routing.shards()).collect();
    let (mut attempts, mut whole) = (ShardRequestRetryState::new(cores), Vec::new());
    loop {
        let (map, limits) = (Arc::clone(&attempts.map), attempts.limits);
        let mut by_owner: BTreeMap<BrokerId, Vec<u32>> = BTreeMap::new();
        for shard in &missing {
            if let Some(owner) = owner(&map, *shard) {
                by_owner.entry(owner.id).or_default().push(*shard);
            }
        }
        let me = map.me;
        let asked = by_owner.into_iter().map(|(id, shards)| async move {
            let wanted = ListShardTopicsRequest {
                shards,
                namespace: namespace.to_owned(),
                range: range.clone(),
            };
            match id == me {
                true => own_inventory(cores, wanted)
                    .await
                    .map(|found| (id, Ok(found))),
                false => Ok((id, cores.host.call_inventory(id, &wanted, limits).await)),
            }
        });
        let mut failures = BTreeMap::new();
        for outcome in join_all(asked).await {
            match outcome? {
                (_, Ok(found)) => {
                    whole.extend(found.into_iter().filter(|it| missing.remove(&it.shard)))
                }
                (id, Err(error)) => drop(failures.insert(id, error.to_string())),
            }
        }
        let Some(&shard) = missing.first() else {
            return Ok(whole);
        };
        let why = match owner(&map, shard) {
            Some(owner) => failures
                .remove(&owner.id)
                .unwrap_or_else(|| not_loaded(owner)),
            None => NO_OWNER.to_owned(),
        };
        attempts.pause(shard, &why).await?;
    }
}

/// Returns the topic listings of the requested shards that this broker's cores own. A shard that is
/// moving between cores may appear twice. A shard that the broker cannot load is included if it is
/// known to contain no topics of the namespace.
pub async fn own_inventory(
    cores: &CpuCoreAdminRequestSender,
    ListShardTopicsRequest {
        shards,
        namespace,
        range,
    }: ListShardTopicsRequest,
) -> Result<Vec<ShardTopicList>> {
    let limits = cores.limits();
    let asked = cores.ids().map(|core| {
        let (shards, range) = (shards.clone(), range.clone());
        let request = AdminRequest::InventoryPage { shards, range };
        cores.host.ask_core(core, request, limits)
    });
    let mut all = Vec::new();
    for answer in join_all(asked).await {
        match answer? {
            AdminResponse::Inventory(more) => all.extend(more),
            other => return Err(error::unexpected(&other)),
        }
    }
    if shards.iter().any(|it| cores.routing.is_stuck(*it)) {
        let end = cores
            .host
            .sleep(limits.deadline_ms.saturating_sub(cores.host.now_ms()));
        let empty = run_until(end, cores.host.stuck_without(namespace)).await;
        // If that query failed, the shards that cannot be loaded stay missing from the result,
        // which makes the topic listing fail.
        for shard in empty.into_iter().flatten().flatten() {
            all.push(ShardTopicList {
                shard,
                topics: Vec::new(),
                damage: None,
            });
        }
    }
    Ok(all)
}

//! Client for sending admin requests to the cores (engine threads). In a cluster, a request about a
//! topic goes to the broker that owns the topic.

use crate::forward::{self, AdminOperationFencingToken, ShardAdminRequest};
use crate::host::AdminCallDeadlineAndQuotaOwner;
use crate::{ControlPlaneEnvironment, ControlPlaneError, ControlPlaneErrorKind, Result, error};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use vela_engine::ShardToCoreMap;
use vela_engine::admin::{
    AdminRequest, AdminResponse, ShardTopicList, TopicNameRange, TopicRequest,
};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;
use vela_limiter::Owner;

/// Maximum number of concurrent requests to the cores (engine threads) per admin call: in a
/// cluster, and (`LOCAL_WINDOW`) on a single broker. A queued request's timeout starts when it is
/// sent.
const WINDOW: usize = 256;
const LOCAL_WINDOW: usize = 64;
/// Reduced limit on an admin call's concurrent requests to the cores (engine threads), used at
/// first and while responses are slow. The requests may queue for the same disk, and the last one
/// must still meet its timeout.
const FIRST_WINDOW: usize = 16;
/// Delay in milliseconds before retrying a request during which a shard moved to another core
/// (engine thread).
const RETRY_MS: u64 = 5;

fn failed(text: &str) -> ControlPlaneError {
    ControlPlaneErrorKind::Failed.with(text)
}

/// Sends requests to the cores (engine threads), limiting their concurrency and duration.
#[derive(Clone)]
pub struct CpuCoreAdminRequestSender {
    pub(crate) host: Arc<dyn ControlPlaneEnvironment>,
    /// Maps each shard (a subset of the topics) to the core (engine thread) of this broker that
    /// serves it.
    pub routing: Arc<ShardToCoreMap>,
    /// The tenant or role whose share of the broker's memory and concurrency limits is charged for
    /// the requests.
    pub owner: Owner,
    /// Timeout of each request, including time spent waiting.
    pub timeout: Duration,
    /// Identifies the stored multi-step admin operation that the requests belong to, if any. The
    /// requests are executed only while that operation is still stored.
    pub(crate) fence: Option<AdminOperationFencingToken>,
}

impl CpuCoreAdminRequestSender {
    pub(crate) fn new(
        host: Arc<dyn ControlPlaneEnvironment>,
        routing: Arc<ShardToCoreMap>,
        timeout: Duration,
    ) -> Self {
        Self {
            host,
            routing,
            owner: Owner::BROKER,
            timeout,
            fence: None,
        }
    }

    /// Returns the deadline for a request that starts now, and the tenant or role that is charged
    /// for it.
    pub(crate) fn limits(&self) -> AdminCallDeadlineAndQuotaOwner {
        let deadline_ms = self.host.now_ms() + self.timeout.as_millis() as u64;
        AdminCallDeadlineAndQuotaOwner {
            owner: self.owner,
            deadline_ms,
        }
    }

    /// Returns the ids of all cores (engine threads) of this broker.
    pub fn ids(&self) -> Range<CoreId> {
        0..self.routing.cores()
    }

    /// Sends a request to the core (engine thread) that owns a topic.
    pub async fn ask(&self, name: &TopicName, request: TopicRequest) -> Result<AdminResponse> {
        let name = name.clone();
        let core = self.core_of(&name);
        let asks_existence = matches!(request, TopicRequest::Clients);
        match self
            .ask_core(core, AdminRequest::Topic { name, request })
            .await?
        {
            // The stored data of the topic's shard is damaged. Return an error, so that callers do
            // not conclude that the topic is missing.
            AdminResponse::Failed(text) if asks_existence => Err(failed(&text)),
            answer => Ok(answer),
        }
    }

    /// Returns the core (engine thread) that owns a topic's shard, or that owned it last.
    pub fn core_of(&self, name: &TopicName) -> CoreId {
        self.routing.route(name).core
    }

    /// Returns whether a non-partitioned topic or a partition with exactly this name exists.
    pub async fn exists(&self, name: &TopicName) -> Result<bool> {
        match self.ask(name, TopicRequest::Clients).await? {
            AdminResponse::Clients { .. } => Ok(true),
            AdminResponse::NoTopic => Ok(false),
            other => Err(error::from_topic_answer(name, "", other)),
        }
    }

    /// Sends a request to one core (engine thread) and waits for the response. In a cluster, a
    /// request about a single shard goes to the core that owns the shard, on any broker.
    pub async fn ask_core(&self, core: CoreId, request: AdminRequest) -> Result<AdminResponse> {
        let request = match self.host.map() {
            None => request,
            Some(_) => match ShardAdminRequest::of(request) {
                Ok(request) => return forward::ask(self, request).boxed().await,
                Err(request) => *request,
            },
        };
        self.host.ask_core(core, request, self.limits()).await
    }

    /// Sends several requests concurrently. The answers are in the order of the requests.
    pub async fn ask_all(
        &self,
        requests: Vec<(CoreId, AdminRequest)>,
    ) -> Result<Vec<AdminResponse>> {
        let mut answers: Vec<Option<AdminResponse>> = requests.iter().map(|_| None).collect();
        let store = |index, answer: Result<AdminResponse>| {
            if let Some(slot) = answers.get_mut(index) {
                *slot = Some(answer?);
            }
            Ok(true)
        };
        self.ask_each(requests, store).await?;
        Ok(answers.into_iter().flatten().collect())
    }

    /// Sends several requests concurrently, and passes each outcome to `take` with the request's
    /// index. Once `take` returns false, the requests in flight are awaited and no more are sent.
    /// An error of `take` ends the call at once.
    pub(crate) async fn ask_each(
        &self,
        requests: Vec<(CoreId, AdminRequest)>,
        mut take: impl FnMut(usize, Result<AdminResponse>) -> Result<bool>,
    ) -> Result<()> {
        let mut running = FuturesUnordered::new();
        let (mut requests, mut window) = (requests.into_iter().enumerate(), FIRST_WINDOW);
        let widest = self.host.map().map_or(LOCAL_WINDOW, |_| WINDOW);
        loop {
            let (free, begun) = (window.saturating_sub(running.len()), self.host.now_ms());
            for (index, (core, request)) in requests.by_ref().take(free) {
                running.push(async move { (index, begun, self.ask_core(core, request).await) });
            }
            let Some((index, begun, answer)) = running.next().await else {
                return Ok(());
            };

            window = match Duration::from_millis(self.host.now_ms() - begun) < self.timeout / 8 {
                true => widest.min(window + 1),
                false => FIRST_WINDOW.max(window - 1),
            };
            if !take(index, answer)? {
                requests.by_ref().for_each(drop);
            }
        }
    }

    /// Sends a request to every core (engine thread), and retries until no shard moved between
    /// cores during the attempt, so that the responses cover each shard exactly once. Fails if
    /// shards keep moving until the timeout.
    async fn ask_every_shard(
        &self,
        request: impl Fn() -> AdminRequest,
    ) -> Result<Vec<AdminResponse>> {
        let deadline = self.limits().deadline_ms;
        while self.host.now_ms() < deadline {
            if let Some(version) = self.routing.version() {
                let answers = self
                    .ask_all(self.ids().map(|core| (core, request())).collect())
                    .await?;
                if self.routing.version() == Some(version) {
                    return Ok(answers);
                }
            }
            self.host.sleep(RETRY_MS).await;
        }
        Err(error::shards_moving())
    }

    /// Begins a paged scan of the topics on all cores (engine threads).
    pub fn scan(&self) -> ShardOwnershipSnapshot {
        let routing = Arc::clone(&self.routing);
        // Read the routing table's version before the shard owners, so that a shard move in between
        // is detected.
        let version = routing.version();
        let owners = (0..routing.shards())
            .map(|shard| routing.owner(shard))
            .collect();
        ShardOwnershipSnapshot {
            routing,
            version,
            owners,
        }
    }

    /// Sends the same request to several topics. Returns each topic with its response, in the order
    /// of `names`.
    pub async fn ask_topics<'a>(
        &self,
        names: &'a [TopicName],
        request: impl Fn() -> TopicRequest,
    ) -> Result<Vec<(&'a TopicName, AdminResponse)>> {
        let requests = names.iter().map(|name| {
            let core = self.core_of(name);
            let (name, request) = (name.clone(), request());
            (core, AdminRequest::Topic { name, request })
        });
        let answers = self.ask_all(requests.collect()).await?;
        Ok(names.iter().zip(answers).collect())
    }

    /// Lists a range of a namespace's topic names from every shard. In a cluster, this includes the
    /// shards of all brokers.
    pub(crate) async fn inventory(
        &self,
        namespace: &str,
        range: &TopicNameRange,
    ) -> Result<Vec<ShardTopicList>> {
        if self.host.map().is_some() {
            return forward::inventory(self, namespace, range).await;
        }
        let request = || AdminRequest::InventoryPage {
            shards: (0..self.routing.shards()).collect(),
            range: range.clone(),
        };
        let mut shards = Vec::new();
        for answer in self.ask_every_shard(request).await? {
            match answer {
                AdminResponse::Inventory(more) => shards.extend(more),
                other => return Err(error::unexpected(&other)),
            }
        }
        Ok(shards)
    }

    /// Fails if a shard's stored data is damaged, because topic lists would omit that shard's
    /// topics.
    pub async fn check_shards(&self, namespace: &str) -> Result<()> {
        if self.host.map().is_some() {
            let shards = forward::inventory(self, namespace, &TopicNameRange::default()).await?;
            let damage = shards.into_iter().find_map(|shard| shard.damage);
            return damage.map_or(Ok(()), |text| Err(failed(&text)));
        }
        for answer in self.ask_every_shard(|| AdminRequest::CheckShards).await? {
            if let AdminResponse::Failed(text) = answer {
                return Err(failed(&text));
            }
        }
        Ok(())
    }

    /// Creates topics, and returns those that already existed.
    pub(crate) async fn create_topics(
        &self,
        names: Vec<TopicName>,
        properties: &[(String, String)],
    ) -> Result<Vec<String>> {
        let mut by_shard: BTreeMap<u32, Vec<TopicName>> = BTreeMap::new();
        for name in names {
            by_shard
                .entry(name.shard(self.routing.shards()))
                .or_default()
                .push(name);
        }
        let requests = by_shard.into_values().filter_map(|names| {
            let core = self.core_of(names.first()?);
            let properties = properties.to_vec();
            Some((core, AdminRequest::Create { names, properties }))
        });
        let mut before = Vec::new();
        for answer in self.ask_all(requests.collect()).await? {
            match answer {
                AdminResponse::Created { existed } => before.extend(existed),
                AdminResponse::Crowded(text) => return Err(error::unavailable(&text)),
                AdminResponse::Failed(text) => return Err(error::internal(&text)),
                other => return Err(error::unexpected(&other)),
            }
        }
        Ok(before)
    }

    /// Sends a modifying request to each topic in `names`, ignoring topics that no longer exist.
    /// Only for work that is repeated until it succeeds; an admin call uses [`crate::changes`].
    pub(crate) async fn change_topics(
        &self,
        names: &[TopicName],
        request: fn() -> TopicRequest,
    ) -> Result<()> {
        for (name, answer) in self.ask_topics(names, request).await? {
            match answer {
                AdminResponse::Done | AdminResponse::NoTopic => {}
                other => return Err(error::from_topic_answer(name, "", other)),
            }
        }
        Ok(())
    }
}

/// Records which core (engine thread) owned each shard at the start of a paged scan of the topics.
/// The scan is too expensive to restart when a shard moves.
///
/// A shard's topics are accepted only from the core that owned the shard at the start. No topic is
/// seen twice, but the topics of a shard that moves may be missed.
#[derive(Clone)]
pub struct ShardOwnershipSnapshot {
    routing: Arc<ShardToCoreMap>,
    version: Option<u64>,
    owners: Arc<[CoreId]>,
}

impl ShardOwnershipSnapshot {
    /// Returns true if no shard has moved between cores since the topic scan began, so that no
    /// topic has been missed so far.
    pub fn is_complete(&self) -> bool {
        self.version.is_some() && self.version == self.routing.version()
    }

    /// Returns whether `topic`, from a page returned by `core`, belongs in the scan's results.
    pub fn includes(&self, core: CoreId, topic: &TopicName) -> bool {
        let shard = || topic.shard(self.routing.shards()) as usize;
        self.is_complete() || self.owners.get(shard()) == Some(&core)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_during_a_move_takes_each_topic_from_one_core() {
        let routing = Arc::new(ShardToCoreMap::new(2, 2));
        // Both shards have moved to another core since this scan began.
        let scan = ShardOwnershipSnapshot {
            routing: Arc::clone(&routing),
            version: None,
            owners: [1, 0].into(),
        };
        assert!(!scan.is_complete());
        for number in 0..8 {
            let topic = TopicName::parse(&format!("t{number}")).unwrap();
            let owner = routing.route(&topic).core;
            assert!(!scan.includes(owner, &topic));
            assert!(scan.includes(1 - owner, &topic));
        }
    }
}

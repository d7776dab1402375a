//! The client of the cores. In a cluster, a request about a topic goes to the broker that owns it.

use crate::forward::{self, IntentFence, ShardRequest};
use crate::host::CallLimits;
use crate::{ControlError, ErrorKind, Host, Result, error};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use vela_engine::RoutingTable;
use vela_engine::admin::{Answer, NameRange, Request, ShardInventory, TopicRequest};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;
use vela_limiter::Owner;

/// Requests of one call that are begun at once, in a cluster and in a single broker. The time of
/// the others does not run yet.
const WINDOW: usize = 256;
const LOCAL_WINDOW: usize = 64;
/// The window at first, and while answers are slow. Requests may queue for one disk, and the last must still be in time.
const FIRST_WINDOW: usize = 16;
/// The pause before a request that a moving shard has spoiled is made again, milliseconds.
const RETRY_MS: u64 = 5;

fn failed(text: &str) -> ControlError {
    ErrorKind::Failed.with(text)
}

/// Sends requests to the cores, and bounds their number and duration.
#[derive(Clone)]
pub struct CoreClient {
    pub(crate) host: Arc<dyn Host>,
    /// Which core of this broker has which shard.
    pub routing: Arc<RoutingTable>,
    /// Whose shares the requests take.
    pub owner: Owner,
    /// How long a request may take, waiting included.
    pub timeout: Duration,
    /// The intent whose steps the requests are.
    pub(crate) fence: Option<IntentFence>,
}

impl CoreClient {
    pub(crate) fn new(host: Arc<dyn Host>, routing: Arc<RoutingTable>, timeout: Duration) -> Self {
        Self {
            host,
            routing,
            owner: Owner::BROKER,
            timeout,
            fence: None,
        }
    }

    /// Those of a request that begins now.
    pub(crate) fn limits(&self) -> CallLimits {
        let deadline_ms = self.host.now_ms() + self.timeout.as_millis() as u64;
        CallLimits {
            owner: self.owner,
            deadline_ms,
        }
    }

    /// The numbers of all cores.
    pub fn ids(&self) -> Range<CoreId> {
        0..self.routing.cores()
    }

    /// Sends a request to the core that owns a topic.
    pub async fn ask(&self, name: &TopicName, request: TopicRequest) -> Result<Answer> {
        let name = name.clone();
        let core = self.core_of(&name);
        let asks_existence = matches!(request, TopicRequest::Clients);
        match self
            .ask_core(core, Request::Topic { name, request })
            .await?
        {
            // The topic's shard is damaged: no caller may conclude that the topic is missing.
            Answer::Failed(text) if asks_existence => Err(failed(&text)),
            answer => Ok(answer),
        }
    }

    /// The core that has a topic's shard, or had it last.
    pub fn core_of(&self, name: &TopicName) -> CoreId {
        self.routing.route(name).core
    }

    /// Whether a topic that holds messages has exactly this name.
    pub async fn exists(&self, name: &TopicName) -> Result<bool> {
        match self.ask(name, TopicRequest::Clients).await? {
            Answer::Clients { .. } => Ok(true),
            Answer::NoTopic => Ok(false),
            other => Err(error::of_answer(name, "", other)),
        }
    }

    /// Sends a request to one core, and waits for its answer. In a cluster, a request about one
    /// shard goes to the core that has it, on any broker.
    pub async fn ask_core(&self, core: CoreId, request: Request) -> Result<Answer> {
        let request = match self.host.map() {
            None => request,
            Some(_) => match ShardRequest::of(request) {
                Ok(request) => return forward::ask(self, request).boxed().await,
                Err(request) => *request,
            },
        };
        self.host.ask_core(core, request, self.limits()).await
    }

    /// Sends several requests concurrently. The answers are in the order of the requests.
    pub async fn ask_all(&self, requests: Vec<(CoreId, Request)>) -> Result<Vec<Answer>> {
        let mut running = FuturesUnordered::new();
        let mut answers: Vec<Option<Answer>> = requests.iter().map(|_| None).collect();
        let (mut requests, mut window) = (requests.into_iter().enumerate(), FIRST_WINDOW);
        let widest = self.host.map().map_or(LOCAL_WINDOW, |_| WINDOW);
        loop {
            let (free, begun) = (window.saturating_sub(running.len()), self.host.now_ms());
            for (index, (core, request)) in requests.by_ref().take(free) {
                running.push(async move { (index, begun, self.ask_core(core, request).await) });
            }
            let Some((index, begun, answer)) = running.next().await else {
                break;
            };

            window = match Duration::from_millis(self.host.now_ms() - begun) < self.timeout / 8 {
                true => widest.min(window + 1),
                false => FIRST_WINDOW.max(window - 1),
            };
            if let Some(slot) = answers.get_mut(index) {
                *slot = Some(answer?);
            }
        }
        Ok(answers.into_iter().flatten().collect())
    }

    /// Sends a request to every core, again and again until no shard has moved meanwhile. The answers then cover each
    /// shard exactly once. Fails if shards keep moving until the timeout.
    async fn ask_every_shard(&self, request: impl Fn() -> Request) -> Result<Vec<Answer>> {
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

    /// Begins a paged scan of all cores.
    pub fn scan(&self) -> ShardScan {
        let routing = Arc::clone(&self.routing);
        // Read before the owners, so that a move in between changes it.
        let version = routing.version();
        let owners = (0..routing.shards())
            .map(|shard| routing.owner(shard))
            .collect();
        ShardScan {
            routing,
            version,
            owners,
        }
    }

    /// Sends the same request about several topics. Returns each topic with its answer, in the order of `names`.
    pub async fn ask_topics<'a>(
        &self,
        names: &'a [TopicName],
        request: impl Fn() -> TopicRequest,
    ) -> Result<Vec<(&'a TopicName, Answer)>> {
        let requests = names.iter().map(|name| {
            let core = self.core_of(name);
            let (name, request) = (name.clone(), request());
            (core, Request::Topic { name, request })
        });
        let answers = self.ask_all(requests.collect()).await?;
        Ok(names.iter().zip(answers).collect())
    }

    /// A range of the names of a namespace, from every shard. In a cluster those are the shards of all brokers.
    pub(crate) async fn inventory(
        &self,
        namespace: &str,
        range: &NameRange,
    ) -> Result<Vec<ShardInventory>> {
        if self.host.map().is_some() {
            return forward::inventory(self, namespace, range).await;
        }
        let request = || Request::InventoryPage {
            shards: (0..self.routing.shards()).collect(),
            range: range.clone(),
        };
        let mut shards = Vec::new();
        for answer in self.ask_every_shard(request).await? {
            match answer {
                Answer::Inventory(more) => shards.extend(more),
                other => return Err(error::unexpected(&other)),
            }
        }
        Ok(shards)
    }

    /// Fails while a shard is damaged, because lists leave out its topics.
    pub async fn check_shards(&self, namespace: &str) -> Result<()> {
        if self.host.map().is_some() {
            let shards = forward::inventory(self, namespace, &NameRange::default()).await?;
            let damage = shards.into_iter().find_map(|shard| shard.damage);
            return damage.map_or(Ok(()), |text| Err(failed(&text)));
        }
        for answer in self.ask_every_shard(|| Request::CheckShards).await? {
            if let Answer::Failed(text) = answer {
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
            Some((core, Request::Create { names, properties }))
        });
        let mut before = Vec::new();
        for answer in self.ask_all(requests.collect()).await? {
            match answer {
                Answer::Created { existed } => before.extend(existed),
                Answer::Crowded(text) => return Err(error::unavailable(&text)),
                Answer::Failed(text) => return Err(error::internal(&text)),
                other => return Err(error::unexpected(&other)),
            }
        }
        Ok(before)
    }

    /// Applies a change to those of `names` that still exist.
    pub(crate) async fn change_topics(
        &self,
        names: &[TopicName],
        request: fn() -> TopicRequest,
    ) -> Result<()> {
        for (name, answer) in self.ask_topics(names, request).await? {
            match answer {
                Answer::Done | Answer::NoTopic => {}
                other => return Err(error::of_answer(name, "", other)),
            }
        }
        Ok(())
    }
}

/// The owners of the shards at the start of a paged scan, which is too expensive to repeat when a shard moves.
///
/// Each shard is taken only from the core that owned it then. So no topic is seen twice, but the topics of a shard that
/// moves may be missing.
#[derive(Clone)]
pub struct ShardScan {
    routing: Arc<RoutingTable>,
    version: Option<u64>,
    owners: Arc<[CoreId]>,
}

impl ShardScan {
    /// Whether no shard has moved since the scan began, so that no topic is missing so far.
    pub fn is_complete(&self) -> bool {
        self.version.is_some() && self.version == self.routing.version()
    }

    /// Whether a topic in a page that `core` has sent belongs to the scan.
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
        let routing = Arc::new(RoutingTable::new(2, 2));
        // Both shards have changed their core since this scan began.
        let scan = ShardScan {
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

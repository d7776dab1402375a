//! Loads an unloaded (idle) topic on first use. Requests for the topic wait in order until it is
//! loaded.
//!
//! A small topic's state is read from disk (its catalog file) and decoded (unpacked) immediately;
//! the limits on commands and reads bound that work. Large (*heavy*) topics are queued for both
//! steps, are paced by their size, and need free memory.

use std::collections::{BTreeMap, VecDeque};

use vela_base::invariant::subtract;
use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner};
use vela_log::idle::IdleTopic;
use vela_log::idle::large::LOAD_COPIES;
use vela_log::idle::weight::SUBSCRIPTION_BYTES;
use vela_log::wal::WalError;
use vela_log::{REMEDY, TopicId};

use super::{Shard, ShardContext};
use crate::admin::{AdminRequest, AdminResponder, AdminResponse, TopicRequest};
use crate::base::cost;
use crate::base::error_code;
use crate::base::keys::TopicKey;
use crate::base::timers::PeriodicCheckKind;
use crate::compaction::delete_companion;
use crate::message::{ProducerOrConsumerRef, ShardMessage};
use crate::name::TopicName;
use crate::topic::lifetime::idle::IdleTopicCheckResult;
use crate::topic::{compaction, residence, segment};

/// Maximum number of clients and requests that may wait for topics to load in one shard. Further
/// ones get a retryable error.
const MAX_WAITERS: usize = 16_384;
/// The in-memory size in bytes at which a topic counts as large, so that its loading is
/// rate-limited.
const HEAVY_BYTES: usize = 16 << 10;
/// The large topics whose state is being read from disk may together use the broker's working
/// memory divided by this number.
const READ_PARTS: u64 = 16;
/// Minimum interval between two log messages about topics that cannot be read, in milliseconds.
const REPORT_MS: u64 = 10_000;

/// A client, request or task that is waiting for an unloaded topic to be loaded.
pub(super) enum TopicLoadWaiter {
    /// A producer or consumer whose open request is suspended.
    Opening {
        client: ProducerOrConsumerRef,
        consumes: bool,
    },
    Request(Box<(AdminResponder, TopicName, TopicRequest)>),
    Check(PeriodicCheckKind, IdleTopicCheckResult),
    /// The topic's replicators, which start working once it is loaded.
    Replicators,
    /// The task that keeps topics with a large backlog loaded, so that listings and metrics show
    /// their subscriptions.
    Featured,
}

/// The topics that a shard is loading, and the requests waiting for them.
#[derive(Default)]
pub(super) struct PendingTopicLoads {
    waiters: BTreeMap<TopicId, Vec<TopicLoadWaiter>>,
    /// The queues of large unloaded topics whose state waits to be read from disk, and to be
    /// decoded.
    to_read: VecDeque<TopicId>,
    to_unpack: VecDeque<TopicId>,
    /// The memory accounted to each large topic from the read of its state until that state is
    /// decoded, and the total of those amounts.
    charges: BTreeMap<TopicId, Charge>,
    charged: u64,
    len: usize,
    silent_until: u64,
}

impl PendingTopicLoads {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Whether any large topic is queued for a loading step by [`unpack_heavy`].
    #[inline]
    pub(super) fn has_work(&self) -> bool {
        !self.to_unpack.is_empty()
    }

    fn push(&mut self, id: TopicId, waiter: TopicLoadWaiter) {
        self.waiters.entry(id).or_default().push(waiter);
        self.len += 1;
    }

    /// Takes the requests that wait for a topic's load, and releases the memory reserved for the
    /// load. There may be none if the shard has started to move.
    fn take(&mut self, id: TopicId) -> Vec<TopicLoadWaiter> {
        let bytes = self.charges.remove(&id).map_or(0, |it| it.bytes());
        subtract!(self.charged, bytes, "bytes of topics that are read");
        let waiters = self.waiters.remove(&id).unwrap_or_default();
        subtract!(self.len, waiters.len(), "requests that wait for topics");
        waiters
    }
}

/// Loads an unloaded topic, and then resumes `waiter`.
pub(super) fn load_for(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    id: TopicId,
    waiter: TopicLoadWaiter,
) {
    let growth = growth_at_load(shard, cx, id);
    if growth > 0 && !fits(&cx.engine.account, growth) {
        let why = "the broker is short of memory for its subscriptions (memoryLimit); try again";
        return refuse(shard, cx, waiter, why, false);
    }
    if shard.loading.len >= MAX_WAITERS {
        let why = format!("{MAX_WAITERS} requests wait for topics of its shard; try again");
        return refuse(shard, cx, waiter, &why, false);
    }
    let is_first = !shard.loading.waiters.contains_key(&id);
    shard.loading.push(id, waiter);
    if is_first {
        advance(shard, cx, id);
    }
}

/// Returns the loaded size of an unloaded topic in bytes, if it is at least `HEAVY_BYTES`.
fn heavy_bytes(shard: &Shard, id: TopicId) -> Option<usize> {
    let bytes = shard.commits.idle().get(id)?.loaded_bytes();
    (bytes >= HEAVY_BYTES).then_some(bytes)
}

fn is_stored(shard: &Shard, id: TopicId) -> bool {
    shard
        .commits
        .idle()
        .get(id)
        .is_some_and(IdleTopic::is_stored)
}

/// Starts the next loading step of a topic (reading its state from disk, or decoding it), or queues
/// a large topic for that step.
fn advance(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId) {
    match (is_stored(shard, id), heavy_bytes(shard, id)) {
        (true, None) => read(shard, cx, id),
        (true, Some(_)) => shard.loading.to_read.push_back(id),
        (false, None) => finish(shard, cx, id),
        (false, Some(_)) => shard.loading.to_unpack.push_back(id),
    }
    read_heavy(shard, cx);
}

/// Starts reading the state of queued large topics from disk, as far as the shard's part of the
/// memory allows.
fn read_heavy(shard: &mut Shard, cx: &mut ShardContext<'_>) {
    let shards = u64::from(cx.engine.routing.shards().max(1));
    let share = cx.engine.account.working_size() / READ_PARTS / shards;
    while shard.loading.charged <= share
        && let Some(id) = shard.loading.to_read.pop_front()
    {
        read(shard, cx, id);
    }
}

/// Loads queued large topics from their compact state within `budget`. Each subscription costs one
/// unit, as does other state of the same size.
#[cold]
pub(super) fn unpack_heavy(shard: &mut Shard, cx: &mut ShardContext<'_>, budget: &mut usize) {
    while *budget > 0
        && !shard.unused.is_making_room(cx.engine)
        && let Some(id) = shard.loading.to_unpack.pop_front()
    {
        *budget = budget.saturating_sub(heavy_bytes(shard, id).unwrap_or(0) / SUBSCRIPTION_BYTES);
        // The topic's state may have been moved from memory to a catalog file on disk while it was
        // queued.
        match is_stored(shard, id) {
            true => read(shard, cx, id),
            false => finish(shard, cx, id),
        }
    }
    read_heavy(shard, cx);
}

/// Requests a read of an unloaded topic's state from disk. Reserves memory for a large topic's
/// state, for its large bitmaps, and for the new cursors of a scalable topic's segment.
fn read(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId) {
    let waiters = take_admitted(shard, cx, id);
    let large = shard
        .commits
        .idle()
        .get(id)
        .map_or(0, IdleTopic::large_bytes);
    let extra = growth_at_load(shard, cx, id) + LOAD_COPIES * large as u64;
    if waiters.is_empty() || (extra > 0 && !fits(&cx.engine.account, extra)) {
        let why = "the broker is short of memory for its acknowledgments (memoryLimit); try again";
        return waiters
            .into_iter()
            .for_each(|it| refuse(shard, cx, it, why, false));
    }
    if let bytes @ 1.. = extra + heavy_bytes(shard, id).unwrap_or(0) as u64 {
        let charge = cx
            .engine
            .account
            .charge(Kind::IdleTopics, Owner::BROKER, bytes);
        shard.loading.charges.insert(id, charge);
        shard.loading.charged += bytes;
    }
    waiters
        .into_iter()
        .for_each(|it| shard.loading.push(id, it));
    shard.commits.request_load(id);
}

/// Loads a topic from its compact in-memory state, and resumes the requests that waited for it.
fn finish(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId) {
    for waiter in take_admitted(shard, cx, id) {
        unpack(shard, cx, id);
        resume(shard, cx, id, waiter);
    }
}

/// Takes the requests that wait for a topic's load, rejecting those for which there is not enough
/// memory to load the topic.
fn take_admitted(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    id: TopicId,
) -> Vec<TopicLoadWaiter> {
    let mut admitted = Vec::new();
    for waiter in shard.loading.take(id) {
        let record = shard.commits.idle().get(id);
        let refusal = record.and_then(|it| admit(&cx.engine.account, it, &waiter).err());
        match (refusal, waiter) {
            (None, waiter) => admitted.push(waiter),
            (Some(cause), TopicLoadWaiter::Opening { client, .. }) => {
                if let Some((opening, _)) = shard.clients.take_opening(client) {
                    shard
                        .clients
                        .refuse(cx.engine, client, &opening, cost::refusal(cause));
                }
            }
            (Some(cause), waiter) => refuse(shard, cx, waiter, &cause.to_string(), false),
        }
    }
    admitted
}

/// Checks whether there is memory to load a topic for `waiter`. A client keeps the topic loaded, so
/// that counts as growth of its tenant. Consumers may use part of the memory reserve, because they
/// free memory. After any other waiter, the topic can be unloaded again.
fn admit(
    account: &Account,
    record: &IdleTopic,
    waiter: &TopicLoadWaiter,
) -> Result<(), OutOfMemory> {
    let bytes = record.loaded_bytes() as u64;
    let is_light = bytes < HEAVY_BYTES as u64;
    let is_exempt = match waiter {
        TopicLoadWaiter::Opening {
            consumes: false, ..
        } => false,
        TopicLoadWaiter::Opening { .. } if is_light => fits(account, bytes),
        TopicLoadWaiter::Opening { .. } => {
            account.needed() <= account.full_mark() + account.headroom() / 4
        }
        TopicLoadWaiter::Request(_)
        | TopicLoadWaiter::Check(..)
        | TopicLoadWaiter::Replicators
        | TopicLoadWaiter::Featured => is_light || fits(account, bytes),
    };
    match is_exempt {
        true => Ok(()),
        false => account.admit(Kind::Topics, cost::owner_of(record.name()), bytes),
    }
}

fn growth_at_load(shard: &Shard, cx: &ShardContext<'_>, id: TopicId) -> u64 {
    let growth = shard.commits.idle().get(id).and_then(|record| {
        let name = TopicName::parse(record.name()).ok()?;
        Some(segment::growth_at_load(cx.engine, &name, &record.summary()))
    });
    growth.unwrap_or(0)
}

/// Returns whether loading a topic of `bytes` fits in memory. Any load fits while memory is not
/// full, because topics too large for that are never unloaded.
fn fits(account: &Account, bytes: u64) -> bool {
    let needed = account.needed();
    needed <= account.full_mark() || needed + bytes <= account.limit() - account.headroom() / 4
}

/// Builds a loaded topic from its compact in-memory state. A topic with an invalid name stays
/// unloaded, because no client can refer to it.
fn unpack(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId) -> Option<TopicKey> {
    let record = shard.commits.idle().get(id)?;
    let (name, since) = (
        TopicName::parse(record.name()).ok()?,
        shard.idle.since(record, cx.now.ms),
    );
    let key = shard.topics.insert(name, shard.commits.unpack(id)?);
    let topic = &mut shard.topics[key];
    shard.clients.subscriptions += topic.subscription_count();
    shard.unused.place(topic, Some(0));
    compaction::claim_view(topic, &mut shard.commits, &shard.idle.take_companions(id));
    let notes = shard.idle.take_notes(id);
    shard.with_topic(cx, key, |topic, cx| {
        residence::resume(topic, cx, since, &notes)
    });
    cx.engine.counters.topic_loads += 1;
    Some(key)
}

/// Resumes a client, request or task that waited for its topic to be loaded. An earlier request may
/// have deleted the topic.
fn resume(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId, waiter: TopicLoadWaiter) {
    match waiter {
        _ if shard.commits.idle().get(id).is_some() => refuse(
            shard,
            cx,
            waiter,
            "the broker's own log names the cause",
            true,
        ),
        TopicLoadWaiter::Opening { client, .. } => {
            // The client may have closed the producer or consumer while it waited.
            if let Some((opening, _)) = shard.clients.take_opening(client) {
                shard.open(cx, client, opening);
            }
        }
        TopicLoadWaiter::Request(request) => {
            let (responder, name, request) = *request;
            shard.topic_request(cx, responder, &name, request);
        }
        TopicLoadWaiter::Replicators | TopicLoadWaiter::Featured => {}
        TopicLoadWaiter::Check(check, due) => {
            if let Some(key) = shard.topics.logged().get(&id).copied() {
                if due == IdleTopicCheckResult::Perhaps {
                    *shard.topics[key].residence.checked.of(check) = residence::seconds(cx.now.ms);
                }
                shard.check_topic(cx, key, check);
            }
        }
    }
}

fn refuse(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    waiter: TopicLoadWaiter,
    why: &str,
    lasts: bool,
) {
    let text = |name: &TopicName| format!("Topic {name} cannot be loaded: {why}");
    match waiter {
        TopicLoadWaiter::Opening { client, .. } => {
            if let Some((opening, _)) = shard.clients.take_opening(client) {
                let error = (error_code::TEMPORARY, text(opening.topic()));
                shard.clients.refuse(cx.engine, client, &opening, error);
            }
        }
        TopicLoadWaiter::Request(request) => {
            let (responder, name, _) = *request;
            let answer = if lasts {
                AdminResponse::Failed
            } else {
                AdminResponse::Crowded
            };
            cx.engine.answer(responder, answer(text(&name)));
        }
        // Background tasks need no response, because their next pass over the unloaded topics finds
        // the topic again.
        TopicLoadWaiter::Check(..) | TopicLoadWaiter::Replicators | TopicLoadWaiter::Featured => {}
    }
}

/// Handles the result of reading an unloaded topic's state from disk.
pub(super) fn topic_read(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    id: TopicId,
    result: Result<(), WalError>,
) {
    let Err(error) = result else {
        return advance(shard, cx, id);
    };
    let waiters = shard.loading.take(id);
    read_heavy(shard, cx);
    let is_damaged = matches!(error, WalError::Corrupt { .. });
    cx.engine.counters.log_read_errors += u64::from(!matches!(error, WalError::Bucket(_)));
    if shard.loading.silent_until <= cx.now.ms {
        shard.loading.silent_until = cx.now.ms + REPORT_MS;
        let topic = shard.commits.idle().get(id).map(|it| it.name());
        let error = error.to_string().replace(REMEDY, cx.engine.remedy());
        tracing::error!(shard = shard.commits.number, topic, %error, "an idle topic cannot be read");
    }
    for waiter in waiters {
        match &waiter {
            TopicLoadWaiter::Request(it)
                if is_damaged && matches!(it.2, TopicRequest::Delete { force: true }) =>
            {
                give_up(shard, cx, id, &it.1);
                resume(shard, cx, id, waiter);
            }
            _ if is_damaged => {
                let why = "its stored state is damaged; the broker's own log names the remedy";
                refuse(shard, cx, waiter, why, true);
            }
            _ => refuse(
                shard,
                cx,
                waiter,
                "its stored state could not be read; try again",
                false,
            ),
        }
    }
}

/// Replaces a damaged topic by an empty one, which can be deleted with its schemas and policies like any other.
fn give_up(shard: &mut Shard, cx: &mut ShardContext<'_>, id: TopicId, name: &TopicName) {
    if shard.commits.idle().get(id).is_some() {
        shard.commits.delete_idle(id);
        shard.idle.take_notes(id);
        for companion in shard.idle.take_companions(id) {
            delete_companion(&mut shard.commits, companion);
        }
        cx.common.namespaces.topic_changed(cx.engine, name, false);
        shard.create_topic(cx, name);
    }
}

/// Cancels all topic loads when the shard starts to move. Waiting clients were already rejected;
/// waiting admin requests are reposted so that they follow the shard.
pub(super) fn begin_drain(shard: &mut Shard, cx: &mut ShardContext<'_>) {
    for waiter in std::mem::take(&mut shard.loading)
        .waiters
        .into_values()
        .flatten()
    {
        if let TopicLoadWaiter::Request(request) = waiter {
            let (responder, name, request) = *request;
            let route = cx.engine.routing.route(&name);
            let request = Box::new(AdminRequest::Topic { name, request });
            cx.engine
                .post_to_shard(route, ShardMessage::Admin { responder, request });
        }
    }
}

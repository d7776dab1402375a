//! Decides which topics are unloaded from memory, and when: topics without clients, least recently
//! used first.
//!
//! A shard keeps as many unused topics as fit into its share of the memory. Beyond that share, a
//! topic is unloaded after [`UNUSED_MS`], and beyond twice the share immediately. While memory is
//! tight, only a few topics stay, and none with large bitmaps. One event loop iteration can unload
//! more topics than clients can open in an iteration.

use std::collections::{BTreeMap, BTreeSet};

use vela_base::invariant::subtract;
use vela_limiter::Level;
use vela_log::TopicState;
use vela_log::idle::large::{LARGE_BYTES, LOAD_COPIES, bitmap_bytes};
use vela_log::idle::weight::{TOPIC_BYTES, loaded_bytes};

use super::featured::{self, LargestBacklogTopics};
use super::idle::STEP_LOADS;
use super::{Shard, ShardContext};
use crate::base::keys::TopicKey;
use crate::context::EngineContext;
use crate::topic::admin::metrics::take_traffic;
use crate::topic::replication::reading::REPEAT_MS;
use crate::topic::residence::{self, IdleTopicPolicyCheckTimes};
use crate::topic::{Topic, compaction};

/// Bytes of topics without clients that a broker keeps loaded however short memory is.
const ALWAYS_KEPT: usize = 2 << 20;
/// While memory is plentiful, loaded topics without clients may use the broker's working memory
/// divided by this number.
const KEPT_PARTS: u64 = 8;
/// How long an unused topic stays loaded after its last use, in milliseconds, when the shard's
/// unused topics exceed their memory allowance.
const UNUSED_MS: u64 = 60_000;
/// Interval between checks of the broker's memory pressure, and between attempts to unload a busy
/// topic, in milliseconds.
const REVIEW_MS: u64 = 1000;
/// Delay before retrying to unload a topic right after its use, when it is usually just waiting for
/// a commit, in milliseconds.
const COMMIT_MS: u64 = 25;
/// Delay before retrying to unload a topic whose state was too large to pack into a compact record,
/// in milliseconds.
const TOO_LARGE_MS: u64 = 60_000;
/// Number of bytes of an unloaded topic's compact record that take as long to process as one
/// subscription.
pub(super) const UNIT_BYTES: usize = 1024;

/// The persistent topics of a shard that had no clients when they were last seen.
#[derive(Default)]
pub(super) struct UnusedTopicQueue {
    /// The size in bytes of each unused topic, ordered by its last use or next unload attempt
    /// (monotonic milliseconds).
    queue: BTreeMap<(u64, TopicKey), usize>,
    /// Total size of the queued topics, in bytes.
    bytes: usize,
    /// Whether the last event loop iteration ran out of budget before unloading all due topics.
    is_behind: bool,
    /// The topics queued for unloading whose state contains large bitmaps, such as acknowledgment
    /// sets, which are expensive to store and load.
    large: BTreeSet<(u64, TopicKey)>,
    /// The time of the next check of the unload queue.
    pub(super) review_at: Option<u64>,
    pub(super) featured: LargestBacklogTopics,
    /// The next time that unloaded topics are checked for a backlog large enough to keep them
    /// loaded.
    featured_at: u64,
}

impl UnusedTopicQueue {
    /// Queues a topic for unloading with timestamp `at`, or removes it from the queue if `at` is
    /// `None`.
    pub(super) fn place(&mut self, topic: &mut Topic, at: Option<u64>) {
        self.place_with(topic, at, loaded_bytes);
    }

    fn place_with(&mut self, topic: &mut Topic, at: Option<u64>, weigh: fn(&TopicState) -> usize) {
        let at = at.filter(|_| topic.is_persistent());
        if let Some(before) = std::mem::replace(&mut topic.residence.queued_at, at) {
            let bytes = self.queue.remove(&(before, topic.key)).unwrap_or(0);
            subtract!(self.bytes, bytes, "bytes of unused topics");
            self.large.remove(&(before, topic.key));
        }
        if let Some(at) = at {
            let bytes = weigh(&topic.state);
            self.queue.insert((at, topic.key), bytes);
            self.bytes += bytes;
            if bitmap_bytes(&topic.state) >= LARGE_BYTES {
                self.large.insert((at, topic.key));
            }
        }
        // Check the queue now, because a newly connected client may need the memory of the unused
        // topics.
        if !self.queue.is_empty() {
            self.review_at = Some(0);
        }
    }

    /// Returns whether unused topics are piling up because they are too busy to unload. A few large
    /// topics may stay busy indefinitely, so they alone do not count.
    pub(super) fn is_crowded(&self, cx: &EngineContext) -> bool {
        self.queue.len() > STEP_LOADS
            && self.bytes > kept(cx).saturating_mul(2).saturating_add(least(cx))
    }

    /// Returns whether memory is tight and the next event loop iteration will free some by
    /// unloading topics.
    pub(super) fn is_making_room(&self, cx: &EngineContext) -> bool {
        self.is_behind && cx.account.level() > Level::Roomy
    }

    /// Returns the next unused topic that is due for unloading.
    fn due(&self, cx: &EngineContext, now_ms: u64) -> Option<TopicKey> {
        let (kept, is_roomy) = (kept(cx), cx.account.level() == Level::Roomy);
        let is_short = cx.account.needed() >= cx.account.tight_mark();
        // A single topic may exceed its shard's whole allowance for unused topics, and must not be
        // reloaded for each request.
        let is_last = self.queue.len() == 1 && kept > 0;
        let stays_ms = match () {
            () if is_roomy && (is_last || self.bytes / 2 < kept) => UNUSED_MS,
            () if is_last && !is_short => REVIEW_MS,
            () => 0,
        };
        let first = self.queue.keys().next();
        let first = first.filter(|(at, _)| self.bytes > kept && at + stays_ms <= now_ms);
        // Storing and loading large bitmaps is expensive, so keep such topics briefly in case a
        // client reconnects.
        let stays_ms = if is_short { REVIEW_MS } else { UNUSED_MS };
        let large = self
            .large
            .first()
            .filter(|(at, _)| !is_roomy && at + stays_ms <= now_ms);
        first.or(large).map(|(_, key)| *key)
    }
}

fn least(cx: &EngineContext) -> usize {
    ALWAYS_KEPT / cx.routing.shards().max(1) as usize
}

/// Returns how many bytes of unused topics a shard may keep loaded at the current memory pressure.
fn kept(cx: &EngineContext) -> usize {
    let roomy = cx.account.working_size() / KEPT_PARTS / u64::from(cx.routing.shards().max(1));
    match cx.account.level() {
        _ if cx.settings.unload_topics_at_once => 0,
        Level::Roomy => usize::try_from(roomy).unwrap_or(usize::MAX).max(least(cx)),
        Level::Tight | Level::Full => least(cx),
    }
}

/// Records a use of a topic: a client connected or disconnected, or a request named it. The topic
/// may have been deleted since.
pub(super) fn note_use(shard: &mut Shard, key: TopicKey, now_ms: u64) {
    if let Some(topic) = shard.topics.find_mut(key) {
        (topic.residence.used_ms, topic.residence.checked) =
            (Some(now_ms), IdleTopicPolicyCheckTimes::default());
        let at = (!residence::has_clients(topic)).then_some(now_ms);
        shard.unused.place(topic, at);
    }
}

/// Unloads the topics that are due, at the end of an event loop iteration. Each topic and
/// subscription examined costs one unit of `budget`.
#[inline]
pub(crate) fn unload_unused(shard: &mut Shard, cx: &mut ShardContext<'_>, budget: &mut usize) {
    if !shard.clients.left.is_empty() || shard.unused.review_at.is_some_and(|at| at <= cx.now.ms) {
        review(shard, cx, budget);
    }
}

#[cold]
fn review(shard: &mut Shard, cx: &mut ShardContext<'_>, budget: &mut usize) {
    let now = cx.now.ms;
    shard.idle.attached.get_or_insert(residence::seconds(now));
    // Deduplicate the topics: computing a topic's size visits all its subscriptions, and many
    // consumers may have left together.
    for key in BTreeSet::from_iter(std::mem::take(&mut shard.clients.left)) {
        note_use(shard, key, now);
    }
    let is_able = !shard.is_draining() && !shard.commits.is_stuck();
    if is_able && now >= shard.unused.featured_at {
        shard.unused.featured_at = now + UNUSED_MS;
        featured::load(shard, cx);
    }
    while is_able && let Some(key) = shard.unused.due(cx.engine, now) {
        if *budget == 0 {
            (shard.unused.review_at, shard.unused.is_behind) = (Some(now), true);
            return;
        }
        *budget = budget.saturating_sub(1 + shard.topics[key].subscription_count());
        unload(shard, cx, key, budget);
    }
    shard.unused.is_behind = false;
    // Poll the memory pressure, because no event signals that memory has become tight. All shards
    // of a core poll at the same time.
    let has_more = shard.unused.bytes > kept(cx.engine).min(least(cx.engine))
        || !shard.unused.large.is_empty();
    let first = shard
        .unused
        .queue
        .keys()
        .next()
        .map(|(at, _)| *at)
        .filter(|at| *at > now);
    let next = (now + 1)
        .next_multiple_of(REVIEW_MS)
        .min(first.unwrap_or(u64::MAX));
    shard.unused.review_at = has_more.then_some(next);
}

/// Unloads a topic, or gives it a later place in the queue of topics to unload.
fn unload(shard: &mut Shard, cx: &mut ShardContext<'_>, key: TopicKey, budget: &mut usize) {
    let now = cx.now;
    if shard.unused.featured.keeps(&shard.topics[key], cx.engine) {
        return shard
            .unused
            .place(&mut shard.topics[key], Some(now.ms + UNUSED_MS));
    }
    let (topics, mut context) = shard.split(cx);
    let topic = &mut topics[key];
    topic.ensure_policies(&mut context);
    if residence::has_clients(topic) {
        return shard.unused.place(&mut shard.topics[key], None);
    }
    if residence::is_busy(topic, &context) {
        let is_fresh = topic
            .residence
            .used_ms
            .is_some_and(|at| now.ms < at + 4 * COMMIT_MS);
        let later = (now.ms + 1).next_multiple_of(if is_fresh { COMMIT_MS } else { REVIEW_MS });
        return shard.unused.place(&mut shard.topics[key], Some(later));
    }
    let (since, notes) = residence::take_notes(topic, &mut context);
    let can_return =
        LOAD_COPIES * bitmap_bytes(&topic.state) as u64 <= context.engine.account.headroom();
    if !can_return || !context.commits.pack(&mut topic.state, since) {
        *budget = 0;
        // Requeue the topic with a nominal size, because its real size would force all other topics
        // to be unloaded.
        let later = Some(now.ms + TOO_LARGE_MS);
        return (shard.unused).place_with(&mut shard.topics[key], later, |_| TOPIC_BYTES);
    }
    topic.leave_core(&mut context);
    let topic = &mut shard.topics[key];
    let (id, traffic) = (topic.state.id, take_traffic(topic, now));
    cx.common.namespaces.add_traffic(&topic.name, traffic);
    subtract!(
        shard.clients.subscriptions,
        topic.subscription_count(),
        "subscriptions"
    );
    shard.idle.put_notes(id, notes);
    shard
        .idle
        .views
        .extend(compaction::companion(topic).map(|view| (id, view)));
    shard.unused.place(topic, None);
    shard.topics.remove(key);
    let weight = shard.commits.idle().get(id).map_or(0, |it| it.weight());
    *budget = budget.saturating_sub(weight / UNIT_BYTES);
    shard.merger.note_packed_bytes(weight, cx.engine, now);
    super::replication::plan(shard, now.ms + REPEAT_MS);
    if shard.commits.idle().len() == 1 {
        shard.schedule(cx);
    }
}

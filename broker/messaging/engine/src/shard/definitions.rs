//! Ensures that a topic name has only one kind: plain, partitioned or scalable. The shard that the
//! name hashes to makes this decision.
//!
//! A plain topic is stored in the shard's log, and the other two kinds are *defined* by metadata
//! keys. The shard writes those keys itself, and reserves (*holds*) the name from its decision
//! until it knows the outcome of the write. It creates no plain topic under a name that is reserved
//! or has such a key.

use std::collections::BTreeMap;

use bytes::Bytes;
use vela_base::invariant::broken;
use vela_limiter::{Charge, FixedShares, Kind, Owner};

use super::{Shard, ShardContext, ShardMoveDestination};
use crate::admin::{AdminRequest, AdminResponder, AdminResponse, TopicCreationSpec, TopicRequest};
use crate::base::timers::ShardTimerAction;
use crate::commit::AfterCommitAction;
use crate::context::{EngineContext, MetadataRequest, MetadataWriteError, MetadataWriteRequester};
use crate::message::ShardMessage;
use crate::metadata::PartitionNameCheckResult;
use crate::name::{TopicDomain, TopicName};
use crate::topic::segment::{self, ScalableSegmentNameResolution};

/// Maximum number of a shard's reserved topic names plus the requests waiting for them. Further
/// requests get a retryable error.
const MAX_PENDING: usize = 4096;
/// Delay before a metadata store write that defines a partitioned or scalable topic is retried
/// after an unknown outcome, in milliseconds.
const RETRY_MS: u64 = 1000;
/// Maximum number of metadata writes that a shard retries at a time. The others wait for the next
/// retry interval.
const MAX_RETRIES: usize = 64;
/// How long a topic name stays reserved after a metadata store write with an unknown outcome, even
/// if the store rejects the retries, in milliseconds.
const DOUBT_MS: u64 = 30_000;
/// Memory overhead of a topic name reservation in addition to its name, metadata key and value, in
/// bytes.
const HOLD_BYTES: usize = 512;

/// The reason why a shard cannot create a missing topic.
pub(super) enum TopicCreationBlockReason {
    /// The name is reserved by the pending partitioned or scalable topic creation with this id.
    Held(u64),
    /// The name is that of a partitioned or scalable topic.
    OtherKind(String),
    /// This core's copy of the metadata has no such partition or scalable topic segment. The
    /// metadata of the core that sent the request may be newer.
    Unlisted(String),
    /// The namespace is missing, or the topic is being deleted.
    Closed(String),
}

/// A request that waits for the creation of a partitioned or scalable topic to finish.
pub(super) enum TopicCreationWaiter {
    /// An admin request, which is handled again once the topic creation has finished.
    Request(Box<AdminRequest>),
    /// A request to delete this missing topic, which is answered once earlier creations in its
    /// namespace have finished.
    Barrier(TopicName),
}

struct TopicNameReservation {
    name: TopicName,
    entry: (String, Bytes),
    /// Answers the request to create the topic; `None` after it was sent the error of a metadata
    /// store write with an unknown outcome.
    responder: Option<AdminResponder>,
    /// When the metadata store write last ended with an unknown outcome, in monotonic milliseconds.
    doubted_at: Option<u64>,
    /// Whether the metadata write is waiting to be retried.
    is_paused: bool,
    waiters: Vec<(AdminResponder, TopicCreationWaiter)>,
    _charge: Charge,
}

/// The topic names that a shard has reserved while it creates partitioned or scalable topics.
#[derive(Default)]
pub(super) struct TopicNameReservations {
    /// The topic name reservations, keyed by an increasing id that also identifies their metadata
    /// writes.
    holds: BTreeMap<u64, TopicNameReservation>,
    ids: BTreeMap<TopicName, u64>,
    shares: FixedShares<MAX_PENDING>,
    retry_at: Option<u64>,
}

impl TopicNameReservations {
    pub(super) fn is_empty(&self) -> bool {
        self.holds.is_empty()
    }

    /// Returns whether any metadata write has an unknown outcome.
    pub(super) fn has_doubts(&self) -> bool {
        self.holds.values().any(|it| it.doubted_at.is_some())
    }

    /// When metadata store writes with an unknown outcome are [retried](retry) next, in monotonic
    /// milliseconds.
    pub(super) fn retry_at(&self) -> Option<u64> {
        self.retry_at
    }

    /// Returns the reason why a missing topic cannot be created, if any. The request's sender has
    /// checked most of this, but possibly long ago.
    pub(super) fn obstacle(
        &self,
        cx: &EngineContext,
        name: &TopicName,
    ) -> Option<TopicCreationBlockReason> {
        if !cx.metadata.has_namespace(name.namespace()) {
            let text = format!("Namespace {} does not exist", name.namespace());
            return Some(TopicCreationBlockReason::Closed(text));
        }
        if let Some(id) = self.ids.get(name) {
            return Some(TopicCreationBlockReason::Held(*id));
        }
        let closed = || {
            cx.metadata
                .being_deleted(name)
                .map(TopicCreationBlockReason::Closed)
        };
        match segment::listing(cx, name) {
            ScalableSegmentNameResolution::Ordinary => {}
            ScalableSegmentNameResolution::Listed => return closed(),
            // The child segments of a scalable topic's split or merge are created before the stored
            // layout lists them.
            ScalableSegmentNameResolution::Unknown(_) if cx.metadata.scalable(name).is_some() => {
                return closed();
            }
            ScalableSegmentNameResolution::Taken((_, text)) => {
                return Some(TopicCreationBlockReason::OtherKind(text));
            }
            ScalableSegmentNameResolution::Unknown((_, text))
            | ScalableSegmentNameResolution::Gone((_, text)) => {
                return Some(TopicCreationBlockReason::Unlisted(text));
            }
        }
        match cx.metadata.check_partition(name) {
            PartitionNameCheckResult::Plain | PartitionNameCheckResult::Partition => closed(),
            PartitionNameCheckResult::IsPartitioned => {
                Some(TopicCreationBlockReason::OtherKind(format!(
                    "{name} is a partitioned topic; use one of its partitions, {name}-partition-0 and so on"
                )))
            }
            PartitionNameCheckResult::NotPartitioned | PartitionNameCheckResult::Beyond => {
                Some(TopicCreationBlockReason::Unlisted(format!(
                    "{} has no partition {}",
                    name.base(),
                    name.partition()
                )))
            }
        }
    }

    /// Queues a request until the topic creation `id` finishes. If that creation's write has an
    /// unknown outcome, which may last long, the request gets a retryable error instead.
    pub(super) fn wait(
        &mut self,
        cx: &mut EngineContext,
        id: u64,
        responder: AdminResponder,
        waiter: TopicCreationWaiter,
    ) {
        let Some(hold) = self.holds.get_mut(&id) else {
            return broken!("there is no definition {id} to wait for");
        };
        let owner = Owner::tenant(hold.name.tenant());
        if hold.doubted_at.is_some() || !self.shares.allows(owner, 1) {
            return cx.answer(responder, AdminResponse::Crowded(being_created(&hold.name)));
        }
        self.shares.take(owner, 1);
        hold.waiters.push((responder, waiter));
    }
}

pub(super) fn being_created(name: &TopicName) -> String {
    format!("Topic {name} is being created; try again")
}

fn has_key(cx: &EngineContext, name: &TopicName) -> bool {
    cx.metadata.partitions(name.base()).is_some() || cx.metadata.is_scalable(name)
}

/// Returns the error response if this core's metadata forbids creating a partitioned or scalable
/// topic under `name`.
fn refusal(
    cx: &EngineContext,
    name: &TopicName,
    responder: &AdminResponder,
) -> Option<AdminResponse> {
    if cx.metadata.fences(responder.intent()) {
        Some(AdminResponse::NotOwner)
    } else if has_key(cx, name) {
        Some(AdminResponse::Exists)
    } else if !cx.metadata.has_namespace(name.namespace()) {
        Some(AdminResponse::NoTopic)
    } else {
        cx.metadata.closed(name).map(AdminResponse::Crowded)
    }
}

/// Handles [`TopicRequest::Define`], the request to create a partitioned or scalable topic.
pub(super) fn define(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    responder: AdminResponder,
    name: &TopicName,
    definition: TopicCreationSpec,
) {
    let is_logged = name.domain() == TopicDomain::Persistent;
    if name.as_str() != name.base()
        || (!is_logged && matches!(definition, TopicCreationSpec::Scalable(_)))
    {
        let text = format!("{name} cannot be the name of such a topic");
        return cx.engine.answer(responder, AdminResponse::NotAllowed(text));
    }
    if shard.has_topic(name) {
        return shard.answer_after_commit(
            cx,
            std::slice::from_ref(name),
            responder,
            AdminResponse::Exists,
        );
    }
    let (all, owner) = (&mut shard.definitions, Owner::tenant(name.tenant()));
    if let Some(id) = all.ids.get(name).copied() {
        let (name, request) = (name.clone(), TopicRequest::Define(definition));
        let waiter = TopicCreationWaiter::Request(Box::new(AdminRequest::Topic { name, request }));
        return all.wait(cx.engine, id, responder, waiter);
    }
    if let Some(answer) = refusal(cx.engine, name, &responder) {
        return cx.engine.answer(responder, answer);
    }
    if !all.shares.allows(owner, 1) {
        let text = format!("{MAX_PENDING} creations wait for the metadata store; try again");
        return cx.engine.answer(responder, AdminResponse::Crowded(text));
    }
    // Wait for the log to commit first, because a crash could bring back a plain topic of this name
    // whose deletion is uncommitted.
    let awaits_log = is_logged && !shard.commits.is_committed();
    if awaits_log
        && shard.commits.is_stuck()
        && let Some((_, why)) = shard.commits.refusal()
    {
        return cx
            .engine
            .answer(responder, AdminResponse::Failed(why.into()));
    }
    let (id, entry) = (cx.engine.next_id(), definition.entry(name));
    let bytes = HOLD_BYTES + name.as_str().len() + entry.0.len() + entry.1.len();
    let hold = TopicNameReservation {
        name: name.clone(),
        entry,
        responder: Some(responder),
        doubted_at: None,
        is_paused: false,
        waiters: Vec::new(),
        _charge: cx
            .engine
            .account
            .charge(Kind::Metadata, owner, bytes as u64),
    };
    all.shares.take(owner, 1);
    all.ids.insert(name.clone(), id);
    all.holds.insert(id, hold);
    match awaits_log {
        true => shard.commits.push_after(AfterCommitAction::Definition(id)),
        false => write(shard, cx, id),
    }
}

/// Writes the metadata key for a reserved topic name, after checking again, because the metadata
/// may have changed while the log was committing.
pub(super) fn write(shard: &mut Shard, cx: &mut ShardContext<'_>, id: u64) {
    let Some(hold) = shard.definitions.holds.get_mut(&id) else {
        return broken!("there is no definition {id} to write");
    };
    if let Some(responder) = &hold.responder
        && let Some(answer) = refusal(cx.engine, &hold.name, responder)
    {
        return end(shard, cx, id, answer);
    }
    hold.is_paused = false;
    let (key, value) = hold.entry.clone();
    cx.engine.effects.metadata.push(MetadataRequest {
        token: MetadataWriteRequester::Definition(shard.commits.number, id),
        key,
        value: Some(value),
        expected: Some(0),
    });
}

/// Handles the result of writing a topic's definition to the metadata store. `Ok(false)` means that
/// the key already existed.
pub(crate) fn written(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    id: u64,
    result: Result<bool, MetadataWriteError>,
) {
    let Some(hold) = shard.definitions.holds.get_mut(&id) else {
        return broken!("the metadata store answers definition {id}, which is unknown");
    };
    let answer = match result {
        Ok(true) => return end(shard, cx, id, AdminResponse::Done),
        Ok(false) => return end(shard, cx, id, AdminResponse::Exists),
        Err(MetadataWriteError::Refused(text)) => {
            hold.doubted_at.take_if(|at| *at + DOUBT_MS <= cx.now.ms);
            AdminResponse::TooLarge(text)
        }
        Err(MetadataWriteError::NotMade(text)) => {
            hold.doubted_at.take_if(|at| *at + DOUBT_MS <= cx.now.ms);
            AdminResponse::Failed(text)
        }
        Err(MetadataWriteError::Failed(text)) => {
            hold.doubted_at = Some(cx.now.ms);
            AdminResponse::Failed(text)
        }
    };
    if hold.doubted_at.is_none() || has_key(cx.engine, &hold.name) {
        return end(shard, cx, id, answer);
    }
    // Retry the metadata store write: no read can prove that it will not take effect later, but a
    // successful retry settles the outcome.
    hold.is_paused = true;
    if let Some(responder) = hold.responder.take() {
        cx.engine.answer(responder, answer);
    }
    for (responder, _) in hold.waiters.drain(..) {
        shard
            .definitions
            .shares
            .give_back(Owner::tenant(hold.name.tenant()), 1);
        cx.engine
            .answer(responder, AdminResponse::Crowded(being_created(&hold.name)));
    }
    plan_retry(shard, cx);
    // Cancel only a move of the shard to another core. A move to another broker needs the metadata
    // store anyway, so it can wait.
    if matches!(shard.leaving_for, Some(ShardMoveDestination::Core(_))) {
        shard.cancel_drain(cx);
    }
}

fn plan_retry(shard: &mut Shard, cx: &ShardContext<'_>) {
    let at = shard
        .definitions
        .retry_at
        .get_or_insert(cx.now.ms + RETRY_MS);
    shard.timers.set(*at, ShardTimerAction::Definitions);
}

/// Repeats the metadata store writes of topic definitions that had an unknown outcome, if that is
/// due.
#[cold]
pub(super) fn retry(shard: &mut Shard, cx: &mut ShardContext<'_>) {
    let Some(at) = shard.definitions.retry_at.take_if(|at| *at <= cx.now.ms) else {
        return;
    };
    shard.timers.cancel(at, ShardTimerAction::Definitions);
    let paused = shard
        .definitions
        .holds
        .iter()
        .filter(|(_, it)| it.is_paused);
    let ids = Vec::from_iter(paused.map(|(id, _)| *id).take(MAX_RETRIES));
    if ids.len() == MAX_RETRIES {
        plan_retry(shard, cx);
    }
    ids.into_iter().for_each(|id| write(shard, cx, id));
}

/// Completes a topic creation that was waiting to retry its metadata write, once its key appears in
/// this core's metadata. Retrying the write now could only undo a later deletion.
pub(crate) fn key_stored(shard: &mut Shard, cx: &mut ShardContext<'_>, name: &TopicName) {
    let all = &shard.definitions;
    if let Some(id) = all.ids.get(name).copied()
        && all.holds.get(&id).is_some_and(|it| it.is_paused)
    {
        end(shard, cx, id, AdminResponse::Done);
    }
}

/// Releases a reserved topic name, sends `answer`, and resumes the requests that waited for the
/// name.
pub(super) fn end(shard: &mut Shard, cx: &mut ShardContext<'_>, id: u64, answer: AdminResponse) {
    let all = &mut shard.definitions;
    let Some(hold) = all.holds.remove(&id) else {
        return broken!("there is no definition {id} to end");
    };
    all.ids.remove(&hold.name);
    all.shares
        .give_back(Owner::tenant(hold.name.tenant()), 1 + hold.waiters.len());
    if let Some(responder) = hold.responder {
        cx.engine.answer(responder, answer);
    }
    for (responder, waiter) in hold.waiters {
        match waiter {
            TopicCreationWaiter::Barrier(name) => answer_missing(shard, cx, responder, name, id),
            // Repost the request as a message, so that it follows the shard if the shard is moving.
            TopicCreationWaiter::Request(request) => {
                let route = cx.engine.routing.route(&hold.name);
                cx.engine
                    .post_to_shard(route, ShardMessage::Admin { responder, request });
            }
        }
    }
    for client in shard.awaiting_metadata(&hold.name, None) {
        shard.resume_opening(cx, client);
    }
}

/// Answers the deletion of a missing topic after all topic creations in its namespace with ids
/// `below` have finished. A namespace deletion then finds all metadata store keys that this shard
/// will ever write for it.
pub(super) fn answer_missing(
    shard: &mut Shard,
    cx: &mut ShardContext<'_>,
    responder: AdminResponder,
    name: TopicName,
    below: u64,
) {
    let all = &mut shard.definitions;
    let last = all
        .holds
        .range(..below)
        .rfind(|(_, it)| it.name.namespace() == name.namespace());
    match last.map(|(id, _)| *id) {
        Some(id) => all.wait(cx.engine, id, responder, TopicCreationWaiter::Barrier(name)),
        None => shard.answer_after_commit(cx, &[name], responder, AdminResponse::NoTopic),
    }
}

//! Distinguishes a replicated subscription from a deleted one of the same name.
//!
//! A subscription gets a *generation* when it becomes replicated: the current time, or a higher
//! number if needed to exceed its predecessor's. Each update carries the generation, and the
//! receiver keeps the highest. Deleting the subscription leaves a *tombstone* with its generation.

use serde::{Deserialize, Serialize};

use super::controller::{ReplicatedSubState, ReplicatedSubsController};
use super::marker::ReplicatedSubUpdate;
use super::ranges::ReplicatedAckKind;
use super::store::{self, Key};
use crate::base::keys::SubscriptionKey;
use crate::topic::{Topic, TopicContext};

/// Maximum number of tombstones (records of deleted replicated subscriptions) per topic. Beyond
/// this the oldest is dropped, and a late update from another cluster may recreate its
/// subscription.
const TOMBSTONES_MAX: usize = 64;
/// A deleted subscription is recreated if another cluster still consumes it this many milliseconds
/// after the deletion.
const IN_USE_MS: u64 = 60_000;

/// Records a deleted replicated subscription. The field names are part of the stored format.
#[derive(Serialize, Deserialize)]
struct SubscriptionTombstone {
    name: String,
    generation: u64,
    deleted_ms: u64,
}

/// Writes the tombstone (deletion record) of a replicated subscription that is about to be deleted.
pub(super) fn bury(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
) {
    let Some(member) = this
        .members
        .get(&key)
        .filter(|it| it.replicated || it.generation > 0)
    else {
        return;
    };
    let new = SubscriptionTombstone {
        name: topic.subs[key].name.clone(),
        generation: member.generation,
        deleted_ms: cx.now.wall_ms,
    };
    this.store
        .put(topic, cx.commits, Key::Tombstone(&new.name), &new);
    let all = store::read_all::<SubscriptionTombstone>(
        topic.state.attributes.topic().tombstones.values(),
    );
    if all.len() > TOMBSTONES_MAX
        && let Some(oldest) = all.iter().min_by_key(|it| it.deleted_ms)
    {
        this.stored.lacks_tombstones = true;
        this.save(topic, cx);
        this.store
            .remove(topic, cx.commits, Key::Tombstone(&oldest.name));
    }
}

/// Assigns a generation number to a subscription that is about to become replicated, so that other
/// clusters' acknowledgments for a deleted subscription of the same name are not applied to it.
pub(super) fn begin(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
) {
    let before =
        store::get::<SubscriptionTombstone>(&topic.state, Key::Tombstone(&topic.subs[key].name));
    let is_successor = before.is_some() || this.stored.lacks_tombstones;
    let first = before.map_or(0, |it| it.generation.saturating_add(1));
    let (end, wall_ms) = (topic.state.ledgers.end(), cx.now.wall_ms);
    this.change(topic, cx, key, |member| {
        if member.generation == 0 {
            (member.generation, member.first_generation) = (first.max(wall_ms), first);
            member.reset_at = is_successor.then_some(end).or(member.reset_at);
        }
    });
}

/// Adopts a newer generation from another cluster's update. A copy then stops waiting for the start
/// of its original's backlog, because any start that follows is a successor's.
pub(super) fn adopt(member: &mut ReplicatedSubState, generation: Option<u64>) {
    if let Some(newer) = generation.filter(|it| *it > member.generation) {
        (member.generation, member.copied_from) = (newer, None);
    }
}

/// Adopts a newer generation (the number that tells subscriptions of the same name apart) from
/// another cluster's update, even while the subscription's replication is turned off. Otherwise the
/// sender would ignore this subscription's later updates.
pub(super) fn follow_while_paused(
    this: &mut ReplicatedSubsController,
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    key: SubscriptionKey,
    generation: Option<u64>,
) {
    let own = this.members.get(&key).map_or(0, |it| it.generation);
    if own > 0 && generation > Some(own) {
        this.change(topic, cx, key, |member| adopt(member, generation));
    }
}

/// Whether another cluster's update is about a subscription that was deleted in this cluster.
pub(super) fn is_buried(topic: &Topic, update: &ReplicatedSubUpdate) -> bool {
    let is_consumed = update
        .acks
        .as_ref()
        .is_some_and(|it| it.kind() == ReplicatedAckKind::Fresh);
    store::get::<SubscriptionTombstone>(&topic.state, Key::Tombstone(&update.subscription))
        .is_some_and(|it| match update.generation {
            None => update.published_ms < it.deleted_ms,
            Some(generation) => {
                (generation <= it.generation || generation < it.deleted_ms)
                    && !(is_consumed && update.published_ms > it.deleted_ms + IN_USE_MS)
            }
        })
}

/// Returns whether another cluster's update refers to a deleted subscription of the same name.
pub(super) fn is_outdated(member: &ReplicatedSubState, generation: Option<u64>) -> bool {
    generation.is_some_and(|it| it < member.first_generation)
}

/// Returns the generation (the number that tells subscriptions of the same name apart) to put in a
/// subscription's updates to other clusters.
pub(super) fn of(this: &ReplicatedSubsController, key: SubscriptionKey) -> Option<u64> {
    this.members.get(&key).map(|it| it.generation)
}

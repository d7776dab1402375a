//! Keeps the unused topics with the largest backlogs loaded (*featured*) while memory is plentiful.
//! Only a loaded topic shows its subscriptions in listings and metrics, and operators look for
//! these topics first.

use std::collections::BTreeMap;

use vela_limiter::Level;
use vela_log::TopicId;
use vela_log::idle::weight::loaded_bytes;

use super::loading::{self, TopicLoadWaiter};
use super::{Shard, ShardContext};
use crate::context::EngineContext;
use crate::context::idle_totals::NOTABLE_BACKLOG;
use crate::topic::Topic;

/// Number of large-backlog topics kept loaded across all shards. Each shard may keep at least two.
const FEATURED: usize = 32;

/// The unused topics that stay loaded because of their large backlogs, each with its backlog in
/// entries.
#[derive(Default)]
pub(super) struct LargestBacklogTopics(BTreeMap<TopicId, u64>);

fn room(cx: &EngineContext) -> usize {
    match cx.account.level() == Level::Roomy && !cx.settings.unload_topics_at_once {
        true => (FEATURED / cx.routing.shards().max(1) as usize).max(2),
        false => 0,
    }
}

/// Returns the maximum size in bytes of one topic kept loaded for its backlog, so that all of them
/// together use at most 1/64 of the memory.
fn weight_max(cx: &EngineContext) -> usize {
    cx.account.working_size() as usize / 64 / FEATURED.max(2 * cx.routing.shards() as usize)
}

impl LargestBacklogTopics {
    /// Records a topic's backlog, and returns whether it is among the `room` largest backlogs.
    fn offer(&mut self, id: TopicId, backlog: u64, room: usize) -> bool {
        self.0.insert(id, backlog);
        self.0.retain(|_, it| *it >= NOTABLE_BACKLOG);
        while self.0.len() > room
            && let Some((_, smallest)) = self.0.iter().map(|(id, it)| (*it, *id)).min()
        {
            self.0.remove(&smallest);
        }
        self.0.contains_key(&id)
    }

    /// Returns whether a topic that is due for unloading stays loaded because of its large backlog.
    pub(super) fn keeps(&mut self, topic: &Topic, cx: &EngineContext) -> bool {
        let state = &*topic.state;
        let backlogs = state
            .cursors
            .values()
            .map(|it| it.acks.backlog(&state.ledgers, state.ledgers.end()));
        let backlog = if loaded_bytes(state) < weight_max(cx) {
            backlogs.sum()
        } else {
            0
        };
        self.offer(state.id, backlog, room(cx))
    }
}

/// Loads the unloaded topics whose backlogs are now among the largest, for example after startup.
pub(super) fn load(shard: &mut Shard, cx: &mut ShardContext<'_>) {
    let (idle, topics, featured) = (
        shard.commits.idle(),
        &shard.topics,
        &mut shard.unused.featured,
    );
    let is_unused = |id| {
        topics
            .logged()
            .get(&id)
            .is_some_and(|key| topics[*key].residence.queued_at.is_some())
    };
    featured
        .0
        .retain(|id, _| idle.get(*id).is_some() || is_unused(*id));
    let room = room(cx.engine);
    let largest = shard
        .commits
        .idle_totals
        .largest_backlogs()
        .take(room)
        .filter_map(|id| idle.get(id));
    // Load only topics below half of the size limit for keeping them, so that no topic is
    // repeatedly loaded and unloaded.
    let light =
        largest.filter(|it| it.loaded_bytes() < weight_max(cx.engine) / 2 && it.large_bytes() == 0);
    let new = light.filter(|it| {
        !featured.0.contains_key(&it.id()) && featured.offer(it.id(), it.summary().backlog, room)
    });
    for id in Vec::from_iter(new.map(|it| it.id())) {
        loading::load_for(shard, cx, id, TopicLoadWaiter::Featured);
    }
}

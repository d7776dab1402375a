//! The unused topics with the largest backlogs stay loaded while memory is roomy. Only a loaded topic shows its
//! subscriptions in lists and metrics, and these are the ones that an operator looks for.

use std::collections::BTreeMap;

use vela_limiter::Level;
use vela_log::TopicId;
use vela_log::idle::weight::loaded_bytes;

use super::loading::{self, Waiter};
use super::{Shard, ShardContext};
use crate::context::Context;
use crate::idle_totals::NOTABLE_BACKLOG;
use crate::topic::Topic;

/// The topics of all shards together. Each shard has room for two at least.
const FEATURED: usize = 32;

/// Their backlogs, in entries.
#[derive(Default)]
pub(super) struct Featured(BTreeMap<TopicId, u64>);

fn room(cx: &Context) -> usize {
    match cx.account.level() == Level::Roomy && !cx.settings.unload_topics_at_once {
        true => (FEATURED / cx.routing.shards().max(1) as usize).max(2),
        false => 0,
    }
}

/// The bytes of one, so that all take a 64th of the memory at most.
fn weight_max(cx: &Context) -> usize {
    cx.account.working_size() as usize / 64 / FEATURED.max(2 * cx.routing.shards() as usize)
}

impl Featured {
    /// Whether the topic is among the largest now.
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

    /// Whether a topic stays that would be unloaded.
    pub(super) fn keeps(&mut self, topic: &Topic, cx: &Context) -> bool {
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

/// Loads the idle topics that have become featured, as after a start.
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
    // Half the weight at which a topic is not kept, so that none comes and goes.
    let light =
        largest.filter(|it| it.loaded_bytes() < weight_max(cx.engine) / 2 && it.large_bytes() == 0);
    let new = light.filter(|it| {
        !featured.0.contains_key(&it.id()) && featured.offer(it.id(), it.summary().backlog, room)
    });
    for id in Vec::from_iter(new.map(|it| it.id())) {
        loading::load_for(shard, cx, id, Waiter::Featured);
    }
}

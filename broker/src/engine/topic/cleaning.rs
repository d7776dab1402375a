//! Segment cleaning, as far as topics have a part in it: they are the index that says which entries are alive.

use std::collections::BTreeMap;

use super::{Topic, Topics};
use crate::engine::commit::Pending;
use crate::engine::context::Context;
use crate::engine::keys::{ShardKey, Table, TopicKey};
use crate::engine::time::Now;
use crate::store::log::mover::{Index, Progress};
use crate::store::log::{Ledgers, TopicId, TopicState};
use crate::store::wal::Space;

/// The topics of one shard by their ids.
struct ShardIndex<'a> {
    shard: ShardKey,
    keys: &'a [(TopicId, TopicKey)],
    topics: &'a mut Table<TopicKey, Topic>,
    companions: &'a mut BTreeMap<TopicId, TopicState>,
}

impl Index for ShardIndex<'_> {
    fn ledgers(&mut self, id: TopicId) -> Option<&mut Ledgers> {
        if let Some(companion) = self.companions.get_mut(&id) {
            return Some(&mut companion.ledgers);
        }
        let at = self.keys.binary_search_by_key(&id, |(id, _)| *id).ok()?;
        // The topic may have been deleted, and its key given to another.
        let topic = self.topics.find_mut(self.keys.get(at)?.1)?;
        (topic.is_stored_in(self.shard) && topic.state.id == id).then_some(&mut topic.state.ledgers)
    }
}

impl Topic {
    fn is_stored_in(&self, shard: ShardKey) -> bool {
        self.log() == Some(shard) && !self.deleted
    }
}

impl Topics {
    /// Settings may have changed.
    pub(super) fn reconsider_cleaning(&mut self, cx: &Context, now: Now) {
        for shard in self
            .shards
            .values_mut()
            .filter(|shard| shard.log.acknowledged() > 0)
        {
            shard.cleaner.plan(&cx.settings, now);
        }
    }

    /// The room for the log of a shard has changed.
    pub(crate) fn set_space(&mut self, cx: &mut Context, shard: u32, space: Space, now: Now) {
        let key = cx.shard_key(shard);
        self.shards[key].cleaner.set_space(space);
        self.clean(cx, key, now);
    }

    /// The broker stops.
    pub(crate) fn stop_cleaning(&mut self) {
        for shard in self.shards.values_mut() {
            shard.cleaner.stop();
        }
    }

    /// Goes on with the shards whose time has come.
    pub(super) fn clean_due(&mut self, cx: &mut Context, now: Now) {
        for key in self.shards.keys() {
            if self.shards[key]
                .cleaner
                .next_wakeup()
                .is_some_and(|at| at <= now.ms)
            {
                self.clean(cx, key, now);
            }
        }
    }

    /// One bounded step of finding dead segments, and of emptying thinly alive ones.
    pub(super) fn clean(&mut self, cx: &mut Context, key: ShardKey, now: Now) {
        let shard = &mut self.shards[key];
        if shard.is_broken() {
            // The index may have let go of what the log still needs.
            return shard.cleaner.stop();
        }
        if shard.cleaner.check(&shard.log, &cx.settings, now) {
            shard.checkpoint.request();
        }
        let mut keys = std::mem::take(&mut shard.cleaner.keys);
        if shard.cleaner.wants_survey() {
            let topics = self
                .topics
                .iter()
                .filter(|(_, topic)| topic.is_stored_in(key));
            keys = topics.map(|(key, topic)| (topic.state.id, key)).collect();
            keys.sort_unstable();
            let ids = keys.iter().map(|(id, _)| *id);
            let ids = ids.chain(shard.companions.keys().copied());
            shard.cleaner.begin_survey(ids.collect());
        }
        let has_room = !shard.is_stuck() && !shard.is_full();
        let mut index = ShardIndex {
            shard: key,
            keys: &keys,
            topics: &mut self.topics,
            companions: &mut shard.companions,
        };
        let dead = shard.cleaner.survey(&shard.log, &mut index);
        let rate = cx.settings.segment_cleaning_bytes_per_second;
        let progress = match has_room {
            true => shard
                .cleaner
                .step(shard.number, &mut shard.log, &mut index, rate, now),
            false => Progress::Waits,
        };
        shard.cleaner.keys = keys;
        shard.cleaner.schedule(progress, now);
        match progress {
            Progress::Read(bytes) => cx.counters.cleaning_read_bytes += bytes,
            Progress::Wrote { bytes, seq } => {
                cx.counters.cleaning_moved_bytes += bytes;
                shard.appended(seq);
            }
            Progress::Waits | Progress::Done => {}
        }
        // Segments go when the log has all that let go of their entries: if a crash lost that, they would live again.
        match dead {
            Some(dead) if shard.everything_acknowledged() => {
                cx.effects.drop_segments.push((shard.number, dead))
            }
            Some(segments) => shard.push_behind(Pending::Drop { segments }),
            None => {}
        }
    }
}

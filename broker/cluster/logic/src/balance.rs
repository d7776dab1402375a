//! Load balancing: decides which broker should own which shard.

use std::collections::BTreeMap;

use crate::BrokerId;

/// Minimum weight of an idle shard, in bytes per second. Shards are therefore spread by count until
/// some are busy.
const IDLE_RATE: u64 = 64 << 10;
/// Shards are moved only if broker loads differ by more than this percentage of the mean.
const TOLERANCE_PERCENT: u64 = 20;

/// The placement and load of one shard, as input for load balancing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPlacementInfo {
    pub(crate) shard: u32,
    /// The broker that owns the shard or is about to receive it, or `None` if the shard is
    /// unassigned.
    pub(crate) at: Option<BrokerId>,
    /// The shard's throughput in bytes per second.
    pub(crate) rate: u64,
    /// Whether the shard may be moved to even out the load.
    pub(crate) is_movable: bool,
}

/// The total load (weight) of each broker that accepts shards.
pub(crate) struct BrokerLoadMap {
    weights: BTreeMap<BrokerId, u64>,
    idle: u64,
}

impl BrokerLoadMap {
    pub(crate) fn new(
        brokers: impl Iterator<Item = BrokerId>,
        items: &[ShardPlacementInfo],
    ) -> Self {
        let total: u64 = items.iter().map(|item| item.rate).sum();
        let mut scales = Self {
            weights: brokers.map(|id| (id, 0)).collect(),
            idle: IDLE_RATE.max(total / 4 / items.len().max(1) as u64),
        };
        items
            .iter()
            .for_each(|item| scales.shift(item, None, item.at));
        scales
    }

    fn weight(&self, item: &ShardPlacementInfo) -> u64 {
        self.idle + item.rate
    }

    fn shift(&mut self, item: &ShardPlacementInfo, from: Option<BrokerId>, to: Option<BrokerId>) {
        let weight = self.weight(item);
        from.and_then(|id| self.weights.get_mut(&id))
            .into_iter()
            .for_each(|it| *it -= weight);
        to.and_then(|id| self.weights.get_mut(&id))
            .into_iter()
            .for_each(|it| *it += weight);
    }

    /// Returns the least loaded broker other than `except`, and its weight.
    pub(crate) fn lightest(&self, except: Option<BrokerId>) -> Option<(BrokerId, u64)> {
        let others = self.weights.iter().filter(|(id, _)| Some(**id) != except);
        others
            .map(|(id, weight)| (*id, *weight))
            .min_by_key(|(_, weight)| *weight)
    }

    /// Returns the most loaded broker, the least loaded broker, and the difference of their
    /// weights.
    fn gap(&self) -> Option<(BrokerId, BrokerId, u64)> {
        let (heavy, most) = self.weights.iter().max_by_key(|(_, weight)| **weight)?;
        let (light, least) = self.lightest(None)?;
        Some((*heavy, light, most - least))
    }
}

/// Assigns a broker to each unassigned shard, and then moves shards if the broker loads differ too
/// much. Returns each changed shard with its new broker.
pub(crate) fn plan(
    brokers: impl Iterator<Item = BrokerId>,
    mut items: Vec<ShardPlacementInfo>,
) -> Vec<(u32, BrokerId)> {
    let (mut scales, mut plan) = (BrokerLoadMap::new(brokers, &items), Vec::new());
    items.sort_by_key(|item| std::cmp::Reverse(item.rate));
    for item in items.iter().filter(|item| item.at.is_none()) {
        if let Some((to, _)) = scales.lightest(None) {
            scales.shift(item, None, Some(to));
            plan.push((item.shard, to));
        }
    }
    let mean = scales.weights.values().sum::<u64>() / scales.weights.len().max(1) as u64;
    if scales
        .gap()
        .is_none_or(|(.., gap)| gap * 100 <= mean * TOLERANCE_PERCENT)
    {
        return plan;
    }
    while let Some((from, to, gap)) = scales.gap() {
        // Moving a shard that weighs nearly as much as the load difference would only reverse the
        // imbalance.
        let helps = |item: &&mut ShardPlacementInfo| {
            item.is_movable && item.at == Some(from) && scales.weight(item) * 4 < gap * 3
        };
        let best = items
            .iter_mut()
            .filter(helps)
            .min_by_key(|item| scales.weight(item).abs_diff(gap / 2));
        let Some(item) = best else { break };
        item.is_movable = false;
        scales.shift(item, Some(from), Some(to));
        plan.push((item.shard, to));
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(
        at: impl Fn(u32) -> Option<BrokerId>,
        rate: impl Fn(u32) -> u64,
    ) -> Vec<ShardPlacementInfo> {
        let item = |shard| ShardPlacementInfo {
            shard,
            at: at(shard),
            rate: rate(shard),
            is_movable: true,
        };
        (0..64).map(item).collect()
    }

    /// Applies the plan, checks that the next one is empty, and returns the number of moves.
    fn settle(brokers: &[BrokerId], items: &mut [ShardPlacementInfo]) -> usize {
        let moves = plan(brokers.iter().copied(), items.to_vec());
        moves
            .iter()
            .for_each(|(shard, to)| items[*shard as usize].at = Some(*to));
        assert_eq!(plan(brokers.iter().copied(), items.to_vec()), []);
        moves.len()
    }

    fn counts(
        items: &[ShardPlacementInfo],
        counted: impl Fn(&ShardPlacementInfo) -> bool,
    ) -> Vec<usize> {
        let of = |id| {
            items
                .iter()
                .filter(|item| item.at == Some(id) && counted(item))
                .count()
        };
        let mut counts = Vec::from([1, 2, 3].map(of));
        counts.sort_unstable();
        counts
    }

    #[test]
    fn idle_shards_are_spread_by_number_with_the_fewest_moves() {
        let mut items = items(|_| None, |_| 0);
        assert_eq!(settle(&[1, 2], &mut items), 64);
        assert_eq!(settle(&[1, 2, 3], &mut items), 21);
        assert_eq!(counts(&items, |_| true), [21, 21, 22]);
    }

    #[test]
    fn busy_shards_are_spread_by_load() {
        let is_busy = |shard: u32| shard < 9 && shard.is_multiple_of(3);
        let mut items = items(
            |shard| Some(u64::from(shard % 3 + 1)),
            |shard| u64::from(is_busy(shard)) * (20 << 20),
        );
        settle(&[1, 2, 3], &mut items);
        assert_eq!(counts(&items, |item| item.rate > 0), [1, 1, 1]);
    }

    #[test]
    fn one_busy_shard_stays_and_so_does_one_that_is_pinned() {
        let mut items = items(
            |shard| Some(u64::from(shard % 3 + 1)),
            |shard| u64::from(shard == 0) * (100 << 20),
        );
        items[3].is_movable = false;
        settle(&[1, 2, 3], &mut items);
        assert_eq!((items[0].at, items[3].at), (Some(1), Some(1)));
    }

    #[test]
    fn without_a_broker_nothing_is_planned() {
        assert_eq!(plan([].into_iter(), items(|_| None, |_| 0)), []);
    }
}

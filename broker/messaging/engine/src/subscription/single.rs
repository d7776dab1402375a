//! Exclusive and Failover: one consumer receives all entries.
//!
//! The candidates of a Failover subscription are its consumers of the best priority level, ordered by name. On a
//! partition, the partition index selects among them. On other topics, or with
//! `activeConsumerFailoverConsistentHashing`, the consumer whose point on a hash ring follows the topic's is chosen, so
//! that topics spread over the consumers and a newcomer takes only its share.
//!
//! An Exclusive consumer may name ranges of key hashes, and is then sent only entries whose key falls into them. The
//! others are skipped at no cost in permits and stay unacknowledged, for a later consumer with other ranges or none.

use super::consumers::{Consumer, ConsumerSet};
use super::sticky::{FixedRangeSelector, HashSlotAssignmentError, range_slot};
use crate::base::keys::{ConsumerKey, SlabKey};
use crate::base::murmur::murmur3;
use crate::context::settings::Settings;
use crate::message::{OpenConsumer, SubType};

/// Number of points per consumer on the consistent hash ring.
const POINTS: u32 = 100;
/// Size of the hash ring; all hashes are below this value.
const RING: u32 = 1 << 31;
/// Maximum number of entries dispatched per check of the consumer's permits; Pulsar's default for
/// `dispatcherMaxReadBatchSize`.
const MAX_RUN: u32 = 100;

#[derive(Debug)]
struct FailoverCandidate {
    priority: i32,
    name: String,
    arrival: u64,
    index: ConsumerKey,
    /// The distance on the hash ring from the topic's hash to the consumer's next point.
    distance: u32,
}

/// The dispatcher state of an Exclusive or Failover subscription: the active consumer, and when
/// delivery to it starts.
#[derive(Default, Debug)]
pub(crate) struct SingleActiveDispatcher {
    /// All consumers, in the order of priority, name, arrival.
    candidates: Vec<FailoverCandidate>,
    active: Option<ConsumerKey>,
    /// After a change of the active consumer: the time at which delivery to it starts, in monotonic
    /// milliseconds.
    takeover_at: Option<u64>,
    /// The number of entries that may still be dispatched before the consumer's permits are checked
    /// again.
    run_left: u32,
    /// The key hashes that an Exclusive consumer wants; `None` = all.
    wanted: Option<FixedRangeSelector>,
}

/// The key hashes that an Exclusive consumer has named, if any; both ends of a range included.
fn ranges(open: &OpenConsumer) -> Option<&[(i32, i32)]> {
    let meta = open.key_shared.as_ref();
    let meta = meta.filter(|_| open.sub_type == SubType::Exclusive)?;
    (!meta.ranges.is_empty()).then_some(meta.ranges.as_slice())
}

/// The outcome of electing a Failover subscription's active consumer.
#[derive(Copy, Clone, Eq, PartialEq, Debug)]
pub(crate) enum ConsumerElectionResult {
    Same,
    /// Another consumer is active.
    Changed,
}

impl SingleActiveDispatcher {
    /// Returns the active consumer.
    pub(crate) fn active(&self) -> Option<ConsumerKey> {
        self.active
    }

    /// When the change of the active consumer takes effect, if one is pending.
    pub(crate) fn takeover_at(&self) -> Option<u64> {
        self.takeover_at
    }

    pub(crate) fn set_takeover(&mut self, at: Option<u64>) {
        self.takeover_at = at;
        self.run_left = 0;
    }

    /// Checks the hash ranges that a consumer names.
    ///
    /// # Errors
    /// Too many ranges, one that is backwards, or two that overlap.
    pub(crate) fn check(open: &OpenConsumer) -> Result<(), HashSlotAssignmentError> {
        ranges(open).map_or(Ok(()), |ranges| FixedRangeSelector::default().check(ranges))
    }

    /// Records the hash ranges of an Exclusive consumer that was [checked](SingleActiveDispatcher::check). A
    /// consumer without ranges receives all keys.
    pub(crate) fn want(&mut self, index: ConsumerKey, open: &OpenConsumer) {
        self.wanted = ranges(open).map(|ranges| {
            let mut wanted = FixedRangeSelector::default();
            wanted.join(index.slot() as u32, ranges);
            wanted
        });
    }

    /// Whether entries are filtered by key.
    pub(crate) fn filters(&self) -> bool {
        self.wanted.is_some()
    }

    /// Whether an entry with this key hash is to be sent.
    pub(crate) fn wants(&self, key_hash: u32) -> bool {
        let slot = range_slot(key_hash);
        self.wanted
            .as_ref()
            .is_none_or(|wanted| wanted.owner(slot).is_some())
    }

    /// Adds a consumer. Takes linear time in the number of consumers, but hashes only the new
    /// consumer's name.
    pub(crate) fn join(&mut self, index: ConsumerKey, consumer: &Consumer, topic: &str) {
        let newcomer = FailoverCandidate {
            priority: consumer.priority(),
            name: consumer.name.clone(),
            arrival: consumer.arrival(),
            index,
            distance: distance(&consumer.name, murmur3(topic.as_bytes())),
        };
        let key = |c: &FailoverCandidate| (c.priority, c.arrival);
        let at = self.candidates.partition_point(|c| {
            (c.priority, c.name.as_str(), key(c).1)
                < (newcomer.priority, newcomer.name.as_str(), newcomer.arrival)
        });
        self.candidates.insert(at, newcomer);
    }

    pub(crate) fn leave(&mut self, index: ConsumerKey) {
        self.candidates.retain(|c| c.index != index);
        if self.active == Some(index) {
            self.active = None;
            self.run_left = 0;
        }
        if self.candidates.is_empty() {
            self.takeover_at = None;
            self.wanted = None;
        }
    }

    /// Elects the active consumer. `partition` is the topic's partition index, or negative if it is
    /// not a partition.
    pub(crate) fn elect(&mut self, partition: i32, settings: &Settings) -> ConsumerElectionResult {
        let Some(best) = self.candidates.first().map(|c| c.priority) else {
            self.active = None;
            return ConsumerElectionResult::Same;
        };
        let level = self.candidates.partition_point(|c| c.priority == best);
        let candidates = self.candidates.get(..level).unwrap_or_default();
        let elected = match u32::try_from(partition) {
            Ok(partition) if !settings.active_consumer_failover_consistent_hashing => {
                candidates.get(partition as usize % level.max(1))
            }
            // If two consumers have the same point on the ring, the later one in the list wins.
            _ => candidates.iter().rev().min_by_key(|c| c.distance),
        };
        let elected = elected.map(|c| c.index);
        if elected == self.active {
            return ConsumerElectionResult::Same;
        }
        self.active = elected;
        self.run_left = 0;
        ConsumerElectionResult::Changed
    }

    /// Whether the active consumer can receive an entry.
    #[inline]
    pub(crate) fn is_ready(&self, consumers: &ConsumerSet) -> bool {
        self.active_consumer(consumers)
            .is_some_and(|(_, c)| c.available() || (self.run_left > 0 && c.accepts_entries()))
    }

    fn active_consumer<'a>(
        &self,
        consumers: &'a ConsumerSet,
    ) -> Option<(ConsumerKey, &'a Consumer)> {
        if self.takeover_at.is_some() {
            return None;
        }
        let active = self.active?;
        Some((active, &consumers[active]))
    }

    /// Returns the consumer for the next entry.
    ///
    /// With `preciseDispatcherFlowControl`, permits are checked before every entry and fall below
    /// zero by at most part of one entry. Without it (Pulsar's default), permits are converted to a
    /// number of entries using the consumer's average batch size, and those entries are dispatched
    /// without further checks.
    pub(crate) fn choose(
        &mut self,
        consumers: &ConsumerSet,
        settings: &Settings,
    ) -> Option<ConsumerKey> {
        let (index, consumer) = self.active_consumer(consumers)?;
        if !consumer.accepts_entries() {
            return None;
        }
        if settings.precise_dispatcher_flow_control {
            return consumer.available().then_some(index);
        }
        if self.run_left == 0 {
            let balance = consumer.account().balance();
            if balance <= 0 {
                return consumer.available().then_some(index);
            }
            let entries = (balance as f64 / consumer.account().average()).ceil();
            self.run_left = (entries as u32).clamp(1, MAX_RUN);
        }
        self.run_left -= 1;
        Some(index)
    }

    /// Ends the dispatch pass, so that the consumer's permits are checked again before the next
    /// entry.
    pub(crate) fn end_pass(&mut self) {
        self.run_left = 0;
    }
}

/// The distance on the consistent hash ring from `hash` to the next point of the consumer `name`.
fn distance(name: &str, hash: u32) -> u32 {
    let points = (0..POINTS).map(|n| murmur3(format!("{name}{n}").as_bytes()));
    points
        .map(|point| (point + RING - hash) % RING)
        .min()
        .unwrap_or(RING)
}

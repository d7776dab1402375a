//! The wire format of acknowledgments between Vela clusters: ranges of the positions that entries
//! have in the cluster where they were published.

use std::ops::Range;

use prost::{Enumeration, Message};
use serde::{Deserialize, Serialize};
use vela_codec::replication::is_same_topic;
use vela_log::Position;

/// Maximum number of acknowledged entry ranges in one marker to another cluster, where each source
/// ledger counts as [`SOURCE_WEIGHT`] ranges. The rest go into the next marker.
const RANGES_MAX: usize = 1024;
const SOURCE_WEIGHT: usize = 8;

/// A ledger of the cluster in which entries were published.
#[derive(Copy, Clone, Eq, PartialEq, Message, Serialize, Deserialize)]
pub(super) struct SourceClusterLedger {
    /// The hash of the cluster's name.
    #[prost(fixed32, tag = "1")]
    pub(super) cluster: u32,
    #[prost(int64, tag = "2")]
    pub(super) ledger: i64,
    /// The ledger's [stamp](vela_codec::replication) (topic creation and ledger opening times), or
    /// 0 for entries replicated by Pulsar or an older Vela.
    #[prost(fixed64, tag = "3")]
    pub(super) stamp: u64,
    /// Bounds on the publish times of the ledger's entries. Without a ledger stamp (`stamp` is 0),
    /// these distinguish ledgers that had the same id.
    #[prost(uint64, tag = "4")]
    pub(super) earliest_ms: u64,
    #[prost(uint64, tag = "5")]
    pub(super) latest_ms: u64,
}

impl SourceClusterLedger {
    /// Creates a source ledger identity that matches entries of any publish time.
    pub(super) fn new(cluster: &[u8], ledger: i64, stamp: u64) -> Self {
        SourceClusterLedger {
            cluster: crate::base::murmur::murmur3(cluster),
            ledger,
            stamp,
            earliest_ms: 0,
            latest_ms: u64::MAX,
        }
    }

    pub(super) fn key(&self) -> (u32, i64, u64) {
        (self.cluster, self.ledger, self.stamp)
    }

    pub(super) fn widen(&mut self, other: &SourceClusterLedger) {
        self.earliest_ms = self.earliest_ms.min(other.earliest_ms);
        self.latest_ms = self.latest_ms.max(other.latest_ms);
    }

    fn is_same(&self, other: &SourceClusterLedger) -> bool {
        (self.cluster, self.ledger) == (other.cluster, other.ledger)
            && match self.stamp.min(other.stamp) {
                0 => self.earliest_ms <= other.latest_ms && other.earliest_ms <= self.latest_ms,
                _ => self.stamp == other.stamp,
            }
    }

    /// Returns whether this is an earlier ledger of the same source topic as `other`.
    fn precedes(&self, other: &SourceClusterLedger) -> bool {
        self.cluster == other.cluster
            && self.ledger < other.ledger
            && match self.stamp.min(other.stamp) {
                0 => self.earliest_ms >= other.earliest_ms,
                _ => is_same_topic(self.stamp, other.stamp),
            }
    }
}

/// Ranges of entries of one source ledger, in ascending order.
#[derive(Clone, Eq, PartialEq, Message)]
pub(super) struct SourceLedgerEntryRanges {
    #[prost(message, required, tag = "1")]
    pub(super) source: SourceClusterLedger,
    /// The first entry of each range, and the one after its last.
    #[prost(uint32, repeated, tag = "2")]
    bounds: Vec<u32>,
    /// If set, the ranges also include all entries of the source topic's earlier ledgers, starting
    /// at this ledger and `since_entry`.
    #[prost(int64, optional, tag = "3")]
    since_ledger: Option<i64>,
    #[prost(uint32, tag = "4")]
    since_entry: u32,
}

impl SourceLedgerEntryRanges {
    /// Creates the ranges for a source topic's entries after `after` and before entry `end` of the
    /// ledger `source`.
    pub(super) fn between(after: Position, source: SourceClusterLedger, end: u32) -> Self {
        let since_entry = (after.entry + 1) as u32;
        let start = if after.ledger == source.ledger {
            since_entry.min(end)
        } else {
            0
        };
        SourceLedgerEntryRanges {
            source,
            bounds: vec![start, end],
            since_ledger: Some(after.ledger),
            since_entry,
        }
    }

    /// Returns the parts of `entries`, in the ledger `source`, that these ranges include.
    pub(super) fn among(
        &self,
        source: &SourceClusterLedger,
        entries: Range<u32>,
    ) -> impl Iterator<Item = Range<u32>> {
        let since = self
            .since_ledger
            .filter(|it| *it <= source.ledger && source.precedes(&self.source));
        let earlier = since.map(|it| {
            entries.start.max(if it == source.ledger {
                self.since_entry
            } else {
                0
            })..entries.end
        });
        let same = self.source.is_same(source).then(|| self.within(entries));
        same.into_iter()
            .flatten()
            .chain(earlier)
            .filter(|it| !it.is_empty())
    }

    /// Returns the parts of these entry ranges that lie in the range `within`.
    fn within(&self, within: Range<u32>) -> impl Iterator<Item = Range<u32>> {
        let all = self.bounds.as_chunks::<2>().0;
        let rest = all
            .iter()
            .skip(all.partition_point(|[_, end]| *end <= within.start));
        rest.take_while(move |[start, _]| *start < within.end)
            .map(move |[start, end]| within.start.max(*start)..within.end.min(*end))
    }
}

/// The meaning of the entry ranges in an acknowledgment marker.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Enumeration)]
#[repr(i32)]
pub(super) enum ReplicatedAckKind {
    /// The entries were acknowledged at some earlier time. This does not undo a seek in the
    /// receiving cluster.
    Repeated = 0,
    /// The entries were just acknowledged.
    Fresh = 1,
    /// The entries precede the sending cluster's backlog. Only a subscription that was created as a
    /// copy of the sender's subscription starts after them.
    Start = 2,
}

/// The acknowledgments that an update marker carries for its subscription.
#[derive(Clone, Eq, PartialEq, Message)]
pub(super) struct ReplicatedAcks {
    #[prost(enumeration = "ReplicatedAckKind", tag = "1")]
    kind: i32,
    /// Whether the receiver is asked to send all of its acknowledgments.
    #[prost(bool, tag = "2")]
    pub(super) asks: bool,
    #[prost(message, repeated, tag = "3")]
    pub(super) sources: Vec<SourceLedgerEntryRanges>,
}

impl ReplicatedAcks {
    pub(super) fn new(kind: ReplicatedAckKind) -> Self {
        ReplicatedAcks {
            kind: kind.into(),
            ..ReplicatedAcks::default()
        }
    }

    /// Returns whether the acknowledgments are well-formed and of a known kind. Others are ignored,
    /// since they may come from a later release.
    pub(super) fn is_valid(&self) -> bool {
        ReplicatedAckKind::is_valid(self.kind)
            && self.sources.iter().all(|it| it.bounds.is_sorted())
    }

    pub(super) fn is_full(&self) -> bool {
        self.sources
            .iter()
            .map(|it| SOURCE_WEIGHT + it.bounds.len() / 2)
            .sum::<usize>()
            >= RANGES_MAX
    }

    /// Removes the acknowledgments that Vela 0.3.0 inferred for entries that it had trimmed. A
    /// restore may have lost some of those entries unread.
    pub(super) fn remove_inferred(&mut self) {
        let is_start = self.kind() == ReplicatedAckKind::Start;
        self.sources
            .retain(|it| is_start || it.since_ledger.is_none());
    }

    /// Returns an upper bound on the number of entries that are acknowledged.
    pub(super) fn entries(&self) -> u64 {
        if self.sources.iter().any(|it| it.since_ledger.is_some()) {
            return u64::MAX;
        }
        self.sources
            .iter()
            .flat_map(|it| it.within(0..u32::MAX))
            .map(|it| it.len() as u64)
            .sum()
    }

    pub(super) fn push(&mut self, source: SourceClusterLedger, entries: Range<u32>) {
        let continues = |it: &&mut SourceLedgerEntryRanges| {
            it.source.key() == source.key() && it.bounds.last() <= Some(&entries.start)
        };
        let Some(known) = self.sources.iter_mut().rfind(continues) else {
            let bounds = vec![entries.start, entries.end];
            return self.sources.push(SourceLedgerEntryRanges {
                source,
                bounds,
                ..SourceLedgerEntryRanges::default()
            });
        };
        known.source.widen(&source);
        if known.bounds.pop_if(|end| *end == entries.start).is_none() {
            known.bounds.push(entries.start);
        }
        known.bounds.push(entries.end);
    }
}

/// Extra fields in Pulsar's `ReplicatedSubscriptionsUpdate`, which Pulsar and older Vela releases
/// ignore.
#[derive(Message)]
pub(super) struct ReplicatedSubUpdateExtension {
    #[prost(message, optional, tag = "100")]
    pub(super) acks: Option<ReplicatedAcks>,
    #[prost(uint64, optional, tag = "101")]
    pub(super) generation: Option<u64>,
}

//! Replication marks: which entries a topic has stored from each Vela cluster that replicates to
//! it.
//!
//! A mark is a list of ranges of source entries ([`SourceRun`]s), stored in an attribute. The end of
//! the last range is stored like a producer's sequence id, so it is committed together with its
//! entry. Unlike deduplication state, a mark is kept regardless of policies, for the lifetime of
//! the topic.

use vela_codec::replication::{is_same_topic, opened_ms};
use vela_log::attributes::ProducerAttribute::{IsRefilled, Runs};
use vela_log::attributes::SourceRun;
use vela_log::{DedupProducerId, MARK_PREFIX, Position, TopicState};
use vela_proto::ServerError;

use super::dedup::{self, DedupDecision};
use super::replicator;
use crate::base::cost;
use crate::base::keys::ProducerKey;
use crate::base::lapses::DroppedGuaranteeReason;
use crate::commit::CommitLog;
use crate::message::{ReplicatorDedupMode, StaticServerError};
use crate::topic::clients::TopicAttachError;
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::{Topic, TopicContext};

/// Maximum number of entry ranges in a topic's record of the entries replicated from one source
/// cluster. Beyond this the oldest range is dropped, and entries before the remaining ranges are
/// stored again if they are resent.
pub const RUNS_MAX: usize = 16;
/// The memory charged for the attribute that records the entries stored from one source
/// cluster, in bytes.
pub(crate) const COST: u64 = cost::ITEM + (RUNS_MAX * size_of::<SourceRun>()) as u64;

fn is_of(run: &SourceRun, source: Position, stamp: u64) -> bool {
    (run.first.ledger, run.stamp) == (source.ledger, stamp)
}

fn contains(run: &SourceRun, source: Position, stamp: u64) -> bool {
    is_of(run, source, stamp) && (run.first.entry..=run.last).contains(&source.entry)
}

fn ends_just_before(run: &SourceRun, source: Position, stamp: u64) -> bool {
    is_of(run, source, stamp) && run.last == source.entry - 1
}

/// Returns whether a replicated entry appears to precede a range of stored entries in the same
/// source topic. This is the only check that relies on the source cluster's clock.
fn follows(run: &SourceRun, source: Position, stamp: u64) -> bool {
    let is_older = source.ledger < run.first.ledger
        && is_same_topic(stamp, run.stamp)
        && opened_ms(stamp) <= opened_ms(run.stamp);
    is_older || (is_of(run, source, stamp) && source < run.first)
}

/// The ranges of source entries that are stored from one cluster. The last range is the one being
/// extended.
struct ReplicatedSourceEntryRanges(Vec<SourceRun>);

impl ReplicatedSourceEntryRanges {
    fn of(state: &TopicState, id: DedupProducerId) -> Self {
        let runs = state.attributes.producer(id).runs.clone();
        let mut runs = runs.unwrap_or_default();
        if let Some((run, end)) = runs.last_mut().zip(state.sequences.source_position(id)) {
            run.last = run.last.max(end.entry);
        }
        Self(runs)
    }

    fn save(&self, topic: &mut Topic, commits: &mut CommitLog, id: DedupProducerId) {
        let runs = (!self.0.is_empty()).then(|| self.0.clone());
        topic.state.set(commits, (id, Runs(runs)));
    }

    fn oldest_if_full(&self) -> Option<(usize, &SourceRun)> {
        let runs = (self.0.len() >= RUNS_MAX).then(|| self.0.iter().enumerate())?;
        runs.min_by_key(|(_, run)| (opened_ms(run.stamp), run.first))
    }

    /// Moves the range of stored source entries that the replicated entry `first` continues to the
    /// end of the list, or starts a new range there.
    fn turn_to(&mut self, first: Position, stamp: u64) {
        if let Some(index) = self
            .0
            .iter()
            .position(|it| ends_just_before(it, first, stamp))
        {
            let run = self.0.remove(index);
            return self.0.push(run);
        }
        if let Some((index, _)) = self.oldest_if_full() {
            self.0.remove(index);
        }
        let last = first.entry - 1;
        self.0.push(SourceRun { stamp, first, last });
    }
}

/// Returns the last entry stored from the source cluster's topic since that topic was last created,
/// and its ledger's stamp (topic creation and ledger opening times).
pub(super) fn end(state: &TopicState, id: DedupProducerId) -> Option<(Position, u64)> {
    let ReplicatedSourceEntryRanges(runs) = ReplicatedSourceEntryRanges::of(state, id);
    let topic = runs.last()?.stamp;
    let stored = runs
        .iter()
        .filter(|it| is_same_topic(it.stamp, topic) && it.last >= it.first.entry);
    stored
        .map(|it| (Position::new(it.first.ledger, it.last), it.stamp))
        .max()
}

fn all(state: &TopicState) -> impl Iterator<Item = (&str, DedupProducerId)> {
    state.sequences.iter().filter_map(|(id, it)| {
        Some((
            ReplicatorDedupMode::source(it.name.strip_prefix(MARK_PREFIX)?)?,
            id,
        ))
    })
}

/// Returns, for each Vela cluster that has replicated to the topic, its name, the last entry stored
/// from it, and the identifying stamp of that entry's ledger. See [`end`].
pub(crate) fn ends(state: &TopicState) -> impl Iterator<Item = (&str, Position, u64)> {
    all(state).filter_map(|(cluster, id)| end(state, id).map(|(at, stamp)| (cluster, at, stamp)))
}

/// Returns whether a cluster's replicated entries have arrived in source order. Resending entries
/// that this cluster had lost breaks that order.
pub(crate) fn is_in_order(state: &TopicState, cluster: &str) -> bool {
    !all(state).any(|(name, id)| name == cluster && state.attributes.producer(id).is_refilled)
}

/// Finds or creates the record of the entries stored from a remote replicator (its replication
/// mark). Returns `None` if the topic already tracks too many producers.
pub(super) fn register(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    replicator: &str,
) -> Result<Option<DedupProducerId>, TopicAttachError> {
    let own: &str = &cx.engine.settings.cluster_name;
    if ReplicatorDedupMode::source(replicator) == Some(own) {
        let text = format!(
            "The target is cluster {own} itself: correct the URLs in its cluster configuration, or give it another clusterName"
        );
        return Err((ServerError::NotAllowedError, text));
    }
    let name = format!("{MARK_PREFIX}{replicator}");
    if topic.state.sequences.find(&name).is_none() {
        let admitted =
            MemoryUsageByKind::producer_name(&name).admit(&cx.engine.account, &topic.name);
        admitted.map_err(cost::refusal)?;
    }
    Ok(dedup::register(topic, cx, &name))
}

/// Decides whether a replicated entry is a duplicate. If it is new, prepares the last range of
/// entries stored from its source cluster to include it.
pub(super) fn judge(
    topic: &mut Topic,
    cx: &mut TopicContext<'_>,
    (producer, id): (ProducerKey, DedupProducerId),
    (source, stamp): (Position, u64),
) -> Result<DedupDecision, StaticServerError> {
    let (mut mark, producer) = (
        ReplicatedSourceEntryRanges::of(&topic.state, id),
        &mut topic.producers[producer],
    );
    if mark.0.iter().any(|run| contains(run, source, stamp)) {
        return Ok(DedupDecision::Duplicate);
    }
    // Replication may have been disabled while the replicator was disconnected, so its new producer
    // continues a range of stored source entries only without a gap.
    let continues = mark.0.last().is_some_and(|run| match producer.has_run {
        true => is_of(run, source, stamp) && run.last < source.entry,
        false => ends_just_before(run, source, stamp),
    });
    if !continues
        && mark
            .oldest_if_full()
            .is_some_and(|(_, run)| follows(run, source, stamp))
    {
        let subject = format_args!("{source} from {} to {}", producer.name, topic.name);
        let lapses = &mut cx.engine.counters.lapses;
        lapses.report(DroppedGuaranteeReason::ReplicationHistory, subject, cx.now);
    }
    producer.has_run = true;
    if !continues {
        if mark.0.iter().any(|run| follows(run, source, stamp)) {
            topic.state.set(cx.commits, (id, IsRefilled(true)));
        }
        // This order of writes ensures that a crash neither loses the end of the old range of
        // source entries nor attributes it to the new range.
        mark.save(topic, cx.commits, id);
        replicator::begin_source_ledger(topic, cx.commits, id, source.ledger)?;
        mark.turn_to(source, stamp);
        mark.save(topic, cx.commits, id);
    }
    Ok(DedupDecision::New(id, source.entry))
}

//! Keeps `vela-client copy` within the target topic's backlog quotas, which would otherwise block
//! that topic's producers or evict their messages.
//!
//! A quota counts everything after the first unacknowledged entry. So *history*, meaning the
//! entries that all source subscriptions have acknowledged, also counts as soon as an
//! unacknowledged message precedes it in the target topic.

use super::lifetimes::effective;
use super::plan::SourceAndTargetTopic;
use super::positions::LedgerEntryPosition;
use super::reader::{SourceTopicEntryReader, StoredEntry};
use super::stats::TopicStatsSnapshot;
use super::{CopyCommandContext, NAME};
use crate::TopicName;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::{ClusterOperationError, Result};
use serde_json::Value;
use std::time::{Duration, SystemTime};
use vela_codec::entry::Entry;

pub(super) const BY_SIZE: &str = "destination_storage";
pub(super) const BY_AGE: &str = "message_age";
/// Upper bound in bytes of the metadata that the target broker adds to a copied entry: a timestamp,
/// an index, and the field that prevents its geo-replication.
const ENTRY_GROWTH: u64 = 40;

/// The backlog limits of one target topic or partition.
#[derive(Default)]
pub(super) struct TargetBacklogQuotas {
    /// The backlog size limit in bytes.
    size: Option<u64>,
    /// The backlog age in seconds at which the target topic refuses producers.
    blocking_age: Option<u64>,
    /// The message age in seconds at which the target topic discards messages.
    expiring_age: Option<u64>,
    /// A cached measurement: a position at which the target topic's backlog started, and the number
    /// of bytes that precede it in its ledger.
    measured: Option<(LedgerEntryPosition, u64)>,
    /// The size in bytes and the start position of the source topic's backlog. Already acknowledged
    /// entries may only be copied if the target's backlog quota still has room for this size.
    reserved: Option<(u64, LedgerEntryPosition)>,
}

/// Reads the entries after a position and returns their total size. Stops once the size reaches
/// `enough`.
async fn measure(
    cluster: &CliClusterClient,
    topic: &TopicName,
    after: LedgerEntryPosition,
    enough: u64,
) -> Result<u64> {
    let (mut reader, mut bytes) = (
        SourceTopicEntryReader::open(cluster, topic, after, false).await?,
        0,
    );
    while bytes < enough
        && let Some(entry) = reader.next().await?
    {
        bytes += entry.data.len() as u64 + ENTRY_GROWTH;
    }
    reader.close().await?;
    Ok(bytes)
}

/// Returns the age in seconds of the first entry after a position, or 0 if there is no such entry.
pub(super) async fn age(
    cluster: &CliClusterClient,
    topic: &TopicName,
    after: LedgerEntryPosition,
) -> Result<u64> {
    let mut reader = SourceTopicEntryReader::open(cluster, topic, after, false).await?;
    let first = reader.next().await?;
    reader.close().await?;
    first.as_ref().map_or(Ok(0), age_of)
}

/// Returns whether any entry after a position is younger than `seconds`, or is delayed.
async fn has_younger(
    cluster: &CliClusterClient,
    topic: &TopicName,
    after: LedgerEntryPosition,
    seconds: u64,
) -> Result<bool> {
    let (mut reader, mut is_found) = (
        SourceTopicEntryReader::open(cluster, topic, after, false).await?,
        false,
    );
    while !is_found && let Some(entry) = reader.next().await? {
        // With `ttlFromDeliveryTime`, a delayed message may outlive the TTL.
        let metadata = Entry::parse(&entry.data)
            .map_err(ClusterOperationError::permanent)?
            .metadata_view();
        is_found =
            age_of(&entry)? < seconds || metadata.is_some_and(|it| it.deliver_at_time.is_some());
    }
    reader.close().await?;
    Ok(is_found)
}

fn age_of(entry: &StoredEntry) -> Result<u64> {
    let published_ms = Entry::parse(&entry.data)
        .map_err(ClusterOperationError::permanent)?
        .timestamp();
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .map_err(ClusterOperationError::permanent)?;
    Ok(published_ms.map_or(0, |it| {
        now.saturating_sub(Duration::from_millis(it)).as_secs()
    }))
}

/// Returns whether a topic's backlog has reached `limit`, which is in bytes if `is_size` is set and
/// otherwise in seconds.
pub(super) async fn is_exceeded(
    cluster: &CliClusterClient,
    topic: &TopicName,
    found: &TopicStatsSnapshot,
    limit: u64,
    is_size: bool,
) -> Result<bool> {
    let Some(start) = found.backlog_start() else {
        return Ok(false);
    };
    if is_size {
        return Ok(found.internal.bytes_after(start) >= usable(limit)
            && measure(cluster, topic, start, limit).await? >= usable(limit));
    }
    let path = format!("{}/stats?getEarliestTimeInBacklog=true", topic.rest_path());
    let stats: Value = cluster.get(&path).await?.unwrap_or_default();
    Ok(stats
        .get("oldestBacklogMessageAgeSeconds")
        .and_then(Value::as_u64)
        >= Some(limit))
}

pub(super) fn show_size(bytes: u64) -> String {
    let units = [(30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / f64::from(1_u32 << shift)),
        None => format!("{bytes} bytes"),
    }
}

fn show_age(seconds: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(seconds))
}

/// Returns the part of a backlog quota that copied entries may use. A tenth is left for the target
/// topic's own producers.
fn usable(limit: u64) -> u64 {
    limit - limit / 10
}

/// Returns whether the target topic has, or may get at any moment, an unacknowledged message from a
/// producer other than the `copy` command.
fn is_in_use(source: &TopicStatsSnapshot, target: &TopicStatsSnapshot) -> bool {
    let is_foreign = |it: &Value| it.get("producerName").is_none_or(|name| name != NAME);
    let mut names = target.stats.subscriptions.keys();
    target.stats.publishers.iter().any(is_foreign)
        || target.internal.replicators().next().is_some()
        || names
            .any(|it| target.backlog(it) > Some(0) || !source.stats.subscriptions.contains_key(it))
}

impl TargetBacklogQuotas {
    pub(super) async fn read(
        job: &CopyCommandContext,
        topic: &TopicName,
        target: &TopicStatsSnapshot,
    ) -> Result<Self> {
        let by_size = effective(job, topic, BY_SIZE).await?;
        let by_age = effective(job, topic, BY_AGE).await?;
        let ttl = effective(job, topic, "messageTTL").await?.as_u64();
        let limit = |quota: &Value, field: &str, shown: Option<i64>| {
            let limit = quota.get(field).and_then(Value::as_i64).or(shown);
            limit.and_then(|it| u64::try_from(it).ok())
        };
        let age =
            limit(&by_age, "limitTime", target.stats.backlog_quota_limit_time).filter(|it| *it > 0);
        let evicts = by_age
            .get("policy")
            .is_some_and(|it| it == "consumer_backlog_eviction");
        let expiring = [ttl.filter(|it| *it > 0), age.filter(|_| evicts)];
        Ok(Self {
            size: limit(&by_size, "limitSize", target.stats.backlog_quota_limit_size),
            blocking_age: age.filter(|_| !evicts),
            expiring_age: expiring.into_iter().flatten().min(),
            ..Self::default()
        })
    }

    /// Returns whether the target topic has a backlog size quota or a backlog age quota that blocks
    /// producers, so that the source's acknowledgments must be applied while copying.
    pub(super) fn is_limited(&self) -> bool {
        self.size.is_some() || self.blocking_age.is_some()
    }

    /// Returns how many bytes may be copied before the source's acknowledgments are next applied to
    /// the target topic. This amount fits into the tenth of the backlog quota that copying leaves
    /// free.
    pub(super) fn window_bytes(&self) -> u64 {
        self.size.map_or(u64::MAX, |limit| limit / 20)
    }

    /// Fails if the source topic's backlog after the position `copied` does not fit into the target
    /// topic's backlog quotas. Returns whether the already acknowledged entries fit too.
    pub(super) async fn admit(
        &mut self,
        job: &CopyCommandContext,
        pair: &SourceAndTargetTopic,
        (source, target): (&TopicStatsSnapshot, &TopicStatsSnapshot),
        copied: LedgerEntryPosition,
    ) -> Result<bool> {
        // A subscription created by `copy` begins at the target topic's first entry.
        let adds_subscription = source
            .stats
            .subscriptions
            .keys()
            .any(|it| !target.stats.subscriptions.contains_key(it));
        let Some(start) = adds_subscription
            .then_some(LedgerEntryPosition::EARLIEST)
            .or(target.backlog_start())
        else {
            return Ok(true);
        };
        let backlog = source.slowest(|_| true).map_or(copied, |it| it.max(copied));
        let is_in_use =
            job.appends && (is_in_use(source, target) || target.internal.bytes_after(start) > 0);
        let history_counts = is_in_use && backlog > copied;
        self.check_age(job, pair, backlog).await?;
        let mut takes_history = match self.blocking_age.filter(|_| history_counts) {
            Some(limit) => age(&job.source, &pair.from, copied).await? < limit,
            None => true,
        };
        let Some(limit) = self.size else {
            return Ok(takes_history);
        };
        let everything = source.internal.bytes_after(copied).saturating_mul(2);
        let room = self.room(job, pair, (target, start), everything).await?;
        // If twice their size fits into the backlog quota, the source's entries fit even with the
        // metadata that the target adds, and need not be measured.
        if everything <= room {
            return Ok(takes_history);
        }
        let needed = measure(&job.source, &pair.from, backlog, room + 1).await?;
        if needed > room {
            let [most, room, limit] = [
                source.internal.bytes_after(backlog).max(needed),
                room,
                limit,
            ]
            .map(show_size);
            return Err(ClusterOperationError::permanent(format!(
                "its backlog has up to {most}, and the target's backlog quota of {limit} allows {room} \
                 more. Raise the quota, let the target's consumers catch up, or use --to-namespace"
            )));
        }
        self.reserved = Some((needed, backlog));
        if history_counts && takes_history {
            takes_history = measure(&job.source, &pair.from, copied, room + 1).await? <= room;
        }
        Ok(takes_history)
    }

    /// Checks the age of the source topic's backlog against the target topic's age limits, which
    /// apply because copied entries keep their publish times.
    async fn check_age(
        &self,
        job: &CopyCommandContext,
        pair: &SourceAndTargetTopic,
        backlog: LedgerEntryPosition,
    ) -> Result<()> {
        if self.blocking_age.is_none() && self.expiring_age.is_none() {
            return Ok(());
        }
        let age = age(&job.source, &pair.from, backlog).await?;
        if let Some(limit) = self.blocking_age.filter(|it| *it <= age) {
            return Err(ClusterOperationError::permanent(format!(
                "its backlog is {} old, and the target's backlog quota refuses producers at an age of {}. Raise the quota, \
                 or use --to-namespace",
                show_age(age),
                show_age(limit)
            )));
        }
        if let Some(limit) = self.expiring_age.filter(|it| *it <= age) {
            let text = format!(
                "its backlog is {} old, and the target's TTL or backlog quota discards messages at an age of {}",
                show_age(age),
                show_age(limit)
            );
            if job.appends && !has_younger(&job.source, &pair.from, backlog, limit).await? {
                return Err(ClusterOperationError::permanent(format!(
                    "{text}, so none would stay. Raise that limit, or use --to-namespace"
                )));
            }
            job.warn(&pair.from, &text);
            if job.appends {
                job.note_omission()?;
            }
        }
        Ok(())
    }

    /// Fails if the target topic's own producers have used up the backlog quota needed for the next
    /// group of entries to copy, which has `bytes` bytes and ends at `last`.
    pub(super) async fn check_window(
        &mut self,
        job: &CopyCommandContext,
        pair: &SourceAndTargetTopic,
        bytes: u64,
        last: LedgerEntryPosition,
    ) -> Result<()> {
        let Some(limit) = self.size else {
            return Ok(());
        };
        if bytes > usable(limit) {
            return Err(ClusterOperationError::permanent(format!(
                "entry {last} is too large for the target's backlog quota of {}. Raise the quota, or use --to-namespace",
                show_size(limit)
            )));
        }
        let target = TopicStatsSnapshot::read(&job.target, &pair.to)
            .await?
            .unwrap_or_default();
        let Some(start) = target.backlog_start() else {
            return Ok(());
        };
        let is_pinned = target.internal.bytes_after(start) > 0;
        let reserved = self
            .reserved
            .filter(|(_, backlog)| is_pinned && last <= *backlog);
        let wanted = bytes + reserved.map_or(0, |it| it.0);
        match wanted <= self.room(job, pair, (&target, start), wanted).await? {
            true => Ok(()),
            false => Err(ClusterOperationError::transient(format!(
                "target: the backlog quota of {} allows no more messages",
                show_size(limit)
            ))),
        }
    }

    /// Returns a lower bound of the bytes that the target topic's backlog quota still allows. Topic
    /// statistics only estimate the backlog size, so the backlog is read and measured if their
    /// upper bound leaves less than `wanted`.
    async fn room(
        &mut self,
        job: &CopyCommandContext,
        pair: &SourceAndTargetTopic,
        (target, start): (&TopicStatsSnapshot, LedgerEntryPosition),
        wanted: u64,
    ) -> Result<u64> {
        let (usable, bound) = (
            self.size.map_or(u64::MAX, usable),
            target.internal.bytes_after(start),
        );
        let measured = self
            .measured
            .filter(|(at, _)| at.0 == start.0 && *at <= start);
        let mut used = bound.saturating_sub(measured.map_or(0, |it| it.1));
        if used > 0 && start.is_entry() && used.saturating_add(wanted) > usable {
            used = used.min(measure(&job.target, &pair.to, start, usable).await?);
            self.measured = (used < usable).then_some((start, bound - used));
        }
        Ok(usable.saturating_sub(used))
    }
}

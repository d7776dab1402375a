//! Estimates the number of messages in a backlog, for the web UI. The log counts only entries, and
//! a batch is one entry.
//!
//! A topic's counters often give the exact number. Otherwise a sample of the backlog's entries is
//! read in the background, and later refreshes of the web UI use that sample.

use crate::ApiState;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use vela_codec::entry::Entry;
use vela_control::cores::CpuCoreAdminRequestSender;
use vela_engine::admin::diagnosis::{DiagnosisFinding, WaitReason};
use vela_engine::admin::{AdminResponse, SubscriptionMetrics, TopicMetrics, TopicRequest};
use vela_engine::name::TopicName;

/// Maximum number of entries read from one backlog to estimate its message count. The batch sizes
/// of the other entries are extrapolated.
const SAMPLE_ENTRIES: u64 = 32;
/// Maximum number of backlog entries that are read, one at a time, to estimate message counts after
/// one refresh of the web UI's data. Smaller backlogs wait for a later refresh.
const ROUND_ENTRIES: u64 = 256;
/// The message count of a changed backlog is estimated from a new sample of entries after this
/// time, or earlier if the backlog has doubled or halved.
const SAMPLE_LIFE: Duration = Duration::from_secs(300);

/// The number of messages in a backlog, and how accurate that number is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum BacklogMessageCount {
    Exact(u64),
    Estimated(u64),
    Unknown,
}

/// Identifies a backlog by its topic and subscription name.
type BacklogSampleKey = (TopicName, String);

/// The counters that the engine reports for a backlog. If the counters are unchanged, so are the
/// backlog's entries.
#[derive(Debug, Clone, Copy, PartialEq)]
struct BacklogCounters {
    entries: u64,
    /// The backlog lies within the last `span` entries of the topic.
    span: u64,
    oldest_ms: u64,
    /// Number of entries (and messages) published to the topic since it was loaded.
    entries_in: u64,
    messages_in: u64,
}

/// The result of sampling a backlog: the number of entries read, and of messages in those entries.
#[derive(Debug, Clone, Copy)]
struct BacklogSampleResult {
    of: BacklogCounters,
    taken: Instant,
    entries: u64,
    messages: u64,
}

impl BacklogCounters {
    fn count(self, sample: Option<BacklogSampleResult>) -> BacklogMessageCount {
        let scaled = |messages: u64, entries: u64| {
            BacklogMessageCount::Estimated(
                (self.entries as f64 * messages as f64 / entries as f64).round() as u64,
            )
        };
        let is_counted = self.span <= self.entries_in;
        match sample.filter(|it| it.entries > 0) {
            _ if self.entries == 0 => BacklogMessageCount::Exact(0),
            _ if is_counted && self.messages_in == self.entries_in => {
                BacklogMessageCount::Exact(self.entries)
            }
            _ if is_counted && self.entries == self.entries_in => {
                BacklogMessageCount::Exact(self.messages_in)
            }
            Some(it) if it.of == self && [self.entries, self.span] == [it.entries; 2] => {
                BacklogMessageCount::Exact(it.messages)
            }
            // Estimate from the topic's publish counters rather than from sampled entries if the
            // backlog contains nearly all the entries that they count.
            _ if is_counted && self.entries >= self.entries_in - self.entries_in / 50 => {
                scaled(self.messages_in, self.entries_in)
            }
            Some(it) => scaled(it.messages, it.entries),
            None if is_counted => scaled(self.messages_in, self.entries_in),
            None => BacklogMessageCount::Unknown,
        }
    }

    fn has_outgrown(self, sample: BacklogSampleResult) -> bool {
        let (now, then) = (self.entries, sample.of.entries);
        let may_improve = sample.of != self || sample.entries == 0;
        now.max(then) / 2 >= now.min(then) || may_improve && sample.taken.elapsed() >= SAMPLE_LIFE
    }

    /// Returns the entries to sample, counted back from the topic's last entry: one from each equal
    /// slice of the range that holds the backlog. The offset within each slice varies, because
    /// batch sizes often repeat periodically.
    fn numbers(self) -> impl Iterator<Item = u64> {
        let parts = self.span.min(SAMPLE_ENTRIES);
        (0..parts).map(move |part| {
            let [start, end] = [part, part + 1].map(|it| it.saturating_mul(self.span) / parts);
            let scatter = (part + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
            1 + start + scatter % (end - start).max(1)
        })
    }

    async fn read(
        self,
        cores: &CpuCoreAdminRequestSender,
        topic: &TopicName,
    ) -> BacklogSampleResult {
        let mut sample = BacklogSampleResult {
            of: self,
            taken: Instant::now(),
            entries: 0,
            messages: 0,
        };
        for number in self.numbers() {
            let request = TopicRequest::Examine {
                earliest: false,
                number,
            };
            // The topic may have been trimmed or deleted by now. Storage failures are reported by
            // the diagnosis, not here.
            let Ok(AdminResponse::Entry { data, .. }) = cores.ask(topic, request).await else {
                break;
            };
            let metadata = Entry::parse(&data).ok().and_then(|it| it.metadata_view());
            let batch = metadata.and_then(|it| it.num_messages_in_batch);
            sample.entries += 1;
            sample.messages += u64::from(batch.unwrap_or(1).max(1).unsigned_abs());
        }
        sample
    }
}

/// Cache of backlog samples (entries read to estimate a backlog's message count), with at most one
/// sample per backlog in the web UI's last overview snapshot.
#[derive(Default)]
pub(super) struct BacklogSampleCache {
    known: Mutex<HashMap<BacklogSampleKey, BacklogSampleResult>>,
    reading: tokio::sync::Mutex<()>,
}

impl BacklogSampleCache {
    /// Counts the messages of a backlog that lacks a consumer, as the web UI's lists do.
    pub(super) fn count(
        &self,
        DiagnosisFinding { subject, wait }: &DiagnosisFinding,
    ) -> BacklogMessageCount {
        let (WaitReason::NoConsumer(entries), Some(extent)) = (&wait.cause, subject.backlog) else {
            return BacklogMessageCount::Unknown;
        };
        let backlog = BacklogCounters {
            entries: *entries,
            span: extent.span,
            oldest_ms: extent.oldest_ms,
            entries_in: extent.entries_in,
            messages_in: extent.messages_in,
        };
        let key = subject.topic.clone().zip(subject.subscription.clone());
        backlog.count(key.and_then(|it| self.known().get(&it).copied()))
    }

    fn known(&self) -> MutexGuard<'_, HashMap<BacklogSampleKey, BacklogSampleResult>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts the messages in the backlogs of one snapshot of the web UI's overview, and schedules the
/// sampling of further backlog entries.
pub(super) struct BacklogEstimator {
    api: ApiState,
    /// Cached samples of backlogs that have not been seen yet in the current refresh of the web
    /// UI's data.
    unused: HashMap<BacklogSampleKey, BacklogSampleResult>,
    wanted: Vec<(BacklogSampleKey, BacklogCounters)>,
    /// Small backlogs that have changed. Their entries are sampled again if the limit on reads per
    /// web UI refresh leaves room.
    changed: Vec<(BacklogSampleKey, BacklogCounters)>,
}

impl BacklogEstimator {
    pub(super) fn new(api: &ApiState) -> Self {
        Self {
            api: api.clone(),
            unused: api.diagnostics.samples.known().clone(),
            wanted: Vec::new(),
            changed: Vec::new(),
        }
    }

    pub(super) fn count(
        &mut self,
        topic: &TopicMetrics,
        of: &SubscriptionMetrics,
    ) -> BacklogMessageCount {
        let backlog = BacklogCounters {
            entries: of.values.backlog,
            span: of.backlog_span,
            oldest_ms: of.values.oldest_ms,
            entries_in: topic.entries_in,
            messages_in: topic.messages_in,
        };
        if let exact @ BacklogMessageCount::Exact(_) = backlog.count(None) {
            return exact;
        }
        let key = (topic.name.clone(), of.name.clone());
        let sample = self.unused.remove(&key);
        if sample.is_none_or(|sample| backlog.has_outgrown(sample)) {
            self.wanted.push((key, backlog));
        } else if backlog.span <= SAMPLE_ENTRIES && sample.is_some_and(|it| it.of != backlog) {
            self.changed.push((key, backlog));
        }
        backlog.count(sample)
    }

    /// Drops the cached entry samples of backlogs that no longer exist, and reads new samples
    /// unless an earlier call is still reading.
    pub(super) async fn finish(mut self) {
        let samples = &self.api.diagnostics.samples;
        samples
            .known()
            .retain(|key, _| !self.unused.contains_key(key));
        let Ok(_reading) = samples.reading.try_lock() else {
            return;
        };
        self.wanted.sort_by_key(|(_, it)| Reverse(it.entries));
        let mut reads = 0;
        for (key, backlog) in self.wanted.into_iter().chain(self.changed) {
            reads += backlog.span.min(SAMPLE_ENTRIES);
            if reads > ROUND_ENTRIES {
                break;
            }
            let sample = backlog.read(&self.api.cores, &key.0).await;
            samples.known().insert(key, sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::BacklogMessageCount::{Estimated, Exact, Unknown};
    use super::*;

    fn backlog(entries: u64, span: u64, entries_in: u64, messages_in: u64) -> BacklogCounters {
        BacklogCounters {
            entries,
            span,
            oldest_ms: 1,
            entries_in,
            messages_in,
        }
    }

    #[test]
    fn a_count_is_exact_only_if_every_entry_is_known() {
        assert_eq!(backlog(5, 7, 9, 9).count(None), Exact(5));
        assert_eq!(backlog(9, 9, 9, 90).count(None), Exact(90));
        assert_eq!(backlog(5, 5, 9, 90).count(None), Estimated(50));
        assert_eq!(backlog(5, 10, 9, 9).count(None), Unknown);
        let read = |of, entries| {
            Some(BacklogSampleResult {
                of,
                taken: Instant::now(),
                entries,
                messages: 20,
            })
        };
        let (whole, with_holes) = (backlog(5, 5, 0, 0), backlog(2, 5, 0, 0));
        assert_eq!(whole.count(read(whole, 5)), Exact(20));
        assert_eq!(whole.count(read(whole, 4)), Estimated(25));
        let most = backlog(99, 100, 100, 1000);
        assert_eq!(most.count(read(most, 5)), Estimated(990));
        assert_eq!(whole.count(read(whole, 0)), Unknown);
        assert_eq!(with_holes.count(read(with_holes, 5)), Estimated(8));
        assert_eq!(backlog(5, 5, 1, 1).count(read(whole, 5)), Estimated(20));
    }

    #[test]
    fn a_sample_has_distinct_entries_of_the_span() {
        for span in [0, 1, 31, 32, 33, 1000, 1 << 40] {
            let numbers = Vec::from_iter(backlog(span, span, 0, 0).numbers());
            assert_eq!(numbers.len() as u64, span.min(SAMPLE_ENTRIES));
            assert!(numbers.is_sorted_by(|a, b| a < b));
            assert!(numbers.iter().all(|it| (1..=span).contains(it)));
        }
    }
}

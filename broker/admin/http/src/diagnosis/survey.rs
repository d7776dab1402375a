//! Collects the statistics of this broker's partitions and subscriptions for the web UI, and
//! computes their message rates and health.

use super::backlogs::BacklogEstimator;
use super::rows::DashboardStatsRow;
use crate::response::{ApiError, unexpected};
use crate::{ApiState, wall_ms};
use std::collections::BTreeMap;
use vela_control::cores::ShardOwnershipSnapshot;
use vela_engine::admin::diagnosis::{DiagnosisFinding, WaitReason, WaitSeverity};
use vela_engine::admin::{AdminRequest, AdminResponse, MetricValues, TopicMetrics};

/// The rows of statistics for the web UI, collected from the cores (engine threads). `partitions`
/// and `subscriptions` are sorted by [`DashboardStatsRow::key`].
#[derive(Default)]
pub(super) struct DashboardRowSet {
    /// One row per partition or non-partitioned topic.
    pub(super) partitions: Vec<DashboardStatsRow>,
    /// One row per subscription of each partition or non-partitioned topic.
    pub(super) subscriptions: Vec<DashboardStatsRow>,
    /// Totals of the idle (unloaded) topics, per namespace and broker. Idle topics have no other
    /// rows.
    pub(super) idle: Vec<DashboardStatsRow>,
}

impl DashboardRowSet {
    pub(super) async fn take(
        api: &ApiState,
        scan: &ShardOwnershipSnapshot,
    ) -> Result<Self, ApiError> {
        let (mut survey, mut census) = (Self::default(), BacklogEstimator::new(api));
        let mut idle = BTreeMap::<String, MetricValues>::new();
        for core in api.cores.ids() {
            let mut next = Some(None);
            while let Some(from) = next {
                let request = AdminRequest::Metrics {
                    from,
                    clients: false,
                    things: usize::MAX,
                };
                let page = match api.cores.ask_core(core, request).await? {
                    AdminResponse::Metrics(page) => page,
                    other => return Err(unexpected(&other)),
                };
                let now_ms = wall_ms();
                for topic in page
                    .topics
                    .iter()
                    .filter(|it| scan.includes(core, &it.name))
                {
                    survey.add(topic, &mut census, now_ms);
                }
                for (namespace, sum) in page.idle {
                    idle.entry(namespace).or_default().add(&sum);
                }
                next = page.next.map(Some);
            }
        }
        let idle = idle
            .iter()
            .map(|(name, sum)| DashboardStatsRow::of_idle(name, sum, wall_ms()));
        survey.idle = idle.collect();
        tokio::spawn(census.finish());
        survey.sort();
        Ok(survey)
    }

    /// Adds a topic's metrics, or further subscriptions of the previously added topic.
    fn add(&mut self, topic: &TopicMetrics, census: &mut BacklogEstimator, now_ms: u64) {
        let begun = self
            .partitions
            .pop_if(|last| *last.name == *topic.name.as_str());
        let mut row = begun
            .unwrap_or_else(|| DashboardStatsRow::of_topic(&topic.name, topic.segment.is_some()));
        if let Some(own) = &topic.own {
            row.add_own(own, now_ms);
        }
        for each in &topic.subscriptions {
            let subscription = row.add_subscription(each, census.count(topic, each), now_ms);
            self.subscriptions.push(subscription);
        }
        self.partitions.push(row);
    }

    pub(super) fn sort(&mut self) {
        for rows in [&mut self.partitions, &mut self.subscriptions] {
            rows.sort_by(|a, b| a.key().cmp(&b.key()));
            // Two brokers may have reported the same topic, if its shard moved between them.
            rows.dedup_by(|a, b| a.key() == b.key());
        }
    }

    /// Recomputes the message and byte rates from the increase of the counters since the `earlier`
    /// rows were collected.
    pub(super) fn measure(&mut self, earlier: &Self, seconds: f64) {
        measure(&mut self.partitions, &earlier.partitions, seconds);
        measure(&mut self.subscriptions, &earlier.subscriptions, seconds);
    }

    /// Applies a diagnostic finding's severity to the web UI row of its subscription, or else of
    /// its topic. A blocked client marks the row only as slowed, not stopped, if other clients keep
    /// messages flowing.
    pub(super) fn mark(&mut self, DiagnosisFinding { subject, wait }: &DiagnosisFinding) {
        // A client that was refused does not affect the topic's health.
        let name = subject.topic.as_ref();
        let name = name.filter(|_| !matches!(wait.cause, WaitReason::Refused { .. }));
        let Some(topic) = name.and_then(|it| find(&mut self.partitions, (it.as_str(), None)))
        else {
            return;
        };
        let is_client = subject.producer.is_some() || subject.consumer.is_some();
        let note = |state: &mut Option<WaitSeverity>, rate: f64| {
            let severity = match is_client && rate > 0.0 {
                true => wait.severity.max(WaitSeverity::Slowed),
                false => wait.severity,
            };
            *state = Some(state.map_or(severity, |it| it.min(severity)));
        };
        let key = (&*topic.name, subject.subscription.as_deref());
        if subject.replicator.is_some() {
            note(&mut topic.replication_state, 0.0);
        } else if subject.subscription.is_none() {
            note(&mut topic.state, topic.rates[0]);
        } else if let Some(row) = find(&mut self.subscriptions, key) {
            note(&mut row.state, row.rates[1]);
            note(&mut topic.subscription_state, row.rates[1]);
        }
    }
}

fn find<'a>(
    rows: &'a mut [DashboardStatsRow],
    key: (&str, Option<&str>),
) -> Option<&'a mut DashboardStatsRow> {
    let index = rows.binary_search_by(|row| row.key().cmp(&key)).ok()?;
    rows.get_mut(index)
}

fn measure(rows: &mut [DashboardStatsRow], earlier: &[DashboardStatsRow], seconds: f64) {
    let mut earlier = earlier.iter().peekable();
    for row in rows {
        while earlier.next_if(|old| old.key() < row.key()).is_some() {}
        let old = earlier.next_if(|old| old.key() == row.key());
        let counters = row
            .counters
            .into_iter()
            .zip(old.map_or([0; 4], |old| old.counters));
        for (rate, (now, before)) in row.rates.iter_mut().zip(counters) {
            // Counters restart from zero when a topic is unloaded, or deleted and recreated.
            *rate = now.saturating_sub(before) as f64 / seconds;
        }
    }
}

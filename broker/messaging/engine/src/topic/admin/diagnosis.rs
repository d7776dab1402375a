//! Diagnoses why the producers and consumers of a topic are blocked.

use std::ops::Bound;

use vela_config::QuotaPolicy;
use vela_limiter::TokenBucket;
use vela_log::Position;
use vela_log::idle::IdleTopic;

use crate::admin::BacklogQuotaKind;
use crate::admin::diagnosis::{
    BacklogExtent, DiagnosisFinding, DiagnosisQuery, DiagnosisSubject, LimitConfigLevel, LimitUnit,
    LimitUsage, RefusalKind, ReplicatorWaitReason, STOPPED_MS, ScalableTopicWaitReason,
    UnclaimedLedgers, WaitDiagnosis, WaitReason, WaitSeverity, WorkQueueProblemKind,
    without_segment,
};
use crate::base::keys::ConsumerKey;
use crate::base::time::Now;
use crate::commit::CommitLog;
use crate::context::EngineContext;
use crate::limits::{PerCoreLimiters, nanos};
use crate::message::ProducerOrConsumerRef;
use crate::name::TopicName;
use crate::subscription::{BacklogSummary, Subscription};
use crate::topic::lifetime::quota;
use crate::topic::produce::Producer;
use crate::topic::replication::target;
use crate::topic::transactions::report;
use crate::topic::{Topic, migration};

/// Approximate number of topics, subscriptions and clients examined for one page of results.
const PAGE_ITEMS: usize = 500;
/// How long the diagnosis reports that delayed messages expired before their delivery time, in
/// milliseconds.
const EXPIRED_EARLY_MS: u64 = 86_400_000;

/// Collects one page of diagnostic findings.
pub(crate) struct DiagnosisFindingCollector<'a> {
    pub(crate) cx: &'a EngineContext,
    pub(crate) limits: &'a PerCoreLimiters,
    pub(crate) query: &'a DiagnosisQuery,
    pub(crate) now: Now,
    pub(crate) examined: usize,
    pub(crate) findings: Vec<DiagnosisFinding>,
    pub(crate) unclaimed: Vec<UnclaimedLedgers>,
}

fn selects(wanted: &Option<String>, name: &str) -> bool {
    wanted.as_ref().is_none_or(|wanted| wanted == name)
}

/// Returns whether a client's name matches the filter, ignoring the segment id that clients of
/// scalable topics add to their names.
fn selects_client(wanted: &Option<String>, name: &str, segment: Option<u64>) -> bool {
    selects(wanted, name) || segment.is_some_and(|id| selects(wanted, without_segment(name, id)))
}

fn subject(topic: &Topic) -> DiagnosisSubject {
    DiagnosisSubject {
        topic: Some(topic.name.clone()),
        ..DiagnosisSubject::default()
    }
}

/// Returns a finding if an exceeded backlog quota rejects producers. A quota with the eviction
/// policy blocks no client.
pub(super) fn quota_wait(topic: &Topic, now: Now) -> Option<WaitDiagnosis> {
    let quota = quota::stats(topic, now)
        .exceeded
        .filter(|quota| quota.policy != QuotaPolicy::Evict)?;
    let unit = match quota.kind {
        BacklogQuotaKind::Size => LimitUnit::Bytes,
        BacklogQuotaKind::Age => LimitUnit::Seconds,
    };
    let (value, limit) = (quota.actual, quota.limit);
    let cause = WaitReason::BacklogQuota(quota.subscription);
    Some(
        WaitDiagnosis::new(cause, WaitSeverity::Stopped, quota.since_ms).with(LimitUsage {
            value,
            limit,
            unit,
        }),
    )
}

fn discards(topic: &Topic) -> impl Iterator<Item = WaitDiagnosis> {
    let counts = topic.counters.discards.iter().flat_map(|it| it.iter());
    // The shard reports the unclaimed messages.
    let counts = counts.filter(|(reason, _)| !reason.is_of_unclaimed());
    counts.map(|(reason, count)| {
        WaitDiagnosis::new(
            WaitReason::Job(WorkQueueProblemKind::Discarded(reason, count)),
            WaitSeverity::Ok,
            0,
        )
    })
}

/// Restates the reason why a connection is paused from a consumer's point of view: a publish rate
/// limit is always caused by another client on the connection.
fn for_consumer(hold: &WaitDiagnosis) -> WaitDiagnosis {
    let mut wait = hold.clone();
    if let WaitReason::TopicRate(_) | WaitReason::GroupRate(_) = wait.cause {
        wait.cause = WaitReason::SharedConnection(None);
    }
    wait
}

fn extent(topic: &Topic, sub: &Subscription) -> BacklogExtent {
    let passed = sub.mark_delete(&topic.state);
    BacklogExtent {
        span: topic
            .state
            .ledgers
            .entries_between(passed, Position::LATEST),
        oldest_ms: sub.oldest.1,
        entries_in: topic.counters.entries_added,
        messages_in: topic.counters.inbound.messages.total(),
    }
}

/// Removes the names of other clients and roles.
fn redact(cause: &mut WaitReason, role: &str) {
    match cause {
        WaitReason::ExclusiveAccess(other) | WaitReason::KeysDraining(other) => *other = None,
        WaitReason::OpenTransaction(it) | WaitReason::TransactionAcks(it) if it.role != role => {
            it.role.clear()
        }
        _ => {}
    }
}

fn is_old(wait: &WaitDiagnosis, now: Now) -> bool {
    wait.since_ms + STOPPED_MS <= now.wall_ms
}

fn is_held(waits: &[WaitDiagnosis]) -> bool {
    waits.iter().any(|it| it.severity < WaitSeverity::Waiting)
}

impl<'a> DiagnosisFindingCollector<'a> {
    /// Whether the asker may see a client.
    fn shows(&self, client: ProducerOrConsumerRef) -> bool {
        (self.query.own.as_ref()).is_none_or(|own| own.sessions.contains(&client.session))
    }

    fn shows_subscription(&self, sub: &Subscription) -> bool {
        self.query.own.is_none() || sub.consumers.iter().any(|(_, it)| self.shows(it.client))
    }

    fn shows_topic(&self, topic: &Topic) -> bool {
        self.query.own.is_none()
            || topic.producers.values().any(|it| self.shows(it.client))
            || topic.access.queue.iter().any(|(it, _)| self.shows(*it))
            || (topic.sub_names.values()).any(|it| self.shows_subscription(&topic.subs[*it]))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.examined >= PAGE_ITEMS
    }

    /// Examines a topic, or only its subscriptions from `from` on. Returns the name of the first
    /// subscription that does not fit on the page, if any.
    pub(crate) fn topic(
        &mut self,
        topic: &Topic,
        commits: &CommitLog,
        from: Option<&str>,
    ) -> Option<String> {
        let filter = &self.query.filter;
        self.examined += 1;
        let is_named = |wanted: &TopicName| {
            [topic.name.as_str(), topic.name.base()].contains(&wanted.as_str())
        };
        if !filter.topic.as_ref().is_none_or(is_named) {
            return None;
        }
        if from.is_none() {
            self.refused_for_quota(topic);
        }
        if !self.shows_topic(topic) {
            self.examined += topic.producers.len() + topic.sub_names.len();
            return None;
        }
        if from.is_none() && filter.subscription.is_none() && filter.consumer.is_none() {
            self.publishing(topic, commits);
        }
        if filter.producer.is_some() {
            return None;
        }
        if from.is_none() && !filter.is_below_topic() {
            // Most transactions end within moments, so young ones are reported only if the query
            // has a filter.
            let held = report::topic_wait(topic, self.now);
            let held = held.filter(|wait| !filter.is_empty() || is_old(wait, self.now));
            let expired = topic
                .counters
                .expired_early_ms
                .filter(|ms| {
                    ms + EXPIRED_EARLY_MS > self.now.wall_ms
                        && !self.cx.settings.ttl_from_delivery_time
                })
                .map(|ms| {
                    WaitDiagnosis::new(
                        WaitReason::Job(WorkQueueProblemKind::ExpiredEarly),
                        WaitSeverity::Slowed,
                        ms,
                    )
                });
            let discarded = discards(topic).filter(|_| !filter.is_empty());
            let waits = held.into_iter().chain(expired).chain(discarded);
            self.report(waits.collect(), false, || subject(topic));
        }
        let start = Bound::Included(from.unwrap_or_default());
        for (name, key) in topic.sub_names.range::<str, _>((start, Bound::Unbounded)) {
            if self.is_full() {
                return Some(name.clone());
            }
            self.examined += 1;
            let sub = &topic.subs[*key];
            if selects(&filter.subscription, name) && self.shows_subscription(sub) {
                match sub.replicates_to() {
                    Some(cluster) => self.replicator(topic, sub, cluster),
                    None => self.subscription(topic, sub, commits),
                }
            }
        }
        None
    }

    /// Examines a topic that is not loaded, using only its in-memory summary, which has no
    /// per-subscription data.
    pub(crate) fn idle_topic(&mut self, topic: &IdleTopic, since_ms: u64) {
        let (filter, summary) = (&self.query.filter, topic.summary());
        self.examined += 1;
        let Ok(name) = TopicName::parse(topic.name()) else {
            return;
        };
        let is_named = |wanted: &TopicName| [name.as_str(), name.base()].contains(&wanted.as_str());
        if filter
            .topic
            .as_ref()
            .map_or(!filter.is_empty(), |it| !is_named(it))
            || filter.consumer.is_some()
            || self.query.own.is_some()
        {
            return;
        }
        let mut waits = Vec::new();
        if summary.is_terminated && !filter.is_empty() && filter.subscription.is_none() {
            waits.extend(self.termination(&name));
        }
        if summary.is_held && filter.producer.is_none() {
            let cause = match summary.is_behind {
                true => WaitReason::Replicator(ReplicatorWaitReason::Unloaded),
                false => WaitReason::NoConsumer(summary.backlog),
            };
            let since = self.now.wall_ms_of(since_ms);
            waits.push(WaitDiagnosis::new(cause, WaitSeverity::Waiting, since));
        }
        self.report(
            waits,
            !filter.is_empty() && filter.producer.is_none(),
            || DiagnosisSubject {
                topic: Some(name.clone()),
                ..DiagnosisSubject::default()
            },
        );
    }

    /// Adds a finding about a damaged shard, unless it names a topic that has no data on that
    /// shard.
    pub(crate) fn damage(
        &mut self,
        shard: u32,
        DiagnosisFinding { subject, wait }: DiagnosisFinding,
    ) {
        let is_here = |topic: &TopicName| self.cx.routing.route(topic).shard == shard;
        let has_part = |topic: &TopicName| match self.cx.metadata.scalable(topic) {
            Some(it) if topic.as_str() == topic.base() => {
                it.record.topics(topic).iter().any(is_here)
            }
            _ => is_here(topic),
        };
        if self.query.own.is_none() && subject.topic.as_ref().is_none_or(has_part) {
            self.add(subject, wait);
        }
    }

    pub(super) fn add(&mut self, mut subject: DiagnosisSubject, mut wait: WaitDiagnosis) {
        if let Some(own) = &self.query.own {
            redact(&mut wait.cause, &own.role);
        }
        // A role without permission must not learn what kind of topic has that name.
        let is_secret = self.query.own.is_some()
            && matches!(
                wait.cause,
                WaitReason::Refused {
                    kind: RefusalKind::Unauthorized,
                    ..
                }
            );
        if let Some(topic) = subject.topic.as_ref().filter(|_| !is_secret) {
            subject.is_scalable = self.cx.metadata.is_scalable(topic);
            subject.segment = self.cx.metadata.segment_id(topic);
        }
        if let Some(id) = subject.segment {
            for name in [&mut subject.producer, &mut subject.consumer]
                .into_iter()
                .flatten()
            {
                name.truncate(without_segment(name, id).len());
            }
        }
        self.findings.push(DiagnosisFinding { subject, wait });
    }

    /// Returns the finding for a terminated topic. A sealed segment of a scalable topic has none,
    /// because its producers move to its child segments.
    fn termination(&self, name: &TopicName) -> Option<WaitDiagnosis> {
        let cause = match self.cx.metadata.segment(name) {
            None => name.segment().is_none().then_some(WaitReason::Terminated),
            Some((_, it)) => it
                .is_active()
                .then_some(WaitReason::Scalable(ScalableTopicWaitReason::Sealing)),
        };
        Some(WaitDiagnosis::new(cause?, WaitSeverity::Waiting, 0))
    }

    /// Adds a finding for each reason in `waits`. If `waits` is empty and `always` is set, adds a
    /// finding that the subject is not blocked.
    fn report(
        &mut self,
        mut waits: Vec<WaitDiagnosis>,
        always: bool,
        subject: impl Fn() -> DiagnosisSubject,
    ) {
        if waits.is_empty() && always {
            waits.push(WaitDiagnosis::none());
        }
        for wait in waits {
            self.add(subject(), wait);
        }
    }

    fn holds(&self, client: ProducerOrConsumerRef) -> &'a [WaitDiagnosis] {
        self.query
            .held
            .get(&client.session)
            .map_or(&[], |held| &held.waits)
    }

    /// Examines the topic itself and its producers.
    fn publishing(&mut self, topic: &Topic, commits: &CommitLog) {
        let filter = &self.query.filter;
        let refusal = self.refusal(topic, commits);
        let segment = self.cx.metadata.segment_id(&topic.name);
        // The producer named in the query may be absent precisely because the topic rejects it.
        if filter.producer.is_none() || filter.topic.is_some() && refusal.is_some() {
            let unused = topic.producers.is_empty()
                && topic.subs.is_empty()
                && report::topic_wait(topic, self.now).is_none();
            let waits = refusal
                .iter()
                .filter(|wait| wait.cause != WaitReason::Terminated || !filter.is_empty());
            self.report(
                waits.cloned().collect(),
                unused && !filter.is_empty(),
                || subject(topic),
            );
        }
        self.examined += topic.producers.len() + topic.access.queue.len();
        let named = |name: &str, client: ProducerOrConsumerRef, address: &str| DiagnosisSubject {
            producer: Some(name.to_owned()),
            connection: Some((client.session, address.to_owned())),
            ..subject(topic)
        };
        for each in topic.producers.values() {
            if selects_client(&filter.producer, &each.name, segment) && self.shows(each.client) {
                let mut waits = match &refusal {
                    Some(refusal) => vec![refusal.clone()],
                    None => self.producer_waits(topic, commits, each),
                };
                if each.repeated_ids > 0 {
                    let cause =
                        WaitReason::Job(WorkQueueProblemKind::RepeatedIds(each.repeated_ids));
                    waits.push(WaitDiagnosis::new(cause, WaitSeverity::Waiting, 0));
                }
                self.report(waits, !filter.is_empty(), || {
                    named(&each.name, each.client, &each.open.address)
                });
            }
        }
        for (client, open) in &topic.access.queue {
            let name = open.name.as_deref().unwrap_or_default();
            if selects_client(&filter.producer, name, segment) && self.shows(*client) {
                let holder = topic.producers.values().next();
                let cause = WaitReason::ExclusiveAccess(holder.map(|each| each.name.clone()));
                let wait = WaitDiagnosis::new(cause, WaitSeverity::Waiting, open.asked_ms);
                self.report(vec![wait], true, || named(name, *client, &open.address));
            }
        }
    }

    /// Returns the reason why the topic rejects all producers, if any.
    fn refusal(&self, topic: &Topic, commits: &CommitLog) -> Option<WaitDiagnosis> {
        if !topic.is_persistent() {
            return None;
        }
        if topic.terminated {
            return self.termination(&topic.name);
        }
        if migration::holds_producers(topic, self.cx) {
            return Some(WaitDiagnosis::new(
                WaitReason::Migrating,
                WaitSeverity::Stopped,
                0,
            ));
        }
        let failure = commits.failure_wait(self.now);
        failure.or_else(|| quota_wait(topic, self.now))
    }

    fn producer_waits(
        &self,
        topic: &Topic,
        commits: &CommitLog,
        producer: &Producer,
    ) -> Vec<WaitDiagnosis> {
        let mut waits = self.holds(producer.client).to_vec();
        for wait in &mut waits {
            self.explain_rate(topic, wait);
            if wait.cause == WaitReason::LogBuffer {
                // The full log buffer may be another shard's, so show only a high usage.
                wait.usage = Some(commits.usage()).filter(|usage| usage.value > usage.limit / 2);
            }
        }
        if producer.pending > 0 {
            waits.extend(commits.slow_disk_wait(self.now));
        }
        waits
    }

    /// Adds the exhausted publish rate limit to the finding for a paused connection. If none of
    /// this topic's limits is exhausted, another topic on the connection caused the pause.
    fn explain_rate(&self, topic: &Topic, wait: &mut WaitDiagnosis) {
        let shared = &self.limits.publish;
        let exhausted = match wait.cause {
            WaitReason::TopicRate(_) => topic.rate.as_ref().and_then(|rate| {
                let level = |bucket: &TokenBucket| (bucket.rate(), bucket.balance(nanos(self.now)));
                let usage = LimitUsage::of_rate(
                    rate.pace().messages.as_ref().map(level),
                    rate.pace().bytes.as_ref().map(level),
                );
                Some((WaitReason::TopicRate(Some(self.rate_origin(topic))), usage?))
            }),
            WaitReason::GroupRate(_) => topic.group.and_then(|group| {
                let cause = WaitReason::GroupRate(Some(shared.group_name(group).to_owned()));
                Some((cause, shared.usage(Some(group), self.now)?))
            }),
            WaitReason::BrokerRate => return wait.usage = shared.usage(None, self.now),
            _ => return,
        };
        let (cause, usage) = exhausted.unzip();
        wait.cause = cause.unwrap_or(WaitReason::SharedConnection(None));
        wait.usage = usage;
    }

    fn rate_origin(&self, topic: &Topic) -> LimitConfigLevel {
        let own = self.cx.metadata.topic_policy(&topic.name);
        let namespace = self.cx.metadata.namespace(topic.name.namespace());
        if own.is_some_and(|policy| policy.set.publish_rate.is_some()) {
            LimitConfigLevel::Topic
        } else if namespace.is_some_and(|policy| policy.set.publish_rate.is_some()) {
            LimitConfigLevel::Namespace
        } else {
            LimitConfigLevel::Setting
        }
    }

    /// Examines a replicator. Its consumer is internal to the broker and is not reported.
    fn replicator(&mut self, topic: &Topic, sub: &Subscription, cluster: &str) {
        let (filter, now) = (&self.query.filter, self.now);
        if filter.consumer.is_some() {
            return;
        }
        let wait = sub.replicator_wait(sub.survey(&topic.state, topic.last_readable(), now), now);
        let open = || report::topic_wait(topic, now).filter(|_| !filter.is_empty());
        self.report(
            wait.or_else(open)
                .into_iter()
                .chain(target::gap_wait(topic, sub))
                .chain(target::unreturned_wait(topic, sub))
                .collect(),
            !filter.is_empty(),
            || DiagnosisSubject {
                replicator: Some(cluster.to_owned()),
                subscription: Some(sub.name.clone()),
                ..subject(topic)
            },
        );
    }

    /// Returns the reasons that concern only one consumer, and whether it is more than waiting for
    /// its turn or for messages.
    fn consumer_waits(
        &self,
        topic: &Topic,
        (sub, key): (&Subscription, ConsumerKey),
        backlog: BacklogSummary,
    ) -> (Vec<WaitDiagnosis>, bool) {
        let wait = sub.consumer_wait(self.cx, key, backlog, self.now);
        // Without pending acks, a message that a transaction has acknowledged looks unacknowledged.
        let is_explained = (wait.as_ref()).is_some_and(|it| it.severity == WaitSeverity::Stopped)
            || !sub.dispatcher.tracks_pending() && report::ack_wait(topic, sub, self.now).is_some();
        let acks = sub.missing_acks(&topic.state, key, backlog, self.now);
        let acks = acks.filter(|_| !is_explained);
        let is_behind = acks.is_some() || is_held(wait.as_slice());
        let mut waits = Vec::from_iter(wait.into_iter().chain(acks));
        if is_behind {
            // The consumer's missing FLOWs and ACKs may be stuck in a connection that the broker has
            // stopped reading.
            let holds = self.holds(sub.consumers[key].client);
            waits.extend(holds.iter().map(for_consumer));
        }
        (waits, is_behind)
    }

    /// Examines a subscription and its consumers.
    fn subscription(&mut self, topic: &Topic, sub: &Subscription, commits: &CommitLog) {
        let (filter, now) = (&self.query.filter, self.now);
        self.examined += sub.consumers.len();
        let backlog = sub.survey(&topic.state, topic.last_readable(), now);
        let common = sub.wait(self.cx, (&self.limits.unacked, &topic.state), backlog, now);
        let common =
            common.or_else(|| report::ack_wait(topic, sub, now).filter(|it| is_old(it, now)));
        let is_reading = commits.readers.contains(&topic.key);
        let common = common.or_else(|| sub.read_wait(backlog, now).filter(|_| is_reading));
        // An open transaction that blocks consumers is reported for the topic, unless the filter
        // names a subscription or a consumer.
        let open = report::topic_wait(topic, now).filter(|_| !backlog.deliverable);
        let is_topic_held = open.is_some();
        let open = open.filter(|_| filter.is_below_topic());
        let named = || DiagnosisSubject {
            subscription: Some(sub.name.clone()),
            backlog: Some(extent(topic, sub)),
            ..subject(topic)
        };
        let (mut consumer_held, segment) = (false, self.cx.metadata.segment_id(&topic.name));
        for (key, consumer) in sub.consumers.iter() {
            if !selects_client(&filter.consumer, &consumer.name, segment)
                || !self.shows(consumer.client)
            {
                continue;
            }
            let (mut waits, is_behind) = self.consumer_waits(topic, (sub, key), backlog);
            if is_behind {
                consumer_held = true;
            } else if filter.is_empty() {
                continue;
            }
            if filter.consumer.is_some() {
                waits.extend(common.iter().chain(&open).cloned());
                waits.extend(sub.job_waits(self.cx, &topic.state));
            }
            self.report(waits, filter.consumer.is_some(), || DiagnosisSubject {
                consumer: Some(consumer.name.clone()),
                connection: Some((consumer.client.session, consumer.address.clone())),
                ..named()
            });
        }
        if filter.consumer.is_none() {
            self.report(
                common
                    .into_iter()
                    .chain(open)
                    .chain(sub.job_waits(self.cx, &topic.state))
                    .collect(),
                !consumer_held && !is_topic_held && !filter.is_empty(),
                named,
            );
        }
    }
}

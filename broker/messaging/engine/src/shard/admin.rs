//! Requests of the admin API to a shard: creating and finding topics, and its part of metrics and diagnoses.

use vela_log::TopicId;

use super::definitions::{self, TopicCreationBlockReason, TopicCreationWaiter};
use super::loading::{self, TopicLoadWaiter};
use super::{Shard, ShardContext, unloading};
use crate::admin::diagnosis::{
    DiagnosisFinding, DiagnosisSubject, WaitDiagnosis, WaitReason, WaitSeverity,
};
use crate::admin::transactions::TransactionRequest;
use crate::admin::{
    AdminRequest, AdminResponder, AdminResponse, SubscriptionRequest, TopicMetricsPage,
    TopicPageToken, TopicRequest,
};
use crate::base::cost;
use crate::base::keys::TopicKey;
use crate::commit::{AfterCommitAction, BROKEN};
use crate::context::namespaces::TOO_MANY;
use crate::message::TopicTransactionResponse;
use crate::name::{SEGMENT_SCHEME, TopicDomain, TopicName};
use crate::topic::admin::diagnosis::DiagnosisFindingCollector;
use crate::topic::admin::metrics::{self, MetricsCollectionWorkBudget};
use crate::topic::admin::{self, properties};
use crate::topic::footprint::MemoryUsageByKind;
use crate::topic::replication::cursors;
use crate::topic::segment;
use crate::topic::transactions;

/// Number of a shard's unloaded topics that a broker-wide diagnosis reports, chosen by largest
/// backlog.
const IDLE_FINDINGS: usize = 16;

/// Returns whether a transaction request creates its missing topic. A coordinator's topic is
/// created by its first transaction. So is a partition, or a segment of a scalable topic, that no
/// client has opened, because a lazy producer adds it to the transaction while still connecting.
fn is_made_for_transaction(
    shard: &Shard,
    cx: &ShardContext<'_>,
    name: &TopicName,
    request: &TopicRequest,
) -> bool {
    match request {
        TopicRequest::Transaction(TransactionRequest::Open { .. }) => true,
        // In a cluster, create the transaction coordinator's topic even for requests about an
        // existing transaction: only a committed write proves that no other broker has taken over
        // the shard and its coordinator.
        TopicRequest::Transaction(
            TransactionRequest::Add { .. }
            | TransactionRequest::End { .. }
            | TransactionRequest::Outcome(_),
        ) => cx.engine.cluster.is_some(),
        TopicRequest::Transaction(TransactionRequest::Join { .. }) => {
            (name.partition() >= 0 || cx.engine.metadata.segment(name).is_some())
                && shard.definitions.obstacle(cx.engine, name).is_none()
        }
        _ => false,
    }
}

/// Returns the error if a request for a new subscription may not create its topic.
fn creation_refusal(
    cx: &ShardContext<'_>,
    name: &TopicName,
    request: &TopicRequest,
) -> Option<AdminResponse> {
    let mut subscription = MemoryUsageByKind::default();
    if let TopicRequest::Subscription { name, request } = request.subject()
        && let SubscriptionRequest::Create { properties, .. } = request
    {
        if let Some(text) = cursors::creation_refusal(name, properties) {
            return Some(AdminResponse::NotAllowed(text));
        }
        subscription = MemoryUsageByKind::subscription(name, properties);
    }
    match cx.common.namespaces.is_full(cx.engine, name, 1) {
        true => Some(AdminResponse::Conflict(TOO_MANY.into())),
        false => memory_refusal(cx, name, subscription),
    }
}

/// Returns the error response if there is no memory for a new topic with its `contents`.
fn memory_refusal(
    cx: &ShardContext<'_>,
    name: &TopicName,
    contents: MemoryUsageByKind,
) -> Option<AdminResponse> {
    let size = MemoryUsageByKind::topic(name) + contents;
    let cause = size.admit(&cx.engine.account, name).err()?;
    Some(AdminResponse::Crowded(cause.to_string()))
}

/// Returns the subscription at which a page of metrics or findings resumes `topic`, if the previous
/// page ended within that topic.
fn resumed<'a>(from: Option<&'a TopicPageToken>, topic: &str) -> Option<&'a str> {
    from.filter(|from| from.topic == topic)?
        .subscription
        .as_deref()
}

fn page_start(topic: &str, subscription: Option<String>) -> Option<TopicPageToken> {
    Some(TopicPageToken {
        topic: topic.to_owned(),
        subscription,
    })
}

impl Shard {
    /// Creates topics with the given properties, and answers which of the topics already existed.
    pub(crate) fn create_topics(
        &mut self,
        cx: &mut ShardContext<'_>,
        responder: AdminResponder,
        names: &[TopicName],
        properties: &[(String, String)],
    ) {
        if cx.engine.metadata.fences(responder.intent()) {
            return cx.engine.answer(responder, AdminResponse::NotOwner);
        }
        if let Some(text) = names.iter().find_map(|name| self.damage(name)) {
            return cx.engine.answer(responder, AdminResponse::Failed(text));
        }
        for name in names.iter().filter(|name| !self.has_topic(name)) {
            match self.definitions.obstacle(cx.engine, name) {
                None | Some(TopicCreationBlockReason::OtherKind(_)) => {}
                Some(
                    TopicCreationBlockReason::Unlisted(text)
                    | TopicCreationBlockReason::Closed(text),
                ) => {
                    return cx.engine.answer(responder, AdminResponse::Crowded(text));
                }
                Some(TopicCreationBlockReason::Held(id)) => {
                    let (names, properties) = (names.to_vec(), properties.to_vec());
                    let waiter = TopicCreationWaiter::Request(Box::new(AdminRequest::Create {
                        names,
                        properties,
                    }));
                    return self.definitions.wait(cx.engine, id, responder, waiter);
                }
            }
        }
        let mut existed = Vec::new();
        for name in names {
            if self.has_topic(name) || self.definitions.obstacle(cx.engine, name).is_some() {
                existed.push(name.to_string());
                continue;
            }
            // The partitions or segments of a topic were admitted together, and their creation must not stop halfway.
            let is_admitted =
                (name.partition() >= 0 || name.segment().is_some()) && properties.is_empty();
            let contents = MemoryUsageByKind::properties(cost::pairs(properties));
            if !is_admitted && let Some(refusal) = memory_refusal(cx, name, contents) {
                return cx.engine.answer(responder, refusal);
            }
            let key = self.create_topic(cx, name);
            let topic = &mut self.topics[key];
            for (property, value) in properties {
                properties::store(topic, &mut self.commits, property, Some(value));
            }
        }
        self.answer_after_commit(cx, names, responder, AdminResponse::Created { existed });
    }

    /// Sends a response about the existence of topics once the log has committed, so that a crash
    /// cannot contradict it. A retried request may find the effect of its first attempt only in
    /// memory.
    pub(super) fn answer_after_commit(
        &mut self,
        cx: &mut ShardContext<'_>,
        names: &[TopicName],
        responder: AdminResponder,
        answer: AdminResponse,
    ) {
        let is_logged = names
            .iter()
            .any(|name| name.domain() == TopicDomain::Persistent);
        if !is_logged || self.commits.is_committed() {
            cx.engine.answer(responder, answer);
        } else if self.commits.is_broken() {
            cx.engine
                .answer(responder, AdminResponse::Failed(BROKEN.into()));
        } else {
            self.commits
                .push_after(AfterCommitAction::Admin(responder, Box::new(answer)));
        }
    }

    /// Handles a request about one topic. Creating a subscription may create the topic.
    pub(crate) fn topic_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        responder: AdminResponder,
        name: &TopicName,
        request: TopicRequest,
    ) {
        if cx.engine.metadata.fences(responder.intent()) {
            return cx.engine.answer(responder, AdminResponse::NotOwner);
        }
        if let Some(text) = self.damage(name) {
            return cx.engine.answer(responder, AdminResponse::Failed(text));
        }
        if let TopicRequest::Define(definition) = request {
            return definitions::define(self, cx, responder, name, definition);
        }
        let creates = matches!(
            request.subject(),
            TopicRequest::Subscription {
                request: SubscriptionRequest::Create {
                    create_topic: true,
                    ..
                },
                ..
            }
        );
        if creates && let Some(text) = cx.engine.metadata.closed(name) {
            return cx.engine.answer(responder, AdminResponse::Crowded(text));
        }
        let key = match self.topics.named(name) {
            Some(key) => key,
            None if let Some(id) = self.idle_id(name) => {
                return self.idle_request(cx, responder, (name, id), request);
            }
            None if is_made_for_transaction(self, cx, name, &request) => {
                self.create_on_first_use(cx, name)
            }
            None if matches!(request, TopicRequest::Delete { .. }) => {
                return definitions::answer_missing(self, cx, responder, name.clone(), u64::MAX);
            }
            None if creates => return self.create_for_subscription(cx, responder, name, request),
            None => return cx.engine.answer(responder, AdminResponse::NoTopic),
        };
        self.loaded_request(cx, responder, (name, key), request);
    }

    fn create_for_subscription(
        &mut self,
        cx: &mut ShardContext<'_>,
        responder: AdminResponder,
        name: &TopicName,
        request: TopicRequest,
    ) {
        let refusal = match self.definitions.obstacle(cx.engine, name) {
            None => creation_refusal(cx, name, &request),
            Some(TopicCreationBlockReason::OtherKind(text)) => Some(AdminResponse::Conflict(text)),
            Some(
                TopicCreationBlockReason::Unlisted(text) | TopicCreationBlockReason::Closed(text),
            ) => Some(AdminResponse::Crowded(text)),
            Some(TopicCreationBlockReason::Held(id)) => {
                let name = name.clone();
                let waiter =
                    TopicCreationWaiter::Request(Box::new(AdminRequest::Topic { name, request }));
                return self.definitions.wait(cx.engine, id, responder, waiter);
            }
        };
        if let Some(refusal) = refusal {
            return cx.engine.answer(responder, refusal);
        }
        if matches!(request, TopicRequest::Check(_)) {
            return cx.engine.answer(responder, AdminResponse::Done);
        }
        let key = self.create_on_first_use(cx, name);
        self.loaded_request(cx, responder, (name, key), request);
    }

    fn idle_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        responder: AdminResponder,
        (name, id): (&TopicName, TopicId),
        request: TopicRequest,
    ) {
        match request {
            TopicRequest::Clients => cx.engine.answer(
                responder,
                AdminResponse::Clients {
                    producers: 0,
                    consumers: 0,
                },
            ),
            TopicRequest::Unload => self.answer_after_commit(
                cx,
                std::slice::from_ref(name),
                responder,
                AdminResponse::Done,
            ),
            TopicRequest::Check(request) if matches!(*request, TopicRequest::Unload) => {
                cx.engine.answer(responder, AdminResponse::Done)
            }
            TopicRequest::Usage
                if let Some(idle) = self.commits.idle().get(id)
                    && let Some(usage) =
                        segment::idle_usage(cx.engine, name, &idle.summary(), cx.now) =>
            {
                cx.engine.answer(responder, AdminResponse::Usage(usage))
            }
            request => {
                let request = Box::new((responder, name.clone(), request));
                loading::load_for(self, cx, id, TopicLoadWaiter::Request(request));
            }
        }
    }

    fn loaded_request(
        &mut self,
        cx: &mut ShardContext<'_>,
        responder: AdminResponder,
        (name, key): (&TopicName, TopicKey),
        request: TopicRequest,
    ) {
        // The periodic usage check of a scalable topic's segment must not keep the segment loaded.
        if !matches!(request, TopicRequest::Usage) {
            unloading::note_use(self, key, cx.now.ms);
        }
        if let Some(refusal) = admin::refusal(&self.topics[key], &request) {
            return cx.engine.answer(responder, refusal);
        }
        match request {
            TopicRequest::Delete { .. } => self.delete_topic(cx, key, Some(responder)),
            TopicRequest::Evict(_) => {
                self.with_topic(cx, key, |topic, cx| {
                    admin::handle(topic, cx, responder, request)
                });
                self.merger.reclaim_soon(&mut self.commits, cx.now);
            }
            // Unloading closes the clients, which then reconnect, and resets the topic's counters.
            TopicRequest::Unload => {
                self.with_topic(cx, key, |topic, cx| {
                    topic.close_clients(cx, true);
                    topic.forget_fenced()
                });
                cx.common
                    .namespaces
                    .add_traffic(name, metrics::take_traffic(&mut self.topics[key], cx.now));
                metrics::reset(&mut self.topics[key], cx.now);
                self.with_topic(cx, key, |topic, cx| {
                    topic.answer_after_commit(cx, responder, AdminResponse::Done)
                });
            }
            request => self.with_topic(cx, key, |topic, cx| {
                topic.ensure_policies(cx);
                admin::handle(topic, cx, responder, request);
            }),
        }
    }

    /// Passes the response to a transaction request to the topic that sent it, unless the topic was
    /// deleted.
    pub(crate) fn transaction_answered(
        &mut self,
        cx: &mut ShardContext<'_>,
        answer: &TopicTransactionResponse,
    ) {
        if let Some(key) = self.topics.named(&answer.topic) {
            self.with_topic(cx, key, |topic, cx| {
                topic.ensure_policies(cx);
                transactions::answered(
                    topic,
                    cx,
                    answer.txn,
                    answer.participant.as_deref(),
                    &answer.answer,
                )
            });
        }
    }

    /// Adds the metrics of the shard's topics, starting at `from`, to a page. Returns the start of
    /// the next page if the page is full.
    pub(crate) fn metrics(
        &mut self,
        cx: &mut ShardContext<'_>,
        from: Option<&TopicPageToken>,
        budget: &mut MetricsCollectionWorkBudget,
        page: &mut TopicMetricsPage,
    ) -> Option<TopicPageToken> {
        if from.is_none() {
            self.age_reads.clear();
        }
        let start = from.map_or("", |from| &from.topic);
        let corrections = self.commits.idle_totals.scrapes.resume(start);
        // Each topic, except one continued from the previous page of metrics, costs at least one
        // unit of the page's budget. One more topic is needed to start the next page.
        let names = self.topics.names_from(start);
        let keys: Vec<_> = names.take(budget.left + 2).map(|(_, key)| key).collect();
        for key in keys {
            let topic = &mut self.topics[key];
            if budget.left == 0 {
                (self.commits.idle_totals.scrapes).pause(topic.name.as_str(), corrections);
                return page_start(topic.name.as_str(), None);
            }
            let resumed = resumed(from, topic.name.as_str());
            if resumed.is_none() {
                let traffic = metrics::take_traffic(topic, budget.now);
                cx.common.namespaces.add_traffic(&topic.name, traffic);
            }
            let (mut own, rest) = metrics::of_topic(topic, &mut self.commits, resumed, budget);
            own.segment = cx.engine.metadata.segment_id(&topic.name);
            page.topics.push(own);
            self.age_reads.append(&mut budget.requested);
            if rest.is_some() {
                (self.commits.idle_totals.scrapes).pause(topic.name.as_str(), corrections);
                return page_start(topic.name.as_str(), rest);
            }
        }
        let idle = self.commits.idle_totals.metrics(corrections);
        budget.left = budget.left.saturating_sub(idle.len());
        page.idle.extend(idle);
        None
    }

    /// Returns a diagnosis finding if the shard is damaged and out of service. The finding is about
    /// `topic`, or else about the whole broker.
    pub(crate) fn damage_finding(&self, topic: Option<&TopicName>) -> Option<DiagnosisFinding> {
        let cause = WaitReason::DamagedShard(self.commits.number);
        self.commits.is_damaged().then(|| DiagnosisFinding {
            subject: DiagnosisSubject {
                topic: topic.cloned(),
                ..DiagnosisSubject::default()
            },
            wait: WaitDiagnosis::new(cause, WaitSeverity::Stopped, 0),
        })
    }

    /// Diagnoses the unloaded topic `wanted`, including its partitions or scalable topic segments.
    /// If `wanted` is empty, diagnoses the unloaded topics with the largest backlogs.
    fn diagnose_idle(
        &self,
        wanted: &str,
        segments: Option<&str>,
        diagnosis: &mut DiagnosisFindingCollector<'_>,
    ) {
        let (idle, prefix) = (self.commits.idle(), format!("{wanted}-partition-"));
        let partitions = [&*prefix].into_iter().chain(segments).flat_map(|prefix| {
            (idle.names_from(prefix)).take_while(move |it| it.name().starts_with(prefix))
        });
        let largest = self
            .commits
            .idle_totals
            .largest_backlogs()
            .filter_map(|id| idle.get(id));
        let largest = largest.take(if wanted.is_empty() { IDLE_FINDINGS } else { 0 });
        for topic in partitions.chain(idle.named(wanted)).chain(largest) {
            let since = self.idle.since(topic, diagnosis.now.ms);
            diagnosis.idle_topic(topic, u64::from(since) * 1000);
        }
    }

    /// Adds to a page of diagnosis findings the reasons why the shard's loaded and unloaded topics
    /// retain their data, in topic name order.
    fn find_keepers(
        &self,
        from: &str,
        diagnosis: &mut DiagnosisFindingCollector<'_>,
    ) -> Option<TopicPageToken> {
        let mut loaded = self.topics.names_from(from).peekable();
        let mut idle = self.commits.idle().names_from(from).peekable();
        loop {
            let next = loaded.peek().map(|&(name, _)| &**name).into_iter();
            let name = next.chain(idle.peek().map(|&it| it.name())).min()?;
            if diagnosis.is_full() {
                return page_start(name, None);
            }
            match idle.next_if(|it| it.name() == name) {
                Some(topic) => diagnosis.idle_keeper(topic),
                None => diagnosis.keeper(&self.topics[loaded.next()?.1], &self.commits),
            }
        }
    }

    /// Adds the diagnosis findings for the shard's topics, starting at `from`, to a page. Returns
    /// the start of the next page if the page is full.
    pub(crate) fn diagnose(
        &self,
        from: Option<&TopicPageToken>,
        diagnosis: &mut DiagnosisFindingCollector<'_>,
    ) -> Option<TopicPageToken> {
        if diagnosis.query.filter.keepers {
            return self.find_keepers(from.map_or("", |it| &it.topic), diagnosis);
        }
        // The names of a topic's partitions start with the topic's name. The names of a scalable
        // topic's segments have a different prefix, which sorts later.
        let wanted = diagnosis.query.filter.topic.as_ref();
        let segments = wanted.filter(|it| it.as_str() == it.base());
        let segments = segments.map(|it| format!("{SEGMENT_SCHEME}{}/", it.path()));
        let wanted = wanted.map_or("", TopicName::as_str);
        let start = from.map_or(wanted, |from| &from.topic);
        if from.is_none() {
            self.diagnose_idle(wanted, segments.as_deref(), diagnosis);
            diagnosis.recent_discards(&self.commits);
        }
        let names = [wanted]
            .into_iter()
            .chain(segments.as_deref())
            .flat_map(|prefix| {
                let names = self.topics.names_from(start.max(prefix));
                names.take_while(move |(name, _)| name.starts_with(prefix))
            });
        for (name, key) in names {
            if diagnosis.is_full() {
                return page_start(name, None);
            }
            if let rest @ Some(_) =
                diagnosis.topic(&self.topics[key], &self.commits, resumed(from, name))
            {
                return page_start(name, rest);
            }
        }
        None
    }
}

//! Requests other than producer and consumer commands, such as admin requests: routes those for one
//! shard, and answers those about all shards of a core.

use std::sync::Arc;

use super::PerCoreShardRegistry;
use crate::admin::diagnosis::{DiagnosisFindingsPage, DiagnosisQuery};
use crate::admin::{
    AdminRequest, AdminResponder, AdminResponse, TopicMetricsPage, TopicNameRange, TopicPageToken,
};
use crate::base::time::Now;
use crate::base::timers::PeriodicCheckKind;
use crate::context::EngineContext;
use crate::message::{
    ClientSessionRef, CrossBrokerOperationMessage, PendingOwnerLookup, SessionMessage,
    ShardAndCoreId, ShardId, ShardMessage, TopicListScope,
};
use crate::name::{TopicDomain, shard_of_stored};
use crate::shard::replication;
use crate::topic::admin::diagnosis::DiagnosisFindingCollector;
use crate::topic::admin::metrics::MetricsCollectionWorkBudget;
use crate::watch::{is_full_page, is_system_topic};

/// Maximum number of requests that may wait on a core for moving shards. Further admin requests are
/// rejected; requests from sessions have their own limits.
const MAX_PARKED: usize = 4096;
/// Maximum number of topics, subscriptions and clients visited per page of metrics, which takes a
/// core about half a millisecond.
const PAGE_UNITS: usize = 300;
/// Maximum number of log reads that one metrics scrape starts to find the age of backlogs, for the
/// next scrape to report. Further backlogs wait for a later scrape.
const SCRAPE_READS: usize = 256;
/// Maximum number of log reads per page of metrics for finding the age of backlogs. Kept low
/// because consumers' reads queue behind these reads.
const PAGE_READS: usize = 8;

/// The shards that a paged listing of topics has not visited yet, each with the topic name at which it resumes.
/// Pages are ordered by shard number, then by topic name.
fn remaining<'a>(
    engine: &EngineContext,
    from: Option<&'a TopicPageToken>,
) -> impl Iterator<Item = (ShardId, Option<&'a TopicPageToken>)> + use<'a> {
    let shards = engine.routing.shards();
    let first = from.map_or(0, |from| shard_of_stored(&from.topic, shards));
    (first..shards).map(move |number| (number, from.filter(|_| number == first)))
}

/// Returns the shard that a request targets, or `None` if the request does not target a single
/// shard.
fn shard_of(request: &AdminRequest, shards: u32) -> Option<ShardId> {
    match request {
        AdminRequest::ReplicatorState(report) => Some(report.topic.shard(shards)),
        AdminRequest::Topic { name, .. } => Some(name.shard(shards)),
        AdminRequest::Create { names, .. } => {
            Some(names.first().map_or(0, |name| name.shard(shards)))
        }
        AdminRequest::MoveShard { shard, .. } => Some(*shard).filter(|shard| *shard < shards),
        _ => None,
    }
}

fn continue_lookup(
    engine: &mut EngineContext,
    lookup: PendingOwnerLookup,
    outcome: Result<(), String>,
) {
    let session = lookup.session;
    engine.post_to_session(
        session,
        SessionMessage::Announced(Box::new((lookup, outcome))),
    );
}

impl PerCoreShardRegistry {
    /// Delivers a message to its shard. If the shard is moving or has moved, a request is queued or
    /// forwarded, and other messages are dropped.
    pub(crate) fn deliver(
        &mut self,
        engine: &mut EngineContext,
        number: ShardId,
        message: ShardMessage,
        now: Now,
    ) {
        let is_request = match &message {
            ShardMessage::FindTopic { .. }
            | ShardMessage::Announce(_)
            | ShardMessage::SchemaOfTopic { .. }
            | ShardMessage::Admin { .. } => true,
            // The results of connection liveness probes and schema checks can be dropped: their
            // producers and consumers were rejected when the shard began to move.
            ShardMessage::Probed { .. } | ShardMessage::SchemaDecided { .. } => false,
            // This response can be dropped: the shard's next owner repeats the transaction request.
            ShardMessage::Transaction(_) => false,
        };
        // Do not queue a move request for a shard that is already moving: the shard refuses it at
        // once.
        let is_move = matches!(&message, ShardMessage::Admin { request, .. } if matches!(**request, AdminRequest::MoveShard { .. }));
        let Some((shard, mut cx)) = self
            .enter(engine, number, now)
            .filter(|(shard, _)| is_move || !shard.is_draining())
        else {
            if is_request {
                self.redirect(engine, number, message);
            }
            return;
        };
        match message {
            ShardMessage::Probed { probe, alive } => shard.probed(&mut cx, probe, alive),
            ShardMessage::Transaction(answer) => shard.transaction_answered(&mut cx, &answer),
            ShardMessage::SchemaDecided { client, decided } => {
                shard.schema_decided(&mut cx, client, decided)
            }
            ShardMessage::FindTopic {
                session,
                lookup,
                topic,
            } => shard.find_topic(&mut cx, session, lookup, topic),
            ShardMessage::Announce(announced) => {
                let ((lookup, what), expected) = (*announced, &mut engine.watch.expected);
                let recorded = expected.announce(&engine.account, lookup.session, what, now.ms);
                continue_lookup(engine, lookup, recorded.map_err(|it| it.to_string()));
            }
            ShardMessage::SchemaOfTopic { topic, request } => {
                shard.schema_of_topic(&mut cx, &topic, request)
            }
            ShardMessage::Admin { responder, request } => match *request {
                AdminRequest::Topic { name, request } => {
                    shard.topic_request(&mut cx, responder, &name, request)
                }
                AdminRequest::Create { names, properties } => {
                    shard.create_topics(&mut cx, responder, &names, &properties)
                }
                AdminRequest::ReplicatorState(report) => {
                    replication::report(shard, &mut cx, report);
                    engine.answer(responder, AdminResponse::Done);
                }
                AdminRequest::MoveShard { to, .. } => {
                    let begun = self.begin_move(engine, number, to, now);
                    let answer =
                        begun.map_or_else(AdminResponse::Conflict, |()| AdminResponse::Done);
                    engine.answer(responder, answer);
                }
                request => self.admin(engine, responder, request, now),
            },
        }
    }

    fn redirect(&mut self, engine: &mut EngineContext, shard: ShardId, request: ShardMessage) {
        let core = engine.routing.owner(shard);
        match request {
            ShardMessage::Admin { ref responder, .. }
                if responder.is_engine() && engine.is_on_other_broker(shard) =>
            {
                engine.post_for_peers(CrossBrokerOperationMessage::Shard(request))
            }
            ShardMessage::Admin { responder, .. } if engine.is_on_other_broker(shard) => {
                engine.answer(responder, AdminResponse::NotOwner)
            }
            ShardMessage::FindTopic { .. } | ShardMessage::SchemaOfTopic { .. }
                if !engine.routing.is_here(shard) =>
            {
                engine.post_for_peers(CrossBrokerOperationMessage::Shard(request))
            }
            // The lookup's redirect tells the other broker.
            ShardMessage::Announce(announced) if !engine.routing.is_here(shard) => {
                continue_lookup(engine, announced.0, Ok(()))
            }
            request if core != engine.core => {
                engine.post_to_shard(ShardAndCoreId { core, shard }, request)
            }
            ShardMessage::Admin { responder, .. } if self.parked.len() >= MAX_PARKED => {
                let text =
                    format!("{MAX_PARKED} requests wait for shards that are moving; try again");
                engine.answer(responder, AdminResponse::Crowded(text));
            }
            request => self.parked.push_back((shard, request)),
        }
    }

    /// Delivers the requests that were queued for moving shards, if those shards have arrived,
    /// left, or stopped moving.
    pub(crate) fn unpark(&mut self, engine: &mut EngineContext, now: Now) {
        for (shard, request) in std::mem::take(&mut self.parked) {
            match self.get(shard) {
                Some(attached) if !attached.is_draining() => {
                    self.deliver(engine, shard, request, now)
                }
                _ => self.redirect(engine, shard, request),
            }
        }
    }

    /// Handles a request of the admin API about topics or shards.
    pub(crate) fn admin(
        &mut self,
        engine: &mut EngineContext,
        responder: AdminResponder,
        request: AdminRequest,
        now: Now,
    ) {
        let shards = engine.routing.shards();
        if let Some(shard) = shard_of(&request, shards) {
            let request = Box::new(request);
            return self.deliver(
                engine,
                shard,
                ShardMessage::Admin { responder, request },
                now,
            );
        }
        let answer = match request {
            AdminRequest::Fenced { intent, request } => {
                return self.admin(engine, responder.fenced(intent), *request, now);
            }
            AdminRequest::Topics { namespace } => self.namespace_topics(&namespace),
            AdminRequest::InventoryPage { shards, range } => self.inventory_page(&shards, &range),
            AdminRequest::Metrics {
                from,
                clients,
                things,
            } => AdminResponse::Metrics(self.metrics(engine, from.as_ref(), clients, things, now)),
            AdminRequest::Diagnose { query, from } => {
                AdminResponse::Findings(self.diagnose(engine, &query, from.as_ref(), now))
            }
            AdminRequest::NextWanted => return self.common.limits.wanted.fetch(engine, responder),
            AdminRequest::CheckShards => self.check_shards(),
            AdminRequest::CheckQuotas => {
                self.notify_all(engine, Some(now), |shard, cx| {
                    shard.check_now(cx, PeriodicCheckKind::BacklogQuota)
                });
                AdminResponse::Done
            }
            AdminRequest::GroupUsage => AdminResponse::GroupUsage(self.common.limits.group_usage()),
            AdminRequest::ChargeGroups(charges) => {
                let limits = &self.common.limits;
                charges.iter().for_each(|it| limits.charge_group(it, now));
                AdminResponse::Done
            }
            AdminRequest::MoveShard { shard, .. } => AdminResponse::Conflict(format!(
                "there is no shard {shard}: the data directory has {shards}"
            )),
            AdminRequest::Topic { .. }
            | AdminRequest::Create { .. }
            | AdminRequest::ReplicatorState(_)
            | AdminRequest::NextCalls
            | AdminRequest::CallDone { .. }
            | AdminRequest::Tallies { .. }
            | AdminRequest::Sessions(_)
            | AdminRequest::GroupSizes(_)
            | AdminRequest::Held { .. } => Self::misrouted(&request),
        };
        engine.answer(responder, answer);
    }

    /// Lists the topics of a namespace in the shards of this core.
    fn namespace_topics(&self, namespace: &str) -> AdminResponse {
        let prefixes = TopicDomain::ALL.map(|domain| domain.prefix(namespace));
        let names = prefixes.iter().flat_map(|prefix| self.names(prefix));
        AdminResponse::Names(names.map(|name| name.to_string()).collect())
    }

    /// Returns a failure if a shard of this core is out of service.
    fn check_shards(&self) -> AdminResponse {
        let damage = self.attached().find_map(|(_, it)| it.out_of_service());
        damage.map_or(AdminResponse::Done, AdminResponse::Failed)
    }

    /// Reports a request that another part of the engine should have handled.
    fn misrouted(request: &AdminRequest) -> AdminResponse {
        vela_base::broken!("{request:?} has reached the wrong part of the engine");
        AdminResponse::Failed(
            "the request was not handled; the broker's own log names the cause".into(),
        )
    }

    fn inventory_page(&self, shards: &[ShardId], range: &TopicNameRange) -> AdminResponse {
        let here = shards.iter().filter_map(|number| self.get(*number));
        AdminResponse::Inventory(here.map(|shard| shard.inventory(range)).collect())
    }

    /// Returns the full names of this core's topics that begin with `prefix`.
    fn names<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        self.attached().flat_map(|(_, shard)| shard.names(prefix))
    }

    /// Sends a session one page of this core's topics, excluding system topics. Topics are ordered
    /// by shard and then by name, and the page starts after `after`.
    pub(crate) fn list(
        &self,
        cx: &mut EngineContext,
        session: ClientSessionRef,
        scope: &TopicListScope,
        after: &str,
    ) {
        let mut prefixes =
            Vec::from_iter(scope.domains.iter().map(|it| it.prefix(&scope.namespace)));
        prefixes.sort_unstable();
        let resumed = (!after.is_empty()).then(|| shard_of_stored(after, cx.routing.shards()));
        let (mut names, mut bytes) = (Vec::new(), 0);
        for (number, shard) in self
            .attached()
            .filter(|(number, _)| Some(*number) >= resumed)
        {
            let after = if Some(number) == resumed { after } else { "" };
            for prefix in &prefixes {
                let all = shard.names_from(after.max(prefix));
                let all = all.map_while(|name| Some((name, name.strip_prefix(prefix.as_str())?)));
                let shown = all.filter(|(name, local)| *name != after && !is_system_topic(local));
                for (name, _) in shown {
                    if is_full_page(names.len(), bytes) {
                        break;
                    }
                    bytes += name.len();
                    names.push(Arc::from(name));
                }
            }
        }
        cx.post_to_session(session, SessionMessage::Topics { session, names });
    }

    /// One page of the metrics of topics.
    fn metrics(
        &mut self,
        engine: &mut EngineContext,
        from: Option<&TopicPageToken>,
        clients: bool,
        units: usize,
        now: Now,
    ) -> TopicMetricsPage {
        if from.is_none() {
            self.age_reads = 0;
        }
        let reads = PAGE_READS.min(SCRAPE_READS - self.age_reads);
        let (left, steady) = (units.clamp(1, PAGE_UNITS), engine.wall_offset.steady(now));
        let mut budget = MetricsCollectionWorkBudget {
            left,
            reads,
            requested: Vec::new(),
            clients,
            now: steady,
        };
        let mut page = TopicMetricsPage::default();
        for (number, from) in remaining(engine, from) {
            if let Some((shard, mut cx)) = self.enter(engine, number, now)
                && let next @ Some(_) = shard.metrics(&mut cx, from, &mut budget, &mut page)
            {
                page.next = next;
                break;
            }
        }
        self.age_reads += reads - budget.reads;
        if page.next.is_none() {
            page.totals = Some(self.common.namespaces.totals().into());
        }
        page
    }

    /// Returns one page of diagnosis results, which explain why clients of this core's topics are
    /// waiting.
    fn diagnose(
        &self,
        cx: &EngineContext,
        query: &DiagnosisQuery,
        from: Option<&TopicPageToken>,
        now: Now,
    ) -> DiagnosisFindingsPage {
        let limits = &self.common.limits;
        let mut diagnosis = DiagnosisFindingCollector {
            cx,
            limits,
            query,
            now,
            examined: 0,
            findings: Vec::new(),
            unclaimed: Vec::new(),
        };
        if from.is_none() {
            diagnosis.refused();
            let topic = query.filter.topic.as_ref();
            for (number, shard) in self.attached() {
                if let Some(finding) = shard.damage_finding(topic) {
                    diagnosis.damage(number, finding);
                }
            }
        }
        let next = remaining(cx, from)
            .find_map(|(number, from)| self.get(number)?.diagnose(from, &mut diagnosis));
        DiagnosisFindingsPage {
            findings: diagnosis.findings,
            unclaimed: diagnosis.unclaimed,
            next,
        }
    }
}

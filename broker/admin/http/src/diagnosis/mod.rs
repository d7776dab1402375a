//! `GET /admin/v2/brokers/why`, which explains why producers, consumers and subscriptions are
//! waiting. Also serves the web UI's overview.

mod account;
mod backlogs;
mod bucket;
mod cluster;
pub(crate) mod events;
pub(crate) mod eviction;
mod idle_names;
mod jobs;
mod journal;
mod keepers;
mod overview;
mod refusals;
mod remedies;
mod replication;
mod rows;
mod scalable;
mod scan;
mod sentences;
pub(crate) mod settings;
mod stalls;
mod survey;
pub(crate) mod tally;
mod transactions;
mod vitals;

pub(crate) use self::overview::{OVERVIEW, forget_old, own_part};

use self::overview::DashboardSnapshot;
use self::scan::{collect_for, collect_held, scan_findings};
use crate::params::QueryParams;
use crate::pool::FairPermitPool;
use crate::publish_time::{OPTIONAL_READ, publish_time};
use crate::response::{self, ApiError};
use crate::routes::Operation::{DiagnoseOwnClients, InspectTopic, ManageBroker, ReadTenant};
use crate::routes::{AuthorizedRoutes, get};
use crate::upgrade::StorageFormatStatus;
use crate::{ApiResult, ApiState, BrokerMetricsSnapshot, wall_ms};
use axum::Extension;
use axum::extract::Path;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Mutex;
use vela_config::record::Difference;
use vela_control::cores::CpuCoreAdminRequestSender;
use vela_control::error::shards_moving;
use vela_engine::admin::TopicRequest;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisFinding, DiagnosisQuery, DiagnosisSubject, ObjectStoreProblemKind,
    WaitReason, WaitSeverity,
};
use vela_engine::name::TopicName;
use vela_engine::principal::Principal;
use vela_metadata::Table;
use vela_system::stalls::DetectedStall;

/// Name of the inter-broker call that returns a peer's [`BrokerDiagnosisReport`].
pub(crate) const WHY: &str = "why";
/// Maximum number of findings in one response. The most severe findings are kept, and the others
/// are only counted.
const FINDINGS: usize = 200;
/// Maximum number of concurrent diagnoses. Further requests wait, and get 503 on timeout.
const DIAGNOSES: u64 = 2;

/// The state shared by all diagnosis requests and by the web UI's overview requests.
pub(super) struct DiagnosticsState {
    running: FairPermitPool,
    snapshot: Mutex<Option<Arc<DashboardSnapshot>>>,
    /// The web UI's overview snapshot, merged from all brokers. Requests from peer brokers never
    /// wait for this lock, only for that of this broker's own `snapshot`.
    joined: Mutex<Option<Arc<DashboardSnapshot>>>,
    samples: backlogs::BacklogSampleCache,
    pub(crate) tally: tally::DiagnosticFindingsMetric,
    history: Mutex<events::BrokerEventHistory>,
    /// The settings on which the brokers disagree. Populated only on the leader.
    pub(crate) differences: Mutex<Vec<Difference>>,
}

impl Default for DiagnosticsState {
    fn default() -> Self {
        Self {
            running: FairPermitPool::new(DIAGNOSES),
            snapshot: Mutex::default(),
            joined: Mutex::default(),
            samples: backlogs::BacklogSampleCache::default(),
            history: Mutex::default(),
            tally: tally::DiagnosticFindingsMetric::default(),
            differences: Mutex::default(),
        }
    }
}

pub(super) fn routes() -> AuthorizedRoutes {
    let partitions = |domain| {
        AuthorizedRoutes::under(&format!(
            "/admin/v2/{domain}/{{tenant}}/{{namespace}}/{{topic}}"
        ))
        .route(
            "/partitioned-overview",
            get(InspectTopic, overview::of_partitions),
        )
        .route(
            "/subscriptions-overview",
            get(InspectTopic, overview::of_topic),
        )
    };
    let of_tenant = AuthorizedRoutes::under("/admin/v2/tenants/{tenant}")
        .route("/why", get(ReadTenant, why_in_tenant))
        .route("/overview", get(ReadTenant, overview::of_tenant));
    AuthorizedRoutes::new()
        .route("/admin/v2/brokers/why", get(ManageBroker, why))
        .route(
            "/admin/v2/brokers/why/own",
            get(DiagnoseOwnClients, why_of_role),
        )
        .route(
            "/admin/v2/broker-stats/overview",
            get(ManageBroker, overview::of_broker),
        )
        .route(
            "/admin/v2/scalable/{tenant}/{namespace}/{topic}/subscriptions-overview",
            get(InspectTopic, overview::of_scalable),
        )
        .merge(of_tenant)
        .merge(partitions("persistent"))
        .merge(partitions("non-persistent"))
}

async fn why(api: ApiState, params: QueryParams) -> ApiResult {
    explain(&api, &params, None, None).await
}

async fn why_of_role(
    api: ApiState,
    caller: Option<Extension<Principal>>,
    params: QueryParams,
) -> ApiResult {
    let Some(Extension(caller)) = caller else {
        let text = "Clients have no roles, because authentication is off";
        return Err(response::precondition_failed(text));
    };
    explain(&api, &params, Some(""), Some(caller.client())).await
}

async fn why_in_tenant(
    api: ApiState,
    Path(tenant): Path<String>,
    params: QueryParams,
) -> ApiResult {
    explain(&api, &params, Some(&tenant), None).await
}

/// The parameters of a diagnosis request.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DiagnosisRequest {
    filter: DiagnosisFilter,
    /// The tenant whose admin made the request, or `None` for a super user.
    tenant: Option<String>,
    /// The role that asks about its own clients. `tenant` is then empty, which matches no topic, so
    /// that a broker that does not know this field reports nothing.
    #[serde(default)]
    role: Option<String>,
    only_waiting: bool,
    /// Whether to list the largest topics even if the disk is not full.
    #[serde(default)]
    disk: bool,
}

/// The diagnosis result of one broker.
#[derive(Serialize, Deserialize)]
pub(crate) struct BrokerDiagnosisReport {
    /// Whether the broker has the topic, subscription or client that the diagnosis request asks
    /// about.
    matches: bool,
    /// False if a shard moved during the diagnosis, so that its topics may have been missed.
    complete: bool,
    /// Whether the broker knows [`DiagnosisRequest::role`], which earlier versions do not.
    #[serde(default)]
    knows_roles: bool,
    /// The diagnosis in the JSON format of the admin API.
    json: Value,
}

async fn explain(
    api: &ApiState,
    params: &QueryParams,
    tenant: Option<&str>,
    role: Option<&str>,
) -> ApiResult {
    let question = DiagnosisRequest {
        filter: filter(params)?,
        tenant: tenant.map(str::to_owned),
        role: role.map(str::to_owned),
        only_waiting: params.flag("onlyWaiting"),
        disk: params.flag("disk") && role.is_none(),
    };
    let mut report = match &api.peers {
        Some(peers) => cluster::report(api, peers, &question).await?,
        None => own_report(api, question.clone()).await?,
    };
    scalable::say_once(&mut report.json);
    // Ignore a failure to read the storage format version: if this broker's cluster membership task
    // is unresponsive, a diagnostic finding already says so.
    if tenant.is_none()
        && question.filter.is_empty()
        && let Ok(format) = StorageFormatStatus::read(api).await
        && let Some(json) = report.json.as_object_mut()
    {
        json.insert("storageFormat".into(), json!(format));
    }
    if tenant.is_none()
        && params.flag("memory")
        && let Some(json) = report.json.as_object_mut()
    {
        let tenants = api.store.names(Table::Tenant.all()).await?;
        json.insert("memory".into(), account::json(&api.account, &tenants));
    }
    match report {
        BrokerDiagnosisReport {
            matches: true,
            json,
            ..
        } => Ok(response::value(&json)),
        BrokerDiagnosisReport {
            complete: false, ..
        } => Err(shards_moving().into()),
        _ => {
            let is_scalable =
                (params.get("topic")).is_some_and(|it| it.starts_with(scalable::SCHEME));
            Err(response::not_found(&sentences::not_found(
                &question.filter,
                is_scalable,
            )))
        }
    }
}

/// Diagnoses only the local broker.
pub(crate) async fn own_report(
    api: &ApiState,
    question: DiagnosisRequest,
) -> Result<BrokerDiagnosisReport, ApiError> {
    // Check for stalled threads first, because the rest of the diagnosis could block on such a
    // thread.
    let sample = question.tenant.is_none().then(|| api.broker.sample());
    if let Some(sample) = sample.filter(|it| it.stalls.iter().any(DetectedStall::is_of_thread)) {
        let json = cluster::join(stalls::findings(&sample), Vec::new(), FINDINGS);
        return Ok(BrokerDiagnosisReport {
            matches: true,
            complete: true,
            knows_roles: true,
            json,
        });
    }
    let permit =
        tokio::time::timeout(api.cores.timeout, api.diagnostics.running.take(api.owner())).await;
    let _permit = permit.map_err(|_| busy())?;
    let query = collect_for(api, question.filter.clone(), question.role.clone()).await?;
    let scan = api.cores.scan();
    let report = diagnose(api, &query, question.tenant.as_deref()).await?;
    let (matches, complete) = (
        !report.findings.is_empty() || query.filter.is_empty(),
        scan.is_complete(),
    );
    let sample = question.tenant.is_none().then(|| api.broker.sample());
    let mut json = report
        .finish(api, sample.as_ref(), question.only_waiting, FINDINGS)
        .await;
    if question.disk || sample.as_ref().is_some_and(keepers::is_disk_full) {
        let found = keepers::find(api, &question).await?;
        cluster::set(&mut json, keepers::FIELD, found);
    }
    Ok(BrokerDiagnosisReport {
        matches,
        complete,
        knows_roles: true,
        json,
    })
}

fn busy() -> ApiError {
    let text = "Other requests are still scanning the topics; try again";
    response::unavailable(text)
}

fn filter(params: &QueryParams) -> Result<DiagnosisFilter, ApiError> {
    let name = |key| {
        params
            .get(key)
            .filter(|name| !name.is_empty())
            .map(str::to_owned)
    };
    let topic = name("topic")
        .map(|topic| match topic.strip_prefix(scalable::SCHEME) {
            Some(path) => TopicName::parse(&format!("persistent://{path}")),
            None => TopicName::parse(&topic),
        })
        .transpose();
    let filter = DiagnosisFilter {
        topic: topic.map_err(|_| response::precondition_failed("Topic name is not valid"))?,
        subscription: name("subscription"),
        producer: name("producer"),
        consumer: name("consumer"),
        keepers: false,
    };
    if filter.producer.is_some() && (filter.consumer.is_some() || filter.subscription.is_some()) {
        return Err(response::precondition_failed(
            "A producer has no consumer or subscription: ask about them separately",
        ));
    }
    Ok(filter)
}

/// Returns the first key by which findings are listed, given the name of their reason.
fn rank(severity: WaitSeverity, reason: &str) -> (WaitSeverity, bool) {
    // Thousands of silent frames can wait, and must not hide those that hold the memory.
    let severity = match reason == sentences::reason(&WaitReason::FrameMemory) {
        true => severity.max(WaitSeverity::Waiting),
        false => severity,
    };
    let is_indirect = reason == sentences::reason(&WaitReason::SharedConnection(None));
    // A refused client that keeps trying many topics must not hide a stall.
    let is_refusal = reason.starts_with("refused-") || reason == "unauthorized";
    (severity, is_indirect || is_refusal)
}

/// Returns a sort key that puts larger backlogs first. Backlogs of the same order of magnitude
/// compare equal, so that they stay sorted by name and the list is stable between refreshes.
fn by_magnitude(entries: Option<u64>) -> Reverse<u32> {
    Reverse(entries.and_then(u64::checked_ilog10).unwrap_or(0))
}

/// Collects the most severe findings of a diagnosis.
#[derive(Debug, Default)]
struct DiagnosticFindingCollector {
    findings: Vec<DiagnosisFinding>,
    /// The number of findings per severity, including findings that were dropped.
    counts: BTreeMap<WaitSeverity, usize>,
}

impl DiagnosticFindingCollector {
    fn add(&mut self, finding: DiagnosisFinding) {
        *self.counts.entry(finding.wait.severity).or_default() += 1;
        self.findings.push(finding);
        if self.findings.len() >= 2 * FINDINGS {
            self.trim();
        }
    }

    /// Converts the diagnosis to the admin API's JSON. Findings about the object store and the
    /// cluster concern the whole broker, and their errors reveal its infrastructure. They are
    /// included only if the broker metrics `sample` are given, which is the case only for a super
    /// user.
    async fn finish(
        mut self,
        api: &ApiState,
        sample: Option<&BrokerMetricsSnapshot>,
        only_waiting: bool,
        most: usize,
    ) -> Value {
        let bucket = sample.and_then(|sample| sample.bucket.as_ref());
        for finding in bucket.into_iter().flat_map(bucket::findings) {
            self.add(finding);
        }
        self.trim();
        // The findings are sorted by severity, so the findings about clients that are not waiting
        // come last.
        let is_shown =
            |finding: &DiagnosisFinding| !only_waiting || finding.wait.severity != WaitSeverity::Ok;
        let shown = self.findings.partition_point(is_shown).min(most);
        let mut mistakes = match sample {
            Some(_) => settings::findings(api).await,
            None => Vec::new(),
        };
        mistakes.extend(sample.and_then(|_| account::finding(&api.account)));
        mistakes.extend(sample.into_iter().flat_map(stalls::findings));
        if sample.is_some() && api.is_leader() {
            mistakes.extend(replication::of_leader(api));
        }
        let Some(peers) = &api.peers else {
            return cluster::join(mistakes, vec![self.json(api, shown)], most);
        };
        for DiagnosisFinding { wait, .. } in &mut self.findings {
            if matches!(wait.cause, WaitReason::LogBuffer | WaitReason::SlowDisk) {
                wait.cause = WaitReason::Bucket(ObjectStoreProblemKind::JournalBehind);
            }
        }
        let own = cluster::join(mistakes, vec![self.json(api, shown)], most);
        cluster::of_member(&peers.cluster, own, sample, most).await
    }

    /// Adds the findings about refused requests. If the filter names no topic, a request without
    /// the wanted name, such as a lookup, is reported only when other findings concern its topic.
    fn add_refusals(&mut self, mut refusals: Vec<DiagnosisFinding>, filter: &DiagnosisFilter) {
        if filter.topic.is_none() && filter.is_below_topic() {
            let topics = self
                .findings
                .iter()
                .filter_map(|each| each.subject.topic.as_ref());
            let topics: BTreeSet<&str> = topics.map(TopicName::base).collect();
            refusals.retain(|DiagnosisFinding { subject, .. }| {
                subject.subscription.is_some() && filter.subscription.is_some()
                    || subject.producer.is_some() && filter.producer.is_some()
                    || subject.consumer.is_some() && filter.consumer.is_some()
                    || subject
                        .topic
                        .as_ref()
                        .is_some_and(|topic| topics.contains(topic.base()))
            });
        }
        if filter.topic.is_none() {
            // One partition stands for the others that have refused the same client.
            let mut seen = BTreeSet::new();
            refusals.retain(|DiagnosisFinding { subject, wait }| {
                let topic = subject.topic.as_ref().map(|it| it.base().to_owned());
                let address = subject.connection.as_ref().map(|it| it.1.clone());
                let names = [&subject.subscription, &subject.producer].map(Clone::clone);
                seen.insert((topic, address, names, sentences::reason(&wait.cause)))
            });
        }
        refusals.into_iter().for_each(|each| self.add(each));
    }

    fn trim(&mut self) {
        self.findings
            .sort_by_cached_key(|DiagnosisFinding { subject, wait }| {
                (
                    rank(wait.severity, sentences::reason(&wait.cause)),
                    by_magnitude(sentences::backlog(&wait.cause)),
                    subject.topic.as_ref().map(TopicName::shared),
                )
            });
        self.findings.truncate(FINDINGS);
    }

    fn json(&self, api: &ApiState, most: usize) -> Value {
        let now_ms = wall_ms();
        let findings = self
            .findings
            .iter()
            .take(most)
            .map(|it| sentences::counted_json(it, api.diagnostics.samples.count(it), now_ms));
        let counts = self.counts.iter();
        let counts = counts.map(|(severity, count)| (sentences::state(*severity), *count));
        json!({
            "findings": findings.collect::<Value>(),
            "counts": counts.collect::<Value>(),
            "omitted": self.counts.values().sum::<usize>() - self.findings.len().min(most),
        })
    }
}

/// Collects the diagnostic findings of all cores (engine threads). If `tenant` is given, includes
/// only findings about that tenant's topics, and reveals no topic of another tenant. The
/// cores themselves apply [`DiagnosisQuery::own`].
async fn diagnose(
    api: &ApiState,
    query: &Arc<DiagnosisQuery>,
    tenant: Option<&str>,
) -> Result<DiagnosticFindingCollector, ApiError> {
    let cores = &api.cores;
    let is_hidden = |topic: &Option<TopicName>| {
        query.own.is_none() && tenant.is_some() && topic.as_ref().map(TopicName::tenant) != tenant
    };
    let mut report = DiagnosticFindingCollector::default();
    let mut unexplained: BTreeSet<_> = query.held.keys().collect();
    let mut refusals = Vec::new();
    scan_findings(cores, query, |finding| {
        let is_refusal = matches!(finding.wait.cause, WaitReason::Refused { .. });
        if let Some((session, _)) = finding.subject.connection.as_ref().filter(|_| !is_refusal) {
            unexplained.remove(session);
        }
        match finding.wait.cause {
            _ if is_hidden(&finding.subject.topic) => {}
            WaitReason::Refused { .. } => refusals.push(finding),
            _ => report.add(finding),
        }
    })
    .await?;
    report.add_refusals(refusals, &query.filter);
    for (session, held) in &query.held {
        if tenant.is_none() && query.filter.is_empty() && unexplained.contains(session) {
            for wait in held.waits.iter().cloned() {
                let subject = DiagnosisSubject {
                    connection: Some((*session, held.peer.to_string())),
                    ..DiagnosisSubject::default()
                };
                report.add(DiagnosisFinding { subject, wait });
            }
        }
    }
    report.trim();
    name_limited_topics(cores, query, &mut report).await?;
    for DiagnosisFinding { wait, .. } in &mut report.findings {
        if matches!(&wait.cause, WaitReason::SharedConnection(other) if is_hidden(other)) {
            (wait.cause, wait.usage) = (WaitReason::SharedConnection(None), None);
        }
    }
    date_poison_messages(cores, &mut report).await;
    scalable::complete(api, &query.filter, tenant, &mut report).await;
    Ok(report)
}

/// Reads the publish times of entries that are redelivered repeatedly.
async fn date_poison_messages(
    cores: &CpuCoreAdminRequestSender,
    report: &mut DiagnosticFindingCollector,
) {
    let deadline = tokio::time::Instant::now() + OPTIONAL_READ;
    for DiagnosisFinding { subject, wait } in &mut report.findings {
        if let WaitReason::Redelivered {
            position,
            published_ms,
            ..
        } = &mut wait.cause
            && let Some(topic) = &subject.topic
        {
            let published = publish_time(cores, topic, TopicRequest::Entry(*position), deadline);
            *published_ms = published.await.unwrap_or(0);
        }
    }
}

/// For clients that are throttled because of another producer on the same connection, looks up that
/// producer's topic on all cores (engine threads).
async fn name_limited_topics(
    cores: &CpuCoreAdminRequestSender,
    query: &DiagnosisQuery,
    report: &mut DiagnosticFindingCollector,
) -> Result<(), ApiError> {
    let session = |finding: &DiagnosisFinding| Some(finding.subject.connection.as_ref()?.0);
    let is_open =
        |finding: &DiagnosisFinding| finding.wait.cause == WaitReason::SharedConnection(None);
    let open = report
        .findings
        .iter()
        .filter(|each| is_open(each))
        .filter_map(session);
    let held = open.filter_map(|session| Some((session, query.held.get(&session)?.clone())));
    let others = Arc::new(DiagnosisQuery {
        held: held.collect(),
        ..DiagnosisQuery::default()
    });
    if others.held.is_empty() {
        return Ok(());
    }
    let mut limited = BTreeMap::new();
    scan_findings(cores, &others, |finding| {
        if let WaitReason::TopicRate(Some(_)) | WaitReason::GroupRate(Some(_)) = finding.wait.cause
        {
            limited.insert(session(&finding), finding);
        }
    })
    .await?;
    for finding in report.findings.iter_mut().filter(|each| is_open(each)) {
        match limited.get(&session(finding)) {
            Some(other) => {
                finding.wait.cause = WaitReason::SharedConnection(other.subject.topic.clone());
                finding.wait.usage = other.wait.usage;
            }
            // The topic's rate limit was lifted a moment ago, or the producer that exceeded it has
            // left.
            None => finding.wait.cause = WaitReason::TopicRate(None),
        }
    }
    Ok(())
}

//! Diagnostic findings about scalable topics. The engine diagnoses each segment on its own, so
//! findings that involve several segments are added here.

use super::DiagnosticFindingCollector;
use super::sentences::{entries, printable, quoted};
use crate::params::encode;
use crate::publish_time::OPTIONAL_READ;
use crate::response::ApiError;
use crate::scalable::ScalableSubscriptionProgress;
use crate::{ApiState, reports};
use serde_json::Value;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use vela_control::scalable::StoredScalableTopic;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisFinding, DiagnosisSubject, LimitConfigLevel, ScalableTopicWaitReason,
    WaitDiagnosis, WaitReason, WaitSeverity,
};
use vela_engine::admin::{AdminResponse, DispatchRateScope, TopicRequest, TopicStats};
use vela_engine::name::TopicName;
use vela_engine::scalable::{MAX_SEGMENTS, ScalableTopic};
use vela_metadata::Table;

/// Number of segments at which a scalable topic is reported as near its segment limit.
const CROWDED: usize = MAX_SEGMENTS / 10 * 9;
/// The URL scheme of scalable topic names.
pub(super) const SCHEME: &str = "topic://";

pub(super) fn reason(cause: &ScalableTopicWaitReason) -> &'static str {
    match cause {
        ScalableTopicWaitReason::AwaitingParent { .. } => "awaiting-parent",
        ScalableTopicWaitReason::Sealing => "segment-sealing",
        ScalableTopicWaitReason::Crowded { .. } => "segment-limit",
        ScalableTopicWaitReason::Unscaled(_) => "scaling-fails",
    }
}

pub(super) fn cause(cause: &ScalableTopicWaitReason) -> String {
    match cause {
        ScalableTopicWaitReason::AwaitingParent { ancestor, backlog } => format!(
            "its backlog of {} follows that of the sealed segment {ancestor}, which keeps each key in order",
            entries(*backlog)
        ),
        ScalableTopicWaitReason::Sealing => "the segment is sealed and has no successor yet".into(),
        ScalableTopicWaitReason::Crowded {
            segments,
            oldest,
            holder,
        } => {
            let holder = match holder {
                Some((name, backlog)) => format!(
                    "the backlog of subscription {} ({})",
                    quoted(name),
                    entries(*backlog)
                ),
                None => "a retention, a transaction or a compacted view".into(),
            };
            format!(
                "its layout has {segments} of at most {MAX_SEGMENTS} segments, and the oldest sealed one, {oldest}, is kept by {holder}"
            )
        }
        ScalableTopicWaitReason::Unscaled(why) => {
            format!("it cannot be scaled or cleaned up ({})", printable(why))
        }
    }
}

/// Returns the admin API path of a scalable topic.
fn admin_path(topic: &TopicName) -> String {
    let (namespace, local) = topic.path().rsplit_once('/').unwrap_or_default();
    format!("/admin/v2/scalable/{namespace}/{}", encode(local))
}

/// Returns a remedy specific to scalable topics, if the `ordinary` remedy does not apply or is
/// incomplete.
pub(super) fn remedy(
    DiagnosisFinding { subject, wait }: &DiagnosisFinding,
    ordinary: &str,
) -> Option<String> {
    let topic = subject.topic.as_ref().filter(|_| subject.is_scalable)?;
    let delete = |name: &str| {
        let name = encode(name).replace('+', "%20");
        format!("`DELETE {}/subscriptions/{name}`", admin_path(topic))
    };
    Some(match (&wait.cause, &subject.subscription) {
        (WaitReason::Scalable(ScalableTopicWaitReason::AwaitingParent { ancestor, .. }), _) => {
            format!("it continues when the consumers have acknowledged all of segment {ancestor}")
        }
        (WaitReason::Scalable(ScalableTopicWaitReason::Crowded { holder, .. }), _) => match holder {
            Some((name, _)) => format!(
                "splits and merges stop at the limit: consume that backlog, or delete the subscription with {}",
                delete(name)
            ),
            None => "splits and merges stop at the limit: shorten the retention, or lengthen the scaling cooldowns".into(),
        },
        (WaitReason::Scalable(ScalableTopicWaitReason::Unscaled(_)), _) => {
            "it is retried every `scalableTopicAutoScaleIntervalSeconds`".into()
        }
        (WaitReason::NoConsumer(_), Some(name)) => format!(
            "start a consumer, or delete the subscription with {} if it is not needed",
            delete(name)
        ),
        (WaitReason::AwaitingAcks { .. }, _) => {
            "acknowledge it, or restart the consumers' clients: a closed stream consumer can keep a segment".into()
        }
        (WaitReason::Redelivered { .. }, _) => {
            "give the consumers a dead letter policy, or have them acknowledge the entry".into()
        }
        (WaitReason::Unreadable(_), _) => format!(
            "{ordinary}`POST /admin/v2/namespaces/{}/giveUpUnreadable`",
            topic.namespace()
        ),
        (
            WaitReason::TopicRate(Some(LimitConfigLevel::Topic))
            | WaitReason::DispatchRate(DispatchRateScope::Topic | DispatchRateScope::Subscription, _),
            _,
        ) => format!("{ordinary} on {}, or split the segment", quoted(topic.base())),
        _ => return None,
    })
}

/// Applies `read` to a segment's stats, if they are available. Storage failures are reported by
/// separate findings.
async fn with_stats<T>(
    api: &ApiState,
    segment: &TopicName,
    read: impl FnOnce(&TopicStats) -> T,
) -> Option<T> {
    match reports::ask_one(api, segment, TopicRequest::Stats { oldest: false }).await {
        Ok((AdminResponse::Stats(stats), _lease)) => Some(read(&stats)),
        _ => None,
    }
}

/// Returns the subscriptions that have stream consumers on a segment. Does not load an idle
/// segment.
async fn streams_on(api: &ApiState, segment: &TopicName) -> BTreeSet<String> {
    let clients = api.cores.ask(segment, TopicRequest::Clients).await;
    if !matches!(clients, Ok(AdminResponse::Clients { consumers: 1.., .. })) {
        return BTreeSet::new();
    }
    let streams = with_stats(api, segment, |stats| {
        let all = stats.subscriptions.iter();
        let all =
            all.filter(|(_, it)| it.durable && it.kind != "Shared" && !it.consumers.is_empty());
        all.map(|(name, _)| name.clone()).collect()
    });
    streams.await.unwrap_or_default()
}

/// A scalable topic's layout, with cached subscription state of its sealed segments.
struct ScalableTopicLayoutCache {
    stored: StoredScalableTopic,
    progress: ScalableSubscriptionProgress,
    streams: BTreeMap<u64, BTreeSet<String>>,
}

impl ScalableTopicLayoutCache {
    async fn load(api: &ApiState, segment: &TopicName) -> Option<Self> {
        let stored = StoredScalableTopic::find(api, segment).await.ok()??;
        Some(Self {
            progress: ScalableSubscriptionProgress::load(api, &stored.name)
                .await
                .ok()?,
            stored,
            streams: BTreeMap::new(),
        })
    }

    /// Returns the ancestor of segment `id` that stream consumers are still reading. Considers only
    /// the subscription `wanted`, or any subscription if that is `None`.
    async fn awaited(&mut self, api: &ApiState, id: u64, wanted: Option<&str>) -> Option<u64> {
        let StoredScalableTopic { name, record, .. } = &self.stored;
        let mut ancestors = BTreeSet::from_iter(record.segment(id)?.parents.iter().copied());
        for segment in record.segments().iter().rev() {
            if ancestors.contains(&segment.id) {
                ancestors.extend(&segment.parents);
            }
        }
        let candidates = match wanted {
            Some(wanted) => self.progress.readable(record, wanted),
            None => record.segments().iter().collect(),
        };
        for segment in candidates
            .into_iter()
            .filter(|it| ancestors.contains(&it.id))
        {
            let streams = match self.streams.entry(segment.id) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    new.insert(streams_on(api, &record.topic_of(name, segment)).await)
                }
            };
            if wanted.map_or(!streams.is_empty(), |it| streams.contains(it)) {
                return Some(segment.id);
            }
        }
        None
    }
}

/// Replaces a "no consumer" finding on a segment with the real cause, if the subscription's stream
/// consumers are still reading an ancestor segment.
async fn name_ancestors(api: &ApiState, findings: &mut [DiagnosisFinding]) {
    // Cache only the last topic, because findings of the same severity are sorted by topic.
    let mut last: Option<ScalableTopicLayoutCache> = None;
    for DiagnosisFinding { subject, wait } in findings {
        let (WaitReason::NoConsumer(backlog), Some(topic), Some(id)) =
            (&wait.cause, &subject.topic, subject.segment)
        else {
            continue;
        };
        if last
            .as_ref()
            .is_none_or(|it| it.stored.name.path() != topic.path())
        {
            last = ScalableTopicLayoutCache::load(api, topic).await;
        }
        if let Some(lineage) = &mut last
            && let Some(ancestor) = lineage
                .awaited(api, id, subject.subscription.as_deref())
                .await
        {
            let backlog = *backlog;
            wait.cause =
                WaitReason::Scalable(ScalableTopicWaitReason::AwaitingParent { ancestor, backlog });
        }
    }
}

/// Returns the cause to report if a scalable topic is near its segment limit.
async fn crowding(
    api: &ApiState,
    name: &TopicName,
    record: &ScalableTopic,
) -> Option<WaitDiagnosis> {
    let segments = record.segments().len();
    let oldest = record.segments().iter().find(|it| !it.is_active());
    let oldest = oldest.filter(|_| segments >= CROWDED)?;
    let topic = record.topic_of(name, oldest);
    let holder = with_stats(api, &topic, |stats| {
        let behind = stats.subscriptions.iter().filter(|(_, it)| it.backlog > 0);
        let (name, stats) = behind.max_by_key(|(_, it)| it.backlog)?;
        Some((name.clone(), stats.backlog))
    });
    let cause = ScalableTopicWaitReason::Crowded {
        segments,
        oldest: oldest.id,
        holder: holder.await.flatten(),
    };
    // A split adds two segments.
    let severity = match segments + 2 > MAX_SEGMENTS {
        true => WaitSeverity::Stopped,
        false => WaitSeverity::Waiting,
    };
    Some(WaitDiagnosis::new(WaitReason::Scalable(cause), severity, 0))
}

/// Adds the diagnostic findings about whole scalable topics. Only the leader broker does this,
/// because it runs the scaling controller.
async fn add_layouts(
    api: &ApiState,
    filter: &DiagnosisFilter,
    tenant: Option<&str>,
    report: &mut DiagnosticFindingCollector,
) -> Result<(), ApiError> {
    let within = (filter.topic.as_ref().map(|it| it.path().to_owned()))
        .or_else(|| tenant.map(|it| format!("{it}/")));
    let unscaled = api.jobs.last().unscaled.clone();
    for (key, value) in api
        .store
        .list(Table::Scalable.key(within.unwrap_or_default()))
        .await?
    {
        // Skip a scalable topic with an unreadable metadata key or record, which the engine
        // reports.
        let Ok(name) = TopicName::parse(Table::Scalable.name(&key).unwrap_or_default()) else {
            continue;
        };
        if filter.topic.as_ref().is_some_and(|it| *it != name)
            || tenant.is_some_and(|it| it != name.tenant())
        {
            continue;
        }
        let crowding = match ScalableTopic::read(&value.value) {
            Ok(record) => crowding(api, &name, &record).await,
            Err(_) => None,
        };
        let failure = unscaled
            .get(name.path())
            .cloned()
            .map(ScalableTopicWaitReason::Unscaled);
        let failure =
            failure.map(|it| WaitDiagnosis::new(WaitReason::Scalable(it), WaitSeverity::Slowed, 0));
        // Report a topic as existing even if no client has opened any of its segments.
        let is_named = filter.topic.is_some() && report.findings.is_empty();
        let unused = is_named.then(|| WaitDiagnosis::new(WaitReason::None, WaitSeverity::Ok, 0));
        for wait in [crowding, failure, unused].into_iter().flatten() {
            let subject = DiagnosisSubject {
                topic: Some(name.clone()),
                is_scalable: true,
                ..DiagnosisSubject::default()
            };
            report.add(DiagnosisFinding { subject, wait });
        }
    }
    Ok(())
}

/// Adds details about scalable topics to a diagnosis that is already cut down to its most severe
/// findings. If the metadata store or a segment does not respond in time, the diagnosis is served
/// without those details.
pub(super) async fn complete(
    api: &ApiState,
    filter: &DiagnosisFilter,
    tenant: Option<&str>,
    report: &mut DiagnosticFindingCollector,
) {
    let naming = tokio::time::timeout(OPTIONAL_READ, name_ancestors(api, &mut report.findings));
    if naming.await.is_err() {
        tracing::debug!("the sealed segments that subscriptions wait for were not found in time");
    }
    if api.is_leader() && !filter.is_below_topic() {
        let adding = tokio::time::timeout(OPTIONAL_READ, add_layouts(api, filter, tenant, report));
        if !matches!(adding.await, Ok(Ok(()))) {
            tracing::debug!("the layouts of scalable topics cannot be diagnosed now");
        }
    }
}

/// Deduplicates the "ok" diagnostic findings that each segment of a scalable topic reports for the
/// same client or subscription. Keeps one, or none if that client or subscription is waiting on
/// another segment.
pub(super) fn say_once(diagnosis: &mut Value) {
    let Some(findings) = diagnosis.get_mut("findings").and_then(Value::as_array_mut) else {
        return;
    };
    let (before, mut seen) = (findings.len(), BTreeSet::new());
    // The findings are sorted with the most severe first.
    findings.retain(|finding| {
        let text = |name| finding.get(name).and_then(Value::as_str).map(str::to_owned);
        let Some(topic) = text("topic").filter(|it| it.starts_with(SCHEME)) else {
            return true;
        };
        let is_ok = text("state").as_deref() == Some("ok");
        let is_new = seen.insert((
            topic.clone(),
            ["subscription", "producer", "consumer"].map(text),
        ));
        if !is_ok {
            seen.insert((topic, Default::default()));
        }
        is_new || !is_ok
    });
    let dropped = (before - findings.len()) as u64;
    if let Some(counts) = diagnosis.get_mut("counts").and_then(Value::as_object_mut)
        && let Some(count) = counts.remove("ok").and_then(|it| it.as_u64())
        && count > dropped
    {
        counts.insert("ok".into(), (count - dropped).into());
    }
}

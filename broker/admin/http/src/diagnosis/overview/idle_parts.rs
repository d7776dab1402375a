//! The idle (unloaded) partitions and segments of the topics in the web UI's lists.
//!
//! The cores report idle topics only as a sum for each namespace, in which each partition is a
//! topic. A partitioned topic has a row of its own, which lacks the figures of those partitions.

use super::super::rows::DashboardStatsRow;
use super::super::scalable::SCHEME;
use super::super::scan_findings;
use super::super::survey::DashboardRowSet;
use super::{DashboardSnapshot, ScalableLayouts};
use crate::ApiState;
use crate::response::ApiError;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use vela_control::partitioned::partition_names;
use vela_engine::admin::diagnosis::{DiagnosisFilter, DiagnosisQuery, WaitReason};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::{TopicDomain, TopicName};

/// Maximum number of partitions and segments without a row whose existence is checked for one
/// snapshot. Further ones are assumed to exist.
const PROBED_PARTS: usize = 4096;
/// Time after which partitions that have not answered are assumed to exist.
const PROBE_TIME: Duration = Duration::from_secs(1);

/// The number of idle partitions or segments, by the name of their topic, of their namespace and of
/// their tenant. The three kinds of names have different forms.
#[derive(Default)]
pub(super) struct IdlePartCounts(BTreeMap<Arc<str>, u64>);

impl IdlePartCounts {
    /// Finds the idle partitions and segments, and takes them out of the survey's numbers of idle
    /// topics. No topic is loaded.
    pub(super) async fn find(
        api: &ApiState,
        survey: &mut DashboardRowSet,
        partitioned: &[(Arc<str>, u32)],
        scalable: &ScalableLayouts,
    ) -> Self {
        let with_idle = BTreeSet::from_iter(survey.idle.iter().map(DashboardStatsRow::namespace));
        let may_idle = |name: &str| {
            let name = TopicName::parse(name).ok()?;
            let is_stored = name.domain() == TopicDomain::Persistent;
            (is_stored && with_idle.contains(name.namespace())).then_some(name)
        };
        let (mut counts, mut probed) = (Self::default(), Vec::new());
        let mut note = |topic: &Arc<str>, parts: Vec<TopicName>| {
            for part in parts
                .into_iter()
                .filter(|it| !has_row(&survey.partitions, it))
            {
                match probed.len() < PROBED_PARTS {
                    true => probed.push((Arc::clone(topic), part)),
                    false => counts.add(topic, &part),
                }
            }
        };
        for (topic, count) in partitioned {
            // The partitions of a migrated topic are among its segments.
            if let Some(name) = may_idle(topic).filter(|it| !scalable.contains_key(&*it.scalable()))
            {
                note(topic, partition_names(&name, *count));
            }
        }
        for (topic, layout) in scalable {
            if let Some(name) = may_idle(&topic.replacen(SCHEME, "persistent://", 1)) {
                note(topic, layout.topics(&name));
            }
        }
        let names = Vec::from_iter(probed.iter().map(|(_, part)| part.clone()));
        let answers = api.cores.ask_topics(&names, || TopicRequest::Clients);
        let answers = tokio::time::timeout(PROBE_TIME, answers).await;
        let answers = answers.ok().and_then(Result::ok).unwrap_or_default();
        for (index, (topic, part)) in probed.iter().enumerate() {
            if !matches!(answers.get(index), Some((_, AdminResponse::NoTopic))) {
                counts.add(topic, part);
            }
        }
        // In a cluster, a namespace has a sum from each broker.
        let mut taken = BTreeMap::<String, u64>::new();
        for row in &mut survey.idle {
            let taken = taken.entry(row.namespace().to_owned()).or_default();
            let parts = row.topics.min(counts.of(row.namespace()) - *taken);
            *taken += parts;
            row.topics -= parts;
        }
        counts
    }

    fn add(&mut self, topic: &Arc<str>, part: &TopicName) {
        for name in [&**topic, part.namespace(), part.tenant()] {
            match self.0.get_mut(name) {
                Some(count) => *count += 1,
                None => _ = self.0.insert(name.into(), 1),
            }
        }
    }

    pub(super) fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }
}

fn has_row(sorted: &[DashboardStatsRow], name: &TopicName) -> bool {
    let found = sorted.binary_search_by(|it| (*it.name).cmp(name.as_str()));
    found.is_ok()
}

/// Returns the topics of this broker that store the most in idle partitions, or are idle as a whole.
/// Each has those bytes, the number of those partitions, and its row in the snapshot, if any.
///
/// Like `vela why --disk`, this visits every idle topic, and omits those below 1 MiB.
pub(super) async fn largest(
    api: &ApiState,
    snapshot: &DashboardSnapshot,
    most: usize,
) -> Result<Value, ApiError> {
    let (loaded, topics) = (&snapshot.survey.partitions, &snapshot.topics);
    let filter = DiagnosisFilter {
        keepers: true,
        ..DiagnosisFilter::default()
    };
    let query = Arc::new(DiagnosisQuery {
        filter,
        ..DiagnosisQuery::default()
    });
    let is_listed = |name: &str| topics.binary_search_by(|it| (*it.name).cmp(name)).is_ok();
    // Only topics that have a row are summed up, so that memory does not grow with the idle topics.
    let (mut sums, mut whole) = (BTreeMap::<String, (u64, u64)>::new(), BTreeSet::new());
    scan_findings(&api.cores, &query, |finding| {
        let (WaitReason::Kept(_, bytes), Some(name)) = (finding.wait.cause, finding.subject.topic)
        else {
            return;
        };
        if has_row(loaded, &name) {
            return;
        }
        let owners = [name.scalable(), name.base().to_owned()];
        match owners.into_iter().find(|it| is_listed(it)) {
            Some(owner) => {
                let (stored, parts) = sums.entry(owner).or_default();
                (*stored, *parts) = (*stored + bytes, *parts + 1);
            }
            None => {
                whole.insert((bytes, name.to_string()));
                if whole.len() > most {
                    whole.pop_first();
                }
            }
        }
    })
    .await?;
    let whole = whole.into_iter().map(|(bytes, name)| (name, (bytes, 0)));
    let mut all = Vec::from_iter(sums.into_iter().chain(whole));
    all.sort_by_key(|(_, (bytes, _))| Reverse(*bytes));
    let rows = all.into_iter().take(most).map(|(name, (bytes, parts))| {
        let row = topics.binary_search_by(|it| (*it.name).cmp(&name)).ok();
        let row = row
            .and_then(|it| topics.get(it))
            .map(|it| snapshot.json(it));
        json!({ "name": name, "storageSize": bytes, "parts": parts, "loaded": row })
    });
    Ok(rows.collect())
}

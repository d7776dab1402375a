//! Collects the pages of a diagnosis from all cores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use vela_control::cores::CpuCoreAdminRequestSender;
use vela_engine::admin::diagnosis::{
    DiagnosisFilter, DiagnosisFinding, DiagnosisFindingsPage, DiagnosisQuery, LimitUsage,
    ObjectStoreProblemKind, OwnClients, WaitReason,
};
use vela_engine::admin::{AdminRequest, AdminResponse};
use vela_engine::message::CoreId;

use crate::response::{ApiError, unexpected};
use crate::{ApiState, BrokerMetricsSnapshot};

/// Collects the throttled client connections of all cores (engine threads).
pub(super) async fn collect_held(
    api: &ApiState,
    filter: DiagnosisFilter,
) -> Result<Arc<DiagnosisQuery>, ApiError> {
    collect_for(api, filter, None).await
}

/// Like [`collect_held`], for a diagnosis that may be restricted to the clients of one `role`.
pub(super) async fn collect_for(
    api: &ApiState,
    filter: DiagnosisFilter,
    role: Option<String>,
) -> Result<Arc<DiagnosisQuery>, ApiError> {
    let (mut held, mut sessions) = (BTreeMap::new(), BTreeSet::new());
    for core in api.cores.ids() {
        let mut next = Some(0);
        while let Some(from) = next {
            let role = role.clone();
            let page = match api
                .cores
                .ask_core(core, AdminRequest::Held { from, role })
                .await?
            {
                AdminResponse::Held(page) => page,
                other => return Err(unexpected(&other)),
            };
            held.extend(page.held);
            sessions.extend(page.own);
            next = page.next;
        }
    }
    // The engine knows neither inbound memory usage nor free disk space, so add those details to
    // the diagnostic findings here.
    let BrokerMetricsSnapshot { memory, bucket, .. } = api.broker.sample();
    let is_offloading = bucket.is_some_and(|bucket| bucket.holds_publishes);
    let waits = held
        .values_mut()
        .flat_map(|connection| &mut connection.waits);
    for wait in waits {
        match wait.cause {
            WaitReason::Memory if memory.limit > 0 => {
                wait.usage = Some(LimitUsage::bytes(memory.retained, memory.limit));
            }
            WaitReason::LogBuffer if is_offloading => {
                (wait.cause, wait.usage) =
                    (WaitReason::Bucket(ObjectStoreProblemKind::Offloading), None)
            }
            _ => {}
        }
    }
    Ok(Arc::new(DiagnosisQuery {
        filter,
        held,
        own: role.map(|role| OwnClients { role, sessions }),
        ..DiagnosisQuery::default()
    }))
}

/// Passes the diagnostic findings of all cores (engine threads) to `each`.
pub(super) async fn scan_findings(
    cores: &CpuCoreAdminRequestSender,
    query: &Arc<DiagnosisQuery>,
    mut each: impl FnMut(DiagnosisFinding),
) -> Result<(), ApiError> {
    let scan = cores.scan();
    scan_pages(cores, query, |core, page| {
        for finding in page.findings {
            // A refused lookup is reported whichever broker owns the topic.
            let refusal = matches!(finding.wait.cause, WaitReason::Refused { .. });
            let topic = finding.subject.topic.as_ref();
            if refusal || topic.is_none_or(|topic| scan.includes(core, topic)) {
                each(finding);
            }
        }
    })
    .await
}

/// Passes every core's pages of a diagnosis to `each`.
pub(super) async fn scan_pages(
    cores: &CpuCoreAdminRequestSender,
    query: &Arc<DiagnosisQuery>,
    mut each: impl FnMut(CoreId, DiagnosisFindingsPage),
) -> Result<(), ApiError> {
    for core in cores.ids() {
        let mut next = Some(None);
        while let Some(from) = next {
            let query = Arc::clone(query);
            let request = AdminRequest::Diagnose { query, from };
            let mut page = match cores.ask_core(core, request).await? {
                AdminResponse::Findings(page) => page,
                other => return Err(unexpected(&other)),
            };
            next = page.next.take().map(Some);
            each(core, page);
        }
    }
    Ok(())
}

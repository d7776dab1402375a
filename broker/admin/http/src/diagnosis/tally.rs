//! Exports the number of diagnostic findings about clients and topics as a metric. A diagnosis
//! visits all topics, so it runs in the background and no scrape waits for it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::response::IntoResponse;
use metrics::{describe_gauge, gauge};
use tokio::sync::watch;
use vela_engine::admin::diagnosis::{DiagnosisFilter, WaitReason, WaitSeverity};

use super::{collect_held, scan_findings, sentences};
use crate::ApiState;
use crate::response::ApiError;

const INTERVAL: Duration = Duration::from_secs(30);

/// Number of findings by reason and severity.
type DiagnosticFindingCounts = BTreeMap<(&'static str, WaitSeverity), u32>;

#[derive(Default)]
pub(crate) struct DiagnosticFindingsMetric {
    counts: watch::Sender<DiagnosticFindingCounts>,
    was_scraped: AtomicBool,
}

impl DiagnosticFindingsMetric {
    pub(crate) fn record(&self) {
        self.was_scraped.store(true, Ordering::Relaxed);
        describe_gauge!(
            "vela_findings",
            "Findings of vela why about producers, consumers, subscriptions and topics"
        );
        // Always export at least one series, so that a query can distinguish "none" from "no data".
        let mut counts = self.counts.borrow().clone();
        counts
            .entry((
                sentences::reason(&WaitReason::NoPermits(0)),
                WaitSeverity::Stopped,
            ))
            .or_default();
        for ((reason, severity), count) in counts {
            gauge!("vela_findings", "reason" => reason, "state" => sentences::state(severity))
                .set(count);
        }
    }
}

async fn count(api: &ApiState) -> Result<DiagnosticFindingCounts, ApiError> {
    let (query, mut counts) = (
        collect_held(api, DiagnosisFilter::default()).await?,
        DiagnosticFindingCounts::new(),
    );
    scan_findings(&api.cores, &query, |it| {
        *counts
            .entry((sentences::reason(&it.wait.cause), it.wait.severity))
            .or_default() += 1
    })
    .await?;
    Ok(counts)
}

/// Periodically refreshes the counts of findings, but only while the metrics are being scraped.
pub(crate) async fn renew(api: ApiState) {
    let tally = &api.diagnostics.tally;
    loop {
        tokio::time::sleep(INTERVAL).await;
        if tally.was_scraped.swap(false, Ordering::Relaxed) {
            match count(&api).await {
                Ok(counts) => _ = tally.counts.send_replace(counts),
                Err(error) => {
                    tracing::debug!(status = %error.into_response().status(), "cannot refresh vela_findings, which keeps its previous values")
                }
            }
        }
    }
}

//! The control plane's part of geo-replication: validating cluster lists, creating topics on remote
//! clusters, and exchanging global topic policies with them.

pub(crate) mod events;
pub mod incarnations;
pub mod list_changes;
pub mod lists;
pub(crate) mod remote_topics;
mod survey;

pub use self::survey::InactiveReplicationClusterLists;

use crate::ControlPlane;
use crate::jobs::BackgroundJobReport;

/// Periodically scans the stored policies until the broker stops. On the leader, also sends and
/// applies global topic policies.
pub(crate) async fn watch(control: ControlPlane) {
    let (mut exchange, mut is_failing) = (events::GlobalPolicyReplicator::default(), false);
    let mut known = InactiveReplicationClusterLists::default();
    loop {
        let mut pause = survey::PAUSE;
        match survey::ReplicationPolicyScanResult::take(&control).await {
            Ok(survey) => {
                (pause, is_failing) = (survey.pause(), false);
                if survey.unconfirmed.count > 0 && survey.unconfirmed != known {
                    tracing::warn!(
                        count = survey.unconfirmed.count,
                        of = ?survey.unconfirmed.first,
                        "stored lists of replication clusters have no effect until they are set again"
                    );
                }
                known = survey.unconfirmed;
                control
                    .host
                    .report(BackgroundJobReport::Unconfirmed(known.clone()));
                if control.is_leader() {
                    exchange.round(&control, survey.namespaces).await;
                }
            }
            Err(_) if is_failing => {}
            Err(error) => {
                is_failing = true;
                tracing::warn!(%error, "cannot read the lists of replication clusters");
            }
        }
        control.sleep(pause).await;
    }
}

//! Requests from the replication thread to the cores: asking which replicators have work, and
//! reporting each replicator's state.

use super::driver::ReplicationDriver;
use super::{GeoReplicationEnvironment, MAILBOX_PAUSE};
use std::cell::RefCell;
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};
use vela_engine::admin::replication::ReplicatorStatusReport;
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse};
use vela_engine::message::CoreId;
use vela_engine::name::TopicName;

/// Maximum number of replicator state reports queued in the core threads' request queues. Further
/// reports wait.
const REPORTS: usize = 16;

/// Sends a request to a core, waiting while its mailbox is full. The returned receiver fails if the
/// core stops.
async fn send(
    host: &dyn GeoReplicationEnvironment,
    core: CoreId,
    request: AdminRequest,
) -> oneshot::Receiver<AdminResponse> {
    let (sender, answer) = oneshot::channel();
    // Ignore a send error, because the replication thread may have exited in the meantime.
    let responder = AdminResponder::new(move |answer| drop(sender.send(answer)));
    let mut mail = (responder, Box::new(request));
    while let Err(back) = host.ask(core, mail.0, mail.1) {
        mail = back;
        tokio::time::sleep(MAILBOX_PAUSE).await;
    }
    answer
}

/// Repeatedly asks a core thread for replicators with work and passes them to the replication state
/// machine (pump), until the core stops.
pub(super) async fn feed(driver: Rc<ReplicationDriver>, core: CoreId) {
    loop {
        let answer = send(driver.host(), core, AdminRequest::NextWanted).await;
        match answer.await {
            Ok(AdminResponse::Wanted(wanted)) => driver.want(wanted),
            Ok(_) => vela_base::broken!(
                "core {core} has answered the request for work with something else"
            ),
            Err(_) => return,
        }
    }
}

/// The replicator states that have not been reported to the engine yet. Only the latest state of
/// each replicator is kept.
#[derive(Default)]
pub(super) struct PendingReplicatorReports {
    latest: RefCell<HashMap<(TopicName, Arc<str>), ReplicatorStatusReport>>,
    added: Notify,
}

impl PendingReplicatorReports {
    pub(super) fn add(&self, mut report: ReplicatorStatusReport) {
        let mut latest = self.latest.borrow_mut();
        let key = (report.topic.clone(), report.cluster.clone());
        report.dropped += latest.get(&key).map_or(0, |earlier| earlier.dropped);
        latest.insert(key, report);
        self.added.notify_one();
    }

    /// Delivers the state reports to the cores, forever. Each batch completes before the next
    /// starts, so no report overtakes an older one.
    pub(super) async fn deliver(&self, host: &dyn GeoReplicationEnvironment) {
        loop {
            self.added.notified().await;
            let mut round = self.latest.take().into_values();
            while round.len() > 0 {
                let mut answers = Vec::new();
                for report in round.by_ref().take(REPORTS) {
                    let core = host.routing().route(&report.topic).core;
                    answers.push(send(host, core, AdminRequest::ReplicatorState(report)).await);
                }
                for answer in answers {
                    // Ignore the result, because a topic that has moved or was deleted needs no
                    // report.
                    drop(answer.await);
                }
            }
        }
    }
}

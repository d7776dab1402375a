//! Sends requests from the HTTP thread to this broker's cores (engine threads), through their
//! request queues.

use crate::HttpServerBrokerFacade;
use crate::pool::FairPermitPool;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use vela_control::{ControlPlaneErrorKind, Result};
use vela_engine::admin::{AdminRequest, AdminResponder, AdminResponse, TopicRequest};
use vela_engine::message::CoreId;
use vela_limiter::Owner;

/// Maximum number of requests in flight to the cores (engine threads). Further requests wait.
const IN_FLIGHT: u64 = 64;
/// Bytes of the broker's working memory for each stats request that may be in flight per core
/// (engine thread). Further requests wait. The limit is needed because a stats response is counted
/// toward the memory limit only after it is built.
const MEMORY_PER_REPORT: u64 = 64 << 20;
/// Delay before retrying when the request queue of a core (engine thread) is full.
const RETRY: Duration = Duration::from_millis(5);

/// Sends requests to the local cores (engine threads), and limits the number in flight.
pub(super) struct CpuCoreRequestSender {
    broker: Arc<dyn HttpServerBrokerFacade>,
    in_flight: FairPermitPool,
    /// The limit on concurrent stats requests to each core (engine thread).
    reports: Vec<FairPermitPool>,
    /// The request timeout, used only in error messages.
    timeout: Duration,
}

impl CpuCoreRequestSender {
    pub(super) fn new(broker: Arc<dyn HttpServerBrokerFacade>, timeout: Duration) -> Self {
        let reports = broker.account().part(MEMORY_PER_REPORT, IN_FLIGHT).max(1);
        Self {
            reports: (0..broker.topology().routing.cores())
                .map(|_| FairPermitPool::new(reports))
                .collect(),
            broker,
            in_flight: FairPermitPool::new(IN_FLIGHT),
            timeout,
        }
    }

    /// Sends a request to a core (engine thread) of this broker.
    pub(super) async fn ask(
        &self,
        core: CoreId,
        request: AdminRequest,
        owner: Owner,
        deadline: Instant,
    ) -> Result<AdminResponse> {
        let inner = match &request {
            AdminRequest::Fenced { request, .. } => request,
            other => other,
        };
        let pool = match inner {
            AdminRequest::Topic {
                request:
                    TopicRequest::Stats { .. }
                    | TopicRequest::InternalStats
                    | TopicRequest::Subscriptions,
                ..
            } => self.reports.get(usize::from(core)),
            _ => None,
        };
        let permit = pool.unwrap_or(&self.in_flight).take(owner);
        let Ok(_permit) = tokio::time::timeout_at(deadline, permit).await else {
            let seconds = self.timeout.as_secs();
            return Err(ControlPlaneErrorKind::Unavailable.with(&format!(
                "Other requests have been waiting for cores for {seconds} s; see GET /admin/v2/brokers/health"
            )));
        };
        match tokio::time::timeout_at(deadline, self.tell(core, request)).await {
    Ok(answer) => answer.ok_or_else(|| ControlPlaneErrorKind::Unavailable.with("The broker is stopping")),
    Err(_) => Err(ControlPlaneErrorKind::OutcomeUnknown.with(&format!(
        "Core {core} did not answer within {} s; whether a change was made is not known. See GET /admin/v2/brokers/health",
        self.timeout.as_secs()
    ))),
}
    }

    /// Sends a request to a core (engine thread) without a deadline or concurrency limit. Returns
    /// `None` if the core has stopped.
    pub(super) async fn tell(&self, core: CoreId, request: AdminRequest) -> Option<AdminResponse> {
        let (sender, receiver) = oneshot::channel();
        // Ignore a send failure: the HTTP client may have disconnected.
        let responder = AdminResponder::new(move |answer| drop(sender.send(answer)));
        let mut message = (responder, Box::new(request));
        while let Err(back) = self.broker.ask(core, message.0, message.1) {
            message = back;
            tokio::time::sleep(RETRY).await;
        }
        receiver.await.ok()
    }
}

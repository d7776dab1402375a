//! Dead letter replay for the web UI: `replayPlan` reports who would receive the messages, and
//! `replay` sends them.
//!
//! Both run [`vela_client::replay`] with the caller's role, for a bounded time. The broker keeps no
//! state between requests. Each dead letter names its own target topic, so `replay` sends only to
//! the topics that the caller has confirmed.

mod letters;
mod recipients;

use self::recipients::{DeadLetterReplayTarget, subscriptions_of};
use super::{GatewayHttpCaller, InternalPulsarClient, reason_of, refusal, status_of};
use crate::body::{self, RequestBody};
use crate::given::RawJsonObject;
use crate::pool::{FairPoolPermit, HttpMemoryReservation};
use crate::response::{self, ApiError};
use crate::routes::Operation::UseSubscription;
use crate::routes::{AuthorizedRoutes, post};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use serde_json::json;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use vela_client::replay::{Plan, Replay, Selection};
use vela_client::{Error, MessageId};
use vela_engine::admin::AdminResponse;

/// Maximum number of concurrent requests to replay dead letters or to preview a replay
/// (`replayPlan`). Further requests wait, and get 503 on timeout.
pub(super) const REPLAYS: u64 = 2;
/// Maximum number of dead letters per request. The next request handles the rest.
const LETTERS_MAX: u64 = 10_000;
/// Maximum number of windows (groups of dead letters in flight together) per replay request. Each
/// window takes a round trip, so a request with a small window handles fewer messages.
const WINDOWS_MAX: u64 = 1000;
/// Upper limit on the dead letters that a replay has in flight together (its window): the number
/// that are prefetched, and the number that are sent but have no receipt yet.
const WINDOW_MAX: u64 = 64;
/// The dead letters that a replay has in flight together (one window) may use at most `memoryLimit`
/// divided by this number, if each has the maximum message size.
const WINDOW_DIVISOR: u64 = 16;
/// After this many seconds of sending, a replay request starts no further group (window) of dead
/// letters.
const SENDING_SECONDS: u64 = 5;
/// Request timeout in seconds, after which the response is 503. The web UI's own timeout is
/// slightly longer.
const REQUEST_SECONDS: u64 = 25;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under(
        "/admin/v2/persistent/{tenant}/{namespace}/{topic}/subscription/{subscription}",
    )
    .route("/replayPlan", post(UseSubscription, show_plan).read_only())
    .route("/replay", post(UseSubscription, replay))
}

async fn show_plan(
    api: ApiState,
    caller: GatewayHttpCaller,
    target: TopicPathParams,
    body: RequestBody,
) -> ApiResult {
    let job = DeadLetterReplayJob::open(api, caller, &target, &body).await?;
    let planned = job.run(job.plan()).await?;
    let unsent = Replay::new(planned.plan);
    Ok(response::value(&json!({
        "targets": planned.recipients,
        "limit": planned.limit,
        "left": unsent.left(),
        "more": unsent.has_more(),
    })))
}

async fn replay(
    api: ApiState,
    caller: GatewayHttpCaller,
    target: TopicPathParams,
    body: RequestBody,
) -> ApiResult {
    let mut confirmed = body::strings(body.json()?.field("topics"), "topics")?;
    if confirmed.is_empty() {
        return Err(response::invalid(
            "topics must list the topics that may receive the dead letters",
        ));
    }
    confirmed.sort_unstable();
    let job = DeadLetterReplayJob::open(api, caller, &target, &body).await?;
    let work = async {
        let DeadLetterReplayPlan {
            mut plan, _lease, ..
        } = job.plan().await?;
        for topic in Vec::from_iter(plan.targets().keys().cloned()) {
            if confirmed.binary_search(&topic.to_string()).is_err() {
                plan.exclude(&topic, "the topic was not confirmed");
            }
        }
        send(Replay::new(plan)).await
    };
    job.run(work).await
}

async fn send(mut replay: Replay) -> ApiResult {
    let (began, mut goes_on) = (Instant::now(), true);
    while goes_on && (replay.replayed() == 0 || began.elapsed().as_secs() < SENDING_SECONDS) {
        goes_on = replay.step().await.map_err(|error| {
            let (done, why) = (replay.replayed(), reason_of(&error));
            let text = format!(
                "The replay stopped after {done} dead letters, and the others remain: {why}"
            );
            ApiError::from(response::reason(status_of(&error), &text))
        })?;
    }
    let outcome = json!({
        "replayed": replay.replayed(),
        "left": replay.left(),
        "more": goes_on || replay.has_more(),
    });
    // Close the consumer now, so that the subscription is free before the next request arrives.
    if let Err(error) = replay.close().await {
        tracing::debug!(%error, "the consumer of a replay is closed with its connection");
    }
    Ok(response::value(&outcome))
}

struct DeadLetterReplayPlan {
    plan: Plan,
    recipients: Vec<DeadLetterReplayTarget>,
    /// The `limit` parameter that makes the actual replay cover the same dead letters as this
    /// preview. Includes the dead letters for excluded topics.
    limit: u64,
    _lease: HttpMemoryReservation,
}

/// The state of one replay request: its internal client and the selected dead letters.
struct DeadLetterReplayJob {
    api: ApiState,
    caller: GatewayHttpCaller,
    link: InternalPulsarClient,
    selection: Selection,
    window: u64,
    _permit: FairPoolPermit,
}

impl DeadLetterReplayJob {
    async fn open(
        api: ApiState,
        caller: GatewayHttpCaller,
        target: &TopicPathParams,
        body: &RequestBody,
    ) -> Result<Self, ApiError> {
        let fields = body::object(body.json()?, "the body")?;
        let (ids, subscription) = (chosen_ids(&fields)?, target.path_param("subscription"));
        let limit = u64::try_from(body::number(&fields, "limit", i64::MAX)?)
            .map_err(|_| response::invalid("limit must not be negative"))?;
        // Check that the subscription exists. Otherwise the consumer would create it, and replay
        // all retained messages.
        let (existing, _) = subscriptions_of(&api, &target.topics()).await?;
        if !existing.iter().flatten().any(|name| name == subscription) {
            return Err(target.error(AdminResponse::NoSubscription));
        }
        drop(existing);
        let permit = timeout(api.cores.timeout, api.gateway.replays.take(api.owner())).await;
        let permit = permit
            .map_err(|_| response::unavailable("Other replays are still running; try again"))?;
        let largest = api.settings().max_message_size.max(1);
        let window = (api.account.limit() / WINDOW_DIVISOR / largest).clamp(1, WINDOW_MAX);
        let selection = Selection::new(target.name.as_str(), subscription)
            .map_err(|error| refusal(&error))?
            .only(ids)
            .limit(limit.min(LETTERS_MAX).min(WINDOWS_MAX * window))
            .window(window as u32);
        let link = api.gateway.link(&caller, "Replay");
        Ok(Self {
            link: link.map_err(|error| refusal(&error))?,
            api,
            caller,
            selection,
            window,
            _permit: permit,
        })
    }

    async fn plan(&self) -> Result<DeadLetterReplayPlan, ApiError> {
        let plan = Plan::read(&self.link.client, self.selection.clone()).await;
        let mut plan = plan.map_err(|error| refusal(&error))?;
        let limit = plan.targets().values().sum();
        let principal = self.caller.principal.as_ref();
        let (recipients, lease) = recipients::find(&self.api, principal, &mut plan).await?;
        Ok(DeadLetterReplayPlan {
            plan,
            recipients,
            limit,
            _lease: lease,
        })
    }

    /// Runs `work` while passing dead letters on to the replay's internal Pulsar client. Aborting
    /// the work loses no messages.
    async fn run<T>(&self, work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
        let gate = &self.link.gate;
        let why = tokio::select! {
            biased;
            shortage = letters::admit(&self.link, self.window as usize) => shortage.to_string(),
            Some(shortage) = gate.shortage() => shortage.to_string(),
            () = gate.lost.notified() => "The broker has closed the connection".to_owned(),
            outcome = work => return outcome,
            () = sleep(Duration::from_secs(REQUEST_SECONDS)) => format!("The request took more than {REQUEST_SECONDS} s"),
        };
        Err(response::unavailable(&format!(
            "{why}. No dead letter is lost; try again, or use `vela-client replay`"
        )))
    }
}

/// Parses the `ids` field, a list of `ledger:entry:partition:index`. Only an absent field selects
/// all dead letters; an empty list is an error.
fn chosen_ids(fields: &RawJsonObject<'_>) -> Result<Vec<MessageId>, ApiError> {
    let Some(list) = fields.member("ids") else {
        return Ok(Vec::new());
    };
    let texts = body::strings(list, "ids")?;
    if !(1..=LETTERS_MAX).contains(&(texts.len() as u64)) {
        return Err(response::invalid(&format!(
            "ids must list 1 to {LETTERS_MAX} messages"
        )));
    }
    let ids: Result<_, Error> = texts.iter().map(|text| text.parse()).collect();
    ids.map_err(|error| refusal(&error))
}

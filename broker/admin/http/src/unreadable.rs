//! `.../giveUpUnreadable`: reads the stored entries of topics, and marks damaged or missing entries
//! as lost, so that subscriptions skip them.

use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::routes::Operation::{MaintainTopic, ManageBroker};
use crate::routes::{AuthorizedRoutes, post};
use crate::target::{self, TopicPathParams};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use axum::http::StatusCode;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::time::Instant;
use vela_control::ControlPlaneErrorKind;
use vela_control::topic_list::{PagedTopicIterator, SEGMENTS};
use vela_engine::admin::{
    AdminResponse, TopicRequest, UnreadableEntryScanRequest, UnreadableEntryScanResult,
};
use vela_engine::name::{TopicDomain, TopicName};
use vela_log::Position;
use vela_log::given_up::{self, SkippedEntryRange};
use vela_metadata::Table;

/// Number of topics that one request reads concurrently.
const TOPICS_AT_ONCE: usize = 8;
/// Maximum number of entry ranges listed in a response. Further entries are only counted, and are
/// logged by the broker that owns the topic.
const LISTED_MAX: usize = 10_000;
/// The search for a topic's unreadable entries fails if it makes no progress for this long.
const PATIENCE: Duration = Duration::from_secs(15);
/// Delay before retrying a step of the search for unreadable entries.
const RETRY: Duration = Duration::from_millis(100);

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2")
        .route(
            "/persistent/{tenant}/{namespace}/{topic}/giveUpUnreadable",
            post(MaintainTopic, of_topic),
        )
        .route(
            "/namespaces/{tenant}/{namespace}/giveUpUnreadable",
            post(MaintainTopic, of_namespace),
        )
        .route("/brokers/giveUpUnreadable", post(ManageBroker, of_all))
}

async fn of_topic(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let mut call = SkipUnreadableEntriesJob::new(&params)?;
    if target.partitions.is_none()
        && matches!(
            api.cores.ask(&target.name, TopicRequest::Clients).await?,
            AdminResponse::NoTopic
        )
    {
        return Err(target.missing());
    }
    call.visit(&api, target.topics()).await;
    call.answer().await
}

async fn of_namespace(
    api: ApiState,
    Path((tenant, name)): Path<(String, String)>,
    params: QueryParams,
) -> ApiResult {
    api.store.policies(&tenant, &name).await?;
    of_namespaces(&api, vec![format!("{tenant}/{name}")], &params).await
}

async fn of_all(api: ApiState, params: QueryParams) -> ApiResult {
    of_namespaces(
        &api,
        api.store.names(Table::Namespace.all()).await?,
        &params,
    )
    .await
}

async fn of_namespaces(api: &ApiState, namespaces: Vec<String>, params: &QueryParams) -> ApiResult {
    let mut call = SkipUnreadableEntriesJob::new(params)?;
    for namespace in namespaces {
        let visited = async {
            api.cores.check_shards(&namespace).await?;
            let mut topics = PagedTopicIterator::new(api, &namespace, &["persistent", SEGMENTS]);
            while let Some(names) = topics.next_parsed().await? {
                call.visit(api, names).await;
            }
            Ok(())
        };
        let outcome = visited.await;
        call.failure = call.failure.or(outcome.err());
    }
    call.answer().await
}

/// The parameters and results of one `giveUpUnreadable` request. A failure on one topic does not
/// stop the other topics.
struct SkipUnreadableEntriesJob {
    search: UnreadableEntryScanRequest,
    entries: u64,
    ranges: Vec<Value>,
    failure: Option<ApiError>,
}

impl SkipUnreadableEntriesJob {
    fn new(params: &QueryParams) -> Result<Self, ApiError> {
        // Reject unknown parameters, so that a mistyped `dryRun` cannot cause entries to be marked
        // as lost.
        if let Some(name) = params.other_than(&["dryRun", "from", "to", "authoritative"]) {
            let text =
                format!("{name:?} is not a parameter of this call: it takes dryRun, from and to");
            return Err(response::invalid(&text));
        }
        let position = |name| {
            let parse = |text: &str| {
                let (ledger, entry) = text.split_once(':')?;
                Some(Position::new(
                    ledger.parse().ok()?,
                    entry.parse::<u32>().ok()?.into(),
                ))
            };
            let invalid = || response::invalid(&format!("`{name}` must be LEDGER:ENTRY"));
            params
                .get(name)
                .map(|text| parse(text).ok_or_else(invalid))
                .transpose()
        };
        let search = UnreadableEntryScanRequest {
            after: position("from")?.map_or(Position::EARLIEST, |it| it.before()),
            through: position("to")?.unwrap_or(Position::LATEST),
            in_view: false,
            gives_up: params
                .get("dryRun")
                .is_none_or(|it| it.eq_ignore_ascii_case("false")),
        };
        Ok(Self {
            search,
            entries: 0,
            ranges: Vec::new(),
            failure: None,
        })
    }

    async fn visit(&mut self, api: &ApiState, mut names: Vec<TopicName>) {
        names.retain(|name| name.domain() == TopicDomain::Persistent);
        let search = self.search;
        let topics = stream::iter(names).map(|name| async move {
            let mut found = [
                TopicUnreadableEntryRanges::default(),
                TopicUnreadableEntryRanges::default(),
            ];
            let [in_log, in_view] = &mut found;
            let mut outcome = in_log.search(api, &name, search).await;
            if outcome.is_ok() {
                outcome = in_view
                    .search(
                        api,
                        &name,
                        UnreadableEntryScanRequest {
                            in_view: true,
                            ..search
                        },
                    )
                    .await;
            }
            (name, found, outcome)
        });
        let mut topics = topics.buffered(TOPICS_AT_ONCE);
        while let Some((name, found, outcome)) = topics.next().await {
            for (found, compacted) in found.iter().zip([false, true]) {
                self.entries += found.entries;
                let listed = found.runs.iter().take(LISTED_MAX - self.ranges.len());
                self.ranges.extend(listed.map(|run| {
                    let (first, last) = (run.start().to_string(), run.end().to_string());
                    json!({ "topic": name.as_str(), "first": first, "last": last, "compacted": compacted })
                }));
            }
            self.failure = self.failure.take().or(outcome.err());
        }
    }

    /// Builds the response. An error response also lists the entries that were marked as lost.
    async fn answer(self) -> ApiResult {
        let (status, reason) = match self.failure {
            Some(error) => {
                let (status, text) = response::status_and_text(error).await;
                (status, Some(text))
            }
            None => (StatusCode::OK, None),
        };
        let mut response = response::value(
            &json!({ "entries": self.entries, "ranges": self.ranges, "reason": reason }),
        );
        *response.status_mut() = status;
        Ok(response)
    }
}

/// The unreadable entries found in one topic, or in its compacted view.
#[derive(Default)]
struct TopicUnreadableEntryRanges {
    entries: u64,
    runs: Vec<SkippedEntryRange>,
}

impl TopicUnreadableEntryRanges {
    async fn search(
        &mut self,
        api: &ApiState,
        name: &TopicName,
        mut search: UnreadableEntryScanRequest,
    ) -> Result<(), ApiError> {
        let mut deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let UnreadableEntryScanResult {
                runs,
                next,
                obstacle,
            } = match api.cores.ask(name, TopicRequest::Unreadable(search)).await {
                Ok(AdminResponse::Unreadable(step)) => *step,
                Ok(AdminResponse::NoTopic) => return Ok(()),
                // The topic's shard is moving, so retry.
                Ok(AdminResponse::Crowded(_)) => {
                    tokio::time::sleep(RETRY).await;
                    continue;
                }
                Ok(other) => return Err(target::error(name, "", other)),
                Err(error) if error.kind() == ControlPlaneErrorKind::OutcomeUnknown => continue,
                Err(error) => return Err(error.into()),
            };
            for run in runs {
                self.entries += run.end().entry.abs_diff(run.start().entry) + 1;
                given_up::push(&mut self.runs, run);
            }
            self.runs.truncate(LISTED_MAX);
            if let Some(text) = obstacle {
                return Err(response::conflict(&format!("In topic {name} {text}")));
            }
            let Some(next) = next else { return Ok(()) };
            if next.after > search.after {
                deadline = Instant::now() + PATIENCE;
            }
            search = next;
        }
        Err(response::unavailable(&format!(
            "The entry after {} of topic {name} cannot be read at present, which is no proof of damage; see `vela why`",
            search.after
        )))
    }
}

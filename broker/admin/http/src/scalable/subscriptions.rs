//! The routes for the subscriptions of a scalable topic.

use super::BASE;
use crate::params::QueryParams;
use crate::response::{self, no_content};
use crate::routes::Operation::UseSubscription;
use crate::routes::{AuthorizedRoutes, post, put};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState};
use vela_control::scalable::subscriptions;
use vela_engine::admin::SubscriptionRequest;

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under(&format!("{BASE}/{{topic}}/subscriptions/{{subscription}}"))
        .route(
            "",
            put(UseSubscription, create).delete(UseSubscription, remove),
        )
        .route("/seek", post(UseSubscription, seek))
        .route("/skip-all", post(UseSubscription, skip_all))
}

/// Creates a subscription at the earliest message, unless the subscription exists.
async fn create(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let (topic, name) = (&target.name, target.path_param("subscription"));
    let queue = match params.get("type").unwrap_or("STREAM") {
        "STREAM" => false,
        "QUEUE" => true,
        _ => {
            return Err(response::precondition_failed(
                "The type of a subscription is STREAM or QUEUE",
            ));
        }
    };
    no_content(subscriptions::create(&api, topic, name, queue).await)
}

/// Deletes a subscription. As in Pulsar, a missing subscription is not an error, and connected
/// consumers are closed.
async fn remove(api: ApiState, target: TopicPathParams) -> ApiResult {
    no_content(
        subscriptions::unsubscribe(&api, &target.name, target.path_param("subscription")).await,
    )
}

async fn move_cursors(
    api: &ApiState,
    target: &TopicPathParams,
    request: SubscriptionRequest,
) -> ApiResult {
    no_content(
        subscriptions::move_cursors(
            api,
            &target.name,
            target.path_param("subscription"),
            request,
        )
        .await,
    )
}

async fn seek(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let time = params
        .get("timestamp")
        .and_then(|text| text.parse::<i64>().ok());
    let time = time.ok_or_else(|| {
        response::precondition_failed("timestamp must be a time in milliseconds since 1970")
    })?;
    move_cursors(
        &api,
        &target,
        SubscriptionRequest::ResetToTime(time.max(0).unsigned_abs()),
    )
    .await
}

async fn skip_all(api: ApiState, target: TopicPathParams) -> ApiResult {
    move_cursors(&api, &target, SubscriptionRequest::SkipAll).await
}

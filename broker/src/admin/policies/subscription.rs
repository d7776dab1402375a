//! The dispatch rate of one subscription. It is kept with its topic's policies, and may be set before the subscription
//! exists.

use super::set_member;
use super::topic_table::SUBSCRIPTION_DISPATCH_RATE as INHERITED;
use crate::admin::params::Params;
use crate::admin::routes::{Methods, Operation, get};
use crate::admin::target::Target;
use crate::admin::{Answer, Shared, answer};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use serde_json::Value;

const RATES: &str = "dispatchRateBySubscription";

pub(super) fn methods() -> Methods {
    let operation = Operation::ManagePolicies;
    get(operation, show)
        .post(operation, set)
        .delete(operation, remove)
}

async fn show(State(shared): State<Shared>, target: Target, params: Params) -> Answer {
    let (own, _) = shared.own_policies(&target).await?;
    match own
        .get(RATES)
        .and_then(|rates| rates.get(target.part("subscription")))
    {
        Some(rate) => Ok(answer::value(rate)),
        None if params.flag("applied") => INHERITED.show(&shared, &target, true).await,
        None => Ok(StatusCode::OK.into_response()),
    }
}

async fn set(
    State(shared): State<Shared>,
    target: Target,
    headers: HeaderMap,
    bytes: Bytes,
) -> Answer {
    let rate = INHERITED.policy.checked(&answer::body(&headers, &bytes)?)?;
    store(&shared, &target, rate.as_ref()).await
}

async fn remove(State(shared): State<Shared>, target: Target) -> Answer {
    store(&shared, &target, None).await
}

async fn store(shared: &Shared, target: &Target, rate: Option<&Value>) -> Answer {
    let _one = shared.changes.lock().await;
    let name = target.part("subscription");
    shared
        .change_own_policies(target, |own| set_member(own, RATES, name, rate))
        .await
}

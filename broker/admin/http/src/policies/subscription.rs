//! The routes for one subscription's dispatch rate. The rate is stored with the topic's policies,
//! and may be set before the subscription exists.

use super::change::change_topic;
use super::{scope_of, with_sources};
use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::routes::{MethodHandlers, Operation, get};
use crate::target::TopicPathParams;
use crate::{ApiResult, ApiState, response};
use serde_json::{Value, json};
use vela_control::policies::topic_policies;
use vela_metadata::policy::PolicyHierarchyLevel::{Broker, Topic};
use vela_metadata::policy::SUBSCRIPTION_RATE as RATE;
use vela_metadata::policy::topic::SUBSCRIPTION_RATES as RATES;
use vela_metadata::set_member;

pub(super) fn methods() -> MethodHandlers {
    let operation = Operation::ManagePolicies;
    get(operation, show)
        .post(operation, set)
        .delete(operation, |api, target, params| {
            store(api, target, params, None)
        })
}

async fn show(api: ApiState, target: TopicPathParams, params: QueryParams) -> ApiResult {
    let (scope, applied) = (scope_of(&RATE, &params), params.flag("applied"));
    let (document, _) = topic_policies(&api, &target.name).await?;
    let own = match applied {
        true => scope.applied(document),
        false => scope.stored(document),
    };
    let name = target.path_param("subscription");
    let rate = match own.get(RATES).and_then(|rates| rates.get(name)) {
        None if applied => {
            with_sources(&api, &target.name, &own, |it| {
                json!(it.inherited(&RATE, Broker))
            })
            .await?
        }
        rate => json!(rate),
    };
    Ok(response::value(&rate))
}

async fn set(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let rate = body::policy(body.json()?, &RATE, Topic, target.name.as_str())?;
    store(api, target, params, rate).await
}

async fn store(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
    rate: Option<Value>,
) -> ApiResult {
    change_topic(&api, &target, scope_of(&RATE, &params), |own, _| {
        set_member(own, RATES, target.path_param("subscription"), rate.clone());
        Ok(())
    })
    .await
}

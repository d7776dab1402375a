//! `GET {subscription}/scheduled`: the number of delayed entries due within each time interval, and
//! the next entries due.

use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::target::{self, TopicPathParams, about};
use crate::{ApiResult, ApiState, wall_ms};
use serde_json::{Value, json};
use vela_engine::admin::{AdminResponse, DelayedEntrySummary, SubscriptionRequest};
use vela_engine::name::TopicName;

/// Maximum number of values in the `within` parameter. More are rejected with 400.
const BOUNDS_MAX: usize = 32;
/// Maximum value of the `next` parameter.
const NEXT_MAX: u32 = 100;
/// Maximum number of partitions that are counted together. A topic with more must be queried one
/// partition at a time.
const PARTITIONS_MAX: usize = 1024;
/// Memory reserved for one partition's response, enough for the largest values of the `within` and
/// `next` query parameters.
const ANSWER_BYTES: usize = 4 << 10;

pub(super) async fn look_ahead(
    api: ApiState,
    target: TopicPathParams,
    params: QueryParams,
) -> ApiResult {
    let (within, next) = read_query(&params)?;
    let names = target.topics();
    if names.len() > PARTITIONS_MAX {
        return Err(response::precondition_failed(&format!(
            "At most {PARTITIONS_MAX} partitions are counted together, and this topic has {}; choose one of them",
            names.len()
        )));
    }
    let bytes = (names.len() * ANSWER_BYTES) as u64;
    let _lease = api.answers.reserve(api.owner(), bytes).await?;
    let now = wall_ms();
    let request = || {
        let bounds_ms = within
            .iter()
            .map(|it| now + 1000 * u64::from(*it))
            .collect();
        about(&target, SubscriptionRequest::Scheduled { bounds_ms, next })
    };
    let mut parts = Vec::new();
    for (name, answer) in api.cores.ask_topics(&names, request).await? {
        match answer {
            AdminResponse::Scheduled(part) => parts.push((name, part)),
            // The subscription may exist on only some partitions.
            AdminResponse::NoTopic | AdminResponse::NoSubscription
                if target.partitions.is_some() => {}
            other => {
                return Err(target::error(
                    name,
                    target.path_param("subscription"),
                    other,
                ));
            }
        }
    }
    if parts.is_empty() {
        return Err(target.error(AdminResponse::NoSubscription));
    }
    let due = (0..=within.len()).map(|index| {
        let counts = parts.iter().filter_map(|(_, part)| part.counts.get(index));
        json!({ "withinSeconds": within.get(index), "entries": counts.sum::<u64>() })
    });
    Ok(response::value(&json!({
        "now": now,
        "exact": parts.iter().all(|(_, part)| part.exact),
        "due": Value::from_iter(due),
        "next": earliest(&parts, next as usize),
    })))
}

fn earliest(parts: &[(&TopicName, DelayedEntrySummary)], count: usize) -> Value {
    let mut found = Vec::new();
    for (name, part) in parts {
        found.extend(part.next.iter().map(|entry| (*entry, name.as_str())));
        found.sort();
        found.truncate(count);
    }
    Value::from_iter(found.into_iter().map(|(entry, topic)| {
        json!({ "topic": topic, "id": entry.position.to_string(), "deliverAt": entry.deliver_at_ms })
    }))
}

/// Parses the query parameters `within` (seconds from now) and `next`.
fn read_query(params: &QueryParams) -> Result<(Vec<u32>, u32), ApiError> {
    let times = params.get("within").unwrap_or("60,3600,86400").split(',');
    let within: Option<Vec<u32>> = times.map(|it| it.trim().parse().ok()).collect();
    let within = within
        .filter(|it| it.len() <= BOUNDS_MAX && it.is_sorted_by(|a, b| a < b))
        .ok_or_else(|| {
            response::invalid(&format!(
                "within must be 1 to {BOUNDS_MAX} increasing numbers of seconds, such as 60,3600"
            ))
        })?;
    match params.get("next").unwrap_or("20").parse::<u32>() {
        Ok(next @ ..=NEXT_MAX) => Ok((within, next)),
        _ => Err(response::invalid(&format!(
            "next must be from 0 to {NEXT_MAX}"
        ))),
    }
}

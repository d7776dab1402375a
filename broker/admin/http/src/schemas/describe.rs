//! Describes the versions of a topic's schema by their fields, for the web UI and `vela schemas`.

use super::{PathParams, stored_version};
use crate::params::QueryParams;
use crate::response::{self, ApiError};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use serde_json::json;
use vela_payload::PayloadSchema;

fn version(params: &QueryParams, name: &str) -> Result<u64, ApiError> {
    let number = params.get(name).and_then(|it| it.parse().ok());
    number.ok_or_else(|| response::invalid(&format!("{name} must be the number of a version")))
}

pub(super) async fn fields(
    api: ApiState,
    Path(path): PathParams,
    params: QueryParams,
) -> ApiResult {
    let stored = stored_version(&api, &path, version(&params, "version")?).await?;
    let mut lease = api.answers.empty(api.owner());
    let parsed = PayloadSchema::parse(&stored.schema, &mut lease.reserver());
    let fields = parsed.as_ref().ok().and_then(PayloadSchema::fields);
    let too_many = fields.is_none().then_some("it has too many fields to list");
    Ok(response::value(&json!({
        "fields": fields.unwrap_or_default(),
        "valueType": parsed.as_ref().ok().map(|it| it.value_type().name()),
        "sample": parsed.as_ref().ok().and_then(PayloadSchema::sample),
        "problem": parsed.as_ref().err().map(String::as_str).or(too_many),
    })))
}

pub(super) async fn differences(
    api: ApiState,
    Path(path): PathParams,
    params: QueryParams,
) -> ApiResult {
    let from = stored_version(&api, &path, version(&params, "from")?).await?;
    let to = stored_version(&api, &path, version(&params, "to")?).await?;
    let mut lease = api.answers.empty(api.owner());
    let found = vela_payload::differences(&from.schema, &to.schema, &mut lease.reserver());
    Ok(response::value(&json!({ "differences": found })))
}

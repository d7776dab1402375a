//! The endpoint that splits a namespace bundle.

use crate::body::{self, RequestBody};
use crate::params::QueryParams;
use crate::response::{self, ApiError, no_content};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, put};
use crate::{ApiResult, ApiState};
use axum::extract::Path;
use vela_control::bundles::{self, BundleSplitAlgorithm};

pub(super) fn routes() -> AuthorizedRoutes {
    let path = "/admin/v2/namespaces/{tenant}/{namespace}/{bundle}/split";
    AuthorizedRoutes::new().route(path, put(ManageBroker, split))
}

fn algorithm(params: &QueryParams, body: &RequestBody) -> Result<BundleSplitAlgorithm, ApiError> {
    match params.get("splitAlgorithmName").unwrap_or_default() {
        "" | "range_equally_divide" => Ok(BundleSplitAlgorithm::Middle),
        "topic_count_equally_divide" => Ok(BundleSplitAlgorithm::MedianTopic),
        "specified_positions_divide" => {
            let given = body.json()?;
            let Some(given) = given.items().filter(|given| given.clone().next().is_some()) else {
                return Err(response::precondition_failed(
                    "With specified_positions_divide the body must list the boundaries",
                ));
            };
            let positions = given.map(|each| body::integer(each, "a boundary"));
            Ok(BundleSplitAlgorithm::Positions(
                positions.collect::<Result<_, _>>()?,
            ))
        }
        _ => Err(response::precondition_failed(
            "Unsupported namespace bundle split algorithm, supported algorithms are [range_equally_divide, \
                 topic_count_equally_divide, specified_positions_divide]",
        )),
    }
}

async fn split(
    api: ApiState,
    Path((tenant, name, bundle)): Path<(String, String, String)>,
    params: QueryParams,
    body: RequestBody,
) -> ApiResult {
    let algorithm = algorithm(&params, &body)?;
    let (full, unload) = (format!("{tenant}/{name}"), params.flag("unload"));
    no_content(bundles::split(&api, &full, &bundle, algorithm, unload).await)
}

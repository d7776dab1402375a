//! Streams a list of topics as an HTTP response.

use crate::{ApiResult, ApiState, answer};
use serde_json::Value;
use vela_control::topic_list::{PagedTopicIterator, is_system};
use vela_engine::name::is_package_topic;

/// Returns 200 with the topic names as a JSON array.
pub(super) async fn respond(
    api: &ApiState,
    mut list: PagedTopicIterator,
    with_system_topics: bool,
) -> ApiResult {
    list.reserve().await?;
    answer::stream(api, |mut out| async move {
        out.open_array();
        while let Some(mut names) = list.next().await? {
            names.retain(|name| with_system_topics || !is_system(name));
            names.retain(|name| !name.rsplit('/').next().is_some_and(is_package_topic));
            for name in names {
                out.write(Value::String(name)).await;
            }
        }
        out.close();
        Ok(out)
    })
    .await
}

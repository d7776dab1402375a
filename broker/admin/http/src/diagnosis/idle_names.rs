//! Searches the names of idle (unloaded) topics, which the web UI's topic lists omit. The search
//! scans all their names, so the web UI requests it only once per query.

use std::collections::BTreeSet;

use serde_json::{Map, Value};
use vela_control::topic_list::{PagedTopicIterator, is_system};
use vela_engine::name::TopicName;

use super::rows::DashboardStatsRow;
use crate::ApiState;
use crate::response::ApiError;

const FOUND_MAX: usize = 100;

/// Builds the web UI's list of idle (unloaded) topics that match a search: the response to
/// `group=idle`.
pub(super) async fn page(
    api: &ApiState,
    idle: &[&DashboardStatsRow],
    listed: &[DashboardStatsRow],
    lowercase: &str,
) -> Result<Map<String, Value>, ApiError> {
    let names = search(api, idle, listed, lowercase).await?;
    Ok(Map::from_iter([(
        "names".to_owned(),
        Value::from_iter(names),
    )]))
}

/// Returns the first names of idle (unloaded) topics that contain `lowercase`, in the namespaces of
/// `idle`. Topics in `listed`, which must be sorted, are excluded.
async fn search(
    api: &ApiState,
    idle: &[&DashboardStatsRow],
    listed: &[DashboardStatsRow],
    lowercase: &str,
) -> Result<BTreeSet<String>, ApiError> {
    let is_listed = |name: &str| listed.binary_search_by(|it| (*it.name).cmp(name)).is_ok();
    let namespaces = BTreeSet::from_iter(idle.iter().map(|it| it.namespace()));
    let mut found = BTreeSet::new();
    for namespace in namespaces {
        let mut list = PagedTopicIterator::new(api, namespace, &["persistent"]);
        while let Some(mut names) = list.next().await? {
            names.retain(|it| {
                it.to_lowercase().contains(lowercase) && !is_system(it) && !is_listed(it)
            });
            names.retain(|it| TopicName::parse_public(it).is_ok_and(|it| !is_listed(it.base())));
            names.truncate(FOUND_MAX - found.len());
            found.extend(names);
            if found.len() == FOUND_MAX {
                return Ok(found);
            }
        }
    }
    Ok(found)
}

//! `/admin/v2/brokers/storage-format`: reports the storage format version, and upgrades it for
//! `vela upgrade`.

use crate::response::{self, ApiError};
use crate::routes::Operation::ManageBroker;
use crate::routes::{AuthorizedRoutes, get, post};
use crate::{ApiResult, ApiState};
use serde::Serialize;
use std::sync::Arc;
use vela_base::format::Format;
use vela_control::configuration::raise_format;

/// Access to the storage format of a single broker's data directory.
pub trait StorageFormatManager: Send + Sync {
    /// Returns the data directory's storage format version.
    fn format(&self) -> Format;
    /// Upgrades the data directory to the newest storage format. Blocks on disk IO.
    ///
    /// # Errors
    /// Returns a message for the operator.
    fn upgrade(&self) -> Result<(), String>;
}

/// The storage format status, as returned by the admin API.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StorageFormatStatus {
    format: u32,
    newest: u32,
    can_go_back: bool,
    /// The reason why an upgrade would be rejected, if any.
    obstacle: Option<String>,
    sentence: String,
}

impl StorageFormatStatus {
    pub(crate) async fn read(api: &ApiState) -> Result<Self, ApiError> {
        let (format, obstacle) = match &api.peers {
            Some(peers) => {
                let unknown = |why| {
                    response::unavailable(&format!(
                        "The broker cannot determine the storage format: {why}"
                    ))
                };
                let status = peers.cluster.status().await.map_err(unknown)?;
                (status.format, status.upgrade_obstacle)
            }
            None => (directory(api)?.format(), None),
        };
        let mut sentence = format.describe();
        if let Some(obstacle) = &obstacle {
            sentence += &format!(" The upgrade has to wait: {obstacle}.");
        } else if api.format() < format {
            sentence += " Its features wait until the leader has stored restore points.";
        }
        Ok(Self {
            format: format.number(),
            newest: Format::NEWEST.number(),
            can_go_back: format.can_go_back(),
            obstacle,
            sentence,
        })
    }
}

pub(super) fn routes() -> AuthorizedRoutes {
    AuthorizedRoutes::under("/admin/v2/brokers/storage-format")
        .route("", get(ManageBroker, show))
        .route("/upgrade", post(ManageBroker, upgrade))
}

fn directory(api: &ApiState) -> Result<Arc<dyn StorageFormatManager>, ApiError> {
    (api.broker.directory()).ok_or_else(|| response::unavailable("The broker is stopping"))
}

async fn show(api: ApiState) -> ApiResult {
    response::json(&StorageFormatStatus::read(&api).await?)
}

async fn upgrade(api: ApiState) -> ApiResult {
    if let Some(obstacle) = StorageFormatStatus::read(&api).await?.obstacle {
        let text = format!("The format cannot be raised yet: {obstacle}");
        return Err(response::conflict(&text));
    }
    raise_format(&api).await?;
    show(api).await
}

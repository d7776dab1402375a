//! Selects the restore point that a command such as `vela restore` copies. A rerun of an
//! interrupted copy must select the same restore point.

use bytes::Bytes;
use vela_object_store::{ObjectStoreError, RestorePointId};

/// The value of the `--at` option, which selects a restore point by time.
#[derive(Clone, Debug)]
pub struct RestoreTimeArg {
    /// The text as the operator typed it. A relative age resolves to a different time in each run.
    pub text: String,
    /// The resolved time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
}

/// The source URL and the restore time that the operator requested.
pub(super) struct RestorePointQuery<'a> {
    pub(super) url: &'a str,
    pub(super) at: Option<&'a RestoreTimeArg>,
}

impl RestorePointQuery<'_> {
    fn text(&self) -> String {
        format!("{}\n{}\n", self.url, self.at.map_or("", |at| &at.text))
    }

    /// Returns the prefix of the token that lets an interrupted copy of restore point `id` resume.
    pub(super) fn token(&self, id: RestorePointId) -> Bytes {
        format!("{}{id}\n", self.text()).into()
    }

    /// Selects the restore point to copy. If the interrupted copy with resume token `earlier` had
    /// the same arguments, its point is selected again.
    pub(super) fn choose(
        &self,
        points: &[RestorePointId],
        earlier: &[u8],
    ) -> Result<RestorePointId, ObjectStoreError> {
        if let Some(id) = points
            .iter()
            .find(|id| earlier.starts_with(&self.token(**id)))
        {
            return Ok(*id);
        }
        if points.is_empty() {
            return Err(ObjectStoreError::Refused(format!(
                "{} has no restore point",
                self.url
            )));
        }
        if self.at.is_some() && earlier.starts_with(self.text().as_bytes()) {
            let text = "the restore point of the interrupted run has expired. To start \
                        over, set --at to one of the times that `vela restore --list` shows";
            return Err(ObjectStoreError::Refused(text.into()));
        }
        RestorePointId::choose(points, self.at.map(|at| at.wall_ms))
    }
}

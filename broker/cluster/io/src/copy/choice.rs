//! Which restore point a copy is made from. A run that repeats an interrupted one must find the same.

use bytes::Bytes;
use vela_object_store::{Error, PointId};

/// The value of `--at`.
#[derive(Clone, Debug)]
pub struct At {
    /// As it was typed. An age stands for another time in each run.
    pub text: String,
    /// Milliseconds since 1970.
    pub wall_ms: u64,
}

/// What the operator has asked for.
pub(super) struct Request<'a> {
    pub(super) url: &'a str,
    pub(super) at: Option<&'a At>,
}

impl Request<'_> {
    fn text(&self) -> String {
        format!("{}\n{}\n", self.url, self.at.map_or("", |at| &at.text))
    }

    /// What the token of a copy of this point begins with.
    pub(super) fn token(&self, id: PointId) -> Bytes {
        format!("{}{id}\n", self.text()).into()
    }

    /// The point of the unfinished copy with the token `earlier`, if that was asked for in the same words.
    pub(super) fn choose(&self, points: &[PointId], earlier: &[u8]) -> Result<PointId, Error> {
        if let Some(id) = points
            .iter()
            .find(|id| earlier.starts_with(&self.token(**id)))
        {
            return Ok(*id);
        }
        if points.is_empty() {
            return Err(Error::Refused(format!("{} has no restore point", self.url)));
        }
        if self.at.is_some() && earlier.starts_with(self.text().as_bytes()) {
            let text = "the restore point of the interrupted run has expired. To start \
                        over, set --at to one of the times that `vela restore --list` shows";
            return Err(Error::Refused(text.into()));
        }
        PointId::choose(points, self.at.map(|at| at.wall_ms))
    }
}

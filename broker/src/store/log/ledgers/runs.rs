//! The runs of one ledger, which a checkpoint can hold on to without copying them.

use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;

use super::Run;

/// The runs of one ledger, in the order of their entries. Copied on write while they are shared.
#[derive(Clone, Debug, Default)]
pub struct Runs {
    /// Empty while `shared` has them.
    own: VecDeque<Run>,
    shared: Option<Arc<VecDeque<Run>>>,
}

impl Runs {
    /// The runs as they are now, whatever becomes of the ledger.
    pub(in crate::store::log) fn share(&mut self) -> Arc<VecDeque<Run>> {
        let own = &mut self.own;
        let shared = self
            .shared
            .get_or_insert_with(|| Arc::new(std::mem::take(own)));
        Arc::clone(shared)
    }

    #[inline]
    pub(super) fn to_mut(&mut self) -> &mut VecDeque<Run> {
        if let Some(shared) = self.shared.take() {
            self.own = Arc::unwrap_or_clone(shared);
        }
        &mut self.own
    }
}

impl Deref for Runs {
    type Target = VecDeque<Run>;

    #[inline]
    fn deref(&self) -> &VecDeque<Run> {
        self.shared.as_deref().unwrap_or(&self.own)
    }
}

impl From<Vec<Run>> for Runs {
    fn from(runs: Vec<Run>) -> Self {
        Self {
            own: runs.into(),
            shared: None,
        }
    }
}

impl PartialEq for Runs {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Runs {}

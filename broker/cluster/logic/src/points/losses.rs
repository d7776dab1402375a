//! Reports lost bucket objects in the log and in the status that feeds the metrics and `vela why`.

use std::cell::RefCell;

use vela_object_store::RestorePointId;

use super::keeper::report;
use crate::host::ClusterNodeEnvironment;
use crate::node::ClusterNode;

/// The lost bucket objects that cannot be recreated from a copy.
#[derive(Default)]
pub(super) struct LostObjectStatus {
    /// The name of the first bucket object that any shard of this broker is missing.
    of_shards: RefCell<Option<String>>,
    /// The newest restore point that is known to lack an object, and the name of that object.
    of_points: RefCell<Option<(RestorePointId, String)>>,
}

/// Counts and logs objects that were just found to be lost.
pub(super) fn found<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    names: &[String],
    consequence: &str,
) {
    if let Some(first) = names.first() {
        let objects = names.len() as u64;
        tracing::error!(objects, "the bucket has lost {first}: {consequence}");
        report(node, |status| status.lost_objects += objects);
    }
}

impl LostObjectStatus {
    pub(super) fn set_of_shards<H: ClusterNodeEnvironment>(
        &self,
        node: &ClusterNode<H>,
        missing: &[&String],
    ) {
        self.of_shards.replace(missing.first().copied().cloned());
        report(node, |status| status.missing_objects = missing.len() as u64);
        self.publish(node);
    }

    pub(super) fn set_of_points<H: ClusterNodeEnvironment>(
        &self,
        node: &ClusterNode<H>,
        lack: Option<(RestorePointId, String)>,
    ) {
        let before = self.of_points.replace(lack.clone()).map(|(_, name)| name);
        if let Some((id, name)) = lack.filter(|(_, name)| before.as_ref() != Some(name)) {
            found(node, &[name], &format!("{id} cannot be restored"));
        }
        self.publish(node);
    }

    fn publish<H: ClusterNodeEnvironment>(&self, node: &ClusterNode<H>) {
        let loss = match (&*self.of_shards.borrow(), &*self.of_points.borrow()) {
            (Some(name), _) => Some(format!(
                "the bucket has lost {name}. `vela check` shows what is affected, and `vela repair` gives up the lost data"
            )),
            (None, Some((id, name))) => Some(format!(
                "the bucket has lost {name}, which the restore point {id} needs. `vela check --at` tests a point"
            )),
            (None, None) => None,
        };
        report(node, |status| status.loss = loss);
    }
}

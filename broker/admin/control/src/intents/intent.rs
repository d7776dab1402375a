//! The multi-step admin operations that are stored (as intents) so that they can be resumed after a
//! failure.

use crate::deletion::{self, TopicDeletion};
use crate::namespaces::NewNamespace;
use crate::partition_steps::PartitionCountChange;
use crate::permissions::TopicGrants;
use crate::scalable::ScalableTopicOperation;
use crate::subscriptions::NewSubscription;
use crate::{ControlPlane, Result, topics};
use serde::{Deserialize, Serialize};
use vela_engine::metadata::ClosedTopic;
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_metadata::keys;

/// A validated multi-step admin operation, with all the data that its steps need. Variant and field
/// names are part of the storage format.
#[derive(Serialize, Deserialize)]
pub(crate) enum MultiStepAdminOperation {
    Partition(PartitionCountChange),
    Subscribe(NewSubscription),
    Terminate(TopicName),
    Grant(TopicGrants),
    CreateNamespace(NewNamespace),
    DeleteTopic(TopicDeletion),
    DeleteNamespace { name: String, force: bool },
    DeleteTenant(String),
    DeleteCluster(String),
    Scalable(ScalableTopicOperation),
}

/// The result of a finished multi-step operation. For a topic termination, holds the last position
/// of each partition.
pub(crate) type AdminOperationResult = Result<Vec<Position>>;

impl MultiStepAdminOperation {
    /// Executes all steps of the operation. Any error other than a rejection means that the
    /// operation must be retried.
    pub(crate) async fn carry_out(
        &self,
        control: &ControlPlane,
        is_resumed: bool,
    ) -> Result<AdminOperationResult> {
        match self {
            Self::Subscribe(call) => return call.carry_out(control).await,
            Self::Terminate(name) => return topics::terminate_all(control, name).await,
            Self::Partition(call) => call.carry_out(control).await?,
            Self::Grant(call) => call.carry_out(control).await?,
            Self::CreateNamespace(call) => call.carry_out(control).await?,
            Self::DeleteTopic(call) => call.carry_out(control).await?,
            Self::Scalable(call) => call.carry_out(control).await?,
            Self::DeleteNamespace { name, force } => {
                deletion::namespace(control, name, *force, is_resumed).await?
            }
            Self::DeleteTenant(name) => deletion::tenant(control, name, is_resumed).await?,
            Self::DeleteCluster(name) => control.store.delete_all(keys::of_cluster(name)).await?,
        }
        Ok(Ok(Vec::new()))
    }

    /// Returns the topic that is closed to clients until the operation finishes. A namespace being
    /// deleted has a separate flag instead.
    pub(crate) fn closed(&self) -> Option<ClosedTopic> {
        match self {
            Self::Partition(call) => call.closed(),
            Self::DeleteTopic(call) => Some(call.closed()),
            Self::Scalable(call) => call.closed(),
            _ => None,
        }
    }

    /// Returns whether the operation adds metadata, and is therefore rejected while the broker is
    /// at its memory limit.
    pub(crate) fn adds_metadata(&self) -> bool {
        match self {
            Self::Partition(_) | Self::CreateNamespace(_) => true,
            Self::Grant(call) => call.grants,
            Self::Scalable(call) => call.adds_metadata(),
            Self::Subscribe(_)
            | Self::Terminate(_)
            | Self::DeleteTopic(_)
            | Self::DeleteNamespace { .. }
            | Self::DeleteTenant(_)
            | Self::DeleteCluster(_) => false,
        }
    }

    /// Returns whether other admin calls may change the policies, schemas and cursors of the
    /// affected topic before this operation finishes.
    pub(crate) fn may_be_overtaken(&self) -> bool {
        matches!(self, Self::Partition(_) | Self::Terminate(_))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::StoredIntent;

    #[test]
    fn stored_intents_keep_their_form() {
        for line in include_str!("../../../../../tests/data/admin/intents.jsonl").lines() {
            let StoredIntent { call, .. } = serde_json::from_str(line).unwrap();
            let closed = call.closed();
            assert_eq!(
                serde_json::to_string(&StoredIntent { call, closed }).unwrap(),
                line
            );
        }
    }
}

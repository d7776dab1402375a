//! Replicates global topic policies as Pulsar does: each change is an event in the namespace's
//! `__change_events` topic, which is replicated like any other topic. An event holds all global
//! policies of one topic, and the latest change wins.
//!
//! A change is stored together with an "unsent" flag, and an event is acknowledged only after it is
//! applied. A crash can therefore repeat events, but not lose them. Applying an event does not set
//! the flag, so events do not loop between clusters.

mod channel;
mod event;
mod receive;
mod send;

pub(crate) use self::channel::is_followed;
pub(crate) use self::channel::{expect_first, follow_created, follow_listed};
pub(crate) use self::send::{mark_unsent, send_again};

use crate::jobs::{BackgroundJobReport, NamespaceFailureSummary};
use crate::{ControlPlane, Result};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use vela_engine::cost::owner_of;
use vela_engine::name::TopicName;
use vela_metadata::JsonDocument;

/// The field of a topic's policy document that holds the [`GlobalPolicyVersion`] of its global
/// policies.
pub(crate) const VERSION: &str = "global_version";
/// Maximum number of topic policy events that are sent, and that are applied, per namespace in one
/// pass of the periodic exchange with other clusters. The rest wait for the next pass.
pub(crate) const ROUND: usize = 256;
/// Number of namespaces whose policy events are processed concurrently.
const AT_ONCE: usize = 8;

/// When and where a topic's global policies were last changed.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct GlobalPolicyVersion {
    /// The time of the policy change, in milliseconds since the Unix epoch.
    at_ms: u64,
    cluster: String,
    /// True if the change was made on this cluster and is not yet published to `__change_events`.
    is_unsent: bool,
}

impl GlobalPolicyVersion {
    fn of(document: &JsonDocument) -> Self {
        let stored = document
            .get(VERSION)
            .and_then(|it| Self::deserialize(it).ok());
        stored.unwrap_or_default()
    }

    fn store(&self, document: &mut JsonDocument) {
        document.insert(VERSION.to_owned(), json!(self));
    }

    fn is_before(&self, other: &Self) -> bool {
        (self.at_ms, &self.cluster) < (other.at_ms, &other.cluster)
    }
}

/// Returns whether a topic's global policies have a change that is not yet published to other
/// clusters.
pub(crate) fn is_unsent(document: &JsonDocument) -> bool {
    GlobalPolicyVersion::of(document).is_unsent
}

/// Periodically publishes local changes of global topic policies, and applies the changes from
/// other clusters.
#[derive(Default)]
pub(crate) struct GlobalPolicyReplicator {
    /// Namespaces whose last exchange of policy events failed. Their failures are already logged.
    failing: BTreeSet<String>,
}

impl GlobalPolicyReplicator {
    /// Sends and applies the policy events of each namespace once. `namespaces` maps each namespace
    /// to its topics with unsent policies.
    pub(crate) async fn round(
        &mut self,
        control: &ControlPlane,
        namespaces: BTreeMap<String, Vec<TopicName>>,
    ) {
        let told = std::mem::take(&mut self.failing);
        let mut failures = NamespaceFailureSummary::default();
        let mut outcomes = stream::iter(namespaces)
            .map(|(namespace, unsent)| serve(control.clone(), namespace, unsent))
            .buffer_unordered(AT_ONCE);
        while let Some(outcome) = outcomes.next().await {
            if let Err((namespace, error)) = outcome {
                if !told.contains(&namespace) {
                    tracing::warn!(
                        namespace,
                        error,
                        "cannot exchange global topic policies yet"
                    );
                }
                failures.add(&namespace, error);
                self.failing.insert(namespace);
            }
        }
        control.host.report(BackgroundJobReport::Exchange(failures));
    }
}

/// Applies and publishes one namespace's pending policy events. An error holds the namespace and
/// the cause.
async fn serve(
    mut control: ControlPlane,
    namespace: String,
    unsent: Vec<TopicName>,
) -> Result<(), (String, String)> {
    control.cores.owner = owner_of(&namespace);
    let received = receive::apply_waiting(&control, &namespace).await;
    let sent = send::publish(&control, &namespace, &unsent).await;
    match received.and(sent) {
        Ok(()) => Ok(()),
        Err(error) => Err((namespace, error.to_string())),
    }
}

//! Global topic policies travel as in Pulsar: each change is an event in the namespace's `__change_events`, which is
//! replicated like any topic. An event has all global policies of one topic, and the latest change wins.
//!
//! A change is stored together with a mark that it is unsent, and an event is acknowledged after it was applied. So a
//! crash repeats events, and loses none. Applying an event sets no mark, so nothing loops.

mod channel;
mod event;
mod receive;
mod send;

pub(crate) use self::channel::is_followed;
pub(crate) use self::channel::{expect_first, follow_created, follow_listed};
pub(crate) use self::send::{mark_unsent, send_again};

use crate::jobs::{Failures, JobReport};
use crate::{Control, Result};
use futures_util::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use vela_engine::cost::owner_of;
use vela_engine::name::TopicName;
use vela_metadata::Document;

/// The field of a topic's document that holds the [`Version`] of its global policies.
pub(crate) const VERSION: &str = "global_version";
/// Events that a namespace sends, and that it applies, in one round. The others wait for the next.
pub(crate) const ROUND: usize = 256;
/// Namespaces that are served at once.
const AT_ONCE: usize = 8;

/// When and where a topic's global policies were last changed.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Version {
    /// Milliseconds since the Unix epoch.
    at_ms: u64,
    cluster: String,
    /// The change was made here, and is not in `__change_events` yet.
    is_unsent: bool,
}

impl Version {
    fn of(document: &Document) -> Self {
        let stored = document
            .get(VERSION)
            .and_then(|it| Self::deserialize(it).ok());
        stored.unwrap_or_default()
    }

    fn store(&self, document: &mut Document) {
        document.insert(VERSION.to_owned(), json!(self));
    }

    fn is_before(&self, other: &Self) -> bool {
        (self.at_ms, &self.cluster) < (other.at_ms, &other.cluster)
    }
}

/// Whether a topic's global policies are yet to be sent.
pub(crate) fn is_unsent(document: &Document) -> bool {
    Version::of(document).is_unsent
}

/// Sends and applies events, round by round.
#[derive(Default)]
pub(crate) struct Exchange {
    /// The namespaces whose last round has failed, which the log has told.
    failing: BTreeSet<String>,
}

impl Exchange {
    /// Serves each namespace once. `namespaces` has the topics whose policies are unsent.
    pub(crate) async fn round(
        &mut self,
        control: &Control,
        namespaces: BTreeMap<String, Vec<TopicName>>,
    ) {
        let told = std::mem::take(&mut self.failing);
        let mut failures = Failures::default();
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
        control.host.report(JobReport::Exchange(failures));
    }
}

/// An error has the namespace and the cause.
async fn serve(
    mut control: Control,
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

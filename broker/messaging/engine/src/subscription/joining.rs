//! Admission of consumers to a subscription.

use vela_proto::ServerError;

use super::Subscription;
use super::consumers::Consumer;
use super::dispatcher::Dispatcher;
use super::key_shared::KeySharedDispatcher;
use super::sticky::HashSlotAssignmentError;
use crate::base::client::{ClientSessionRef, ProducerOrConsumerRef, SubType};
use crate::base::error_code;
use crate::base::keys::{ConsumerKey, SlabKey};
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::OpenConsumer;

/// Consumers that may wait for a seek to finish; more are refused.
const MAX_WAITING: usize = 4096;

/// The decision on a consumer's request to join a subscription.
pub(crate) enum ConsumerAdmissionResult {
    Granted,
    /// A seek is in progress. The admission is repeated when it has finished.
    Later,
    Refused(ServerError, String),
    /// The consumer is rejected if this session, whose consumer conflicts with it, is still alive.
    Unless(ClientSessionRef, ServerError, String),
}

impl Subscription {
    /// Decides whether a consumer may join. `dispatcher` is a new dispatcher of the type that the
    /// consumer requests.
    pub(crate) fn admission(
        &self,
        client: ProducerOrConsumerRef,
        open: &OpenConsumer,
        dispatcher: &Dispatcher,
        non_persistent: bool,
    ) -> ConsumerAdmissionResult {
        let named = format_args!("Subscription '{}' of {}", self.name, open.topic).to_string();
        if self.cursor.is_some() != open.durable && !non_persistent {
            let (is, asked) = match open.durable {
                true => ("non-durable", "durable"),
                false => ("durable", "non-durable"),
            };
            let text = format!("{named} is {is}, not {asked}");
            return ConsumerAdmissionResult::Refused(ServerError::NotAllowedError, text);
        }
        if self.resetting && self.waiting.len() >= MAX_WAITING {
            let text = format!(
                "{named} is being reset and {MAX_WAITING} consumers wait for it; try again"
            );
            return ConsumerAdmissionResult::Refused(error_code::TEMPORARY, text);
        }
        if self.resetting {
            return ConsumerAdmissionResult::Later;
        }
        match self.consumers.is_empty() {
            true => ConsumerAdmissionResult::Granted,
            false => self.admission_beside(client, open, dispatcher, &named),
        }
    }

    /// Decides whether a consumer may join a subscription that already has consumers.
    fn admission_beside(
        &self,
        client: ProducerOrConsumerRef,
        open: &OpenConsumer,
        dispatcher: &Dispatcher,
        named: &str,
    ) -> ConsumerAdmissionResult {
        if self.sub_type() != open.sub_type {
            let text = format!(
                "{named} is {} while consumers are connected, not {}",
                self.sub_type().name(),
                open.sub_type.name()
            );
            return ConsumerAdmissionResult::Refused(ServerError::ConsumerBusy, text);
        }
        if let Some((is, asked)) = self.dispatcher.policy_mismatch(dispatcher) {
            let text =
                format!("{named} is Key_Shared {is} while consumers are connected, not {asked}");
            return ConsumerAdmissionResult::Refused(ServerError::ConsumerBusy, text);
        }
        let keys = self.entries.keys();
        if let Some(Err(refused)) = keys.map(|it| it.check(open.key_shared.as_ref())) {
            let holder = match refused {
                HashSlotAssignmentError::Taken { holder, .. } => {
                    Some(&self.consumers[ConsumerKey::new(holder)])
                }
                _ => None,
            };
            let text = format!("{named}: {refused}");
            return taken_by(holder, client, ServerError::ConsumerAssignError, text);
        }
        if open.sub_type == SubType::Exclusive {
            let text = format!(
                "Exclusive subscription '{}' of {} has a consumer",
                self.name, open.topic
            );
            let holder = self.consumers.first();
            return taken_by(holder, client, ServerError::ConsumerBusy, text);
        }
        ConsumerAdmissionResult::Granted
    }

    /// Resets the inactivity timer of a subscription that has no consumers.
    pub(crate) fn renew_idleness(&mut self, now: Now) {
        self.idle_since = self.idle_since.map(|_| now.ms);
    }

    /// Adds a consumer that was [admitted](Self::admission).
    pub(crate) fn join(
        &mut self,
        client: ProducerOrConsumerRef,
        open: &OpenConsumer,
        dispatcher: Dispatcher,
        cx: &mut EngineContext,
        now: Now,
    ) -> ConsumerKey {
        let (outlet, settings) = (cx.output.join(client.session, &open.topic), &cx.settings);
        let keyed = open.sub_type == SubType::KeyShared;
        if self.consumers.is_empty() && (keyed || self.sub_type() != open.sub_type) {
            let keys = keyed.then(|| KeySharedDispatcher::new(open.key_shared.as_ref(), settings));
            self.entries.route_by(keys);
            self.dispatcher = dispatcher;
        }
        (self.orphaned_until, self.unloaded_reader) = (None, None);
        self.idle_since = None;
        self.reader_acknowledges = open.reader_acknowledges;
        let consumer = self
            .consumers
            .add(Consumer::new(client, outlet, open, now.wall_ms));
        let (topic, partition) = (open.topic.as_str(), open.topic.partition());
        let newcomer = &self.consumers[consumer];
        self.entries.join(consumer, &newcomer.name, open);
        self.dispatcher
            .joined(consumer, newcomer, open, topic, partition, settings);
        consumer
    }
}

/// Handles a conflict between a new consumer and the existing `holder`. If the holder is on another
/// connection, that may be a dead earlier connection of the same client, so the rejection is
/// conditional.
fn taken_by(
    holder: Option<&Consumer>,
    client: ProducerOrConsumerRef,
    error: ServerError,
    text: String,
) -> ConsumerAdmissionResult {
    match holder.map(|holder| holder.client.session) {
        Some(holder) if holder != client.session => {
            ConsumerAdmissionResult::Unless(holder, error, text)
        }
        _ => ConsumerAdmissionResult::Refused(error, text),
    }
}

//! Notices the refusal of a request, whichever part of the broker has decided it.
//!
//! An error response carries only a request id. A connection therefore keeps each request's topic,
//! subscription and client name until it sends the response.

use std::collections::BTreeMap;

use vela_proto::{BaseCommand, ServerError, base_command::Type};

use super::authorization::{self, CommandTargetResource};
use super::rechecks::{self, ClientChosenId};
use super::{Session, SessionConnection};
use crate::access::authorization::{Operation, ProtectedResource};
use crate::access::refusals::Applicant;
use crate::admin::diagnosis::RefusedRequest;
use crate::context::{EngineContext, refusals};
use crate::layout::ordinary;
use crate::message::MAX_NAME;

/// Maximum number of unanswered requests that a connection remembers. Beyond that, the one with the
/// lowest id is forgotten, and its refusal would not be reported.
const UNANSWERED_MAX: usize = 4096;

/// A request that names a topic or a namespace, and has no response yet.
pub(super) struct UnansweredRequest {
    who: Applicant,
    topic: Option<Box<str>>,
    /// The producer, consumer or watcher that the request opens.
    subject: Option<ClientChosenId>,
    is_probe: bool,
}

/// The unanswered requests of a connection, by the id of their response.
pub(super) type UnansweredRequests = BTreeMap<ClientChosenId, Box<UnansweredRequest>>;

/// Copies a name that a client has sent, up to the longest valid length.
fn clipped(name: &str) -> Box<str> {
    let valid = name.get(..name.floor_char_boundary(MAX_NAME));
    valid.unwrap_or_default().into()
}

fn applicant(session: &Session, request: RefusedRequest) -> Applicant {
    Applicant {
        request,
        operation: None,
        subscription: None,
        name: None,
        keeps_name: false,
        principal: session.principal().cloned(),
        session: session.conn.me,
        address: session.conn.peer.address.to_string(),
    }
}

fn request_for(operation: Operation) -> RefusedRequest {
    match operation {
        Operation::Produce | Operation::ProduceAndSubscribe | Operation::Replicate => {
            RefusedRequest::Producer
        }
        Operation::UseSubscription => RefusedRequest::Consumer,
        Operation::AddSchema => RefusedRequest::Message,
        _ => RefusedRequest::Lookup,
    }
}

/// Whether a consumer may be checking for a retry or dead letter topic with the name that older
/// libraries gave it. The Go client does not mark that question as a probe.
fn seeks_old_letter_topic(command: &BaseCommand) -> bool {
    let lookup = command.partition_metadata.as_ref();
    lookup.is_some_and(|it| it.topic.ends_with("-RETRY") || it.topic.ends_with("-DLQ"))
}

/// Remembers a command that is about to be handled, if it names a topic or a namespace.
pub(super) fn expect(session: &mut Session, kind: Type, command: &BaseCommand) {
    let subject = rechecks::subject_of(kind, command);
    let Some((operation, named, number)) = authorization::required(kind, command) else {
        // A client that is closed while it waits gets no response.
        if subject.is_some() && !session.conn.unanswered.is_empty() {
            (session.conn.unanswered).change(|all| all.retain(|_, it| it.subject != subject));
        }
        return;
    };
    if session.conn.is_replication_sender() {
        return;
    }
    let (topic, subscription) = match named {
        CommandTargetResource::Namespace(_) => (None, None),
        CommandTargetResource::Topic(topic) => (Some(topic), None),
        CommandTargetResource::Subscription(topic, name) => (Some(topic), Some(name)),
    };
    let producer = command.producer.as_ref();
    let names = [
        producer.map(|it| it.producer_name()),
        (command.get_or_create_schema.as_ref()).map(|it| it.producer_name()),
        command.subscribe.as_ref().map(|it| it.consumer_name()),
        (command.scalable_topic_subscribe.as_ref()).map(|it| &*it.consumer_name),
    ];
    let name = names.into_iter().flatten().find(|it| !it.is_empty());
    let request = UnansweredRequest {
        who: Applicant {
            operation: Some(operation),
            subscription: subscription.map(clipped),
            name: name.map(clipped),
            keeps_name: producer.is_some_and(|it| it.user_provided_producer_name != Some(false)),
            ..applicant(session, request_for(operation))
        },
        topic: topic.map(clipped),
        subject,
        is_probe: rechecks::is_probe(kind, command) || seeks_old_letter_topic(command),
    };
    session.conn.unanswered.change(|all| {
        all.insert(rechecks::id_of(kind, number), Box::new(request));
        if all.len() > UNANSWERED_MAX {
            all.pop_first();
        }
    });
}

/// Reports a response that the client is about to get, if it is a refusal.
#[inline(never)]
pub(super) fn observe(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    response: &BaseCommand,
) {
    // A producer that waits for exclusive access gets a second response.
    let success = response.producer_success.as_ref();
    if success.is_none_or(|it| it.producer_ready != Some(false))
        && let Some((id, error, text)) = rechecks::response_of(response)
        && let Some(request) = conn.unanswered.remove(&id)
        && let Some(error) = error.and_then(|it| ServerError::try_from(it).ok())
        && !(request.is_probe && error == ServerError::TopicNotFound)
    {
        let UnansweredRequest { who, topic, .. } = *request;
        let topic = topic.and_then(|it| ordinary(&it).ok());
        refusals::report(cx, who, topic, (error, text));
    }
}

/// Reports a missing permission that is not the answer to a remembered request.
pub(super) fn denied(
    session: &Session,
    cx: &mut EngineContext,
    (operation, resource): (Operation, ProtectedResource<'_>),
    text: &str,
) {
    let who = Applicant {
        operation: Some(operation),
        subscription: resource.subscription.map(clipped),
        ..applicant(session, request_for(operation))
    };
    let error = (ServerError::AuthorizationError, text);
    refusals::report(cx, who, resource.topic.cloned(), error);
}

/// Reports the refusal of the connection itself.
pub(super) fn of_connection(session: &Session, cx: &mut EngineContext, error: (ServerError, &str)) {
    let who = applicant(session, RefusedRequest::Connection);
    refusals::report(cx, who, None, error);
}

//! Checks every error that a broker sends against the rules by which client libraries retry.
//!
//! The rules are written down here independently of the engine. Java and C++ retry the codes in
//! [`DISPUTED`] or some of them, while the .NET client gives up for good. A request that libraries
//! repeat must therefore never get one, unless the client is known to need it.

use std::collections::BTreeSet;

use vela_codec::{Frame, decode_command, hot};
use vela_proto::{BaseCommand, ServerError, base_command::Type};

const DISPUTED: [ServerError; 4] = [
    ServerError::MetadataError,
    ServerError::PersistenceError,
    ServerError::UnknownError,
    ServerError::TooManyRequests,
];
/// Phrases by which the text of an error says that its cause passes.
const PASSING: [&str; 8] = [
    "try again",
    "ask again",
    "look it up again",
    "open it again",
    "subscribe again",
    "short of memory",
    "disk is full",
    "could not be stored",
];

/// What the rules need to know about one connection.
#[derive(Default)]
pub(crate) struct ErrorRules {
    version: String,
    /// The ids of requests about an open consumer, which only the .NET client repeats.
    calls: BTreeSet<u64>,
    /// The producer ids of replicators, which retry every error of a SEND but `NotAllowedError`.
    replicators: BTreeSet<u64>,
}

impl ErrorRules {
    /// Takes note of a frame from the client.
    pub(crate) fn sent(&mut self, frame: &Frame) {
        if let Ok(Type::Send | Type::Ack | Type::Flow) | Err(_) = hot::command_type(frame.command())
        {
            return;
        }
        let Ok(command) = decode_command(frame.command()) else {
            return;
        };
        if let Some(connect) = command.connect {
            self.version = connect.client_version;
        }
        let replicator = command
            .producer
            .filter(|it| it.producer_name().starts_with("pulsar.repl"));
        self.replicators.extend(replicator.map(|it| it.producer_id));
        let calls = [
            command.unsubscribe.map(|it| it.request_id),
            command.seek.map(|it| it.request_id),
            command.get_last_message_id.map(|it| it.request_id),
            command.consumer_stats.map(|it| it.request_id),
        ];
        self.calls.extend(calls.into_iter().flatten());
    }

    /// Panics if the client would handle a command from the broker in the wrong way.
    pub(crate) fn received(&self, command: &BaseCommand) {
        let Some((code, text)) = error_of(command) else {
            return;
        };
        if let Err(fault) = self.check(command, code, text) {
            panic!(
                "'{}' {fault}: {code:?} in {:?}, {text}",
                self.version,
                command.r#type()
            );
        }
    }

    fn check(&self, command: &BaseCommand, code: ServerError, text: &str) -> Result<(), &str> {
        let is = |name| self.version.starts_with(name);
        let is_lookup = matches!(
            command.r#type(),
            Type::LookupResponse | Type::PartitionedMetadataResponse
        );
        let closes = is("Pulsar-Java") || is("Pulsar-Go") || is("Pulsar Go");
        let is_call =
            (command.error.as_ref()).is_some_and(|it| self.calls.contains(&it.request_id));
        let send = command.send_error.as_ref();
        let is_copy = send.is_some_and(|it| self.replicators.contains(&it.producer_id));
        let passes = PASSING.iter().any(|it| text.to_lowercase().contains(it));
        match code {
            ServerError::ServiceNotReady
                if is_lookup
                    && (closes
                        || is("Pulsar-CPP") && !text.contains("Failed to acquire ownership")) =>
            {
                Err("would close its connection")
            }
            ServerError::ServiceNotReady if is_copy && !text.contains("before it was open") => {
                Err("may skip its entry")
            }
            ServerError::ServiceNotReady => Ok(()),
            // The application must end its transactions, whose commits would wait for a resend.
            ServerError::NotAllowedError if text.contains("end transactions sooner") => Ok(()),
            ServerError::MetadataError if is_lookup && closes => Ok(()),
            ServerError::PersistenceError if is_copy || is("Vela-replicator") => Ok(()),
            _ if passes => Err("may give up although the cause passes"),
            _ if DISPUTED.contains(&code) && !is_call => {
                Err("gets a code that some clients retry and others do not")
            }
            ServerError::InvalidTopicName if is("Pulsar-Java") || is("Pulsar-CPP") => {
                Err("would retry until its timeout")
            }
            _ => Ok(()),
        }
    }
}

/// The code and the text of a refusal. Acknowledgments, which no library repeats, and transactions,
/// which have codes of their own, are left out.
fn error_of(command: &BaseCommand) -> Option<(ServerError, &str)> {
    macro_rules! of {
        ($body:ident, $error:ident, $text:ident) => {
            (command.$body.as_ref()).and_then(|it| it.$error.map(|_| (it.$error(), it.$text())))
        };
    }
    (command.error.as_ref().map(|it| (it.error(), &*it.message)))
        .or(command
            .send_error
            .as_ref()
            .map(|it| (it.error(), &*it.message)))
        .or(of!(lookup_topic_response, error, message))
        .or(of!(partition_metadata_response, error, message))
        .or(of!(get_schema_response, error_code, error_message))
        .or(of!(
            get_or_create_schema_response,
            error_code,
            error_message
        ))
        .or(of!(scalable_topic_update, error, message))
        .or(of!(scalable_topic_subscribe_response, error, message))
        .or(of!(watch_scalable_topics_update, error, message))
}

//! The client at the other end of a connection: its version, and the parts of the protocol that it supports.

use std::net::SocketAddr;

use vela_codec::replication::STAMPS_OFFERED;
use vela_log::MARK_PREFIX;
use vela_proto::command_ack::ValidationError;
use vela_proto::{CommandConnect, CommandProducer, ServerError};

use super::ClientRequestRejection;
use crate::admin::ClientConnectionInfo;
use crate::base::error_code::ClientLibrary;
use crate::message::ReplicatorDedupMode;
use crate::name::{TopicDomain, TopicName};

/// The newest protocol version that this broker knows.
const PROTOCOL_VERSION: i32 = 21;
/// Characters of a client's version string that are kept.
const VERSION_MAX: usize = 256;
/// Since this protocol version a peer may be sent broker entry metadata.
const ENTRY_METADATA_VERSION: i32 = 18;

pub(super) struct ConnectedClientInfo {
    pub(super) address: SocketAddr,
    /// The negotiated protocol version.
    pub(super) version: i32,
    /// The client's version string, used in statistics and to recognize client libraries.
    pub(super) client_version: Box<str>,
    pub(super) library: ClientLibrary,
    /// Whether the client closes its whole connection over an error of one topic. See
    /// [`is_brittle`].
    pub(super) brittle: bool,
    /// How the peer's replicators, if it has any, identify their entries.
    replicator: ReplicatorDedupMode,
    /// The peer can read broker entry metadata.
    pub(super) reads_entry_metadata: bool,
}

impl ConnectedClientInfo {
    pub(super) fn new(address: SocketAddr) -> Self {
        ConnectedClientInfo {
            address,
            version: 0,
            client_version: Box::default(),
            library: ClientLibrary::Other,
            brittle: false,
            replicator: ReplicatorDedupMode::BySequenceId,
            reads_entry_metadata: false,
        }
    }

    pub(super) fn describe(&self) -> ClientConnectionInfo {
        ClientConnectionInfo {
            address: self.address.to_string(),
            client_version: self.client_version.to_string(),
        }
    }

    /// Returns whether the client is the C++ library, on which the Python and Node clients are
    /// built.
    pub(super) fn is_cpp(&self) -> bool {
        self.library == ClientLibrary::Cpp
    }

    pub(super) fn is_go(&self) -> bool {
        self.library == ClientLibrary::Go
    }

    /// Returns whether the client is one of Apache Pulsar's libraries for Java, C++ and Go.
    pub(super) fn is_official(&self) -> bool {
        self.client_version.starts_with("Pulsar-Java") || self.is_cpp() || self.is_go()
    }

    pub(super) fn is_vela(&self) -> bool {
        self.client_version.starts_with("Vela-")
    }

    /// How a producer of this peer identifies its entries, if it is a replicator.
    pub(super) fn replicator_of(
        &self,
        producer: &CommandProducer,
        topic: &TopicName,
    ) -> Result<Option<ReplicatorDedupMode>, ClientRequestRejection> {
        let name = producer.producer_name();
        if name.starts_with(MARK_PREFIX) {
            let text = "The name of a replicator must have its source cluster: pulsar.repl.SOURCE-->TARGET";
            return Err((ServerError::NotAllowedError, text.into()));
        }
        let offers = || producer.metadata.iter().any(|it| it.key == STAMPS_OFFERED);
        Ok(
            ReplicatorDedupMode::source(name).map(|_| match topic.domain() {
                TopicDomain::Persistent if offers() => ReplicatorDedupMode::ByStamp,
                _ => self.replicator,
            }),
        )
    }

    /// Whether the client is known to return all permits of a batch that it discards for this `ValidationError`.
    pub(super) fn returns_permits_after(&self, error: i32) -> bool {
        let java = self.client_version.strip_prefix("Pulsar-Java-v");
        let major = java.and_then(|it| it.split('.').next()?.parse::<u32>().ok());
        self.is_vela() || error == ValidationError::DecryptionError as i32 && major >= Some(5)
    }

    /// Records what the peer says about itself in CONNECT.
    pub(super) fn identify(&mut self, connect: &CommandConnect) {
        self.version = connect.protocol_version.unwrap_or(0).min(PROTOCOL_VERSION);
        self.client_version = connect.client_version.chars().take(VERSION_MAX).collect();
        self.library = library_of(connect);
        self.brittle = is_brittle(self.library, &self.client_version);
        if let Some(flags) = &connect.feature_flags {
            self.reads_entry_metadata =
                flags.supports_broker_entry_metadata() && self.version >= ENTRY_METADATA_VERSION;
            if flags.supports_repl_dedup_by_lid_and_eid() {
                self.replicator = ReplicatorDedupMode::ByPosition;
            }
        }
    }
}

/// Returns whether a client closes its whole connection, with all producers and consumers, over an
/// event of one topic.
///
/// The C++ client, and the Python and Node clients built on it, do so on REACHED_END_OF_TOPIC and
/// SEND_ERROR (except `ChecksumError`). The Go client does so on REACHED_END_OF_TOPIC and most
/// SEND_ERRORs, and a Go producer whose message is rejected receives no further response.
fn is_brittle(library: ClientLibrary, version: &str) -> bool {
    match library {
        ClientLibrary::Cpp | ClientLibrary::Go => true,
        ClientLibrary::Java | ClientLibrary::DotNet => false,
        ClientLibrary::Other => is_bare_number(version),
    }
}

/// Before 3.1 the C++ client sent a bare version number, as the Java client did.
fn is_bare_number(version: &str) -> bool {
    version.starts_with(|first: char| first.is_ascii_digit())
}

fn library_of(connect: &CommandConnect) -> ClientLibrary {
    const NAMES: [(&str, ClientLibrary); 5] = [
        ("Pulsar-Java", ClientLibrary::Java),
        ("Pulsar-CPP", ClientLibrary::Cpp),
        ("Pulsar-Go", ClientLibrary::Go),
        ("Pulsar Go", ClientLibrary::Go),
        ("DotPulsar", ClientLibrary::DotNet),
    ];
    let (version, flags) = (&connect.client_version, connect.feature_flags.as_ref());
    // Java sets this flag since 2.8.
    let has_flag = flags.is_some_and(|it| it.supports_broker_entry_metadata());
    match NAMES.iter().find(|(name, _)| version.starts_with(name)) {
        Some((_, library)) => *library,
        None if is_bare_number(version) && has_flag => ClientLibrary::Java,
        None => ClientLibrary::Other,
    }
}

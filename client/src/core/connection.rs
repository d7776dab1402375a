//! The state of one connection to a broker: handshake, keep-alive and pending output.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use vela_codec::{FrameDecoder, encode};
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandAuthResponse, CommandConnect, FeatureFlags};

use super::lookup::ConnectionRequester;
use super::{AuthData, MachineConfig, Nanos, ProducerKey};

/// The protocol version that the client speaks, which is that of Pulsar 3 and later.
pub const PROTOCOL_VERSION: i32 = 21;

/// Bytes of unwritten output at which a connection stops accepting sends. Further sends stay queued
/// in their producers until the socket drains. One send may exceed the limit, and commands other
/// than SEND are always accepted.
pub const MAX_UNSENT: usize = 1024 * 1024;

/// Maximum bytes of unwritten commands other than SEND, above which the connection is closed.
/// Without it, a broker that keeps sending but never reads would make the responses (PONG, FLOW,
/// acknowledgments of corrupt messages) grow without bound.
pub(crate) const MAX_UNSENT_COMMANDS: usize = 64 * 1024 * 1024;

/// Maximum size in bytes of a frame accepted from a broker. The broker's own limit is unknown until
/// CONNECTED. Memory is allocated as a frame's bytes arrive, not for its announced size.
const MAX_FRAME: usize = 256 * 1024 * 1024;

/// Payloads smaller than this many bytes are copied into the output buffer, which is cheaper than
/// writing them separately. Larger payloads are queued without copying.
const COPY_BELOW: usize = 4 * 1024;

/// The pending output of a connection.
#[derive(Debug, Default)]
pub(crate) struct ClientOutputQueue {
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
    len: usize,
    /// An upper bound of the unwritten bytes that belong to commands other than SEND.
    commands: usize,
    /// Whether the writer task has been notified of the pending output.
    told: bool,
}

impl ClientOutputQueue {
    pub(crate) fn command(&mut self, command: &BaseCommand) {
        let before = self.tail.len();
        encode::command(command, &mut self.tail);
        let written = self.tail.len() - before;
        self.len += written;
        self.commands += written;
    }

    /// Appends an already encoded command other than SEND.
    pub(crate) fn push_command(&mut self, bytes: Bytes) {
        self.commands += bytes.len();
        self.push(bytes);
    }

    /// Returns an upper bound of the pending bytes that belong to commands other than SEND.
    pub(crate) fn commands(&self) -> usize {
        self.commands
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        self.len += bytes.len();
        if bytes.len() < COPY_BELOW {
            self.tail.extend_from_slice(&bytes);
        } else {
            if !self.tail.is_empty() {
                self.chunks.push_back(self.tail.split().freeze());
            }
            self.chunks.push_back(bytes);
        }
    }

    pub(crate) fn take(&mut self) -> Option<Bytes> {
        let taken = match self.chunks.pop_front() {
            Some(chunk) => chunk,
            None if !self.tail.is_empty() => self.tail.split().freeze(),
            None => {
                self.told = false;
                return None;
            }
        };
        self.len -= taken.len();
        self.commands = self.commands.min(self.len);
        Some(taken)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.len < MAX_UNSENT
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if there is pending output of which the writer task has not been notified,
    /// and marks it as notified.
    pub(crate) fn tell(&mut self) -> bool {
        let tell = !self.told && self.len > 0;
        self.told |= tell;
        tell
    }
}

/// The key under which a connection is stored in the connection pool. Producers and consumers with
/// the same key share the connection.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct ConnectionPoolKey {
    /// The URL that the socket connects to.
    pub(crate) url: String,
    /// The broker behind a proxy, as `host:port`.
    pub(crate) proxy_to: Option<String>,
    /// The connection's index among the connections to the same broker.
    pub(crate) slot: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientConnectionState {
    /// The socket is being connected.
    Connecting,
    /// CONNECT has been sent, or is waiting for its credentials.
    Handshake,
    Ready,
}

pub(crate) struct PooledBrokerConnection {
    pub(crate) address: ConnectionPoolKey,
    pub(crate) state: ClientConnectionState,
    pub(crate) decoder: FrameDecoder,
    pub(crate) output: ClientOutputQueue,
    /// The producers, consumers and requests that wait for the connection to become ready.
    pub(crate) waiters: Vec<ConnectionRequester>,
    /// Producers whose sends wait for space in the output buffer, in the order in which they are
    /// served.
    pub(crate) blocked: VecDeque<ProducerKey>,
    pub(crate) protocol_version: i32,
    pub(crate) max_message_size: usize,
    pub(crate) features: FeatureFlags,
    pub(crate) is_vela: bool,
    /// The deadline of the earliest timer set for this connection.
    pub(crate) armed: Nanos,
    started: Nanos,
    heard: Nanos,
    pinged: bool,
    /// Whether CONNECT has been sent.
    pub(crate) said_hello: bool,
    /// Whether credentials have been requested and have not arrived yet.
    pub(crate) authenticating: bool,
}

/// The action required when a connection's timer fires.
pub(crate) enum ConnectionTimerAction {
    Nothing,
    Ping,
    Dead(&'static str),
}

impl PooledBrokerConnection {
    pub(crate) fn new(now: Nanos, address: ConnectionPoolKey) -> Self {
        Self {
            address,
            state: ClientConnectionState::Connecting,
            decoder: FrameDecoder::new(MAX_FRAME),
            output: ClientOutputQueue::default(),
            waiters: Vec::new(),
            blocked: VecDeque::new(),
            protocol_version: 0,
            max_message_size: 0,
            features: FeatureFlags::default(),
            is_vela: false,
            armed: Nanos::MAX,
            started: now,
            heard: now,
            pinged: false,
            said_hello: false,
            authenticating: false,
        }
    }

    /// Returns whether the connection uses TLS.
    pub(crate) fn is_secure(&self) -> bool {
        self.address.url.starts_with("pulsar+ssl://")
    }

    pub(crate) fn heard(&mut self, now: Nanos) {
        self.heard = now;
        self.pinged = false;
    }

    pub(crate) fn poll_timeout(&self, config: &MachineConfig) -> Nanos {
        if self.state != ClientConnectionState::Ready {
            return self.started.saturating_add(config.connection_timeout);
        }
        let intervals = if self.pinged { 2 } else { 1 };
        self.heard
            .saturating_add(config.keep_alive_interval.saturating_mul(intervals))
    }

    pub(crate) fn handle_timeout(
        &mut self,
        now: Nanos,
        config: &MachineConfig,
    ) -> ConnectionTimerAction {
        if self.poll_timeout(config) > now {
            ConnectionTimerAction::Nothing
        } else if self.state != ClientConnectionState::Ready {
            ConnectionTimerAction::Dead("no CONNECTED within connection_timeout")
        } else if self.pinged {
            ConnectionTimerAction::Dead("no answer to PING within keep_alive_interval")
        } else {
            self.pinged = true;
            let mut ping = BytesMut::new();
            encode::ping(&mut ping);
            self.output.push_command(ping.freeze());
            ConnectionTimerAction::Ping
        }
    }

    pub(crate) fn pong(&mut self) {
        let mut pong = BytesMut::new();
        encode::pong(&mut pong);
        self.output.push_command(pong.freeze());
    }

    /// Sends CONNECT.
    pub(crate) fn hello(&mut self, config: &MachineConfig, auth: Option<AuthData>) {
        let (method, data) = auth.map_or((None, None), |a| (Some(a.method), Some(a.data)));
        let connect = CommandConnect {
            client_version: config.client_version.clone(),
            protocol_version: Some(PROTOCOL_VERSION),
            auth_method_name: method,
            auth_data: data,
            proxy_to_broker_url: self.address.proxy_to.clone(),
            feature_flags: Some(FeatureFlags {
                supports_auth_refresh: Some(true),
                supports_broker_entry_metadata: Some(true),
                supports_partial_producer: Some(true),
                supports_get_partitioned_metadata_without_auto_creation: Some(true),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.output.command(&BaseCommand {
            connect: Some(connect),
            ..base(Type::Connect)
        });
        self.state = ClientConnectionState::Handshake;
        self.said_hello = true;
    }

    /// Sends AUTH_RESPONSE in reply to a challenge.
    pub(crate) fn respond(&mut self, config: &MachineConfig, auth: AuthData) {
        let response = CommandAuthResponse {
            client_version: Some(config.client_version.clone()),
            response: Some(vela_proto::AuthData {
                auth_method_name: Some(auth.method),
                auth_data: Some(auth.data),
            }),
            protocol_version: Some(PROTOCOL_VERSION),
        };
        self.output.command(&BaseCommand {
            auth_response: Some(response),
            ..base(Type::AuthResponse)
        });
    }
}

/// Returns a command with only its type set.
pub(crate) fn base(kind: Type) -> BaseCommand {
    BaseCommand {
        r#type: kind as i32,
        ..Default::default()
    }
}

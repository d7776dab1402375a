//! The protocol state of one replication connection (link): its handshake, keep-alive and output
//! buffer.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use vela_base::invariant::subtract;
use vela_codec::{FRAME_PADDING, FrameDecoder, encode};
use vela_proto::{AuthData, CommandAuthResponse, CommandConnect, CommandConnected, FeatureFlags};

use crate::ConnectCredentials;
use crate::wire::command;

const CLIENT_VERSION: &str = concat!("Vela-replicator-", env!("CARGO_PKG_VERSION"));
const PROTOCOL_VERSION: i32 = 21;
/// The `maxMessageSize` assumed for a broker that does not report one.
const DEFAULT_MESSAGE_SIZE: usize = 5 << 20;
/// Maximum size in bytes of a frame from a remote cluster. A larger frame closes the connection.
const FRAME_MAX: usize = 16 << 20;
/// Unwritten bytes at which a connection accepts no more entries. Its replicators are then served
/// round-robin.
const UNWRITTEN_MAX: usize = 1 << 20;
/// The timeout for connecting and completing the handshake, in milliseconds.
const HANDSHAKE_MS: u64 = 10_000;
/// Milliseconds without incoming data after which a connection sends PING, and after which it is
/// closed.
const PING_MS: u64 = 10_000;
const SILENCE_MS: u64 = 30_000;
/// How long a peer may read no data before the connection is closed, in milliseconds.
const UNREAD_MS: u64 = 60_000;

/// The address of a broker in a remote cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RemoteBrokerAddress {
    pub(crate) cluster: Arc<str>,
    /// The URL that the socket connects to.
    pub(crate) url: String,
    /// The target broker as `host:port`, if `url` is a proxy.
    pub(crate) proxy_to: Option<String>,
    /// Set for an extra connection that only rate-limited replicators use, because the target
    /// broker may stop reading it. The value is its index. `None` for the normal connection.
    pub(crate) lane: Option<usize>,
}

/// The capabilities that a broker reports in CONNECTED.
#[derive(Clone, Copy)]
pub(crate) struct BrokerCapabilities {
    pub(crate) max_message_size: usize,
    /// Whether the broker deduplicates replicated entries, and identifies them in receipts, by
    /// their positions in the source cluster.
    pub(crate) by_position: bool,
}

impl BrokerCapabilities {
    pub(crate) fn max_frame(self) -> usize {
        self.max_message_size + FRAME_PADDING
    }
}

pub(crate) struct ReplicationConnState {
    /// The remote broker's address, or `None` for the connection to the local broker.
    pub(crate) address: Option<RemoteBrokerAddress>,
    pub(crate) decoder: FrameDecoder,
    /// The last time that a replicator requested this connection or was seen using it.
    pub(crate) used_at: u64,
    peer: Option<BrokerCapabilities>,
    out: BytesMut,
    /// The commands that are buffered until the handshake completes.
    early: BytesMut,
    /// The bytes passed to the I/O driver that are not written to the socket yet.
    queued: usize,
    /// The indexes of the replicators that are waiting for output capacity on this connection, and
    /// the index that was served last.
    blocked: BTreeSet<usize>,
    served: usize,
    began_at: u64,
    heard_at: u64,
    /// The last time that the output queue was seen empty or making progress.
    moved_at: u64,
    has_moved: bool,
    has_pinged: bool,
    is_challenged: bool,
}

impl ReplicationConnState {
    pub(crate) fn new(address: Option<RemoteBrokerAddress>, now: u64) -> Self {
        Self {
            decoder: FrameDecoder::new(address.as_ref().map_or(usize::MAX, |_| FRAME_MAX)),
            address,
            used_at: now,
            peer: None,
            out: BytesMut::new(),
            early: BytesMut::new(),
            queued: 0,
            blocked: BTreeSet::new(),
            served: 0,
            began_at: now,
            heard_at: now,
            moved_at: now,
            has_moved: false,
            has_pinged: false,
            is_challenged: false,
        }
    }

    /// Returns the broker's capabilities, or `None` during the handshake.
    pub(crate) fn peer(&self) -> Option<BrokerCapabilities> {
        self.peer
    }

    /// Returns a human-readable name of the peer.
    pub(crate) fn name(&self) -> &str {
        let address = self.address.as_ref();
        address.map_or("the local broker", |address| &address.url)
    }

    pub(crate) fn connect(&mut self, credentials: Option<ConnectCredentials>) {
        let (auth_method_name, auth_data) = credentials.map(|it| (it.method, it.data)).unzip();
        let connect = CommandConnect {
            client_version: CLIENT_VERSION.to_owned(),
            protocol_version: Some(PROTOCOL_VERSION),
            auth_method_name,
            auth_data,
            proxy_to_broker_url: self.address.as_ref().and_then(|it| it.proxy_to.clone()),
            feature_flags: Some(FeatureFlags {
                supports_auth_refresh: Some(true),
                supports_repl_dedup_by_lid_and_eid: Some(true),
                ..Default::default()
            }),
            ..Default::default()
        };
        encode::command(&command!(Connect, connect, connect), &mut self.out);
    }

    /// Records an AUTH_CHALLENGE. Returns false if it must be ignored because the previous
    /// challenge is still being answered or the connection's output buffer is full.
    pub(crate) fn challenge(&mut self) -> bool {
        !self.is_congested() && !mem::replace(&mut self.is_challenged, true)
    }

    pub(crate) fn respond(&mut self, credentials: Option<ConnectCredentials>) {
        self.is_challenged = false;
        let (method, data) = credentials.map(|it| (it.method, it.data)).unzip();
        let response = CommandAuthResponse {
            client_version: Some(CLIENT_VERSION.to_owned()),
            protocol_version: Some(PROTOCOL_VERSION),
            response: Some(AuthData {
                auth_method_name: Some(method.unwrap_or_else(|| "none".to_owned())),
                auth_data: Some(data.unwrap_or_default()),
            }),
        };
        let response = command!(AuthResponse, auth_response, response);
        encode::command(&response, &mut self.out);
    }

    pub(crate) fn connected(&mut self, connected: &CommandConnected) {
        let size = connected.max_message_size.filter(|size| *size > 0);
        let flags = connected.feature_flags.as_ref();
        self.peer = Some(BrokerCapabilities {
            max_message_size: size.map_or(DEFAULT_MESSAGE_SIZE, |size| size as usize),
            by_position: flags.is_some_and(FeatureFlags::supports_repl_dedup_by_lid_and_eid),
        });
        self.out.extend_from_slice(&mem::take(&mut self.early));
    }

    /// Responds to a PING unless the connection's output buffer is full, so that a peer that sends
    /// PINGs and reads nothing cannot make the buffer grow.
    pub(crate) fn pong(&mut self) {
        if !self.is_congested() {
            encode::pong(&mut self.out);
        }
    }

    /// Returns the buffer to which replicators append their frames.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        match self.peer {
            Some(_) => &mut self.out,
            None => &mut self.early,
        }
    }

    fn unwritten(&self) -> usize {
        self.queued + self.out.len() + self.early.len()
    }

    /// Returns whether the output is so full that not even control commands, which bypass the limit
    /// for entries, are accepted.
    pub(crate) fn is_congested(&self) -> bool {
        self.unwritten() >= 8 * UNWRITTEN_MAX
    }

    /// Returns whether the connection's output has capacity for an entry. If not, the replicator's
    /// index `slot` is queued and later returned by [`Self::unblock`].
    pub(crate) fn admits(&mut self, slot: usize) -> bool {
        let has_room = self.unwritten() < UNWRITTEN_MAX;
        if !has_room {
            self.blocked.insert(slot);
        }
        has_room
    }

    /// Returns the next waiting replicator in round-robin order, if the output has capacity again.
    pub(crate) fn unblock(&mut self) -> Option<usize> {
        if self.unwritten() >= UNWRITTEN_MAX {
            return None;
        }
        let next = self.blocked.range(self.served + 1..).next();
        self.served = *next.or(self.blocked.first())?;
        self.blocked.take(&self.served)
    }

    pub(crate) fn take_output(&mut self) -> Option<Bytes> {
        self.queued += self.out.len();
        (!self.out.is_empty()).then(|| self.out.split().freeze())
    }

    pub(crate) fn written(&mut self, bytes: usize) {
        subtract!(self.queued, bytes, "queued bytes of a link");
        self.has_moved |= bytes > 0;
    }

    pub(crate) fn heard(&mut self, now: u64) {
        (self.heard_at, self.has_pinged) = (now, false);
    }

    pub(crate) fn footprint(&self) -> usize {
        self.queued + self.out.capacity() + self.early.capacity() + self.decoder.retained()
    }

    /// Runs the periodic keep-alive check. Returns an error with the reason if the connection is
    /// dead.
    pub(crate) fn keep_alive(&mut self, now: u64) -> Result<(), String> {
        let has_moved = mem::take(&mut self.has_moved);
        if has_moved && self.queued >= UNWRITTEN_MAX / 16 {
            // On a slow network, a PING may wait long behind entries. A full socket that accepts
            // more data proves that the peer is alive.
            self.heard_at = now;
        }
        if has_moved || self.queued == 0 {
            self.moved_at = now;
        }
        if self.out.is_empty() {
            self.out = BytesMut::new();
        }
        let within = |since: u64, ms: u64, what: &str| match now < since + ms {
            true => Ok(()),
            false => Err(format!("{what} in {} s", ms / 1000)),
        };
        if self.peer.is_none() {
            return within(self.began_at, HANDSHAKE_MS, "not connected");
        }
        within(self.moved_at, UNREAD_MS, "the broker read nothing")?;
        if self.has_pinged {
            within(self.heard_at, SILENCE_MS, "the broker sent nothing")?;
        } else if self.address.is_some() && now >= self.heard_at + PING_MS {
            self.has_pinged = true;
            encode::ping(&mut self.out);
        }
        Ok(())
    }
}

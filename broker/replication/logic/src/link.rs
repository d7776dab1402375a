//! One connection: its handshake, its keep-alive and its output.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use vela_base::invariant::subtract;
use vela_codec::{FRAME_PADDING, FrameDecoder, encode};
use vela_proto::{AuthData, CommandAuthResponse, CommandConnect, CommandConnected, FeatureFlags};

use crate::Credentials;
use crate::wire::command;

const CLIENT_VERSION: &str = concat!("Vela-replicator-", env!("CARGO_PKG_VERSION"));
const PROTOCOL_VERSION: i32 = 21;
/// The `maxMessageSize` of a broker that states none.
const DEFAULT_MESSAGE_SIZE: usize = 5 << 20;
/// The largest frame from another cluster, bytes. A larger one closes the link.
const FRAME_MAX: usize = 16 << 20;
/// Unwritten bytes from which a link takes no more entries. Its replicators are then served in turn.
const UNWRITTEN_MAX: usize = 1 << 20;
/// Time for dialing and the handshake, milliseconds.
const HANDSHAKE_MS: u64 = 10_000;
/// Silence after which a link sends PING, and after which it is closed, milliseconds.
const PING_MS: u64 = 10_000;
const SILENCE_MS: u64 = 30_000;
/// How long a peer may read nothing, milliseconds.
const UNREAD_MS: u64 = 60_000;

/// A broker of another cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Address {
    pub(crate) cluster: Arc<str>,
    /// What the socket connects to.
    pub(crate) url: String,
    /// The broker behind a proxy, as `host:port`.
    pub(crate) proxy_to: Option<String>,
    /// Set if the broker may stop reading the link for a publish rate.
    pub(crate) lane: Option<usize>,
}

/// What a broker says of itself in CONNECTED.
#[derive(Clone, Copy)]
pub(crate) struct Peer {
    pub(crate) max_message_size: usize,
    /// It deduplicates a replicator's entries, and names them in receipts, by their positions in the source.
    pub(crate) by_position: bool,
}

impl Peer {
    pub(crate) fn max_frame(self) -> usize {
        self.max_message_size + FRAME_PADDING
    }
}

pub(crate) struct Link {
    /// `None` for the session with the own broker.
    pub(crate) address: Option<Address>,
    pub(crate) decoder: FrameDecoder,
    /// When a replicator last asked for the link, or was seen to use it.
    pub(crate) used_at: u64,
    peer: Option<Peer>,
    out: BytesMut,
    /// Commands that wait for the end of the handshake.
    early: BytesMut,
    /// Bytes that the driver has queued.
    queued: usize,
    /// The slots of the replicators that wait for room, and the last that was served.
    blocked: BTreeSet<usize>,
    served: usize,
    began_at: u64,
    heard_at: u64,
    /// When the output was last seen empty or moving.
    moved_at: u64,
    has_moved: bool,
    has_pinged: bool,
    is_challenged: bool,
}

impl Link {
    pub(crate) fn new(address: Option<Address>, now: u64) -> Self {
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

    /// `None` during the handshake.
    pub(crate) fn peer(&self) -> Option<Peer> {
        self.peer
    }

    /// The other end, for people.
    pub(crate) fn name(&self) -> &str {
        let address = self.address.as_ref();
        address.map_or("the local broker", |address| &address.url)
    }

    pub(crate) fn connect(&mut self, credentials: Option<Credentials>) {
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

    /// Notes an AUTH_CHALLENGE. False if the last one is still being answered.
    pub(crate) fn challenge(&mut self) -> bool {
        !self.is_congested() && !mem::replace(&mut self.is_challenged, true)
    }

    pub(crate) fn respond(&mut self, credentials: Option<Credentials>) {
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
        self.peer = Some(Peer {
            max_message_size: size.map_or(DEFAULT_MESSAGE_SIZE, |size| size as usize),
            by_position: flags.is_some_and(FeatureFlags::supports_repl_dedup_by_lid_and_eid),
        });
        self.out.extend_from_slice(&mem::take(&mut self.early));
    }

    /// A peer that sends PINGs and reads nothing must not make the output grow.
    pub(crate) fn pong(&mut self) {
        if !self.is_congested() {
            encode::pong(&mut self.out);
        }
    }

    /// Where replicators append their frames.
    pub(crate) fn output(&mut self) -> &mut BytesMut {
        match self.peer {
            Some(_) => &mut self.out,
            None => &mut self.early,
        }
    }

    fn unwritten(&self) -> usize {
        self.queued + self.out.len() + self.early.len()
    }

    /// Whether there is no room even for what may pass the entries that wait.
    pub(crate) fn is_congested(&self) -> bool {
        self.unwritten() >= 8 * UNWRITTEN_MAX
    }

    /// Whether there is room for an entry. If not, [`Self::unblock`] names the slot later.
    pub(crate) fn admits(&mut self, slot: usize) -> bool {
        let has_room = self.unwritten() < UNWRITTEN_MAX;
        if !has_room {
            self.blocked.insert(slot);
        }
        has_room
    }

    /// The next replicator in turn for which there is room now.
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

    /// The periodic check. An error says why the link is dead.
    pub(crate) fn keep_alive(&mut self, now: u64) -> Result<(), String> {
        let has_moved = mem::take(&mut self.has_moved);
        if has_moved && self.queued >= UNWRITTEN_MAX / 16 {
            // On a slow line a PING may wait long behind entries. A full socket that takes more has a living peer.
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

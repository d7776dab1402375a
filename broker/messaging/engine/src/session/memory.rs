//! Memory accounting for connections, producers and consumers, and the last-resort closing of
//! connections that do not read their output.

use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner};

use super::{
    ClientRequestRejection, ConnectionStage, PerCoreSessions, Session, SessionConnection,
    WRITTEN_BELOW,
};
use crate::base::client::SubType;
use crate::base::cost;
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{OpenConsumer, OpenProducer};

/// Commands up to this many bytes are decoded without checking whether the broker has memory for
/// them.
const SHORT_COMMAND: usize = 64 << 10;
/// The maximum ratio of a decoded command's size to its wire size: a 6-byte message id becomes a
/// struct of about 100 bytes.
const EXPANSION: u64 = 16;
/// For how long a peer may read nothing while other connections wait for the memory of its output, in milliseconds.
const PATIENCE_MS: u32 = 5000;

/// Returns whether there is memory to decode a command of this length. If not, the connection is
/// closed, because an error response would need the undecoded request id.
#[inline]
pub(super) fn may_decode(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    length: usize,
) -> bool {
    length <= SHORT_COMMAND || may_decode_long(conn, cx, length)
}

#[cold]
fn may_decode_long(conn: &mut SessionConnection, cx: &mut EngineContext, length: usize) -> bool {
    let fits = cx.account.used() + EXPANSION * length as u64 <= cx.account.limit();
    if !fits {
        let peer = conn.peer.address;
        tracing::warn!(%peer, length, "there is no memory to decode a command: the connection is closed");
        conn.close(cx);
    }
    fits
}

/// Accounts for the memory of a connection's session and socket until it is dropped. This takes a
/// third of the space of two [`Charge`]s.
#[derive(Default)]
pub(super) struct ConnectionMemoryCharge(Option<(Account, Owner)>);

impl ConnectionMemoryCharge {
    /// Reserves the memory of a connection, charged to `owner`. Until the handshake ends, the
    /// broker itself is charged.
    pub(super) fn reserve(cx: &EngineContext, owner: Owner) -> Result<Self, OutOfMemory> {
        let account = &cx.account;
        account.admit(Kind::Connections, owner, cost::CONNECTION)?;
        account.add(Kind::Connections, owner, cost::CONNECTION);
        account.add(Kind::Kernel, owner, cost::SOCKET);
        Ok(Self(Some((account.clone(), owner))))
    }
}

impl Drop for ConnectionMemoryCharge {
    fn drop(&mut self) {
        if let Some((account, owner)) = &self.0 {
            account.remove(Kind::Connections, *owner, cost::CONNECTION);
            account.remove(Kind::Kernel, *owner, cost::SOCKET);
        }
    }
}

/// Returns whom a connection's memory of this `kind` counts against: the client's role, or its IP
/// address without authentication. Each kind has a separate budget, so that a role which holds much
/// other memory can still connect and free it.
pub(super) fn owner(session: &Session, kind: Kind) -> Owner {
    let client = match session.principal() {
        Some(principal) => principal.client().to_owned(),
        None => session.conn.peer.address.ip().to_string(),
    };
    Owner::role(&format!("{} of {client}", kind.name()))
}

/// Reserves the memory of a new producer. The name is charged three times: once in the session and
/// twice in the topic.
pub(super) fn of_producer(
    cx: &EngineContext,
    open: OpenProducer,
) -> Result<(Box<OpenProducer>, Charge), ClientRequestRejection> {
    let length = |name: &Option<String>| name.as_ref().map_or(0, String::len);
    let names =
        3 * length(&open.name) + length(&open.initial_subscription) + open.topic.as_str().len();
    let bytes = cost::PRODUCER + names as u64 + cost::pairs(&open.metadata);
    let charge = cx
        .account
        .reserve(Kind::Producers, Owner::tenant(open.topic.tenant()), bytes);
    Ok((Box::new(open), charge.map_err(cost::refusal)?))
}

/// Reserves the memory of a new consumer. The memory of a new subscription is admitted separately
/// by the topic.
pub(super) fn of_consumer(
    cx: &EngineContext,
    open: OpenConsumer,
) -> Result<(Box<OpenConsumer>, Charge), ClientRequestRejection> {
    let ranges = open
        .key_shared
        .as_ref()
        .map_or(0, |it| size_of_val(&*it.ranges));
    let is_on_ring = open.sub_type == SubType::KeyShared
        && ranges == 0
        && cx.settings.subscription_key_shared_use_consistent_hashing;
    let points = cx
        .settings
        .subscription_key_shared_consistent_hashing_replica_points;
    let ring = u64::from(is_on_ring) * u64::from(points) * cost::RING_POINT;
    let bytes =
        cost::CONSUMER + ring + (open.name.len() + ranges) as u64 + cost::pairs(&open.metadata);
    let charge = cx.account.reserve(
        Kind::Consumers,
        Owner::consumers_of(open.topic.tenant()),
        bytes,
    );
    let charge = charge.map_err(|cause| match open.is_pump {
        // After this code the replicator reports why it waits.
        true => (error_code::OF_REPLICATOR, cause.to_string()),
        false => cost::refusal(cause),
    })?;
    Ok((Box::new(open), charge))
}

/// Closes a connection whose client has stopped reading while other connections wait for its output
/// memory.
pub(super) fn evict(session: &mut Session, cx: &mut EngineContext, now: Now) {
    let conn = &mut session.conn;
    let has_stopped =
        !conn.out.is_empty() && session.holds.outbound.blocked_for(now) >= PATIENCE_MS;
    if conn.stage != ConnectionStage::Closing && has_stopped {
        let (peer, bytes) = (conn.peer.address, conn.out.len());
        tracing::warn!(%peer, bytes, "other connections are waiting for memory and the peer does not read: the connection is closed");
        conn.close(cx);
    }
}

/// Closes the connections with the most unread output, if that output keeps the broker's memory
/// full.
///
/// Responses and non-persistent messages cannot wait for output memory as other deliveries do, so
/// their total has no other bound. All cores together allow them a quarter of the memory headroom,
/// and each core spares one connection, so that a large message can still be sent.
pub(crate) fn shed_output(sessions: &mut PerCoreSessions, cx: &mut EngineContext, now: Now) {
    let (account, spared) = (&cx.account, cx.account.headroom() / 4);
    if account.held(Kind::Buffers) <= spared || account.used() <= account.full_mark() {
        return;
    }
    let cores = u64::from(cx.cores.max(1));
    let excess = account.used().saturating_sub(account.full_mark());
    let unread = |session: &Session| match session.holds.outbound.blocked_for(now) {
        // For a client that is still reading, do not count the deliveries for which the output
        // memory pool has granted memory.
        ..PATIENCE_MS => session.conn.out.len() as u64 - session.pooled_bytes(),
        _ => session.conn.out.len() as u64,
    };
    let least = (spared / cores / sessions.len().max(1) as u64).min(WRITTEN_BELOW as u64);
    let all = sessions.sessions.values_mut();
    let mut stalled: Vec<_> = all
        .filter(|it| it.holds.outbound.blocked && unread(it) > least)
        .collect();
    // Connections that are already closing count first toward the memory to free.
    stalled.sort_by_cached_key(|it| (it.conn.stage == ConnectionStage::Closing, unread(it)));
    let total: u64 = stalled.iter().map(|it| unread(it)).sum();
    let mut wanted = excess.min(total.saturating_sub(spared / cores));
    for session in stalled.into_iter().skip(1).rev() {
        if wanted == 0 {
            break;
        }
        let bytes = unread(session);
        wanted = wanted.saturating_sub(bytes);
        if session.conn.stage != ConnectionStage::Closing {
            let peer = session.conn.peer.address;
            tracing::warn!(%peer, bytes, "memory is full and the peer does not read: the connection is closed");
            session.conn.close(cx);
        }
    }
}

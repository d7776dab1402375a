//! What connections, producers and consumers are charged, and the last resort against output that is not read.

use vela_limiter::{Account, Charge, Kind, OutOfMemory, Owner};

use super::{Connection, Failure, Session, Sessions, Stage, WRITTEN_BELOW};
use crate::client::SubType;
use crate::context::Context;
use crate::cost;
use crate::message::{OpenConsumer, OpenProducer};
use crate::time::Now;

/// Bytes of a command that are decoded whatever the account says.
const SHORT_COMMAND: usize = 64 << 10;
/// How much larger than a command its decoded form can be: an id of 6 bytes becomes a struct of about 100.
const EXPANSION: u64 = 16;
/// For how long a peer may read nothing while other connections wait for the memory of its output, in milliseconds.
const PATIENCE_MS: u32 = 5000;

/// Whether a command of this length can be decoded within the limit. If not, its connection is closed, because the
/// request that an error would name is unknown.
#[inline]
pub(super) fn may_decode(conn: &mut Connection, cx: &mut Context, length: usize) -> bool {
    length <= SHORT_COMMAND || may_decode_long(conn, cx, length)
}

#[cold]
fn may_decode_long(conn: &mut Connection, cx: &mut Context, length: usize) -> bool {
    let fits = cx.account.used() + EXPANSION * length as u64 <= cx.account.limit();
    if !fits {
        let peer = conn.peer.address;
        tracing::warn!(%peer, length, "there is no memory to decode a command: the connection is closed");
        conn.close(cx);
    }
    fits
}

/// The charges of a connection's session and socket, in a third of the room of two [`Charge`]s.
#[derive(Default)]
pub(super) struct ConnectionCharge(Option<(Account, Owner)>);

impl ConnectionCharge {
    /// Until its handshake ends, a connection is the broker's.
    pub(super) fn reserve(cx: &Context, owner: Owner) -> Result<Self, OutOfMemory> {
        let account = &cx.account;
        account.admit(Kind::Connections, owner, cost::CONNECTION)?;
        account.add(Kind::Connections, owner, cost::CONNECTION);
        account.add(Kind::Kernel, owner, cost::SOCKET);
        Ok(Self(Some((account.clone(), owner))))
    }
}

impl Drop for ConnectionCharge {
    fn drop(&mut self) {
        if let Some((account, owner)) = &self.0 {
            account.remove(Kind::Connections, *owner, cost::CONNECTION);
            account.remove(Kind::Kernel, *owner, cost::SOCKET);
        }
    }
}

/// Who is charged for what a connection has of `kind`: its client's role, or its address if authentication is off. Each
/// kind is a share of its own, so that a role that holds much else can still connect and free it.
pub(super) fn owner(session: &Session, kind: Kind) -> Owner {
    let client = match session.principal() {
        Some(principal) => principal
            .original
            .as_ref()
            .unwrap_or(&principal.role)
            .to_string(),
        None => session.conn.peer.address.ip().to_string(),
    };
    Owner::role(&format!("{} of {client}", kind.name()))
}

/// Admits a producer. Its name is in the session, and twice in the topic.
pub(super) fn of_producer(
    cx: &Context,
    open: OpenProducer,
) -> Result<(Box<OpenProducer>, Charge), Failure> {
    let length = |name: &Option<String>| name.as_ref().map_or(0, String::len);
    let names =
        3 * length(&open.name) + length(&open.initial_subscription) + open.topic.as_str().len();
    let bytes = cost::PRODUCER + names as u64 + cost::pairs(&open.metadata);
    let charge = cx
        .account
        .reserve(Kind::Producers, Owner::tenant(open.topic.tenant()), bytes);
    Ok((Box::new(open), charge.map_err(cost::refusal)?))
}

/// Admits a consumer. Its topic decides about a new subscription.
pub(super) fn of_consumer(
    cx: &Context,
    open: OpenConsumer,
) -> Result<(Box<OpenConsumer>, Charge), Failure> {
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
    Ok((Box::new(open), charge.map_err(cost::refusal)?))
}

/// Closes a connection for whose memory others wait, if its peer has stopped reading.
pub(super) fn evict(session: &mut Session, cx: &mut Context, now: Now) {
    let conn = &mut session.conn;
    let has_stopped =
        !conn.out.is_empty() && session.holds.outbound.blocked_for(now) >= PATIENCE_MS;
    if conn.stage != Stage::Closing && has_stopped {
        let (peer, bytes) = (conn.peer.address, conn.out.len());
        tracing::warn!(%peer, bytes, "other connections are waiting for memory and the peer does not read: the connection is closed");
        conn.close(cx);
    }
}

/// Closes the connections with the most unread output, if that keeps the account full.
///
/// Responses and non-persistent messages cannot wait for the pool of output, so their sum has no other bound. The cores
/// together leave them a quarter of the headroom, and each spares one connection, so that a large message still passes.
pub(crate) fn shed_output(sessions: &mut Sessions, cx: &mut Context, now: Now) {
    let (account, spared) = (&cx.account, cx.account.headroom() / 4);
    if account.held(Kind::Buffers) <= spared || account.used() <= account.full_mark() {
        return;
    }
    let cores = u64::from(cx.cores.max(1));
    let excess = account.used().saturating_sub(account.full_mark());
    let unread = |session: &Session| match session.holds.outbound.blocked_for(now) {
        // A peer that still reads keeps what the pool has admitted.
        ..PATIENCE_MS => session.conn.out.len() as u64 - session.pooled_bytes(),
        _ => session.conn.out.len() as u64,
    };
    let least = (spared / cores / sessions.len().max(1) as u64).min(WRITTEN_BELOW as u64);
    let all = sessions.sessions.values_mut();
    let mut stalled: Vec<_> = all
        .filter(|it| it.holds.outbound.blocked && unread(it) > least)
        .collect();
    // Those that are closing already count first.
    stalled.sort_by_cached_key(|it| (it.conn.stage == Stage::Closing, unread(it)));
    let total: u64 = stalled.iter().map(|it| unread(it)).sum();
    let mut wanted = excess.min(total.saturating_sub(spared / cores));
    for session in stalled.into_iter().skip(1).rev() {
        if wanted == 0 {
            break;
        }
        let bytes = unread(session);
        wanted = wanted.saturating_sub(bytes);
        if session.conn.stage != Stage::Closing {
            let peer = session.conn.peer.address;
            tracing::warn!(%peer, bytes, "memory is full and the peer does not read: the connection is closed");
            session.conn.close(cx);
        }
    }
}

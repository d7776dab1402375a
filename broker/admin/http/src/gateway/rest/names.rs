//! The names of the producers that REST requests open. A topic allows each name once at a time, through whichever broker
//! the requests come.
//!
//! In a cluster a default name has the broker's id. A name that the request gives is locked at this broker and at the
//! oldest ones, in the order of their ids. The topic's owner would not do: a request outlives a move of its shard.

use crate::cluster::peers::{PeerStream, Peers};
use crate::gateway::OPEN_TIMEOUT;
use crate::gateway::fields::BASE64;
use crate::response::{self, ApiError};
use axum::http::Request;
use base64::Engine as _;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use ring::digest::{Context, SHA256};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use vela_engine::cluster::BrokerId;

/// The header of a peer's stream that locks a name. Its value is the [`key_of`] that name.
pub(crate) const NAME_LOCK: &str = "x-vela-name-lock";
const DEFAULT_NAME: &str = "RestProducer";
/// So many of the oldest brokers lock each given name. With two, a lock survives the loss of either.
const ARBITERS: usize = 2;

pub(crate) struct ProducerNames {
    locks: Arc<Locks>,
    peers: Option<Arc<Peers>>,
}

/// A name that is in use until this is dropped.
pub(super) struct Claim {
    name: String,
    _own: Lock,
    _at_peers: Vec<PeerStream>,
}

/// The keys that are locked at this broker: at most one for each HTTP connection and each stream of a peer.
#[derive(Default)]
struct Locks {
    taken: Mutex<BTreeSet<String>>,
    freed: Notify,
}

struct Lock {
    locks: Arc<Locks>,
    key: String,
}

/// A digest, because names may be too long for a header.
fn key_of(topic: &str, name: &str) -> String {
    let mut digest = Context::new(&SHA256);
    digest.update(&(topic.len() as u64).to_be_bytes());
    digest.update(topic.as_bytes());
    digest.update(name.as_bytes());
    BASE64.encode(digest.finish())
}

fn busy() -> ApiError {
    response::unavailable("Other requests hold this producerName; try again")
}

impl ProducerNames {
    pub(in crate::gateway) fn new(peers: Option<Arc<Peers>>) -> Self {
        Self {
            locks: Arc::default(),
            peers,
        }
    }

    /// Waits until other requests with this name are done; 503 after [`OPEN_TIMEOUT`].
    pub(super) async fn claim(&self, topic: &str, name: &str) -> Result<Claim, ApiError> {
        let (key, deadline) = (key_of(topic, name), Instant::now() + OPEN_TIMEOUT);
        let (mut older, mut younger) = (Vec::new(), Vec::new());
        if let Some(peers) = &self.peers {
            let map = peers.cluster.now();
            let arbiters = map.brokers.iter().take(ARBITERS).map(|each| each.id);
            let others: BTreeSet<_> = arbiters.filter(|id| *id != map.me).collect();
            let locks = others.into_iter().map(|id| (id, &**peers));
            (older, younger) = locks.partition(|(id, _)| *id < map.me);
        }
        let mut at_peers = Vec::new();
        for (id, peers) in older {
            at_peers.extend(lock_at(peers, id, &key, deadline).await?);
        }
        let own = self.locks.lock(&key, deadline).await?;
        for (id, peers) in younger {
            at_peers.extend(lock_at(peers, id, &key, deadline).await?);
        }
        Ok(Claim {
            name: name.to_owned(),
            _own: own,
            _at_peers: at_peers,
        })
    }

    /// The default name, with the lowest number that is free. Names are used again, because deduplication remembers each.
    pub(super) fn claim_default(&self, topic: &str) -> Claim {
        let broker = self.peers.as_ref().map(|peers| peers.cluster.now().me);
        let mut number = 0;
        loop {
            let name = match (broker, number) {
                (None, 0) => DEFAULT_NAME.to_owned(),
                (None, _) => format!("{DEFAULT_NAME}-{number}"),
                (Some(id), _) => format!("{DEFAULT_NAME}-{id}-{number}"),
            };
            if let Some(own) = self.locks.try_lock(&key_of(topic, &name)) {
                return Claim {
                    name,
                    _own: own,
                    _at_peers: Vec::new(),
                };
            }
            number += 1;
        }
    }

    /// Waits for the lock that a peer's stream asks for, and keeps it until the stream ends.
    pub(crate) async fn lock_for_peer(&self, request: Request<Incoming>) -> Result<(), ApiError> {
        let key = request.headers().get(NAME_LOCK);
        let key = key.and_then(|key| key.to_str().ok());
        let key = key.ok_or_else(|| response::invalid("The stream names no lock"))?;
        let lock = self.locks.lock(key, Instant::now() + OPEN_TIMEOUT).await?;
        tokio::spawn(async move {
            let end = match hyper::upgrade::on(request).await {
                Ok(stream) => TokioIo::new(stream).read(&mut [0]).await,
                Err(error) => Err(std::io::Error::other(error)),
            };
            drop(lock);
            tracing::trace!(?end, "a peer has released a producer's name");
        });
        Ok(())
    }
}

/// `None` if the peer is away, or of a version without these locks. The topic still refuses a second producer of a name.
async fn lock_at(
    peers: &Peers,
    peer: BrokerId,
    key: &str,
    deadline: Instant,
) -> Result<Option<PeerStream>, ApiError> {
    match peers.stream(peer, (NAME_LOCK, key), deadline).await {
        Ok(stream) => Ok(Some(stream)),
        Err(_) if Instant::now() >= deadline => Err(busy()),
        Err(error) => {
            tracing::debug!(%error, "a producer's name is not locked at a peer");
            Ok(None)
        }
    }
}

impl Claim {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl Locks {
    fn taken(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn try_lock(self: &Arc<Self>, key: &str) -> Option<Lock> {
        let is_free = self.taken().insert(key.to_owned());
        is_free.then(|| Lock {
            locks: Arc::clone(self),
            key: key.to_owned(),
        })
    }

    async fn lock(self: &Arc<Self>, key: &str, deadline: Instant) -> Result<Lock, ApiError> {
        while Instant::now() < deadline {
            let freed = self.freed.notified();
            match self.try_lock(key) {
                Some(lock) => return Ok(lock),
                None => timeout_at(deadline, freed).await.map_err(|_| busy())?,
            }
        }
        Err(busy())
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.locks.taken().remove(&self.key);
        self.locks.freed.notify_waiters();
    }
}

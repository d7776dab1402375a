//! Locks the producer names that REST requests use. A topic allows only one producer per name at a
//! time, regardless of which broker a request arrives at.
//!
//! In a cluster, a default name includes the broker's id. A name given by the request is locked on
//! this broker and on the oldest brokers, in order of broker id. Locking on the topic's owner would
//! not be enough, because a request can outlive a move of the topic's shard.

use crate::cluster::peers::{PeerBrokerClient, PeerTunnelStream};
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

/// Header of an inter-broker HTTP/2 stream that requests a lock on a producer name. Its value is
/// the name's [`key_of`] digest.
pub(crate) const NAME_LOCK: &str = "x-vela-name-lock";
const DEFAULT_NAME: &str = "RestProducer";
/// Number of brokers, taken from the longest-running, on which each client-supplied producer name
/// is locked. With two, a lock survives the loss of either broker.
const ARBITERS: usize = 2;

pub(crate) struct ProducerNameLockManager {
    locks: Arc<LocalProducerNameLocks>,
    peers: Option<Arc<PeerBrokerClient>>,
}

/// A lock on a producer name, released when this value is dropped.
pub(super) struct ProducerNameLockGuard {
    name: String,
    _own: LocalProducerNameGuard,
    _at_peers: Vec<PeerTunnelStream>,
}

/// The producer names (as digests) that are locked on this broker: at most one per HTTP connection
/// and one per stream from another broker.
#[derive(Default)]
struct LocalProducerNameLocks {
    taken: Mutex<BTreeSet<String>>,
    freed: Notify,
}

struct LocalProducerNameGuard {
    locks: Arc<LocalProducerNameLocks>,
    key: String,
}

/// Returns the lock key for a topic and producer name. The key is a digest, because names may be
/// too long for a header.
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

impl ProducerNameLockManager {
    pub(in crate::gateway) fn new(peers: Option<Arc<PeerBrokerClient>>) -> Self {
        Self {
            locks: Arc::default(),
            peers,
        }
    }

    /// Locks a producer name, waiting for other requests that use it. Fails with 503 after
    /// [`OPEN_TIMEOUT`].
    pub(super) async fn claim(
        &self,
        topic: &str,
        name: &str,
    ) -> Result<ProducerNameLockGuard, ApiError> {
        let (key, deadline) = (key_of(topic, name), Instant::now() + OPEN_TIMEOUT);
        let (mut older, mut younger) = (Vec::new(), Vec::new());
        if let Some(peers) = &self.peers {
            let map = peers.cluster.current_map();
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
        Ok(ProducerNameLockGuard {
            name: name.to_owned(),
            _own: own,
            _at_peers: at_peers,
        })
    }

    /// Locks a default producer name with the lowest free number. Names are reused, because
    /// deduplication keeps state for every name.
    pub(super) fn claim_default(&self, topic: &str) -> ProducerNameLockGuard {
        let broker = self
            .peers
            .as_ref()
            .map(|peers| peers.cluster.current_map().me);
        let mut number = 0;
        loop {
            let name = match (broker, number) {
                (None, 0) => DEFAULT_NAME.to_owned(),
                (None, _) => format!("{DEFAULT_NAME}-{number}"),
                (Some(id), _) => format!("{DEFAULT_NAME}-{id}-{number}"),
            };
            if let Some(own) = self.locks.try_lock(&key_of(topic, &name)) {
                return ProducerNameLockGuard {
                    name,
                    _own: own,
                    _at_peers: Vec::new(),
                };
            }
            number += 1;
        }
    }

    /// Acquires the producer name lock that another broker requests with an HTTP/2 stream, and
    /// holds the lock until the stream closes.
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

/// Locks a producer name on another broker. Returns `None` if that broker is unavailable or too old
/// to support these locks. The topic still rejects a second producer with the same name.
async fn lock_at(
    peers: &PeerBrokerClient,
    peer: BrokerId,
    key: &str,
    deadline: Instant,
) -> Result<Option<PeerTunnelStream>, ApiError> {
    match peers.stream(peer, (NAME_LOCK, key), deadline).await {
        Ok(stream) => Ok(Some(stream)),
        Err(_) if Instant::now() >= deadline => Err(busy()),
        Err(error) => {
            tracing::debug!(%error, "a producer's name is not locked at a peer");
            Ok(None)
        }
    }
}

impl ProducerNameLockGuard {
    pub(super) fn name(&self) -> &str {
        &self.name
    }
}

impl LocalProducerNameLocks {
    fn taken(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn try_lock(self: &Arc<Self>, key: &str) -> Option<LocalProducerNameGuard> {
        let is_free = self.taken().insert(key.to_owned());
        is_free.then(|| LocalProducerNameGuard {
            locks: Arc::clone(self),
            key: key.to_owned(),
        })
    }

    async fn lock(
        self: &Arc<Self>,
        key: &str,
        deadline: Instant,
    ) -> Result<LocalProducerNameGuard, ApiError> {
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

impl Drop for LocalProducerNameGuard {
    fn drop(&mut self) {
        self.locks.taken().remove(&self.key);
        self.locks.freed.notify_waiters();
    }
}

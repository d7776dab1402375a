//! Runs TLS handshakes on dedicated threads, because one signature takes as long as a core (engine
//! thread) needs for hundreds of messages. A core or the HTTP thread gets the socket once the
//! handshake is complete.
//!
//! [`UnauthenticatedConnRegistry`](crate::unauthenticated::UnauthenticatedConnRegistry) limits the
//! number and duration of handshakes.

use super::unauthenticated::{UnauthenticatedConnPermit, source_of};
use crate::tls::{ServerTlsContext, TlsSession};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use vela_limiter::MemoryLimiter;

/// Number of cores (engine threads) per TLS handshake thread.
const CORES_PER_THREAD: u16 = 2;
/// Number of round-robin queues to which client addresses are hashed. A client then waits for only
/// a few handshakes of each address that floods the broker, not for all of them.
const QUEUES: usize = 256;

/// The TLS handshake threads. Dropping this value closes the connections whose handshakes are in
/// progress.
pub struct TlsHandshakeThreads {
    runtime: Runtime,
    /// The handle through which other threads submit handshakes.
    pub handshaker: Arc<TlsHandshaker>,
}

#[derive(Copy, Clone, Hash)]
enum HandshakeProtocol {
    Binary,
    Https,
}

/// A handle for running TLS handshakes on the handshake threads.
pub struct TlsHandshaker {
    runtime: Handle,
    tls: Arc<ServerTlsContext>,
    limiter: Arc<MemoryLimiter>,
    /// The queues to which client addresses are hashed. Each has a permit per handshake thread, so
    /// that clients that share one address can use all threads.
    queues: [Semaphore; QUEUES],
    hasher: RandomState,
}

impl TlsHandshakeThreads {
    /// Starts the handshake threads, which also reload the certificates periodically.
    pub fn start(
        tls: Arc<ServerTlsContext>,
        limiter: Arc<MemoryLimiter>,
        cores: u16,
    ) -> io::Result<Self> {
        let threads = cores.div_ceil(CORES_PER_THREAD).max(1).into();
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("vela-tls")
            // tokio's defaults suit tasks that take microseconds. With them, new connections would
            // wait before even reaching the per-address handshake queues.
            .global_queue_interval(1)
            .event_interval(8)
            .on_thread_start(|| {
                vela_system::lower_thread_priority(vela_system::ThreadNiceness::Unauthenticated)
            })
            .enable_io()
            .enable_time()
            .build()?;
        runtime.spawn(vela_system::stalls::heartbeat());
        runtime.spawn(refresh(Arc::clone(&tls)));
        let handshaker = Arc::new(TlsHandshaker {
            runtime: runtime.handle().clone(),
            tls,
            limiter,
            queues: std::array::from_fn(|_| Semaphore::new(threads)),
            hasher: RandomState::new(),
        });
        Ok(Self {
            runtime,
            handshaker,
        })
    }

    /// Runs a task on the handshake threads.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.runtime.spawn(task);
    }
}

impl TlsHandshaker {
    /// Performs the TLS handshake of a binary protocol connection. Returns `None` if it fails. Must
    /// be run through [`TlsHandshakeThreads::spawn`].
    pub async fn binary(
        &self,
        socket: &Arc<TcpStream>,
        peer: SocketAddr,
        pending: Option<&UnauthenticatedConnPermit>,
    ) -> Option<Box<TlsSession>> {
        let outcome = self
            .handshake(HandshakeProtocol::Binary, socket, peer, pending)
            .await;
        self.tls.note_handshake(peer, outcome.as_ref().err());
        outcome.ok()
    }

    /// Performs the TLS handshake of an HTTPS connection. Returns `None` if it fails. Dropping the
    /// future cancels the handshake the next time its thread polls it. `permit` is held until then,
    /// so that sockets cannot pile up on the handshake threads.
    pub async fn https(
        self: Arc<Self>,
        socket: TcpStream,
        peer: SocketAddr,
        permit: impl Send + 'static,
    ) -> Option<(TcpStream, Box<TlsSession>)> {
        let runtime = self.runtime.clone();
        let handshake = async move {
            let (_permit, socket) = (permit, Arc::new(socket));
            let outcome = self
                .handshake(HandshakeProtocol::Https, &socket, peer, None)
                .await;
            self.tls.note_handshake(peer, outcome.as_ref().err());
            Arc::into_inner(socket).zip(outcome.ok())
        };
        let mut task = JoinSet::new();
        task.spawn_on(handshake, &runtime);
        // The task is cancelled when the broker stops.
        task.join_next().await?.ok()?
    }

    async fn handshake(
        &self,
        protocol: HandshakeProtocol,
        stream: &Arc<TcpStream>,
        peer: SocketAddr,
        pending: Option<&UnauthenticatedConnPermit>,
    ) -> io::Result<Box<TlsSession>> {
        // Include the protocol in the hash, so that HTTPS health probes are not delayed by a flood
        // of binary protocol clients from the same address.
        let hash = self.hasher.hash_one((protocol, source_of(peer.ip())));
        #[allow(
            clippy::indexing_slicing,
            reason = "the index is a remainder of the length"
        )]
        let queue = &self.queues[hash as usize % QUEUES];
        let config = match protocol {
            HandshakeProtocol::Binary => self.tls.binary(),
            HandshakeProtocol::Https => self.tls.web(),
        };
        let socket = register(Arc::clone(stream))?;
        let mut session = Box::new(TlsSession::new(config, Arc::clone(&self.limiter))?);
        loop {
            let interest = match session.wants_write() {
                true => Interest::WRITABLE,
                false => Interest::READABLE,
            };
            // Clear the readiness before the attempt, so that no event during the attempt is
            // missed.
            socket.ready(interest).await?.clear_ready();
            let _turn = queue.acquire().await;
            if pending.is_some_and(UnauthenticatedConnPermit::is_evicted) {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            // Yield while holding the queue's permit, so that further handshakes from this address
            // wait and those from other addresses proceed.
            tokio::task::yield_now().await;
            match session.handshake(&**stream) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                outcome => return outcome.map(|()| session),
            }
        }
    }
}

async fn refresh(tls: Arc<ServerTlsContext>) {
    while let Some(interval) = tls.refresh_interval() {
        tokio::time::sleep(interval).await;
        let tls = Arc::clone(&tls);
        // The task fails only when the broker stops.
        let _ = tokio::task::spawn_blocking(move || tls.refresh()).await;
    }
}

/// Registers a shared socket with the tokio reactor, without using a second file descriptor.
#[allow(unsafe_code)]
fn register(socket: Arc<TcpStream>) -> io::Result<AsyncFd<Arc<TcpStream>>> {
    // SAFETY: the result owns a reference to the stream, so the descriptor stays open and the same
    // while it lives.
    Ok(unsafe { AsyncFd::register(socket) }?)
}

//! Bounds the kernel's buffers of client sockets, which count against the memory limit of a container.
//!
//! Each socket has a small minimum in both directions. Anything more comes from two pools, one for each direction.
//! A receive buffer is reserved in full, because the peer can fill it at any time. A send queue is charged as it is written.

mod kernel;
mod receiving;
mod sending;
#[cfg(test)]
mod tests;

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use slab::Slab;
use vela_limiter::{Account, Kind};

use self::receiving::SocketReceiveBufferSizer;
use self::sending::SocketSendQueue;

/// The minimum receive buffer size is the memory limit divided by this number, clamped to
/// `MINIMUM_LOW..=MINIMUM_HIGH`.
const MINIMUM_PART: u64 = 32 << 10;
const MINIMUM_LOW: u64 = 8 << 10;
const MINIMUM_HIGH: u64 = 128 << 10;
/// The memory budget (pool) for socket buffers in each direction is the memory not used by the
/// broker's state, divided by this number.
const POOL_PART: u64 = 6;
/// The largest TCP window whose window scale has a granularity of 128 bytes. The kernel rounds the
/// remaining window up to that granularity in each ACK, so with a coarser scale, small packets
/// never close the window. They then overflow the buffer, and the sender backs off for up to two
/// minutes.
const FINE_WINDOW: usize = (u16::MAX as usize) << 7;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The total bytes that sockets use beyond their minimum buffer size, in one direction.
#[derive(Debug, Default)]
struct SocketBufferUsage(AtomicUsize);

impl SocketBufferUsage {
    fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Changes one socket's contribution from `before` to `bytes`.
    fn replace(&self, before: usize, bytes: usize) {
        if before != bytes {
            self.0.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }
}

/// The memory budget for the kernel buffers of client sockets on all ports. All sizes are in bytes.
#[derive(Debug)]
pub struct SocketBufferBudget {
    account: Account,
    sockets: Mutex<Slab<Weak<SharedSocketBufferState>>>,
    count: AtomicUsize,
    /// The number of sockets that receive enough data to need a larger buffer.
    busy: AtomicUsize,
    receiving: SocketBufferUsage,
    sending: SocketBufferUsage,
    /// Whether a socket was granted a smaller receive buffer than it needed since the last
    /// [`Self::rebalance`].
    is_short: AtomicBool,
    is_stopping: AtomicBool,
    receive_min: usize,
    receive_max: usize,
    settable_max: usize,
    /// Whether the kernel supports `SO_BUF_LOCK`, which was added in Linux 5.14.
    can_unlock: bool,
    shrinks_windows: bool,
}

impl SocketBufferBudget {
    /// Creates a budget within the memory limit of `account`.
    pub fn new(account: Account) -> Arc<Self> {
        let can_unlock = kernel::can_unlock();
        // An older kernel advertises its default window in every handshake, so the minimum buffer
        // must hold that window.
        let lowest = if can_unlock {
            MINIMUM_LOW
        } else {
            MINIMUM_HIGH
        };
        let receive_min = (account.limit() / MINIMUM_PART).clamp(lowest, MINIMUM_HIGH) as usize;
        Arc::new(Self {
            account,
            sockets: Mutex::default(),
            count: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            receiving: SocketBufferUsage::default(),
            sending: SocketBufferUsage::default(),
            is_short: AtomicBool::new(false),
            receive_min,
            receive_max: kernel::largest_receive_buffer().max(receive_min),
            settable_max: kernel::largest_settable_buffer(),
            is_stopping: AtomicBool::new(false),
            can_unlock,
            shrinks_windows: kernel::shrinks_windows(),
        })
    }

    /// Configures a socket before it listens or connects, because TCP cannot reduce the window or
    /// window scale advertised in the handshake.
    pub fn prepare(&self, socket: BorrowedFd<'_>) {
        if !self.shrinks_windows {
            log_failure(kernel::limit_window(socket, FINE_WINDOW));
        }
        if (self.receive_min as u64) < MINIMUM_HIGH {
            log_failure(self.narrow(socket));
        }
    }

    fn narrow(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        // Limit the MSS, because a peer whose segments are larger than the window sends only when a
        // 200 ms timer expires.
        kernel::limit_segments(socket, self.receive_min / 4)?;
        kernel::set_receive_buffer(socket, self.receive_min)?;
        // Unlock the buffer size, because a handshake with a locked size would disable window
        // scaling.
        kernel::unlock_both(socket)
    }

    /// Registers a connected socket. All its reads and writes must be reported to the returned
    /// value.
    pub fn register(self: &Arc<Self>, stream: Arc<dyn AsFd + Send + Sync>) -> SocketBufferQuota {
        self.count.fetch_add(1, Relaxed);
        let socket = Arc::new_cyclic(|socket| SharedSocketBufferState {
            key: lock(&self.sockets).insert(socket.clone()),
            budget: Arc::clone(self),
            stream,
            receiving: Mutex::new(SocketReceiveBufferSizer::new(Instant::now())),
            sending: Mutex::default(),
        });
        log_failure(lock(&socket.receiving).open(self, socket.fd()));
        SocketBufferQuota {
            socket,
            credit: self.send_min() as u32,
            received: 0,
        }
    }

    /// Marks the broker as stopping. From now on, closing a socket lets the kernel transmit its
    /// unsent bytes instead of resetting the connection.
    pub fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    #[inline]
    fn send_min(&self) -> usize {
        self.receive_min / 2
    }

    /// Returns the memory budget in bytes for the kernel buffers of all client sockets in one
    /// direction (receive or send).
    fn pool(&self) -> usize {
        let account = &self.account;
        let buffers = account.held(Kind::Buffers) + account.held(Kind::Kernel);
        let state = account.needed().saturating_sub(buffers);
        let free = account.tight_mark().saturating_sub(state);
        (free / POOL_PART).max(account.headroom() / 16) as usize
    }

    /// Iterates over all registered sockets. The lock is taken per socket, because cores need the
    /// same lock to accept and close connections.
    fn all(&self) -> impl Iterator<Item = Arc<SharedSocketBufferState>> {
        let slots = lock(&self.sockets).capacity();
        (0..slots).filter_map(|key| lock(&self.sockets).get(key)?.upgrade())
    }

    /// If memory is short, reclaims buffer space from sockets that are idle or exceed their share.
    pub fn rebalance(&self, now: Instant) {
        if self.is_short.swap(false, Relaxed) || self.receiving.get() > self.pool() {
            for socket in self.all() {
                log_failure(lock(&socket.receiving).rebalance(self, socket.fd(), now));
                log_failure(lock(&socket.sending).recount(self, socket.fd()));
            }
        }
    }

    /// Resets the connections with the fullest kernel buffers, until `bytes` are freed or the
    /// remaining buffers fit in the memory budget of one direction. This is the last resort when
    /// the minimum buffers alone exhaust memory. Only the direction that holds more counts, so that
    /// no slow reader is reset for a crowd of senders. Sockets whose large message is being read
    /// go last. Returns the number of reset connections.
    pub fn reset_fullest(&self, bytes: usize) -> usize {
        let measure = |it: Arc<SharedSocketBufferState>| {
            Some((log_failure(kernel::queued_memory(it.fd()))?, it))
        };
        let both = Vec::from_iter(self.all().filter_map(measure));
        let received: usize = both.iter().map(|((received, _), _)| received).sum();
        let written: usize = both.iter().map(|((_, written), _)| written).sum();
        let larger = |(queued, socket): ((usize, usize), _)| match received >= written {
            true => (queued.0, socket),
            false => (queued.1, socket),
        };
        let mut sockets = Vec::from_iter(both.into_iter().map(larger));
        let now = Instant::now();
        sockets.sort_by_cached_key(|(queued, it)| (!lock(&it.receiving).is_flowing(now), *queued));
        let total = received.max(written);
        let (mut excess, mut resets) = (bytes.min(total.saturating_sub(self.pool())), 0);
        while let Some((queued, socket)) = sockets.pop_if(|_| excess > 0) {
            // Unlike a shutdown, this disconnect frees the send and receive queues immediately. The
            // connection's next call on the socket fails.
            log_failure(rustix::net::connect_unspec(socket.fd()).map_err(Into::into));
            excess = excess.saturating_sub(queued);
            resets += 1;
        }
        resets
    }
}

/// Logs and ignores a failed socket option call. The socket keeps its buffers, and its next read or
/// write reveals whether it is broken.
fn log_failure<T>(result: io::Result<T>) -> Option<T> {
    let log = |error: &io::Error| tracing::debug!("cannot manage the buffers of a socket: {error}");
    result.inspect_err(log).ok()
}

/// The per-socket state that the thread serving the connection shares with the thread that
/// rebalances buffer memory among sockets.
struct SharedSocketBufferState {
    budget: Arc<SocketBufferBudget>,
    key: usize,
    stream: Arc<dyn AsFd + Send + Sync>,
    receiving: Mutex<SocketReceiveBufferSizer>,
    sending: Mutex<SocketSendQueue>,
}

impl SharedSocketBufferState {
    fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Returns the number of unsent bytes. One byte is subtracted, because the kernel counts a FIN
    /// as a byte.
    fn unsent(&self) -> usize {
        log_failure(kernel::unsent(self.fd()))
            .unwrap_or(0)
            .saturating_sub(1)
    }
}

impl Drop for SharedSocketBufferState {
    fn drop(&mut self) {
        // Reset the connection, because after a normal close the kernel would keep the unsent bytes
        // for minutes.
        if !self.budget.is_stopping.load(Relaxed) && self.unsent() > 0 {
            let reset = sockopt::set_socket_linger(self.fd(), Some(Duration::ZERO));
            log_failure(reset.map_err(Into::into));
        }
        lock(&self.receiving).release(&self.budget);
        lock(&self.sending).release(&self.budget);
        lock(&self.budget.sockets).remove(self.key);
        self.budget.count.fetch_sub(1, Relaxed);
    }
}

/// One socket's share of the kernel buffer budget. If it is dropped while bytes are unsent, closing
/// the socket resets the connection.
pub struct SocketBufferQuota {
    socket: Arc<SharedSocketBufferState>,
    /// Bytes that may be written to the socket without checking the length of its kernel send
    /// queue.
    credit: u32,
    /// Bytes that were read but not yet reported to the receive buffer's sizing logic.
    received: u32,
}

impl SocketBufferQuota {
    /// Reports a read. The receive buffer grows if it limits the throughput.
    #[inline]
    pub fn received(&mut self, bytes: usize) {
        self.received += bytes as u32;
        if u64::from(self.received) >= MINIMUM_LOW / 4 {
            self.review_receiving();
        }
    }

    fn review_receiving(&mut self) {
        let (socket, bytes) = (&*self.socket, std::mem::take(&mut self.received));
        log_failure(lock(&socket.receiving).note_read(&socket.budget, socket.fd(), bytes));
    }

    /// Returns how many of `wanted` bytes may be written now. The result is at least 1, unless
    /// `wanted` is 0.
    ///
    /// # Errors
    /// Returns `WouldBlock` if nothing may be written. The socket then polls as writable once its
    /// send queue has shrunk.
    #[inline]
    pub fn send_room(&mut self, wanted: usize) -> io::Result<usize> {
        let mut credit = self.credit as usize;
        if wanted > credit {
            let socket = &*self.socket;
            credit = lock(&socket.sending).admit(&socket.budget, socket.fd(), wanted, credit)?;
            self.credit = u32::try_from(credit).unwrap_or(u32::MAX);
        }
        Ok(wanted.min(credit))
    }

    /// Reports the number of bytes that the kernel accepted. Must be called after each write
    /// attempt.
    #[inline]
    pub fn sent(&mut self, bytes: usize) {
        // Cap the bytes that may be written unchecked at the minimum send buffer size, because any
        // excess would remain usable after the shared send memory budget has stopped counting it.
        self.credit = self
            .credit
            .saturating_sub(bytes as u32)
            .min(self.socket.budget.send_min() as u32);
    }

    /// Calls `write` with as much of `slices` as the memory budget for kernel send queues allows,
    /// and records the result.
    ///
    /// # Errors
    /// Returns the errors of `write` and of [`Self::send_room`].
    pub fn send(
        &mut self,
        slices: &[io::IoSlice<'_>],
        write: impl FnOnce(&[io::IoSlice<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let wanted = slices.iter().map(|slice| slice.len()).sum();
        let written = match self.send_room(wanted)? {
            room if room < wanted => write(&first_bytes(slices, room)),
            _ => write(slices),
        };
        self.sent(*written.as_ref().unwrap_or(&0));
        written
    }

    /// Returns the number of unsent bytes, which closing the socket would discard.
    pub fn unsent(&self) -> usize {
        self.socket.unsent()
    }

    /// Shuts down the write side, so that the peer sees the end of the stream after all written
    /// data.
    ///
    /// # Errors
    /// Returns the socket's error.
    pub fn shut_down(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(
            self.socket.fd(),
            rustix::net::Shutdown::Write,
        )?)
    }

    /// Keeps the socket open and charged to the budget until all data is transmitted, or the peer
    /// has read nothing for `patience`.
    pub fn linger(&self, patience: Duration) -> impl Future<Output = ()> + use<> {
        log_failure(self.shut_down());
        let socket = Arc::clone(&self.socket);
        async move {
            let (mut least, mut since) = (usize::MAX, Instant::now());
            while let unsent @ 1.. = socket.unsent()
                && (unsent < least || since.elapsed() < patience)
            {
                if unsent < least {
                    (least, since) = (unsent, Instant::now());
                }
                tokio::time::sleep(patience.min(Duration::from_secs(1))).await;
            }
        }
    }
}

/// Returns `slices` truncated to a total of `bytes` bytes.
pub fn first_bytes<'a>(slices: &'a [io::IoSlice<'a>], mut bytes: usize) -> Vec<io::IoSlice<'a>> {
    let cut = |slice: &'a io::IoSlice<'a>| {
        let part = slice.get(..bytes.min(slice.len())).filter(|_| bytes > 0)?;
        bytes -= part.len();
        Some(io::IoSlice::new(part))
    };
    slices.iter().map_while(cut).collect()
}

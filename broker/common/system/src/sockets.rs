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

use self::receiving::ReceiveBuffer;
use self::sending::SendQueue;

/// The smallest receive buffer is one part in so many of the memory limit, within the next two bounds.
const MINIMUM_PART: u64 = 32 << 10;
const MINIMUM_LOW: u64 = 8 << 10;
const MINIMUM_HIGH: u64 = 128 << 10;
/// Each pool is one part in so many of the memory that the broker's state leaves free.
const POOL_PART: u64 = 6;
/// The largest window whose scale is 128 bytes. The kernel rounds the rest of a window up to its scale in each acknowledgment, so with a
/// coarser scale small packets never close the window. They overflow the buffer, and their sender backs off for up to two minutes.
const FINE_WINDOW: usize = (u16::MAX as usize) << 7;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The bytes that sockets have beyond their minimum, in one direction.
#[derive(Debug, Default)]
struct Charged(AtomicUsize);

impl Charged {
    fn get(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Changes one socket's charge.
    fn replace(&self, before: usize, bytes: usize) {
        if before != bytes {
            self.0.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
    }
}

/// The memory for the sockets of all ports. Sizes are bytes.
#[derive(Debug)]
pub struct SocketBudget {
    account: Account,
    sockets: Mutex<Slab<Weak<Socket>>>,
    count: AtomicUsize,
    /// The sockets that receive enough to want a larger buffer.
    busy: AtomicUsize,
    receiving: Charged,
    sending: Charged,
    /// A socket got less than it wanted since the last [`Self::rebalance`].
    is_short: AtomicBool,
    is_stopping: AtomicBool,
    receive_min: usize,
    receive_max: usize,
    settable_max: usize,
    /// Whether the kernel has `SO_BUF_LOCK`, as since Linux 5.14.
    can_unlock: bool,
    shrinks_windows: bool,
}

impl SocketBudget {
    /// A budget within the limit of `account`.
    pub fn new(account: Account) -> Arc<Self> {
        let can_unlock = kernel::can_unlock();
        // An older kernel offers its default window in each handshake, and the buffer has to hold that.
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
            receiving: Charged::default(),
            sending: Charged::default(),
            is_short: AtomicBool::new(false),
            receive_min,
            receive_max: kernel::largest_receive_buffer().max(receive_min),
            settable_max: kernel::largest_settable_buffer(),
            is_stopping: AtomicBool::new(false),
            can_unlock,
            shrinks_windows: kernel::shrinks_windows(),
        })
    }

    /// Prepares a socket that is about to listen or connect. TCP cannot take back the window or the window scale of its handshake.
    pub fn prepare(&self, socket: BorrowedFd<'_>) {
        if !self.shrinks_windows {
            log_failure(kernel::limit_window(socket, FINE_WINDOW));
        }
        if (self.receive_min as u64) < MINIMUM_HIGH {
            log_failure(self.narrow(socket));
        }
    }

    fn narrow(&self, socket: BorrowedFd<'_>) -> io::Result<()> {
        // A peer whose segments are larger than the window sends only when a timer of 200 ms expires.
        kernel::limit_segments(socket, self.receive_min / 4)?;
        kernel::set_receive_buffer(socket, self.receive_min)?;
        // A handshake with a locked size would rule out window scaling.
        kernel::unlock_both(socket)
    }

    /// Adds a connected socket. All its reads and writes must be reported to the returned value.
    pub fn register(self: &Arc<Self>, stream: Arc<dyn AsFd + Send + Sync>) -> SocketShare {
        self.count.fetch_add(1, Relaxed);
        let socket = Arc::new_cyclic(|socket| Socket {
            key: lock(&self.sockets).insert(socket.clone()),
            budget: Arc::clone(self),
            stream,
            receiving: Mutex::new(ReceiveBuffer::new(Instant::now())),
            sending: Mutex::default(),
        });
        log_failure(lock(&socket.receiving).open(self, socket.fd()));
        SocketShare {
            socket,
            credit: self.send_min() as u32,
            received: 0,
        }
    }

    /// From now on, the kernel still transmits the rest of a closed socket.
    pub fn stop(&self) {
        self.is_stopping.store(true, Relaxed);
    }

    #[inline]
    fn send_min(&self) -> usize {
        self.receive_min / 2
    }

    /// The size of each pool.
    fn pool(&self) -> usize {
        let account = &self.account;
        let buffers = account.held(Kind::Buffers) + account.held(Kind::Kernel);
        let state = account.needed().saturating_sub(buffers);
        let free = account.tight_mark().saturating_sub(state);
        (free / POOL_PART).max(account.headroom() / 16) as usize
    }

    /// The lock is held for one socket at a time, because cores take it to accept and to close.
    fn all(&self) -> impl Iterator<Item = Arc<Socket>> {
        let slots = lock(&self.sockets).capacity();
        (0..slots).filter_map(|key| lock(&self.sockets).get(key)?.upgrade())
    }

    /// Takes memory back from sockets that are idle or have more than their share, if it is needed.
    pub fn rebalance(&self, now: Instant) {
        if self.is_short.swap(false, Relaxed) || self.receiving.get() > self.pool() {
            for socket in self.all() {
                log_failure(lock(&socket.receiving).rebalance(self, socket.fd(), now));
                log_failure(lock(&socket.sending).recount(self, socket.fd()));
            }
        }
    }

    /// The last resort if the minimums alone fill the memory: resets the connections with the fullest buffers, until
    /// `bytes` are freed or the rest fits a pool. Returns their number.
    pub fn reset_fullest(&self, bytes: usize) -> usize {
        let measure = |it: Arc<Socket>| Some((log_failure(kernel::queued_memory(it.fd()))?, it));
        let mut sockets = Vec::from_iter(self.all().filter_map(measure));
        sockets.sort_unstable_by_key(|(queued, _)| *queued);
        let total: usize = sockets.iter().map(|(queued, _)| queued).sum();
        let (mut excess, mut resets) = (bytes.min(total.saturating_sub(self.pool())), 0);
        while let Some((queued, socket)) = sockets.pop_if(|_| excess > 0) {
            // Unlike a shutdown, this frees both queues at once. The owner's next call fails.
            log_failure(rustix::net::connect_unspec(socket.fd()).map_err(Into::into));
            excess = excess.saturating_sub(queued);
            resets += 1;
        }
        resets
    }
}

/// A socket whose options fail keeps its buffers. Its next read or write reports whether it is broken.
fn log_failure<T>(result: io::Result<T>) -> Option<T> {
    let log = |error: &io::Error| tracing::debug!("cannot manage the buffers of a socket: {error}");
    result.inspect_err(log).ok()
}

/// The part of a socket that its owner shares with the thread that rebalances.
struct Socket {
    budget: Arc<SocketBudget>,
    key: usize,
    stream: Arc<dyn AsFd + Send + Sync>,
    receiving: Mutex<ReceiveBuffer>,
    sending: Mutex<SendQueue>,
}

impl Socket {
    fn fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// The kernel counts a FIN as a byte.
    fn unsent(&self) -> usize {
        log_failure(kernel::unsent(self.fd()))
            .unwrap_or(0)
            .saturating_sub(1)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After an orderly close, the kernel would keep unsent bytes for minutes.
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

/// One socket's part of the budget. If it is dropped with unsent bytes, the close resets the connection.
pub struct SocketShare {
    socket: Arc<Socket>,
    /// Bytes that may be written without a look at the send queue.
    credit: u32,
    /// Bytes that were read and not yet reported to the receive buffer.
    received: u32,
}

impl SocketShare {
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

    /// How many of `wanted` bytes may be written now: at least one, unless none is wanted.
    ///
    /// # Errors
    /// `WouldBlock` if none. The socket then polls as writable when its queue has become shorter.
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

    /// Reports the bytes that the kernel has taken, after each attempt to write.
    #[inline]
    pub fn sent(&mut self, bytes: usize) {
        // Credit beyond the minimum would outlive its charge.
        self.credit = self
            .credit
            .saturating_sub(bytes as u32)
            .min(self.socket.budget.send_min() as u32);
    }

    /// Calls `write` with as much of `slices` as there is room for, and reports its result.
    ///
    /// # Errors
    /// Those of `write` and of [`Self::send_room`].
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

    /// The bytes that a close would discard.
    pub fn unsent(&self) -> usize {
        self.socket.unsent()
    }

    /// Ends the output after all that was written.
    ///
    /// # Errors
    /// Those of the socket.
    pub fn shut_down(&self) -> io::Result<()> {
        Ok(rustix::net::shutdown(
            self.socket.fd(),
            rustix::net::Shutdown::Write,
        )?)
    }

    /// Keeps the socket open and charged until all is transmitted, or the peer has read nothing for `patience`.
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

/// The first `bytes` of `slices`.
pub fn first_bytes<'a>(slices: &'a [io::IoSlice<'a>], mut bytes: usize) -> Vec<io::IoSlice<'a>> {
    let cut = |slice: &'a io::IoSlice<'a>| {
        let part = slice.get(..bytes.min(slice.len())).filter(|_| bytes > 0)?;
        bytes -= part.len();
        Some(io::IoSlice::new(part))
    };
    slices.iter().map_while(cut).collect()
}

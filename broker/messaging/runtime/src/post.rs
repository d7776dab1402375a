//! Communication between cores, through one mailbox per core.
//!
//! A mailbox has a bounded queue of message batches, a bounded queue of accepted sockets, and one
//! flag ([`Pending`]) with one waker. Both queues and the core's storage threads share the flag. An
//! awake core checks the flag before it sleeps, and the waker wakes a sleeping core.
//!
//! If the queue is full, a batch stays with its sender and is merged with later messages, which
//! preserves their order. The sender reads none of its sockets until the batch is sent, and is
//! woken when the queue has capacity. If the socket queue is full, the acceptor keeps the socket
//! and retries.

use super::connection_limits::ConnectionLimitPermit;
use super::contract::CoreId;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use vela_base::invariant::{broken, invariant};
use vela_limiter::Pending;
use vela_security::tls::TlsSession;
use vela_security::unauthenticated;

/// Capacity of a mailbox's queue of message batches.
const BATCHES: usize = 256;
/// Capacity of a mailbox's queue of accepted sockets.
const SOCKETS: usize = 1024;

/// An accepted socket on its way to a core.
#[derive(Debug)]
pub(super) struct AcceptedSocket {
    pub(super) socket: Arc<TcpStream>,
    pub(super) peer: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) ticket: ConnectionLimitPermit,
    /// The socket's slot among the unauthenticated connections. Set only if TLS or authentication
    /// is enabled.
    pub(super) pending: Option<unauthenticated::UnauthenticatedConnPermit>,
    /// The TLS session, which is set once the handshake has completed.
    pub(super) tls: Option<Box<TlsSession>>,
    /// Whether the peer is another thread of this broker.
    pub(super) is_internal: bool,
}

/// The queues and status of one core that other threads can access. Every loop iteration writes
/// here, so mailboxes are aligned to avoid false sharing.
#[derive(Debug)]
#[repr(align(128))]
struct CpuCoreMailbox<M> {
    mail: Sender<(CoreId, Vec<M>)>,
    sockets: Sender<AcceptedSocket>,
    mail_in: Receiver<(CoreId, Vec<M>)>,
    sockets_in: Receiver<AcceptedSocket>,
    pending: Pending,
    waker: OnceLock<Waker>,
    /// Whether another core found the message queue full, and must be woken when the queue has
    /// capacity.
    starved: AtomicBool,
    /// The number of sockets assigned to this core that are not closed yet.
    connections: AtomicU64,
    /// The number of event loop iterations (turns) that the core has run.
    turns: AtomicU64,
    /// The total duration of the core's loop iterations, in microseconds.
    worked_us: AtomicU64,
    /// Whether the core is sleeping until an event or deadline.
    asleep: AtomicBool,
    /// The kernel thread id of the core, or 0 before the core starts.
    thread: AtomicI32,
    /// The number of stalls that the watchdog has detected.
    stalls: AtomicU64,
    /// Whether the core is currently stalled.
    stalled: AtomicBool,
    /// Whether the core has finished its work during shutdown.
    quiet: AtomicBool,
}

/// The mailboxes of all cores, shared by the cores, the acceptor and the storage threads.
#[derive(Debug)]
pub(super) struct CpuCoreMailboxes<M> {
    mailboxes: Vec<CpuCoreMailbox<M>>,
    stopping: AtomicBool,
}

impl<M: Send + 'static> CpuCoreMailboxes<M> {
    pub(super) fn new(cores: u16) -> Self {
        let mailboxes = (0..cores)
            .map(|_| {
                let (mail, mail_in) = bounded(BATCHES);
                let (sockets, sockets_in) = bounded(SOCKETS);
                CpuCoreMailbox {
                    mail,
                    sockets,
                    mail_in,
                    sockets_in,
                    pending: Pending::new(),
                    waker: OnceLock::new(),
                    starved: AtomicBool::new(false),
                    connections: AtomicU64::new(0),
                    turns: AtomicU64::new(0),
                    worked_us: AtomicU64::new(0),
                    asleep: AtomicBool::new(true),
                    thread: AtomicI32::new(0),
                    stalls: AtomicU64::new(0),
                    stalled: AtomicBool::new(false),
                    quiet: AtomicBool::new(false),
                }
            })
            .collect();
        Self {
            mailboxes,
            stopping: AtomicBool::new(false),
        }
    }

    pub(super) fn cores(&self) -> u16 {
        u16::try_from(self.mailboxes.len()).unwrap_or(u16::MAX)
    }

    /// The mailbox of a core.
    fn mailbox(&self, core: CoreId) -> Option<&CpuCoreMailbox<M>> {
        let mailbox = self.mailboxes.get(usize::from(core));
        if mailbox.is_none() {
            broken!("core {core} does not exist");
        }
        mailbox
    }

    /// Signals pending work for `core`, and wakes the core unless it is awake or was already
    /// signaled.
    pub(super) fn wake(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core)
            && mailbox.pending.raise()
            // A core without a waker has not started yet, and checks its mailbox in its first loop
            // iteration.
            && let Some(waker) = mailbox.waker.get()
        {
            waker.wake_by_ref();
        }
    }

    /// Returns one wake callback per core.
    pub(super) fn wakers(self: &Arc<Self>) -> Vec<vela_log::wal::WalWaker> {
        let waker = |core| {
            let post = Arc::clone(self);
            Arc::new(move || post.wake(core)) as _
        };
        (0..self.cores()).map(waker).collect()
    }

    /// Returns the kernel thread id of `core`, or 0 before the core starts.
    pub(super) fn thread(&self, core: CoreId) -> i32 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.thread.load(Ordering::Relaxed))
    }

    /// Sets the waker of `core`. Called once by that core, before its first loop iteration.
    pub(super) fn set_waker(&self, core: CoreId, waker: &Waker) {
        if let Some(mailbox) = self.mailbox(core) {
            mailbox.waker.get_or_init(|| waker.clone());
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            mailbox.thread.store(thread, Ordering::Relaxed);
        }
    }

    /// Sends a batch of messages to core `to`.
    ///
    /// # Errors
    /// Returns the batch if the mailbox is full. The caller should keep it and retry in the next
    /// loop iteration.
    pub(super) fn send(&self, from: CoreId, to: CoreId, batch: Vec<M>) -> Result<(), Vec<M>> {
        let Some(mailbox) = self.mailbox(to) else {
            // The target core does not exist. Drop the batch, because returning it would block all
            // messages from `from`.
            return Ok(());
        };
        match mailbox.mail.try_send((from, batch)) {
            Ok(()) => {
                self.wake(to);
                Ok(())
            }
            Err(TrySendError::Full((_, batch)) | TrySendError::Disconnected((_, batch))) => {
                mailbox.starved.store(true, Ordering::Release);
                Err(batch)
            }
        }
    }

    /// Sends an accepted socket to core `to`. Returns the socket if that core's queue is full.
    #[allow(clippy::result_large_err, reason = "once per connection")]
    pub(super) fn send_socket(
        &self,
        to: CoreId,
        accepted: AcceptedSocket,
    ) -> Result<(), AcceptedSocket> {
        let Some(mailbox) = self.mailbox(to) else {
            return Err(accepted);
        };
        mailbox.connections.fetch_add(1, Ordering::Relaxed);
        match mailbox.sockets.try_send(accepted) {
            Ok(()) => {
                self.wake(to);
                Ok(())
            }
            Err(TrySendError::Full(accepted) | TrySendError::Disconnected(accepted)) => {
                mailbox.connections.fetch_sub(1, Ordering::Relaxed);
                Err(accepted)
            }
        }
    }

    /// Returns the core with the fewest connections.
    pub(super) fn least_loaded(&self) -> CoreId {
        (0..self.cores())
            .min_by_key(|core| self.connections(*core))
            .unwrap_or(0)
    }

    pub(super) fn connections(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.connections.load(Ordering::Relaxed))
    }

    pub(super) fn connection_closed(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core) {
            let before = mailbox.connections.fetch_sub(1, Ordering::Relaxed);
            invariant!(before > 0, "core {core} ends a connection more than it had");
        }
    }

    pub(super) fn connection_moved(&self, from: CoreId, to: CoreId) {
        if let Some(mailbox) = self.mailbox(to) {
            mailbox.connections.fetch_add(1, Ordering::Relaxed);
        }
        self.connection_closed(from);
    }

    /// Adds `us` microseconds to the working time of `core`. Called by that core at the end of each
    /// loop iteration.
    pub(super) fn worked(&self, core: CoreId, us: u64) {
        if let Some(mailbox) = self.mailbox(core) {
            // Only this core writes its working time, so no atomic add is needed.
            let worked_us = mailbox.worked_us.load(Ordering::Relaxed) + us;
            mailbox.worked_us.store(worked_us, Ordering::Relaxed);
        }
    }

    /// Returns the total working time of `core` since startup, in microseconds.
    pub(super) fn worked_us(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.worked_us.load(Ordering::Relaxed))
    }

    /// Marks `core` as awake. Called by that core at the start of each loop iteration, before it
    /// takes any input.
    pub(super) fn begin(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core) {
            // Only this core writes its iteration count, so no atomic add is needed.
            let turns = mailbox.turns.load(Ordering::Relaxed) + 1;
            mailbox.turns.store(turns, Ordering::Relaxed);
            mailbox.asleep.store(false, Ordering::Relaxed);
            mailbox.pending.begin_awake();
        }
    }

    /// Marks `core` as sleeping. Returns false if work has already been signaled, in which case the
    /// core must not sleep.
    pub(super) fn try_sleep(&self, core: CoreId) -> bool {
        let Some(mailbox) = self.mailbox(core) else {
            return false;
        };
        let rests = mailbox.pending.rest();
        mailbox.asleep.store(rests, Ordering::Relaxed);
        rests
    }

    /// Returns whether `core` is sleeping with no pending signal that should have woken it.
    pub(super) fn is_resting(&self, core: CoreId) -> bool {
        self.mailbox(core).is_some_and(|mailbox| {
            mailbox.asleep.load(Ordering::Relaxed) && !mailbox.pending.is_raised()
        })
    }

    /// Returns the number of message batches queued for `core`.
    pub(super) fn depth(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.mail_in.len() as u64)
    }

    /// Takes the next message batch for `core`, together with the sending core.
    pub(super) fn take(&self, core: CoreId) -> Option<(CoreId, Vec<M>)> {
        self.mailbox(core)?.mail_in.try_recv().ok()
    }

    /// Takes the next accepted socket for `core`.
    pub(super) fn take_socket(&self, core: CoreId) -> Option<AcceptedSocket> {
        self.mailbox(core)?.sockets_in.try_recv().ok()
    }

    /// Wakes the senders that found the mailbox of `core` full. Called by that core after it has
    /// taken messages.
    pub(super) fn wake_blocked_senders(&self, core: CoreId) {
        let Some(mailbox) = self.mailbox(core) else {
            return;
        };
        if mailbox.starved.swap(false, Ordering::AcqRel) {
            (0..self.cores())
                .filter(|other| *other != core)
                .for_each(|other| self.wake(other));
        }
    }

    /// Returns whether any message batch or socket is queued for `core`.
    pub(super) fn has_mail(&self, core: CoreId) -> bool {
        self.mailbox(core)
            .is_some_and(|mailbox| !mailbox.mail_in.is_empty() || !mailbox.sockets_in.is_empty())
    }

    pub(super) fn turns(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.turns.load(Ordering::Relaxed))
    }

    pub(super) fn stalls(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.stalls.load(Ordering::Relaxed))
    }

    pub(super) fn count_stall(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core) {
            mailbox.stalls.fetch_add(1, Ordering::Relaxed);
            mailbox.stalled.store(true, Ordering::Relaxed);
        }
    }

    /// Records that a stalled core has resumed.
    pub(super) fn resumed(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core) {
            mailbox.stalled.store(false, Ordering::Relaxed);
        }
    }

    /// Whether the watchdog considers `core` stalled.
    pub(super) fn is_stalled(&self, core: CoreId) -> bool {
        self.mailbox(core)
            .is_some_and(|mailbox| mailbox.stalled.load(Ordering::Relaxed))
    }

    /// Begins the shutdown, which every core notices in its next loop iteration.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        (0..self.cores()).for_each(|core| self.wake(core));
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Records whether `core` has finished its work, and wakes the other cores when it has.
    pub(super) fn set_quiet(&self, core: CoreId, quiet: bool) {
        if let Some(mailbox) = self.mailbox(core)
            && mailbox.quiet.swap(quiet, Ordering::AcqRel) != quiet
            && quiet
        {
            (0..self.cores())
                .filter(|other| *other != core)
                .for_each(|other| self.wake(other));
        }
    }

    /// Returns whether all cores have finished their work and all mailboxes are empty.
    pub(super) fn all_quiet(&self) -> bool {
        self.mailboxes.iter().all(|mailbox| {
            mailbox.quiet.load(Ordering::Acquire)
                && mailbox.mail_in.is_empty()
                && mailbox.sockets_in.is_empty()
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    fn woken(post: &CpuCoreMailboxes<u32>, core: CoreId) -> Arc<Counter> {
        let counter = Arc::new(Counter::default());
        post.set_waker(core, &Waker::from(Arc::clone(&counter)));
        counter
    }

    #[test]
    fn one_wake_for_many_batches_and_none_while_the_core_is_awake() {
        let post = CpuCoreMailboxes::new(2);
        let counter = woken(&post, 1);
        for n in 0..4 {
            post.send(0, 1, vec![n]).unwrap();
        }
        assert_eq!(counter.0.load(Ordering::SeqCst), 1);
        post.begin(1);
        post.send(0, 1, vec![4]).unwrap();
        assert_eq!(counter.0.load(Ordering::SeqCst), 1);
        assert!(!post.try_sleep(1), "there is something");
        post.begin(1);
        assert!(post.try_sleep(1));
        post.send(0, 1, vec![5]).unwrap();
        assert_eq!(counter.0.load(Ordering::SeqCst), 2);
        let taken: Vec<u32> = std::iter::from_fn(|| post.take(1))
            .flat_map(|(_, batch)| batch)
            .collect();
        assert_eq!(taken, [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_full_mailbox_gives_the_batch_back_and_tells_when_there_is_room() {
        let post = CpuCoreMailboxes::new(2);
        let sender = woken(&post, 0);
        let mut sent = 0;
        let refused = loop {
            match post.send(0, 1, vec![sent]) {
                Ok(()) => sent += 1,
                Err(batch) => break batch,
            }
        };
        assert_eq!(
            (usize::try_from(sent).unwrap(), refused),
            (BATCHES, vec![sent])
        );
        post.begin(1);
        assert_eq!(sender.0.load(Ordering::SeqCst), 0);
        post.take(1).unwrap();
        post.wake_blocked_senders(1);
        assert_eq!(sender.0.load(Ordering::SeqCst), 1);
        post.send(0, 1, vec![sent]).unwrap();
    }

    #[test]
    #[should_panic(expected = "core 1 ends a connection more than it had")]
    fn a_connection_ends_twice() {
        CpuCoreMailboxes::<u32>::new(2).connection_closed(1);
    }

    #[test]
    fn quiet_is_all_cores_and_all_mailboxes() {
        let post = CpuCoreMailboxes::new(2);
        post.set_quiet(0, true);
        assert!(!post.all_quiet());
        post.set_quiet(1, true);
        assert!(post.all_quiet());
        post.send(0, 1, vec![1]).unwrap();
        assert!(!post.all_quiet());
    }
}

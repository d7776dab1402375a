//! How cores reach each other: one mailbox per core.
//!
//! A mailbox is a bounded queue of message batches, a bounded queue of accepted sockets, and one flag ([`Pending`])
//! with one waker for both and for the core's storage threads. A core that is awake checks the flag before it sleeps;
//! the waker serves one that sleeps.
//!
//! A batch that finds the queue full stays with its sender, merged with later mail, so order is kept. The sender reads
//! none of its sockets until the batch is sent, and is woken when there is room. A socket that finds its queue full
//! waits with the acceptor.

use super::connection_limits::Ticket;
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

/// Batches a mailbox holds.
const BATCHES: usize = 256;
/// Accepted sockets a mailbox holds.
const SOCKETS: usize = 1024;

/// A socket that was accepted for a core.
#[derive(Debug)]
pub(super) struct Accepted {
    pub(super) socket: Arc<TcpStream>,
    pub(super) peer: SocketAddr,
    pub(super) local: SocketAddr,
    pub(super) ticket: Ticket,
    /// The socket's slot among the unauthenticated connections, where there is TLS or authentication.
    pub(super) pending: Option<unauthenticated::Pending>,
    /// Set by a completed handshake.
    pub(super) tls: Option<Box<TlsSession>>,
}

/// The state of one core that other threads see. Each turn writes here, so no two mailboxes share a cache line.
#[derive(Debug)]
#[repr(align(128))]
struct Mailbox<M> {
    mail: Sender<(CoreId, Vec<M>)>,
    sockets: Sender<Accepted>,
    mail_in: Receiver<(CoreId, Vec<M>)>,
    sockets_in: Receiver<Accepted>,
    pending: Pending,
    waker: OnceLock<Waker>,
    /// A sender found the queue full, and must be woken when there is room.
    starved: AtomicBool,
    /// Sockets given to this core and not closed yet.
    connections: AtomicU64,
    /// Turns of the core's loop.
    turns: AtomicU64,
    /// The time that its turns have taken, in microseconds.
    worked_us: AtomicU64,
    /// The core sleeps until something happens or is due.
    asleep: AtomicBool,
    /// The core's thread, as the kernel numbers it; 0 before it runs.
    thread: AtomicI32,
    /// Stalls that the watchdog has found.
    stalls: AtomicU64,
    /// The core is stalled now.
    stalled: AtomicBool,
    /// The core has nothing left to do (at shutdown).
    quiet: AtomicBool,
}

/// All mailboxes. Shared by the cores, the acceptor and the storage threads.
#[derive(Debug)]
pub(super) struct Post<M> {
    mailboxes: Vec<Mailbox<M>>,
    stopping: AtomicBool,
}

impl<M: Send + 'static> Post<M> {
    pub(super) fn new(cores: u16) -> Self {
        let mailboxes = (0..cores)
            .map(|_| {
                let (mail, mail_in) = bounded(BATCHES);
                let (sockets, sockets_in) = bounded(SOCKETS);
                Mailbox {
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
    fn mailbox(&self, core: CoreId) -> Option<&Mailbox<M>> {
        let mailbox = self.mailboxes.get(usize::from(core));
        if mailbox.is_none() {
            broken!("core {core} does not exist");
        }
        mailbox
    }

    /// Signals work for `core`, and wakes it unless it is awake or was already signalled.
    pub(super) fn wake(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core)
            && mailbox.pending.raise()
            // Without a waker the core has not started, and its first turn checks the mailbox.
            && let Some(waker) = mailbox.waker.get()
        {
            waker.wake_by_ref();
        }
    }

    /// A function for each core that wakes it.
    pub(super) fn wakers(self: &Arc<Self>) -> Vec<vela_log::wal::Wake> {
        let waker = |core| {
            let post = Arc::clone(self);
            Arc::new(move || post.wake(core)) as _
        };
        (0..self.cores()).map(waker).collect()
    }

    /// The kernel's number of the thread of `core`; 0 before it runs.
    pub(super) fn thread(&self, core: CoreId) -> i32 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.thread.load(Ordering::Relaxed))
    }

    /// Sets the waker of `core`. Called once, by the core, before its first turn.
    pub(super) fn set_waker(&self, core: CoreId, waker: &Waker) {
        if let Some(mailbox) = self.mailbox(core) {
            mailbox.waker.get_or_init(|| waker.clone());
            let thread = rustix::thread::gettid().as_raw_nonzero().get();
            mailbox.thread.store(thread, Ordering::Relaxed);
        }
    }

    /// Gives `batch` to `to`, or gives it back if there is no room.
    ///
    /// # Errors
    /// The batch, when the mailbox is full: keep it, and try again at the next turn.
    pub(super) fn send(&self, from: CoreId, to: CoreId, batch: Vec<M>) -> Result<(), Vec<M>> {
        let Some(mailbox) = self.mailbox(to) else {
            // The batch is dropped: if it were returned, it would block all mail of `from`.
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

    /// Gives a socket to `to`, or gives it back if too many wait there.
    #[allow(clippy::result_large_err, reason = "once per connection")]
    pub(super) fn send_socket(&self, to: CoreId, accepted: Accepted) -> Result<(), Accepted> {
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

    /// The core with the fewest connections.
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

    /// Called by `core` at the end of a turn that took `us` microseconds.
    pub(super) fn worked(&self, core: CoreId, us: u64) {
        if let Some(mailbox) = self.mailbox(core) {
            // Written by this core alone.
            let worked_us = mailbox.worked_us.load(Ordering::Relaxed) + us;
            mailbox.worked_us.store(worked_us, Ordering::Relaxed);
        }
    }

    /// The time that the turns of `core` have taken since the start, in microseconds.
    pub(super) fn worked_us(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.worked_us.load(Ordering::Relaxed))
    }

    /// Called by `core` at the start of each turn, before it takes anything.
    pub(super) fn begin(&self, core: CoreId) {
        if let Some(mailbox) = self.mailbox(core) {
            // Written by this core alone.
            let turns = mailbox.turns.load(Ordering::Relaxed) + 1;
            mailbox.turns.store(turns, Ordering::Relaxed);
            mailbox.asleep.store(false, Ordering::Relaxed);
            mailbox.pending.begin_awake();
        }
    }

    /// Called by `core` before it sleeps. False if work has been signalled already.
    pub(super) fn rest(&self, core: CoreId) -> bool {
        let Some(mailbox) = self.mailbox(core) else {
            return false;
        };
        let rests = mailbox.pending.rest();
        mailbox.asleep.store(rests, Ordering::Relaxed);
        rests
    }

    /// Whether `core` sleeps and has nothing that should have woken it.
    pub(super) fn is_resting(&self, core: CoreId) -> bool {
        self.mailbox(core).is_some_and(|mailbox| {
            mailbox.asleep.load(Ordering::Relaxed) && !mailbox.pending.is_raised()
        })
    }

    /// Batches that wait for `core`.
    pub(super) fn depth(&self, core: CoreId) -> u64 {
        self.mailbox(core)
            .map_or(0, |mailbox| mailbox.mail_in.len() as u64)
    }

    /// The next batch for `core`.
    pub(super) fn take(&self, core: CoreId) -> Option<(CoreId, Vec<M>)> {
        self.mailbox(core)?.mail_in.try_recv().ok()
    }

    /// The next socket for `core`.
    pub(super) fn take_socket(&self, core: CoreId) -> Option<Accepted> {
        self.mailbox(core)?.sockets_in.try_recv().ok()
    }

    /// Called by `core` after it has taken mail: wakes the senders that found its mailbox full.
    pub(super) fn taken(&self, core: CoreId) {
        let Some(mailbox) = self.mailbox(core) else {
            return;
        };
        if mailbox.starved.swap(false, Ordering::AcqRel) {
            (0..self.cores())
                .filter(|other| *other != core)
                .for_each(|other| self.wake(other));
        }
    }

    /// Whether the mailbox of `core` holds anything.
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

    /// A stalled core has resumed.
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

    /// Begins the stop, which every core notices in its next turn.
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

    /// Whether no core has anything left to do and no mailbox holds anything.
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

    fn woken(post: &Post<u32>, core: CoreId) -> Arc<Counter> {
        let counter = Arc::new(Counter::default());
        post.set_waker(core, &Waker::from(Arc::clone(&counter)));
        counter
    }

    #[test]
    fn one_wake_for_many_batches_and_none_while_the_core_is_awake() {
        let post = Post::new(2);
        let counter = woken(&post, 1);
        for n in 0..4 {
            post.send(0, 1, vec![n]).unwrap();
        }
        assert_eq!(counter.0.load(Ordering::SeqCst), 1);
        post.begin(1);
        post.send(0, 1, vec![4]).unwrap();
        assert_eq!(counter.0.load(Ordering::SeqCst), 1);
        assert!(!post.rest(1), "there is something");
        post.begin(1);
        assert!(post.rest(1));
        post.send(0, 1, vec![5]).unwrap();
        assert_eq!(counter.0.load(Ordering::SeqCst), 2);
        let taken: Vec<u32> = std::iter::from_fn(|| post.take(1))
            .flat_map(|(_, batch)| batch)
            .collect();
        assert_eq!(taken, [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_full_mailbox_gives_the_batch_back_and_tells_when_there_is_room() {
        let post = Post::new(2);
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
        post.taken(1);
        assert_eq!(sender.0.load(Ordering::SeqCst), 1);
        post.send(0, 1, vec![sent]).unwrap();
    }

    #[test]
    #[should_panic(expected = "core 1 ends a connection more than it had")]
    fn a_connection_ends_twice() {
        Post::<u32>::new(2).connection_closed(1);
    }

    #[test]
    fn quiet_is_all_cores_and_all_mailboxes() {
        let post = Post::new(2);
        post.set_quiet(0, true);
        assert!(!post.all_quiet());
        post.set_quiet(1, true);
        assert!(post.all_quiet());
        post.send(0, 1, vec![1]).unwrap();
        assert!(!post.all_quiet());
    }
}

//! The tokio driver of the client's state machine. It performs the IO that the state machine
//! requests, and feeds it time and received bytes.
//!
//! One mutex protects the state machine and is never held across an await. The resulting actions
//! run after the lock is released, and are marked as internal ([`client_task`]), so a send made
//! from them never waits. Application callbacks run on a dedicated task in send order, and a flush
//! completes on that task after them.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, mpsc, oneshot, watch};

use crate::admission::client_task;
use crate::auth::AuthProvider;
use crate::core::consumer::ConsumerEvent;
use crate::core::{
    Answer, AuthData, CallKey, ConnKey, ConsumerKey, Event, Machine, Nanos, ProducerKey, SendsDone,
    TopicsChanged, WatchKey,
};
use crate::error::{Error, Result};
use crate::inbox::ConsumerReceiveQueue;
use crate::message::millis_of;
use crate::net;
use crate::producer::ProducerState;
use crate::send::PendingSendContext;
use crate::tls::RenewingConnector;
use vela_limiter::MemoryLimit;

/// Receives a consumer's events in order, after the state machine's lock is released.
/// Implementations must not block.
pub(crate) trait ConsumerEventHandler: Send + Sync {
    fn event(&self, event: ConsumerEvent);
    /// Called when the consumer has failed permanently. Its pending calls will never complete.
    fn failed(&self, error: Error);
}

/// An update from a topic list watcher, or the error that ended it.
pub(crate) type TopicWatchUpdate = Result<TopicsChanged>;

/// The client's state machine, and the recipients of its events.
pub(crate) struct MutexGuardedClientState {
    pub(crate) machine: Machine<PendingSendContext>,
    pub(crate) calls: FxHashMap<CallKey, oneshot::Sender<Result<Answer>>>,
    pub(crate) producers: FxHashMap<ProducerKey, watch::Sender<ProducerState>>,
    pub(crate) flushes: FxHashMap<(ProducerKey, u64), oneshot::Sender<()>>,
    pub(crate) consumers: FxHashMap<ConsumerKey, Arc<dyn ConsumerEventHandler>>,
    pub(crate) watches: FxHashMap<WatchKey, mpsc::Sender<TopicWatchUpdate>>,
    /// The receive queues that end with the client. Their internal consumers cannot end them,
    /// because a pattern may match no topic.
    inboxes: Vec<Weak<ConsumerReceiveQueue>>,
    conns: FxHashMap<ConnKey, Arc<net::ConnectionTaskSignals>>,
    /// The queue of the task that runs the application's send callbacks. It is filled under the
    /// state machine's lock, which preserves the order of completions. Queued sends keep their
    /// memory reservations, so the memory limit bounds it.
    callbacks: mpsc::UnboundedSender<SendOrFlushCompletion>,
}

/// Completed sends, or a completed flush, whose callers must be notified.
enum SendOrFlushCompletion {
    Sends(SendsDone<PendingSendContext>),
    Flush(oneshot::Sender<()>),
}

impl SendOrFlushCompletion {
    /// Returns whether the completion must be handled by the task that runs the application's send
    /// callbacks, because it has callbacks or must follow earlier ones.
    fn is_ordered(&self) -> bool {
        match self {
            Self::Sends(done) => done.sends.iter().any(PendingSendContext::has_callback),
            Self::Flush(_) => true,
        }
    }

    fn finish(self) {
        match self {
            Self::Sends(done) => done
                .each()
                .for_each(|(ticket, result)| ticket.finish(result)),
            // The caller may have stopped waiting, so a send error is ignored.
            Self::Flush(sender) => drop(sender.send(())),
        }
    }
}

/// An action to perform after the state machine's lock is released.
enum ClientDriverAction {
    Finish(SendOrFlushCompletion),
    /// Drop completed sends, because the task that runs their callbacks has exited. A callback may
    /// own a producer, so it must not be dropped under the state machine's lock.
    Discard(SendsDone<PendingSendContext>),
    Transmit(Arc<net::ConnectionTaskSignals>),
    Connect(ConnKey, String, Arc<net::ConnectionTaskSignals>),
    Disconnect(Arc<net::ConnectionTaskSignals>, String),
    Refused,
    Authenticate(ConnKey, Option<Bytes>),
    Answer(oneshot::Sender<Result<Answer>>, Result<Answer>),
    Consumer(Arc<dyn ConsumerEventHandler>, ConsumerEvent),
    ConsumerFailed(Arc<dyn ConsumerEventHandler>, Error),
    Watch(mpsc::Sender<TopicWatchUpdate>, TopicWatchUpdate),
}

/// The state shared by all handles and tasks of one client.
pub(crate) struct ClientDriver {
    inner: Mutex<MutexGuardedClientState>,
    start: Instant,
    pub(crate) memory: MemoryLimit,
    pub(crate) runtime: Handle,
    pub(crate) auth: Option<Arc<dyn AuthProvider>>,
    pub(crate) tls: Option<RenewingConnector>,
    pub(crate) provided: Option<net::UserSuppliedConnection>,
    pub(crate) connection_timeout: Duration,
    pub(crate) seed: AtomicU64,
    /// The number of transaction coordinators, fetched when the first transaction begins.
    pub(crate) coordinators: OnceCell<u32>,
    timer: Notify,
    /// The time at which the timer task next wakes, in nanoseconds.
    armed: AtomicU64,
    /// Set when a caller has dropped the future of a pending send, so that the timer task removes
    /// that send.
    sweep: AtomicBool,
    closed: AtomicBool,
}

/// The arguments of [`ClientDriver::start`].
pub(crate) struct ClientDriverParams {
    pub(crate) machine: Machine<PendingSendContext>,
    pub(crate) memory: MemoryLimit,
    pub(crate) auth: Option<Arc<dyn AuthProvider>>,
    pub(crate) tls: Option<RenewingConnector>,
    pub(crate) provided: Option<net::UserSuppliedConnection>,
    pub(crate) connection_timeout: Duration,
    pub(crate) seed: u64,
}

impl ClientDriver {
    /// Starts the client's tasks on this runtime.
    pub(crate) fn start(runtime: Handle, parts: ClientDriverParams) -> Arc<Self> {
        let (callbacks, mut ended) = mpsc::unbounded_channel::<SendOrFlushCompletion>();
        let shared = Arc::new(Self {
            inner: Mutex::new(MutexGuardedClientState {
                machine: parts.machine,
                calls: FxHashMap::default(),
                producers: FxHashMap::default(),
                flushes: FxHashMap::default(),
                consumers: FxHashMap::default(),
                watches: FxHashMap::default(),
                inboxes: Vec::new(),
                conns: FxHashMap::default(),
                callbacks,
            }),
            start: Instant::now(),
            memory: parts.memory,
            runtime: runtime.clone(),
            auth: parts.auth,
            tls: parts.tls,
            provided: parts.provided,
            connection_timeout: parts.connection_timeout,
            seed: AtomicU64::new(parts.seed),
            coordinators: OnceCell::new(),
            timer: Notify::new(),
            armed: AtomicU64::new(Nanos::MAX),
            sweep: AtomicBool::new(false),
            closed: AtomicBool::new(false),
        });
        runtime.spawn(keep_time(RuntimeShutdownGuard(Arc::clone(&shared))));
        runtime.spawn(async move {
            while let Some(completion) = ended.recv().await {
                client_task(|| completion.finish());
            }
        });
        shared
    }

    /// Returns the nanoseconds elapsed since the client was created.
    pub(crate) fn now(&self) -> Nanos {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Runs `run` with the state machine locked, then performs the resulting actions after
    /// unlocking.
    pub(crate) fn with<R>(
        self: &Arc<Self>,
        run: impl FnOnce(&mut MutexGuardedClientState, Nanos) -> R,
    ) -> R {
        let mut actions = Vec::new();
        let (result, due) = {
            let mut inner = self.lock();
            let now = self.now();
            let result = run(&mut inner, now);
            if std::mem::take(&mut inner.machine.is_refused) {
                actions.push(ClientDriverAction::Refused);
            }
            inner.collect(&mut actions);
            (result, inner.machine.poll_timeout())
        };
        if let Some(due) = due {
            self.wake_at(due);
        }
        if !actions.is_empty() {
            client_task(|| self.carry_out(actions));
        }
        result
    }

    /// Runs `run` with read-only access to the state machine.
    pub(crate) fn look<R>(&self, run: impl FnOnce(&Machine<PendingSendContext>) -> R) -> R {
        run(&self.lock().machine)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Starts a one-off request on the state machine and waits for its result.
    pub(crate) async fn call(
        self: &Arc<Self>,
        ask: impl FnOnce(&mut Machine<PendingSendContext>, Nanos) -> CallKey,
    ) -> Result<Answer> {
        if self.is_closed() {
            return Err(Error::Closed("the client"));
        }
        let (sender, answer) = oneshot::channel();
        self.with(|inner, now| {
            // A closed client would never complete the request. Dropping the sender makes the call
            // fail.
            if !self.is_closed() {
                let call = ask(&mut inner.machine, now);
                inner.calls.insert(call, sender);
            }
        });
        answer.await.unwrap_or(Err(Error::Closed("the client")))
    }

    /// Closes the client: fails all sends, requests and consumers, closes the connections and stops
    /// the tasks.
    pub(crate) fn close(self: &Arc<Self>) {
        if !self.closed.swap(true, Ordering::AcqRel) {
            self.with(|inner, now| inner.machine.close(now));
            let inboxes = std::mem::take(&mut self.lock().inboxes);
            for inbox in inboxes.iter().filter_map(Weak::upgrade) {
                inbox.end(Error::Closed("the client"));
            }
            self.timer.notify_one();
        }
    }

    /// Registers a consumer's receive queue, to be ended when the client is closed.
    pub(crate) fn end_on_close(&self, inbox: &Arc<ConsumerReceiveQueue>) {
        let mut inner = self.lock();
        if self.is_closed() {
            drop(inner);
            return inbox.end(Error::Closed("the client"));
        }
        // Remove the queues of dropped consumers only before the list grows, to amortize the scan.
        if inner.inboxes.len() == inner.inboxes.capacity() {
            inner.inboxes.retain(|inbox| inbox.strong_count() > 0);
        }
        inner.inboxes.push(Arc::downgrade(inbox));
    }

    /// Schedules the removal of unwritten sends whose futures have been dropped.
    pub(crate) fn sweep_soon(&self) {
        if !self.sweep.swap(true, Ordering::AcqRel) {
            self.timer.notify_one();
        }
    }

    /// Returns the next pseudo-random number derived from the client's seed.
    pub(crate) fn draw(&self) -> u64 {
        let seed = self
            .seed
            .fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let z = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Locks the state machine, ignoring poisoning. Continuing after a panic is preferred to
    /// failing every later call.
    fn lock(&self) -> MutexGuard<'_, MutexGuardedClientState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake_at(&self, due: Nanos) {
        if due < self.armed.load(Ordering::Acquire)
            && self.armed.fetch_min(due, Ordering::AcqRel) > due
        {
            self.timer.notify_one();
        }
    }

    fn carry_out(self: &Arc<Self>, actions: Vec<ClientDriverAction>) {
        for action in actions {
            match action {
                ClientDriverAction::Finish(completion) => completion.finish(),
                ClientDriverAction::Discard(done) => done
                    .each()
                    .filter(|(ticket, _)| !ticket.has_callback())
                    .for_each(|(ticket, result)| ticket.finish(result)),
                ClientDriverAction::Transmit(wakers) => wakers.output.notify_one(),
                ClientDriverAction::Connect(conn, url, wakers) => {
                    let shared = Arc::clone(self);
                    self.runtime.spawn(net::run(shared, conn, url, wakers));
                }
                ClientDriverAction::Disconnect(wakers, why) => {
                    tracing::debug!(%why, "connection closed");
                    wakers.close();
                }
                ClientDriverAction::Refused => self.auth.iter().for_each(|it| it.refused()),
                ClientDriverAction::Authenticate(conn, challenge) => {
                    self.authenticate(conn, challenge)
                }
                // The caller may have stopped waiting, so a send error is ignored.
                ClientDriverAction::Answer(sender, result) => drop(sender.send(result)),
                ClientDriverAction::Consumer(sink, event) => sink.event(event),
                ClientDriverAction::ConsumerFailed(sink, error) => sink.failed(error),
                // If the channel is full, drop the update. The periodic poll of the topic list
                // finds the change.
                ClientDriverAction::Watch(sender, what) => drop(sender.try_send(what)),
            }
        }
    }

    fn authenticate(self: &Arc<Self>, conn: ConnKey, challenge: Option<Bytes>) {
        let shared = Arc::clone(self);
        self.runtime.spawn(async move {
            let auth = match &shared.auth {
                Some(auth) => {
                    let data = match challenge {
                        None => auth.data().await,
                        Some(challenge) => auth.challenge(challenge).await,
                    };
                    let method = auth.method().to_owned();
                    data.map(|data| AuthData { method, data })
                }
                None => Err(Error::Authentication(
                    "the broker asks for credentials and none are set".into(),
                )),
            };
            shared.with(|inner, now| inner.machine.authenticate(now, conn, auth));
        });
    }
}

impl fmt::Debug for ClientDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").finish_non_exhaustive()
    }
}

impl MutexGuardedClientState {
    /// Drains the state machine's events and converts each into an action for its recipient.
    fn collect(&mut self, actions: &mut Vec<ClientDriverAction>) {
        while let Some(event) = self.machine.poll_event() {
            let action = match event {
                Event::Sends(done) => self.complete(SendOrFlushCompletion::Sends(done)),
                Event::Transmit { conn } => self
                    .conns
                    .get(&conn)
                    .cloned()
                    .map(ClientDriverAction::Transmit),
                Event::Connect { conn, url } => Some(self.connect(conn, url)),
                Event::Disconnect { conn, why } => self
                    .conns
                    .remove(&conn)
                    .map(|wakers| ClientDriverAction::Disconnect(wakers, why)),
                Event::Authenticate { conn, challenge } => {
                    Some(ClientDriverAction::Authenticate(conn, challenge))
                }
                Event::ProducerOpened {
                    producer,
                    name,
                    last_sequence_id,
                    schema_version,
                } => {
                    if let Some(state) = self.producers.get(&producer) {
                        state.send_replace(ProducerState::Open {
                            name: name.into(),
                            last_sequence_id,
                            schema_version,
                        });
                    }
                    None
                }
                Event::ProducerFailed { producer, error } => {
                    self.end_producer(producer, error);
                    None
                }
                Event::ProducerClosed { producer } => {
                    self.end_producer(producer, Error::Closed("the producer"));
                    None
                }
                Event::Flushed { producer, flush } => (self.flushes.remove(&(producer, flush)))
                    .and_then(|sender| self.complete(SendOrFlushCompletion::Flush(sender))),
                Event::Answer { call, result } => self
                    .calls
                    .remove(&call)
                    .map(|sender| ClientDriverAction::Answer(sender, result)),
                Event::Consumer { consumer, event } => self.consumer_action(consumer, event),
                Event::ConsumerFailed { consumer, error } => self
                    .consumers
                    .remove(&consumer)
                    .map(|sink| ClientDriverAction::ConsumerFailed(sink, error)),
                Event::Topics { watch, change } => self
                    .watches
                    .get(&watch)
                    .cloned()
                    .map(|sender| ClientDriverAction::Watch(sender, Ok(change))),
                Event::WatchFailed { watch, error } => self
                    .watches
                    .remove(&watch)
                    .map(|sender| ClientDriverAction::Watch(sender, Err(error))),
            };
            actions.extend(action);
        }
    }

    /// Registers a new connection, and returns the action that opens it.
    fn connect(&mut self, conn: ConnKey, url: String) -> ClientDriverAction {
        let wakers = Arc::new(net::ConnectionTaskSignals::default());
        self.conns.insert(conn, Arc::clone(&wakers));
        ClientDriverAction::Connect(conn, url, wakers)
    }

    /// Removes a producer, and tells its handles why it has ended.
    fn end_producer(&mut self, producer: ProducerKey, error: Error) {
        if let Some(state) = self.producers.remove(&producer) {
            state.send_replace(ProducerState::Ended(error));
        }
    }

    /// Returns the action that passes an event to its consumer. Removes the consumer if it has closed.
    #[inline]
    fn consumer_action(
        &mut self,
        consumer: ConsumerKey,
        event: ConsumerEvent,
    ) -> Option<ClientDriverAction> {
        let sink = if matches!(event, ConsumerEvent::Closed) {
            self.consumers.remove(&consumer)
        } else {
            self.consumers.get(&consumer).cloned()
        };
        sink.map(|sink| ClientDriverAction::Consumer(sink, event))
    }

    /// Queues a completed send or flush for the task that runs the application's callbacks or, if
    /// it need not be ordered, returns the action to perform after the state machine's lock is
    /// released.
    fn complete(&self, completion: SendOrFlushCompletion) -> Option<ClientDriverAction> {
        if !completion.is_ordered() {
            return Some(ClientDriverAction::Finish(completion));
        }
        Some(match self.callbacks.send(completion).err()?.0 {
            SendOrFlushCompletion::Sends(done) => ClientDriverAction::Discard(done),
            flush @ SendOrFlushCompletion::Flush(_) => ClientDriverAction::Finish(flush),
        })
    }

    /// Removes a connection whose tasks have exited.
    pub(crate) fn forget_conn(&mut self, conn: ConnKey) {
        self.conns.remove(&conn);
    }
}

/// Closes the client when its runtime shuts down. Otherwise callers on other threads would wait
/// forever for a client that nothing drives.
struct RuntimeShutdownGuard(Arc<ClientDriver>);

impl Drop for RuntimeShutdownGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// The timer task, which calls the state machine when its next deadline is reached.
async fn keep_time(end: RuntimeShutdownGuard) {
    let shared = &end.0;
    while !shared.is_closed() {
        let due = shared.armed.load(Ordering::Acquire);
        let wake = async {
            if due == Nanos::MAX {
                std::future::pending::<()>().await;
            }
            let at = shared.start + Duration::from_nanos(due);
            tokio::time::sleep_until(at.into()).await;
        };
        let timeout = tokio::select! {
            () = wake => true,
            () = shared.timer.notified() => false,
        };
        if timeout {
            shared.armed.store(Nanos::MAX, Ordering::Release);
        }
        let sweep = shared.sweep.swap(false, Ordering::AcqRel);
        if timeout || sweep {
            let wall = millis_of(SystemTime::now());
            shared.with(|inner, now| {
                inner.machine.set_wall_clock(now, wall);
                if sweep {
                    inner.machine.sweep(None);
                }
                inner.machine.handle_timeout(now);
            });
        }
    }
}

//! The replication pump: the I/O-free state machine that routes each event to its replicator, and
//! manages the timers and memory accounting.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::error::Error;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use slab::Slab;
use vela_codec::hot::{self, MessageView, ReceiptView};
use vela_codec::{Frame, decode_command};
use vela_engine::Now;
use vela_engine::admin::replication::ReplicationFailureStage;
use vela_engine::name::TopicName;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_proto::base_command::Type;

use crate::context::{
    ConnectionScopedId, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity, SLOT_BITS,
    slot_of,
};
use crate::replicator::Replicator;
use crate::target::{ProducerOpenQueueSlot, RemoteProducerOpenQueue};
use crate::wire::addressee;
use crate::{
    ConnectCredentials, RemoteTopicCheckId, ReplicationConnId, ReplicationIoAction,
    ReplicationSenderConfig, TargetClusterConfig,
};

/// Maximum number of active replicators. Further replicators wait until the engine requests them
/// again.
const REPLICATORS_MAX: usize = 262_144;
const _: () = assert!(REPLICATORS_MAX <= 1 << SLOT_BITS);
/// The fixed memory charge per replicator in bytes, in addition to its names and its use of the
/// memory pools that all replicators share.
const REPLICATOR_COST: usize = 1536;
/// Maximum size in bytes of each of the two memory pools that replicators share, for unsent and for
/// in-flight entries. Up to this size, a pool gets a sixteenth of the broker's working memory.
const POOL_MAX: u64 = 16 << 20;
/// Interval between keep-alive checks of the connections, in milliseconds.
const SWEEP_MS: u64 = 1_000;
/// How long an unused connection stays open, in milliseconds.
const UNUSED_MS: u64 = 60_000;

/// A replicator, with its registrations in the queue of replicators to run, the timers, and its
/// target cluster's queue for opening producers.
struct ReplicatorWithSchedulingState {
    replicator: Replicator,
    is_woken: bool,
    timer: Option<u64>,
    ticket: Option<ProducerOpenQueueSlot>,
    _charge: Charge,
}

/// All active replicators, and the queue of those that have received an event since they last
/// advanced.
#[derive(Default)]
struct ActiveReplicators {
    slots: Slab<Box<ReplicatorWithSchedulingState>>,
    woken: VecDeque<usize>,
}

impl ActiveReplicators {
    /// Queues the replicator in slot `index` to advance, and returns it. A late response may reach
    /// a new replicator in a reused slot, which ignores it because the id is unknown.
    fn wake(&mut self, index: usize) -> Option<&mut Replicator> {
        let slot = self.slots.get_mut(index)?;
        if !mem::replace(&mut slot.is_woken, true) {
            self.woken.push_back(index);
        }
        Some(&mut slot.replicator)
    }

    fn wake_all(
        &mut self,
        is_meant: impl Fn(&Replicator) -> bool,
        mut tell: impl FnMut(&mut Replicator),
    ) {
        for (index, slot) in &mut self.slots {
            if is_meant(&slot.replicator) {
                tell(&mut slot.replicator);
                if !mem::replace(&mut slot.is_woken, true) {
                    self.woken.push_back(index);
                }
            }
        }
    }
}

/// The I/O-free state machine that runs all active replicators of a broker. Call [`ReplicationStateMachine::poll`]
/// after each batch of other calls.
pub struct ReplicationStateMachine {
    cx: ReplicatorContext,
    replicators: ActiveReplicators,
    pairs: BTreeSet<(TopicName, Arc<str>)>,
    targets: BTreeMap<Arc<str>, RemoteProducerOpenQueue>,
    timers: BTreeSet<(u64, usize)>,
    sweep_at: u64,
    account: Account,
    /// The memory charge for the replicators' shared memory pools and the connections' buffers.
    buffers: Charge,
}

impl ReplicationStateMachine {
    /// Creates the replication state machine without target clusters. It opens no connection until
    /// a topic has entries to replicate.
    #[must_use]
    pub fn new(ReplicationSenderConfig { cluster, account }: ReplicationSenderConfig) -> Self {
        Self {
            cx: ReplicatorContext::new(cluster),
            replicators: ActiveReplicators::default(),
            pairs: BTreeSet::new(),
            targets: BTreeMap::new(),
            timers: BTreeSet::new(),
            sweep_at: 0,
            buffers: account.charge(Kind::Deliveries, Owner::BROKER, 0),
            account,
        }
    }

    /// Handles a cluster record that was added, changed or deleted (`None`), and closes that
    /// cluster's connections.
    pub fn set_target(&mut self, cluster: &str, target: Option<TargetClusterConfig>, now: Now) {
        self.cx.now = now.ms;
        let admission = self.targets.entry(cluster.into()).or_default();
        admission.set_target(target.unwrap_or_default());
        let links: Vec<ReplicationConnId> = self.cx.links.of_cluster(cluster).collect();
        for link in links {
            self.hang_up(link, "the cluster's configuration has changed");
        }
        self.replicators.wake_all(
            |replicator| *replicator.pair().cluster == *cluster,
            |replicator| replicator.target_changed(&mut self.cx),
        );
    }

    /// Like [`Self::set_target`], for an invalid cluster record. The cluster's replicators report
    /// `why` as their reason for waiting.
    pub fn reject_target(&mut self, cluster: &str, why: &str, now: Now) {
        self.set_target(cluster, None, now);
        self.targets.entry(cluster.into()).or_default().reject(why);
    }

    /// Prepares for shutdown by sending no further entries, so that all receipts can arrive and the
    /// next startup sends no entry twice.
    pub fn drain(&mut self) {
        self.cx.draining.get_or_insert_default();
        self.replicators.wake_all(|_| true, |_| ());
    }

    /// Returns whether, after [`Self::drain`], all receipts have arrived and the engine has
    /// received their acknowledgments.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.pairs.is_empty() && self.cx.draining.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Starts a replicator for a replication cursor that has a backlog and no consumer. If there is
    /// no capacity for another replicator, that is reported, and the engine must request the
    /// replicator again.
    pub fn start_replicator(&mut self, topic: TopicName, cluster: &str, now: Now) {
        self.cx.now = now.ms;
        let key = (topic.clone(), Arc::<str>::from(cluster));
        if self.pairs.contains(&key) {
            return;
        }
        let slot = self.replicators.slots.vacant_key();
        let cost = (REPLICATOR_COST + topic.as_str().len() + cluster.len()) as u64;
        let owner = Owner::consumers_of(topic.tenant());
        let charge = match slot < REPLICATORS_MAX {
            true => (self.account.reserve(Kind::Consumers, owner, cost)).map_err(|e| e.to_string()),
            false => Err(format!(
                "the limit of {REPLICATORS_MAX} active replicators is reached"
            )),
        };
        let cluster = key.1.clone();
        let mut replicator = Replicator::new(ReplicatorIdentity {
            topic,
            cluster,
            slot,
            is_slowed: false,
        });
        match charge {
            Err(text) => replicator.wait(
                &mut self.cx,
                ReplicatorFailure::new(ReplicationFailureStage::Source, text),
            ),
            Ok(charge) => {
                self.pairs.insert(key);
                self.replicators
                    .slots
                    .insert(Box::new(ReplicatorWithSchedulingState {
                        replicator,
                        is_woken: false,
                        timer: None,
                        ticket: None,
                        _charge: charge,
                    }));
                self.replicators.wake(slot);
            }
        }
    }

    /// Reports that the connection of a [`ReplicationIoAction::OpenLocal`] or
    /// [`ReplicationIoAction::Dial`] is open.
    pub fn opened(
        &mut self,
        link: ReplicationConnId,
        credentials: Option<ConnectCredentials>,
        now: Now,
    ) {
        self.cx.now = now.ms;
        if let Some(link) = self.cx.links.get(link) {
            link.connect(credentials);
        }
    }

    /// Provides the credentials that a [`ReplicationIoAction::Authenticate`] requested.
    pub fn authenticated(
        &mut self,
        link: ReplicationConnId,
        credentials: Option<ConnectCredentials>,
    ) {
        if let Some(link) = self.cx.links.get(link) {
            link.respond(credentials);
        }
    }

    /// Provides the result of a [`ReplicationIoAction::CheckTopic`]. An error is a message for
    /// operators.
    pub fn checked(&mut self, check: RemoteTopicCheckId, result: Result<(), String>, now: Now) {
        self.cx.now = now.ms;
        if let Some(replicator) = self.replicators.wake(slot_of(check.0)) {
            replicator.checked(&mut self.cx, check, result);
        }
    }

    /// Reports that a socket has accepted `bytes` bytes of a [`ReplicationIoAction::Write`].
    pub fn written(&mut self, link: ReplicationConnId, bytes: usize) {
        if let Some(link) = self.cx.links.get(link) {
            link.written(bytes);
        }
    }

    /// Reports that a connection has closed or could not be opened.
    pub fn closed(&mut self, link: ReplicationConnId, why: &str, now: Now) {
        self.cx.now = now.ms;
        self.end_link(link, why);
    }

    /// Processes bytes received on a connection. The I/O driver must always keep reading every
    /// connection. No slice of `bytes` is kept.
    pub fn received(&mut self, link: ReplicationConnId, bytes: Bytes, now: Now) {
        self.cx.now = now.ms;
        if let Some(state) = self.cx.links.get(link) {
            state.heard(now.ms);
            state.decoder.push(bytes);
        }
        if let Err(error) = self.read_frames(link) {
            self.hang_up(link, &error.to_string());
        }
    }

    /// Returns the time, in [`Now::ms`], at which [`Self::poll`] must be called even without an
    /// event.
    #[must_use]
    pub fn deadline(&self) -> Option<u64> {
        let timer = self.timers.first().map(|(at, _)| *at);
        let sweep = (!self.cx.links.is_empty()).then_some(self.sweep_at);
        let dials = self
            .targets
            .values()
            .filter_map(RemoteProducerOpenQueue::deadline);
        dials.chain(timer).chain(sweep).min()
    }

    /// Processes the events since the last call and the expired timers. Returns the actions that
    /// the driver must perform, in order.
    #[must_use]
    pub fn poll(&mut self, now: Now) -> Vec<ReplicationIoAction> {
        self.cx.now = now.ms;
        self.cx.pools.size = self.account.part(16, POOL_MAX) as usize;
        if self.sweep_at <= now.ms {
            self.sweep();
        }
        for (_, slot) in self.timers.range(..(now.ms + 1, 0)) {
            self.replicators.wake(*slot);
        }
        while let Some(slot) = self.next_to_advance() {
            self.advance(slot);
        }
        let cx = &mut self.cx;
        cx.links.take_actions(&mut cx.actions);
        let links: usize = cx.links.each().map(|(_, link)| link.footprint()).sum();
        let bytes = links + cx.pools.held + cx.pools.records + cx.metadata.capacity();
        self.buffers.set_roughly(bytes as u64);
        mem::take(&mut cx.actions)
    }

    /// Returns the next replicator to advance. Replicators that were waiting for capacity on a
    /// connection come first, so that a busy topic cannot starve them.
    fn next_to_advance(&mut self) -> Option<usize> {
        if let Some(slot) = self.cx.links.each().find_map(|(_, link)| link.unblock()) {
            return Some(slot);
        }
        if self.replicators.woken.is_empty() {
            self.admit();
        }
        self.replicators.woken.pop_front()
    }

    fn admit(&mut self) {
        for (cluster, admission) in &mut self.targets {
            while let Some((slot, service)) = admission.admit(&mut self.cx, cluster) {
                if let Some(replicator) = self.replicators.wake(slot) {
                    replicator.admitted(&mut self.cx, service);
                }
            }
            if let Some((fault, slots)) = admission.take_news() {
                tracing::warn!(%cluster, reason = fault.text, "replication waits for a cluster");
                for slot in slots {
                    if let Some(replicator) = self.replicators.wake(slot) {
                        replicator.wait(&mut self.cx, fault.clone());
                    }
                }
            }
        }
    }

    /// Runs a replicator's state machine, and then updates its timer and its place in the target
    /// cluster's queue for opening producers.
    fn advance(&mut self, index: usize) {
        // A connection may still list a replicator that has ended.
        let Some(slot) = self.replicators.slots.get_mut(index) else {
            return;
        };
        slot.is_woken = false;
        slot.replicator.advance(&mut self.cx);
        let ticket = slot.replicator.ticket();
        if ticket != slot.ticket {
            let cluster = slot.replicator.pair().cluster.clone();
            let admission = self.targets.entry(cluster).or_default();
            if let Some(old) = mem::replace(&mut slot.ticket, ticket) {
                admission.leave(old);
            }
            if let Some(ticket) = ticket {
                admission.enqueue(ticket);
                if let Some(fault) = admission.fault() {
                    slot.replicator.wait(&mut self.cx, fault.clone());
                    self.replicators.woken.push_back(index);
                }
            }
        }
        let timer = slot.replicator.deadline();
        if timer != slot.timer {
            if let Some(old) = mem::replace(&mut slot.timer, timer) {
                self.timers.remove(&(old, index));
            }
            self.timers.extend(timer.map(|at| (at, index)));
        }
        if slot.replicator.has_ended() {
            let ReplicatorIdentity { topic, cluster, .. } = slot.replicator.pair();
            self.pairs.remove(&(topic.clone(), cluster.clone()));
            self.replicators.slots.remove(index);
        }
    }

    fn sweep(&mut self) {
        let now = self.cx.now;
        self.sweep_at = now + SWEEP_MS;
        self.cx.metadata = Vec::new();
        self.cx.warnings = 0;
        self.targets.retain(|_, admission| !admission.is_unused());
        let mut ended = Vec::new();
        for (id, link) in self.cx.links.each() {
            if let Err(why) = link.keep_alive(now) {
                ended.push((id, why));
            } else if now >= link.used_at + UNUSED_MS {
                link.used_at = now;
                let mut slots = self.replicators.slots.iter();
                if !slots.any(|(_, slot)| slot.replicator.uses(id)) {
                    ended.push((id, "the connection was not used".to_owned()));
                }
            }
        }
        for (link, why) in ended {
            self.hang_up(link, &why);
        }
    }

    fn hang_up(&mut self, link: ReplicationConnId, why: &str) {
        self.cx.links.hang_up(link);
        self.end_link(link, why);
    }

    fn end_link(&mut self, link: ReplicationConnId, why: &str) {
        let Some(fault) = self.cx.links.remove(link, why, self.cx.now) else {
            return;
        };
        tracing::debug!(reason = fault.text, "a replication connection has closed");
        for admission in self.targets.values_mut() {
            admission.link_ended(link, &fault, self.cx.now);
        }
        self.replicators.wake_all(
            |replicator| replicator.uses(link),
            |replicator| replicator.link_ended(&mut self.cx, link, &fault),
        );
    }

    fn read_frames(&mut self, link: ReplicationConnId) -> Result<(), Box<dyn Error>> {
        while let Some(state) = self.cx.links.get(link) {
            let next = state.decoder.next_frame();
            if next.is_err() && state.peer().is_none() {
                return Err("its answer is not in Pulsar's binary protocol, as from a web port or a TLS port".into());
            }
            let Some(frame) = next? else {
                state.decoder.settle(None);
                break;
            };
            match hot::command_type(frame.command())? {
                Type::Message => {
                    let view = MessageView::parse(frame.command())?;
                    let id = view.consumer_id;
                    if let Some(replicator) = self.replicators.wake(slot_of(id)) {
                        replicator.message(
                            &mut self.cx,
                            ConnectionScopedId { link, id },
                            &view,
                            frame.rest(),
                        );
                    }
                }
                Type::SendReceipt => {
                    let view = ReceiptView::parse(frame.command())?;
                    let id = view.producer_id;
                    if let Some(replicator) = self.replicators.wake(slot_of(id)) {
                        replicator.receipt(&mut self.cx, ConnectionScopedId { link, id }, &view);
                    }
                }
                Type::Ping => state.pong(),
                _ => self.command(link, &frame)?,
            }
        }
        Ok(())
    }

    #[cold]
    fn command(&mut self, link: ReplicationConnId, frame: &Frame) -> Result<(), Box<dyn Error>> {
        let command = decode_command(frame.command())?;
        let Some(state) = self.cx.links.get(link) else {
            return Ok(());
        };
        if let Some(connected) = &command.connected {
            state.connected(connected);
        } else if let Some(asked) = &command.auth_challenge {
            if state.challenge()
                && let Some(address) = &state.address
            {
                let data = asked.challenge.as_ref().and_then(|it| it.auth_data.clone());
                self.cx.actions.push(ReplicationIoAction::Authenticate {
                    link,
                    cluster: address.cluster.clone(),
                    challenge: data.unwrap_or_default(),
                });
            }
        } else if state.peer().is_none() {
            let is_refused = command
                .error
                .as_ref()
                .is_some_and(|it| it.error() == vela_proto::ServerError::AuthenticationError);
            let cluster = state
                .address
                .as_ref()
                .filter(|_| is_refused)
                .map(|it| it.cluster.clone());
            self.cx
                .actions
                .extend(cluster.map(|cluster| ReplicationIoAction::Refused { cluster }));
            return Err(
                ReplicatorFailure::answered(ReplicationFailureStage::Connection, &command)
                    .text
                    .into(),
            );
        } else if let Some(id) = addressee(&command) {
            if let Some(closing) = &mut self.cx.draining {
                closing.remove(&id);
            }
            if let Some(replicator) = self.replicators.wake(slot_of(id)) {
                replicator.command(&mut self.cx, ConnectionScopedId { link, id }, command);
            }
        }
        Ok(())
    }
}

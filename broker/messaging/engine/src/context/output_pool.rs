//! Admission control for the memory of outgoing deliveries. All cores share one pool.
//!
//! A delivery is counted from its dispatch until its socket has accepted it. Admission has two
//! conditions:
//!
//! - An open *window*: the connection holds less than its share of the pool. This only keeps output
//!   from running ahead of the network link.
//! - Free *room*: after admission, the pool still has the entry's size free, plus half of what the
//!   tenant holds. So a large entry leaves memory for smaller entries, and a tenant leaves memory
//!   for other tenants.
//!
//! A consumer that fails either condition waits. Tenants are served round-robin, and so are a
//! tenant's namespaces. Within a namespace, entries of similar size keep their order. A few
//! connections may *overdraw* the pool, so that no entry waits forever. A consumer that reaches the front of the queue gets a
//! *grant*, which reserves the memory while its entry is read.

mod review;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use rustc_hash::FxHashMap;
use vela_base::invariant::subtract;
use vela_limiter::{Account, Owner};

use crate::base::client::ClientSessionRef;
use crate::base::keys::{
    ConsumerKey, KeyedSlab, OutletKey, OutputGroupKey, SlabKey, SubscriptionKey, TopicKey,
};
use crate::name::{TopicDomain, TopicName};

/// Maximum bytes of deliveries that one connection may have dispatched but not yet written to its
/// socket (its window).
const SHARE_MAX: usize = 4 << 20;
/// Bytes that a consumer may be sent at once after waiting for output memory, so that reading its
/// entries is worthwhile. The per-connection limit falls below this only when very many connections
/// hold output.
const PORTION: usize = 64 << 10;

/// Identifies a consumer on this core by topic, subscription and consumer key.
pub(crate) type PerCoreConsumerKey = (TopicKey, SubscriptionKey, ConsumerKey);

/// A waiting consumer's position in the queue for output memory.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct OutputMemoryWaitQueuePosition {
    outlet: OutletKey,
    class: u8,
    number: u64,
}

impl OutputMemoryWaitQueuePosition {
    /// Returns the range of queue positions that covers a connection's waiting consumers whose next
    /// entry is in size class `class` or a larger one.
    fn from_class(outlet: OutletKey, class: u8) -> RangeInclusive<Self> {
        let ticket = |class| Self {
            outlet,
            class,
            number: 0,
        };
        ticket(class)..=ticket(u8::MAX)
    }
}

/// Returns the size class by which an entry queues for output memory. Sizes within a class differ
/// by less than a factor of four, or are all below 1 KiB.
fn size_class(bytes: usize) -> u8 {
    ((bytes >> 8).max(1).ilog2() / 2) as u8
}

/// A consumer's place in the queue for output memory, as a key that sorts by namespace, entry size
/// class and arrival order.
type OutputMemoryWaiterKey = (OutputGroupKey, u8, u64, OutletKey);

/// The memory for outgoing deliveries that one connection's consumers use, within one namespace
/// and topic domain.
#[derive(Debug)]
struct ConnectionOutputMemoryUsage {
    session: ClientSessionRef,
    tenant: OutputGroupKey,
    namespace: OutputGroupKey,
    domain: TopicDomain,
    consumers: u32,
    /// Number of the connection's consumers that are waiting for output memory or hold a
    /// reservation of it.
    queued: u32,
    /// Bytes that are reserved, or dispatched but not yet written to the socket.
    held: usize,
    /// Whether the connection gets no output memory until its client responds to a liveness probe
    /// (a PING).
    is_silent: bool,
}

/// The output memory of a tenant or of a namespace.
#[derive(Debug)]
struct GroupOutputMemoryUsage {
    owner: Owner,
    outlets: u32,
    held: usize,
    last_turn: u64,
}

#[derive(Debug)]
struct OutputMemoryReservation {
    outlet: OutletKey,
    bytes: usize,
    /// The consumer's position in the queue for output memory, until the reserved memory is used.
    /// The consumer keeps that position if its entry is larger than expected.
    number: Option<u64>,
    /// Whether this memory reservation already existed at the last periodic check of the output
    /// memory pool.
    is_old: bool,
}

/// One core's view of the broker-wide memory pool for outgoing deliveries. A consumer appears at
/// most once in each map.
#[derive(Debug, Default)]
pub(crate) struct OutputPool {
    account: Account,
    /// The size of the whole output memory pool, and this core's equal part of it, in bytes.
    size: usize,
    part: usize,
    cores: u64,
    /// The bytes of output memory that this core holds, and the amount last reported to the
    /// broker-wide memory accounting.
    used: usize,
    reported: usize,
    /// The bytes of non-persistent messages that are not yet written, counted for each consumer.
    non_persistent: usize,
    /// Number of connections that hold any output memory.
    holders: usize,
    overdrafts: Vec<OutletKey>,
    outlets: KeyedSlab<OutletKey, ConnectionOutputMemoryUsage>,
    by_session: FxHashMap<(ClientSessionRef, OutputGroupKey, TopicDomain), OutletKey>,
    groups: KeyedSlab<OutputGroupKey, GroupOutputMemoryUsage>,
    by_owner: FxHashMap<Owner, OutputGroupKey>,
    /// The consumers that wait for output memory, each with the size of its next entry.
    waiting: BTreeMap<OutputMemoryWaitQueuePosition, (PerCoreConsumerKey, usize)>,
    tickets: BTreeMap<PerCoreConsumerKey, OutputMemoryWaitQueuePosition>,
    /// The consumers that may get output memory next: for each connection that was below its output
    /// limit, the first waiting consumer of each entry size class. The connection may have reached
    /// the limit since.
    candidates: BTreeSet<OutputMemoryWaiterKey>,
    /// Whether the last search found no waiting consumer whose entry fits into the free output
    /// memory, and nothing has changed since.
    is_settled: bool,
    /// A counter that orders both the consumers that wait for output memory and the round-robin
    /// service of tenants and namespaces.
    serial: u64,
    grants: BTreeMap<PerCoreConsumerKey, OutputMemoryReservation>,
    review_at: u64,
    /// The values of the queue's ordering counter (`serial`) at the last two periodic checks of the
    /// output memory pool, which show how long a consumer has waited.
    reviewed_serials: [u64; 2],
}

impl Drop for OutputPool {
    fn drop(&mut self) {
        self.account.replace_output(self.reported as u64, 0);
    }
}

impl OutputPool {
    /// The size of the memory pool for outgoing deliveries, in 32nds of the memory that the broker
    /// aims to stay within.
    pub(crate) const PARTS: u64 = 8;

    pub(crate) fn new(account: Account) -> Self {
        let mut pool = Self::default();
        pool.account = account;
        pool
    }

    /// Sets this core's part of the output memory pool, and picks up the memory that other cores
    /// have freed.
    pub(crate) fn resize(&mut self, part: u64, cores: u16) {
        (self.part, self.is_settled) = (part as usize, false);
        self.size = self.part * usize::from(cores.max(1));
        self.cores = cores.max(1).into();
        self.report();
    }

    /// Publishes this core's use of output memory to the other cores, and returns the bytes free
    /// for this core. A core may always use half of its own part of the pool, so that it never
    /// waits only for connections that it cannot close.
    fn report(&mut self) -> usize {
        let before = std::mem::replace(&mut self.reported, self.used);
        let all = self.account.replace_output(before as u64, self.used as u64) as usize;
        (self.size.saturating_sub(all)).max((self.part / 2).saturating_sub(self.used))
    }

    /// Returns the bytes of outgoing deliveries that this core holds, and the size of its part of
    /// the output memory pool.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let overdrawn: usize = self
            .overdrafts
            .iter()
            .map(|key| self.outlets[*key].held)
            .sum();
        ((self.used + overdrawn) as u64, self.part as u64)
    }

    /// Returns the number of consumers that wait for output memory.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Returns the output bytes that a connection holds and its limit, if the limit is reached or
    /// the client is unresponsive.
    pub(crate) fn full_window(&self, key: OutletKey) -> Option<(usize, usize)> {
        let ConnectionOutputMemoryUsage {
            held, is_silent, ..
        } = self.outlets[key];
        (is_silent || (held > 0 && !self.is_open(key))).then(|| (held, self.window()))
    }

    /// Registers a consumer of this session with the output memory pool, and returns the key of the
    /// connection's record in the pool.
    pub(crate) fn join(&mut self, session: ClientSessionRef, topic: &TopicName) -> OutletKey {
        // No tenant has the name of a namespace, which contains a slash.
        // Non-persistent messages take no turns, and their limit applies to the whole connection.
        let domain = topic.domain();
        let names = match domain {
            TopicDomain::NonPersistent => [topic.tenant(); 2],
            _ => [topic.tenant(), topic.namespace()],
        };
        let [tenant, namespace] = names.map(|name| {
            let owner = Owner::tenant(name);
            *self.by_owner.entry(owner).or_insert_with(|| {
                self.groups.insert(GroupOutputMemoryUsage {
                    owner,
                    outlets: 0,
                    held: 0,
                    last_turn: 0,
                })
            })
        });
        let key = *(self.by_session.entry((session, namespace, domain))).or_insert_with(|| {
            self.groups[tenant].outlets += 1;
            self.groups[namespace].outlets += 1;
            self.outlets.insert(ConnectionOutputMemoryUsage {
                session,
                tenant,
                namespace,
                domain,
                consumers: 0,
                queued: 0,
                held: 0,
                is_silent: false,
            })
        });
        self.outlets[key].consumers += 1;
        key
    }

    /// Removes a consumer from the output memory pool, releasing its memory and cancelling any
    /// wait.
    pub(crate) fn leave(&mut self, key: OutletKey, who: PerCoreConsumerKey, unwritten: usize) {
        if let Some(ticket) = self.tickets.get(&who) {
            self.end_wait(*ticket);
        }
        self.end_grant(who);
        self.release(key, unwritten);
        self.outlets[key].consumers -= 1;
        if self.outlets[key].consumers == 0
            && let Some(gone) = self.outlets.remove(key)
        {
            (self.by_session).remove(&(gone.session, gone.namespace, gone.domain));
            for key in [gone.tenant, gone.namespace] {
                self.groups[key].outlets -= 1;
                if self.groups[key].outlets == 0
                    && let Some(group) = self.groups.remove(key)
                {
                    self.by_owner.remove(&group.owner);
                }
            }
        }
    }

    /// Returns the limit on one connection's unsent deliveries, in bytes, that applies while the
    /// core uses less than a quarter of its part of the output memory pool. An entry within this
    /// limit always fits.
    #[inline]
    fn wide_window(&self) -> usize {
        ((self.part / 4).saturating_sub(self.used) / 2).min(SHARE_MAX)
    }

    /// Returns the output bytes that a connection may hold even if the output memory pool is full.
    /// The total over all connections grows logarithmically with their number.
    fn minimum(&self) -> usize {
        (self.part / 16 / self.holders.max(1)).clamp(1, PORTION)
    }

    fn window(&self) -> usize {
        self.wide_window().max(self.minimum())
    }

    fn is_open(&self, key: OutletKey) -> bool {
        let outlet = &self.outlets[key];
        outlet.held < self.window() && !outlet.is_silent && !self.overdrafts.contains(&key)
    }

    fn has_room(&self, key: OutletKey, bytes: usize, free: usize) -> bool {
        let outlet = &self.outlets[key];
        // Require less spare output memory from a tenant that holds less than the entry's size, so
        // that its first entry needs only its own size to be free.
        let held = self.groups[outlet.tenant].held;
        outlet.held + bytes <= self.window() || bytes + bytes.min(held) + held / 2 <= free
    }

    /// Tries to take output memory for a delivery of `bytes`. If there is none, returns `false`,
    /// and the consumer waits until it is [woken](Self::next_woken).
    #[inline(always)]
    pub(crate) fn admit(&mut self, key: OutletKey, who: PerCoreConsumerKey, bytes: usize) -> bool {
        let outlet = &self.outlets[key];
        if outlet.queued > 0
            || outlet.held + bytes > self.wide_window()
            || self.overdrafts.contains(&key)
        {
            return self.admit_in_turn(key, who, bytes);
        }
        self.add(key, bytes);
        true
    }

    #[inline(never)]
    fn admit_in_turn(&mut self, key: OutletKey, who: PerCoreConsumerKey, bytes: usize) -> bool {
        // A memory reservation may be based on an estimated entry size, so tolerate an entry that
        // is up to one eighth larger.
        if let Some(grant) = self.grants.get_mut(&who)
            && bytes <= grant.bytes + grant.bytes / 8
        {
            let covered = bytes.min(grant.bytes);
            (grant.bytes, grant.number) = (grant.bytes - covered, None);
            self.add(key, bytes - covered);
            return true;
        }
        let number = self.end_grant(who).and_then(|it| it.number);
        let number = number.unwrap_or_else(|| self.next_serial());
        self.enter(key, number, who, bytes)
    }

    /// Like [`Self::admit`], for an entry of about `bytes` that must first be read from storage. On
    /// success, the output memory is reserved for the consumer.
    pub(crate) fn reserve(
        &mut self,
        key: OutletKey,
        who: PerCoreConsumerKey,
        bytes: usize,
    ) -> bool {
        if self.grants.contains_key(&who) {
            return true;
        }
        let number = self.next_serial();
        let is_admitted = self.enter(key, number, who, bytes);
        if is_admitted {
            self.grant(key, number, who, bytes);
        }
        is_admitted
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    /// Charges `bytes` to the output memory pool if they fit and no waiting consumer is ahead of
    /// this one. Otherwise queues the consumer.
    fn enter(
        &mut self,
        outlet: OutletKey,
        number: u64,
        who: PerCoreConsumerKey,
        bytes: usize,
    ) -> bool {
        let (namespace, class, free) = (
            self.outlets[outlet].namespace,
            size_class(bytes),
            self.report(),
        );
        let is_first = self.first_waiting(outlet, 0).is_none()
            && (self.first_candidate(namespace, class))
                .is_none_or(|it| (it.0, it.1) != (namespace, class));
        if is_first && self.is_open(outlet) && self.has_room(outlet, bytes, free) {
            self.add(outlet, bytes);
            self.report();
            return true;
        }
        let ticket = OutputMemoryWaitQueuePosition {
            outlet,
            class,
            number,
        };
        self.waiting.insert(ticket, (who, bytes));
        self.tickets.insert(who, ticket);
        self.outlets[outlet].queued += 1;
        self.nominate(outlet);
        false
    }

    fn first_waiting(&self, key: OutletKey, class: u8) -> Option<OutputMemoryWaitQueuePosition> {
        let mut queue = self
            .waiting
            .range(OutputMemoryWaitQueuePosition::from_class(key, class));
        queue.next().map(|(ticket, _)| *ticket)
    }

    /// Returns the first consumer that is eligible for output memory in this namespace and entry
    /// size class, or else the first in a later class or namespace.
    fn first_candidate(
        &self,
        namespace: OutputGroupKey,
        class: u8,
    ) -> Option<OutputMemoryWaiterKey> {
        let from = (namespace, class, 0, OutletKey::new(0));
        self.candidates.range(from..).next().copied()
    }

    fn candidate(&self, it: OutputMemoryWaitQueuePosition) -> OutputMemoryWaiterKey {
        (
            self.outlets[it.outlet].namespace,
            it.class,
            it.number,
            it.outlet,
        )
    }

    /// Marks a connection's first waiting consumer of each entry size class as eligible for output
    /// memory, if the connection is below its output limit.
    fn nominate(&mut self, key: OutletKey) {
        let mut next = self.first_waiting(key, 0).filter(|_| self.is_open(key));
        while let Some(ticket) = next {
            self.is_settled &= !self.candidates.insert(self.candidate(ticket));
            next = self.first_waiting(key, ticket.class + 1);
        }
    }

    fn end_wait(
        &mut self,
        ticket: OutputMemoryWaitQueuePosition,
    ) -> Option<(PerCoreConsumerKey, usize)> {
        let (who, bytes) = self.waiting.remove(&ticket)?;
        self.tickets.remove(&who);
        self.candidates.remove(&self.candidate(ticket));
        self.outlets[ticket.outlet].queued -= 1;
        Some((who, bytes))
    }

    /// Reserves `bytes` of output memory for a consumer. The bytes must already be charged to the
    /// pool.
    fn grant(&mut self, outlet: OutletKey, number: u64, who: PerCoreConsumerKey, bytes: usize) {
        let (number, is_old) = (Some(number), false);
        self.grants.insert(
            who,
            OutputMemoryReservation {
                outlet,
                bytes,
                number,
                is_old,
            },
        );
        self.outlets[outlet].queued += 1;
    }

    fn end_grant(&mut self, who: PerCoreConsumerKey) -> Option<OutputMemoryReservation> {
        let grant = self.grants.remove(&who)?;
        self.outlets[grant.outlet].queued -= 1;
        self.release(grant.outlet, grant.bytes);
        Some(grant)
    }

    /// Shrinks the output memory reservation of each of a subscription's consumers to `kept` bytes,
    /// at the end of the subscription's dispatch pass.
    #[inline]
    pub(crate) fn end_pass(&mut self, sub: (TopicKey, SubscriptionKey), kept: usize) {
        if !self.grants.is_empty() {
            self.trim_grants(sub, kept);
        }
    }

    fn trim_grants(&mut self, (topic, sub): (TopicKey, SubscriptionKey), kept: usize) {
        let [first, last] = [0, u32::MAX].map(|it| (topic, sub, ConsumerKey::new(it)));
        for who in Vec::from_iter(self.grants.range(first..=last).map(|(who, _)| *who)) {
            match self.grants.get_mut(&who).filter(|_| kept > 0) {
                Some(grant) => {
                    let (key, excess) = (grant.outlet, grant.bytes.saturating_sub(kept));
                    grant.bytes -= excess;
                    self.release(key, excess);
                }
                None => _ = self.end_grant(who),
            }
        }
    }

    /// Returns whether a non-persistent message of `bytes` may stay in its receive buffer until it
    /// is written. Too many such buffers would stop the reads of all connections.
    pub(crate) fn may_borrow(&self, bytes: usize) -> bool {
        self.non_persistent + bytes <= self.part / 8
    }

    /// Returns whether any non-persistent message is not yet written.
    pub(crate) fn has_non_persistent(&self) -> bool {
        self.non_persistent > 0
    }

    /// Takes output memory for a delivery that cannot wait. Returns `false` if its connection
    /// already holds the maximum amount.
    pub(crate) fn admit_at_once(&mut self, key: OutletKey, bytes: usize) -> bool {
        let has_room = self.outlets[key].held < SHARE_MAX;
        if has_room {
            self.add(key, bytes);
        }
        has_room
    }

    /// Charges output bytes to a connection unconditionally. Non-persistent messages, and the bytes
    /// of a connection that is allowed to exceed the pool's size, do not reduce the memory
    /// available to others.
    #[inline(always)]
    pub(crate) fn add(&mut self, key: OutletKey, bytes: usize) {
        let outlet = &mut self.outlets[key];
        self.holders += usize::from(outlet.held == 0 && bytes > 0);
        outlet.held += bytes;
        if outlet.domain == TopicDomain::NonPersistent {
            self.non_persistent += bytes;
        } else if !self.overdrafts.contains(&key) {
            self.used += bytes;
            self.groups[outlet.tenant].held += bytes;
            self.groups[outlet.namespace].held += bytes;
        }
    }

    /// Returns output memory to the pool, for deliveries that were written to the socket or will
    /// not be sent.
    #[inline]
    pub(crate) fn release(&mut self, key: OutletKey, bytes: usize) {
        let outlet = &mut self.outlets[key];
        subtract!(outlet.held, bytes, "output of a connection");
        self.holders -= usize::from(outlet.held == 0 && bytes > 0);
        if self.overdrafts.contains(&key) {
            self.overdrafts.retain(|it| *it != key || outlet.held > 0);
        } else if outlet.domain == TopicDomain::NonPersistent {
            subtract!(self.non_persistent, bytes, "non-persistent output");
        } else {
            subtract!(self.used, bytes, "output of a core");
            for group in [outlet.tenant, outlet.namespace] {
                subtract!(self.groups[group].held, bytes, "output of a group");
            }
        }
        self.is_settled = false;
        if outlet.queued > 0 {
            self.nominate(key);
        }
        if self.reported > self.used {
            self.report();
        }
    }
}

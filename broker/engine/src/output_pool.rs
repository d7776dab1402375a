//! Admits the deliveries of a core's topics to memory, fairly between connections.
//!
//! A delivery counts from its dispatch until its session has written it. A connection may hold a *share* of the common
//! part, which falls as that fills. An entry that exceeds the share goes alone, on a *claim* to the part for its size.
//! Consumers wait in the order of their connection, and connections in the order of that part. A consumer whose turn
//! has come has a *grant*, which keeps the memory while its entry is read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rustc_hash::FxHashMap;
use vela_base::invariant::subtract;
use vela_limiter::{Admission, Budget};

use crate::client::SessionRef;
use crate::keys::{ConsumerKey, Key, OutletKey, SubscriptionKey, Table, TopicKey};
use crate::name::Domain;

/// The largest share of a connection, in bytes.
const SHARE_MAX: usize = 4 << 20;
/// What a consumer that has waited may deliver at once, so that reading its entries pays. Shares fall below it only
/// when very many connections hold output.
const PORTION: usize = 64 << 10;
/// The common part, in sixteenths of the pool.
const COMMON_PARTS: usize = 4;
/// The parts for claims: the largest entry of each, and its sixteenths. So small entries never wait for large ones.
const CLASSES: [(usize, u64); 3] = [(128 << 10, 2), (1088 << 10, 3), (usize::MAX, 7)];
/// The time between two reviews while consumers wait or have grants, in milliseconds.
const REVIEW_MS: u64 = 1000;

/// A consumer of this core.
pub(crate) type Recipient = (TopicKey, SubscriptionKey, ConsumerKey);

/// A place in the queue of a connection.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Ticket(OutletKey, u64);

/// The consumers that a connection has in one domain. Non-persistent messages cannot wait, so a steady flow of them
/// would keep the others from ever making a claim.
#[derive(Debug)]
struct Outlet {
    session: SessionRef,
    domain: Domain,
    consumers: u32,
    /// Its consumers that wait or have a grant.
    queued: u32,
    /// Bytes that are granted, or delivered and not written.
    held: usize,
    claim: Option<Claim>,
}

#[derive(Copy, Clone, Debug)]
struct Claim {
    class: u8,
    is_granted: bool,
}

#[derive(Debug)]
struct Grant {
    ticket: Ticket,
    bytes: usize,
    is_used: bool,
    /// Its consumer is still to be resumed. Until then no pass can use it, and so none may take it back.
    is_unannounced: bool,
    /// It was there at the last review.
    is_old: bool,
}

/// See the module. A consumer is in each map at most once.
#[derive(Debug)]
pub(crate) struct OutputPool {
    outlets: Table<OutletKey, Outlet>,
    by_session: FxHashMap<(SessionRef, Domain), OutletKey>,
    /// The size of the common part, and the bytes that connections without a claim hold.
    common: usize,
    used: usize,
    /// Connections that hold anything.
    holders: usize,
    classes: [Budget<OutletKey>; CLASSES.len()],
    /// Connections with a granted claim.
    claimants: BTreeSet<OutletKey>,
    /// The consumers that wait, each with the size of its next entry.
    waiting: BTreeMap<Ticket, (Recipient, usize)>,
    tickets: BTreeMap<Recipient, Ticket>,
    last_ticket: u64,
    grants: BTreeMap<Recipient, Grant>,
    /// Connections whose first waiting consumer may fit now.
    changed: BTreeSet<OutletKey>,
    woken: VecDeque<Recipient>,
    review_at: u64,
    wants_roll_call: bool,
}

impl Default for OutputPool {
    fn default() -> Self {
        Self {
            outlets: Table::default(),
            by_session: FxHashMap::default(),
            common: 0,
            used: 0,
            holders: 0,
            classes: CLASSES.map(|_| Budget::new(0)),
            claimants: BTreeSet::new(),
            waiting: BTreeMap::new(),
            tickets: BTreeMap::new(),
            last_ticket: 0,
            grants: BTreeMap::new(),
            changed: BTreeSet::new(),
            woken: VecDeque::new(),
            review_at: 0,
            wants_roll_call: false,
        }
    }
}

impl OutputPool {
    /// The pools of all cores, in 32nds of the working size.
    pub(crate) const PARTS: u64 = 6;

    pub(crate) fn resize(&mut self, bytes: u64) {
        let common = (bytes / 16) as usize * COMMON_PARTS;
        if std::mem::replace(&mut self.common, common) != common {
            for (class, (_, parts)) in self.classes.iter_mut().zip(CLASSES) {
                class.set_limit(bytes / 16 * parts);
            }
            self.serve_claims();
        }
    }

    /// Bytes that are held, and the size of the pool.
    pub(crate) fn usage(&self) -> (u64, u64) {
        let own = (self.used as u64, self.common as u64);
        (self.classes.iter()).fold(own, |sum, it| (sum.0 + it.used(), sum.1 + it.limit()))
    }

    /// The number of consumers that wait.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// What a connection holds, and its share.
    pub(crate) fn usage_of(&self, key: OutletKey) -> (usize, usize) {
        (self.outlets[key].held, self.share())
    }

    /// Adds a consumer of this session.
    pub(crate) fn join(&mut self, session: SessionRef, domain: Domain) -> OutletKey {
        let key = *self.by_session.entry((session, domain)).or_insert_with(|| {
            self.outlets.insert(Outlet {
                session,
                domain,
                consumers: 0,
                queued: 0,
                held: 0,
                claim: None,
            })
        });
        self.outlets[key].consumers += 1;
        key
    }

    /// Removes a consumer, with what it holds or waits for.
    pub(crate) fn leave(&mut self, key: OutletKey, who: Recipient, unwritten: usize) {
        if let Some(ticket) = self.tickets.remove(&who) {
            let is_first = self.first_waiting(key).is_some_and(|it| it.0 == ticket);
            if is_first && self.outlets[key].claim.is_some_and(|it| !it.is_granted) {
                self.end_claim(key);
            }
            self.waiting.remove(&ticket);
            self.outlets[key].queued -= 1;
        }
        self.end_grant(who);
        self.release(key, unwritten);
        self.outlets[key].consumers -= 1;
        if self.outlets[key].consumers == 0
            && let Some(gone) = self.outlets.remove(key)
        {
            self.by_session.remove(&(gone.session, gone.domain));
            self.changed.remove(&key);
        }
    }

    #[inline]
    fn half_of_free(&self) -> usize {
        (self.common.saturating_sub(self.used) / 2).min(SHARE_MAX)
    }

    /// Half of what is free, but at least an equal part of a quarter. The sum of those parts grows with the logarithm
    /// of the connections.
    fn share(&self) -> usize {
        let equal = self.common / 4 / self.holders.max(1);
        self.half_of_free().max(equal.min(PORTION))
    }

    fn fits(&self, key: OutletKey, bytes: usize) -> bool {
        let outlet = &self.outlets[key];
        outlet.claim.is_none() && outlet.held + bytes <= self.share()
    }

    /// Counts a delivery if it is admitted. If not, the consumer waits until it is [woken](Self::next_woken).
    #[inline]
    pub(crate) fn admit(&mut self, key: OutletKey, who: Recipient, bytes: usize) -> bool {
        let share = self.half_of_free();
        let outlet = &mut self.outlets[key];
        if outlet.queued > 0 || outlet.claim.is_some() || outlet.held + bytes > share {
            return self.admit_in_turn(key, who, bytes);
        }
        self.holders += usize::from(outlet.held == 0);
        outlet.held += bytes;
        self.used += bytes;
        true
    }

    #[inline(never)]
    fn admit_in_turn(&mut self, key: OutletKey, who: Recipient, bytes: usize) -> bool {
        // A grant may be for an estimate.
        if let Some(grant) = self.grants.get_mut(&who)
            && bytes <= grant.bytes + grant.bytes / 8
        {
            let covered = bytes.min(grant.bytes);
            (grant.bytes, grant.is_used) = (grant.bytes - covered, true);
            self.add(key, bytes - covered);
            return true;
        }
        let unused = self.end_grant(who).filter(|it| !it.is_used);
        let ticket = unused.map_or_else(|| self.next_ticket(key), |it| it.ticket);
        let is_admitted = self.enter(ticket, who, bytes);
        if is_admitted {
            self.add(key, bytes);
        }
        is_admitted
    }

    /// [`Self::admit`] for an entry of about this size that has to be read first: the consumer gets a grant.
    pub(crate) fn reserve(&mut self, key: OutletKey, who: Recipient, bytes: usize) -> bool {
        if self.grants.contains_key(&who) {
            return true;
        }
        let ticket = self.next_ticket(key);
        let is_admitted = self.enter(ticket, who, bytes);
        if is_admitted {
            self.grant(ticket, who, bytes, false);
        }
        is_admitted
    }

    fn next_ticket(&mut self, key: OutletKey) -> Ticket {
        self.last_ticket += 1;
        Ticket(key, self.last_ticket)
    }

    /// True if it is the consumer's turn and there is room. Otherwise queues it.
    fn enter(&mut self, ticket: Ticket, who: Recipient, bytes: usize) -> bool {
        let key = ticket.0;
        let is_first = self.first_waiting(key).is_none_or(|it| ticket < it.0);
        if is_first && (self.fits(key, bytes) || self.claim(key, bytes)) {
            return true;
        }
        self.waiting.insert(ticket, (who, bytes));
        self.tickets.insert(who, ticket);
        self.outlets[key].queued += 1;
        false
    }

    fn first_waiting(&self, key: OutletKey) -> Option<(Ticket, usize)> {
        let mut queue = self.waiting.range(Ticket(key, 0)..=Ticket(key, u64::MAX));
        queue.next().map(|(ticket, (_, bytes))| (*ticket, *bytes))
    }

    /// Makes a claim for a connection that holds nothing. True if that is granted at once.
    fn claim(&mut self, key: OutletKey, bytes: usize) -> bool {
        let outlet = &mut self.outlets[key];
        let class = CLASSES.partition_point(|(largest, _)| *largest < bytes);
        let is_free = outlet.held == 0 && outlet.claim.is_none();
        let Some(part) = self.classes.get_mut(class).filter(|_| is_free) else {
            return false;
        };
        let is_granted = part.admit(key, bytes as u64) == Admission::Granted;
        let class = class as u8;
        outlet.claim = Some(Claim { class, is_granted });
        self.claimants.extend(is_granted.then_some(key));
        is_granted
    }

    fn end_claim(&mut self, key: OutletKey) {
        let outlet = &mut self.outlets[key];
        let class = outlet.claim.take().map(|it| usize::from(it.class));
        if let Some(part) = class.and_then(|it| self.classes.get_mut(it)) {
            part.release(key);
            self.claimants.remove(&key);
            self.serve_claims();
        }
    }

    fn serve_claims(&mut self) {
        while let Some(key) = self.classes.iter_mut().find_map(Budget::next_granted) {
            let outlet = &mut self.outlets[key];
            outlet.claim.iter_mut().for_each(|it| it.is_granted = true);
            self.claimants.insert(key);
            if let Some((ticket, bytes)) = self.first_waiting(key) {
                self.wake(ticket, bytes);
            }
        }
    }

    /// Ends a wait, with a grant unless that is of no bytes.
    fn wake(&mut self, ticket: Ticket, bytes: usize) {
        if let Some((who, _)) = self.waiting.remove(&ticket) {
            self.tickets.remove(&who);
            self.outlets[ticket.0].queued -= 1;
            if bytes > 0 {
                self.grant(ticket, who, bytes, true);
            }
            self.woken.push_back(who);
        }
    }

    fn grant(&mut self, ticket: Ticket, who: Recipient, bytes: usize, is_unannounced: bool) {
        let grant = Grant {
            ticket,
            bytes,
            is_used: false,
            is_unannounced,
            is_old: false,
        };
        self.grants.insert(who, grant);
        self.outlets[ticket.0].queued += 1;
        self.add(ticket.0, bytes);
    }

    fn end_grant(&mut self, who: Recipient) -> Option<Grant> {
        let grant = self.grants.remove(&who)?;
        self.outlets[grant.ticket.0].queued -= 1;
        self.release(grant.ticket.0, grant.bytes);
        Some(grant)
    }

    /// A subscription's dispatch pass has ended: takes back all but so many bytes of each of its grants.
    #[inline]
    pub(crate) fn end_pass(&mut self, sub: (TopicKey, SubscriptionKey), kept: usize) {
        if !self.grants.is_empty() {
            self.trim_grants(sub, kept);
        }
    }

    fn trim_grants(&mut self, (topic, sub): (TopicKey, SubscriptionKey), kept: usize) {
        let [first, last] = [0, u32::MAX].map(|it| (topic, sub, ConsumerKey::new(it)));
        let grants = self
            .grants
            .range(first..=last)
            .filter(|(_, it)| !it.is_unannounced);
        for who in Vec::from_iter(grants.map(|(who, _)| *who)) {
            match self.grants.get_mut(&who).filter(|_| kept > 0) {
                Some(grant) => {
                    let (key, excess) = (grant.ticket.0, grant.bytes.saturating_sub(kept));
                    grant.bytes -= excess;
                    self.release(key, excess);
                }
                None => _ = self.end_grant(who),
            }
        }
    }

    /// Counts a delivery that cannot wait, unless its connection has the largest share already.
    pub(crate) fn admit_at_once(&mut self, key: OutletKey, bytes: usize) -> bool {
        let has_room = self.outlets[key].held < SHARE_MAX;
        if has_room {
            self.add(key, bytes);
        }
        has_room
    }

    /// Counts bytes, whatever the pool holds.
    pub(crate) fn add(&mut self, key: OutletKey, bytes: usize) {
        let outlet = &mut self.outlets[key];
        self.holders += usize::from(outlet.held == 0 && bytes > 0);
        outlet.held += bytes;
        if !outlet.has_claim() {
            self.used += bytes;
        }
    }

    /// Bytes were written, or will not be delivered.
    #[inline]
    pub(crate) fn release(&mut self, key: OutletKey, bytes: usize) {
        let outlet = &mut self.outlets[key];
        subtract!(outlet.held, bytes, "output of a connection");
        self.holders -= usize::from(outlet.held == 0 && bytes > 0);
        if outlet.queued > 0 {
            self.changed.insert(key);
        }
        if !outlet.has_claim() {
            subtract!(self.used, bytes, "bytes of the common output");
        } else if outlet.held == 0 {
            self.end_claim(key);
        }
    }

    /// Whether [`Self::next_woken`] may have a consumer.
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.woken.is_empty() || !self.changed.is_empty()
    }

    /// The next consumer that has ceased to wait. It may have left since.
    pub(crate) fn next_woken(&mut self) -> Option<Recipient> {
        while self.woken.is_empty() {
            let key = self.changed.pop_first()?;
            while let Some((ticket, bytes)) = self.first_waiting(key) {
                let portion = bytes.max(PORTION.min(self.share()));
                if self.fits(key, portion) {
                    self.wake(ticket, portion);
                } else if self.claim(key, bytes) {
                    self.wake(ticket, bytes);
                } else {
                    break;
                }
            }
        }
        let who = self.woken.pop_front()?;
        if let Some(grant) = self.grants.get_mut(&who) {
            grant.is_unannounced = false;
        }
        Some(who)
    }

    /// Whether a consumer is in a queue.
    pub(crate) fn keeps_waiting(&self, who: Recipient) -> bool {
        self.tickets.contains_key(&who)
    }

    /// When [`Self::review`] is due, in monotonic milliseconds.
    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        (!self.grants.is_empty() || !self.waiting.is_empty()).then_some(self.review_at)
    }

    /// A holder did not read. Those that wait may not either, and finding that out one by one would take seconds for each.
    pub(crate) fn plan_roll_call(&mut self) {
        self.wants_roll_call = true;
    }

    /// The sessions whose claims wait, if they are to show a sign of life.
    pub(crate) fn take_roll_call(&mut self) -> Vec<SessionRef> {
        if !std::mem::take(&mut self.wants_roll_call) {
            return Vec::new();
        }
        let waits = |it: &&Outlet| it.claim.is_some_and(|claim| !claim.is_granted);
        Vec::from_iter(self.outlets.values().filter(waits).map(|it| it.session))
    }

    /// Takes back the grants whose reads take long. Returns the sessions for whose memory other connections wait.
    pub(crate) fn review(&mut self, now_ms: u64) -> Vec<SessionRef> {
        self.review_at = now_ms + REVIEW_MS;
        let grants = self.grants.iter_mut();
        let old =
            grants.filter_map(|(who, it)| std::mem::replace(&mut it.is_old, true).then_some(*who));
        for who in Vec::from_iter(old) {
            // The next reads may hang too, so all ask anew. Only those whose entries are there will queue again.
            let key = self
                .end_grant(who)
                .filter(|it| it.bytes > 0)
                .map(|it| it.ticket.0);
            while let Some((ticket, _)) = key.and_then(|key| self.first_waiting(key)) {
                self.wake(ticket, 0);
            }
        }
        let wanted = self.claimants.iter().filter_map(|key| {
            let outlet = &self.outlets[*key];
            let part = self.classes.get(usize::from(outlet.claim?.class))?;
            (part.waiting() > 0).then_some(outlet.session)
        });
        wanted.collect()
    }

    /// Checks the counts against the consumers' unwritten bytes, and that nobody waits for nothing.
    pub(crate) fn audit(&self, consumers: usize, unwritten: usize) -> Result<(), String> {
        let sum = |of: fn(&Outlet) -> usize| self.outlets.values().map(of).sum::<usize>();
        let granted: usize = self.grants.values().map(|it| it.bytes).sum();
        let is_forgotten = |(key, it): (OutletKey, &Outlet)| {
            let waits = self.first_waiting(key).is_some();
            match it.claim {
                None => waits && it.held == 0 && !self.changed.contains(&key),
                Some(claim) if claim.is_granted => it.held == 0,
                Some(_) => !waits || it.held > 0,
            }
        };
        let agrees = sum(|it| it.consumers as usize) == consumers
            && sum(|it| it.held) == unwritten + granted
            && sum(|it| if it.has_claim() { 0 } else { it.held }) == self.used
            && sum(|it| usize::from(it.held > 0)) == self.holders
            && sum(|it| it.queued as usize) == self.waiting.len() + self.grants.len()
            && !self.outlets.iter().any(is_forgotten);
        match agrees {
            true => Ok(()),
            false => Err(format!(
                "{consumers} consumers have {unwritten} bytes unwritten: {self:?}"
            )),
        }
    }
}

impl Outlet {
    #[inline]
    fn has_claim(&self) -> bool {
        self.claim.is_some_and(|it| it.is_granted)
    }
}

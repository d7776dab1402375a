//! The requests that were recently refused, for the log and for `vela why`.
//!
//! A refusal is kept on the core of its topic, which forgets it when it admits the same client,
//! whichever connection that client then uses.

use std::collections::{BTreeMap, VecDeque};

use super::authorization::Operation;
use crate::admin::diagnosis::{RefusalKind, RefusedRequest};
use crate::base::client::{ClientSessionRef, host};
use crate::base::principal::Principal;
use crate::base::time::Now;
use crate::name::TopicName;

/// Maximum number of distinct refusals that a core keeps. Beyond that, the least recently repeated
/// one is forgotten: first those without a topic, which need no credentials, and then those of the
/// tenant that has the most.
const REFUSALS_MAX: usize = 128;
/// Maximum number of partitions of one topic for which a client's refusals are kept. Beyond that, the
/// newest replaces the oldest.
const PARTITIONS_MAX: usize = 8;
/// How long a refusal counts as recent, in milliseconds. Clients wait up to a minute between two
/// attempts.
const RECENT_MS: u64 = 120_000;
/// The period in which a core logs a refusal once, and [`LINES`] refusals in all, in milliseconds.
const QUIET_MS: u64 = 60_000;
const LINES: usize = 30;
/// For how long the members of a V5 consumer group may refuse each other a segment, in milliseconds.
const HANDOVER_MS: u64 = 20_000;

/// The client that sent a request, and the kind of that request. The topic is kept separately.
#[derive(Debug)]
pub(crate) struct Applicant {
    pub(crate) request: RefusedRequest,
    /// The permission that the request needs on its topic, if that is known.
    pub(crate) operation: Option<Operation>,
    pub(crate) subscription: Option<Box<str>>,
    /// The name of the producer or consumer.
    pub(crate) name: Option<Box<str>>,
    /// Whether the application has chosen `name`, so that its next attempt has the same.
    pub(crate) keeps_name: bool,
    pub(crate) principal: Option<Principal>,
    pub(crate) session: ClientSessionRef,
    /// The client's `host:port`.
    pub(crate) address: String,
}

impl Applicant {
    fn lasting_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|_| self.keeps_name)
    }
}

/// A request that was refused, with the number of times that has happened.
#[derive(Debug)]
pub struct Refusal {
    pub(crate) who: Applicant,
    pub(crate) topic: Option<TopicName>,
    pub(crate) kind: RefusalKind,
    /// The error message that the client has received.
    pub(crate) text: String,
    /// Whether the role lacked the permission for [`Applicant::operation`].
    pub(crate) lacked_permission: bool,
    /// Whether the topic's namespace existed, and whether the topic was partitioned or scalable.
    pub(crate) existence: [bool; 2],
    pub(crate) times: u64,
    /// Time of the first refusal, in milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
    /// Times of the last refusal, and from which it may be logged again, in monotonic milliseconds.
    pub(crate) last_ms: u64,
    pub(crate) quiet_until_ms: u64,
}

impl Refusal {
    /// Whether only the topic's admission of the client shows that the cause is gone.
    pub(crate) fn awaits_admission(&self) -> bool {
        use RefusedRequest::{Consumer, Producer};
        matches!(self.who.request, Producer | Consumer) && !self.lacked_permission
    }

    fn is_recent(&self, now: Now) -> bool {
        now.ms.saturating_sub(self.last_ms) < RECENT_MS
    }

    /// Whether this may be a V5 stream consumer that has met the previous owner of a segment. Its
    /// group can assign the segment again, so that the consumer is never admitted.
    fn is_handover(&self, now: Now) -> bool {
        self.kind == RefusalKind::Busy
            && self.who.request == RefusedRequest::Consumer
            && (self.who.name.as_ref()).is_some_and(|it| it.contains("-seg-"))
            && now.wall_ms_of(self.last_ms) < self.since_ms + HANDOVER_MS
    }

    fn tenant(&self) -> Option<&str> {
        self.topic.as_ref().map(TopicName::tenant)
    }

    /// Whether both concern the same client and topic, though perhaps different partitions.
    fn resembles(&self, other: &Refusal) -> bool {
        let bases = [self, other].map(|it| it.topic.as_ref().map(TopicName::base));
        let (one, two) = (&self.who, &other.who);
        (self.kind, one.request) == (other.kind, two.request)
            && matches!(bases, [own, others] if own == others)
            && (&one.subscription, &one.principal) == (&two.subscription, &two.principal)
            && one.lasting_name() == two.lasting_name()
            && host(&one.address) == host(&two.address)
    }

    /// Names are logged as strings, so that they are escaped.
    fn log(&self, unlogged: u64) {
        let who = &self.who;
        tracing::info!(
            request = ?who.request,
            topic = self.topic.as_ref().map(TopicName::as_str),
            subscription = who.subscription.as_deref(),
            name = who.name.as_deref(),
            role = who.principal.as_ref().map(Principal::client),
            peer = %who.address,
            cause = self.text.as_str(),
            times = self.times,
            unlogged = (unlogged > 0).then_some(unlogged),
            "a client is refused"
        );
    }
}

/// A core's recent refusals, the least recently repeated first.
#[derive(Debug, Default)]
pub(crate) struct RefusalLog {
    recent: VecDeque<Refusal>,
    /// The end of the period of the lines in `logged`, in monotonic milliseconds.
    period_end_ms: u64,
    /// The tenant of each line.
    logged: Vec<Option<Box<str>>>,
    /// The refusals that had no room in the log since its last line.
    unlogged: u64,
}

impl RefusalLog {
    /// Keeps a refusal, and logs it unless that was done a short while ago.
    pub(crate) fn record(&mut self, mut refusal: Refusal, now: Now) {
        self.recent.retain(|it| it.is_recent(now));
        (refusal.since_ms, refusal.last_ms) = (now.wall_ms, now.ms);
        let similar = self.recent.iter().filter(|it| it.resembles(&refusal));
        refusal.quiet_until_ms = similar.map(|it| it.quiet_until_ms).max().unwrap_or(0);
        let repeats = |it: &Refusal| it.topic == refusal.topic && it.resembles(&refusal);
        let same = self.recent.iter().position(repeats);
        if let Some(earlier) = same.and_then(|index| self.recent.remove(index)) {
            refusal.times += earlier.times;
            refusal.since_ms = earlier.since_ms;
        }
        if now.ms >= self.period_end_ms {
            self.period_end_ms = now.ms + QUIET_MS;
            self.logged.clear();
        }
        let is_due = now.ms >= refusal.quiet_until_ms && !refusal.is_handover(now);
        // The second half of the lines is for tenants that have none yet.
        let tenant = refusal.tenant();
        let is_first = || !self.logged.iter().any(|it| it.as_deref() == tenant);
        let lines = self.logged.len();
        if is_due && (lines < LINES / 2 || lines < LINES && is_first()) {
            self.logged.push(tenant.map(Box::from));
            refusal.log(std::mem::take(&mut self.unlogged));
            refusal.quiet_until_ms = now.ms + QUIET_MS;
        } else if is_due {
            self.unlogged += 1;
        }
        let mut similar = (self.recent.iter().enumerate()).filter(|(_, it)| it.resembles(&refusal));
        if let Some((oldest, _)) = similar.next()
            && similar.count() + 1 >= PARTITIONS_MAX
        {
            self.recent.remove(oldest);
        }
        if self.recent.len() == REFUSALS_MAX {
            let mut counts = BTreeMap::<_, usize>::new();
            for each in &self.recent {
                *counts.entry(each.tenant()).or_default() += 1;
            }
            let largest = counts
                .into_iter()
                .max_by_key(|(tenant, count)| (tenant.is_none(), *count));
            let tenant = largest.and_then(|(tenant, _)| tenant);
            let oldest = self.recent.iter().position(|it| it.tenant() == tenant);
            self.recent.remove(oldest.unwrap_or(0));
        }
        self.recent.push_back(refusal);
    }

    /// Forgets the refusals of a client that `topic` has now admitted from `address`: a consumer of
    /// `subscription`, or else the producer `name`.
    pub(crate) fn admitted(
        &mut self,
        topic: &TopicName,
        (subscription, name): (Option<&str>, &str),
        address: &str,
    ) {
        self.recent.retain(|it @ Refusal { who, .. }| {
            let is_same = match who.request {
                RefusedRequest::Lookup => true,
                RefusedRequest::Consumer => who.subscription.as_deref() == subscription,
                RefusedRequest::Producer => {
                    subscription.is_none() && who.lasting_name().is_none_or(|it| it == name)
                }
                RefusedRequest::Message | RefusedRequest::Connection => false,
            };
            let names = |it: &TopicName| it == topic || it.as_str() == topic.base();
            // Another role on the same host may have been admitted.
            it.lacked_permission
                || !(is_same
                    && it.topic.as_ref().is_some_and(names)
                    && host(&who.address) == host(address))
        });
    }

    /// Forgets the refusals for a shard that returns to this core, because its topics may have
    /// admitted those clients elsewhere.
    pub(crate) fn forget_shard(&mut self, shard: u32, shards: u32) {
        let is_in = |topic: &TopicName| topic.shard(shards) == shard;
        (self.recent).retain(|it| !(it.awaits_admission() && it.topic.as_ref().is_some_and(is_in)));
    }

    pub(crate) fn recent(&self, now: Now) -> impl Iterator<Item = &Refusal> {
        self.recent
            .iter()
            .filter(move |it| it.is_recent(now) && !it.is_handover(now))
    }
}

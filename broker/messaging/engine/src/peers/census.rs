//! The census: a periodic poll of the topics that a namespace has on all brokers, for topic list
//! watchers and `maxTopicsPerNamespace`.
//!
//! While a core has watchers, it asks the other brokers twice a second for the [`TopicSetDigest`]
//! (count and checksum) of each watched namespace. If that differs from the digest of the names
//! known to the core, the core lists the namespace and sends the difference to the watchers. A
//! digest may be wrong while shards move or brokers die, but a listing is either complete or fails.
//! So watchers never see a false deletion, and the next poll finds any missed change.
//!
//! Core 0 also polls the namespaces that have a topic limit, and passes the counts on to the other
//! cores.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::calls::{PeerRequestPurpose, PendingPeerRequests};
use crate::admin::calls::PeerBrokerQuery;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::context::namespaces::{NamespaceTopicAndTrafficStats, OTHER_BROKERS};
use crate::message::{ClientSessionRef, CpuCoreMessage, SessionMessage, TopicListScope};
use crate::name::TopicDomain;
use crate::watch::TopicSetDigest;

/// Interval between the end of one poll of other brokers' topic counts and the next, in
/// milliseconds.
const INTERVAL_MS: u64 = 500;
/// After listing a namespace's topics across the cluster, the next listing is delayed by one
/// millisecond per this many names, so that a long list that keeps changing is fetched less often.
const NAMES_PER_MS: usize = 50;
/// Maximum number of sessions that wait for the next listing of one namespace. Further watchers get
/// a temporary error.
const MAX_WAITING: usize = 8192;

/// A namespace that has topic list watchers on this core. At most one listing is in flight, so
/// listings cannot be reordered.
#[derive(Default)]
struct WatchedNamespace {
    /// The last topic list, sorted, with its count and checksum.
    known: Option<(Vec<Arc<str>>, TopicSetDigest)>,
    /// While a listing of the namespace's topics is in flight: the sessions whose new topic list
    /// watchers start with its result.
    listing: Option<Vec<ClientSessionRef>>,
    /// The sessions whose topic list watchers arrived after the running topic listing was
    /// requested. They start with the next listing.
    later: Vec<ClientSessionRef>,
    /// The earliest time at which the periodic poll may list the namespace's topics again, in
    /// monotonic milliseconds.
    rests_until: u64,
}

impl WatchedNamespace {
    fn list(
        &mut self,
        cx: &mut EngineContext,
        calls: &mut PendingPeerRequests,
        namespace: &str,
        now: Now,
    ) {
        if self.listing.is_none() {
            self.listing = Some(std::mem::take(&mut self.later));
            let question = PeerBrokerQuery::Topics(namespace.to_owned());
            calls.make(
                cx,
                question,
                PeerRequestPurpose::Watched(namespace.to_owned()),
                now,
            );
        }
    }
}

#[derive(Copy, Clone, Default)]
enum TopicPollSchedule {
    /// No namespace's topic count needs to be polled from other brokers.
    #[default]
    Idle,
    /// The next poll of topic counts is due at this time, in monotonic milliseconds.
    Due(u64),
    Running,
}

/// Periodically polls other brokers for the topics of namespaces that are watched or have a topic
/// limit.
#[derive(Default)]
pub(super) struct PeerTopicListPoller {
    watched: BTreeMap<String, WatchedNamespace>,
    /// On core 0, the cached set of namespaces that have a topic limit; `None` if it must be
    /// recomputed.
    limited: Option<BTreeSet<String>>,
    schedule: TopicPollSchedule,
}

impl PeerTopicListPoller {
    pub(super) fn limits_changed(&mut self, cx: &mut EngineContext) {
        if cx.core == 0 {
            self.limited = None;
            self.plan(cx, 0);
        }
    }

    fn plan(&mut self, cx: &mut EngineContext, at: u64) {
        if let TopicPollSchedule::Idle = self.schedule {
            self.schedule = TopicPollSchedule::Due(at);
            cx.wake_for_peers(at);
        }
    }

    /// Registers a session's new topic list watcher, which waits for its initial list.
    pub(super) fn watch(
        &mut self,
        cx: &mut EngineContext,
        calls: &mut PendingPeerRequests,
        session: ClientSessionRef,
        namespace: String,
        now: Now,
    ) {
        let watched = self.watched.entry(namespace.clone()).or_default();
        // The queue of sessions waiting for a topic list may include sessions that have ended, so
        // its length needs its own limit.
        if watched.later.len() >= MAX_WAITING {
            let text = format!("{MAX_WAITING} watchers wait for this list; try again");
            return cx.post_to_session(session, SessionMessage::NoTopics { session, text });
        }
        watched.later.push(session);
        watched.list(cx, calls, &namespace, now);
        self.plan(cx, now.ms + INTERVAL_MS);
    }

    pub(super) fn run_if_due(
        &mut self,
        cx: &mut EngineContext,
        calls: &mut PendingPeerRequests,
        now: Now,
    ) {
        match self.schedule {
            TopicPollSchedule::Due(at) if at <= now.ms => self.schedule = TopicPollSchedule::Idle,
            TopicPollSchedule::Due(at) => return cx.wake_for_peers(at),
            TopicPollSchedule::Idle | TopicPollSchedule::Running => return,
        }
        let watchers = &cx.watch.by_namespace;
        self.watched
            .retain(|name, watched| watched.listing.is_some() || watchers.has(name));
        let limited = self.limited.get_or_insert_with(|| match cx.core {
            0 => cx.metadata.limited(cx.settings.policies.max_topics),
            _ => BTreeSet::new(),
        });
        let watched = self.watched.keys().filter(|name| !limited.contains(*name));
        let names: Vec<String> = watched.chain(limited.iter()).cloned().collect();
        if !names.is_empty() {
            self.schedule = TopicPollSchedule::Running;
            let question = PeerBrokerQuery::Tallies(names.clone());
            calls.make(cx, question, PeerRequestPurpose::Census(names), now);
        }
    }

    /// Handles the other brokers' topic counts. A failed poll is ignored, because the next poll
    /// makes up for it.
    pub(super) fn counted(
        &mut self,
        cx: &mut EngineContext,
        calls: &mut PendingPeerRequests,
        own: &NamespaceTopicAndTrafficStats,
        names: &[String],
        others: Result<Vec<TopicSetDigest>, String>,
        now: Now,
    ) {
        self.schedule = TopicPollSchedule::Idle;
        self.plan(cx, now.ms + INTERVAL_MS);
        let others = others.inspect_err(|error| tracing::debug!(error, "a census has failed"));
        for (name, tally) in names.iter().zip(others.into_iter().flatten()) {
            if self.limited.as_ref().is_some_and(|all| all.contains(name))
                && own.of_other_brokers(name) != tally
            {
                for core in 0..cx.cores {
                    let message = CpuCoreMessage::TopicCount {
                        from: OTHER_BROKERS,
                        namespace: name.clone(),
                        tally,
                    };
                    cx.post(core, message);
                }
            }
            let all = own.of_this_broker(name).plus(tally);
            if let Some(watched) = self.watched.get_mut(name)
                && watched.rests_until <= now.ms
                && watched.known.as_ref().is_none_or(|known| known.1 != all)
            {
                watched.list(cx, calls, name, now);
            }
        }
    }

    /// Handles the result of listing a watched namespace's topics.
    pub(super) fn listed(
        &mut self,
        cx: &mut EngineContext,
        calls: &mut PendingPeerRequests,
        namespace: &str,
        names: Result<Vec<String>, String>,
        now: Now,
    ) {
        let Some(watched) = self.watched.get_mut(namespace) else {
            return vela_base::broken!("{namespace} was listed and is not watched");
        };
        let scope = TopicListScope {
            namespace: namespace.to_owned(),
            domains: &[TopicDomain::Persistent],
        };
        let names = names.map(|names| scope.select(names));
        for session in watched.listing.take().into_iter().flatten() {
            let message = match names.clone() {
                Ok(names) => SessionMessage::Topics { session, names },
                Err(text) => SessionMessage::NoTopics { session, text },
            };
            cx.post_to_session(session, message);
        }
        if let Ok(names) = names {
            if let Some((known, _)) = &watched.known {
                for (name, created) in differences(known, &names) {
                    cx.watch
                        .topic_changed(&cx.account, namespace, name, created);
                }
            }
            let tallies = names.iter().map(|name| TopicSetDigest::of(name));
            let tally = tallies.fold(TopicSetDigest::default(), TopicSetDigest::plus);
            watched.rests_until = now.ms + (names.len() / NAMES_PER_MS) as u64;
            watched.known = Some((names, tally));
        }
        if !watched.later.is_empty() {
            watched.list(cx, calls, namespace, now);
        }
    }
}

/// Returns the names that occur in only one of two sorted lists, each with `true` if it was added
/// and `false` if it was removed.
fn differences<'a>(old: &'a [Arc<str>], new: &'a [Arc<str>]) -> Vec<(&'a Arc<str>, bool)> {
    let (mut old, mut changes) = (old.iter().peekable(), Vec::new());
    for name in new {
        while let Some(gone) = old.next_if(|known| *known < name) {
            changes.push((gone, false));
        }
        if old.next_if_eq(&name).is_none() {
            changes.push((name, true));
        }
    }
    changes.extend(old.map(|gone| (gone, false)));
    changes
}

//! Lists of the topics of a namespace: GET_TOPICS_OF_NAMESPACE, and topic list watchers (PIP-145).

mod listing;

use std::collections::BTreeMap;
use std::sync::Arc;

use vela_proto::{self as proto, ServerError, command_get_topics_of_namespace::Mode};

use self::listing::{PendingTopicListing, TopicListingPurpose, pattern_fingerprint};
use super::{ConnectionStage, PerCoreSessions, SessionConnection, WRITTEN_BELOW};
use crate::base::error_code;
use crate::base::time::Now;
use crate::context::EngineContext;
use crate::message::{CpuCoreMessage, CrossBrokerOperationMessage, TopicListScope};
use crate::name::{MAX_ENTITY, TopicDomain, TopicName};
use crate::watch::discovery::TopicDiscoveries;
use crate::watch::{TopicListWatcher, TopicPattern, TopicPatternError, is_full_page, topics_hash};
use crate::wire::reply;
use vela_base::invariant::{broken, subtract};
use vela_base::sparse::LazyBoxedCollection;

/// The highest value of `subscriptionPatternMaxLength`. A longer pattern is always left to the client.
const LONGEST_PATTERN: usize = 1000;
/// Bytes of created and deleted topics' names that are matched against the patterns of watchers per
/// event loop iteration. The other watchers see the change in later iterations.
const CHANGE_BYTES: usize = 128 << 10;
/// Maximum number of watchers of an ended session that are removed per event loop iteration.
const WATCHERS_CLOSED_PER_TURN: usize = 128;

/// Compiles a pattern. Unless it is small, that ends the iteration's budget for expensive commands.
fn compile(cx: &mut EngineContext, text: &str) -> Result<TopicPattern, TopicPatternError> {
    let pattern = TopicPattern::parse(text);
    if !pattern.as_ref().is_ok_and(TopicPattern::is_small) {
        cx.turn_units = 0;
    }
    pattern
}

/// The topic list watchers of a session, by the ids that its client chose.
type SessionTopicListWatchers = BTreeMap<u64, TopicListWatcher>;

/// Whether the text has the form `tenant/namespace`. Watchers keep it, so it is bounded like the parts of a topic name.
fn is_namespace(text: &str) -> bool {
    let fits = |part: &str| (1..=MAX_ENTITY).contains(&part.len());
    matches!(text.split('/').collect::<Vec<_>>().as_slice(), [tenant, namespace] if fits(tenant) && fits(namespace))
}

/// The list requests and watchers of one session.
#[derive(Default)]
pub(super) struct SessionTopicListState {
    /// The topic listing in progress. Only one runs at a time, because a short request may have a
    /// large response. Further frames wait for it.
    listing: Option<Box<PendingTopicListing>>,
    watchers: LazyBoxedCollection<SessionTopicListWatchers>,
    discoveries: Option<Box<TopicDiscoveries>>,
    /// Whether a topic list watcher has changes to send, and the session is in the core's list of
    /// such sessions.
    dirty: bool,
}

impl SessionTopicListState {
    pub(super) fn is_listing(&self) -> bool {
        self.listing.is_some()
    }

    /// Whether the session neither lists nor watches topics.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_listing() && self.watchers.is_empty() && !self.dirty
    }

    /// Returns whether all of the session's frames must wait for the running topic listing.
    #[inline]
    pub(super) fn holds_frames(&self) -> bool {
        self.listing.as_ref().is_some_and(|it| !it.of_cluster)
    }

    /// The namespace of each watcher.
    pub(super) fn namespaces(&self) -> impl Iterator<Item = &str> {
        self.watchers.values().map(|watcher| &*watcher.namespace)
    }

    /// Returns whether a LOOKUP may come from a pattern consumer that has just found the topic.
    pub(super) fn looked_up(&mut self, topic: &TopicName, now: Now) -> bool {
        (self.discoveries.as_mut()).is_some_and(|it| it.looked_up(topic, now.ms))
    }

    pub(super) fn list(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        request: proto::CommandGetTopicsOfNamespace,
    ) {
        let request_id = request.request_id;
        if !is_namespace(&request.namespace) {
            return conn.protocol_error(cx);
        }
        let settings = &cx.settings;
        let limit = settings.subscription_pattern_max_length as usize;
        let asked = (
            pattern_fingerprint(request.topics_pattern()),
            request.topics_hash,
        );
        let mut pattern = request.topics_pattern.filter(|pattern| {
            settings.enable_broker_side_subscription_pattern_evaluation
                && TopicPattern::length(pattern) <= LONGEST_PATTERN
        });
        let long_pattern = pattern.take_if(|it| TopicPattern::length(it) > limit);
        let pattern = match pattern.as_deref().map(|it| compile(cx, it)) {
            None => None,
            Some(Ok(pattern)) => Some(pattern),
            // The broker cannot apply this pattern. The response says that nothing was filtered, so
            // the client filters the topics itself.
            Some(Err(TopicPatternError::Unsupported(_))) => None,
            Some(Err(error)) => {
                // Use `NotAllowedError`, because clients would retry after any more specific error
                // code.
                let text = error.to_string();
                return conn.send_error(cx, request_id, ServerError::NotAllowedError, text);
            }
        };
        let scope = TopicListScope {
            namespace: request.namespace,
            domains: match request.mode.and_then(|m| Mode::try_from(m).ok()) {
                Some(Mode::NonPersistent) => &[TopicDomain::NonPersistent],
                Some(Mode::All) => &TopicDomain::ALL,
                Some(Mode::Persistent) | None => &[TopicDomain::Persistent],
            },
        };
        let answer = TopicListingPurpose::List(pattern);
        let mut listing = PendingTopicListing::new(request_id, asked, answer, scope);
        listing.long_pattern = long_pattern;
        self.collect(conn, cx, listing);
    }

    /// Asks every core for its part of a namespace's topic list, or in a cluster asks all brokers.
    fn collect(
        &mut self,
        conn: &SessionConnection,
        cx: &mut EngineContext,
        mut listing: Box<PendingTopicListing>,
    ) {
        listing.names.clear();
        listing.unfinished.clear();
        listing.matched.clear();
        (listing.charged, listing.bytes) = (0, 0);
        if cx.cluster.is_some() {
            let (session, scope) = (conn.me, listing.scope.clone());
            cx.post_for_peers(match listing.answer {
                TopicListingPurpose::List(_) => {
                    CrossBrokerOperationMessage::List { session, scope }
                }
                TopicListingPurpose::Watcher(_) => CrossBrokerOperationMessage::Watch {
                    session,
                    namespace: scope.namespace,
                },
            });
            (listing.missing, listing.of_cluster) = (1, true);
            self.listing = Some(listing);
            return;
        }
        (listing.missing, listing.routing) = (cx.cores, cx.routing.version());
        for core in 0..cx.cores {
            let (session, scope) = (conn.me, listing.scope.clone());
            cx.post(core, CpuCoreMessage::ListTopics { session, scope });
        }
        self.listing = Some(listing);
    }

    /// Adds a core's part of the topic list. Returns `true` if all cores that were asked have
    /// answered.
    pub(super) fn add_names(
        &mut self,
        conn: &SessionConnection,
        cx: &mut EngineContext,
        more: Vec<Arc<str>>,
    ) -> bool {
        let Some(listing) = &mut self.listing else {
            broken!("{:?} gets topic names that it has not asked for", conn.me);
            return false;
        };
        if !listing.of_cluster && is_full_page(more.len(), more.iter().map(|name| name.len()).sum())
        {
            listing.unfinished.extend(more.last().cloned());
        }
        listing.names.extend(more);
        subtract!(listing.missing, 1, "cores that have not answered");
        if listing.missing > 0 {
            return false;
        }
        // The topics of a shard that has moved meanwhile may be missing or duplicated.
        let moved = |listing: &mut Box<PendingTopicListing>| {
            !listing.of_cluster
                && (listing.routing.is_none() || listing.routing != cx.routing.version())
        };
        match self.listing.take_if(moved) {
            Some(listing) => {
                self.collect(conn, cx, listing);
                false
            }
            None => true,
        }
    }

    /// Fails a topic listing that is incomplete or does not fit in memory. A partial list would
    /// make the client drop topics.
    pub(super) fn fail(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        text: String,
    ) {
        let Some(listing) = self.listing.take() else {
            return broken!("{:?} is refused a list that it has not asked for", conn.me);
        };
        self.refuse(conn, cx, &listing, error_code::TEMPORARY, text);
    }

    fn refuse(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        listing: &PendingTopicListing,
        error: ServerError,
        text: String,
    ) {
        if let TopicListingPurpose::Watcher(id) = listing.answer
            && let Some(watcher) = self.watchers.remove(&id)
        {
            forget_watcher(conn, cx, id, &watcher);
        }
        conn.send_error(cx, listing.request_id, error, text);
    }

    /// Handles a pattern that the broker cannot apply: a listing restarts unfiltered so that the
    /// client can filter, and a watcher is rejected.
    fn give_up_pattern(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        mut listing: Box<PendingTopicListing>,
        error: TopicPatternError,
    ) {
        if let TopicListingPurpose::Watcher(_) = listing.answer {
            return self.refuse(conn, cx, &listing, error.code(), error.to_string());
        }
        listing.answer = TopicListingPurpose::List(None);
        self.collect(conn, cx, listing);
    }

    /// Filters the listed topic names by the client's pattern while the work budget `left` lasts.
    /// Returns `true` if the response was sent, or further pages were requested.
    pub(super) fn filter(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        left: &mut usize,
        now: Now,
    ) -> bool {
        let Some(mut listing) = self.listing.take() else {
            broken!("{:?} is queued without a topic list", conn.me);
            return true;
        };
        match (listing.missing == 0).then(|| listing.filter(&self.watchers, left)) {
            Some(Ok(true)) => {}
            None | Some(Ok(false)) => {
                self.listing = Some(listing);
                return false;
            }
            Some(Err(error)) => {
                self.give_up_pattern(conn, cx, listing, error);
                return true;
            }
        }
        if let Err(cause) = listing.reserve(cx) {
            self.listing = Some(listing);
            self.fail(conn, cx, cause.to_string());
            return true;
        }
        if listing.adopt_long_pattern(cx) {
            self.collect(conn, cx, listing);
            return true;
        }
        if !listing.unfinished.is_empty() {
            listing.ask_for_more(conn, cx);
            self.listing = Some(listing);
            return true;
        }
        match listing.answer {
            TopicListingPurpose::List(_) => self.send_list(conn, cx, *listing, now),
            TopicListingPurpose::Watcher(id) => self.begin_watch(conn, cx, *listing, id, now),
        }
        true
    }

    fn send_list(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        mut listing: PendingTopicListing,
        now: Now,
    ) {
        let filtered = matches!(listing.answer, TopicListingPurpose::List(Some(_)));
        // The list consists of sequences that each shard has already sorted, which this stable sort
        // merges cheaply.
        listing.matched.sort();
        let hash = topics_hash(listing.matched.iter());
        let question = listing.question(&hash);
        // Persistent topics first.
        let (first, then): (Vec<&str>, Vec<&str>) = (listing.matched.iter().map(|name| &**name))
            .partition(|name| name.starts_with("persistent"));
        if listing.scope.domains.contains(&TopicDomain::Persistent) {
            let asked = (&*listing.scope.namespace, question);
            let discoveries = self.discoveries.get_or_insert_default();
            discoveries.listed(&cx.account, asked, &first, now.ms);
        }
        let changed = question.is_known != Some(true);
        let names = first.into_iter().chain(then).filter(|_| changed);
        let names = names.map(str::to_owned).collect();
        let answer = reply::topics(listing.request_id, names, filtered, hash, changed);
        conn.send(cx, &answer);
    }

    pub(super) fn watch(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        watch: proto::CommandWatchTopicList,
        now: Now,
    ) {
        let (request_id, id) = (watch.request_id, watch.watcher_id);
        if !is_namespace(&watch.namespace) {
            return conn.protocol_error(cx);
        }
        let settings = &cx.settings;
        let limit = settings.subscription_pattern_max_length as usize;
        let refusal = if !settings.enable_broker_topic_list_watcher {
            Some("enableBrokerTopicListWatcher is false".to_owned())
        } else if !settings.enable_broker_side_subscription_pattern_evaluation {
            Some("Evaluating subscription patterns is disabled.".to_owned())
        } else if TopicPattern::length(&watch.topics_pattern) > limit {
            Some(format!("Pattern longer than maximum: {limit}"))
        } else {
            None
        };
        if let Some(reason) = refusal {
            let text = format!("Unable to create topic list watcher: {reason}");
            return conn.send_error(cx, request_id, ServerError::NotAllowedError, text);
        }
        if let Some(watcher) = self.watchers.get_mut(&id) {
            // The client asks for the full topic list again (PIP-145, reconcile). The watcher keeps
            // its pattern.
            let discoveries = self.discoveries.get_or_insert_default();
            discoveries.told(&cx.account, &watcher.namespace, &watcher.untold(), now.ms);
            let snapshot = watcher.change(TopicListWatcher::snapshot);
            return send_snapshot(conn, cx, request_id, id, snapshot, watch.topics_hash);
        }
        let pattern = match compile(cx, &watch.topics_pattern) {
            Ok(pattern) => pattern,
            Err(error) => {
                return conn.send_error(cx, request_id, error.code(), error.to_string());
            }
        };
        match cx
            .watch
            .add(&cx.account, (conn.me, id), &watch.namespace, pattern)
        {
            Ok(watcher) => self.watchers.insert(id, watcher),
            Err(cause) => {
                return conn.send_error(cx, request_id, error_code::TEMPORARY, cause.to_string());
            }
        };
        // Register for changes before listing the topics, so that no change is missed in between.
        notify_cores(cx, &watch.namespace, true);
        let scope = TopicListScope {
            namespace: watch.namespace,
            domains: &[TopicDomain::Persistent],
        };
        let answer = TopicListingPurpose::Watcher(id);
        let asked = (
            pattern_fingerprint(&watch.topics_pattern),
            watch.topics_hash,
        );
        let listing = PendingTopicListing::new(request_id, asked, answer, scope);
        self.collect(conn, cx, listing);
    }

    fn begin_watch(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        mut listing: PendingTopicListing,
        id: u64,
        now: Now,
    ) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            broken!("watcher {id} was closed while frames waited for its list");
            return conn.close(cx);
        };
        if let Err(cause) = watcher.admit_list(&cx.account, listing.matched.drain(..)) {
            return self.refuse(conn, cx, &listing, error_code::TEMPORARY, cause.to_string());
        }
        let snapshot = watcher.snapshot();
        let asked = (&*listing.scope.namespace, listing.question(&snapshot.1));
        let discoveries = self.discoveries.get_or_insert_default();
        discoveries.listed(&cx.account, asked, &snapshot.0, now.ms);
        send_snapshot(conn, cx, listing.request_id, id, snapshot, listing.hash);
    }

    pub(super) fn close_watcher(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        close: &proto::CommandWatchTopicListClose,
    ) {
        if let Some(watcher) = self.watchers.remove(&close.watcher_id) {
            forget_watcher(conn, cx, close.watcher_id, &watcher);
        }
        conn.send(cx, &reply::success(close.request_id));
    }

    /// Removes a batch of watchers of a session that has ended. Returns `true` if none is left.
    pub(super) fn close_some(&mut self, conn: &SessionConnection, cx: &mut EngineContext) -> bool {
        for _ in 0..WATCHERS_CLOSED_PER_TURN {
            let Some((id, watcher)) = self.watchers.change(BTreeMap::pop_first) else {
                break;
            };
            forget_watcher(conn, cx, id, &watcher);
        }
        self.watchers.is_empty()
    }

    /// Sends the watchers' updates while the peer reads. Returns when the next is due, in monotonic milliseconds.
    pub(super) fn send_updates(
        &mut self,
        conn: &mut SessionConnection,
        cx: &mut EngineContext,
        now: Now,
    ) -> Option<u64> {
        if conn.stage != ConnectionStage::Connected {
            return None;
        }
        let (mut next, count) = (None::<u64>, cx.watch.count());
        for (id, watcher) in self.watchers.items_mut()? {
            // The remaining topic list updates are sent once the pending output has been written.
            while conn.out.len() < WRITTEN_BELOW
                && let Some(update) = watcher.change(|w| w.take_update(now.ms, count))
            {
                let discoveries = self.discoveries.get_or_insert_default();
                discoveries.told(&cx.account, &watcher.namespace, &update.new, now.ms);
                let command = reply::topic_update(*id, update.new, update.deleted, update.hash);
                conn.send(cx, &command);
            }
            if let Some(due) = watcher.due().filter(|due| *due > now.ms) {
                next = Some(next.map_or(due, |next| next.min(due)));
            }
        }
        next
    }
}

fn notify_cores(cx: &mut EngineContext, namespace: &str, on: bool) {
    // In a cluster, all topic changes are detected by periodically polling the brokers' topic
    // counts, including the changes on this broker.
    if cx.cluster.is_some() {
        return;
    }
    for core in 0..cx.cores {
        let message = CpuCoreMessage::WatchTopics {
            core: cx.core,
            namespace: namespace.to_owned(),
            on,
        };
        cx.post(core, message);
    }
}

fn send_snapshot(
    conn: &mut SessionConnection,
    cx: &mut EngineContext,
    request_id: u64,
    id: u64,
    (mut names, hash): (Vec<String>, String),
    known: Option<String>,
) {
    if known.as_deref() == Some(hash.as_str()) {
        names.clear();
    }
    conn.send(cx, &reply::watched_topics(request_id, id, names, hash));
}

fn forget_watcher(
    conn: &SessionConnection,
    cx: &mut EngineContext,
    id: u64,
    watcher: &TopicListWatcher,
) {
    cx.watch.remove((conn.me, id), watcher);
    notify_cores(cx, &watcher.namespace, false);
}

impl PerCoreSessions {
    /// Shows created and deleted topics to their watchers, while this iteration's budget lasts.
    fn apply_topic_changes(&mut self, cx: &mut EngineContext) {
        let mut left = CHANGE_BYTES;
        while left > 0
            && let Some(((target, id), name, created)) = cx.watch.next_change()
        {
            left = left.saturating_sub(name.len());
            // The watchers of an ended session are removed in batches.
            let Some(session) = self.find(target) else {
                continue;
            };
            let Some(watcher) = session.topic_lists.watchers.get_mut(&id) else {
                broken!("{target:?} has no watcher {id}");
                continue;
            };
            if session.conn.stage == ConnectionStage::Closing {
                continue;
            }
            left = left.saturating_sub(watcher.pattern().cost(&name));
            let before = watcher.weight();
            let news = watcher.change(|it| it.changed(&name, created));
            let mut news = news.map_err(|error| error.to_string());
            if watcher.weight() > before
                && let Err(cause) = watcher.admit_growth(&cx.account)
            {
                news = Err(cause.to_string());
            }
            match news {
                // The protocol has no command to end a watcher, so close the connection. The client
                // reconnects, has its watcher rejected, and falls back to polling.
                Err(cause) => {
                    tracing::warn!(peer = %session.conn.peer.address, topic = %name, "the connection of a watcher is closed: {cause}");
                    session.conn.close(cx);
                }
                Ok(true) if !session.topic_lists.dirty => {
                    session.topic_lists.dirty = true;
                    cx.watch.dirty.push(target);
                }
                Ok(_) => {}
            }
        }
    }

    /// Sends the topic changes of this event loop iteration to their watchers.
    pub(crate) fn send_watcher_updates(&mut self, cx: &mut EngineContext, now: Now) {
        cx.watch.expected.expire(now.ms);
        if !cx.watch.changes.is_empty() {
            self.apply_topic_changes(cx);
        }
        for target in std::mem::take(&mut cx.watch.dirty) {
            let Some(session) = self.find(target) else {
                continue;
            };
            session.topic_lists.dirty = false;
            if let Some(due) = session.topic_lists.send_updates(&mut session.conn, cx, now) {
                let conn_id = session.conn.id;
                self.timers.set(due, conn_id);
            }
        }
    }
}

//! One list of topics while it is collected and filtered.

use std::sync::Arc;

use vela_limiter::{Charge, Kind, OutOfMemory, Owner};

use super::SessionTopicListWatchers;
use crate::base::cost;
use crate::context::EngineContext;
use crate::message::{CoreId, CpuCoreMessage, TopicListScope};
use crate::name::shard_of_stored;
use crate::session::SessionConnection;
use crate::watch::discovery::{LIST_BYTES, TopicListQuestion, fingerprint};
use crate::watch::{TopicListWatcher, TopicPattern, TopicPatternError};

/// The protobuf overhead (tag and length) of one topic name in a response, in bytes.
const NAME_HEAD: usize = 3;

/// A list of topics that is being collected.
#[derive(Debug)]
pub(super) struct PendingTopicListing {
    pub(super) request_id: u64,
    /// Number of cores that have not yet sent their part of the topic list.
    pub(super) missing: CoreId,
    /// The names received so far; once all have arrived, those that are not yet filtered.
    pub(super) names: Vec<Arc<str>>,
    /// The last name received from each core that has more pages.
    pub(super) unfinished: Vec<Arc<str>>,
    /// The names that match the pattern.
    pub(super) matched: Vec<Arc<str>>,
    /// The hash of the topic list that the client already has.
    pub(super) hash: Option<String>,
    /// The fingerprint of the client's pattern, whether or not the broker applies it.
    pub(super) pattern: u64,
    pub(super) answer: TopicListingPurpose,
    pub(super) scope: TopicListScope,
    /// The version of the shard routing table when the cores were asked, which shows whether a
    /// shard has moved since.
    pub(super) routing: Option<u64>,
    /// Whether the topic list is collected from the whole cluster. That may take long, so the
    /// connection's frames keep being handled until its next list request.
    pub(super) of_cluster: bool,
    pub(super) charge: Charge,
    /// Number of matched topic names for which memory is already reserved in `charge`.
    pub(super) charged: usize,
    /// The size in the response, in bytes, of the topic names for which memory is already reserved.
    pub(super) bytes: usize,
    /// A pattern beyond `subscriptionPatternMaxLength`. It is applied only if the whole list does not fit into a frame.
    pub(super) long_pattern: Option<String>,
}

#[derive(Debug)]
pub(super) enum TopicListingPurpose {
    /// GET_TOPICS_OF_NAMESPACE, filtered by the pattern.
    List(Option<TopicPattern>),
    /// WATCH_TOPIC_LIST, filtered by the pattern of this watcher.
    Watcher(u64),
}

/// Identifies a pattern, which clients send with or without its domain.
pub(super) fn pattern_fingerprint(pattern: &str) -> u64 {
    fingerprint(pattern.strip_prefix("persistent://").unwrap_or(pattern))
}

impl PendingTopicListing {
    /// Describes the request, given the hash of the list that answers it.
    pub(super) fn question(&self, answer_hash: &str) -> TopicListQuestion {
        let known = self.hash.as_deref().filter(|it| !it.is_empty());
        TopicListQuestion {
            pattern: self.pattern,
            is_known: known.map(|it| it == answer_hash),
            watches: matches!(self.answer, TopicListingPurpose::Watcher(_)),
        }
    }

    pub(super) fn new(
        request_id: u64,
        (pattern, hash): (u64, Option<String>),
        answer: TopicListingPurpose,
        scope: TopicListScope,
    ) -> Box<Self> {
        Box::new(PendingTopicListing {
            request_id,
            missing: 0,
            names: Vec::new(),
            unfinished: Vec::new(),
            matched: Vec::new(),
            hash,
            pattern,
            answer,
            scope,
            routing: None,
            of_cluster: false,
            charge: Charge::default(),
            charged: 0,
            bytes: 0,
            long_pattern: None,
        })
    }

    pub(super) fn ask_for_more(&mut self, conn: &SessionConnection, cx: &mut EngineContext) {
        for after in self.unfinished.drain(..) {
            let core = cx
                .routing
                .owner(shard_of_stored(&after, cx.routing.shards()));
            let more = Box::new((self.scope.clone(), after));
            cx.post(core, CpuCoreMessage::ListMoreTopics(conn.me, more));
            self.missing += 1;
        }
    }

    /// Reserves memory for the topic names matched since the last call. Each name is copied into
    /// the response, and again when that is encoded. The memory counts against the tenant's budget
    /// for consumers, because pattern consumers need topic lists.
    pub(super) fn reserve(&mut self, cx: &EngineContext) -> Result<(), OutOfMemory> {
        if self.charged == 0 {
            let owner = Owner::consumers_of(cost::tenant_of(&self.scope.namespace));
            self.charge = cx.account.charge(Kind::Consumers, owner, 0);
            let remembered = LIST_BYTES + self.scope.namespace.len() as u64;
            self.charge.try_grow(remembered)?;
        }
        let new = self.matched.iter().skip(self.charged);
        self.charged = self.matched.len();
        self.bytes += new
            .clone()
            .map(|name| NAME_HEAD + name.len())
            .sum::<usize>();
        self.charge
            .try_grow(new.map(|name| cost::ITEM + 3 * name.len() as u64).sum())
    }

    /// Switches to a pattern longer than `subscriptionPatternMaxLength` if the unfiltered topic
    /// list has outgrown a frame. Returns `true` if the listing must restart.
    pub(super) fn adopt_long_pattern(&mut self, cx: &EngineContext) -> bool {
        let text = self
            .long_pattern
            .take_if(|_| self.bytes > cx.settings.max_message_size as usize);
        // The client still gets the whole list for a pattern that this broker cannot apply.
        let Some(Ok(pattern)) = text.as_deref().map(TopicPattern::parse) else {
            return false;
        };
        self.answer = TopicListingPurpose::List(Some(pattern));
        true
    }

    /// Matches topic names against the pattern while the work budget `left` lasts. Returns `true`
    /// when no names are left.
    pub(super) fn filter(
        &mut self,
        watchers: &SessionTopicListWatchers,
        left: &mut usize,
    ) -> Result<bool, TopicPatternError> {
        let pattern = match &self.answer {
            TopicListingPurpose::List(pattern) => pattern.as_ref(),
            TopicListingPurpose::Watcher(id) => watchers.get(id).map(TopicListWatcher::pattern),
        };
        let Some(pattern) = pattern else {
            self.matched.append(&mut self.names);
            return Ok(true);
        };
        while *left > 0
            && let Some(name) = self.names.pop()
        {
            *left = left.saturating_sub(pattern.cost(&name));
            if pattern.matches(&name)? {
                self.matched.push(name);
            }
        }
        Ok(self.names.is_empty())
    }
}

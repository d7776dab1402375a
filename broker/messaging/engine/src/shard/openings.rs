//! Finds or creates the topic that a producer or consumer names, and resumes the PRODUCER and
//! SUBSCRIBE requests that had to wait.

use vela_log::{LogRecord, TopicId, TopicState};
use vela_proto::ServerError;

use super::definitions::{TopicCreationBlockReason, being_created};
use super::loading::{self, TopicLoadWaiter};
use super::{Shard, ShardContext, unloading};
use crate::admin::{ShardTopicList, TopicNameRange};
use crate::base::client::host;
use crate::base::cost;
use crate::base::error_code;
use crate::base::keys::TopicKey;
use crate::context::namespaces::TOO_MANY;
use crate::message::{
    ClientSessionRef, OpenConsumer, PendingTopicLookup, ProducerOrConsumerRef, SchemaCheckState,
    SessionMessage, TopicCommand, TopicExistsResponse,
};
use crate::name::{TopicDomain, TopicName};
use crate::schema::registry::{post_request, refuse_request};
use crate::schema::request::{SchemaCheckResult, SchemaRequest};
use crate::topic::clients::{
    TopicAttachError, TopicAttachRequest, TopicAttachWaitReason, moving_error,
};
use crate::topic::lifetime::{inactive, readers};
use crate::topic::new_dispatcher;
use crate::topic::segment::{self, ScalableSegmentNameResolution};

/// Runs the SUBSCRIBE checks that do not need the topic. A SUBSCRIBE counts against the subscribe
/// rate only once, however often it is suspended.
fn check_subscribe(
    cx: &mut ShardContext<'_>,
    client: ProducerOrConsumerRef,
    open: &OpenConsumer,
) -> Result<(), TopicAttachError> {
    let rate = cx.engine.policies(&open.topic).subscribe_rate;
    // As in Pulsar, a consumer is identified by its host, name and id.
    let consumer = (
        open.topic.as_str(),
        host(&open.address),
        &open.name,
        client.id,
    );
    let (rates, lapses) = (
        &mut cx.common.limits.subscribes,
        &mut cx.engine.counters.lapses,
    );
    if rate.attempts > 0
        && !open.is_pump
        && open.topic.domain() == TopicDomain::Persistent
        && !rates.admit(consumer, rate, lapses, cx.now)
    {
        let text = format!(
            "Subscribe limited by subscribe rate limit per consumer: subscribeRate of {} is {} in {} s; try again",
            open.topic, rate.attempts, rate.period_seconds
        );
        return Err((error_code::TEMPORARY, text));
    }
    new_dispatcher(cx.engine, open).map(drop)
}

impl Shard {
    /// Handles a command of a producer or consumer that is not open yet, including its open
    /// request.
    #[inline(never)]
    pub(super) fn command_of_unopened(&mut self, cx: &mut ShardContext<'_>, command: TopicCommand) {
        match command {
            TopicCommand::OpenProducer { client, open } => {
                self.open(cx, client, TopicAttachRequest::Producer(open))
            }
            TopicCommand::OpenConsumer { client, mut open } => {
                match check_subscribe(cx, client, &open) {
                    Ok(()) => {
                        // A reader names its start, so it is no pattern consumer.
                        let expected = &mut cx.engine.watch.expected;
                        open.earliest |= (open.durable || open.start.is_none())
                            && expected.claim(&open.topic, client.session, cx.now.ms);
                        self.open(cx, client, TopicAttachRequest::Consumer(open))
                    }
                    Err(error) => self.clients.refuse(
                        cx.engine,
                        client,
                        &TopicAttachRequest::Consumer(open),
                        error,
                    ),
                }
            }
            command => self.clients.queue(cx.engine, command),
        }
    }

    pub(super) fn open(
        &mut self,
        cx: &mut ShardContext<'_>,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
    ) {
        let name = opening.topic();
        let check = cx.engine.metadata.check_partition(name);
        let unlisted = (check.is_unlisted() && cx.engine.cluster.is_some())
            .then(|| check.refusal(name, cx.engine.auto_creation(name).allowed));
        // Make the client wait for a partition that is still being created, because the Go client
        // never retries a new partition.
        let unfinished = cx
            .engine
            .metadata
            .closed(name)
            .filter(|_| cx.engine.metadata.being_deleted(name).is_none());
        if let Some(error) = unfinished
            .map(|text| (error_code::TEMPORARY, text))
            .or(unlisted)
            && !self.is_draining()
        {
            return self
                .clients
                .await_metadata(&mut self.timers, cx.now, client, opening, error);
        }
        self.open_listed(cx, client, opening);
    }

    fn open_listed(
        &mut self,
        cx: &mut ShardContext<'_>,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
    ) {
        let (name, create) = match &opening {
            TopicAttachRequest::Producer(open) => (&open.topic, open.create),
            TopicAttachRequest::Consumer(open) => (&open.topic, open.create_topic),
        };
        let refusal = self
            .damage(name)
            .or_else(|| cx.engine.metadata.closed(name));
        let (create, missing) = match segment::listing(cx.engine, name) {
            ScalableSegmentNameResolution::Ordinary => (create, None),
            ScalableSegmentNameResolution::Listed => (true, None),
            ScalableSegmentNameResolution::Taken(error) => (false, Some(error)),
            ScalableSegmentNameResolution::Unknown(error) if !self.is_draining() => {
                return self.clients.await_metadata(
                    &mut self.timers,
                    cx.now,
                    client,
                    opening,
                    error,
                );
            }
            ScalableSegmentNameResolution::Unknown(_) => (false, None),
            ScalableSegmentNameResolution::Gone(error) => {
                return self.clients.refuse(cx.engine, client, &opening, error);
            }
        };
        let found = match (refusal, self.topics.named(name)) {
            _ if self.is_draining() => Err(moving_error(name)),
            (Some(text), _) => Err((error_code::TEMPORARY, text)),
            (None, Some(key)) => Ok(key),
            (None, None) if let Some(id) = self.idle_id(name) => {
                let consumes = matches!(opening, TopicAttachRequest::Consumer(_));
                self.clients
                    .suspend(client, Some((opening, TopicAttachWaitReason::Topic)));
                return loading::load_for(
                    self,
                    cx,
                    id,
                    TopicLoadWaiter::Opening { client, consumes },
                );
            }
            (None, None) if !create => Err(missing.unwrap_or_else(|| {
                (
                    ServerError::TopicNotFound,
                    format!("Topic {name} does not exist"),
                )
            })),
            (None, None) if let Some(obstacle) = self.definitions.obstacle(cx.engine, name) => {
                return self.meet_obstacle(cx, client, opening, obstacle);
            }
            (None, None) if cx.common.namespaces.is_full(cx.engine, name, 1) => {
                Err((ServerError::NotAllowedError, TOO_MANY.into()))
            }
            (None, None) => self.create_within_memory(cx, name),
        };
        match found {
            Ok(key) => self.open_on_topic(cx, key, client, opening),
            Err(error) => self.clients.refuse(cx.engine, client, &opening, error),
        }
    }

    /// Creates a topic if the broker has memory for it.
    fn create_within_memory(
        &mut self,
        cx: &mut ShardContext<'_>,
        name: &TopicName,
    ) -> Result<TopicKey, TopicAttachError> {
        match segment::initial_size(cx.engine, name).admit(&cx.engine.account, name) {
            Ok(()) => Ok(self.create_on_first_use(cx, name)),
            Err(cause) => Err(cost::refusal(cause)),
        }
    }

    /// Passes a PRODUCER or SUBSCRIBE request to its loaded topic, and marks the topic as used.
    fn open_on_topic(
        &mut self,
        cx: &mut ShardContext<'_>,
        key: TopicKey,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
    ) {
        self.with_topic(cx, key, |topic, cx| {
            topic.unused_since = None;
            topic.ensure_policies(cx);
            topic.open(cx, client, opening);
        });
        unloading::note_use(self, key, cx.now.ms);
    }

    /// Rejects a producer or consumer whose topic cannot be created, or suspends it until the
    /// metadata changes.
    fn meet_obstacle(
        &mut self,
        cx: &mut ShardContext<'_>,
        client: ProducerOrConsumerRef,
        opening: TopicAttachRequest,
        obstacle: TopicCreationBlockReason,
    ) {
        use {ServerError::NotAllowedError, error_code::TEMPORARY};
        let (waits, error) = match obstacle {
            TopicCreationBlockReason::Held(_) => {
                (true, (TEMPORARY, being_created(opening.topic())))
            }
            TopicCreationBlockReason::Unlisted(text) => (true, (TEMPORARY, text)),
            TopicCreationBlockReason::OtherKind(text) => (false, (NotAllowedError, text)),
            TopicCreationBlockReason::Closed(text) => (false, (TEMPORARY, text)),
        };
        let clients = &mut self.clients;
        match waits {
            true => clients.await_metadata(&mut self.timers, cx.now, client, opening, error),
            false => clients.refuse(cx.engine, client, &opening, error),
        }
    }

    /// Creates a topic that no admin has asked for, which may be deleted again when it is inactive.
    pub(super) fn create_on_first_use(
        &mut self,
        cx: &mut ShardContext<'_>,
        name: &TopicName,
    ) -> TopicKey {
        let key = self.create_topic(cx, name);
        inactive::mark_automatic(&mut self.topics[key], &mut self.commits);
        key
    }

    /// Creates a topic that does not exist.
    pub(super) fn create_topic(&mut self, cx: &mut ShardContext<'_>, name: &TopicName) -> TopicKey {
        let (mut id, created_ms) = (TopicId::MAX, cx.now.wall_ms);
        if name.domain() == TopicDomain::Persistent {
            id = self.commits.next_topic;
            self.commits.next_topic += 1;
            self.commits.append(&LogRecord::TopicCreated {
                topic: id,
                name: name.as_str(),
                created_ms,
            });
        }
        let key = self
            .topics
            .insert(name.clone(), TopicState::new(id, name.as_str(), created_ms));
        cx.common.namespaces.topic_changed(cx.engine, name, true);
        if cx.common.namespaces.is_watched(name.namespace())
            || cx.engine.watch.polled.contains(name.namespace(), cx.now.ms)
        {
            readers::expect_pattern_consumers(&mut self.topics[key], cx.now);
        }
        if self.topics.len() == 1 {
            self.schedule(cx);
        }
        self.with_topic(cx, key, |topic, cx| topic.apply_policies(cx));
        unloading::note_use(self, key, cx.now.ms);
        key
    }

    /// Returns the clients whose open requests are waiting for the metadata of a topic, or of one
    /// of its subscriptions.
    pub(crate) fn awaiting_metadata(
        &self,
        topic: &TopicName,
        subscription: Option<&str>,
    ) -> Vec<ProducerOrConsumerRef> {
        self.clients.awaiting_metadata(|opening, _| {
            (subscription.is_none() || opening.subscription() == subscription)
                && opening.topic().base() == topic.as_str()
        })
    }

    /// Retries the suspended open request of a producer or consumer.
    pub(crate) fn resume_opening(
        &mut self,
        cx: &mut ShardContext<'_>,
        client: ProducerOrConsumerRef,
    ) {
        if let Some((opening, _)) = self.clients.take_opening(client) {
            self.open(cx, client, opening);
        }
    }

    /// Handles the result of a liveness probe of a connection whose producer or consumer conflicts
    /// with a new one: rejects the waiting client if the probed connection is alive, and retries
    /// its open request otherwise.
    pub(crate) fn probed(&mut self, cx: &mut ShardContext<'_>, probe: u64, alive: bool) {
        let Some(client) = self.clients.probed(probe) else {
            return;
        };
        match self.clients.take_opening(client) {
            Some((opening, TopicAttachWaitReason::Probe(_, error))) if alive => {
                self.clients.refuse(cx.engine, client, &opening, error)
            }
            Some((opening, _)) => self.open(cx, client, opening),
            None => {}
        }
    }

    /// Handles the schema registry's decision about the schema of a producer or consumer that is
    /// being opened.
    pub(crate) fn schema_decided(
        &mut self,
        cx: &mut ShardContext<'_>,
        client: ProducerOrConsumerRef,
        mut decided: SchemaCheckResult,
    ) {
        let Some((mut opening, TopicAttachWaitReason::Schema((key, id)))) =
            self.clients.take_opening(client)
        else {
            return;
        };
        let is_logged =
            self.topics.logged().contains_key(&id) || self.commits.idle().get(id).is_some();
        if !is_logged && self.topics.find_mut(key).is_none() {
            // The schemas were deleted with the topic.
            let text = format!("Topic {} was deleted meanwhile; try again", opening.topic());
            decided = Err((error_code::TEMPORARY, text));
        }
        match (decided, &mut opening) {
            (Ok(version), TopicAttachRequest::Producer(open)) => {
                open.schema = SchemaCheckState::Decided(version)
            }
            (Ok(version), TopicAttachRequest::Consumer(open)) => {
                open.schema = SchemaCheckState::Decided(version)
            }
            (Err(error), _) => return self.clients.refuse(cx.engine, client, &opening, error),
        }
        self.open(cx, client, opening);
    }

    /// Passes GET_OR_CREATE_SCHEMA on to the schema registry if its topic exists.
    pub(crate) fn schema_of_topic(
        &self,
        cx: &mut ShardContext<'_>,
        name: &TopicName,
        request: Box<SchemaRequest>,
    ) {
        if self
            .topics
            .named(name)
            .is_some_and(|key| !self.topics[key].deleting)
            || self.idle_id(name).is_some()
        {
            post_request(cx.engine, request);
        } else {
            let text = format!("Topic not found {name}");
            refuse_request(cx.engine, &request, (ServerError::TopicNotFound, text));
        }
    }

    /// Tells a session whether a topic exists.
    pub(crate) fn find_topic(
        &self,
        cx: &mut ShardContext<'_>,
        session: ClientSessionRef,
        lookup: PendingTopicLookup,
        topic: TopicName,
    ) {
        let known = self.has_topic(&topic);
        // On a damaged shard, report the topic as existing, so that a topic that may exist is not
        // auto-created as a partitioned topic.
        let exists = known || self.damage(&topic).is_some();
        let partitions = cx.engine.auto_creation(&topic).partitions.max(1);
        let full = !known && cx.common.namespaces.is_full(cx.engine, &topic, partitions);
        cx.engine.post_to_session(
            session,
            SessionMessage::TopicExists(TopicExistsResponse {
                session,
                lookup,
                topic,
                exists,
                full,
            }),
        );
    }

    /// Returns the id of a topic if it exists but is unloaded (idle).
    pub(super) fn idle_id(&self, name: &TopicName) -> Option<TopicId> {
        Some(self.commits.idle().named(name.as_str())?.id())
    }

    pub(super) fn has_topic(&self, name: &TopicName) -> bool {
        self.topics.named(name).is_some() || self.idle_id(name).is_some()
    }

    /// Returns the names of the loaded and unloaded topics in order, starting at `from`.
    pub(crate) fn names_from<'a>(&'a self, from: &'a str) -> impl Iterator<Item = &'a str> {
        let mut loaded = self.topics.names_from(from).map(|it| &**it.0).peekable();
        let mut idle = (self.commits.idle().names_from(from).map(|it| it.name())).peekable();
        std::iter::from_fn(move || {
            let first = loaded.next_if(|name| idle.peek().is_none_or(|other| name < other));
            first.or_else(|| idle.next())
        })
    }

    /// The names of the topics that begin with `prefix`.
    pub(crate) fn names<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a str> {
        let names = self.names_from(prefix);
        names.take_while(move |name| name.starts_with(prefix))
    }

    /// Returns one page of the shard's topic names, for the given name `range`.
    pub(crate) fn inventory(&self, range: &TopicNameRange) -> ShardTopicList {
        let (mut topics, mut bytes) = (Vec::new(), 0);
        for name in self.names_from(range.after.as_str().max(&range.prefix)) {
            if bytes >= range.bytes || !name.starts_with(&range.prefix) {
                break;
            }
            if name != range.after {
                bytes += TopicNameRange::cost(name);
                topics.push(name.to_string());
            }
        }
        ShardTopicList {
            shard: self.commits.number,
            topics,
            damage: self.out_of_service(),
        }
    }

    /// Returns an error message if the shard's log could not be read at startup. Such a shard must
    /// not be mistaken for an empty shard.
    pub(crate) fn out_of_service(&self) -> Option<String> {
        let shard = self.commits.number;
        let text = || {
            format!(
                "shard {shard} is damaged and not served: stop the broker, and run `vela check` and `vela repair`"
            )
        };
        self.commits.is_damaged().then(text)
    }

    /// Returns an error message if the shard's log could not be read at startup and the persistent
    /// topic `name` may be stored in it.
    pub(super) fn damage(&self, name: &TopicName) -> Option<String> {
        let text = self
            .out_of_service()
            .filter(|_| name.domain() == TopicDomain::Persistent)?;
        Some(format!("topic {name}: its {text}"))
    }
}

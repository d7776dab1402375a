//! [`ConsumerBuilder`], which configures and creates consumers.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;

use crate::client::{Client, nanos};
use crate::consumer::{Consumer, UntypedConsumer};
use crate::core::consumer::{
    ConsumerConfig, CryptoFailureAction, DeadLetterPolicy, KeySharedPolicy, RedeliveryBackoff,
    SubscriptionType,
};
use crate::dead_letter::{
    DeadLetterPublisher, PublishingDeadLetterHandler, default_topic, retry_suffix,
};
use crate::error::{Error, Result};
use crate::id::{InitialPosition, StartPosition};
use crate::multi::{PartitionConsumerSet, watch_partitions};
use crate::part::DeadLetterHandler;
use crate::pattern::{LetterTopics, RegexSubscriptionMode, TopicPattern, keep, reconcile};
use crate::queue::add_topic;
use crate::schema::Schema;
use crate::topic::TopicName;

/// Default maximum number of times that a message is sent to the retry topic, if no dead letter
/// policy is set.
const DEFAULT_RECONSUME_TIMES: u32 = 16;

/// Conversion of one topic name or a collection of names into a list of topics.
pub trait IntoTopics {
    /// Returns the topic names.
    fn into_topics(self) -> Vec<String>;
}

impl IntoTopics for &str {
    fn into_topics(self) -> Vec<String> {
        vec![self.to_owned()]
    }
}

impl IntoTopics for String {
    fn into_topics(self) -> Vec<String> {
        vec![self]
    }
}

impl IntoTopics for &String {
    fn into_topics(self) -> Vec<String> {
        vec![self.clone()]
    }
}

impl<S: Into<String>, const N: usize> IntoTopics for [S; N] {
    fn into_topics(self) -> Vec<String> {
        self.into_iter().map(Into::into).collect()
    }
}

impl<S: Into<String>> IntoTopics for Vec<S> {
    fn into_topics(self) -> Vec<String> {
        self.into_iter().map(Into::into).collect()
    }
}

/// The settings of a [`ConsumerBuilder`] that do not depend on the schema's value type.
#[derive(Debug, Clone)]
pub(crate) struct ConsumerBuilderSettings {
    pub(crate) config: ConsumerConfig,
    pub(crate) topics: Vec<String>,
    pub(crate) pattern: Option<String>,
    pub(crate) regex_mode: RegexSubscriptionMode,
    pub(crate) discovery_period: Duration,
    pub(crate) auto_update_partitions: Option<Duration>,
    pub(crate) max_total_queue: u32,
    pub(crate) enable_retry: bool,
}

/// Settings of a consumer, with Pulsar's names and defaults.
pub struct ConsumerBuilder<T> {
    pub(crate) client: Client,
    schema: Arc<dyn Schema<Value = T>>,
    pub(crate) settings: ConsumerBuilderSettings,
}

impl ConsumerBuilder<Bytes> {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            schema: Arc::new(crate::schema::Bytes),
            settings: ConsumerBuilderSettings {
                config: ConsumerConfig::new("", ""),
                topics: Vec::new(),
                pattern: None,
                regex_mode: RegexSubscriptionMode::default(),
                discovery_period: Duration::from_secs(60),
                auto_update_partitions: Some(Duration::from_secs(60)),
                max_total_queue: 50_000,
                enable_retry: false,
            },
        }
    }
}

impl<T: 'static> ConsumerBuilder<T> {
    fn set(mut self, set: impl FnOnce(&mut ConsumerConfig)) -> Self {
        set(&mut self.settings.config);
        self
    }

    /// Sets the schema, which decodes payloads and is announced to the broker.
    #[must_use]
    pub fn schema<S: Schema>(self, schema: S) -> ConsumerBuilder<S::Value> {
        ConsumerBuilder {
            client: self.client,
            schema: Arc::new(schema),
            settings: self.settings,
        }
    }

    /// Adds a topic, or several.
    #[must_use]
    pub fn topic(mut self, topics: impl IntoTopics) -> Self {
        self.settings.topics.extend(topics.into_topics());
        self
    }

    /// Adds topics.
    #[must_use]
    pub fn topics<S: Into<String>>(mut self, topics: impl IntoIterator<Item = S>) -> Self {
        self.settings
            .topics
            .extend(topics.into_iter().map(Into::into));
        self
    }

    /// Subscribes to all topics of a namespace whose names match
    /// `tenant/namespace/regular expression`, instead of to named topics.
    #[must_use]
    pub fn pattern(mut self, pattern: impl Into<String>) -> Self {
        self.settings.pattern = Some(pattern.into());
        self
    }

    /// Sets whether a pattern matches persistent topics, non-persistent topics or both. Default:
    /// persistent topics.
    #[must_use]
    pub fn regex_subscription_mode(mut self, mode: RegexSubscriptionMode) -> Self {
        self.settings.regex_mode = mode;
        self
    }

    /// Sets how often the broker is polled for matching topics, in addition to the topic list
    /// watcher. Default: 60 s.
    #[must_use]
    pub fn pattern_auto_discovery_period(mut self, period: Duration) -> Self {
        self.settings.discovery_period = period;
        self
    }

    /// Sets how often the broker is polled for new partitions. `None` disables polling. Default: 60
    /// s.
    #[must_use]
    pub fn auto_update_partitions(mut self, interval: Option<Duration>) -> Self {
        self.settings.auto_update_partitions = interval;
        self
    }

    /// Name of the subscription.
    #[must_use]
    pub fn subscription(self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.set(|config| config.subscription = name)
    }

    /// Sets the subscription type. Default: Exclusive.
    #[must_use]
    pub fn subscription_type(self, kind: SubscriptionType) -> Self {
        self.set(|config| config.subscription_type = kind)
    }

    /// Sets the position at which a new subscription starts. Default: after the last message.
    #[must_use]
    pub fn subscription_initial_position(self, position: InitialPosition) -> Self {
        self.set(|config| {
            config.start = match position {
                InitialPosition::Earliest => StartPosition::Earliest,
                InitialPosition::Latest => StartPosition::Latest,
            }
        })
    }

    /// Makes the subscription non-durable: it begins at `start`, and is deleted with its last consumer.
    /// A time applies only to an Exclusive subscription; other types then begin at the earliest message.
    #[must_use]
    pub fn non_durable(self, start: StartPosition) -> Self {
        self.set(|config| (config.durable, config.start) = (false, start))
    }

    /// Adds a subscription property, which is stored only if the subscription is new.
    #[must_use]
    pub fn subscription_property(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let pair = pair(name, value);
        self.set(|config| config.subscription_properties.push(pair))
    }

    /// Sets whether the subscription's position is replicated to other clusters.
    #[must_use]
    pub fn replicate_subscription_state(self, replicate: bool) -> Self {
        self.set(|config| config.replicate_subscription_state = Some(replicate))
    }

    /// Sets the consumer's name. By default the broker chooses a name.
    #[must_use]
    pub fn consumer_name(self, name: impl Into<String>) -> Self {
        let name = name.into();
        self.set(|config| config.consumer_name = Some(name))
    }

    /// Sets the priority level. Consumers with the lowest level are served first. Default: 0.
    #[must_use]
    pub fn priority_level(self, level: i32) -> Self {
        self.set(|config| config.priority_level = level)
    }

    /// Adds a consumer property, which is shown in the broker's statistics.
    #[must_use]
    pub fn property(self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let pair = pair(name, value);
        self.set(|config| config.properties.push(pair))
    }

    /// Sets how keys are assigned to the consumers of a Key_Shared subscription.
    #[must_use]
    pub fn key_shared_policy(self, policy: KeySharedPolicy) -> Self {
        self.set(|config| config.key_shared = Some(policy))
    }

    /// Sets the number of messages to prefetch per topic or partition. With 0, each call of
    /// `receive` requests one message. Default: 1000.
    #[must_use]
    pub fn receiver_queue_size(self, messages: u32) -> Self {
        self.set(|config| config.receiver_queue_size = messages)
    }

    /// Sets the total number of messages to prefetch over all topics and partitions. Default:
    /// 50,000.
    #[must_use]
    pub fn max_total_receiver_queue_size_across_partitions(mut self, messages: u32) -> Self {
        self.settings.max_total_queue = messages;
        self
    }

    /// Sets whether the consumer starts paused, and receives nothing until [`Consumer::resume`] is
    /// called.
    #[must_use]
    pub fn start_paused(self, paused: bool) -> Self {
        self.set(|config| config.start_paused = paused)
    }

    /// Sets the maximum time for which acknowledgments are grouped. Zero sends each immediately.
    /// Default: 100 ms.
    #[must_use]
    pub fn ack_group_time(self, time: Duration) -> Self {
        self.set(|config| config.ack_group_time = nanos(time))
    }

    /// Sets the maximum number of acknowledgments in a group. Default: 1000.
    #[must_use]
    pub fn max_ack_group_size(self, messages: usize) -> Self {
        self.set(|config| config.ack_group_max = messages)
    }

    /// Sets whether acknowledging waits for the broker's response. Default: false.
    #[must_use]
    pub fn ack_receipt(self, receipt: bool) -> Self {
        self.set(|config| config.ack_receipt = receipt)
    }

    /// Sets whether individual messages of a batch are acknowledged to the broker. If not, a batch
    /// is acknowledged once all its messages are. Default: true.
    #[must_use]
    pub fn enable_batch_index_ack(self, enabled: bool) -> Self {
        self.set(|config| config.batch_index_ack = enabled)
    }

    /// Sets the time after which a received but unacknowledged message is redelivered. Zero, the
    /// default, disables the timeout.
    #[must_use]
    pub fn ack_timeout(self, time: Duration) -> Self {
        self.set(|config| config.ack_timeout = nanos(time))
    }

    /// Replaces [`ack_timeout`](Self::ack_timeout) with a timeout that grows with each redelivery.
    #[must_use]
    pub fn ack_timeout_backoff(self, backoff: RedeliveryBackoff) -> Self {
        self.set(|config| config.ack_timeout_backoff = Some(backoff))
    }

    /// Sets the delay between a negative acknowledgment and the redelivery request. Default: 60 s.
    #[must_use]
    pub fn negative_ack_redelivery_delay(self, delay: Duration) -> Self {
        self.set(|config| config.negative_ack_redelivery_delay = nanos(delay))
    }

    /// Replaces [`negative_ack_redelivery_delay`](Self::negative_ack_redelivery_delay) with a delay
    /// that grows with each redelivery.
    #[must_use]
    pub fn negative_ack_backoff(self, backoff: RedeliveryBackoff) -> Self {
        self.set(|config| config.negative_ack_backoff = Some(backoff))
    }

    /// Sets when, and to which dead letter topic, repeatedly redelivered messages are moved. Only
    /// for Shared and Key_Shared subscriptions. Default: never.
    #[must_use]
    pub fn dead_letter_policy(self, policy: DeadLetterPolicy) -> Self {
        self.set(|config| config.dead_letter = Some(policy))
    }

    /// Sets whether the retry topic is also consumed, which [`Consumer::reconsume_later`] requires.
    /// With a pattern, each matching topic has its own retry topic, unless the dead-letter policy
    /// names one. Default: false.
    #[must_use]
    pub fn enable_retry(mut self, enabled: bool) -> Self {
        self.settings.enable_retry = enabled;
        self
    }

    /// Sets whether to read the compacted topic, which has the last message of each key. Only for
    /// Exclusive and Failover subscriptions.
    #[must_use]
    pub fn read_compacted(self, compacted: bool) -> Self {
        self.set(|config| config.read_compacted = compacted)
    }

    /// Sets the maximum number of incomplete chunked messages that are buffered. Default: 10.
    #[must_use]
    pub fn max_pending_chunked_messages(self, messages: usize) -> Self {
        self.set(|config| config.max_pending_chunked_messages = messages)
    }

    /// Sets the maximum time between the first and the last chunk of a message. Default: 60 s.
    #[must_use]
    pub fn expire_time_of_incomplete_chunked_message(self, time: Duration) -> Self {
        self.set(|config| config.expire_incomplete_chunked_message = nanos(time))
    }

    /// Sets whether incomplete chunked messages that exceed the count or time limit are
    /// acknowledged instead of being redelivered. Default: false.
    #[must_use]
    pub fn auto_ack_oldest_chunked_message_on_queue_full(self, acknowledge: bool) -> Self {
        self.set(|config| config.auto_ack_oldest_chunked_message = acknowledge)
    }

    /// Sets how the consumer handles encrypted messages, which it cannot decrypt.
    #[must_use]
    pub fn crypto_failure_action(self, action: CryptoFailureAction) -> Self {
        self.set(|config| config.crypto_failure_action = action)
    }

    /// Sets the maximum payload size after decompression, in bytes. A larger message stays
    /// unacknowledged, and `receive` reports it with an error. Default: 256 MiB.
    #[must_use]
    pub fn max_uncompressed_size(self, bytes: usize) -> Self {
        self.set(|config| config.max_uncompressed_size = bytes)
    }

    fn check(&self) -> Result<()> {
        let (settings, config) = (&self.settings, &self.settings.config);
        let invalid = |setting, value: String, reason: &str| {
            Err(Error::Config {
                setting,
                value,
                reason: reason.to_owned(),
            })
        };
        if config.subscription.trim().is_empty() {
            return invalid("subscription", String::new(), "a consumer needs one");
        }
        if settings.topics.is_empty() == settings.pattern.is_none() {
            return invalid(
                "topic",
                settings.topics.join(","),
                "a consumer needs topics or a pattern, and not both",
            );
        }
        let shared = config.subscription_type.is_shared();
        let kind = format!("{:?}", config.subscription_type);
        if let Some(policy) = &config.dead_letter {
            if !shared {
                return invalid(
                    "dead_letter_policy",
                    kind,
                    "only Shared and Key_Shared subscriptions count redeliveries",
                );
            }
            if policy.max_redeliver_count == 0 {
                return invalid(
                    "max_redeliver_count",
                    "0".to_owned(),
                    "it must be at least 1",
                );
            }
        }
        if config.read_compacted && shared {
            return invalid(
                "read_compacted",
                kind,
                "only Exclusive and Failover subscriptions can read the compacted view",
            );
        }
        if settings.enable_retry && !shared {
            return invalid(
                "enable_retry",
                kind,
                "delayed redelivery works only in Shared and Key_Shared subscriptions",
            );
        }
        if config.max_pending_chunked_messages == 0 {
            return invalid(
                "max_pending_chunked_messages",
                "0".to_owned(),
                "it must be at least 1",
            );
        }
        Ok(())
    }

    /// Creates the consumer and subscribes.
    ///
    /// # Errors
    /// If a setting is invalid, or the broker rejects the subscription.
    pub async fn build(mut self) -> Result<Consumer<T>> {
        self.check()?;
        let Self {
            client,
            schema,
            settings,
        } = &mut self;
        settings.config.schema = schema.info().map(|info| info.to_proto());
        let mut topics = Vec::new();
        for topic in &settings.topics {
            topics.push(TopicName::parse_any(topic)?);
        }
        let mut pattern = match &settings.pattern {
            Some(pattern) => Some(TopicPattern::parse(pattern, settings.regex_mode)?),
            None => None,
        };
        if settings.enable_retry {
            add_retry_topics(&mut settings.config, &mut topics, pattern.as_mut())?;
        }
        let subscription = settings.config.subscription.clone();
        if let (Some(pattern), Some(policy)) = (&mut pattern, &settings.config.dead_letter) {
            pattern.exclude_dead_letters(policy, &subscription)?;
        }
        let letters = settings
            .config
            .dead_letter
            .clone()
            .map(|policy| Arc::new(DeadLetterPublisher::new(client, &subscription, policy)));
        let sink = letters.clone().map(|letters| {
            Arc::new(PublishingDeadLetterHandler(letters)) as Arc<dyn DeadLetterHandler>
        });
        let parts = Arc::new(PartitionConsumerSet::new(
            client,
            settings.config.clone(),
            settings.max_total_queue,
            sink,
            pattern.is_none(),
        ));
        let mut tasks = Vec::new();
        for topic in &topics {
            tasks.extend(add_topic(client, &parts, topic).await?);
        }
        if let Some(pattern) = pattern {
            reconcile(client, &parts, &pattern, false).await?;
            tasks.push(keep(client, &parts, pattern, settings.discovery_period));
        }
        if let Some(period) = settings.auto_update_partitions {
            tasks.push(watch_partitions(&parts, period));
        }
        let core = UntypedConsumer {
            last_available: 0.into(),
            client: client.clone(),
            parts,
            settings: settings.clone(),
            letters,
            tasks,
            schema_fetch: Mutex::default(),
        };
        // SUBSCRIBE cannot carry a time. Only an exclusive consumer seeks, because with other types
        // that would move the cursor of the consumers that are already there.
        if let start @ StartPosition::Time(_) = settings.config.start
            && settings.config.subscription_type == SubscriptionType::Exclusive
        {
            core.seek(start).await?;
        }
        Ok(Consumer::new(Arc::new(core), self.schema))
    }
}

/// Completes the dead-letter policy of a consumer with `enable_retry`, and adds the retry topics to
/// its `topics` or its `pattern`.
fn add_retry_topics(
    config: &mut ConsumerConfig,
    topics: &mut Vec<TopicName>,
    pattern: Option<&mut TopicPattern>,
) -> Result<()> {
    let subscription = &config.subscription;
    let policy = config
        .dead_letter
        .get_or_insert_with(|| DeadLetterPolicy::new(DEFAULT_RECONSUME_TIMES));
    if let Some(first) = topics.first() {
        policy
            .retry_letter_topic
            .get_or_insert_with(|| default_topic(first, subscription, "RETRY"));
        policy
            .dead_letter_topic
            .get_or_insert_with(|| default_topic(first, subscription, "DLQ"));
    }
    let named = policy.retry_letter_topic.as_deref();
    let named = named.map(TopicName::parse_any).transpose()?;
    if let Some(pattern) = pattern {
        pattern.retry = Some(match &named {
            Some(topic) => LetterTopics::Named(topic.clone()),
            None => LetterTopics::Suffixed(retry_suffix(subscription)),
        });
    }
    topics.extend(named);
    Ok(())
}

fn pair(name: impl Into<String>, value: impl Into<String>) -> vela_proto::KeyValue {
    vela_proto::KeyValue {
        key: name.into(),
        value: value.into(),
    }
}

impl<T> fmt::Debug for ConsumerBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("settings", &self.settings)
            .finish_non_exhaustive()
    }
}

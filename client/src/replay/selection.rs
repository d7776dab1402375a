//! Selects the dead letters to replay, and determines their target topics.

use std::collections::BTreeSet;

use crate::core::consumer::REAL_TOPIC;
use crate::{MessageId, ReceivedMessage, Result, TopicName};

/// Default number of dead letters that are prefetched, and that may be sent without a receipt.
const WINDOW: u32 = 100;

/// The dead letters to replay.
#[derive(Debug, Clone)]
pub struct Selection {
    pub(super) topic: TopicName,
    pub(super) subscription: String,
    pub(super) ids: BTreeSet<MessageId>,
    pub(super) limit: u64,
    pub(super) window: u32,
    to: Option<TopicName>,
}

impl Selection {
    /// Selects the backlog of a subscription of a dead-letter topic. A missing subscription is
    /// created at the earliest message.
    ///
    /// # Errors
    /// If the topic's name is not valid.
    pub fn new(topic: &str, subscription: &str) -> Result<Self> {
        Ok(Self {
            topic: TopicName::parse(topic)?,
            subscription: subscription.to_owned(),
            ids: BTreeSet::new(),
            limit: u64::MAX,
            window: WINDOW,
            to: None,
        })
    }

    /// Restricts the selection to the given messages of the dead-letter topic. An empty list
    /// selects all. An id without a batch index selects its whole entry. For a partitioned topic,
    /// the ids must include their partition.
    #[must_use]
    pub fn only(mut self, ids: impl IntoIterator<Item = MessageId>) -> Self {
        let own = self.topic.partition_index().map(u32::cast_signed);
        let complete = |id: MessageId| match own {
            Some(partition) if id.partition < 0 => id.in_partition(partition),
            _ => id,
        };
        self.ids = ids.into_iter().map(complete).collect();
        self
    }

    /// Limits the number of dead letters to replay, not counting those without a valid topic to
    /// send them to.
    #[must_use]
    pub fn limit(mut self, letters: u64) -> Self {
        self.limit = letters;
        self
    }

    /// Sets how many dead letters are prefetched, and how many are sent before their receipts are
    /// awaited. Default: 100.
    #[must_use]
    pub fn window(mut self, letters: u32) -> Self {
        self.window = letters.max(1);
        self
    }

    /// Sends all dead letters to `topic`, ignoring their `REAL_TOPIC` property.
    #[must_use]
    pub fn to(mut self, topic: TopicName) -> Self {
        self.to = Some(topic);
        self
    }

    pub(super) fn includes(&self, id: MessageId) -> bool {
        self.ids.is_empty() || self.ids.contains(&id) || self.ids.contains(&id.whole_entry())
    }

    /// Returns a dead letter's target topic, or the reason why it cannot be replayed.
    pub(super) fn target_of(&self, letter: &ReceivedMessage) -> Result<TopicName, &'static str> {
        // The V5 API names an ordinary topic like a scalable one. A topic that really is scalable
        // refuses the ordinary name.
        let origin = || {
            let named = TopicName::of_source(letter.property(REAL_TOPIC)?).ok()?;
            TopicName::parse(&named.ordinary()).ok()
        };
        match self.to.clone().or_else(origin) {
            None => Err("the property REAL_TOPIC names no topic"),
            Some(topic) if topic.is_scalable() => Err("a replay does not send to scalable topics"),
            Some(topic) if topic.base() == self.topic.base() => {
                Err("the target is the dead-letter topic itself")
            }
            Some(topic) if !topic.is_persistent() => {
                Err("the target is non-persistent, and could drop the message")
            }
            Some(topic) => Ok(topic),
        }
    }
}

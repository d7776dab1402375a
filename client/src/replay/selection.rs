//! Which dead letters are replayed, and where each goes.

use std::collections::BTreeSet;

use crate::core::consumer::REAL_TOPIC;
use crate::{MessageId, ReceivedMessage, Result, TopicName};

/// Letters that are read ahead, and letters without a receipt, unless the caller sets another number.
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
    /// The backlog of a subscription of a dead-letter topic. A missing subscription is created at the oldest message.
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

    /// Only these messages of the dead-letter topic; all if there are none. An id without a batch index names its whole
    /// entry. The ids of a partitioned topic need their partition.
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

    /// At most this many letters, not counting those that have nowhere to go.
    #[must_use]
    pub fn limit(mut self, letters: u64) -> Self {
        self.limit = letters;
        self
    }

    /// How many letters are read ahead, and how many are sent before their receipts are awaited. 100 if not set.
    #[must_use]
    pub fn window(mut self, letters: u32) -> Self {
        self.window = letters.max(1);
        self
    }

    /// Sends all letters to this topic, whatever their `REAL_TOPIC` says.
    #[must_use]
    pub fn to(mut self, topic: TopicName) -> Self {
        self.to = Some(topic);
        self
    }

    pub(super) fn includes(&self, id: MessageId) -> bool {
        self.ids.is_empty() || self.ids.contains(&id) || self.ids.contains(&id.whole_entry())
    }

    /// Where a letter goes, or why it cannot go.
    pub(super) fn target_of(&self, letter: &ReceivedMessage) -> Result<TopicName, &'static str> {
        let origin = || TopicName::of_source(letter.property(REAL_TOPIC)?).ok();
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

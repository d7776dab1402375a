//! The read-only first pass of a replay, which determines where the dead letters would go.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use vela_proto::ServerError;

use super::Selection;
use super::backlog::DeadLetterBacklogReader;
use crate::{Client, Error, MessageId, ReceivedMessage, Result, TopicName};

/// Maximum number of target topics and partitions in one replay. Dead letters for further targets
/// are not replayed.
const TARGETS_MAX: usize = 1024;
/// Maximum number of distinct reasons recorded for skipped dead letters. Further reasons are
/// counted together.
const REASONS_MAX: usize = 100;
/// Maximum length in characters of a reason for skipping, which may quote message data. Longer
/// reasons are truncated.
const REASON_LEN: usize = 500;

/// The range of one partition of the dead-letter topic that is replayed.
pub(super) struct DeadLetterReplayRange {
    pub(super) partition: TopicName,
    pub(super) last_chosen: MessageId,
    /// The partition's last entry at the time of planning.
    pub(super) end: MessageId,
}

/// A summary of where the selected dead letters would be republished.
pub struct Plan {
    pub(super) client: Client,
    pub(super) selection: Selection,
    pub(super) extents: VecDeque<DeadLetterReplayRange>,
    targets: BTreeMap<TopicName, u64>,
    left: BTreeMap<String, u64>,
    /// The explicitly selected message ids that have not been read yet.
    unseen: BTreeSet<MessageId>,
    letters: u64,
}

impl Plan {
    /// Reads the selected dead letters without publishing or acknowledging any.
    ///
    /// # Errors
    /// If the dead-letter topic does not exist or cannot be read, or the subscription has a
    /// consumer.
    pub async fn read(client: &Client, selection: Selection) -> Result<Self> {
        let topic = selection.topic.clone();
        let mut plan = Self {
            client: client.clone(),
            unseen: selection.ids.clone(),
            selection,
            extents: VecDeque::new(),
            targets: BTreeMap::new(),
            left: BTreeMap::new(),
            letters: 0,
        };
        let partitions = client.partitions_of(topic.as_str(), false).await?;
        if partitions == 0 {
            plan.read_partition(topic.clone()).await?;
        }
        for index in 0..partitions {
            plan.read_partition(topic.partition(index)).await?;
        }
        if !plan.is_at_limit() {
            for id in std::mem::take(&mut plan.unseen) {
                plan.leave(format!("{id} is not in the backlog"), 1);
            }
        }
        Ok(plan)
    }

    async fn read_partition(&mut self, partition: TopicName) -> Result<()> {
        if self.is_at_limit() || self.has_all_chosen() {
            return Ok(());
        }
        let mut backlog =
            DeadLetterBacklogReader::open(&self.client, &self.selection, &partition).await?;
        let mut last_chosen = None;
        while !self.is_at_limit() {
            let Some(letter) = backlog.next().await? else {
                break;
            };
            let id = letter.id;
            self.unseen.remove(&id);
            self.unseen.remove(&id.whole_entry());
            if self.selection.includes(id) && self.add(&letter).await? {
                last_chosen = Some(id);
            }
            if self.has_all_chosen() && id.batch_index + 1 >= id.batch_size {
                break;
            }
        }
        self.extents
            .extend(last_chosen.map(|last_chosen| DeadLetterReplayRange {
                partition,
                last_chosen,
                end: backlog.end(),
            }));
        backlog.close().await
    }

    /// Adds a dead letter to the plan's counts, and returns whether it can be replayed.
    async fn add(&mut self, letter: &ReceivedMessage) -> Result<bool> {
        let reason = match self.selection.target_of(letter) {
            Err(reason) => reason.to_owned(),
            Ok(target) => match self.objection_to(&target).await? {
                Some(reason) => format!("{target}: {reason}"),
                None => {
                    *self.targets.entry(target).or_default() += 1;
                    self.letters += 1;
                    return Ok(true);
                }
            },
        };
        self.leave(reason, 1);
        Ok(false)
    }

    /// Returns the reason why dead letters cannot be republished to `target`, if any. A missing
    /// topic is rejected, because a producer would create it without any subscription to receive
    /// the messages.
    async fn objection_to(&self, target: &TopicName) -> Result<Option<String>> {
        if self.targets.contains_key(target) {
            return Ok(None);
        }
        if self.targets.len() >= TARGETS_MAX {
            let reason = format!("one replay sends to at most {TARGETS_MAX} topics");
            return Ok(Some(reason));
        }
        match self.client.partitions_of(target.as_str(), false).await {
            Ok(_) => Ok(None),
            Err(Error::Broker {
                code: ServerError::TopicNotFound,
                ..
            }) => Ok(Some("the topic does not exist".to_owned())),
            Err(refusal @ Error::Broker { .. }) => Ok(Some(refusal.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Returns the number of dead letters for each target topic or partition. Every subscription of
    /// a target receives them.
    #[must_use]
    pub fn targets(&self) -> &BTreeMap<TopicName, u64> {
        &self.targets
    }

    /// Returns the number of selected dead letters that cannot be sent, grouped by reason.
    #[must_use]
    pub fn left(&self) -> &BTreeMap<String, u64> {
        &self.left
    }

    /// Removes one of the [`targets`](Self::targets) from the plan, leaving its messages in the
    /// dead-letter topic.
    pub fn exclude(&mut self, target: &TopicName, reason: &str) {
        if let Some(letters) = self.targets.remove(target) {
            self.leave(format!("{target}: {reason}"), letters);
        }
    }

    pub(super) fn leave(&mut self, reason: String, letters: u64) {
        let mut reason: String = reason.chars().take(REASON_LEN).collect();
        if self.left.len() >= REASONS_MAX && !self.left.contains_key(&reason) {
            reason = "other reasons".to_owned();
        }
        *self.left.entry(reason).or_default() += letters;
    }

    /// Returns the topic to which a dead letter is republished, if the plan includes that dead
    /// letter.
    pub(super) fn target_of(&self, letter: &ReceivedMessage) -> Option<TopicName> {
        let target = self.selection.target_of(letter).ok()?;
        (self.selection.includes(letter.id) && self.targets.contains_key(&target)).then_some(target)
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.letters >= self.selection.limit
    }

    fn has_all_chosen(&self) -> bool {
        !self.selection.ids.is_empty() && self.unseen.is_empty()
    }
}

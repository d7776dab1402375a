//! Reads once through a subscription's unacknowledged messages in one partition of a dead-letter
//! topic.

use std::time::Duration;

use bytes::Bytes;

use super::Selection;
use crate::core::consumer::ConsumerAnswer;
use crate::{
    Client, Consumer, CryptoFailureAction, Error, InitialPosition, MessageId, ReceivedMessage,
    Result, TopicName,
};

/// How long to wait for a dead letter that may not exist. The protocol does not reveal whether the
/// last entry was acknowledged out of order. In that case, reading the backlog ends after two such
/// waits, each followed by a check with the broker.
const SILENCE: Duration = Duration::from_secs(2);
/// How long to wait for a dead letter that is known to exist. After two such waits, reading the
/// backlog fails.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) struct DeadLetterBacklogReader {
    consumer: Consumer<Bytes>,
    partition: i32,
    /// The last dead letter to read. Without a batch index, it refers to the whole entry.
    end: MessageId,
    /// Whether the read-only pass that planned the replay has seen the last dead letter (`end`), so
    /// that it is known to exist.
    is_end_certain: bool,
    taken: MessageId,
    has_ended: bool,
}

impl DeadLetterBacklogReader {
    /// Subscribes exclusively, so that dead letters arrive in order and two replays cannot send the
    /// same messages.
    pub(super) async fn open(
        client: &Client,
        selection: &Selection,
        partition: &TopicName,
    ) -> Result<Self> {
        let builder = client
            .consumer()
            .topic(partition.as_str())
            .subscription(&selection.subscription)
            .subscription_initial_position(InitialPosition::Earliest)
            .consumer_name("vela-replay")
            .receiver_queue_size(selection.window)
            .crypto_failure_action(CryptoFailureAction::Consume)
            .ack_receipt(true)
            .ack_group_time(Duration::ZERO);
        let mut backlog = Self {
            consumer: builder.build().await?,
            partition: partition.partition_index().map_or(-1, u32::cast_signed),
            end: MessageId::EARLIEST,
            is_end_certain: false,
            taken: MessageId::EARLIEST,
            has_ended: false,
        };
        let (acknowledged, last) = backlog.positions().await?;
        (backlog.end, backlog.has_ended) = (last, acknowledged >= last);
        Ok(backlog)
    }

    /// Returns the subscription's mark-delete position and the partition's last entry.
    async fn positions(&self) -> Result<(MessageId, MessageId)> {
        let part = self.consumer.core.parts.of(&self.end, None)?;
        let asked =
            part.call(|consumer, now, call, wire| consumer.last_message_id(now, call, wire));
        let ConsumerAnswer::LastMessageId { last, mark_delete } = asked.await? else {
            return Err(Error::Protocol("no last message id".to_owned()));
        };
        let entry = |id: Option<MessageId>| {
            let id = id.unwrap_or(MessageId::EARLIEST);
            id.whole_entry().in_partition(self.partition)
        };
        Ok((entry(mark_delete), entry(last)))
    }

    pub(super) fn end(&self) -> MessageId {
        self.end
    }

    /// Makes reading end at the dead letter `last`, which is known to exist because the read-only
    /// pass that planned the replay has seen it.
    pub(super) fn expect_through(&mut self, last: MessageId) {
        (self.end, self.is_end_certain) = (last, true);
    }

    pub(super) async fn next(&mut self) -> Result<Option<ReceivedMessage>> {
        while !self.has_ended {
            let Some(mut letter) = self.receive().await? else {
                break;
            };
            let id = letter.id.in_partition(self.partition);
            // Skip duplicates, because a reconnect redelivers all unacknowledged messages.
            if id <= self.taken {
                continue;
            }
            if id.whole_entry() > self.end {
                break;
            }
            let ends_entry = id.batch_index + 1 >= id.batch_size;
            self.has_ended = id == self.end || (ends_entry && id > self.end);
            (self.taken, letter.id) = (id, id);
            return Ok(Some(letter));
        }
        self.has_ended = true;
        Ok(None)
    }

    async fn receive(&self) -> Result<Option<ReceivedMessage>> {
        let is_owed = self.is_end_certain || self.taken == MessageId::EARLIEST;
        let wait = if is_owed { PATIENCE } else { SILENCE };
        for _ in 0..2 {
            if let Ok(letter) = tokio::time::timeout(wait, self.consumer.receive()).await {
                return Ok(Some(letter?.raw().clone()));
            }
            // The cursor has passed the last entry to read, so the remaining entries have expired
            // or are not deliverable to consumers.
            if self.is_acknowledged_through(self.end).await? {
                return Ok(None);
            }
        }
        if is_owed {
            return Err(Error::Timeout {
                what: "the next dead letter",
                millis: 2 * wait.as_secs() * 1000,
            });
        }
        Ok(None)
    }

    pub(super) async fn is_acknowledged_through(&self, id: MessageId) -> Result<bool> {
        Ok(self.positions().await?.0 >= id.whole_entry())
    }

    pub(super) async fn acknowledge(&self, ids: Vec<MessageId>) -> Result<()> {
        self.consumer.ack_all(ids).await
    }

    pub(super) async fn close(self) -> Result<()> {
        self.consumer.close().await
    }
}

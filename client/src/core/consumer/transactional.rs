//! Transactional acknowledgments. They are sent immediately and always wait for a response. Unlike
//! other acknowledgments, they are not used to skip redelivered messages, because an abort
//! redelivers their messages.

use std::collections::{BTreeMap, BTreeSet};

use vela_proto::command_ack::AckType;
use vela_proto::{BaseCommand, MessageIdData};

use super::acks::position;
use super::batches::{BatchAckTracker, UnackedBatchIndexes};
use super::calls::ClientConsumerRequest;
use super::{AckSet, Call, Consumer, EntryId, Nanos, Wire, acks};
use crate::core::TransactionId;
use crate::{Error, MessageId};

#[derive(Debug, Clone, PartialEq)]
pub(super) struct TransactionalAck {
    transaction: TransactionId,
    kind: AckType,
    messages: Vec<MessageId>,
    entries: Vec<MessageIdData>,
}

impl TransactionalAck {
    pub(super) fn command(&self, consumer_id: u64, request_id: u64) -> BaseCommand {
        let mut command = acks::ack(
            consumer_id,
            self.kind,
            self.entries.clone(),
            Some(request_id),
            None,
        );
        if let Some(ack) = &mut command.ack {
            ack.txnid_most_bits = Some(self.transaction.coordinator);
            ack.txnid_least_bits = Some(self.transaction.number);
        }
        command
    }
}

/// The received messages that a transaction's cumulative acknowledgment must not pass, because
/// their processing may not have taken effect.
#[derive(Debug, Default)]
pub(super) struct UnsettledMessages {
    /// The first message that was negatively acknowledged or whose transaction was aborted, until
    /// delivery has restarted.
    expected: Option<MessageId>,
    /// Whether the next message taken from the queue comes from a restarted delivery.
    is_requested: bool,
    /// The last cumulative acknowledgment in a transaction whose outcome is unknown. The broker does
    /// not redeliver its messages when the transaction is aborted.
    cumulative: Option<(TransactionId, MessageId)>,
}

impl UnsettledMessages {
    pub(super) fn redelivery_requested(&mut self) {
        self.is_requested = true;
    }

    /// Records that the application has received the message `id`.
    #[inline]
    pub(super) fn taken(&mut self, id: &MessageId) {
        let has_restarted = std::mem::take(&mut self.is_requested);
        let is_again = |earlier: &MessageId| position(id) <= position(earlier);
        self.expected.take_if(|it| has_restarted || is_again(it));
        self.cumulative.take_if(|(_, it)| is_again(it));
    }
}

impl Consumer {
    /// Keeps transactions from acknowledging cumulatively past `id` until delivery has restarted.
    pub(crate) fn expect_again(&mut self, id: &MessageId) {
        let expected = self.unsettled.expected.get_or_insert(*id);
        if position(id) < position(expected) {
            *expected = *id;
        }
    }

    /// Returns the message up to which another transaction has acknowledged cumulatively, if its
    /// outcome is unknown and `id` comes later.
    pub(crate) fn unsettled_before(
        &self,
        transaction: TransactionId,
        id: &MessageId,
    ) -> Option<MessageId> {
        let (other, earlier) = self.unsettled.cumulative?;
        (other != transaction && position(&earlier) < position(id)).then_some(earlier)
    }

    /// Records that a transaction has ended. Returns the message up to which it had acknowledged
    /// cumulatively, if any.
    pub(crate) fn settle(&mut self, transaction: TransactionId) -> Option<MessageId> {
        let cumulative = &mut self.unsettled.cumulative;
        let (_, id) = cumulative.take_if(|(it, _)| *it == transaction)?;
        Some(id)
    }

    /// Acknowledges messages in a transaction with a single command. The subscription must already
    /// be added to the transaction. [`AckType::Cumulative`] takes one id. `call` completes when the
    /// broker responds.
    pub fn acknowledge_in_transaction(
        &mut self,
        now: Nanos,
        (transaction, kind): (TransactionId, AckType),
        ids: &[MessageId],
        call: Call,
        wire: &mut impl Wire,
    ) {
        let cumulative = kind == AckType::Cumulative;
        if let Some(result) = self.refuse_acks(ids, cumulative) {
            return self.end(Some(call), result);
        }
        if let (true, Some(expected), [id]) = (cumulative, self.unsettled.expected, ids)
            && position(&expected) < position(id)
        {
            if !self.unsettled.is_requested {
                self.redeliver_unacknowledged(wire);
            }
            let error = format!("{expected} is being redelivered and lies before {id}; abort");
            return self.answer(call, Err(Error::Transaction(error)));
        }
        let entries = match self.entries_of(ids, cumulative) {
            Ok(entries) => entries,
            Err(error) => return self.answer(call, Err(error)),
        };
        let max = self.config.max_tracked_batches;
        self.reserved
            .get_or_insert_with(|| BatchAckTracker::new(max));
        let messages = ids.to_vec();
        let ack = TransactionalAck {
            transaction,
            kind,
            messages,
            entries,
        };
        self.request(
            now,
            call,
            ClientConsumerRequest::Acknowledge(Box::new(ack)),
            wire,
        );
    }

    /// Converts message ids to the entries of an ACK. An ack set lists all other messages of its
    /// batch as unacknowledged, regardless of earlier acknowledgments.
    fn entries_of(&self, ids: &[MessageId], cumulative: bool) -> Result<Vec<MessageIdData>, Error> {
        let mut entries = BTreeMap::<EntryId, Option<(AckSet, i32)>>::new();
        let mut seen = BTreeSet::new();
        for id in ids {
            let entry = EntryId::from(*id);
            // Detect duplicates here, because the command lists each entry only once and the broker
            // would not see the conflict.
            if !seen.insert((entry, self.known_index(id))) {
                return Err(Error::Transaction(format!(
                    "{id} is acknowledged twice; abort, since it may have been processed twice"
                )));
            }
            if cumulative && !self.unended_before(entry).is_empty() {
                return Err(Error::Transaction(format!(
                    "an undelivered message or its chunks lie before {id}; acknowledge the messages one by one"
                )));
            }
            if let Some((index, size)) = self.known_index(id) {
                let batch = entries
                    .entry(entry)
                    .or_insert_with(|| Some((AckSet::full(size), id.batch_size)));
                match batch {
                    Some((left, _)) if cumulative => left.clear_through(index),
                    Some((left, _)) => _ = left.clear(index),
                    None => {}
                }
            } else if id.first_chunk.is_some() && !cumulative {
                let chunks = self.joined.get(entry).ok_or_else(|| {
                    Error::Transaction(format!(
                        "the chunks of {id} are known only to the consumer that received it"
                    ))
                })?;
                entries.extend(chunks.iter().map(|chunk| (*chunk, None)));
            } else {
                entries.insert(entry, None);
            }
        }
        let named = entries.into_iter().map(|(entry, batch)| match batch {
            // Include the batch size. Without it, the broker would interpret a whole batch as only
            // its still unacknowledged messages.
            Some((left, size)) => MessageIdData {
                batch_size: Some(size),
                ..entry.wire(if left.is_empty() {
                    Vec::new()
                } else {
                    left.to_words()
                })
            },
            None => entry.wire(Vec::new()),
        });
        Ok(named.collect())
    }

    /// Cancels the redelivery timers of messages whose acknowledgment in a transaction the broker
    /// has accepted.
    pub(super) fn on_reserved(&mut self, ack: &TransactionalAck) {
        let cumulative = ack.kind == AckType::Cumulative;
        for id in &ack.messages {
            let entry = EntryId::from(*id);
            self.dead_letters.forget(id);
            if cumulative {
                self.unsettled.cumulative = Some((ack.transaction, *id));
                // The next cumulative acknowledgment would cover such a copy without a conflict.
                self.drop_copies_through(id);
            }
            let is_whole = match (self.known_index(id), &mut self.reserved) {
                (Some((index, size)), Some(reserved)) => {
                    reserved.trim_around(entry);
                    let done = if cumulative {
                        BatchAckTracker::done_through
                    } else {
                        BatchAckTracker::done
                    };
                    done(reserved, entry, index, size) == UnackedBatchIndexes::Nothing
                }
                _ => true,
            };
            if is_whole {
                self.batches.forget(entry);
                self.nacks.remove(entry);
                self.ack_timeouts.remove(entry);
            }
            if is_whole && cumulative {
                self.nacks.remove_through(entry);
                self.ack_timeouts.remove_through(entry);
            }
        }
    }

    /// Records the delivery of a batch. An abort takes acknowledgments back, so once the consumer
    /// uses transactions, the latest ack set replaces the locally tracked one.
    pub(super) fn batch_delivered(
        &mut self,
        entry: EntryId,
        size: u32,
        from_broker: Option<&AckSet>,
    ) {
        if let Some(reserved) = &mut self.reserved {
            self.batches.forget(entry);
            reserved.forget(entry);
            reserved.delivered(entry, size, from_broker);
        }
        self.batches.delivered(entry, size, from_broker);
    }
}

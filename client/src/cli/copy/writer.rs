//! Publishes raw entries to the target topic unchanged.

use super::link::{ID, RawTopicConnection};
use super::positions::{CopiedEntryRange, CopiedPositionMap, LedgerEntryPosition};
use super::reader::StoredEntry;
use crate::cli::fault::{ClusterOperationError, Result};
use crate::core::connection::base;
use vela_codec::FRAME_PADDING;
use vela_proto::base_command::Type;
use vela_proto::{
    BaseCommand, CommandCloseProducer, CommandProducer, CommandSend, ProducerAccessMode, Schema,
    ServerError,
};

/// Maximum size in bytes of the part of a SEND frame that precedes the entry.
const SEND_HEAD: usize = 64;

pub(super) struct TargetTopicEntryWriter<'a> {
    pub(super) link: RawTopicConnection<'a>,
    next_sequence: u64,
}

impl<'a> TargetTopicEntryWriter<'a> {
    /// Creates the producer on the target topic. Without `--append` it is exclusive, so that the
    /// topic has exactly the entries that `copy` has recorded in `--state-dir`.
    pub(super) async fn open(
        mut link: RawTopicConnection<'a>,
        schema: Option<Schema>,
        appends: bool,
    ) -> Result<Self> {
        let producer = Some(CommandProducer {
            topic: link.topic.to_string(),
            producer_id: ID,
            request_id: ID,
            producer_name: Some(super::NAME.to_owned()),
            producer_access_mode: (!appends).then_some(ProducerAccessMode::Exclusive.into()),
            // Entries may be encrypted. A topic that requires encryption still checks each one.
            encrypted: Some(true),
            schema,
            ..Default::default()
        });
        link.send(&BaseCommand {
            producer,
            ..base(Type::Producer)
        });
        let busy = [ServerError::ProducerBusy, ServerError::ProducerFenced];
        let opened = link.answer(|command| match command.error {
            Some(error) => busy.contains(&error.error()).then_some(None),
            None => command.producer_success.map(Some),
        });
        // The other producer may be from the previous attempt and about to be removed, so the error
        // is transient.
        let opened = opened.await?.ok_or_else(|| {
            ClusterOperationError::transient("target: the topic has another producer")
        })?;
        let next_sequence = u64::try_from(opened.last_sequence_id()).map_or(0, |last| last + 1);
        Ok(Self {
            link,
            next_sequence,
        })
    }

    /// Sends the entries and waits for all receipts.
    pub(super) async fn write(&mut self, window: &[StoredEntry]) -> Result<CopiedPositionMap> {
        let mut sequence = self.next_sequence;
        for entry in window {
            self.send(entry)?;
        }
        let mut copied = CopiedPositionMap::default();
        for entry in window {
            let source = entry.position;
            let receipt = self.link.answer(|command| command.send_receipt).await;
            let receipt = receipt.map_err(|fault| fault.at(format!("entry {source}")))?;
            let target = receipt
                .message_id
                .as_ref()
                .map_or(LedgerEntryPosition::EARLIEST, LedgerEntryPosition::of);
            if receipt.sequence_id != sequence || !target.is_entry() {
                return Err(ClusterOperationError::transient(format!(
                    "target: entry {source} was not stored"
                )));
            }
            sequence += u64::from(entry.messages);
            copied.push(CopiedEntryRange {
                source,
                target,
                entries: 1,
            });
        }
        Ok(copied)
    }

    fn send(&mut self, entry: &StoredEntry) -> Result<()> {
        let (size, limit) = (entry.data.len(), self.link.max_message_size());
        if size + SEND_HEAD > limit + FRAME_PADDING {
            return Err(ClusterOperationError::permanent(format!(
                "entry {} has {size} bytes and the target accepts at most {limit}: raise its maxMessageSize",
                entry.position
            )));
        }
        // Deduplication uses the sequence ids in the SEND command. The entry's metadata keeps the
        // original producer's ids.
        let sequence_id = self.next_sequence;
        self.next_sequence += u64::from(entry.messages);
        let send = Some(CommandSend {
            producer_id: ID,
            sequence_id,
            highest_sequence_id: Some(self.next_sequence - 1),
            num_messages: Some(entry.messages.cast_signed()),
            is_chunk: Some(entry.is_chunk),
            ..Default::default()
        });
        self.link.send_with_entry(
            &BaseCommand {
                send,
                ..base(Type::Send)
            },
            entry.data.clone(),
        );
        Ok(())
    }

    /// Closes the producer. Afterwards other producers can connect to the topic.
    pub(super) async fn close(mut self) -> Result<()> {
        let close_producer = Some(CommandCloseProducer {
            producer_id: ID,
            request_id: ID,
            ..Default::default()
        });
        self.link.send(&BaseCommand {
            close_producer,
            ..base(Type::CloseProducer)
        });
        self.link.answer(|command| command.success).await.map(drop)
    }
}

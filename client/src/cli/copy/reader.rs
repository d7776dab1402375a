//! Reads a topic's raw entries, up to the entry that was the last when reading began.

use super::link::{ID, RawTopicConnection};
use super::positions::LedgerEntryPosition;
use crate::TopicName;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::{ClusterOperationError, Result};
use crate::core::connection::base;
use bytes::{Bytes, BytesMut};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use vela_codec::entry::{self, Entry};
use vela_proto::base_command::Type;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{BaseCommand, CommandFlow, CommandSubscribe, MessageMetadata};

/// Number of FLOW permits. Prefetched messages wait in the socket, not in this program's memory.
const PERMITS: u32 = 10_000;
/// Number of FLOW permits on a Shared subscription, where prefetched entries are buffered in memory
/// until their order is certain.
const SHARED_PERMITS: u32 = 64;
/// If no frame arrives for this long, the reader asks the broker whether any entries remain.
const SILENCE: Duration = Duration::from_secs(1);

pub(super) struct StoredEntry {
    pub(super) position: LedgerEntryPosition,
    /// The entry's raw bytes: checksum, metadata and payload.
    pub(super) data: Bytes,
    pub(super) messages: u32,
    pub(super) is_chunk: bool,
    pub(super) in_transaction: bool,
    pub(super) schema_version: Option<Bytes>,
}

impl StoredEntry {
    pub(super) fn parse(position: LedgerEntryPosition, bytes: &Bytes) -> Result<Self> {
        let entry = Entry::parse(bytes).map_err(ClusterOperationError::permanent)?;
        entry
            .verify_checksum()
            .map_err(ClusterOperationError::transient)?;
        let metadata = entry
            .metadata_view()
            .ok_or_else(|| ClusterOperationError::permanent("its metadata cannot be read"))?;
        Ok(Self {
            position,
            data: bytes.slice_ref(entry.without_broker_metadata()),
            messages: metadata
                .num_messages_in_batch
                .unwrap_or(1)
                .max(1)
                .unsigned_abs(),
            is_chunk: metadata.num_chunks > Some(1),
            in_transaction: metadata.has_txn,
            schema_version: metadata
                .schema_version
                .map(|version| bytes.slice_ref(version)),
        })
    }

    pub(super) fn rewrite(&mut self, change: impl FnOnce(&mut MessageMetadata)) -> Result<()> {
        let entry = Entry::parse(&self.data).map_err(ClusterOperationError::permanent)?;
        let mut metadata = entry
            .decode_metadata()
            .map_err(ClusterOperationError::permanent)?
            .faithful();
        change(&mut metadata);
        let mut data = BytesMut::new();
        entry::write(&metadata, entry.payload, &mut data);
        self.data = data.freeze();
        Ok(())
    }
}

pub(super) struct SourceTopicEntryReader<'a> {
    link: RawTopicConnection<'a>,
    /// The position up to which all entries have been read.
    read: LedgerEntryPosition,
    /// The last entry to read; `None` if the topic has none.
    pub(super) last: Option<LedgerEntryPosition>,
    compacted: bool,
    permits: u32,
    used_permits: u32,
    /// Whether the topic allows only Shared or Key_Shared subscriptions, which hold back delayed
    /// messages and so deliver out of order.
    is_shared: bool,
    /// For Shared and Key_Shared subscriptions: the buffered entries. `complete` is the position up
    /// to which no entry is missing.
    arrived: BTreeMap<LedgerEntryPosition, StoredEntry>,
    complete: LedgerEntryPosition,
}

impl<'a> SourceTopicEntryReader<'a> {
    /// Opens a reader for the entries after `after`, using a non-durable subscription.
    pub(super) async fn open(
        cluster: &'a CliClusterClient,
        topic: &'a TopicName,
        after: LedgerEntryPosition,
        compacted: bool,
    ) -> Result<Self> {
        let mut link = RawTopicConnection::open(cluster, topic).await?;
        // The broker moves a start position in a deleted ledger to the first entry that it still
        // has, which would skip the entries that only compaction has retained.
        let start = if compacted {
            LedgerEntryPosition::EARLIEST
        } else {
            after
        };
        let subscribe = CommandSubscribe {
            subscription: format!("{}-{:016x}", super::NAME, cluster.client.shared().draw()),
            durable: Some(false),
            start_message_id: Some(start.id()),
            read_compacted: Some(compacted),
            ..Default::default()
        };
        let Some(kind) = link.subscribe(subscribe).await? else {
            return Err(
                ClusterOperationError::transient("the topic accepts no more consumers")
                    .at(cluster.role),
            );
        };
        let is_shared = matches!(kind, SubType::Shared | SubType::KeyShared);
        let permits = if is_shared { SHARED_PERMITS } else { PERMITS };
        link.ask_last_message_id();
        let answer = link
            .answer(|command| command.get_last_message_id_response)
            .await?;
        let last =
            Some(LedgerEntryPosition::of(&answer.last_message_id)).filter(|last| last.is_entry());
        Ok(Self {
            link,
            read: after,
            last,
            compacted,
            permits,
            used_permits: permits,
            is_shared,
            arrived: BTreeMap::new(),
            complete: after,
        })
    }

    pub(super) fn is_done(&self) -> bool {
        Some(self.read) >= self.last
    }

    /// Closes the consumer. Afterwards the reader no longer counts towards the topic's limits.
    pub(super) async fn close(mut self) -> Result<()> {
        self.link.close_consumer().await
    }

    pub(super) async fn next(&mut self) -> Result<Option<StoredEntry>> {
        if self.is_shared {
            return self.next_of_shared().await;
        }
        let cluster = self.link.cluster;
        let mut heard = Instant::now();
        while !self.is_done() {
            self.flow();
            let Ok(frame) = tokio::time::timeout(SILENCE, self.link.next()).await else {
                if heard.elapsed() > cluster.timeout {
                    return Err(cluster
                        .timed_out()
                        .at(format!("{}: the entry after {}", cluster.role, self.read)));
                }
                self.ask_what_is_left();
                continue;
            };
            let (command, rest) = frame?;
            if let Some(message) = command.message {
                let position = LedgerEntryPosition::of(&message.message_id);
                let entry = StoredEntry::parse(position, &rest);
                let entry = entry
                    .map_err(|fault| fault.at(format!("{}: entry {position}", cluster.role)))?;
                self.used_permits = self.used_permits.saturating_add(entry.messages);
                if position > self.read {
                    self.read = position;
                    return Ok((Some(position) <= self.last).then_some(entry));
                }
                heard = Instant::now();
            } else if let Some(answer) = command.get_last_message_id_response
                && answer
                    .consumer_mark_delete_position
                    .as_ref()
                    .map(LedgerEntryPosition::of)
                    >= self.last
            {
                self.last = Some(self.read);
            }
        }
        Ok(None)
    }

    /// Returns the next entry in order from a Shared subscription. Each entry is acknowledged on
    /// arrival, so the cursor stops before the first entry that the broker holds back.
    async fn next_of_shared(&mut self) -> Result<Option<StoredEntry>> {
        let (cluster, begun) = (self.link.cluster, Instant::now());
        while !self.is_done() {
            if let Some(first) = self
                .arrived
                .first_entry()
                .filter(|it| *it.key() <= self.complete)
            {
                let entry = first.remove();
                self.read = entry.position;
                self.used_permits = self.used_permits.saturating_add(entry.messages);
                return Ok((Some(self.read) <= self.last).then_some(entry));
            }
            if Some(self.complete) >= self.last {
                self.last = Some(self.read);
                break;
            }
            if begun.elapsed() > cluster.timeout {
                return Err(ClusterOperationError::permanent(format!(
                    "{}: the entry after {} is not delivered. If it is a delayed message, add Exclusive to the topic's \
                     subscriptionTypesEnabled",
                    cluster.role, self.read
                )));
            }
            self.flow();
            let Ok(frame) = tokio::time::timeout(SILENCE, self.link.next()).await else {
                self.link.ask_last_message_id();
                continue;
            };
            let (command, rest) = frame?;
            if let Some(message) = command.message {
                let position = LedgerEntryPosition::of(&message.message_id);
                let entry = StoredEntry::parse(position, &rest)
                    .map_err(|fault| fault.at(format!("{}: entry {position}", cluster.role)))?;
                self.link.acknowledge(AckType::Individual, &[position]);
                self.link.ask_last_message_id();
                match position > self.read {
                    true => drop(self.arrived.insert(position, entry)),
                    false => self.used_permits = self.used_permits.saturating_add(entry.messages),
                }
            } else if let Some(answer) = command.get_last_message_id_response
                && let Some(mark) = answer.consumer_mark_delete_position
            {
                self.complete = self.complete.max(LedgerEntryPosition::of(&mark));
            }
        }
        Ok(None)
    }

    fn flow(&mut self) {
        if self.used_permits >= self.permits / 2 {
            let flow = Some(CommandFlow {
                consumer_id: ID,
                message_permits: std::mem::take(&mut self.used_permits),
            });
            self.link.send(&BaseCommand {
                flow,
                ..base(Type::Flow)
            });
        }
    }

    /// Requests the cursor's position, because the last entries may never arrive if they were
    /// deleted or belong to an aborted transaction. The broker moves the cursor past such entries
    /// once all earlier entries are acknowledged. This does not work when reading compacted.
    fn ask_what_is_left(&mut self) {
        if self.compacted {
            return;
        }
        if self.read.is_entry() {
            self.link.acknowledge(AckType::Cumulative, &[self.read]);
        }
        self.link.ask_last_message_id();
    }
}

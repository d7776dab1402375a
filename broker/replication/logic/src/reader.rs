//! The consumer (*reader*) that reads a replicator's cursor on the local broker. Its flow permits
//! are counted in bytes.
//!
//! All readers share one connection, which is never paused. An entry that cannot be sent yet is
//! held in a memory pool. If the pool is full, the reader drops the entry and accepts no more,
//! which leaves a *gap*. The reader still sends acknowledgments, and its successor starts again at
//! the cursor.

use std::collections::VecDeque;

use vela_codec::entry::Entry;
use vela_engine::admin::replication::cursor_name;
use vela_log::Position;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandAck, CommandCloseConsumer, CommandFlow, CommandSubscribe, MessageIdData};

use crate::context::{
    ConnectionScopedId, REQUEST_MS, ReplicatorContext, ReplicatorFailure, ReplicatorIdentity,
};
use crate::trust::SourceEntryId;
use crate::wire::command;

/// The bounds of the flow permits of a replicator's local consumer, in bytes. The permits double
/// with each refill while the memory pool for buffered entries has capacity, and halve while it is
/// low.
const AHEAD_MIN: usize = 2 << 10;
const AHEAD_MAX: usize = 2 << 20;
/// How long the target cluster's receipts are batched into one ACK on the replicator's cursor, in
/// milliseconds.
const ACK_MS: u64 = 10;
/// Maximum number of entries in one individual ACK.
const ACK_IDS: usize = 256;
/// The memory overhead in bytes of an entry that is buffered until it can be sent.
const HELD_COST: usize = 96;

/// Returns the number of messages that are lost if this entry is not sent. That is 0 for a
/// persistent topic, whose entries are read again.
fn lost_with(pair: &ReplicatorIdentity, data: &[u8]) -> u64 {
    if pair.is_persistent() {
        return 0;
    }
    let batch = Entry::parse(data)
        .ok()
        .and_then(|it| it.metadata_view()?.num_messages_in_batch);
    batch.unwrap_or(1).max(1).unsigned_abs().into()
}

pub(crate) struct ReplicatorCursorReader {
    consumer: ConnectionScopedId,
    /// The deadline for the response to SUBSCRIBE, or `None` once the response has arrived.
    open_by: Option<u64>,
    /// The target number of flow permits (in bytes) at the local broker, or 0 before the first
    /// FLOW.
    ahead: usize,
    /// The flow permits (in bytes) that the local broker currently has. The last entry may make
    /// them negative.
    permits: i64,
    held: VecDeque<(SourceEntryId, Box<[u8]>)>,
    has_gap: bool,
    /// The position for the next cumulative ACK, and the time at which it is due.
    ack: Option<(Position, u64)>,
}

impl ReplicatorCursorReader {
    pub(crate) fn subscribe(
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
    ) -> Result<Self, ReplicatorFailure> {
        let local = cx.links.reach(None, cx.now)?;
        let consumer = cx.request(pair, local, |id| {
            let subscribe = CommandSubscribe {
                topic: pair.topic.as_str().to_owned(),
                subscription: cursor_name(&pair.cluster),
                sub_type: SubType::Exclusive as i32,
                consumer_id: id,
                request_id: id,
                force_topic_creation: Some(false),
                ..Default::default()
            };
            command!(Subscribe, subscribe, subscribe)
        });
        Ok(Self {
            consumer,
            open_by: Some(cx.now + REQUEST_MS),
            ahead: 0,
            permits: 0,
            held: VecDeque::new(),
            has_gap: false,
            ack: None,
        })
    }

    pub(crate) fn consumer(&self) -> ConnectionScopedId {
        self.consumer
    }

    pub(crate) fn opened(&mut self) {
        self.open_by = None;
    }

    pub(crate) fn is_open(&self) -> bool {
        self.open_by.is_none()
    }

    pub(crate) fn is_overdue(&self, now: u64) -> bool {
        self.open_by.is_some_and(|at| at <= now)
    }

    /// Returns whether the replicator's consumer on the local broker has granted flow permits, so
    /// that its read position may be ahead of the cursor.
    pub(crate) fn has_begun(&self) -> bool {
        self.ahead > 0
    }

    /// Returns whether the replicator's consumer on the local broker has received entries that have
    /// not been sent to the target cluster.
    pub(crate) fn is_behind(&self) -> bool {
        self.has_gap || !self.held.is_empty()
    }

    /// Returns whether the replicator's consumer on the local broker has dropped entries for lack
    /// of memory, and has sent all entries before them. A new consumer must then read the dropped
    /// entries again.
    pub(crate) fn is_spent(&self) -> bool {
        self.has_gap && self.held.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.open_by.or(self.ack.map(|(_, at)| at))
    }

    /// Grants more permits once half of the permits are used.
    pub(crate) fn grant(&mut self, cx: &mut ReplicatorContext, pair: &ReplicatorIdentity) {
        if !self.is_open() || self.is_behind() || self.permits > self.ahead as i64 / 2 {
            return;
        }
        let ahead = match cx.pools.held < cx.pools.size / 2 {
            // A non-persistent topic always gets the maximum, because the broker drops entries for
            // which there are no permits.
            _ if !pair.is_persistent() => AHEAD_MAX,
            true => self.ahead * 2,
            false => self.ahead / 2,
        };
        self.ahead = ahead.clamp(AHEAD_MIN, AHEAD_MAX);
        let more = (self.ahead as i64 - self.permits).clamp(1, i32::MAX.into());
        self.permits += more;
        let flow = CommandFlow {
            consumer_id: self.consumer.id,
            message_permits: more as u32,
        };
        let flow = command!(Flow, flow, flow);
        cx.links.send(self.consumer.link, &flow);
    }

    pub(crate) fn delivered(&mut self, permits: u32) {
        self.permits -= i64::from(permits);
    }

    /// Buffers a copy of an entry if the replicators' shared memory pool has capacity. Returns the
    /// number of messages that are lost otherwise.
    pub(crate) fn hold(
        &mut self,
        cx: &mut ReplicatorContext,
        pair: &ReplicatorIdentity,
        origin: SourceEntryId,
        data: &[u8],
    ) -> u64 {
        let held = cx.pools.held + data.len() + HELD_COST;
        if self.has_gap || held > cx.pools.size {
            self.has_gap = pair.is_persistent();
            return lost_with(pair, data);
        }
        cx.pools.held = held;
        self.held.push_back((origin, data.into()));
        0
    }

    /// Passes the buffered entries to `take` in order, until `take` returns false.
    pub(crate) fn release(
        &mut self,
        cx: &mut ReplicatorContext,
        mut take: impl FnMut(&mut ReplicatorContext, SourceEntryId, &[u8]) -> bool,
    ) {
        while let Some((origin, data)) = self.held.front() {
            if !take(cx, *origin, data) {
                return;
            }
            cx.pools.held -= data.len() + HELD_COST;
            self.held.pop_front();
        }
        self.held = VecDeque::new();
    }

    /// Schedules a cumulative ACK, because the target has confirmed all entries up to `position`.
    pub(crate) fn confirm(&mut self, position: Position, now: u64) {
        self.ack = Some((position, self.ack.map_or(now + ACK_MS, |(_, at)| at)));
    }

    /// Sends the cumulative ACK if it is due by `time`.
    pub(crate) fn acknowledge(&mut self, cx: &mut ReplicatorContext, time: u64) {
        if let Some((position, _)) = self.ack.take_if(|(_, at)| *at <= time) {
            self.send_ack(cx, AckType::Cumulative, &[position]);
        }
    }

    pub(crate) fn acknowledge_each(&self, cx: &mut ReplicatorContext, positions: &[Position]) {
        for part in positions.chunks(ACK_IDS) {
            self.send_ack(cx, AckType::Individual, part);
        }
    }

    fn send_ack(&self, cx: &mut ReplicatorContext, kind: AckType, positions: &[Position]) {
        let ids = positions.iter().map(|position| MessageIdData {
            ledger_id: position.ledger.cast_unsigned(),
            entry_id: position.entry.cast_unsigned(),
            ..Default::default()
        });
        let ack = CommandAck {
            consumer_id: self.consumer.id,
            ack_type: kind as i32,
            message_id: ids.collect(),
            ..Default::default()
        };
        cx.links.send(self.consumer.link, &command!(Ack, ack, ack));
    }

    /// Sends the pending ACK and closes the consumer. Returns the number of buffered messages that
    /// are lost.
    pub(crate) fn close(mut self, cx: &mut ReplicatorContext, pair: &ReplicatorIdentity) -> u64 {
        let lost = self.held.iter().map(|it| lost_with(pair, &it.1)).sum();
        self.release(cx, |_, _, _| true);
        self.acknowledge(cx, u64::MAX);
        let request = cx.request(pair, self.consumer.link, |request_id| {
            let close = CommandCloseConsumer {
                consumer_id: self.consumer.id,
                request_id,
                ..Default::default()
            };
            command!(CloseConsumer, close_consumer, close)
        });
        if let Some(closing) = &mut cx.draining
            && self.has_begun()
        {
            closing.insert(request.id);
        }
        lost
    }
}

//! The consumer of a replicator's cursor. Its permits are bytes.
//!
//! All readers share one session, which is always read. An entry that cannot be sent yet is held in a pool. If that is
//! full, the reader has a gap and takes no more entries. It still acknowledges; the next one starts at the cursor again.

use std::collections::VecDeque;

use vela_codec::entry::Entry;
use vela_engine::admin::replication::cursor_name;
use vela_log::Position;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandAck, CommandCloseConsumer, CommandFlow, CommandSubscribe, MessageIdData};

use crate::context::{Context, Fault, Handle, Pair, REQUEST_MS};
use crate::trust::Origin;
use crate::wire::command;

/// The permits of a reader, bytes. They double with use while the pool has room, and halve while it has little.
const AHEAD_MIN: usize = 2 << 10;
const AHEAD_MAX: usize = 2 << 20;
/// How long receipts are gathered for one ACK, milliseconds.
const ACK_MS: u64 = 10;
/// Entries in one individual ACK.
const ACK_IDS: usize = 256;
/// What a held entry takes besides its bytes.
const HELD_COST: usize = 96;

/// The messages that are lost if this entry is not sent. That of a persistent topic is read again.
fn lost_with(pair: &Pair, data: &[u8]) -> u64 {
    if pair.is_persistent() {
        return 0;
    }
    let batch = Entry::parse(data)
        .ok()
        .and_then(|it| it.metadata_view()?.num_messages_in_batch);
    batch.unwrap_or(1).max(1).unsigned_abs().into()
}

pub(crate) struct Reader {
    consumer: Handle,
    /// When SUBSCRIBE is overdue; `None` once it is answered.
    open_by: Option<u64>,
    /// The permits that the broker is to have; 0 before the first FLOW.
    ahead: usize,
    /// Those that it has. The last entry may overdraw them.
    permits: i64,
    held: VecDeque<(Origin, Box<[u8]>)>,
    has_gap: bool,
    /// The next cumulative ACK, and when it is due.
    ack: Option<(Position, u64)>,
}

impl Reader {
    pub(crate) fn subscribe(cx: &mut Context, pair: &Pair) -> Result<Self, Fault> {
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

    pub(crate) fn consumer(&self) -> Handle {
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

    /// Whether it may have moved away from the cursor.
    pub(crate) fn has_begun(&self) -> bool {
        self.ahead > 0
    }

    /// Whether it has received entries that are not sent.
    pub(crate) fn is_behind(&self) -> bool {
        self.has_gap || !self.held.is_empty()
    }

    /// Whether everything before its gap is sent.
    pub(crate) fn is_spent(&self) -> bool {
        self.has_gap && self.held.is_empty()
    }

    pub(crate) fn deadline(&self) -> Option<u64> {
        self.open_by.or(self.ack.map(|(_, at)| at))
    }

    /// Tops up the permits once half are used.
    pub(crate) fn grant(&mut self, cx: &mut Context, pair: &Pair) {
        if !self.is_open() || self.is_behind() || self.permits > self.ahead as i64 / 2 {
            return;
        }
        let ahead = match cx.pools.held < cx.pools.size / 2 {
            // The broker drops what a non-persistent topic has no permits for.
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

    /// Keeps a copy of an entry, if the pool has room. Returns the messages that are lost.
    pub(crate) fn hold(
        &mut self,
        cx: &mut Context,
        pair: &Pair,
        origin: Origin,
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

    /// Hands out the held entries for as long as they are taken.
    pub(crate) fn release(
        &mut self,
        cx: &mut Context,
        mut take: impl FnMut(&mut Context, Origin, &[u8]) -> bool,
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

    /// Everything up to `position` has arrived.
    pub(crate) fn confirm(&mut self, position: Position, now: u64) {
        self.ack = Some((position, self.ack.map_or(now + ACK_MS, |(_, at)| at)));
    }

    /// Sends the cumulative ACK if it is due by `time`.
    pub(crate) fn acknowledge(&mut self, cx: &mut Context, time: u64) {
        if let Some((position, _)) = self.ack.take_if(|(_, at)| *at <= time) {
            self.send_ack(cx, AckType::Cumulative, &[position]);
        }
    }

    pub(crate) fn acknowledge_each(&self, cx: &mut Context, positions: &[Position]) {
        for part in positions.chunks(ACK_IDS) {
            self.send_ack(cx, AckType::Individual, part);
        }
    }

    fn send_ack(&self, cx: &mut Context, kind: AckType, positions: &[Position]) {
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

    /// Returns the messages that are lost.
    pub(crate) fn close(mut self, cx: &mut Context, pair: &Pair) -> u64 {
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

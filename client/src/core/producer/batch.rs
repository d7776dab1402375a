//! A producer's open batches, which still accept messages.

use std::collections::VecDeque;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::{Batching, Nanos, ScalableTopicRoutingInfo, Ticket, fields};
use crate::message::OutgoingMessage;

/// A message waiting to be encoded, with the caller's value ([`Ticket`]) that is returned when the
/// send completes.
pub(crate) struct UnencodedMessage<S> {
    /// Boxed, because a layout change of a scalable topic moves all pending messages to other
    /// queues. The allocator keeps the old queues' memory, so large elements would push the process
    /// beyond its memory limit.
    pub(crate) message: Box<OutgoingMessage>,
    pub(crate) ticket: S,
    /// The time at which the application sent the message.
    pub(crate) at: Nanos,
    pub(crate) route: ScalableTopicRoutingInfo,
}

const _: () = assert!(size_of::<UnencodedMessage<()>>() <= 32);

/// The batches of a producer that still accept messages: a single batch, one per message key, or
/// for a scalable topic one per key hash range (entry bucket).
pub(crate) struct OpenProducerBatches<S> {
    limits: Option<Batching>,
    /// The open batches, ordered by their first messages.
    open: VecDeque<Vec<UnencodedMessage<S>>>,
    /// With key-based batching, the index in `open` of the batch for each message key.
    keys: FxHashMap<Bytes, usize>,
    /// For a scalable topic, the entry bucket (key hash range within the segment) of each batch in
    /// `open`. Unused with key-based batching.
    buckets: Vec<u16>,
    messages: usize,
    bytes: usize,
    /// Whether the application has set the sequence id of a message in the open batches.
    has_sequence_ids: bool,
    /// The time at which the oldest message of the open batches was added.
    since: Nanos,
}

impl<S: Ticket> OpenProducerBatches<S> {
    pub(crate) fn new(limits: Option<Batching>) -> Self {
        Self {
            limits,
            open: VecDeque::new(),
            keys: FxHashMap::default(),
            buckets: Vec::new(),
            messages: 0,
            bytes: 0,
            has_sequence_ids: false,
            since: 0,
        }
    }

    /// Keeps batches below the broker's message size limit, with room for their metadata and for
    /// compression that enlarges them.
    pub(crate) fn limit_to(&mut self, max_message_size: usize) {
        if let Some(limits) = self.limits.as_mut().filter(|_| max_message_size > 0) {
            limits.max_bytes = limits
                .max_bytes
                .min(max_message_size - max_message_size / 8);
        }
    }

    /// Returns whether batching is enabled and the message can be batched.
    pub(crate) fn takes(&self, message: &OutgoingMessage) -> bool {
        self.limits.is_some() && fields::can_be_batched(message)
    }

    /// Returns whether the message can join the open batches: it must fit the size limit, have the
    /// same schema version and transaction, and keep the application's sequence ids in order.
    pub(crate) fn fits(&self, queued: &UnencodedMessage<S>) -> bool {
        let (message, transaction) = (&queued.message, queued.ticket.transaction());
        let Some(limits) = &self.limits else {
            return false;
        };
        // Deduplication would drop a message that a higher sequence id has overtaken.
        if (self.has_sequence_ids || message.sequence_id.is_some()) && self.would_overtake(queued) {
            return false;
        }
        self.messages == 0
            || (self.bytes + fields::batch_len(message) <= limits.max_bytes && {
                let first = self.open.front().and_then(|batch| batch.first());
                first.is_some_and(|q| {
                    q.message.schema_version == message.schema_version
                        && q.ticket.transaction() == transaction
                })
            })
    }

    pub(crate) fn push(&mut self, queued: UnencodedMessage<S>) {
        if self.messages == 0 {
            self.since = queued.at;
            self.has_sequence_ids = false;
        }
        self.has_sequence_ids |= queued.message.sequence_id.is_some();
        self.messages += 1;
        self.bytes += fields::batch_len(&queued.message);
        let by_key = self.limits.is_some_and(|limits| limits.by_key);
        let at = if by_key {
            let key = queued.message.batching_key().unwrap_or_default();
            *self.keys.entry(key).or_insert(self.open.len())
        } else {
            self.index_of(queued.route.bucket).unwrap_or_else(|| {
                self.buckets.push(queued.route.bucket);
                self.open.len()
            })
        };
        match self.open.get_mut(at) {
            Some(batch) => batch.push(queued),
            None => self.open.push_back(vec![queued]),
        }
    }

    fn index_of(&self, bucket: u16) -> Option<usize> {
        self.buckets.iter().position(|it| *it == bucket)
    }

    /// Returns whether the message would join a batch that is sent before another open batch, and
    /// so overtake earlier messages.
    fn would_overtake(&self, queued: &UnencodedMessage<S>) -> bool {
        let at = match self.limits.is_some_and(|limits| limits.by_key) {
            true => self
                .keys
                .get(&queued.message.batching_key().unwrap_or_default())
                .copied(),
            false => self.index_of(queued.route.bucket),
        };
        at.is_some_and(|at| at + 1 < self.open.len())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.limits
            .is_some_and(|l| self.messages >= l.max_messages || self.bytes >= l.max_bytes)
    }

    /// Returns the time at which the open batches must be sent.
    pub(crate) fn due(&self) -> Option<Nanos> {
        let limits = self.limits.filter(|_| self.messages > 0)?;
        Some(self.since.saturating_add(limits.max_publish_delay))
    }

    /// Removes and returns the oldest open batch. Once one is taken, all must be taken before the
    /// next message is added.
    pub(crate) fn take(&mut self) -> Option<Vec<UnencodedMessage<S>>> {
        let batch = self.open.pop_front();
        if self.open.is_empty() {
            self.keys.clear();
            self.buckets.clear();
            self.messages = 0;
            self.bytes = 0;
        }
        batch
    }

    /// Removes from the open batches the messages whose senders no longer wait for them, and moves
    /// the values that the senders attached to them to `gone`.
    pub(crate) fn sweep(&mut self, gone: &mut Vec<S>) {
        let before = gone.len();
        for batch in &mut self.open {
            sweep(batch, gone);
        }
        // The size counters are reset only if all batches became empty. Otherwise they stay too
        // high, which merely sends the batch a little early.
        if gone.len() > before && self.open.iter().all(Vec::is_empty) {
            self.open.clear();
            self.keys.clear();
            self.buckets.clear();
            self.messages = 0;
            self.bytes = 0;
        }
    }
}

/// Removes from `messages` those whose senders no longer wait for them, and moves the values that
/// the senders attached to them to `gone`.
pub(crate) fn sweep<S: Ticket>(messages: &mut Vec<UnencodedMessage<S>>, gone: &mut Vec<S>) {
    if messages.iter().any(|queued| queued.ticket.abandoned()) {
        gone.extend(
            messages
                .extract_if(.., |queued| queued.ticket.abandoned())
                .map(|queued| queued.ticket),
        );
    }
}

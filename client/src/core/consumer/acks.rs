//! Groups acknowledgments before sending them to the broker. With `ack_receipt`, keeps them until
//! the broker responds.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use vela_proto::base_command::Type;
use vela_proto::command_ack::{AckType, ValidationError};
use vela_proto::{BaseCommand, CommandAck, MessageIdData};

use super::ackset::AckSet;
use super::message::{EntryId, index_of};
use super::{Call, Nanos, Wire};
use crate::{Error, MessageId};

/// Maximum number of entries in one ACK command.
const MAX_IDS: usize = 1000;

/// A cumulative acknowledgment must stop before the chunks of an unfinished chunked message, so the
/// other entries that it covers are acknowledged individually, up to this many. Entries before that
/// range, and entries in an earlier ledger (whose last entry is unknown), stay unacknowledged until
/// the chunked messages are acknowledged.
const MAX_BETWEEN: u64 = 10_000;

/// A cumulative acknowledgment: its last entry, and the messages of that entry's batch that remain
/// unacknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PendingCumulativeAck {
    pub(super) entry: EntryId,
    pub(super) left: Option<AckSet>,
}

impl PendingCumulativeAck {
    /// Returns a sort key that orders by entry, and then by fewer unacknowledged messages in the
    /// entry.
    fn reach(&self) -> (EntryId, std::cmp::Reverse<u32>) {
        let left = self.left.as_ref().map_or(0, AckSet::count);
        (self.entry, std::cmp::Reverse(left))
    }
}

/// The ACK commands that were sent together for one group of acknowledgments, and the application
/// calls that complete when all of these commands have responses.
#[derive(Debug, Default)]
struct AckReceiptGroup {
    commands: usize,
    calls: Vec<Call>,
    error: Option<Error>,
}

#[derive(Debug)]
struct InFlightAckCommand {
    group: u64,
    entries: Vec<(EntryId, Option<AckSet>)>,
    cumulative: Option<PendingCumulativeAck>,
}

/// A fully acknowledged entry whose ACKs are waiting for their responses.
#[derive(Debug, Default)]
struct InFlightEntry {
    acks: usize,
    /// Whether a delivery of the entry was skipped meanwhile.
    was_skipped: bool,
    /// Whether such a delivery had only a part of its batch.
    was_partial: bool,
    is_batch: bool,
}

/// The acknowledgment grouping tracker of one consumer.
#[derive(Debug)]
pub(super) struct AckGroupingTracker {
    consumer_id: u64,
    receipts: bool,
    /// The entries to acknowledge individually. `None` means the whole entry, and a set lists the
    /// batch's messages that remain unacknowledged.
    individual: BTreeMap<EntryId, Option<AckSet>>,
    cumulative: Option<PendingCumulativeAck>,
    calls: Vec<Call>,
    deadline: Option<Nanos>,
    flights: HashMap<u64, InFlightAckCommand>,
    groups: HashMap<u64, AckReceiptGroup>,
    next_group: u64,
    in_flight: HashMap<EntryId, InFlightEntry>,
    /// The furthest cumulative acknowledgement since the last seek.
    last_cumulative: Option<MessageId>,
    /// The chunks that precede the last cumulative acknowledgment but were excluded from it,
    /// because their messages end after it.
    left_out: BTreeSet<EntryId>,
}

impl AckGroupingTracker {
    pub(super) fn new(consumer_id: u64, receipts: bool) -> Self {
        Self {
            consumer_id,
            receipts,
            individual: BTreeMap::new(),
            cumulative: None,
            calls: Vec::new(),
            deadline: None,
            flights: HashMap::new(),
            groups: HashMap::new(),
            next_group: 0,
            in_flight: HashMap::new(),
            last_cumulative: None,
            left_out: BTreeSet::new(),
        }
    }

    /// Queues the acknowledgment of an entry. `left` is the messages of its batch that stay
    /// unacknowledged, and is intersected with any set already queued. `None` acknowledges the
    /// whole entry.
    pub(super) fn add(&mut self, entry: EntryId, left: Option<AckSet>) {
        let slot = self.individual.entry(entry).or_insert_with(|| left.clone());
        match (slot.as_mut(), left) {
            (Some(old), Some(new)) => old.intersect(&new),
            (None, _) => {}
            (Some(_), None) => *slot = None,
        }
    }

    /// Queues the acknowledgment of all chunks of a message.
    pub(super) fn add_whole(&mut self, chunks: &[EntryId]) {
        for &chunk in chunks {
            self.add(chunk, None);
        }
    }

    /// Queues a cumulative acknowledgment, if it is beyond the previous one. The chunks in
    /// `left_out` precede it but are excluded, because their messages end after it.
    pub(super) fn add_cumulative(
        &mut self,
        id: MessageId,
        cumulative: Option<PendingCumulativeAck>,
        left_out: BTreeSet<EntryId>,
    ) {
        let before = self.last_cumulative;
        if before.is_some_and(|last| position(&id) <= position(&last)) {
            return;
        }
        self.last_cumulative = Some(id);
        let left_out_before = std::mem::replace(&mut self.left_out, left_out);
        let cumulative = match self.left_out.first().copied() {
            Some(lowest) => {
                if let Some(cumulative) = cumulative {
                    self.add_between(&cumulative, lowest, before, &left_out_before);
                }
                // Acknowledge cumulatively up to the first excluded chunk, unless that was already
                // sent.
                let sent = left_out_before.first() == Some(&lowest);
                let entry = lowest.entry.checked_sub(1).filter(|_| !sent);
                entry.map(|entry| PendingCumulativeAck {
                    entry: EntryId { entry, ..lowest },
                    left: None,
                })
            }
            None => cumulative,
        };
        if let Some(cumulative) = cumulative {
            // The cumulative acknowledgment supersedes the individual acknowledgments before it.
            self.individual = self.individual.split_off(&cumulative.entry);
            if cumulative.left.is_none() {
                self.individual.remove(&cumulative.entry);
            }
            let further = |old: &PendingCumulativeAck| old.reach() < cumulative.reach();
            if self.cumulative.as_ref().is_none_or(further) {
                self.cumulative = Some(cumulative);
            }
        }
    }

    /// Individually acknowledges the entries between the previous and the new cumulative position,
    /// except for the chunks of messages that end after the new position.
    fn add_between(
        &mut self,
        cumulative: &PendingCumulativeAck,
        lowest: EntryId,
        before: Option<MessageId>,
        left_out_before: &BTreeSet<EntryId>,
    ) {
        let EntryId { ledger, entry } = cumulative.entry;
        let begins = [Some(lowest), before.map(EntryId::from)];
        let begins = begins.into_iter().flatten();
        let from = begins.filter(|at| at.ledger == ledger).map(|at| at.entry);
        let from = from.fold(entry.saturating_sub(MAX_BETWEEN), u64::max);
        let between = (from..=entry).map(|entry| EntryId { ledger, entry });
        let ended = left_out_before.range(lowest..).copied();
        let whole: Vec<_> = (between.chain(ended))
            .filter(|at| *at != cumulative.entry && !self.left_out.contains(at))
            .collect();
        self.add_whole(&whole);
        if !self.left_out.contains(&cumulative.entry) {
            self.add(cumulative.entry, cumulative.left.clone());
        }
    }

    /// Registers an application call that completes when the broker responds to the queued
    /// acknowledgments.
    pub(super) fn wait(&mut self, call: Call) {
        self.calls.push(call);
    }

    /// Returns the application calls whose acknowledgments have not been sent yet.
    pub(super) fn waiting(&self) -> &[Call] {
        &self.calls
    }

    /// Removes an application call that waits for its acknowledgment to be sent, and returns
    /// whether it was waiting.
    pub(super) fn give_up(&mut self, call: Call) -> bool {
        let before = self.calls.len();
        self.calls.retain(|&waiting| waiting != call);
        self.calls.len() < before
    }

    pub(super) fn len(&self) -> usize {
        self.individual.len()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.individual.is_empty() || self.cumulative.is_some() || !self.calls.is_empty()
    }

    /// Sets the deadline for sending the currently grouped acknowledgments, unless one is already
    /// set.
    pub(super) fn due_by(&mut self, deadline: Nanos) {
        self.deadline.get_or_insert(deadline);
    }

    pub(super) fn deadline(&self) -> Option<Nanos> {
        self.deadline
    }

    /// Returns whether a queued or sent acknowledgment covers this message, so that it must not be
    /// delivered again.
    pub(super) fn covers(&self, entry: EntryId, index: Option<u32>) -> bool {
        let cumulative = self.last_cumulative.is_some_and(|last| {
            let index = index.map_or(u32::MAX, |index| index);
            (entry.ledger, entry.entry, index) <= position(&last)
        });
        (cumulative && !self.left_out.contains(&entry))
            || matches!(self.individual.get(&entry), Some(None))
            || self.in_flight.contains_key(&entry)
    }

    /// Records that a delivery of the entry, or of a part of its batch, was skipped.
    pub(super) fn skipped(&mut self, entry: EntryId, is_batch: bool, is_partial: bool) {
        if let Some(waiting) = self.in_flight.get_mut(&entry) {
            waiting.was_skipped = true;
            waiting.was_partial |= is_partial;
            waiting.is_batch = is_batch;
        }
    }

    /// Returns whether an unsent acknowledgment refers to this entry.
    pub(super) fn is_pending(&self, entry: EntryId) -> bool {
        let cumulative = self.cumulative.as_ref();
        self.individual.contains_key(&entry) || cumulative.is_some_and(|c| c.entry == entry)
    }

    /// Sends all queued acknowledgments. Returns the application calls that are now complete
    /// because they need no response from the broker.
    pub(super) fn flush(&mut self, wire: &mut impl Wire) -> Vec<Call> {
        self.deadline = None;
        let calls = std::mem::take(&mut self.calls);
        let cumulative = self.cumulative.take();
        let entries = std::mem::take(&mut self.individual);
        if cumulative.is_none() && entries.is_empty() {
            return calls;
        }
        let group = self.next_group;
        self.next_group += 1;
        let mut commands = 0;
        if let Some(cumulative) = cumulative {
            self.send(wire, group, Vec::new(), Some(cumulative));
            commands += 1;
        }
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let some = entries.by_ref().take(MAX_IDS).collect();
            self.send(wire, group, some, None);
            commands += 1;
        }
        if !self.receipts {
            return calls;
        }
        self.groups.insert(
            group,
            AckReceiptGroup {
                commands,
                calls,
                error: None,
            },
        );
        Vec::new()
    }

    fn send(
        &mut self,
        wire: &mut impl Wire,
        group: u64,
        entries: Vec<(EntryId, Option<AckSet>)>,
        cumulative: Option<PendingCumulativeAck>,
    ) {
        let request_id = self.receipts.then(|| wire.request_id());
        let named = |entry: EntryId, left: Option<&AckSet>| {
            entry.wire(left.map(AckSet::to_words).unwrap_or_default())
        };
        let (ack_type, ids) = match &cumulative {
            Some(c) => (AckType::Cumulative, vec![named(c.entry, c.left.as_ref())]),
            None => {
                let ids = entries.iter().map(|(e, left)| named(*e, left.as_ref()));
                (AckType::Individual, ids.collect())
            }
        };
        wire.command(ack(self.consumer_id, ack_type, ids, request_id, None));
        if let Some(request_id) = request_id {
            for (entry, left) in &entries {
                if left.is_none() {
                    self.in_flight.entry(*entry).or_default().acks += 1;
                }
            }
            let flight = InFlightAckCommand {
                group,
                entries,
                cumulative,
            };
            self.flights.insert(request_id, flight);
        }
    }

    fn landed(&mut self, flight: &InFlightAckCommand, is_refused: bool, again: &mut Vec<EntryId>) {
        for (entry, left) in &flight.entries {
            if left.is_none()
                && let Some(waiting) = self.in_flight.get_mut(entry)
            {
                waiting.acks -= 1;
                if waiting.acks > 0 {
                    continue;
                }
                let is_held = waiting.was_skipped && is_refused;
                if waiting.was_partial || (is_held && waiting.is_batch) {
                    again.push(*entry);
                } else if is_held {
                    // A redelivery would count as a failure of the entry's only message.
                    self.add(*entry, None);
                }
                self.in_flight.remove(entry);
            }
        }
    }

    /// Handles the broker's response to an ACK, and returns the calls that it completes. Returns
    /// `None` if the request was not an ACK.
    ///
    /// Adds to `again` the batches whose skipped delivery the ACK may not cover. A broker can
    /// deliver before it responds: the whole entry if it refuses the ACK, or else the messages of a
    /// batch that an aborted transaction had reserved.
    pub(super) fn answered(
        &mut self,
        request_id: u64,
        result: Result<(), Error>,
        again: &mut Vec<EntryId>,
    ) -> Option<Vec<(Call, Result<(), Error>)>> {
        let flight = self.flights.remove(&request_id)?;
        self.landed(&flight, result.is_err(), again);
        let Some(group) = self.groups.get_mut(&flight.group) else {
            return Some(Vec::new());
        };
        if let Err(error) = result {
            group.error.get_or_insert(error);
        }
        group.commands -= 1;
        if group.commands > 0 {
            return Some(Vec::new());
        }
        let group = self.groups.remove(&flight.group).unwrap_or_default();
        let result = group.error.map_or(Ok(()), Err);
        Some(
            group
                .calls
                .into_iter()
                .map(|call| (call, result.clone()))
                .collect(),
        )
    }

    /// Handles the loss of the consumer's connection to the broker. Acknowledgments without a
    /// response are queued again for the next SUBSCRIBE.
    pub(super) fn detached(&mut self) {
        self.deadline = None;
        let mut flights: Vec<_> = std::mem::take(&mut self.flights).into_iter().collect();
        flights.sort_by_key(|(request_id, _)| *request_id);
        self.in_flight.clear();
        for (_, flight) in flights {
            for (entry, left) in flight.entries {
                self.add(entry, left);
            }
            if let Some(sent) = flight.cumulative
                && self
                    .cumulative
                    .as_ref()
                    .is_none_or(|kept| kept.reach() < sent.reach())
            {
                self.cumulative = Some(sent);
            }
        }
        // Forget the last cumulative position: the broker has it, and the subscription may since
        // have been reset. If chunks were excluded, the entries between them were acknowledged
        // individually, and these acknowledgments may have been lost.
        if self.cumulative.is_none() || !self.left_out.is_empty() {
            self.last_cumulative = None;
        }
        self.left_out.clear();
        let mut groups: Vec<_> = std::mem::take(&mut self.groups).into_iter().collect();
        groups.sort_by_key(|(group, _)| *group);
        let again = groups.into_iter().flat_map(|(_, group)| group.calls);
        let calls: Vec<_> = again.chain(std::mem::take(&mut self.calls)).collect();
        self.calls = calls;
    }

    /// Discards all acknowledgment state for a seek, and returns the calls that were waiting.
    pub(super) fn reset(&mut self) -> Vec<Call> {
        self.individual.clear();
        self.cumulative = None;
        self.last_cumulative = None;
        self.left_out.clear();
        self.deadline = None;
        let mut calls = std::mem::take(&mut self.calls);
        for (_, group) in std::mem::take(&mut self.groups) {
            calls.extend(group.calls);
        }
        self.flights.clear();
        self.in_flight.clear();
        calls
    }

    /// Immediately sends an ACK with a validation error for an entry, or for all its messages
    /// except those in `left`.
    pub(super) fn invalid(
        &self,
        wire: &mut impl Wire,
        entry: EntryId,
        left: Option<&AckSet>,
        error: ValidationError,
    ) {
        let id = entry.wire(left.map(AckSet::to_words).unwrap_or_default());
        wire.command(ack(
            self.consumer_id,
            AckType::Individual,
            vec![id],
            None,
            Some(error),
        ));
    }
}

/// Converts the broker's response to an ACK into a result.
pub(super) fn outcome(answer: &Result<BaseCommand, Error>) -> Result<(), Error> {
    match answer {
        Ok(command) => command.ack_response.as_ref().map_or(Ok(()), |response| {
            response.error.map_or(Ok(()), |_| {
                Err(Error::Broker {
                    code: response.error(),
                    message: response.message().to_owned(),
                })
            })
        }),
        Err(error) => Err(error.clone()),
    }
}

pub(super) fn ack(
    consumer_id: u64,
    ack_type: AckType,
    message_id: Vec<MessageIdData>,
    request_id: Option<u64>,
    error: Option<ValidationError>,
) -> BaseCommand {
    BaseCommand {
        r#type: Type::Ack as i32,
        ack: Some(CommandAck {
            consumer_id,
            ack_type: ack_type as i32,
            message_id,
            validation_error: error.map(|error| error as i32),
            request_id,
            ..CommandAck::default()
        }),
        ..BaseCommand::default()
    }
}

/// Returns the sort key of an acknowledgment. A whole entry sorts after each message in its batch.
pub(super) fn position(id: &MessageId) -> (u64, u64, u32) {
    (id.ledger, id.entry, index_of(id).unwrap_or(u32::MAX))
}

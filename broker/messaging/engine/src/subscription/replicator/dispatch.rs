//! Dispatch to the geo-replication sender (the pump): in log order, including markers, and ignoring
//! delivery times.
//!
//! An entry that is not replicated is never acknowledged individually, so the cursor has no holes.
//! The pump's next cumulative ACK covers it, and with nothing in flight the cursor follows the read
//! position. That needs neither permits nor a connected pump, so a cluster that only receives
//! messages has no replication backlog.

use std::ops::RangeInclusive;

use bytes::Bytes;
use vela_codec::entry::Entry;
use vela_codec::replication::stamp;
use vela_log::{LogEntryReadResult, Position, given_up};

use super::{Replicator, ReplicatorReadAheadState};
use crate::base::keys::{ConsumerKey, TopicKey};
use crate::base::time::Now;
use crate::commit::catch_up::{RECENT_BLOCKS, STRIDE};
use crate::context::EngineContext;
use crate::message::DispatchedEntry;
use crate::subscription::content::{DispatchHashKind, EntryContentKind, content};
use crate::subscription::dispatch::{DispatchOutcome, TURN_ENTRIES, prepare};
use crate::subscription::permits::Permits;
use crate::subscription::{Subscription, TopicLogView};

/// The marker types that are replicated: those of replicated subscriptions (PIP-33).
const SUBSCRIPTION_MARKERS: RangeInclusive<i32> = 10..=13;

/// Whether an entry is replicated to a given cluster, according to its metadata.
pub(crate) enum ReplicationDecision {
    Travels {
        messages: u32,
        published_ms: u64,
        due_ms: u64,
        is_marker: bool,
    },
    Stays,
    Unreadable,
}

/// Decides whether an entry is replicated to `cluster`. An entry that came from another cluster is
/// never forwarded; this rule alone prevents replication loops.
pub(crate) fn judge(data: &[u8], cluster: &str) -> ReplicationDecision {
    let parsed = Entry::parse(data).ok();
    let Some((metadata, entry)) = parsed.and_then(|it| Some((it.metadata_view()?, it))) else {
        return ReplicationDecision::Unreadable;
    };
    let travels = metadata.replicated_from.is_none()
        && (metadata.marker_type).is_none_or(|kind| SUBSCRIPTION_MARKERS.contains(&kind))
        && entry.is_for_cluster(cluster);
    let count = metadata.num_messages_in_batch.unwrap_or(1).max(1);
    match travels {
        true => ReplicationDecision::Travels {
            messages: count.unsigned_abs(),
            published_ms: metadata.publish_time,
            due_ms: metadata.deliver_at_time.unwrap_or(0).max(0).cast_unsigned(),
            is_marker: metadata.marker_type.is_some(),
        },
        false => ReplicationDecision::Stays,
    }
}

/// One dispatch pass of a replicator of a persistent topic.
pub(crate) struct ReplicatorDispatchContext<'a> {
    pub(crate) cx: &'a mut EngineContext,
    pub(crate) log: TopicLogView<'a>,
    pub(crate) sub: &'a mut Subscription,
    pub(crate) topic: TopicKey,
    /// Entries that were published before this time have outlived their TTL; milliseconds since the Unix epoch.
    pub(crate) expired_before_ms: u64,
    pub(crate) now: Now,
    /// The number of damaged entries that the pass has skipped.
    pub(crate) unreadable: u32,
}

impl ReplicatorDispatchContext<'_> {
    /// Delivers the entries that the replication sender has permits for, and reads ahead to the
    /// next entry to replicate.
    pub(crate) fn run(mut self) -> Option<DispatchOutcome> {
        let mut replicator = self.sub.replicator.take()?;
        let before = self.sub.mark_delete(self.log.state);
        self.sub.read_past(before);
        replicator.in_flight.retain(|span| span.last > before);
        let again = self.hand_out(&mut replicator);
        self.sub.consumers.finish_pass();
        self.follow(&replicator);
        if !self.log.commits.readers.contains(&self.topic) {
            self.sub.unreadable = None;
        }
        self.sub.replicator = Some(replicator);
        let trims = before.ledger != self.sub.mark_delete(self.log.state).ledger;
        Some(DispatchOutcome {
            again,
            trims,
            unreadable: self.unreadable,
            ..DispatchOutcome::default()
        })
    }

    /// Dispatches entries. Returns `true` if the pass yielded with work remaining.
    fn hand_out(&mut self, replicator: &mut Replicator) -> bool {
        let reader = self.sub.consumers.iter().next().map(|(key, _)| key);
        for done in 1..=TURN_ENTRIES {
            let Some(position) = self.next() else {
                replicator.ahead = ReplicatorReadAheadState::Nothing;
                return false;
            };
            if let Some((after, through)) = replicator.target.intact
                && after < position
                && position <= through
            {
                self.sub.read_past(through);
                continue;
            }
            // Without this check, every publish would reread the same old entry while the target
            // cluster is unavailable.
            let is_known = matches!(replicator.ahead, ReplicatorReadAheadState::Entry(at, _) if at == position);
            if is_known && self.taker(reader).is_none() {
                return false;
            }
            if !is_known {
                replicator.ahead = ReplicatorReadAheadState::Unknown;
            }
            if done % STRIDE == 0 && !self.may_catch_up() {
                return false;
            }
            let Some(stored) = self.read(position) else {
                return false;
            };
            if let Some(data) = stored
                && let Some((messages, published_ms, is_marker)) =
                    self.select(position, &data, &replicator.cluster)
                && !(is_marker && replicator.target.is_resent(position))
            {
                let Some(reader) = self.taker(reader) else {
                    replicator.ahead = ReplicatorReadAheadState::Entry(position, published_ms);
                    return false;
                };
                self.follow(replicator);
                replicator.note_in_flight(position, published_ms);
                replicator.count(messages, data.len(), self.now);
                if !is_marker {
                    replicator.target.sent_message(position);
                }
                self.send(reader, position, data);
            }
            self.sub.read_past(position);
        }
        true
    }

    /// Advances the cursor to the read position if no entry is in flight.
    fn follow(&mut self, replicator: &Replicator) {
        if replicator.in_flight.is_empty() {
            self.sub.move_cursor(&mut self.log, self.sub.read);
        }
    }

    fn next(&self) -> Option<Position> {
        let (acks, ledgers) = (self.sub.acks(self.log.state), &self.log.state.ledgers);
        let next = acks.next_unacked(ledgers, self.sub.read);
        next.filter(|next| *next <= self.log.confirmed)
    }

    /// Returns the replication sender's consumer, if its permits and the dispatch rate allow
    /// another entry.
    fn taker(&mut self, reader: Option<ConsumerKey>) -> Option<ConsumerKey> {
        reader.filter(|key| self.sub.consumers[*key].available() && self.sub.within_budget())
    }

    /// Returns `false` if the replicator is reading old entries, and catch-up reads have used up
    /// their budget for this event loop iteration.
    fn may_catch_up(&mut self) -> bool {
        let (commits, block) = (&mut *self.log.commits, self.sub.hint.block());
        block.is_some_and(|block| block + RECENT_BLOCKS > commits.log.committed())
            || commits.catch_up.admits(self.topic)
    }

    /// Reads an entry to replicate. Returns `None` if it must be read from disk first or is
    /// damaged, and `Some(None)` if its transaction was aborted or it was trimmed.
    fn read(&mut self, position: Position) -> Option<Option<Bytes>> {
        let (state, commits) = (&*self.log.state, &mut *self.log.commits);
        let transactions = state.transactions.as_ref();
        if transactions.is_some_and(|it| it.participant.is_aborted(position)) {
            return Some(None);
        }
        match (commits.log).read_entry(&state.ledgers, state.id, position, &mut self.sub.hint) {
            LogEntryReadResult::Entry(data) => return Some(Some(data)),
            LogEntryReadResult::Gone => return Some(None),
            LogEntryReadResult::Corrupt if given_up::contains(state, position) => {
                return Some(Some(Bytes::new()));
            }
            LogEntryReadResult::Corrupt => self.sub.stop_at(state, position),
            LogEntryReadResult::Miss => {}
        }
        commits.readers.insert(self.topic);
        None
    }

    /// Returns the message count, the publish time and whether the entry is a marker, or `None` if
    /// the entry is not to be replicated.
    fn select(&mut self, at: Position, data: &[u8], cluster: &str) -> Option<(u32, u64, bool)> {
        match judge(data, cluster) {
            ReplicationDecision::Travels {
                published_ms,
                due_ms,
                is_marker,
                ..
            } if !is_marker
                && published_ms < self.expired_before_ms
                && (due_ms < self.expired_before_ms
                    || !self.cx.settings.ttl_from_delivery_time) =>
            {
                self.sub.expired.add(1, self.now.ms);
            }
            ReplicationDecision::Travels {
                messages,
                published_ms,
                is_marker,
                ..
            } => return Some((messages, published_ms, is_marker)),
            ReplicationDecision::Stays => {}
            ReplicationDecision::Unreadable => {
                if let EntryContentKind::Hidden(why) = content(data, DispatchHashKind::Nothing) {
                    // Do not warn about an entry that `vela repair` or an admin call has discarded:
                    // both already report it.
                    why.report(self.cx, &self.log.state.name, &self.sub.name, at, true);
                    self.unreadable += u32::from(why.is_loss());
                }
            }
        }
        None
    }

    fn send(&mut self, reader: ConsumerKey, position: Position, mut data: Bytes) {
        // The replication sender's permits are bytes and already bound its memory, so the entry
        // skips the admission check of the output memory pool.
        let pump = &self.sub.consumers[reader];
        self.cx.output.add(pump.outlet, prepare(pump, &mut data));
        let (state, permits) = (&*self.log.state, Permits::of_bytes(&data));
        let ledger = state.ledgers.starting_at(position.ledger).next();
        let delivery = DispatchedEntry {
            position,
            partition: self.log.partition,
            redelivery_count: 0,
            ack_set: Vec::new(),
            epoch: ledger.map(|ledger| stamp(state.created_ms, ledger.opened_ms)),
            permits: permits.get(),
            data,
        };
        (self.sub).deliver(self.cx, reader, permits, permits.get(), delivery, self.now);
    }
}

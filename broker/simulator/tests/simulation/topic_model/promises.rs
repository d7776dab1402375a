//! The guarantees that applications get from a topic with one durable subscription, in each of its
//! regions.

use std::collections::{BTreeMap, BTreeSet};

/// Messages are numbered in the order in which they were sent.
pub(super) type Id = usize;

#[derive(Clone, Debug, Default)]
pub(super) struct Message {
    pub(super) region: usize,
    pub(super) key: u16,
    /// Whether the message has no value, and so deletes its key on compaction.
    pub(super) deletes: bool,
    /// Whether the workers' selector rejects the message.
    pub(super) is_noise: bool,
    /// The send time by the region's clock, and (`published_ms`) the publish time by the producer's
    /// clock.
    pub(super) sent_ms: u64,
    pub(super) published_ms: u64,
    pub(super) due_ms: Option<u64>,
    pub(super) chunks: i32,
    /// The size of the batch that the message is in.
    pub(super) batch: Option<i32>,
    pub(super) bytes: usize,
    pub(super) schema: Option<String>,
}

#[derive(Copy, Clone, PartialEq, Debug)]
pub(super) enum Outcome {
    /// The message has its receipt, and its transaction, if any, is committed.
    Confirmed,
    /// The message was rejected, or its transaction was aborted.
    Failed,
    Unknown,
}

/// The messages for which a fact (stored or acknowledged) holds in a region, and those for which it
/// is still being replicated there, with the regions that carry it.
#[derive(Default)]
struct Known {
    here: BTreeSet<Id>,
    coming: Vec<(Id, [usize; 2])>,
}

#[derive(Default)]
struct Region {
    stored: Known,
    acknowledged: Known,
    /// The messages that the subscription has delivered before.
    delivered: BTreeSet<Id>,
    /// The messages that a replay has made unacknowledged again, and (`owed_again`) those that no
    /// region has acknowledged since.
    replayed: BTreeSet<Id>,
    owed_again: BTreeSet<Id>,
    /// The first message that was sent since the region began. Earlier ones may come late, when a gap is filled.
    first: Id,
}

pub(super) struct Model {
    pub(super) messages: Vec<Message>,
    outcomes: Vec<Outcome>,
    /// The messages that were acknowledged or cancelled in any region.
    consumed: BTreeSet<Id>,
    regions: Vec<Region>,
    /// The region whose backlog quota may evict from any backlog, including its replication
    /// backlog.
    evicting: Option<usize>,
}

impl Model {
    pub(super) fn new(regions: usize, evicting: Option<usize>) -> Self {
        let all = Vec::from_iter((0..regions).map(|_| Region::default()));
        Model {
            messages: Vec::new(),
            outcomes: Vec::new(),
            consumed: BTreeSet::new(),
            regions: all,
            evicting,
        }
    }

    pub(super) fn sent(&mut self, message: Message) -> Id {
        self.messages.push(message);
        self.outcomes.push(Outcome::Unknown);
        self.messages.len() - 1
    }

    pub(super) fn answered(&mut self, id: Id, outcome: Outcome) {
        self.outcomes[id] = outcome;
        if outcome == Outcome::Confirmed {
            self.spread(id, self.messages[id].region, |it| &mut it.stored);
        }
    }

    pub(super) fn acknowledged(&mut self, region: usize, id: Id) {
        self.consumed.insert(id);
        self.spread(id, region, |it| &mut it.acknowledged);
        for other in &mut self.regions {
            other.owed_again.remove(&id);
            other
                .acknowledged
                .coming
                .retain(|it| !other.replayed.contains(&it.0));
        }
    }

    /// Records that a region's subscription restarts at the earliest message. Replication must have
    /// caught up.
    pub(super) fn replayed(&mut self, region: usize) {
        let region = &mut self.regions[region];
        region.acknowledged = Known::default();
        region.replayed.extend(0..self.messages.len());
        region.owed_again.clone_from(&region.stored.here);
    }

    /// Records that a message was cancelled. This has no effect on a message that is already
    /// consumed.
    pub(super) fn cancelled(&mut self, region: usize, id: Id) {
        if !self.consumed.contains(&id) {
            self.acknowledged(region, id);
        }
        self.regions
            .iter_mut()
            .for_each(|it| _ = it.owed_again.remove(&id));
    }

    /// Records a fact about a message in region `from`, and as pending for the others. An
    /// acknowledgment that overtakes its message also depends on the message's origin region.
    fn spread(&mut self, id: Id, from: usize, facts: fn(&mut Region) -> &mut Known) {
        facts(&mut self.regions[from]).here.insert(id);
        for region in &mut self.regions {
            let has_it = region.stored.here.contains(&id);
            let carriers = [
                from,
                if has_it {
                    from
                } else {
                    self.messages[id].region
                },
            ];
            if !self.evicting.is_some_and(|it| carriers.contains(&it)) {
                facts(region).coming.push((id, carriers));
            }
        }
    }

    fn all_known(&mut self) -> impl Iterator<Item = &mut Known> {
        self.regions
            .iter_mut()
            .flat_map(|it| [&mut it.stored, &mut it.acknowledged])
    }

    /// Records that replication has caught up in all regions.
    pub(super) fn settled(&mut self) {
        for known in self.all_known() {
            known.here.extend(known.coming.drain(..).map(|it| it.0));
        }
    }

    /// Records that a region has joined, or has lost its data including its replication backlog.
    /// Returns the messages that it had.
    pub(super) fn began_empty(&mut self, region: usize) -> BTreeSet<Id> {
        self.regions
            .resize_with(self.regions.len().max(region + 1), Region::default);
        let lost = std::mem::take(&mut self.regions[region]).stored.here;
        self.regions[region].first = self.messages.len();
        self.all_known().for_each(|it| {
            it.coming
                .retain(|(_, carriers)| !carriers.contains(&region))
        });
        lost
    }

    /// Records that the other regions resend their own messages to a region that lost them. That
    /// region's own messages are never sent back.
    pub(super) fn refilled(&mut self, region: usize, lost: BTreeSet<Id>) {
        for id in lost {
            let from = self.messages[id].region;
            if self.evicting != Some(from) && self.regions[from].stored.here.contains(&id) {
                self.regions[region].stored.coming.push((id, [from; 2]));
            }
        }
    }

    pub(super) fn check_content(&self, id: Id, chunks: i32, bytes: usize, schema: Option<&String>) {
        let it = &self.messages[id];
        assert_ne!(
            self.outcomes[id],
            Outcome::Failed,
            "a failed message is delivered: {id}"
        );
        assert_eq!(
            (chunks, bytes),
            (it.chunks, it.bytes),
            "a message is not whole: {id}"
        );
        assert_eq!(
            schema,
            it.schema.as_ref(),
            "a message has another schema: {id}"
        );
    }

    pub(super) fn check_fenced(outcome: Outcome) {
        assert_ne!(outcome, Outcome::Confirmed, "a fenced producer writes");
    }

    /// Checks that no message is delivered twice, and that no message for which `keeps_order` is
    /// true overtakes an earlier one with the same key and producer.
    fn check_order(&self, region: usize, got: &[Id], keeps_order: impl Fn(Id) -> bool) {
        let (mut seen, mut last) = (BTreeSet::new(), BTreeMap::new());
        for &id in got {
            let it = &self.messages[id];
            assert!(seen.insert(id), "a message comes twice: {id}");
            let last = last.entry((it.region, it.key)).or_insert(0);
            assert!(
                *last <= id || id < self.regions[region].first,
                "a message is overtaken: {id} by {last}"
            );
            if keeps_order(id) {
                *last = id;
            }
        }
    }

    /// Checks the messages that a new consumer of the subscription receives at one moment.
    /// `orders_due` is set for Key_Shared, the only type that orders due messages among the others.
    pub(super) fn check_deliveries(
        &mut self,
        region: usize,
        now_ms: u64,
        got: &[Id],
        orders_due: bool,
    ) {
        let (state, is_due) = (&self.regions[region], |id: Id| {
            self.messages[id].due_ms <= Some(now_ms)
        });
        let is_plain = |id: Id| self.messages[id].due_ms.is_none();
        self.check_order(
            region,
            &Vec::from_iter(got.iter().copied().filter(|id| is_plain(*id))),
            |_| true,
        );
        // Exclude redelivered messages, whose first delivery may have preceded a delayed message's
        // due time.
        self.check_order(region, got, |id| {
            orders_due && is_plain(id) && !state.delivered.contains(&id)
        });
        for &id in got {
            assert!(
                !self.messages[id].is_noise,
                "a rejected message comes: {id}"
            );
            assert!(is_due(id), "a message comes early: {id}");
            assert!(
                !state.acknowledged.here.contains(&id),
                "an acknowledged message comes again: {id} in {region}"
            );
        }
        // A quota evicts the oldest entries, so it never evicts a message while an earlier one with
        // the same producer and key remains.
        let may_be_evicted = |id: Id| {
            let line = |id: Id| (self.messages[id].region, self.messages[id].key);
            self.evicting == Some(region)
                && !got
                    .iter()
                    .any(|it| (state.first..id).contains(it) && line(*it) == line(id))
        };
        for &id in state
            .stored
            .here
            .difference(&self.consumed)
            .chain(&state.owed_again)
        {
            assert!(
                got.contains(&id)
                    || !is_due(id)
                    || self.messages[id].is_noise
                    || may_be_evicted(id),
                "a message has left the backlog unread: {id} in {region}"
            );
        }
        self.regions[region].delivered.extend(got);
    }

    /// Checks the messages that a reader receives from a topic that retains everything.
    pub(super) fn check_log(&self, region: usize, log: &[Id]) {
        self.check_order(region, log, |_| true);
        for id in &self.regions[region].stored.here {
            assert!(
                log.contains(id),
                "a confirmed message is missing: {id} in {region}"
            );
        }
    }

    pub(super) fn check_table(&self, log: &[Id], compacted: &[Id]) {
        let table = |ids: &[Id]| {
            let mut last = BTreeMap::new();
            last.extend(ids.iter().map(|id| (self.messages[*id].key, *id)));
            last.retain(|_, id| !self.messages[*id].deletes);
            last
        };
        assert_eq!(table(compacted), table(log), "compaction changes the table");
    }

    /// A seek skips nothing that was sent and published at its time or later.
    pub(super) fn check_seek(&self, log: &[Id], time_ms: u64, got: &[Id]) {
        for &id in log.iter().filter(|id| !got.contains(id)) {
            let it = &self.messages[id];
            assert!(
                it.published_ms.min(it.sent_ms) < time_ms,
                "a seek skips a later message: {id}"
            );
        }
    }
}

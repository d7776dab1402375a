//! Questions about the delayed entries among a topic's sorted ones.

use super::ShardLog;
use crate::idle::TopicIds;
use crate::sorted::{DueKey, DueRows, Lookup, Question, Reply, SCHEDULED_MAX, Table, Target};
use crate::{Feature, Ledgers, Position, TopicId};

impl ShardLog {
    /// The topics that new tables get a schedule of; `None` if the format has none.
    pub fn scheduled(&self) -> Option<&TopicIds> {
        (self.format.allows(Feature::Schedules)).then_some(&self.scheduled)
    }

    /// Makes a topic one of [`Self::scheduled`]. False if the format or the number of topics does not allow it.
    pub fn schedule(&mut self, topic: TopicId) -> bool {
        if self.scheduled().is_some_and(|it| it.len() < SCHEDULED_MAX) {
            self.scheduled.insert(topic);
        }
        self.scheduled().is_some_and(|it| it.contains(topic))
    }

    /// Whether a table's schedule answers questions about a topic.
    pub fn has_schedule(&self, table: &Table, topic: TopicId) -> bool {
        table.schedule.serves(topic) && !self.cold.schedules.damaged.contains(&table.id)
    }

    /// The last entry of the prefix of a topic that schedules answer for.
    pub fn indexed_through(&self, ledgers: &Ledgers, topic: TopicId) -> Option<Position> {
        let tables = self.tables.of_sorts(ledgers.sorts()?);
        match tables.iter().find(|it| !self.has_schedule(it, topic)) {
            Some(table) => ledgers.last_sorted_before(table.sorts.0),
            None => ledgers.last_sorted(),
        }
    }

    /// The next delayed entries from the key `from` on, among those from `first` to `last`.
    pub fn due_rows(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        from: DueKey,
        first: Position,
        last: Position,
    ) -> Lookup<DueRows> {
        match self.ask(ledgers, topic, Question::Rows(from), (first, last)) {
            None => Lookup::Miss,
            Some(Reply::Rows(rows)) => Lookup::Ready(rows),
            Some(_) => Lookup::Unindexed,
        }
    }

    /// The number of entries up to `last` that are due at `ms` or later. It counts whole tables, so it may include
    /// trimmed entries and later ones.
    pub fn due_from(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        ms: u64,
        last: Position,
    ) -> Lookup<u64> {
        match self.ask(
            ledgers,
            topic,
            Question::Count(ms),
            (Position::EARLIEST, last),
        ) {
            None => Lookup::Miss,
            Some(Reply::Count(count)) => Lookup::Ready(count),
            Some(_) => Lookup::Unindexed,
        }
    }

    /// `None`: the disk is read.
    fn ask(
        &mut self,
        ledgers: &Ledgers,
        topic: TopicId,
        question: Question,
        (first, last): (Position, Position),
    ) -> Option<Reply> {
        let target = Target::Schedule(question, first, last);
        if let Some(reply) = self.cold.schedules.take(topic, target) {
            return Some(reply);
        }
        let is_indexed = self.indexed_through(ledgers, topic) >= Some(last);
        if !is_indexed || ledgers.sorts_with(target).is_none() {
            return Some(Reply::Unindexed);
        }
        self.want_sorted(ledgers, topic, target, false);
        None
    }
}

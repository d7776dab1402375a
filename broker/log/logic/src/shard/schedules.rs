//! Queries on schedules: each sorted table's index of delayed entries by topic and delivery time.

use super::ShardLog;
use crate::idle::TopicIds;
use crate::sorted::{
    DelayIndexLookupResult, DelayIndexQuery, DelayIndexReply, DelayedEntryRows, DeliveryTimeKey,
    EntryLookupTarget, SCHEDULED_MAX, SortedTable,
};
use crate::{Position, TopicId, TopicLedgerList};

impl ShardLog {
    /// Returns the topics whose delayed entries new sorted tables index by delivery time.
    pub fn scheduled(&self) -> &TopicIds {
        &self.scheduled
    }

    /// Adds a topic to [`Self::scheduled`], so that new sorted tables index its delayed entries.
    /// Returns false if too many topics already use it.
    pub fn schedule(&mut self, topic: TopicId) -> bool {
        if self.scheduled.len() < SCHEDULED_MAX {
            self.scheduled.insert(topic);
        }
        self.scheduled.contains(topic)
    }

    /// Returns whether `table` has a usable schedule (index of delayed entries) for `topic`.
    pub fn has_schedule(&self, table: &SortedTable, topic: TopicId) -> bool {
        table.schedule.serves(topic) && !self.cold.schedules.damaged.contains(&table.id)
    }

    /// Returns the position up to which the sorted tables index all of the topic's delayed entries
    /// by delivery time.
    pub fn indexed_through(&self, ledgers: &TopicLedgerList, topic: TopicId) -> Option<Position> {
        let tables = self.tables.of_sorts(ledgers.sorts()?);
        match tables.iter().find(|it| !self.has_schedule(it, topic)) {
            Some(table) => ledgers.last_sorted_before(table.sorts.0),
            None => ledgers.last_sorted(),
        }
    }

    /// Returns the next delayed entries in delivery time order, starting at key `from`, among the
    /// positions from `first` to `last`.
    pub fn due_rows(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        from: DeliveryTimeKey,
        first: Position,
        last: Position,
    ) -> DelayIndexLookupResult<DelayedEntryRows> {
        match self.ask(ledgers, topic, DelayIndexQuery::Rows(from), (first, last)) {
            None => DelayIndexLookupResult::Miss,
            Some(DelayIndexReply::Rows(rows)) => DelayIndexLookupResult::Ready(rows),
            Some(_) => DelayIndexLookupResult::Unindexed,
        }
    }

    /// Returns the number of delayed entries up to `last` that are due at `ms` or later. Whole
    /// sorted tables are counted, so the result may include trimmed entries and entries after
    /// `last`.
    pub fn due_from(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        ms: u64,
        last: Position,
    ) -> DelayIndexLookupResult<u64> {
        match self.ask(
            ledgers,
            topic,
            DelayIndexQuery::Count(ms),
            (Position::EARLIEST, last),
        ) {
            None => DelayIndexLookupResult::Miss,
            Some(DelayIndexReply::Count(count)) => DelayIndexLookupResult::Ready(count),
            Some(_) => DelayIndexLookupResult::Unindexed,
        }
    }

    /// Returns the reply to a query of the sorted tables' delayed-entry indexes, or `None` if it
    /// must be read from disk first.
    fn ask(
        &mut self,
        ledgers: &TopicLedgerList,
        topic: TopicId,
        question: DelayIndexQuery,
        (first, last): (Position, Position),
    ) -> Option<DelayIndexReply> {
        let target = EntryLookupTarget::Schedule(question, first, last);
        if let Some(reply) = self.cold.schedules.take(topic, target) {
            return Some(reply);
        }
        let is_indexed = self.indexed_through(ledgers, topic) >= Some(last);
        if !is_indexed || ledgers.sorts_with(target).is_none() {
            return Some(DelayIndexReply::Unindexed);
        }
        self.want_sorted(ledgers, topic, target, false);
        None
    }
}

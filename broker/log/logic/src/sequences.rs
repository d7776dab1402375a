//! The deduplication state of a topic: the highest stored sequence id of each producer name.
//!
//! This state is part of the log. With deduplication, an entry's record includes its producer and
//! its highest sequence id, so both are committed atomically, and recovery (the checkpoint plus
//! later records) restores exactly the values that the broker had. There is no separate snapshot
//! that could lag behind the log.
//!
//! A replicator is tracked by the position of its last entry in the source cluster. The entry id
//! takes the place of the sequence id, and a record before the first entry of each source ledger
//! names that ledger.

use std::collections::BTreeMap;

use super::Position;
use super::record::TopicId;
use super::state::LogInconsistencyError;
use vela_base::invariant::invariant;

/// A producer's id in its topic's deduplication state (not a message sequence id). Ids increase and
/// are never reused.
pub type DedupProducerId = u32;

/// The prefix of the producer name under which deduplication tracks [another Vela cluster's
/// replicator](ProducerDedupState::is_mark). It cannot clash with a Pulsar replicator's name, whose
/// cluster name would have to be empty.
pub const MARK_PREFIX: &str = "pulsar.repl.-->";

/// The deduplication state of one producer name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ProducerDedupState {
    /// The producer's name.
    pub name: String,
    /// The producer's highest stored sequence id, or -1 before its first entry. Signed, as in Java.
    pub highest: i64,
    /// For a replicator, the source cluster's ledger in which `highest` is an entry id. Otherwise
    /// -1.
    pub source_ledger: i64,
}

impl ProducerDedupState {
    /// Returns whether this state records how far another Vela cluster's geo-replicator has got.
    /// Such a state never expires.
    pub fn is_mark(&self) -> bool {
        self.name.starts_with(MARK_PREFIX)
    }
}

/// The deduplication state of one topic's producers, indexed by id and by name.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct TopicDedupState {
    known: BTreeMap<DedupProducerId, ProducerDedupState>,
    names: BTreeMap<String, DedupProducerId>,
    next: DedupProducerId,
}

impl TopicDedupState {
    /// Starts tracking a producer. Outside of replay, `id` is [`Self::next`]. An existing producer
    /// with the same name is reset.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Sequence`] and changes nothing if `id` was assigned before.
    pub fn open(
        &mut self,
        topic: TopicId,
        id: DedupProducerId,
        name: &str,
        highest: i64,
    ) -> Result<(), LogInconsistencyError> {
        let damage = LogInconsistencyError::Sequence {
            topic,
            sequence: id,
            next: self.next,
        };
        if id < self.next {
            return Err(damage);
        }
        self.next = id.checked_add(1).ok_or(damage)?;
        if let Some(before) = self.names.insert(name.to_owned(), id) {
            self.known.remove(&before);
        }
        let sequence = ProducerDedupState {
            name: name.to_owned(),
            highest,
            source_ledger: -1,
        };
        self.known.insert(id, sequence);
        self.check(id);
        Ok(())
    }

    /// Checks the invariant that producer ids and names map one to one.
    fn check(&self, id: DedupProducerId) {
        invariant!(
            self.known.len() == self.names.len(),
            "{} producers have {} names since the change of number {id}",
            self.known.len(),
            self.names.len()
        );
    }

    /// Stops tracking a producer, and returns its state.
    pub fn close(&mut self, id: DedupProducerId) -> Option<ProducerDedupState> {
        let gone = self.known.remove(&id)?;
        self.names.remove(&gone.name);
        self.check(id);
        Some(gone)
    }

    /// Records that a producer has stored an entry with sequence id `highest`. A producer that was
    /// removed meanwhile stays removed.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Sequence`] if `id` was never assigned.
    pub fn store(
        &mut self,
        topic: TopicId,
        id: DedupProducerId,
        highest: i64,
    ) -> Result<(), LogInconsistencyError> {
        if let Some(sequence) = self.known.get_mut(&id) {
            sequence.highest = sequence.highest.max(highest);
            return Ok(());
        }
        self.given(topic, id)
    }

    /// Records that a replicator has moved on to a new ledger of its source cluster, from which no
    /// entry is stored yet.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Sequence`] if `id` was never assigned.
    pub fn begin_source_ledger(
        &mut self,
        topic: TopicId,
        id: DedupProducerId,
        ledger: i64,
    ) -> Result<(), LogInconsistencyError> {
        if let Some(sequence) = self.known.get_mut(&id) {
            (sequence.source_ledger, sequence.highest) = (ledger, -1);
        }
        self.given(topic, id)
    }

    /// The position in the source cluster up to which a replicator's entries are stored.
    pub fn source_position(&self, id: DedupProducerId) -> Option<Position> {
        let sequence = self.known.get(&id)?;
        Some(Position::new(sequence.source_ledger, sequence.highest))
    }

    /// Checks that producer id `id` has been assigned. The producer may have been removed since.
    ///
    /// # Errors
    /// Returns [`LogInconsistencyError::Sequence`] if `id` was never assigned.
    pub fn given(&self, topic: TopicId, id: DedupProducerId) -> Result<(), LogInconsistencyError> {
        if id < self.next {
            return Ok(());
        }
        Err(LogInconsistencyError::Sequence {
            topic,
            sequence: id,
            next: self.next,
        })
    }

    /// Returns the id of the producer with this name.
    pub fn find(&self, name: &str) -> Option<DedupProducerId> {
        self.names.get(name).copied()
    }

    /// Returns the name of the producer with this id.
    pub fn name(&self, id: DedupProducerId) -> Option<&str> {
        Some(&self.known.get(&id)?.name)
    }

    /// The highest sequence id of a producer.
    pub fn highest(&self, id: DedupProducerId) -> Option<i64> {
        self.known.get(&id).map(|sequence| sequence.highest)
    }

    /// Iterates over all tracked producers in id order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (DedupProducerId, &ProducerDedupState)> {
        self.known.iter().map(|(id, sequence)| (*id, sequence))
    }

    /// Iterates over the producers whose deduplication state may expire, which is all except the
    /// replicators of other Vela clusters.
    pub fn expiring(&self) -> impl Iterator<Item = DedupProducerId> {
        self.iter().filter(|(_, it)| !it.is_mark()).map(|it| it.0)
    }

    /// Returns the number of tracked producers.
    pub fn len(&self) -> usize {
        self.known.len()
    }

    /// Whether no producer is known.
    pub fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Returns the id that the next producer will get.
    pub fn next(&self) -> DedupProducerId {
        self.next
    }

    /// Restores the state from a checkpoint. `None` if it is inconsistent.
    pub(super) fn restore(
        next: DedupProducerId,
        known: impl Iterator<Item = (DedupProducerId, ProducerDedupState)>,
    ) -> Option<Self> {
        let mut sequences = Self::default();
        for (id, sequence) in known {
            if id >= next || sequences.names.contains_key(&sequence.name) {
                return None;
            }
            sequences.open(0, id, &sequence.name, -1).ok()?;
            sequences.known.insert(id, sequence);
        }
        sequences.next = next;
        Some(sequences)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_rise_and_names_are_found_until_they_are_forgotten() {
        let mut sequences = TopicDedupState::default();
        sequences.open(4, 0, "a", -1).unwrap();
        sequences.open(4, 1, "b", -1).unwrap();
        sequences.store(4, 1, 7).unwrap();
        // A sequence id below the highest changes nothing.
        sequences.store(4, 1, 5).unwrap();
        assert_eq!(
            (sequences.find("b"), sequences.highest(1)),
            (Some(1), Some(7))
        );
        assert!(sequences.open(4, 1, "c", -1).is_err());
        assert!(sequences.store(4, 2, 0).is_err());
        assert_eq!(sequences.close(1).unwrap().highest, 7);
        assert_eq!((sequences.find("b"), sequences.close(1)), (None, None));
        sequences.store(4, 1, 9).unwrap();
        assert_eq!((sequences.highest(1), sequences.len()), (None, 1));
        let known = sequences.iter().map(|(id, s)| (id, s.clone()));
        assert_eq!(TopicDedupState::restore(2, known), Some(sequences));
    }

    #[test]
    fn a_checkpoint_that_contradicts_itself_is_refused() {
        let one = |name: &str| ProducerDedupState {
            name: name.into(),
            highest: 0,
            source_ledger: -1,
        };
        for known in [
            vec![(2, one("a"))],
            vec![(0, one("a")), (1, one("a"))],
            vec![(1, one("a")), (0, one("b"))],
        ] {
            assert_eq!(TopicDedupState::restore(2, known.into_iter()), None);
        }
    }
}

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::attributes::{Attribute, TopicAttribute};
use crate::idle::IdleTopic;
use crate::sorted::tests::Files;
use crate::sorted::{
    FirstRetainedPositionMap, NewSortedTableParams, SortedIndexRow, SortedTableJobReport,
    run_to_completion,
};
use crate::wal::WalError;
use crate::{
    LogInconsistencyError, LogRecord, Position, ShardState, TopicId, TopicState, checkpoint,
};

/// A topic with a name of 50 bytes, a subscription and a sorted entry.
fn device(id: TopicId) -> TopicState {
    let name = format!(
        "persistent://public/default/some-device-{:010}",
        id.reverse_bits()
    );
    let (mut state, at) = (
        TopicState::new(id, &name, 1 << 40),
        Position::new(1 << 20, 0),
    );
    state.ledgers.open(at.ledger, 1 << 40).unwrap();
    state
        .create_cursor(0, "commands", Position::EARLIEST, &[])
        .unwrap();
    state.ledgers.push(at, 200, 1, 64).unwrap();
    state.ledgers.sort_through(at, 1);
    state
}

/// A test shard whose topics are all idle: its live state, the state from replaying its records,
/// and a model of the expected topics.
#[derive(Default)]
struct Shard {
    live: ShardState,
    replayed: ShardState,
    model: BTreeMap<TopicId, TopicState>,
    disk: Files,
    jobs: u64,
}

impl Shard {
    fn with_stored(count: usize) -> Self {
        let mut shard = Self::default();
        shard.store(count);
        shard
    }

    fn create(&mut self) {
        let state = device(self.replayed.next_topic);
        self.replayed.next_topic += 1;
        self.live.idle.insert(IdleTopic::of(&state, 0));
        self.replayed.topics.insert(state.id, state.clone());
        self.model.insert(state.id, state);
    }

    fn write(&mut self) -> SortedTableJobReport {
        while self.live.idle.take_in_next() {}
        let job = self
            .live
            .idle
            .begin_catalog(self.live.tables.catalog_list().to_vec());
        self.jobs += 1;
        let output = NewSortedTableParams {
            table: self.jobs,
            salt: 77,
            file_bytes: 0,
        };
        run_to_completion(job.run(&self.disk, output)).unwrap()
    }

    fn adopt(&mut self, report: SortedTableJobReport) {
        let change = self.live.idle.adopt(report.catalog.unwrap());
        for gone in self.live.tables.change_catalogs(&change).unwrap() {
            self.disk.files.get_mut().remove(&gone.file());
        }
        self.log(LogRecord::Catalogs {
            change: &change.encode(),
        });
    }

    fn store(&mut self, count: usize) {
        (0..count).for_each(|_| self.create());
        let report = self.write();
        self.adopt(report);
        while self.live.idle.take_in_next() {}
    }

    fn log(&mut self, record: LogRecord<'_>) {
        self.replayed
            .apply(LogRecord::decode(&record.to_vec()).unwrap(), 1, 0)
            .unwrap();
    }

    fn load(&self, of: &ShardState, id: TopicId) -> Result<IdleTopic, WalError> {
        match of.idle.load(id, &of.tables) {
            Some(load) => run_to_completion(load.run(&self.disk)).map(|it| it.topic),
            None => Ok(of.idle.get(id).unwrap().clone()),
        }
    }

    fn change(&mut self, topic: TopicId, step: u8) {
        let packed = self.load(&self.live, topic).unwrap();
        if self.live.tables.supersede(topic) {
            self.log(LogRecord::TopicLoaded {
                topic,
                state: &packed.encoded_state().unwrap(),
            });
        }
        let epoch = Attribute::Topic(TopicAttribute::Epoch(Some(step.into())));
        let record = epoch.to_record(&self.model[&topic], crate::Format::NEWEST);
        self.log(record.unwrap().as_record());
        let state = self.model.get_mut(&topic).unwrap();
        assert_eq!(packed.state().as_ref(), Some(&*state));
        state.set(epoch);
        self.live.idle.insert(IdleTopic::of(state, 0));
    }

    fn delete(&mut self, topic: TopicId) {
        self.live.forget(topic);
        self.model.remove(&topic);
        self.log(LogRecord::TopicDeleted { topic });
    }

    fn start(&self) -> Result<ShardState, WalError> {
        let it = &self.replayed;
        let bytes = checkpoint::encode(1, it.next_topic, &it.tables, it.topics.values());
        let (_, mut state) = checkpoint::decode(&bytes).unwrap();
        run_to_completion(state.read_directories(&self.disk)).map(|()| state)
    }

    fn assert_whole(&self) {
        let mut started = self.start().unwrap();
        assert_eq!(started.names().count(), self.model.len());
        for of in [&self.live, &started] {
            let floors = FirstRetainedPositionMap::new(of.idle.snapshot(), Vec::new());
            for (&topic, state) in self
                .model
                .iter()
                .filter(|(id, _)| !of.topics.contains_key(id))
            {
                assert_eq!(of.idle.named(&state.name).unwrap().id(), topic);
                assert_eq!(self.load(of, topic).unwrap().state().as_ref(), Some(state));
                assert!(floors.keep(&SortedIndexRow {
                    topic,
                    ledger: 1 << 20,
                    count: 1,
                    ..SortedIndexRow::default()
                }));
            }
        }
        assert_eq!(
            run_to_completion(started.load_all(&self.disk)),
            Ok(Vec::new())
        );
        assert_eq!(started.topics, self.model);
    }

    fn catalog(&self) -> IdleTopicCatalog {
        self.live.tables.catalog_list()[0].clone()
    }

    fn flip(&self, offset: u64) {
        self.disk
            .files
            .borrow_mut()
            .get_mut(&self.catalog().file())
            .unwrap()[offset as usize] ^= 0x55;
    }
}

proptest! {
    #[test]
    fn topics_that_are_used_while_catalogs_are_written_keep_their_newest_state(ops in vec((0..10u8, any::<Index>()), 0..80)) {
        let (mut shard, mut job) = (Shard::default(), None);
        for (step, (op, index)) in (0..).zip(ops) {
            match (op, crate::testing::pick(&index, &Vec::from_iter(shard.model.keys().copied()))) {
                (0 | 1, Some(id)) => shard.change(id, step),
                (2, Some(id)) => shard.delete(id),
                (3..=5, _) => match job.take() {
                    Some(report) => shard.adopt(report),
                    None => job = Some(shard.write()),
                },
                (6, _) => _ = shard.live.idle.take_in_next(),
                _ => shard.create(),
            }
        }
        shard.assert_whole();
    }

    #[test]
    fn damage_in_the_directory_and_in_one_copy_costs_nothing(state: Index, is_second: bool, record: Option<Index>) {
        let mut shard = Shard::with_stored(5);
        shard.delete(2);
        let catalog = shard.catalog();
        shard.flip(u64::from(is_second) * catalog.copy_at() + state.index(catalog.states_len as usize) as u64);
        record.inspect(|it| shard.flip(catalog.directory_at() + it.index(catalog.directory_len as usize) as u64));
        prop_assert!(run_to_completion(catalog.scan(&shard.disk)).unwrap().is_damaged);
        shard.assert_whole();
        shard.store(2);
        prop_assert!(!run_to_completion(shard.catalog().scan(&shard.disk)).unwrap().is_damaged);
    }
}

#[test]
fn damage_in_both_copies_costs_one_topic_and_names_it() {
    let mut shard = Shard::with_stored(5);
    let (catalog, name) = (shard.catalog(), device(2).name);
    let offset = u64::from(shard.live.idle.get(2).unwrap().place().unwrap().offset) + 4;
    shard.flip(offset);
    shard.flip(catalog.copy_at() + offset);
    let mut started = shard.start().unwrap();
    assert!(
        shard
            .load(&started, 2)
            .unwrap_err()
            .to_string()
            .contains(&name)
    );
    let lost = UnrecoverableIdleTopic {
        id: 2,
        name: Some(name),
        file: catalog.file(),
    };
    assert_eq!(
        run_to_completion(started.load_all(&shard.disk)),
        Ok(vec![lost])
    );
    (0..5).for_each(|_| shard.create());
    let report = shard.write();
    assert_eq!(report.damaged, [catalog.file()]);
    shard.adopt(report);
    shard.flip(catalog.directory_at());
    assert!(
        matches!(shard.start(), Err(WalError::Corrupt { .. })),
        "even its name is lost"
    );
    shard.delete(2);
    shard.assert_whole();
}

#[test]
fn a_failed_read_is_no_damage_and_other_topics_are_stored() {
    let mut shard = Shard::with_stored(5);
    let (file, error) = (shard.catalog().file(), WalError::Unavailable("EIO".into()));
    (0..5).for_each(|_| shard.create());
    shard.disk.read_error = Some(error.clone());
    let report = shard.write();
    assert_eq!(report.damaged, []);
    assert_eq!(report.catalog.as_ref().unwrap().unread, [(file, error)]);
    shard.adopt(report);
    assert_eq!(shard.live.tables.stored(), 10);
    shard.disk.read_error = None;
    shard.store(5);
    assert_eq!(shard.live.tables.catalog_list().len(), 1);
    shard.assert_whole();
}

#[test]
fn a_stored_topic_takes_little_memory_and_one_read() {
    let shard = Shard::with_stored(1000);
    let (started, it) = (shard.start().unwrap(), &shard.replayed);
    assert!(checkpoint::encode(1, 1000, &it.tables, it.topics.values()).len() < 100);
    assert_eq!(shard.disk.reads.take(), 1);
    assert!(started.idle.ids_from(0).all(|it| it.weight() <= 112));
    assert!(shard.load(&started, 500).unwrap().weight() <= 200);
    assert_eq!(shard.disk.reads.take(), 1);
}

#[test]
fn small_catalogs_are_merged_and_dead_ones_go() {
    let mut shard = Shard::default();
    for count in (1..40).rev() {
        shard.store(count);
        assert!(shard.disk.files.get_mut().len() <= 7);
    }
    (1..shard.replayed.next_topic).for_each(|id| shard.delete(id));
    shard.store(0);
    assert_eq!(
        (shard.disk.files.get_mut().len(), shard.catalog().topics),
        (1, 1)
    );
    shard.assert_whole();
}

#[test]
fn records_that_would_lose_a_stored_topic_are_damage() {
    let mut state = Shard::with_stored(1).replayed;
    let change = &IdleTopicCatalogListChange {
        removed: vec![1],
        added: None,
    }
    .encode();
    assert_eq!(
        state.apply(LogRecord::Catalogs { change }, 1, 0),
        Err(LogInconsistencyError::Tables)
    );
    let deleted = LogRecord::CursorDeleted {
        topic: 0,
        cursor: 0,
    };
    assert_eq!(
        state.apply(deleted, 1, 0),
        Err(LogInconsistencyError::Stored { topic: 0 })
    );
}

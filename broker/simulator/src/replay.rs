//! Checks that a checkpoint equals the state produced by replaying the log up to its block, and
//! that a topic reloaded from its catalog file equals its replayed state.

use std::collections::{BTreeMap, VecDeque};

use vela_log::block::Block;
use vela_log::catalog::IdleTopicCatalogListChange;
use vela_log::{LogRecord, ShardState, TopicId, TopicState, checkpoint};
use vela_test_support::memory::MemoryWal;

/// One shard's log, replayed up to the last checkpoint. All topics are kept fully loaded here.
#[derive(Clone, Default)]
pub(super) struct LogReplayChecker {
    state: ShardState,
    /// The expected states of the idle topics that are stored in catalog files.
    stored: BTreeMap<TopicId, TopicState>,
    /// The log blocks written since the shard's last checkpoint.
    pub(super) blocks: VecDeque<Block>,
}

impl LogReplayChecker {
    /// Creates the replay from the state that startup recovered from `wal`.
    pub(super) fn new(started: &ShardState, wal: &MemoryWal) -> Self {
        let mut state = started.clone();
        wal.load_all(&mut state).expect("catalogs can be read");
        state.tables = started.tables.clone();
        let stored = state
            .topics
            .extract_if(.., |id, _| started.tables.is_stored(*id));
        Self {
            stored: stored.collect(),
            state,
            blocks: VecDeque::new(),
        }
    }

    fn advance(&mut self, upto: u64) {
        while let Some(block) = self.blocks.pop_front_if(|block| block.seq() <= upto) {
            for (offset, body) in block.records() {
                self.apply(
                    LogRecord::decode(&block.bytes()[body]).unwrap(),
                    block.seq(),
                    offset,
                );
            }
        }
    }

    fn apply(&mut self, record: LogRecord<'_>, seq: u64, offset: u32) {
        let mut expected = None;
        match record {
            LogRecord::Catalogs { change } => {
                let added = IdleTopicCatalogListChange::decode(change).unwrap().added;
                for id in added.into_iter().flat_map(|it| it.live) {
                    assert!(self.state.has_topic(id), "the deleted topic {id} is stored");
                    if let Some(state) = self.state.topics.get(&id) {
                        assert_eq!(state.ledgers.extents(), 0, "{state:?} is stored");
                        self.stored.insert(id, state.clone());
                    }
                }
            }
            LogRecord::TopicLoaded { state, .. } if vela_log::idle::parts::is_unfinished(state) => {
            }
            LogRecord::TopicLoaded { topic, .. } => {
                assert!(
                    self.state.tables.is_stored(topic),
                    "topic {topic} is loaded twice"
                );
                expected = self.stored.remove(&topic);
            }
            LogRecord::TopicDeleted { topic } => _ = self.stored.remove(&topic),
            _ => {}
        }
        self.state.apply(record, seq, offset).unwrap();
        if let Some(state) = expected {
            assert_eq!(self.state.topics[&state.id], state, "loaded in block {seq}");
        }
    }

    /// Returns the shard's state after replaying all log blocks, including the idle topics whose
    /// state is stored in catalog files.
    pub(super) fn latest(&self) -> ShardState {
        let mut all = self.clone();
        all.advance(u64::MAX);
        all.state.topics.extend(all.stored);
        all.state
    }

    /// Panics unless the checkpoint equals the state that a full replay of the log produces.
    pub(super) fn check(&mut self, bytes: &[u8]) {
        let (seq, state) = checkpoint::decode(bytes).expect("a checkpoint can be read");
        self.advance(seq);
        assert_eq!(state.next_topic, self.state.next_topic);
        assert_eq!(state.tables, self.state.tables);
        assert!(state.topics.keys().eq(self.state.topics.keys()));
        for (found, replayed) in state.topics.values().zip(self.state.topics.values()) {
            assert_eq!(found, replayed, "in the checkpoint of block {seq}");
        }
    }
}

//! Test support: applies random changes through a shard, in the same way as the engine.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::record::BorrowedOrOwnedList;
use super::*;
use crate::block::Block;

pub(super) fn p(ledger: i64, entry: i64) -> Position {
    Position::new(ledger, entry)
}

/// The positions of all entries.
pub(super) fn positions(ledgers: &TopicLedgerList) -> Vec<Position> {
    ledgers
        .ledgers()
        .flat_map(|l| (0..l.entries).map(|e| p(l.id, e)))
        .collect()
}

/// Picks the item that `index` selects, or returns `None` if `items` is empty.
pub(super) fn pick<T: Copy>(index: &Index, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| *index.get(items))
}

/// One randomly generated change to a shard. Each `Index` selects among the topics, cursors or
/// entries that exist at that moment.
#[derive(Clone, Debug)]
pub(super) enum ShardOp {
    CreateTopic,
    DeleteTopic(Index),
    Roll(Index),
    Publish(Index, u16),
    /// Publishes an entry from a producer with deduplication.
    Sequenced(Index, u8, u16),
    Forget(Index, Index),
    CreateCursor(Index, Index),
    DeleteCursor(Index, Index),
    Ack(Index, Index, Vec<(Index, Vec<i64>, bool)>),
    Cumulative(Index, Index, Index, Vec<i64>),
    Reset(Index, Index, Index, Vec<i64>),
    Redeliver(Index, Index, Index, u32),
    Trim(Index, Index),
    Move(Index, Index),
    Terminate(Index),
    Attribute(Index, Index, bool),
    Tick,
    Committed,
    Checkpoint,
}

pub(super) fn shard_ops(max: usize) -> impl Strategy<Value = Vec<ShardOp>> {
    let i = any::<Index>;
    let set =
        || prop_oneof![3 => Just(vec![]), 2 => vec(0i64..16, 1..2), 1 => vec(any::<i64>(), 0..3)];
    let op = prop_oneof![
        2 => Just(ShardOp::CreateTopic),
        1 => i().prop_map(ShardOp::DeleteTopic),
        2 => i().prop_map(ShardOp::Roll),
        24 => (i(), prop_oneof![20 => 0u16..300, 1 => 3000u16..9000]).prop_map(|(t, n)| ShardOp::Publish(t, n)),
        8 => (i(), 0u8..4, 0u16..300).prop_map(|(t, p, n)| ShardOp::Sequenced(t, p, n)),
        1 => (i(), i()).prop_map(|(t, p)| ShardOp::Forget(t, p)),
        3 => (i(), i()).prop_map(|(t, at)| ShardOp::CreateCursor(t, at)),
        1 => (i(), i()).prop_map(|(t, c)| ShardOp::DeleteCursor(t, c)),
        10 => (i(), i(), vec((i(), set(), any::<bool>()), 0..4)).prop_map(|(t, c, ids)| ShardOp::Ack(t, c, ids)),
        2 => (i(), i(), i(), set()).prop_map(|(t, c, at, s)| ShardOp::Cumulative(t, c, at, s)),
        1 => (i(), i(), i(), set()).prop_map(|(t, c, at, s)| ShardOp::Reset(t, c, at, s)),
        4 => (i(), i(), i(), any::<u32>()).prop_map(|(t, c, at, n)| ShardOp::Redeliver(t, c, at, n)),
        2 => (i(), i()).prop_map(|(t, at)| ShardOp::Trim(t, at)),
        4 => (i(), i()).prop_map(|(t, at)| ShardOp::Move(t, at)),
        1 => i().prop_map(ShardOp::Terminate),
        2 => (i(), i(), any::<bool>()).prop_map(|(t, k, is_kept)| ShardOp::Attribute(t, k, is_kept)),
        4 => Just(ShardOp::Tick),
        4 => Just(ShardOp::Committed),
        2 => Just(ShardOp::Checkpoint),
    ];
    vec(op, 0..max)
}

/// The shard, state and written data that result from a sequence of changes.
pub(super) struct Run {
    pub(super) shard: ShardLog,
    pub(super) state: ShardState,
    /// All written blocks, by block number.
    pub(super) blocks: BTreeMap<u64, Block>,
    /// Each checkpoint's last covered block and encoded bytes.
    pub(super) checkpoints: Vec<(u64, Vec<u8>)>,
    /// Every entry ever appended.
    pub(super) entries: BTreeMap<(TopicId, Position), Vec<u8>>,
}

pub(super) const CONFIG: ShardLogConfig = ShardLogConfig {
    block_bytes: 4096,
    segment_bytes: 64 << 20,
    max_entry: 10_000,
    budget_bytes: 1 << 20,
    cache_bytes: 20_000,
    cache_growth: 0,
    cold_bytes: 16 << 10,
    outline_bytes: 0,
    extents: 64,
    sort_bytes: 16 << 10,
    pool_bytes: 0,
    in_flight: 2,
    beat_ms: 0,
};

/// Applies `ops` to a new shard, and commits all blocks at the end.
pub(super) fn run(ops: &[ShardOp]) -> Run {
    let mut run = Run::new(ShardState::default(), 9, 1);
    for (n, op) in ops.iter().enumerate() {
        run.step(n as u64, op);
    }
    run.shard.seal_open_block();
    while !run.shard.is_idle() {
        run.write();
        run.shard.commit_all();
    }
    run
}

impl Run {
    /// Creates a shard that continues from `state`.
    pub(super) fn new(state: ShardState, epoch: u64, next_seq: u64) -> Self {
        let mut shard = ShardLog::new(3, epoch, next_seq, CONFIG);
        let floor = i64::try_from(epoch).unwrap() << 24;
        shard.ids = LedgerIdAllocator::begin(0, 1, None, floor, 1 << 24).0;
        Self {
            shard,
            state,
            blocks: BTreeMap::new(),
            checkpoints: Vec::new(),
            entries: BTreeMap::new(),
        }
    }

    pub(super) fn write(&mut self) {
        while let Some(block) = self.shard.next_write() {
            assert!(self.blocks.insert(block.seq(), block).is_none());
        }
    }

    pub(super) fn step(&mut self, n: u64, op: &ShardOp) {
        let Self {
            shard,
            state,
            entries,
            ..
        } = self;
        let ids: Vec<TopicId> = state.topics.keys().copied().collect();
        let id = |i: &Index| pick(i, &ids);
        match op {
            ShardOp::CreateTopic => {
                let topic = state.next_topic;
                let name = format!("persistent://public/default/t{topic}");
                append(
                    shard,
                    LogRecord::TopicCreated {
                        topic,
                        name: &name,
                        created_ms: n,
                    },
                );
                state.topics.insert(topic, TopicState::new(topic, &name, n));
                state.next_topic += 1;
            }
            ShardOp::DeleteTopic(t) => {
                let Some(topic) = id(t) else { return };
                append(shard, LogRecord::TopicDeleted { topic });
                state.topics.remove(&topic);
                entries.retain(|(t, _), _| *t != topic);
            }
            ShardOp::Tick => {
                shard.end_turn();
                self.write();
            }
            ShardOp::Committed => {
                self.write();
                let upto = self.shard.committed() + 1;
                if self.blocks.contains_key(&upto) {
                    self.shard.commit(upto, upto);
                }
            }
            ShardOp::Checkpoint => {
                let seq = shard.seal_open_block();
                let bytes =
                    checkpoint::encode(seq, state.next_topic, &state.tables, state.topics.values());
                self.checkpoints.push((seq, bytes));
            }
            ShardOp::Roll(t)
            | ShardOp::Publish(t, _)
            | ShardOp::Sequenced(t, ..)
            | ShardOp::Forget(t, _)
            | ShardOp::CreateCursor(t, _)
            | ShardOp::DeleteCursor(t, _)
            | ShardOp::Ack(t, ..)
            | ShardOp::Cumulative(t, ..)
            | ShardOp::Reset(t, ..)
            | ShardOp::Redeliver(t, ..)
            | ShardOp::Trim(t, _)
            | ShardOp::Move(t, _)
            | ShardOp::Terminate(t)
            | ShardOp::Attribute(t, ..) => {
                let Some(topic) = id(t) else { return };
                topic_step(shard, state.topics.get_mut(&topic).unwrap(), entries, n, op);
            }
        }
    }
}

fn append(shard: &mut ShardLog, record: LogRecord<'_>) -> AppendLocation {
    shard.append(&record).unwrap()
}

fn topic_step(
    shard: &mut ShardLog,
    state: &mut TopicState,
    entries: &mut BTreeMap<(TopicId, Position), Vec<u8>>,
    n: u64,
    op: &ShardOp,
) {
    let topic = state.id;
    let all = positions(&state.ledgers);
    let cursors: Vec<CursorId> = state.cursors.keys().copied().collect();
    let cursor = |c: &Index| pick(c, &cursors);
    let entry = |at: &Index| pick(at, &all);
    let roll = |shard: &mut ShardLog, state: &mut TopicState| {
        let ledger = shard.ids.assign().unwrap();
        append(
            shard,
            LogRecord::LedgerOpened {
                topic,
                ledger,
                opened_ms: n,
            },
        );
        state.ledgers.open(ledger, n).unwrap();
    };
    match op {
        ShardOp::Roll(_) => roll(shard, state),
        ShardOp::Publish(_, len) => {
            if state.ledgers.current().is_none() {
                roll(shard, state);
            }
            let at = state.ledgers.next_position().unwrap();
            let data: Vec<u8> = (0..*len).map(|i| (u64::from(i) * 7 + n) as u8).collect();
            let to = shard
                .append_entry(topic, at.ledger, at.entry, &data)
                .unwrap();
            state
                .ledgers
                .push(at, u32::from(*len), to.seq, to.offset)
                .unwrap();
            entries.insert((topic, at), data);
        }
        ShardOp::Sequenced(_, name, len) => {
            if state.ledgers.current().is_none() {
                roll(shard, state);
            }
            let name = format!("p{name}");
            let producer = match state.sequences.find(&name) {
                Some(producer) => producer,
                None => {
                    let producer = state.sequences.next();
                    append(
                        shard,
                        LogRecord::SequenceOpened {
                            topic,
                            producer,
                            name: &name,
                        },
                    );
                    state.sequences.open(topic, producer, &name, -1).unwrap();
                    producer
                }
            };
            if len % 4 == 0 {
                let ledger = n as i64;
                let record = LogRecord::SourceLedger {
                    topic,
                    producer,
                    ledger,
                };
                shard.append(&record).unwrap();
                state.begin_source_ledger(producer, ledger).unwrap();
            }
            let at = state.ledgers.next_position().unwrap();
            let data: Vec<u8> = (0..*len).map(|i| (u64::from(i) * 5 + n) as u8).collect();
            let to = shard
                .append_sequenced(topic, at, producer, n as i64, &data)
                .unwrap();
            let len = u32::from(*len);
            state.ledgers.push(at, len, to.seq, to.offset).unwrap();
            state.sequences.store(topic, producer, n as i64).unwrap();
            entries.insert((topic, at), data);
        }
        ShardOp::Forget(_, p) => {
            let known: Vec<_> = state.sequences.iter().map(|(id, _)| id).collect();
            let Some(producer) = pick(p, &known) else {
                return;
            };
            append(shard, LogRecord::SequenceClosed { topic, producer });
            state.close_producer(producer);
        }
        ShardOp::CreateCursor(_, at) => {
            let mark_delete = entry(at).unwrap_or(Position::EARLIEST);
            let (cursor, name) = (state.next_cursor, format!("s{n}"));
            let properties = [("k", name.as_str())];
            let properties = if n.is_multiple_of(2) {
                &properties[..]
            } else {
                &[]
            };
            append(
                shard,
                LogRecord::CursorCreated {
                    topic,
                    cursor,
                    name: &name,
                    mark_delete,
                    properties: properties.into(),
                },
            );
            state
                .create_cursor(cursor, &name, mark_delete, properties)
                .unwrap();
        }
        ShardOp::DeleteCursor(_, c) => {
            let Some(cursor) = cursor(c) else { return };
            append(shard, LogRecord::CursorDeleted { topic, cursor });
            state.delete_cursor(cursor);
        }
        ShardOp::Ack(_, c, ids) => {
            let Some(cursor) = cursor(c) else { return };
            let ids: Vec<AckedId<'_>> = ids
                .iter()
                .filter_map(|(at, set, known)| {
                    let batch_size = (*known && !set.is_empty()).then_some(70);
                    Some(AckedId {
                        position: entry(at)?,
                        ack_set: set.as_slice().into(),
                        batch_size,
                    })
                })
                .collect();
            append(
                shard,
                LogRecord::Acked {
                    topic,
                    cursor,
                    ids: BorrowedOrOwnedList::Borrowed(&ids),
                },
            );
            for id in &ids {
                state.ack(cursor, id).unwrap();
            }
        }
        ShardOp::Cumulative(_, c, at, set) => {
            let (Some(cursor), Some(to)) = (cursor(c), entry(at)) else {
                return;
            };
            if state.ack_cumulative(cursor, to, set).unwrap().is_ok() {
                append(
                    shard,
                    LogRecord::MarkDeleted {
                        topic,
                        cursor,
                        to,
                        ack_set: BorrowedOrOwnedList::Borrowed(set),
                    },
                );
            }
        }
        ShardOp::Reset(_, c, at, set) => {
            let (Some(cursor), Some(next)) = (cursor(c), entry(at)) else {
                return;
            };
            let to = state.ledgers.prev(next);
            append(
                shard,
                LogRecord::CursorReset {
                    topic,
                    cursor,
                    to,
                    ack_set_of_next: BorrowedOrOwnedList::Borrowed(set),
                },
            );
            assert!(state.reset_cursor(cursor, to, set));
        }
        ShardOp::Redeliver(_, c, at, count) => {
            let (Some(cursor), Some(at)) = (cursor(c), entry(at)) else {
                return;
            };
            let counts = vec![(at, *count)].into();
            append(
                shard,
                LogRecord::Redelivered {
                    topic,
                    cursor,
                    counts,
                },
            );
            let acks = &mut state.cursors.get_mut(&cursor).unwrap().acks;
            acks.set_redeliveries(&state.ledgers, at, *count);
        }
        ShardOp::Trim(_, at) => {
            // Usually trim only what no cursor needs, but sometimes trim beyond the slowest cursor.
            let slowest = if n.is_multiple_of(4) {
                entry(at).unwrap_or(Position::EARLIEST)
            } else {
                state.slowest_mark_delete()
            };
            let Some(through_ledger) = state.ledgers.last_trimmable_ledger(slowest) else {
                return;
            };
            append(
                shard,
                LogRecord::Trimmed {
                    topic,
                    through_ledger,
                },
            );
            state.trim(through_ledger);
        }
        ShardOp::Move(_, at) => {
            let Some(at) = entry(at) else { return };
            let Some(data) = entries.get(&(topic, at)) else {
                return;
            };
            let to = append(shard, LogRecord::Moved { topic, at, data });
            state
                .ledgers
                .relocate(at, data.len() as u32, to.seq, to.offset)
                .unwrap();
        }
        ShardOp::Terminate(_) => {
            let at = state.ledgers.last().unwrap_or(Position::EARLIEST);
            append(shard, LogRecord::Terminated { topic, at });
            state.terminated = Some(at);
        }
        ShardOp::Attribute(_, example, is_kept) => {
            let examples = crate::attributes::tests::examples();
            let (_, key, value) = example.get(&examples);
            let value = if *is_kept { &value[..] } else { &[] };
            let record = LogRecord::TopicProperty { topic, key, value };
            state.apply(&record, 0, 0).unwrap();
            append(shard, record);
        }
        _ => {}
    }
}

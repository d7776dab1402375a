use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::super::testing::{Run, ShardOp, run, shard_ops};
use super::super::{LogEntryReadResult, Position, SequentialReadHint, TopicState};
use super::*;
use crate::block::{BlockBuilder, BufferPool, PAGE};
use crate::memory::{MemoryWal, MemoryWalOptions, TornWrite};
use crate::wal::{Wal, WalEvent};

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    /// Replaying the log, from its beginning or from any checkpoint, gives the state the broker had.
    #[test]
    fn replay_is_the_live_state(ops in shard_ops(250)) {
        let run = run(&ops);
        let last = run.blocks.keys().next_back().copied().unwrap_or(0);
        let blocks = |from: u64, to: u64| {
            let within = move |seq: &&u64| (from..=to).contains(*seq);
            run.blocks.keys().filter(within).map(|seq| Ok(run.blocks[seq].clone()))
        };
        prop_assert_eq!(recover(None, blocks(1, last)), Ok((run.state.clone(), last)));
        for (seq, bytes) in &run.checkpoints {
            let (covered, then) = checkpoint::decode(bytes).unwrap();
            prop_assert_eq!(covered, *seq);
            prop_assert_eq!(&recover(None, blocks(1, *seq)), &Ok((then, *seq)));
            prop_assert_eq!(&recover(Some(bytes), blocks(seq + 1, last)), &Ok((run.state.clone(), last)));
            prop_assert_eq!(&recover(Some(bytes), blocks(1, last)), &Ok((run.state.clone(), last)));
            if *seq + 2 <= last {
                let gap = Err(ShardRecoveryError::Gap { expected: seq + 1, found: seq + 2 });
                prop_assert_eq!(&recover(Some(bytes), blocks(seq + 2, last)), &gap);
            }
        }
    }

    /// Blocks that are parsed back from their written bytes replay to the same state.
    #[test]
    fn replay_from_the_disk(ops in shard_ops(60)) {
        let run = run(&ops);
        let parsed = run.blocks.values().map(|block| Ok(Block::parse(block.bytes().clone()).unwrap().block));
        let (state, _) = recover(None, parsed).unwrap();
        prop_assert_eq!(state, run.state);
    }

    /// Records that are intact but wrong stop recovery or change the state; they never panic.
    #[test]
    fn wrong_records(ops in shard_ops(60), hits in vec((any::<Index>(), any::<Index>(), any::<u8>()), 1..6)) {
        let run = run(&ops);
        let mut bodies: Vec<Vec<u8>> = Vec::new();
        for block in run.blocks.values() {
            bodies.extend(block.records().map(|(_, body)| block.bytes()[body].to_vec()));
        }
        if bodies.is_empty() {
            return Ok(());
        }
        for (record, at, byte) in hits {
            let n = bodies.len();
            let body = &mut bodies[record.index(n)];
            // Corrupt a byte in the record's header, where the damage has the most effect.
            let n = body.len().min(40);
            body[at.index(n)] = byte;
        }
        let mut builder = BlockBuilder::new(&BufferPool::new(1, 0), 1 << 20);
        for body in &bodies {
            builder.append(&[body]).unwrap();
        }
        let result = recover(None, [Ok(builder.seal(1, 0, 1, 0))]);
        if let Ok((state, seq)) = result {
            let bytes = checkpoint::encode(seq, state.next_topic, &state.tables, state.topics.values());
            prop_assert_eq!(checkpoint::decode(&bytes), Ok((seq, state)));
        }
    }
}

#[test]
fn failures_are_named() {
    assert_eq!(recover(None, []), Ok((ShardState::default(), 0)));
    let bytes = checkpoint::encode(4, 0, &Default::default(), []);
    assert_eq!(recover(Some(&bytes), []), Ok((ShardState::default(), 4)));
    assert!(matches!(
        recover(Some(&bytes[1..]), []),
        Err(ShardRecoveryError::Checkpoint(_))
    ));
    assert_eq!(
        recover(None, [Err(WalError::Closed)]),
        Err(ShardRecoveryError::Log(WalError::Closed))
    );
    let block = |seq, bodies: &[&[u8]]| {
        let mut builder = BlockBuilder::new(&BufferPool::new(1, 0), 4096);
        for body in bodies {
            builder.append(&[body]).unwrap();
        }
        builder.seal(1, 0, seq, 0)
    };
    assert_eq!(
        recover(None, [Ok(block(2, &[]))]),
        Err(ShardRecoveryError::Gap {
            expected: 1,
            found: 2
        })
    );
    // Blocks that the checkpoint covers may be missing.
    let blocks = [1, 3, 5].map(|seq| Ok(block(seq, &[])));
    assert_eq!(recover(Some(&bytes), blocks).unwrap().1, 5);
    let deleted = LogRecord::TopicDeleted { topic: 2 }.to_vec();
    let error = recover(None, [Ok(block(1, &[&deleted]))]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "block 1 of the log, byte 64: topic number 2 is out of order (the next new topic is 0). \
         With the broker stopped, `vela check --data-dir DIR` lists what is damaged, and `vela repair` gives up only \
         that. Or restore the whole data directory from one backup",
    );
    let error = recover(None, [Ok(block(1, &[&[99]]))]).unwrap_err();
    assert!(error.to_string().contains("kind 99"), "{error}");
    let topic = TopicState::new(0, "t", 0);
    let bytes = checkpoint::encode(1, 1, &Default::default(), [&topic]);
    let entry = LogRecord::Entry {
        topic: 0,
        ledger: 5,
        entry: 0,
        data: b"",
    }
    .to_vec();
    let Err(ShardRecoveryError::Damage {
        seq: 2,
        offset: 64,
        damage,
    }) = recover(Some(&bytes), [Ok(block(2, &[&entry]))])
    else {
        panic!("an entry without a ledger was taken")
    };
    assert_eq!(
        damage,
        LogInconsistencyError::EntryOrder {
            entry: Position::new(5, 0),
            expected: None
        }
    );
}

/// One broker lifetime: a shard that writes its changes to an in-memory log that can crash.
struct Life {
    run: Run,
    wal: MemoryWal,
    events: Vec<WalEvent>,
}

impl Life {
    fn live(&mut self, ops: &[ShardOp]) {
        for (n, op) in ops.iter().enumerate() {
            match op {
                ShardOp::Committed => {
                    self.run.write();
                    self.submit();
                    self.complete();
                }
                other => self.run.step(n as u64, other),
            }
            self.submit();
        }
    }

    fn submit(&mut self) {
        while let Some(block) = self.run.blocks.get(&self.wal.next_seq()) {
            self.wal.submit(block.clone()).unwrap();
        }
    }

    fn complete(&mut self) {
        self.wal.complete_one();
        let committed = self.wal.committed();
        self.run.shard.commit(committed, committed);
        while let Some((seq, _)) = self.run.checkpoints.first()
            && *seq <= committed
        {
            let (seq, data) = self.run.checkpoints.remove(0);
            self.wal.put_checkpoint(0, seq, data.into()).unwrap();
            assert!(self.wal.complete_checkpoint());
            self.run.shard.checkpoint_done(seq);
        }
        self.wal.poll(&mut self.events);
        self.events.clear();
    }

    fn finish(&mut self) {
        self.run.shard.seal_open_block();
        while !self.run.shard.is_idle() {
            self.run.write();
            self.submit();
            self.complete();
        }
    }

    /// Reads every existing entry from the log through the shard.
    fn read_all(&mut self) {
        let Self { run, wal, events } = self;
        for topic in run.state.topics.values() {
            let (mut at, mut hint) = (Position::EARLIEST, SequentialReadHint::default());
            while let Some(next) = topic.ledgers.next(at) {
                match run
                    .shard
                    .read_entry(&topic.ledgers, topic.id, next, &mut hint)
                {
                    LogEntryReadResult::Entry(data) => {
                        assert_eq!(&data[..], &run.entries[&(topic.id, next)][..], "{next}");
                        at = next;
                    }
                    LogEntryReadResult::Miss => {
                        for seq in run.shard.take_reads() {
                            wal.read(0, seq).unwrap();
                        }
                        assert!(wal.complete_read());
                        wal.poll(events);
                        for event in events.drain(..) {
                            if let WalEvent::Read { seq, result, .. } = event {
                                run.shard.on_block_read(seq, result).unwrap();
                            }
                        }
                    }
                    other => panic!("{next}: {other:?}"),
                }
            }
        }
    }
}

fn kept() -> impl Strategy<Value = TornWrite> {
    prop_oneof![
        Just(TornWrite::Nothing),
        Just(TornWrite::All),
        (0usize..3).prop_map(|pages| TornWrite::Prefix(pages * PAGE))
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]
    /// Runs several broker lifetimes that each end in a crash. Each recovers all committed data,
    /// from whichever checkpoint exists.
    #[test]
    fn crashes(lives in vec((shard_ops(120), vec(kept(), 2)), 1..4), last in shard_ops(60)) {
        let wal = MemoryWal::new(3, 1, MemoryWalOptions::default(), None);
        let mut life = Life { run: Run::new(ShardState::default(), 1, 1), wal, events: Vec::new() };
        for (epoch, (ops, kept)) in (2..).zip(&lives) {
            life.live(ops);
            let committed = life.wal.committed();
            let mut kept = kept.iter();
            let disk = life.wal.crash(|_| *kept.next().unwrap());
            let (_, mut again) = disk.clone().reopen(epoch, None).unwrap();
            let replayed = recover(None, again.blocks(1)).unwrap();
            let (wal, mut recovery) = disk.reopen(epoch, None).unwrap();
            let (state, last_seq) = recover_shard(&mut recovery).unwrap();
            prop_assert_eq!((&state, last_seq), (&replayed.0, replayed.1));
            prop_assert!(last_seq >= committed);
            // Every entry that was in a committed block, and that its topic still retains, must be
            // recovered.
            let live = &life.run.state;
            for topic in live.topics.values() {
                for at in life.run.entries.keys().filter(|key| key.0 == topic.id).map(|key| key.1) {
                    if topic.ledgers.locate(at).is_some_and(|place| place.seq <= committed) {
                        prop_assert!(state.topics[&topic.id].ledgers.contains(at));
                    }
                }
            }
            let mut run = Run::new(state, epoch, wal.next_seq());
            run.entries = std::mem::take(&mut life.run.entries);
            // Ignore topics that were deleted before the crash but whose deletion record was lost.
            run.state.topics.retain(|id, _| live.topics.contains_key(id));
            life = Life { run, wal, events: Vec::new() };
            life.read_all();
            // Write those deletions again, so that the log matches the state.
            for topic in replayed.0.topics.keys().filter(|id| !life.run.state.topics.contains_key(id)) {
                life.run.shard.append(&LogRecord::TopicDeleted { topic: *topic }).unwrap();
            }
        }
        life.live(&last);
        life.finish();
        life.read_all();
        let (_, mut recovery) = life.wal.crash(|_| TornWrite::Nothing).reopen(99, None).unwrap();
        prop_assert_eq!(recover_shard(&mut recovery).unwrap().0, life.run.state);
    }
}

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::recover::recover_packing;
use crate::sorted::run_to_completion;
use crate::sorted::tests::Files;
use crate::summary::IdleTopicSummary;
use crate::testing::{run, shard_ops};
use crate::{Format, LogRecord, ShardState, TopicState, checkpoint};

fn name(id: TopicId) -> String {
    format!("persistent://t/n/{}", id.reverse_bits())
}

proptest! {
    #[test]
    fn a_packed_state_comes_back_as_it_was(ops in shard_ops(80), since: u32) {
        for state in run(&ops).state.topics.into_values() {
            let topic = IdleTopic::pack(&state, since).unwrap();
            prop_assert_eq!((topic.id(), topic.name(), topic.since()), (state.id, &*state.name, since));
            prop_assert_eq!((topic.summary(), topic.facts().first), (IdleTopicSummary::of(&state), state.ledgers.first()));
            prop_assert_eq!(&decode_state(&topic.encoded_state().unwrap()).unwrap(), &state);
            prop_assert_eq!(topic.state(), Some(state));
        }
    }

    #[test]
    fn a_packed_topic_knows_its_bytes_in_a_checkpoint(ops in shard_ops(80)) {
        let shard = run(&ops).state;
        let len = |topic: Option<&TopicState>| checkpoint::encode_as(Format::of_cluster(11), u64::MAX, shard.next_topic, &shard.tables, topic).len();
        for state in shard.topics.values() {
            // A packed state without redelivery counts omits the empty count lists, which take 4
            // bytes per cursor.
            let lists = usize::from(state.packed_version() < checkpoint::VERSION_8) * 4 * state.cursors.len();
            prop_assert_eq!(IdleTopic::of(state, 0).checkpoint_bytes() + lists, len(Some(state)) - len(None));
        }
    }

    #[test]
    fn a_start_that_packs_finds_the_same_state(ops in shard_ops(80), keep in 0..2usize, is_newest: bool) {
        let run = run(&ops);
        let checkpoint = run.checkpoints.first().map(|(_, bytes)| {
            let (seq, it) = checkpoint::decode(bytes).unwrap();
            let format = if is_newest { Format::NEWEST } else { Format::OLDEST_KEPT };
            checkpoint::encode_as(format, seq, it.next_topic, &it.tables, it.topics.values())
        });
        let blocks = run.blocks.values().cloned().map(Ok);
        let (mut state, _) = recover_packing(checkpoint.as_deref(), blocks, RecoveryMemoryLimits { keep: keep * 6000, most: 6000 }).unwrap();
        prop_assert!(state.topics.len() <= 2);
        run_to_completion(state.read_directories(&Files::default())).unwrap();
        prop_assert!(state.topics.len() <= keep);
        let facts = |it: &ShardState| (it.topic_count(), it.last_ledger(), BTreeSet::from_iter(it.unsorted_blocks()));
        prop_assert_eq!(facts(&state), facts(&run.state));
        run_to_completion(state.load_all(&Files::default())).unwrap();
        prop_assert_eq!(state, run.state);
    }

    #[test]
    fn records_are_found_by_id_and_name_and_snapshots_stay(ops in vec((4050..4150u32, any::<bool>()), 0..100), from in 4050..4150u32) {
        let (mut idle, mut model, mut snapshots) = (IdleTopics::default(), BTreeMap::new(), Vec::new());
        for (since, (id, adds)) in (0..).zip(ops) {
            if adds {
                idle.insert(IdleTopic::of(&TopicState::new(id, &name(id), 0), since));
                model.insert(id, since);
            } else {
                prop_assert_eq!(idle.remove(id).map(|it| it.since()), model.remove(&id));
            }
            prop_assert_eq!(idle.named(&name(id)).map(IdleTopic::since), model.get(&id).copied());
            snapshots.push((idle.snapshot(), model.clone()));
        }
        let names = BTreeSet::from_iter(model.keys().map(|id| name(*id)));
        prop_assert!(idle.names_from(&name(from)).map(IdleTopic::name).eq(names.range(name(from)..)));
        prop_assert_eq!((idle.len(), idle.packed()), (model.len(), model.len()));
        for (snapshot, mut model) in snapshots {
            prop_assert!(snapshot.from(from).map(|it| (it.id(), it.since())).eq(model.split_off(&from)));
        }
    }
}

#[test]
fn a_start_passes_over_topics_that_cannot_be_packed() {
    let mut state = recover_packing(None, [], RecoveryMemoryLimits::ALL)
        .unwrap()
        .0;
    for (topic, name) in (0..).zip(["compacted/1/t", &name(1), &name(2)]) {
        state
            .apply(
                LogRecord::TopicCreated {
                    topic,
                    name,
                    created_ms: 0,
                },
                1,
                0,
            )
            .unwrap();
        let value = &vec![b'='; if topic == 1 { 1 << 20 } else { 1000 }];
        state
            .apply(
                LogRecord::TopicProperty {
                    topic,
                    key: "property/k",
                    value,
                },
                1,
                0,
            )
            .unwrap();
    }
    run_to_completion(state.read_directories(&Files::default())).unwrap();
    assert!(state.topics.keys().eq(&[0, 1]));
    assert_eq!(
        state
            .idle
            .get(2)
            .unwrap()
            .state()
            .unwrap()
            .attributes
            .topic()
            .properties["k"],
        "=".repeat(999)
    );
}

#[test]
fn a_replay_packs_topics_that_grow_after_all_were_created() {
    let packing = RecoveryMemoryLimits {
        keep: 400_000,
        most: 500_000,
    };
    let mut state = recover_packing(None, [], packing).unwrap().0;
    (0..100).for_each(|id| state.add(TopicState::new(id, &name(id), 0)));
    state.next_topic = 100;
    for (cursor, topic) in (0..30).flat_map(|it| (0..100).map(move |id| (it, id))) {
        let record = LogRecord::CursorCreated {
            topic,
            cursor,
            name: &cursor.to_string(),
            mark_delete: Position::EARLIEST,
            properties: Vec::new().into(),
        };
        state.apply(record, 1, 0).unwrap();
        assert!(
            state
                .topics
                .values()
                .map(weight::unpacked_bytes)
                .sum::<usize>()
                <= packing.most
        );
    }
    run_to_completion(state.read_directories(&Files::default())).unwrap();
    assert_eq!(
        (state.topics.len(), state.idle.subscriptions()),
        (8, 92 * 30)
    );
}

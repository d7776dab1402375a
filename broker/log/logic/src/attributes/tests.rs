use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::sorted::SortedTableList;
use crate::{LogInconsistencyError, Position, checkpoint};

const AT: Position = Position::new(7, 3);

/// Returns the format before attributes had types.
fn keyed_format() -> Format {
    Format::of_cluster(11)
}

fn numbers(numbers: &[i64]) -> Vec<u8> {
    numbers.iter().flat_map(|it| it.to_le_bytes()).collect()
}

fn document() -> Option<Document> {
    Document::of(&[1]).ok()
}

/// One row for each attribute of format 11: its change, and what version 0.4.0 stores for it.
#[rustfmt::skip]
pub(crate) fn examples() -> Vec<(Attribute, &'static str, Vec<u8>)> {
    use {ProducerAttribute as P, SubscriptionAttribute as S, TopicAttribute as T};
    let view = StoredView { ledger: 9, horizon: AT, last: AT, last_index: -1 };
    let mark = ChunkMark { message: (1, 2), chunk: 4, at: AT };
    let bookmark = Bookmark { from: (5, AT), read: Position::new(8, 0), open: vec![AT] };
    let (at, json) = (numbers(&[7, 3]), b"[1]".to_vec());
    vec![
        (T::IsAutomatic(true).into(), "auto", b"1".into()),
        (T::HasReaders(true).into(), "readers", b"1".into()),
        (T::IsRepaired(true).into(), "repaired", b"1".into()),
        (T::HasOrderedIds(true).into(), "ordered-ids", vec![1]),
        (T::Epoch(Some(12)).into(), "pulsar.topic.epoch", b"12".into()),
        (T::View(Some(view)).into(), "compaction", [numbers(&[9, 7, 3, 7, 3]), vec![255; 4]].concat()),
        (T::GivenUp(Some(vec![(AT, Position::new(7, 5))])).into(), "given-up", numbers(&[7, 3, 5])),
        (T::Property(("a/b".into(), Some(String::new()))).into(), "property/a/b", b"=".into()),
        (T::Discarded(Some(AT)).into(), "unconsumed", at.clone()),
        (T::Unsettled(Some(AT)).into(), "replicated/unsettled", at.clone()),
        (T::Replicated(document()).into(), "replicated/topic", json.clone()),
        (T::Snapshot((Position::EARLIEST, document())).into(), "replicated/snapshot/-1:-1", json.clone()),
        (T::Tombstone(("a/b".into(), document())).into(), "replicated/deleted/a/b", json.clone()),
        (T::Interrupted((6, document())).into(), "replicated/interrupted/6", json.clone()),
        (T::Origins((AT, document())).into(), "replicated/origins/7:3", json.clone()),
        ((0, P::LastChunk(Some(mark))).into(), "chunk/0", br#"{"at":{"entry":3,"ledger":7},"chunk":4,"message":[1,2]}"#.into()),
        ((0, P::HasEnded(true)).into(), "ended/0", b"1".into()),
        ((0, P::Inherited(Some(-1))).into(), "inherited/0", numbers(&[-1])),
        ((0, P::Rank(Some(0))).into(), "left/0", numbers(&[0])),
        ((0, P::Runs(Some(vec![SourceRun { stamp: 1, first: AT, last: 4 }]))).into(), "runs/0", numbers(&[1, 7, 3, 4])),
        ((0, P::IsRefilled(true)).into(), "refilled/0", vec![1]),
        ((0, P::Floor(Some(2))).into(), "overtaken/0", numbers(&[2])),
        ((0, P::LastDelayed(Some(3))).into(), "last-delayed/0", numbers(&[3])),
        ((0, P::Skipped(Some(SkippedIds { highest: 9, gaps: vec![(2, 4)] }))).into(), "seen/0", numbers(&[9, 2, 4])),
        ((0, S::Properties(Some(vec![("k".into(), "v".into())]))).into(), "subscription/s/1", br#"[["k","v"]]"#.into()),
        ((0, S::ViewPosition(Some(AT))).into(), "view/0", at.clone()),
        ((0, S::Bookmark(Some(bookmark))).into(), "bookmark/0", numbers(&[5, 7, 3, 8, 0, 7, 3])),
        ((0, S::DeferredAck((AT, Some(vec![0])))).into(), "ack/0/7:3", numbers(&[0])),
        ((0, S::Unconsumed(Some(AT))).into(), "unconsumed/0", at),
        ((0, S::Replicated(document())).into(), "replicated/cursor/0", json.clone()),
        ((0, S::Target(document())).into(), "target/0", json),
    ]
}

/// Returns a topic with producer 0 and cursor 0.
fn topic() -> TopicState {
    let mut topic = TopicState::new(0, "t", 0);
    topic
        .create_cursor(0, "s/1", Position::EARLIEST, &[])
        .unwrap();
    topic.sequences.open(0, 0, "p", -1).unwrap();
    topic
}

fn with_all() -> TopicState {
    let mut topic = topic();
    examples().into_iter().for_each(|it| topic.set(it.0));
    topic
}

fn put(state: &mut TopicState, key: &str, value: &[u8]) -> Result<(), LogInconsistencyError> {
    let topic = state.id;
    state.apply(&LogRecord::TopicProperty { topic, key, value }, 1, 0)
}

#[test]
fn what_the_last_release_stored_is_read_and_written_again() {
    for (attribute, key, value) in examples() {
        let mut state = topic();
        put(&mut state, key, &value).unwrap();
        assert_eq!(
            state.attributes.contents(),
            std::slice::from_ref(&attribute)
        );
        let written = keyed::encode(&attribute, &state).unwrap();
        // The value of a flag and the order of JSON fields have no meaning.
        let json = |it| serde_json::from_slice::<serde_json::Value>(it).ok();
        let is_alike = json(&value).is_some() && json(&written.1) == json(&value);
        assert_eq!(written.0, key);
        assert!(written.1 == value || value == [1] || is_alike, "{key}");
        put(&mut state, key, &[]).unwrap();
        assert_eq!(state, topic(), "{key}");
    }
}

#[test]
fn records_and_checkpoints_of_both_formats_rebuild_the_same_state() {
    let all = with_all();
    for format in [keyed_format(), Format::NEWEST] {
        let mut replayed = topic();
        for attribute in all.attributes.contents() {
            let record = attribute.to_record(&replayed, format).unwrap();
            let bytes = record.as_record().to_vec();
            let record = LogRecord::decode(&bytes).unwrap();
            assert_eq!(record.feature().is_some(), format == Format::NEWEST);
            replayed.apply(&record, 1, 0).unwrap();
        }
        assert_eq!(replayed, all);
        let bytes = checkpoint::encode_as(format, 1, 1, &SortedTableList::default(), [&all]);
        assert_eq!(checkpoint::decode(&bytes).unwrap().1.topics[&0], all);
    }
}

#[test]
fn attributes_are_deleted_with_their_owner_and_do_not_return() {
    let mut state = with_all();
    let removals = [removals_of_producer, removals_of_subscription]
        .map(|of| [keyed_format(), Format::NEWEST].map(|format| of(&state, 0, format).len()));
    assert_eq!(removals, [[9, 0], [7, 0]]);
    state.delete_cursor(0);
    state.close_producer(0);
    for (_, key, value) in examples() {
        put(&mut state, key, &value).unwrap();
    }
    state
        .create_cursor(1, "s/1", Position::EARLIEST, &[])
        .unwrap();
    let left = state.attributes.contents();
    assert!(left.len() == 15 && left.iter().all(|it| matches!(it, Attribute::Topic(_))));
}

#[test]
fn a_subscription_can_get_attributes_just_before_its_cursor() {
    let mut state = topic();
    put(&mut state, "unconsumed/1", &numbers(&[7, 3])).unwrap();
    state
        .create_cursor(1, "late", Position::EARLIEST, &[])
        .unwrap();
    assert_eq!(state.attributes.subscription(1).unconsumed, Some(AT));
}

#[test]
fn an_unreadable_value_is_an_error_and_changes_nothing() {
    let mut state = with_all();
    for (key, value) in [
        ("view/0", &numbers(&[7])[..]),
        ("view/0", &numbers(&[7, 3, 1])),
        ("runs/0", &numbers(&[1, 7, 3, 4, 1])),
        ("chunk/0", b"{}"),
        ("target/0", b"{"),
        ("property/a", b"b"),
        ("pulsar.topic.epoch", b"one"),
        ("view/first", &numbers(&[7, 3])),
        ("unknown", b"1"),
    ] {
        assert!(put(&mut state, key, value).is_err(), "{key}");
    }
    assert_eq!(put(&mut state, "", &[]), Ok(()));
    assert_eq!(state, with_all());
}

proptest! {
    #[test]
    fn damaged_bytes_are_refused_or_mean_what_they_say(
        example in 0..examples().len(),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
    ) {
        let mut bytes = Vec::new();
        examples()[example].0.encode(&mut bytes);
        prop_assert!(Attribute::decode(&bytes[..bytes.len() - 1]).is_err());
        for (at, byte) in changes {
            *at.get_mut(&mut bytes) = byte;
        }
        if let Ok(attribute) = Attribute::decode(&bytes) {
            let mut again = Vec::new();
            attribute.encode(&mut again);
            prop_assert_eq!(again, bytes);
        }
    }
}

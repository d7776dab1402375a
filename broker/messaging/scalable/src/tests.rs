#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use vela_config::Settings;

use super::scaling::{LargestConsumerGroupSizes, MessageAndByteTraffic, Policy, TopicAutoScaler};
use super::shares::deal;
use super::*;

fn after(topic: &ScalableTopic, changes: &[LayoutChange]) -> ScalableTopic {
    let next = |topic: ScalableTopic, change: &LayoutChange| topic.changed(*change, 0).unwrap();
    changes.iter().fold(topic.clone(), next)
}

fn ids(segments: &[&TopicSegment]) -> Vec<u64> {
    segments.iter().map(|it| it.id).collect()
}

/// Generates a layout by applying random changes to randomly chosen active segments.
fn history() -> impl Strategy<Value = ScalableTopic> {
    let steps = prop::collection::vec((0..3_u8, any::<usize>()), 0..30);
    (any::<bool>(), 1..5_u32, steps).prop_map(|(is_migrated, count, steps)| {
        let first = match is_migrated {
            true => ScalableTopic::migrated(Some(count), 4, 0),
            false => ScalableTopic::new(count, 4, 0),
        };
        steps.into_iter().fold(first, |topic, (kind, rank)| {
            let active = ids(&topic.active());
            let (id, next) = (
                active[rank % active.len()],
                active[(rank % active.len() + 1) % active.len()],
            );
            let change = [
                LayoutChange::Split(id),
                LayoutChange::Merge(next, id),
                LayoutChange::Rebucket(id, 3),
            ][usize::from(kind)];
            topic.changed(change, 0).unwrap_or(topic)
        })
    })
}

fn overlap(a: &TopicSegment, b: &TopicSegment) -> bool {
    a.hashes.0 <= b.hashes.1 && b.hashes.0 <= a.hashes.1
}

proptest! {
    #[test]
    fn every_layout_has_each_hash_once_and_is_read_as_it_was_written(topic in history()) {
        prop_assert_eq!(&ScalableTopic::read(topic.write().as_bytes()).unwrap(), &topic);
        let name = TopicName::parse("t").unwrap();
        for segment in topic.segments() {
            let parsed = TopicName::parse(topic.topic_of(&name, segment).as_str()).unwrap();
            prop_assert_eq!(&parsed, &topic.topic_of(&name, segment));
            prop_assert_eq!(topic.segment_of(&parsed), Some(segment));
        }
        prop_assert!(prost::Message::encoded_len(&topic.dag(&name)) <= topic.frame_bytes(&name));
    }

    /// Drains the assigned segments in arbitrary order, and deletes each segment as soon as that is
    /// allowed.
    #[test]
    fn a_group_reads_no_hash_while_an_older_segment_has_it_unread(mut topic in history(), picks in any::<[usize; 128]>()) {
        let mut drained = BTreeSet::new();
        for pick in picks {
            let readable = topic.readable(|id| drained.contains(&id));
            for segment in readable.iter().filter(|it| !it.legacy) {
                let mut older = topic.segments().iter().filter(|it| it.id < segment.id && overlap(it, segment));
                prop_assert!(older.all(|it| drained.contains(&it.id)), "{segment:?}");
            }
            let sealed = Vec::from_iter(readable.iter().filter(|it| !it.is_active()));
            if sealed.is_empty() {
                break;
            }
            drained.insert(sealed[pick % sealed.len()].id);
            // Another subscription may keep a segment.
            topic = topic.without(&topic.expendable(|it| drained.contains(&it.id) && (pick as u64 ^ it.id) & 1 == 0));
        }
        prop_assert_eq!(topic.readable(|id| drained.contains(&id)).len(), topic.active().len());
    }

    #[test]
    fn members_share_a_segment_only_up_to_its_buckets_and_none_waits_for_a_free_one(topic in history(), members in 1..20_usize) {
        let shares = deal(topic.active(), members, true);
        let buckets: u32 = topic.active().iter().map(|it| it.buckets).sum();
        prop_assert_eq!(shares.iter().filter(|it| !it.is_empty()).count(), members.min(buckets as usize));
        for segment in topic.active() {
            let parts = Vec::from_iter(shares.iter().flatten().filter(|it| it.id == segment.id));
            prop_assert!((1..=segment.buckets as usize).contains(&parts.len()));
            prop_assert!(parts.iter().all(|it| it.is_shared == (parts.len() > 1)));
        }
        let whole = deal(topic.active(), members, false).concat();
        prop_assert!(whole.len() == topic.active().len() && whole.iter().all(|it| !it.is_shared));
    }
}

/// Ranges and buckets as Apache Pulsar 5.0.1 makes them.
#[test]
fn a_split_halves_hashes_and_buckets_and_a_merge_adds_them() {
    let shape = |topic: &ScalableTopic| {
        Vec::from_iter(
            topic
                .active()
                .iter()
                .map(|it| (it.id, it.hashes, it.buckets)),
        )
    };
    let one = ScalableTopic::new(1, 4, 0);
    assert!(
        one.segments()[0]
            .bucket_splits()
            .eq([16_384, 32_768, 49_152])
    );
    let split = after(&one, &[LayoutChange::Split(0)]);
    assert_eq!(
        shape(&split),
        [(1, (0, 0x7fff), 2), (2, (0x8000, 0xffff), 2)]
    );
    assert_eq!(
        shape(&after(&split, &[LayoutChange::Merge(2, 1)])),
        [(3, (0, 0xffff), 4)]
    );
    assert_eq!(
        shape(&ScalableTopic::new(3, 4, 0))[2],
        (2, (43_690, 0xffff), 1)
    );
}

#[test]
fn a_change_that_does_not_fit_the_layout_is_refused() {
    let topic = after(&ScalableTopic::new(3, 4, 0), &[LayoutChange::Split(0)]);
    for (change, refusal) in [
        (
            LayoutChange::Split(9),
            SegmentLayoutChangeError::NoSegment(9),
        ),
        (LayoutChange::Split(0), SegmentLayoutChangeError::Sealed(0)),
        (
            LayoutChange::Merge(3, 1),
            SegmentLayoutChangeError::NotAdjacent(3, 1),
        ),
        (
            LayoutChange::Merge(2, 2),
            SegmentLayoutChangeError::NotAdjacent(2, 2),
        ),
        (
            LayoutChange::Rebucket(1, 0),
            SegmentLayoutChangeError::Buckets(0),
        ),
        (
            LayoutChange::Rebucket(1, 1025),
            SegmentLayoutChangeError::Buckets(1025),
        ),
    ] {
        assert_eq!(topic.changed(change, 0), Err(refusal));
    }
    let full = ScalableTopic::new(MAX_ACTIVE as u32, 4, 0);
    assert_eq!(
        full.changed(LayoutChange::Split(0), 0),
        Err(SegmentLayoutChangeError::TooManyActive)
    );
    let lowest = [0].into_iter().chain((1..30).step_by(2));
    let narrow = after(
        &ScalableTopic::new(1, 4, 0),
        &Vec::from_iter(lowest.map(LayoutChange::Split)),
    );
    assert_eq!(
        narrow.changed(LayoutChange::Split(31), 0),
        Err(SegmentLayoutChangeError::SingleHash(31))
    );
    let chain = Vec::from_iter((0..1023).map(|id| LayoutChange::Rebucket(id, 1)));
    let long = after(&ScalableTopic::new(1, 4, 0), &chain);
    assert_eq!(
        long.changed(LayoutChange::Rebucket(1023, 1), 0),
        Err(SegmentLayoutChangeError::TooMany)
    );
}

#[test]
fn a_record_that_leaves_hashes_out_or_has_them_twice_is_unreadable() {
    let text = ScalableTopic::new(2, 4, 0).write();
    for (from, to) in [
        ("32768", "32769"),
        ("32768", "32767"),
        ("65535", "1"),
        ("\"buckets\":2", "\"buckets\":0"),
        ("\"id\":1", "\"id\":0"),
    ] {
        assert!(text.contains(from));
        assert!(
            ScalableTopic::read(text.replace(from, to).as_bytes()).is_err(),
            "{to}"
        );
    }
}

#[test]
fn a_segment_outlives_its_parents() {
    let topic = after(
        &ScalableTopic::new(2, 4, 0),
        &[
            LayoutChange::Split(0),
            LayoutChange::Split(2),
            LayoutChange::Split(1),
        ],
    );
    assert_eq!(topic.expendable(|it| it.id != 0), [1]);
    assert_eq!(topic.expendable(|_| true), [0, 1, 2]);
}

/// A topic under the default policy, which is checked once a minute.
struct Scaled {
    topic: ScalableTopic,
    scaler: TopicAutoScaler,
    counts: BTreeMap<u64, MessageAndByteTraffic<u64>>,
    groups: LargestConsumerGroupSizes,
    now_ms: u64,
}

impl Scaled {
    fn new() -> Self {
        let (scaler, counts, groups) = Default::default();
        let topic = ScalableTopic::new(1, 4, 0);
        Self {
            topic,
            scaler,
            counts,
            groups,
            now_ms: 1 << 40,
        }
    }

    /// Publishes `rate` messages a second with evenly spread keys. Returns the changes that were made.
    fn run(&mut self, minutes: u32, rate: u64) -> Vec<LayoutChange> {
        let (policy, mut changes) = (Policy::of(&Settings::default()), Vec::new());
        for _ in 0..minutes {
            self.now_ms += 60_000;
            let counts = self.topic.active().into_iter().map(|it| {
                let counts = self.counts.entry(it.id).or_default();
                counts[0] += 60 * rate * u64::from(it.width()) / u64::from(HASHES);
                (it.id, *counts)
            });
            self.scaler.sample(&policy, counts, self.now_ms);
            if let Some(change) =
                self.scaler
                    .propose(&self.topic, &policy, self.groups, self.now_ms)
            {
                let next = self.topic.changed(change, self.now_ms).unwrap();
                self.scaler
                    .begin(self.topic.next_id()..next.next_id(), self.now_ms);
                self.topic = next;
                changes.push(change);
            }
        }
        changes
    }
}

#[test]
fn a_topic_splits_under_load_rests_between_the_thresholds_and_merges_when_it_is_cold() {
    let mut scaled = Scaled::new();
    assert_eq!(scaled.run(10, 10_000), []);
    assert_eq!(
        scaled.run(10, 30_000),
        [
            LayoutChange::Split(0),
            LayoutChange::Split(2),
            LayoutChange::Split(1)
        ]
    );
    assert_eq!(scaled.run(30, 4_000), []);
    assert_eq!(scaled.run(4, 100), []);
    assert_eq!(scaled.run(1, 100), [LayoutChange::Merge(5, 6)]);
    assert_eq!(scaled.run(4, 100), []);
    assert_eq!(
        scaled.run(30, 100),
        [LayoutChange::Merge(3, 4), LayoutChange::Merge(7, 8)]
    );
    scaled.run(200, 100_000_000);
    assert_eq!(scaled.topic.active().len(), 64);
}

#[test]
fn a_counter_that_begins_again_is_no_load() {
    let mut scaled = Scaled::new();
    scaled.run(10, 5_000);
    scaled.counts.clear();
    assert_eq!(scaled.run(3, 5_000), []);
}

#[test]
fn more_consumers_get_buckets_on_a_quiet_topic_and_segments_on_a_busy_one() {
    let mut scaled = Scaled::new();
    scaled.groups.stream = 4;
    assert_eq!(scaled.run(10, 10), []);
    scaled.groups.stream = 5;
    assert_eq!(scaled.run(10, 10), [LayoutChange::Rebucket(0, 8)]);
    // Each child segment is below the merge threshold, but the merged segment would be split again.
    assert_eq!(scaled.run(60, 1_500), [LayoutChange::Split(1)]);
    scaled.groups = LargestConsumerGroupSizes {
        stream: 0,
        checkpoint: 2,
    };
    assert_eq!(scaled.run(60, 10), []);
}

#[test]
fn overrides_replace_single_values_and_must_agree_with_the_rest() {
    let with = |text: &str| {
        Policy::of(&Settings::default()).with(Some(&serde_json::from_str(text).unwrap()))
    };
    assert_eq!(
        with(r#"{"maxSegments":null,"unknown":1}"#),
        Policy::of(&Settings::default())
    );
    assert_eq!(with(r#"{"minSegments":64}"#).check(), Ok(()));
    for (text, named) in [
        (r#"{"minSegments":65}"#, "minSegments is 65"),
        (r#"{"maxSegments":257}"#, "maxSegments is 257"),
        (
            r#"{"splitMsgRateInThreshold":1000}"#,
            "mergeMsgRateInThreshold is 1000",
        ),
        (
            r#"{"mergeMsgRateOutThreshold":-1}"#,
            "mergeMsgRateOutThreshold is -1",
        ),
    ] {
        assert!(with(text).check().unwrap_err().contains(named), "{text}");
    }
}

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::*;

fn layout(partitions: Option<u32>) -> NonScalableTopicLayout {
    NonScalableTopicLayout::new(TopicName::parse("t").unwrap(), partitions)
}

#[test]
fn the_segments_of_a_layout_divide_all_hashes_and_name_ordinary_topics() {
    for partitions in [None, Some(1), Some(3), Some(4), Some(10_000)] {
        let layout = layout(partitions);
        let segments = layout.segments().segments;
        assert_eq!(segments.len(), partitions.unwrap_or(1) as usize);
        let mut next = 0;
        for (id, segment) in (0..).zip(&segments) {
            assert_eq!((segment.segment_id, segment.hash_start), (id, next));
            assert!(segment.hash_end >= segment.hash_start, "{segment:?}");
            next = segment.hash_end + 1;
        }
        assert_eq!(next, 65_536, "{partitions:?}");
    }
    let name = |partitions| {
        let segments = layout(partitions).segments().segments;
        segments.last().unwrap().legacy_topic_name.clone().unwrap()
    };
    assert_eq!(name(None), "persistent://public/default/t");
    assert_eq!(name(Some(2)), "persistent://public/default/t-partition-1");
}

#[test]
fn members_of_a_group_read_every_segment_once() {
    for partitions in [None, Some(1), Some(5), Some(16)] {
        for members in 1..8 {
            let mut read: Vec<u32> = (0..members)
                .flat_map(|index| {
                    let share = PartitionAssignment {
                        index,
                        members,
                        partitions,
                    };
                    share.segments()
                })
                .collect();
            read.sort_unstable();
            let all: Vec<u32> = (0..partitions.unwrap_or(1)).collect();
            assert_eq!(read, all, "{members} members, {partitions:?}");
        }
    }
    assert_eq!(
        GroupMemberAssignment::NOTHING
            .assignment(&layout(None).topic)
            .segments,
        []
    );
}

#[test]
fn a_scalable_name_has_an_ordinary_one_and_dead_letters_mean_either() {
    let parsed = |text| ordinary(text).map(|name| name.to_string());
    assert_eq!(parsed("t").unwrap(), "persistent://public/default/t");
    assert_eq!(parsed("topic://a/b/t").unwrap(), "persistent://a/b/t");
    let names = ["topic://a/b/t", "topic://a/b/t-DLQ", "a/b/t"];
    assert_eq!(names.map(means_scalable), [true, false, false]);
    for (text, error) in [
        ("topic://t-DLQ", ServerError::InvalidTopicName),
        ("other://a/b/t", ServerError::InvalidTopicName),
        ("a/b", ServerError::InvalidTopicName),
    ] {
        assert_eq!(parsed(text).unwrap_err().0, error, "{text}");
    }
}

#[test]
fn a_layout_that_no_frame_holds_is_refused() {
    assert!(layout(Some(10_000)).fits(5 << 20).is_ok());
    let long = TopicName::parse(&"x".repeat(4000)).unwrap();
    let (error, text) = NonScalableTopicLayout::new(long, Some(10_000))
        .fits(5 << 20)
        .unwrap_err();
    assert_eq!(error, ServerError::NotAllowedError);
    assert!(text.contains("maxMessageSize is 5242880"), "{text}");
}

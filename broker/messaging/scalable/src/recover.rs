//! Rebuilds a scalable topic's metadata from the logs of its segments, for repair after the
//! metadata was lost.

use std::collections::BTreeMap;
use std::ops::Range;

use vela_topic_name::TopicName;

use super::{HASHES, ScalableTopic, TopicSegment, TopicSegmentTimestamp};

/// Upper bound for valid segment ids. No broker generates ids this high, and they would overflow
/// the layout epoch that is derived from them.
const ID_END: u64 = 1 << 60;

/// A stored log found under a scalable topic's path: a segment, the original topic, or a partition
/// of the original topic.
#[derive(Clone, Debug)]
pub struct TopicSegmentRecoveryCandidate {
    /// The full topic name of the log.
    pub name: TopicName,
    /// Whether the log is terminated and rejects new messages.
    pub is_terminated: bool,
    /// Number of entries in the log. If two logs have the same segment id, the log with more
    /// entries is used.
    pub entries: u64,
}

impl TopicSegmentRecoveryCandidate {
    /// Returns the log's segment id and hash range.
    fn place(&self) -> (u64, (u16, u16)) {
        let index = u64::try_from(self.name.partition()).unwrap_or(0);
        (self.name.segment()).map_or((index, (0, u16::MAX)), |it| (it.id, it.hashes))
    }
}

/// The whole hash space as ordered, disjoint ranges, each with the segments that owned it last.
struct HashRangeToSegmentsMap(Vec<(Range<u32>, Vec<u64>)>);

impl HashRangeToSegmentsMap {
    /// Assigns a hash range to segment `id`, and returns the previous owners of that range.
    fn hand_over(&mut self, (first, last): (u16, u16), id: u64) -> Vec<u64> {
        let (start, end) = (u32::from(first), u32::from(last) + 1);
        let (mut pieces, mut parents) = (vec![(start..end, vec![id])], Vec::new());
        for (range, owners) in self.0.drain(..) {
            if range.start < end && start < range.end {
                parents.extend(&owners);
            }
            let rests = [
                range.start..range.end.min(start),
                range.start.max(end)..range.end,
            ];
            let rests = rests.into_iter().filter(|rest| !rest.is_empty());
            pieces.extend(rests.map(|rest| (rest, owners.clone())));
        }
        pieces.sort_unstable_by_key(|(range, _)| range.start);
        self.0 = pieces;
        parents.sort_unstable();
        parents.dedup();
        parents
    }

    /// Returns the maximal hash ranges that no active segment of `topic` covers.
    fn gaps(&self, topic: &ScalableTopic) -> Vec<(u16, u16)> {
        let is_active = |id: &u64| topic.segment(*id).is_some_and(TopicSegment::is_active);
        let mut gaps = Vec::<(u16, u16)>::new();
        for (range, _) in (self.0.iter()).filter(|(_, owners)| !owners.iter().any(is_active)) {
            let (first, last) = (range.start as u16, (range.end - 1) as u16);
            match gaps.last_mut() {
                Some(gap) if gap.1 + 1 == first => gap.1 = last,
                _ => gaps.push((first, last)),
            }
        }
        gaps
    }
}

/// Returns a consistent subset of the logs that can form one layout, keyed by segment id.
fn listable(
    logs: &[TopicSegmentRecoveryCandidate],
    partitioned: bool,
) -> BTreeMap<u64, &TopicSegmentRecoveryCandidate> {
    let mut logs = Vec::from_iter(logs);
    logs.sort_by_key(|it| (it.entries, it.place()));
    let (segments, legacy): (Vec<_>, Vec<_>) =
        logs.into_iter().partition(|it| it.name.segment().is_some());
    let is_valid = |&(id, (first, last)): &(u64, (u16, u16))| id < ID_END && first <= last;
    let segments = segments.into_iter().filter(|it| is_valid(&it.place()));
    let mut by_id = BTreeMap::from_iter(segments.map(|it| (it.place().0, it)));
    // Segments from before the migration are the parents of the others, so their ids must be lower.
    let lowest = by_id.keys().next().copied().unwrap_or(ID_END);
    let legacy = (legacy.into_iter())
        .filter(|it| (it.name.partition() >= 0) == partitioned && it.place().0 < lowest);
    by_id.extend(legacy.map(|it| (it.place().0, it)));
    by_id
}

impl ScalableTopic {
    /// Rebuilds a topic's metadata from the `logs` that share its path. Properties, policy and key
    /// buckets are taken from the `outdated` metadata, if any.
    ///
    /// A log that is terminated, or that has lost hashes to a later log, is sealed. Hash ranges
    /// without an active log get a new segment. A log may be left out because its id is taken;
    /// [`Self::segment_of`] shows whether it was included.
    pub fn recover(
        logs: &[TopicSegmentRecoveryCandidate],
        outdated: Option<&Self>,
        now_ms: u64,
    ) -> Self {
        let partitioned = logs.iter().any(|it| it.name.partition() >= 0);
        let logs = listable(logs, partitioned);
        let mut topic = outdated.cloned().unwrap_or_default();
        topic.partitioned = partitioned;
        topic.segments.clear();
        let next_id = logs.keys().next_back().map_or(0, |id| id + 1);
        topic.next_id = topic.next_id.min(ID_END).max(next_id);
        // Choose a layout epoch above any earlier one, because consumers ignore an assignment of a
        // lower epoch than they have seen. Each epoch has added or deleted a segment.
        topic.epoch = (2 * topic.next_id).max(topic.epoch.saturating_add(1));
        let now = TopicSegmentTimestamp {
            epoch: topic.epoch,
            ms: now_ms,
        };
        let legacy = logs.iter().filter(|(_, it)| it.name.segment().is_none());
        let mut owners =
            HashRangeToSegmentsMap(vec![(0..HASHES, legacy.map(|(id, _)| *id).collect())]);
        for log in logs.into_values() {
            let ((id, hashes), legacy) = (log.place(), log.name.segment().is_none());
            let parents = match legacy {
                true => Vec::new(),
                false => owners.hand_over(hashes, id),
            };
            for parent in (topic.segments.iter_mut()).filter(|it| parents.contains(&it.id)) {
                parent.sealed = Some(now);
            }
            // Keep the segment's known number of key buckets: with more buckets than its producers
            // had, the batches of one key could go to two consumers.
            let known = outdated.and_then(|it| it.segment_of(&log.name));
            topic.segments.push(TopicSegment {
                id,
                hashes,
                parents,
                buckets: known.map_or(1, |it| it.buckets),
                created: now,
                sealed: (legacy || log.is_terminated).then_some(now),
                legacy,
            });
        }
        for hashes in owners.gaps(&topic) {
            let parents = owners.hand_over(hashes, topic.next_id);
            topic.add(hashes, 1, &parents, now_ms);
        }
        topic
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::LayoutChange;
    use super::*;

    /// Builds a log of topic `t` from a suffix: `/FIRST-LAST-ID`, `-partition-N` or nothing,
    /// followed by `!` if terminated.
    fn log(text: &str) -> TopicSegmentRecoveryCandidate {
        let rest = text.trim_end_matches('!');
        let scheme = match rest.starts_with('/') {
            true => "segment",
            false => "persistent",
        };
        TopicSegmentRecoveryCandidate {
            name: TopicName::parse(&format!("{scheme}://a/b/t{rest}")).unwrap(),
            is_terminated: text.ends_with('!'),
            entries: 1,
        }
    }

    /// Checks that the topic survives a serialization round trip, and formats each segment in the
    /// notation of `log`, with its parents.
    fn shown(topic: &ScalableTopic) -> Vec<String> {
        assert_eq!(
            ScalableTopic::read(topic.write().as_bytes()).as_ref(),
            Ok(topic)
        );
        let show = |it: &TopicSegment| {
            let name = topic.topic_of(&log("").name, it);
            let sealed = if it.is_active() { "" } else { "!" };
            format!("{}{sealed} {:?}", &name.local()[1..], it.parents)
        };
        topic.segments().iter().map(show).collect()
    }

    fn recovered(logs: &[&str]) -> Vec<String> {
        let logs = Vec::from_iter(logs.iter().copied().map(log));
        shown(&ScalableTopic::recover(&logs, None, 7))
    }

    #[test]
    fn every_layout_of_a_history_is_recovered_with_an_epoch_that_is_not_lower() {
        let mut topic = ScalableTopic::migrated(Some(3), 4, 0);
        let changes = [
            LayoutChange::Split(3),
            LayoutChange::Merge(4, 7),
            LayoutChange::Rebucket(5, 9),
            LayoutChange::Merge(8, 9),
            LayoutChange::Split(10),
        ];
        for change in changes {
            topic = topic.changed(change, 1).unwrap();
            let found = |it: &TopicSegment| TopicSegmentRecoveryCandidate {
                name: topic.topic_of(&log("").name, it),
                is_terminated: !it.is_active(),
                entries: 0,
            };
            let logs = Vec::from_iter(topic.segments().iter().rev().map(found));
            let again = ScalableTopic::recover(&logs, None, 2);
            assert_eq!(shown(&again), shown(&topic));
            assert!(again.epoch() >= topic.epoch() && again.next_id() == topic.next_id());
        }
    }

    #[test]
    fn hashes_that_no_client_has_used_get_a_segment_for_each_run() {
        assert_eq!(
            recovered(&["/4000-7fff-1"]),
            ["/4000-7fff-1 []", "/0000-3fff-2 []", "/8000-ffff-3 []"]
        );
    }

    #[test]
    fn terminated_segments_without_children_get_a_successor() {
        assert_eq!(
            recovered(&["/0000-7fff-0!", "/8000-ffff-1!"]),
            [
                "/0000-7fff-0! []",
                "/8000-ffff-1! []",
                "/0000-ffff-2 [0, 1]"
            ]
        );
    }

    #[test]
    fn a_split_that_has_created_one_child_is_completed() {
        assert_eq!(
            recovered(&["/0000-ffff-0", "/8000-ffff-2"]),
            ["/0000-ffff-0! []", "/8000-ffff-2 [0]", "/0000-7fff-3 [0]"]
        );
    }

    #[test]
    fn the_ordinary_topic_and_the_remaining_partitions_are_legacy_segments() {
        assert_eq!(
            recovered(&["!", "/0000-ffff-1"]),
            ["! []", "/0000-ffff-1 [0]"]
        );
        assert_eq!(
            recovered(&["-partition-1!", "/0000-7fff-2"]),
            ["-partition-1! []", "/0000-7fff-2 [1]", "/8000-ffff-3 [1]"]
        );
    }

    #[test]
    fn logs_whose_ids_are_taken_or_invalid_are_left_out() {
        let invalid = ["/ffff-0000-1", "/0000-ffff-18446744073709551615"];
        let mut logs = Vec::from_iter(["!", "/0000-7fff-0"].into_iter().chain(invalid).map(log));
        logs.push(TopicSegmentRecoveryCandidate {
            entries: 2,
            ..log("/0000-ffff-0")
        });
        assert_eq!(
            shown(&ScalableTopic::recover(&logs, None, 7)),
            ["/0000-ffff-0 []"]
        );
    }

    #[test]
    fn an_outdated_record_gives_its_properties_and_buckets() {
        let mut outdated = ScalableTopic::new(2, 8, 0);
        outdated.properties.insert("team".into(), "shop".into());
        let logs = ["/0000-7fff-0", "/8000-ffff-1!", "/8000-ffff-2"].map(log);
        let topic = ScalableTopic::recover(&logs, Some(&outdated), 7);
        assert_eq!(topic.properties, outdated.properties);
        assert_eq!(
            Vec::from_iter(topic.segments().iter().map(|it| it.buckets)),
            [4, 4, 1]
        );
    }
}

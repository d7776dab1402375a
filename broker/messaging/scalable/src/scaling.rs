//! Auto-scaling: decides when a scalable topic's segments are split, merged or given more key
//! buckets.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use vela_config::Settings;

use super::{LayoutChange, MAX_ACTIVE, MAX_BUCKETS, ScalableTopic, TopicSegment};

macro_rules! policy {
    ($($field:ident: $type:ty = $setting:ident,)+) => {
        /// The effective auto-scaling policy. Its fields correspond to the `scalableTopic...`
        /// settings.
        #[derive(Clone, PartialEq, Debug, Serialize)]
        #[serde(rename_all = "camelCase")]
        pub struct Policy {
            $( $field: $type, )+
        }

        /// A namespace's or topic's overrides of the auto-scaling [`Policy`], using Pulsar's field
        /// names.
        #[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", default)]
        pub struct Overrides {
            $( #[serde(skip_serializing_if = "Option::is_none")] $field: Option<$type>, )+
        }

        impl Policy {
            /// Returns the broker-level auto-scaling policy from the settings.
            pub fn of(settings: &Settings) -> Self {
                Self { $( $field: settings.$setting, )+ }
            }

            /// Returns this policy with the values set in `overrides` applied.
            #[must_use]
            pub fn with(self, overrides: Option<&Overrides>) -> Self {
                Self { $( $field: overrides.and_then(|it| it.$field).unwrap_or(self.$field), )+ }
            }
        }
    };
}

policy! {
    enabled: bool = scalable_topic_auto_scale_enabled,
    max_segments: u64 = scalable_topic_max_segments,
    min_segments: u64 = scalable_topic_min_segments,
    max_dag_depth: u64 = scalable_topic_max_dag_depth,
    split_cooldown_seconds: u64 = scalable_topic_split_cooldown_seconds,
    merge_cooldown_seconds: u64 = scalable_topic_merge_cooldown_seconds,
    rebucket_cooldown_seconds: u64 = scalable_topic_rebucket_cooldown_seconds,
    merge_window_seconds: u64 = scalable_topic_merge_window_seconds,
    split_vs_rebucket_min_msg_rate_in_threshold: f64 = scalable_topic_split_vs_rebucket_min_msg_rate_in_threshold,
    split_msg_rate_in_threshold: f64 = scalable_topic_split_msg_rate_in_threshold,
    split_bytes_rate_in_threshold: u64 = scalable_topic_split_bytes_rate_in_threshold,
    split_msg_rate_out_threshold: f64 = scalable_topic_split_msg_rate_out_threshold,
    split_bytes_rate_out_threshold: u64 = scalable_topic_split_bytes_rate_out_threshold,
    merge_msg_rate_in_threshold: f64 = scalable_topic_merge_msg_rate_in_threshold,
    merge_bytes_rate_in_threshold: u64 = scalable_topic_merge_bytes_rate_in_threshold,
    merge_msg_rate_out_threshold: f64 = scalable_topic_merge_msg_rate_out_threshold,
    merge_bytes_rate_out_threshold: u64 = scalable_topic_merge_bytes_rate_out_threshold,
}

/// Messages in, bytes in, messages out and bytes out: as counts, or per second.
pub type MessageAndByteTraffic<T> = [T; 4];

impl Policy {
    fn split_above(&self) -> MessageAndByteTraffic<f64> {
        [
            self.split_msg_rate_in_threshold,
            self.split_bytes_rate_in_threshold as f64,
            self.split_msg_rate_out_threshold,
            self.split_bytes_rate_out_threshold as f64,
        ]
    }

    fn merge_below(&self) -> MessageAndByteTraffic<f64> {
        [
            self.merge_msg_rate_in_threshold,
            self.merge_bytes_rate_in_threshold as f64,
            self.merge_msg_rate_out_threshold,
            self.merge_bytes_rate_out_threshold as f64,
        ]
    }

    /// Returns the highest ratio of any traffic rate to its split threshold. A value above 1 calls
    /// for a split.
    fn heat(&self, rates: MessageAndByteTraffic<f64>) -> f64 {
        let ratios = rates.into_iter().zip(self.split_above());
        ratios.map(|(rate, above)| rate / above).fold(0.0, f64::max)
    }

    fn is_cold(&self, rates: MessageAndByteTraffic<f64>) -> bool {
        (rates.into_iter().zip(self.merge_below())).all(|(rate, below)| rate < below)
    }

    /// Checks that the policy's values are consistent with each other.
    ///
    /// # Errors
    /// Returns a message that names the inconsistent values.
    pub fn check(&self) -> Result<(), String> {
        let (least, most) = (self.min_segments, self.max_segments);
        if least < 1 || most < least || most > MAX_ACTIVE as u64 {
            return Err(format!(
                "minSegments is {least} and maxSegments is {most}; they must be in this order, from 1 to {MAX_ACTIVE}"
            ));
        }
        if self.split_vs_rebucket_min_msg_rate_in_threshold < 0.0 {
            return Err("splitVsRebucketMinMsgRateInThreshold must not be negative".into());
        }
        let names = ["MsgRateIn", "BytesRateIn", "MsgRateOut", "BytesRateOut"];
        let thresholds = self.merge_below().into_iter().zip(self.split_above());
        match thresholds
            .zip(names)
            .find(|((below, above), _)| *below < 0.0 || above <= below)
        {
            Some(((below, above), name)) => Err(format!(
                "merge{name}Threshold is {below}; it must be at least 0, and below split{name}Threshold, which is {above}"
            )),
            None => Ok(()),
        }
    }
}

/// The member counts of a topic's largest consumer groups.
#[derive(Copy, Clone, Eq, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct LargestConsumerGroupSizes {
    /// The size of the largest group of stream consumers (V5 API), which can share a segment.
    pub stream: usize,
    /// The size of the largest group of checkpoint consumers (V5 API), which cannot share a
    /// segment.
    pub checkpoint: usize,
}

/// The sampled traffic of an active segment.
#[derive(Copy, Clone, Debug)]
struct SegmentLoadStats {
    counts: MessageAndByteTraffic<u64>,
    at_ms: u64,
    /// The traffic per second between the last two samples.
    rates: Option<MessageAndByteTraffic<f64>>,
    cold_since: Option<u64>,
}

/// Tracks the load of one scalable topic, and proposes layout changes. Times are milliseconds since
/// the Unix epoch.
#[derive(Debug, Default)]
pub struct TopicAutoScaler {
    loads: BTreeMap<u64, SegmentLoadStats>,
}

/// Returns whether `seconds` have passed since `since_ms`. A backward clock jump also counts, or
/// the wait would last until the clock caught up.
fn has_passed(seconds: u64, since_ms: u64, now_ms: u64) -> bool {
    now_ms.abs_diff(since_ms) >= seconds.saturating_mul(1000)
}

impl TopicAutoScaler {
    /// Records the traffic counters of all active segments, by segment id. A counter that has
    /// decreased is assumed to have restarted at 0.
    pub fn sample(
        &mut self,
        policy: &Policy,
        counts: impl Iterator<Item = (u64, MessageAndByteTraffic<u64>)>,
        now_ms: u64,
    ) {
        let before = std::mem::take(&mut self.loads);
        for (id, counts) in counts {
            let before = before.get(&id).filter(|it| it.at_ms < now_ms);
            let rates = before.map(|before| {
                let (seconds, mut old) = (
                    (now_ms - before.at_ms) as f64 / 1000.0,
                    before.counts.into_iter(),
                );
                counts.map(|new| {
                    old.next()
                        .and_then(|old| new.checked_sub(old))
                        .unwrap_or(new) as f64
                        / seconds
                })
            });
            let cold = before.filter(|_| rates.is_some_and(|rates| policy.is_cold(rates)));
            let load = SegmentLoadStats {
                counts,
                at_ms: now_ms,
                rates,
                cold_since: cold.map(|before| before.cold_since.unwrap_or(before.at_ms)),
            };
            self.loads.insert(id, load);
        }
    }

    /// Registers new segments with zero counters, so that their first sample already yields a rate.
    pub fn begin(&mut self, ids: impl Iterator<Item = u64>, now_ms: u64) {
        let load = SegmentLoadStats {
            counts: [0; 4],
            at_ms: now_ms,
            rates: None,
            cold_since: None,
        };
        self.loads.extend(ids.map(|id| (id, load)));
    }

    /// Returns the layout change that the sampled load and the consumer group sizes call for, if
    /// any.
    pub fn propose(
        &self,
        topic: &ScalableTopic,
        policy: &Policy,
        groups: LargestConsumerGroupSizes,
        now_ms: u64,
    ) -> Option<LayoutChange> {
        if !policy.enabled {
            return None;
        }
        let (active, last) = (topic.active(), topic.changed);
        let may = |seconds, since_ms| has_passed(seconds, since_ms, now_ms).then_some(());
        (may(policy.split_cooldown_seconds, last.split)
            .and_then(|()| self.split(&active, policy, groups)))
        .or_else(|| {
            may(policy.rebucket_cooldown_seconds, last.rebucket)
                .and_then(|()| rebucket(&active, groups))
        })
        .or_else(|| {
            may(policy.merge_cooldown_seconds, last.merge)
                .and_then(|()| self.merge(topic, policy, groups, now_ms))
        })
    }

    fn rates(&self, segment: &TopicSegment) -> Option<MessageAndByteTraffic<f64>> {
        self.loads.get(&segment.id)?.rates
    }

    /// Whether a segment with these rates is split, in a topic of `count` active segments.
    fn needs_split(
        policy: &Policy,
        rates: MessageAndByteTraffic<f64>,
        count: usize,
        groups: LargestConsumerGroupSizes,
    ) -> bool {
        let [messages_in, ..] = rates;
        policy.heat(rates) > 1.0
            || (groups.stream.max(groups.checkpoint) > count
                && messages_in >= policy.split_vs_rebucket_min_msg_rate_in_threshold)
    }

    fn split(
        &self,
        active: &[&TopicSegment],
        policy: &Policy,
        groups: LargestConsumerGroupSizes,
    ) -> Option<LayoutChange> {
        if active.len() as u64 >= policy.max_segments {
            return None;
        }
        let heat = |segment: &&TopicSegment| {
            let rates = self.rates(segment).filter(|_| segment.width() > 1)?;
            Self::needs_split(policy, rates, active.len(), groups)
                .then(|| (policy.heat(rates), segment.id))
        };
        let hottest = active
            .iter()
            .filter_map(heat)
            .max_by(|a, b| a.0.total_cmp(&b.0));
        hottest.map(|(_, id)| LayoutChange::Split(id))
    }

    /// Proposes merging the narrowest pair of adjacent segments that has had low traffic for long
    /// enough, and would not be split again.
    fn merge(
        &self,
        topic: &ScalableTopic,
        policy: &Policy,
        groups: LargestConsumerGroupSizes,
        now_ms: u64,
    ) -> Option<LayoutChange> {
        let (active, depths) = (topic.active(), merges_in_lineage(topic));
        if active.len() as u64 <= policy.min_segments || active.len() <= groups.checkpoint {
            return None;
        }
        let cold = |segment: &TopicSegment| {
            let since = self.loads.get(&segment.id)?.cold_since?;
            let is_shallow = depths.get(&segment.id) < Some(&policy.max_dag_depth);
            let is_due = is_shallow && has_passed(policy.merge_window_seconds, since, now_ms);
            self.rates(segment).filter(|_| is_due)
        };
        let pairs = active.iter().zip(active.iter().skip(1));
        let pairs = pairs.filter(|(low, high)| {
            cold(low).zip(cold(high)).is_some_and(|(mut sum, more)| {
                sum.iter_mut()
                    .zip(more)
                    .for_each(|(sum, more)| *sum += more);
                !Self::needs_split(policy, sum, active.len() - 1, groups)
            })
        });
        let (low, high) = pairs.min_by_key(|(low, high)| low.width() + high.width())?;
        Some(LayoutChange::Merge(low.id, high.id))
    }
}

/// Proposes more key buckets when some stream consumers have no bucket to read, in the segment
/// whose buckets cover the widest hash range.
fn rebucket(active: &[&TopicSegment], groups: LargestConsumerGroupSizes) -> Option<LayoutChange> {
    let buckets: u32 = active.iter().map(|it| it.buckets).sum();
    let missing = (groups.stream as u32)
        .checked_sub(buckets)
        .filter(|count| *count > 0)?;
    let open = active.iter().filter(|it| it.buckets < MAX_BUCKETS);
    let segment = open.min_by_key(|it| Reverse(it.width() / it.buckets))?;
    let wanted = (segment.buckets + missing).next_power_of_two();
    Some(LayoutChange::Rebucket(segment.id, wanted.min(MAX_BUCKETS)))
}

/// Returns, for each segment, the maximum number of merges on a path from any of its remaining
/// ancestors.
fn merges_in_lineage(topic: &ScalableTopic) -> BTreeMap<u64, u64> {
    let mut depths = BTreeMap::new();
    for segment in topic.segments() {
        let of_parents = segment.parents.iter().filter_map(|id| depths.get(id));
        let is_merged = u64::from(segment.parents.len() > 1);
        let depth = of_parents.max().map_or(0, |depth| depth + is_merged);
        depths.insert(segment.id, depth);
    }
    depths
}

//! Settings that control when the segments of scalable topics are split and merged. A namespace or
//! a topic can override all but the first two.

macro_rules! scalable { ($($before:tt)*) => { settings! { $($before)*
    /// Interval at which each scalable topic is checked for scaling and for sealed segments to
    /// delete.
    scalable_topic_auto_scale_interval_seconds: u64 = 60,
    "scalableTopicAutoScaleIntervalSeconds" in 1..=86400 as "seconds";

    /// Number of key buckets divided among the segments of a new scalable topic. Each segment gets
    /// at least one bucket, and can serve one stream consumer per bucket.
    scalable_topic_entry_bucket_budget: u64 = 4,
    "scalableTopicEntryBucketBudget" in 1..=1024, dynamic;

    /// Split and merge the segments of scalable topics automatically, based on load and the number
    /// of consumers.
    scalable_topic_auto_scale_enabled: bool = true,
    "scalableTopicAutoScaleEnabled", dynamic;

    /// Number of active segments at which load no longer splits a scalable topic.
    scalable_topic_max_segments: u64 = 64,
    "scalableTopicMaxSegments" in 1..=256, dynamic;

    /// Number of active segments at which low load no longer merges a scalable topic.
    scalable_topic_min_segments: u64 = 1,
    "scalableTopicMinSegments" in 1..=256, dynamic;

    /// Number of merges among a segment's remaining ancestors at which the segment is no longer
    /// merged automatically.
    scalable_topic_max_dag_depth: u64 = 10,
    "scalableTopicMaxDagDepth" in 0..=2147483647, dynamic;

    /// Time after a split during which a scalable topic is not split again because of load.
    scalable_topic_split_cooldown_seconds: u64 = 60,
    "scalableTopicSplitCooldownSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Time after a merge during which a scalable topic is not merged again because of low load.
    scalable_topic_merge_cooldown_seconds: u64 = 300,
    "scalableTopicMergeCooldownSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Time after a change of key buckets during which a scalable topic gets no more buckets for
    /// its consumers.
    scalable_topic_rebucket_cooldown_seconds: u64 = 60,
    "scalableTopicRebucketCooldownSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Time for which two adjacent segments must stay below all merge thresholds before they are
    /// merged.
    scalable_topic_merge_window_seconds: u64 = 300,
    "scalableTopicMergeWindowSeconds" in 0..=2147483647 as "seconds", dynamic;

    /// Minimum publish rate at which a segment is split when a consumer group has more consumers
    /// than segments. Below this rate, the consumers share the segment by key buckets.
    scalable_topic_split_vs_rebucket_min_msg_rate_in_threshold: f64 = 1000.0,
    "scalableTopicSplitVsRebucketMinMsgRateInThreshold" in 0..=9223372036854775807 as "messages/second", dynamic;

    /// Messages published per second above which a segment is split.
    scalable_topic_split_msg_rate_in_threshold: f64 = 10000.0,
    "scalableTopicSplitMsgRateInThreshold" in 1..=9223372036854775807 as "messages/second", dynamic;

    /// Bytes published per second above which a segment is split.
    scalable_topic_split_bytes_rate_in_threshold: u64 = 50_000_000,
    "scalableTopicSplitBytesRateInThreshold" in 1..=9223372036854775807 as "bytes/second", dynamic;

    /// Messages delivered per second above which a segment is split.
    scalable_topic_split_msg_rate_out_threshold: f64 = 50000.0,
    "scalableTopicSplitMsgRateOutThreshold" in 1..=9223372036854775807 as "messages/second", dynamic;

    /// Bytes delivered per second above which a segment is split.
    scalable_topic_split_bytes_rate_out_threshold: u64 = 250_000_000,
    "scalableTopicSplitBytesRateOutThreshold" in 1..=9223372036854775807 as "bytes/second", dynamic;

    /// Messages published per second below which a segment may be merged.
    scalable_topic_merge_msg_rate_in_threshold: f64 = 1000.0,
    "scalableTopicMergeMsgRateInThreshold" in 0..=9223372036854775807 as "messages/second", dynamic;

    /// Bytes published per second below which a segment may be merged.
    scalable_topic_merge_bytes_rate_in_threshold: u64 = 5_000_000,
    "scalableTopicMergeBytesRateInThreshold" in 0..=9223372036854775807 as "bytes/second", dynamic;

    /// Messages delivered per second below which a segment may be merged.
    scalable_topic_merge_msg_rate_out_threshold: f64 = 5000.0,
    "scalableTopicMergeMsgRateOutThreshold" in 0..=9223372036854775807 as "messages/second", dynamic;

    /// Bytes delivered per second below which a segment may be merged.
    scalable_topic_merge_bytes_rate_out_threshold: u64 = 25_000_000,
    "scalableTopicMergeBytesRateOutThreshold" in 0..=9223372036854775807 as "bytes/second", dynamic;
}}}

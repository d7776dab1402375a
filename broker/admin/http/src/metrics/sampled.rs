//! The gauges and counters that are read from a snapshot of the cores (engine threads) and of their
//! memory.

use crate::{CpuCoreMetricsSample, MemoryMetricsSample};

/// The definition of a metric that is read from a state snapshot. The help text includes the unit.
pub(super) struct SampledMetricSpec<T> {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) value: fn(&T) -> u64,
}

pub(super) const GAUGES: &[SampledMetricSpec<CpuCoreMetricsSample>] = &[
    SampledMetricSpec {
        name: "vela_connections",
        help: "Open client connections, by core",
        value: |core| core.connections,
    },
    SampledMetricSpec {
        name: "vela_producers",
        help: "Open producers, by core",
        value: |core| core.engine.producers,
    },
    SampledMetricSpec {
        name: "vela_consumers",
        help: "Open consumers, by core",
        value: |core| core.engine.consumers,
    },
    SampledMetricSpec {
        name: "vela_output_pool_bytes",
        help: "Bytes of dispatched messages not yet written to sockets, by the core that owns their topics",
        value: |core| core.engine.output.0,
    },
    SampledMetricSpec {
        name: "vela_output_pool_limit_bytes",
        help: "The core's share of the memory for dispatched messages not yet written to sockets; it may borrow from other cores",
        value: |core| core.engine.output.1,
    },
    SampledMetricSpec {
        name: "vela_output_pool_waiting_consumers",
        help: "Consumers whose next delivery is waiting for output memory, by core",
        value: |core| core.engine.consumers_awaiting_output,
    },
    SampledMetricSpec {
        name: "vela_topics",
        help: "Topics, by the core that owns them",
        value: |core| core.engine.topics,
    },
    SampledMetricSpec {
        name: "vela_subscriptions",
        help: "Subscriptions, by the core that owns their topics",
        value: |core| core.engine.subscriptions,
    },
    SampledMetricSpec {
        name: "vela_core_mailbox_depth",
        help: "Batches of internal messages from other cores and from HTTP that are queued for the core",
        value: |core| core.mailbox_depth,
    },
    SampledMetricSpec {
        name: "vela_core_stalled",
        help: "1 while the core's event loop has been stalled for a second, else 0",
        value: |core| u64::from(core.stalled),
    },
];

pub(super) const COUNTERS: &[SampledMetricSpec<CpuCoreMetricsSample>] = &[
    SampledMetricSpec {
        name: "vela_messages_in_total",
        help: "Messages published",
        value: |core| core.engine.counters.messages_in,
    },
    SampledMetricSpec {
        name: "vela_messages_out_total",
        help: "Messages dispatched to consumers",
        value: |core| core.engine.counters.messages_out,
    },
    SampledMetricSpec {
        name: "vela_bytes_in_total",
        help: "Bytes of messages published",
        value: |core| core.engine.counters.bytes_in,
    },
    SampledMetricSpec {
        name: "vela_bytes_out_total",
        help: "Bytes of messages dispatched to consumers",
        value: |core| core.engine.counters.bytes_out,
    },
    SampledMetricSpec {
        name: "vela_acks_total",
        help: "Message ids acknowledged",
        value: |core| core.engine.counters.acks,
    },
    SampledMetricSpec {
        name: "vela_messages_dropped_total",
        help: "Messages of non-persistent topics dropped because no consumer could receive them, or because their connection sent too many",
        value: |core| core.engine.counters.messages_dropped,
    },
    SampledMetricSpec {
        name: "vela_entries_hidden_total",
        help: "Entries that a subscription skipped because they are not messages (markers, unreadable metadata); the log names each",
        value: |core| core.engine.counters.entries_hidden,
    },
    SampledMetricSpec {
        name: "vela_segment_cleaning_read_bytes_total",
        help: "Bytes that sorts and merges have read",
        value: |core| core.engine.counters.cleaning_read_bytes,
    },
    SampledMetricSpec {
        name: "vela_segment_cleaning_moved_bytes_total",
        help: "Bytes that sorts and merges have written",
        value: |core| core.engine.counters.cleaning_moved_bytes,
    },
    SampledMetricSpec {
        name: "vela_merge_errors_total",
        help: "Sorts and merges that failed and are retried",
        value: |core| core.engine.counters.merge_errors,
    },
    SampledMetricSpec {
        name: "vela_cold_reads_total",
        help: "Searches and reads of sorted entries",
        value: |core| core.engine.counters.cold_reads,
    },
    SampledMetricSpec {
        name: "vela_topic_loads_total",
        help: "Idle topics that were loaded",
        value: |core| core.engine.counters.topic_loads,
    },
    SampledMetricSpec {
        name: "vela_publish_errors_total",
        help: "Publishes refused",
        value: |core| core.engine.counters.publish_errors,
    },
    SampledMetricSpec {
        name: "vela_producers_refused_total",
        help: "Producers refused because their shard cannot store messages",
        value: |core| core.engine.counters.producers_refused,
    },
    SampledMetricSpec {
        name: "vela_log_write_errors_total",
        help: "Times a log stopped writing, for any reason",
        value: |core| core.engine.counters.log_write_errors,
    },
    SampledMetricSpec {
        name: "vela_log_read_errors_total",
        help: "Reads of the log that failed and are retried",
        value: |core| core.engine.counters.log_read_errors,
    },
    SampledMetricSpec {
        name: "vela_damaged_blocks_total",
        help: "Blocks of stored entries that were found damaged when they were read",
        value: |core| core.engine.counters.damaged_blocks,
    },
    SampledMetricSpec {
        name: "vela_publish_rate_limit_times_total",
        help: "Times the publish rate of a topic throttled a connection",
        value: |core| core.engine.counters.topic_rate_holds,
    },
    SampledMetricSpec {
        name: "vela_connection_moves_total",
        help: "Connections that have moved to this core from another one",
        value: |core| core.engine.counters.connections_moved,
    },
    SampledMetricSpec {
        name: "vela_protocol_errors_total",
        help: "Connections closed because of what they sent",
        value: |core| core.engine.counters.protocol_errors,
    },
    SampledMetricSpec {
        name: "vela_unauthorized_total",
        help: "Commands refused and clients closed for lack of a permission",
        value: |core| core.engine.counters.unauthorized,
    },
    SampledMetricSpec {
        name: "vela_core_turns_total",
        help: "Turns (iterations) of the core's event loop",
        value: |core| core.turns,
    },
    SampledMetricSpec {
        name: "vela_core_stalls_total",
        help: "Times the core's event loop stalled for a second",
        value: |core| core.stalls,
    },
];

/// Memory gauges. The gauges with Pulsar's names also get the `cluster` label.
pub(super) const MEMORY_GAUGES: &[SampledMetricSpec<MemoryMetricsSample>] = &[
    SampledMetricSpec {
        name: "vela_retained_bytes",
        help: "Receive buffer capacity that inbound frames keep allocated, bytes",
        value: |memory| memory.retained,
    },
    SampledMetricSpec {
        name: "pulsar_broker_publish_in_progress_buffer_memory_usage",
        help: "Receive buffer capacity that inbound frames keep allocated, bytes",
        value: |memory| memory.retained,
    },
    SampledMetricSpec {
        name: "pulsar_broker_publish_in_progress_buffer_memory_throttled",
        help: "1 while no connection is read because inbound frames retain too much memory",
        value: |memory| memory.throttled.into(),
    },
    SampledMetricSpec {
        name: "vela_memory_crowded",
        help: "1 while connections over their fair share of inbound memory are not read",
        value: |memory| memory.crowded.into(),
    },
    SampledMetricSpec {
        name: "vela_memory_auto_active",
        help: "1 while the inbound memory limiter is active in mode auto",
        value: |memory| memory.active.into(),
    },
    SampledMetricSpec {
        name: "vela_memory_limit_bytes",
        help: "Limit of retained inbound memory, bytes; 0: none",
        value: |memory| memory.limit,
    },
    SampledMetricSpec {
        name: "vela_buffer_memory_budget_bytes",
        help: "Memory for all buffers together, bytes; 0: not known",
        value: |memory| memory.budget,
    },
    SampledMetricSpec {
        name: "vela_memory_held_connections",
        help: "Connections that are not read because of memory",
        value: |memory| memory.held_connections,
    },
];

pub(super) const MEMORY_COUNTERS: &[SampledMetricSpec<MemoryMetricsSample>] = &[
    SampledMetricSpec {
        name: "vela_memory_throttles_total",
        help: "Times reading was stopped because of inbound memory",
        value: |memory| memory.throttles,
    },
    SampledMetricSpec {
        name: "vela_memory_clears_total",
        help: "Times reading was allowed again",
        value: |memory| memory.clears,
    },
    SampledMetricSpec {
        name: "vela_memory_auto_activations_total",
        help: "Times the inbound memory limiter became active in mode auto",
        value: |memory| memory.activations,
    },
    SampledMetricSpec {
        name: "vela_memory_auto_stand_downs_total",
        help: "Times the inbound memory limiter became inactive in mode auto",
        value: |memory| memory.stand_downs,
    },
    SampledMetricSpec {
        name: "vela_frame_timeouts_total",
        help: "Connections closed because a frame made no progress",
        value: |memory| memory.frames_stood,
    },
    SampledMetricSpec {
        name: "vela_frame_evictions_total",
        help: "Connections closed because others waited for the memory of their slow frame",
        value: |memory| memory.frames_evicted,
    },
    SampledMetricSpec {
        name: "vela_frame_trickles_total",
        help: "Times a frame began to arrive only a few bytes at a time",
        value: |memory| memory.trickles,
    },
    SampledMetricSpec {
        name: "vela_frame_debts_total",
        help: "Frames admitted above their publish rate, and charged to it later, because there was no memory to buffer them",
        value: |memory| memory.debts,
    },
];

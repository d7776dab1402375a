//! Settings of disk, cores, memory and logging.

macro_rules! machine { ($($before:tt)*) => { settings! { $($before)*
    /// Directory that holds the log and the metadata.
    data_dir: String = "./data".to_owned(),
    "dataDir";

    /// When a publish or acknowledgment is confirmed: once it is synced to disk (always), once it
    /// is written to the kernel, with a sync every syncIntervalMillis (interval), or once it is
    /// written to the kernel (never).
    sync: Sync = Sync::Always,
    "sync";

    /// Maximum time between two syncs with sync=interval.
    sync_interval_millis: u64 = 100,
    "syncIntervalMillis" in 1..=60000 as "milliseconds";

    /// Number of CPU cores to use. 0: as many as the process's CPU affinity and cgroup quota allow.
    /// If the process may use more CPUs than this, the kernel decides where the threads run.
    cores: u16 = 0,
    "cores" in 0..=1024 as "cores";

    /// Number of shards (log streams) of a new data directory; `vela reshard` changes it later. 0:
    /// one per core, but at most one per 64 MiB of the volume, or 64 for a new cluster.
    /// `vela restore --to` copies a cluster into this number of shards, or with 0 keeps the number.
    shards: u32 = 0,
    "shards" in 0..=1024 as "shards";

    /// Listen on one extra port per core, and return those ports in lookups: off, or the first
    /// port. 0 picks any free ports.
    core_ports: CorePorts = CorePorts::Off,
    "corePorts";

    /// Maximum time that input on a lightly loaded connection waits to be read together with other
    /// connections. auto: no wait below about 2,200 messages per second and core, and 2 ms from
    /// 10,000 on. 0: lowest latency, highest CPU cost per message.
    tick_us: Option<u64> = None,
    "tickUs" in 0..=10000 as "microseconds";

    /// Size of one segment file of the log. Segments are smaller on a volume that cannot hold 16 of
    /// them per shard. The default doubles until a message of `maxMessageSize` fits.
    segment_size_mb: u64 = 64,
    "segmentSizeMb" in 8..=4096 as "MiB";

    /// Data that a shard may read per second for rewriting its log into files sorted by topic, and
    /// likewise for merging those files, unless it is falling behind. 0: nothing is sorted or
    /// merged, and the in-memory index of entries grows without bound.
    segment_cleaning_rate_mb: u64 = 64,
    "segmentCleaningRateMb" in 0..=65536 as "MiB", dynamic;

    /// Age at which messages that are still needed are rewritten from the log into files sorted by
    /// topic. A shard checks for these messages, and for files to delete, twice per interval.
    segment_cleaning_interval_seconds: u64 = 30,
    "segmentCleaningIntervalSeconds" in 1..=86400 as "seconds", dynamic;

    /// Maximum size of the freed segment files that a shard keeps for reuse. A shard keeps as many
    /// as it used in the last few minutes, up to this size and at most an eighth of the free disk
    /// space. Two are always kept.
    spare_segments_max_mb: u64 = 2048,
    "spareSegmentsMaxMb" in 0..=1048576 as "MiB";

    /// Amount of one shard's log that may be waiting to be committed before publishes are paused.
    log_buffer_mb: u64 = 64,
    "logBufferMb" in 8..=65536 as "MiB";

    /// Memory limit for the whole broker. Near this limit, the broker drops caches and idle state,
    /// then slows down or rejects requests that need more memory. 0: the cgroup's limit, or else
    /// the machine's memory.
    memory_limit: u64 = 0,
    "memoryLimit" in 0..=1073741824 as "MiB";

    /// Memory for all buffers together: inbound frames, log blocks, the read cache and output.
    /// Buffers get less while other state needs the memory. 0: half of memoryLimit.
    buffer_memory: u64 = 0,
    "bufferMemory" in 0..=1073741824 as "MiB", dynamic;

    /// Limit on the memory retained by inbound frames, and on the bytes of publishes awaiting a
    /// receipt. Above the limit, the broker stops reading sockets, and it resumes at half of the
    /// limit. auto: half of bufferMemory.
    max_message_publish_buffer_size_in_mb: BufferSize = BufferSize::Auto,
    "maxMessagePublishBufferSizeInMB" as "MiB", dynamic;

    /// When inbound frames above maxMessagePublishBufferSizeInMB pause all reading: always
    /// (enabled), once they use 1.5 times the limit and bufferMemory is 85 % used (auto), or never
    /// (tracking). These three modes track frame memory, and bound the frames that are incomplete
    /// or waiting for a rate limit. disabled does neither, so memoryLimit is not enforced.
    in_progress_request_frame_memory_limit_enabled: Mode = Mode::Auto,
    "inProgressRequestFrameMemoryLimitEnabled", dynamic;

    /// Share inbound memory fairly. From 75 % of maxMessagePublishBufferSizeInMB, connections that
    /// retain more than their share are paused first. When several connections publish, each is
    /// limited to its share of a core's unconfirmed bytes. Connections that send
    /// faster than messages can be stored are also throttled.
    memory_fairness: Switch = Switch::On,
    "memoryFairness";

    /// Time that a partially received frame may make no progress before its connection is closed.
    frame_timeout: u64 = 30,
    "frameTimeout" in 1..=86400 as "seconds";

    /// Minimum size of a core's receive buffer.
    broker_adaptive_recv_byte_buf_allocator_minimum_size: u64 = 1024,
    "brokerAdaptiveRecvByteBufAllocatorMinimumSize" in 64..=67108864 as "bytes";

    /// Initial size of a core's receive buffer.
    broker_adaptive_recv_byte_buf_allocator_initial_size: u64 = 16_384,
    "brokerAdaptiveRecvByteBufAllocatorInitialSize" in 64..=67108864 as "bytes";

    /// Maximum size of a core's receive buffer. This limits the size of one read, and the memory
    /// that one small pending frame can keep allocated.
    broker_adaptive_recv_byte_buf_allocator_maximum_size: u64 = 1_048_576,
    "brokerAdaptiveRecvByteBufAllocatorMaximumSize" in 1024..=67108864 as "bytes";

    /// For testing slow storage: extra delay added to every log write during the first
    /// faultSyncDelaySeconds.
    fault_sync_delay_millis: u64 = 0,
    "faultSyncDelayMillis" in 0..=60000 as "milliseconds";

    /// How long after startup faultSyncDelayMillis applies. 0: always.
    fault_sync_delay_seconds: u64 = 0,
    "faultSyncDelaySeconds" in 0..=86400 as "seconds";

    /// For testing stalled storage: log writes are blocked while this file exists. Empty: none.
    fault_sync_hold_file: Option<String> = None,
    "faultSyncHoldFile";

    /// For testing many cores on a small machine: allow more cores than CPUs, and do not pin them.
    fault_extra_cores: bool = false,
    "faultExtraCores";

    /// For testing with a few topics as if there were a million: unload each topic as soon as it
    /// has no clients, and move its state to disk as soon as possible.
    fault_unload_topics: bool = false,
    "faultUnloadTopics";

    /// Whether cores use io_uring: if it is available (auto), always, failing to start without it
    /// (on), or never (off). Without io_uring the broker uses epoll, which costs more CPU per
    /// message.
    io_uring: Uring = Uring::Auto,
    "ioUring";

    /// Has no effect, because cores register no memory with the kernel. Accepted so that older
    /// configurations still start.
    io_memory_kb: u64 = 64,
    "ioMemoryKb" in 64..=1048576 as "KiB";

    /// Format of the broker's log output on standard error.
    log_format: LogFormat = LogFormat::Text,
    "logFormat";

    /// Minimum severity of the messages that are logged.
    log_level: LogLevel = LogLevel::Info,
    "logLevel", dynamic;
}}}

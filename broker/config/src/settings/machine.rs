//! Settings of disk, cores, memory and logging.

macro_rules! machine { ($($before:tt)*) => { settings! { $($before)*
    /// Directory that holds the log and the metadata.
    data_dir: String = "./data".to_owned(),
    "dataDir";

    /// When a publish or acknowledgement counts as done: on disk (always), handed to the kernel and synced every syncIntervalMillis (interval), or handed to the kernel (never).
    sync: Sync = Sync::Always,
    "sync";

    /// Longest time between two syncs with sync=interval.
    sync_interval_millis: u64 = 100,
    "syncIntervalMillis" in 1..=60000 as "milliseconds";

    /// CPU cores to run on. 0: as many as the process may use, by its affinity and its control group's quota. If it may use more CPUs than this, the kernel places them.
    cores: u16 = 0,
    "cores" in 0..=1024 as "cores";

    /// Log streams of a new data directory; `vela reshard` changes them later. 0: one per core, and at most one for every 64 MiB of the volume; 64 for a new cluster. `vela restore --to` copies a cluster into another number, or with 0 into the same.
    shards: u32 = 0,
    "shards" in 0..=1024 as "shards";

    /// Listen on one port more per core, which lookups answer with: off, or the first port. 0 takes any free ports.
    core_ports: CorePorts = CorePorts::Off,
    "corePorts";

    /// How long a lightly loaded connection's bytes may wait to be read together with others. 0: lowest latency, highest cost per message. Below the default, many busy shards do not wait to save writes either.
    tick_us: u64 = 2000,
    "tickUs" in 0..=10000 as "microseconds";

    /// Size of one segment file of the log. On a volume that has no room for 16 of them per shard they are smaller. The default doubles until a message of `maxMessageSize` fits.
    segment_size_mb: u64 = 64,
    "segmentSizeMb" in 8..=4096 as "MiB";

    /// What a shard may read per second for a sort, and for a merge, unless it is falling behind. 0: nothing is sorted or merged, and the index in memory has no bound.
    segment_cleaning_rate_mb: u64 = 64,
    "segmentCleaningRateMb" in 0..=65536 as "MiB", dynamic;

    /// The age at which messages that are still needed are sorted. A shard looks for them, and for files to delete, twice in this time.
    segment_cleaning_interval_seconds: u64 = 30,
    "segmentCleaningIntervalSeconds" in 1..=86400 as "seconds", dynamic;

    /// Dropped segment files that one shard keeps to use them again instead of making new ones: as many as it used in the last minutes, up to this, and no more than an eighth of the free disk. Two are always kept.
    spare_segments_max_mb: u64 = 2048,
    "spareSegmentsMaxMb" in 0..=1048576 as "MiB";

    /// Bytes of one shard's log that may wait to be acknowledged before publishes have to wait.
    log_buffer_mb: u64 = 64,
    "logBufferMb" in 8..=65536 as "MiB";

    /// Memory for the whole broker. Near this limit it gives up caches and idle state, then slows or refuses those who ask for more. 0: what the control group or the machine has.
    memory_limit: u64 = 0,
    "memoryLimit" in 0..=1073741824 as "MiB";

    /// Memory for all buffers together: inbound frames, log blocks, read cache, output. They get less while other state needs the memory. 0: half of memoryLimit.
    buffer_memory: u64 = 0,
    "bufferMemory" in 0..=1073741824 as "MiB", dynamic;

    /// Limit of the memory that inbound frames keep alive, and of the bytes of unanswered publishes: above it sockets are not read, at half of it they are again. auto: half of bufferMemory.
    max_message_publish_buffer_size_in_mb: BufferSize = BufferSize::Auto,
    "maxMessagePublishBufferSizeInMB" as "MiB", dynamic;

    /// When inbound frames above that limit stop all reading: always (enabled), once they take 1.5 times the limit and bufferMemory is 85 % used (auto), or never (tracking). These three count frames, and bound those that are unfinished or wait for a rate. disabled does neither, and so gives up memoryLimit.
    in_progress_request_frame_memory_limit_enabled: Mode = Mode::Auto,
    "inProgressRequestFrameMemoryLimitEnabled", dynamic;

    /// From 75 % of that limit, stop connections that retain more than their share of it before all others; and where several connections publish, let none have more than its share of a core's window unanswered. In a cluster, floods also wait in their sockets.
    memory_fairness: Switch = Switch::On,
    "memoryFairness";

    /// How long a frame that has begun to arrive may make no progress before its connection is closed.
    frame_timeout: u64 = 30,
    "frameTimeout" in 1..=86400 as "seconds";

    /// Smallest size of a core's receive buffer.
    broker_adaptive_recv_byte_buf_allocator_minimum_size: u64 = 1024,
    "brokerAdaptiveRecvByteBufAllocatorMinimumSize" in 64..=67108864 as "bytes";

    /// Its first size.
    broker_adaptive_recv_byte_buf_allocator_initial_size: u64 = 16_384,
    "brokerAdaptiveRecvByteBufAllocatorInitialSize" in 64..=67108864 as "bytes";

    /// Its largest size: the most that one read brings, and the most that a waiting small frame can keep alive.
    broker_adaptive_recv_byte_buf_allocator_maximum_size: u64 = 1_048_576,
    "brokerAdaptiveRecvByteBufAllocatorMaximumSize" in 1024..=67108864 as "bytes";

    /// A test aid, to see the broker on slow storage: every log write of the first faultSyncDelaySeconds takes this much longer.
    fault_sync_delay_millis: u64 = 0,
    "faultSyncDelayMillis" in 0..=60000 as "milliseconds";

    /// How long faultSyncDelayMillis applies, from the start. 0: always.
    fault_sync_delay_seconds: u64 = 0,
    "faultSyncDelaySeconds" in 0..=86400 as "seconds";

    /// A test aid, to see the broker while storage does nothing at all: log writes wait while this file exists. Empty: none.
    fault_sync_hold_file: Option<String> = None,
    "faultSyncHoldFile";

    /// A test aid, to see many cores on a small machine: cores may be more than the CPUs, and are not pinned.
    fault_extra_cores: bool = false,
    "faultExtraCores";

    /// A test aid, to see a few topics treated like a million: each is unloaded as soon as it has no clients, and stored as soon as it can be.
    fault_unload_topics: bool = false,
    "faultUnloadTopics";

    /// Whether cores use io_uring: if it is available (auto), or else the broker does not start (on), or not, but epoll, which costs more per message (off).
    io_uring: Uring = Uring::Auto,
    "ioUring";

    /// Has no effect: cores register no memory with the kernel. Accepted so that older configurations start.
    io_memory_kb: u64 = 64,
    "ioMemoryKb" in 64..=1048576 as "KiB";

    /// Form of the broker's own log lines on standard error.
    log_format: LogFormat = LogFormat::Text,
    "logFormat";

    /// Least severe level that is logged.
    log_level: LogLevel = LogLevel::Info,
    "logLevel", dynamic;
}}}

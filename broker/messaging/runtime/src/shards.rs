//! Opens, replays and sizes the logs of a data directory.

use super::dynamic::{DynamicSettingsStore, buffer_budget, read_cache, read_cache_max};
use super::error::StartError;
use super::hosts::PerCoreShardLogResources;
use super::reactor::ReactorKind;
use super::start::{mebibytes, to_usize};
use super::volume::DataVolume;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use vela_codec::FRAME_PADDING;
use vela_config::{Settings, Sync};
use vela_log::REMEDY;
use vela_log::idle::RecoveryMemoryLimits;
use vela_log::ids::{LedgerIdAllocator, RESERVED_MIN, floor_after};
use vela_log::sorted::run_to_completion;
use vela_log::wal::{Wal, WalError};
use vela_log::{
    ShardLog, ShardLogConfig, ShardRecoveryError, ShardState, recover::recover_shard_packing,
    shard::READS_MAX,
};
use vela_log_io::file::{
    BlockingIoBackend, DiskFaultInjector, DiskOperation, FileWal, FileWalOptions, LogBackupTracker,
    SmallDiskWriteTracker, SortedTableWorkerCaches, SyncMode, random_nonce, shard_dir,
};
use vela_log_io::lock::DataDir;
use vela_log_io::meta::{LocalMetadataError, LocalMetadataStore, RedbMetadataStore};
use vela_log_io::reshard::ledger_floor;
use vela_metadata::Table;

/// The space in bytes reserved in a log block in addition to its records' payloads.
const BLOCK_OVERHEAD: usize = 64 * 1024;
/// Size in bytes at which a log block takes no more records and is written.
const BLOCK_BYTES: usize = 1 << 20;
/// Maximum size of one shard's in-memory index of entries, in bytes.
const INDEX_MAX: u64 = 16 << 20;
/// Maximum bytes of entries that a background sort job, which rewrites log entries into a sorted
/// table, buffers in memory.
const SORT_MAX: u64 = 16 << 20;
/// Minimum number of shards that are opened in parallel, because opening mostly waits for the disk.
const OPENERS_MIN: usize = 4;

/// A shard after recovery.
pub(super) struct RecoveredShardState {
    pub(super) number: u32,
    /// The shard's log, or the damage that keeps it out of service.
    pub(super) wal: Result<FileWal, WalError>,
    pub(super) log: ShardLog,
    pub(super) state: ShardState,
}

/// Rejects a metadata store that is older than a shard's log. Both record a counter (epoch) that
/// increases at each startup. Must be called before the counter is increased, or each rejected
/// startup would raise the store's counter until the store appeared current.
pub fn check_epoch(meta: &RedbMetadataStore, data: &DataDir) -> Result<(), String> {
    let mut epochs = (0..data.shards()).filter_map(|shard| FileWal::last_epoch(data.path(), shard));
    match epochs.any(|epoch| epoch > meta.epoch()) {
        true => Err(format!(
            "the metadata (meta.redb) is older than the log: it comes from an older backup than the rest. {REMEDY}"
        )),
        false => Ok(()),
    }
}

/// Opens and replays all shards. `used` means that an earlier startup has opened them.
///
/// A damaged shard stays out of service, provided that at least one other shard can serve.
pub(super) fn open_shards(
    dynamic: &DynamicSettingsStore,
    data: &DataDir,
    epochs: &[u64],
    used: bool,
    reactor: ReactorKind,
    hosts: &[Arc<PerCoreShardLogResources>],
    (routing, mirrors): (&vela_engine::ShardToCoreMap, &[Arc<LogBackupTracker>]),
) -> Result<Vec<RecoveredShardState>, StartError> {
    let settings = &dynamic.settings();
    let packing = RecoveryMemoryLimits::within(dynamic.account.working_size(), data.shards());
    let (path, config) = (data.path(), shard_config(settings, data.shards()));
    let segment_bytes = segment_bytes(settings, path, data.shards(), &config);
    if (segment_bytes as u64) < settings.segment_size_mb << 20 {
        tracing::info!(
            "the volume is small, so the log segment size is reduced to {} MiB",
            segment_bytes >> 20
        );
    }
    let config = ShardLogConfig {
        segment_bytes,
        pool_bytes: idle_blocks(settings, routing.cores()),
        sort_bytes: sort_bytes(settings, routing.cores()).min(segment_bytes / 2),
        ..with_caches(config, settings, routing)
    };
    let refuse = |cause: String| StartError::DataDir {
        path: path.to_path_buf(),
        cause,
    };
    let neighbours = Arc::new(SmallDiskWriteTracker::new(data.shards()));
    let open = |shard: u32, epoch: u64| {
        let host = hosts.get(usize::from(routing.owner(shard)));
        let options = FileWalOptions {
            segment_bytes,
            headroom: DataVolume::of(path).headroom(segment_bytes as u64, data.shards()),
            hand_out: reactor == ReactorKind::Uring,
            neighbours: Arc::clone(&neighbours),
            threads: host.and_then(|host| host.threads.clone()),
            wake: host.map(|host| host.waker(shard)),
            mirror: mirrors.get(shard as usize).cloned(),
            ..wal_options(settings, &config)
        };
        open_shard(path, shard, epoch, used, options, config, packing)
    };
    let opened = in_parallel(epochs, hosts.len().max(OPENERS_MIN), open);
    let internal =
        "reading the shard's log failed with an internal error; see the earlier log lines";
    let opened = opened.map_err(|_| refuse(internal.to_owned()))?;
    let serves = used && opened.iter().any(|(_, shard)| shard.is_ok());
    let mut shards = Vec::new();
    for (number, opened) in opened {
        shards.push(match opened {
            Ok(shard) => shard,
            Err(error) if serves && is_damage(&error) => {
                out_of_service(path, number, &error, config)
            }
            Err(error) => return Err(refuse(format!("log of shard {number}: {error}"))),
        });
    }
    // Store the data directory's storage format version last, so that a failed startup leaves a
    // directory that the previous build can still open.
    data.store_format()?;
    (shards.iter_mut()).for_each(|shard| shard.log.set_format(data.format()));
    Ok(shards)
}

/// Calls `open` with the number and the new log epoch of each shard, on at most `threads` threads.
/// Returns the shard numbers and the results, in order.
fn in_parallel<T: Send>(
    epochs: &[u64],
    threads: usize,
    open: impl Fn(u32, u64) -> T + std::marker::Sync,
) -> std::thread::Result<Vec<(u32, T)>> {
    let next = AtomicU32::new(0);
    let open_next = || {
        let shard = next.fetch_add(1, Ordering::Relaxed);
        Some((shard, open(shard, *epochs.get(shard as usize)?)))
    };
    std::thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| std::iter::from_fn(&open_next).collect::<Vec<_>>());
        let openers: Vec<_> = (0..threads.min(epochs.len())).map(spawn).collect();
        let joined: Vec<_> = openers.into_iter().map(|opener| opener.join()).collect();
        let mut opened = Vec::new();
        for part in joined {
            opened.extend(part?);
        }
        opened.sort_by_key(|(shard, _)| *shard);
        Ok(opened)
    })
}

fn open_shard(
    data: &Path,
    number: u32,
    epoch: u64,
    used: bool,
    options: FileWalOptions,
    config: ShardLogConfig,
    packing: RecoveryMemoryLimits,
) -> Result<RecoveredShardState, ShardRecoveryError> {
    // A shard that has ever been opened always has a manifest (the list of its files), so a missing
    // log means damage.
    if used && !FileWal::exists(data, number) {
        let what = "it holds no log, but did at an earlier start";
        return Err(damaged(data, number, what.to_owned()).into());
    }
    let (mut wal, mut recovery) = FileWal::open(data, number, epoch, options)?;
    let (mut state, blocks) = recover_shard_packing(&mut recovery, packing)?;
    // Free the recovery state, which holds the checkpoint's bytes.
    drop(recovery);
    // Read the catalogs (files with the state of unloaded topics) before removing any file. If a
    // catalog is damaged, a repair can then use the older catalogs that it replaced.
    let worker = SortedTableWorkerCaches::new(BlockingIoBackend);
    run_to_completion(state.read_directories(&worker.offline(&shard_dir(data, number), number)))?;
    wal.keep_only(&state.tables)?;
    let topics = state.topic_count();
    tracing::info!(shard = number, topics, blocks, "log recovered");
    Ok(RecoveredShardState {
        number,
        log: ShardLog::new(number, epoch, wal.next_seq(), config).with_nonce(wal.nonce()),
        wal: Ok(wal),
        state,
    })
}

fn damaged(data: &Path, shard: u32, what: String) -> WalError {
    let (file, offset, seq) = (shard_dir(data, shard), 0, 0);
    WalError::Corrupt {
        file,
        offset,
        seq,
        what,
    }
}

/// Returns whether the error is caused by the shard's own files. Running out of disk space or file
/// descriptors is not damage, and may be resolved by the next startup.
fn is_damage(error: &ShardRecoveryError) -> bool {
    !matches!(error, ShardRecoveryError::Log(error) if error.is_transient() || *error == WalError::Fenced)
}

fn out_of_service(
    data: &Path,
    number: u32,
    error: &ShardRecoveryError,
    config: ShardLogConfig,
) -> RecoveredShardState {
    tracing::error!(
        shard = number,
        "the topics of this shard are not served: {error}"
    );
    RecoveredShardState {
        number,
        wal: Err(damaged(
            data,
            number,
            "it could not be read at startup".to_owned(),
        )),
        log: ShardLog::new(number, 0, 1, config),
        state: ShardState::default(),
    }
}

/// Returns the size limits of each shard, except for its caches, in a broker with `shards` shards.
pub fn shard_config(settings: &Settings, shards: u32) -> ShardLogConfig {
    ShardLogConfig {
        block_bytes: BLOCK_BYTES,
        max_entry: to_usize(settings.max_message_size) + FRAME_PADDING,
        budget_bytes: mebibytes(settings.log_buffer_mb),
        extents: index_extents(settings, shards),
        ..ShardLogConfig::default()
    }
}

/// Adds a shard's share of the read cache to its configuration, for a standalone broker.
fn with_caches(
    config: ShardLogConfig,
    settings: &Settings,
    routing: &vela_engine::ShardToCoreMap,
) -> ShardLogConfig {
    let each = |bytes| to_usize(bytes) / routing.shards().max(1) as usize;
    let cache_bytes = each(read_cache(settings, routing.cores()));
    ShardLogConfig {
        cache_bytes,
        cache_growth: each(read_cache_max(settings)) - cache_bytes,
        cold_bytes: cache_bytes / 2,
        outline_bytes: config.extents * size_of::<vela_log::EntryRangeInBlock>() / 2,
        ..config
    }
}

/// Returns the size of log segment files in bytes: `segmentSizeMb`, or less on a small volume. The
/// default grows with `maxMessageSize`.
pub fn segment_bytes(
    settings: &Settings,
    dir: &Path,
    shards: u32,
    config: &ShardLogConfig,
) -> usize {
    let mut wanted = mebibytes(settings.segment_size_mb) as u64;
    // Allow a second `BLOCK_OVERHEAD` for the log segment file's own header, which is smaller.
    let largest = (config.max_entry + 2 * BLOCK_OVERHEAD) as u64;
    if settings.segment_size_mb == Settings::default().segment_size_mb {
        wanted = wanted.max(largest.next_power_of_two());
    }
    to_usize(DataVolume::of(dir).segment_bytes(wanted, shards, largest))
}

/// Returns the options of a shard's write-ahead log. The log accepts everything that its shard can
/// have in flight, so it never applies backpressure.
pub fn wal_options(settings: &Settings, config: &ShardLogConfig) -> FileWalOptions {
    FileWalOptions {
        spares_bytes_max: mebibytes(settings.spare_segments_max_mb) as u64,
        uncommitted_bytes_max: config.in_flight_bytes_max(),
        reads_max: READS_MAX,
        sync: match settings.sync {
            Sync::Always => SyncMode::Always,
            Sync::Interval => {
                SyncMode::Interval(Duration::from_millis(settings.sync_interval_millis))
            }
            Sync::Never => SyncMode::Never,
        },
        // Without synced writes, wait longer on close, because up to two log segment files may
        // still have to be flushed.
        close_wait: Duration::from_secs(if settings.sync == Sync::Always { 1 } else { 5 }),
        nonce: random_nonce(),
        faults: WriteDelayInjector::of(settings),
        ..FileWalOptions::default()
    }
}

/// Checks that the largest message fits in a log segment file.
pub(super) fn check_segment(
    settings: &Settings,
    dir: &Path,
    shards: u32,
) -> Result<(), StartError> {
    let config = shard_config(settings, shards);
    let options = FileWalOptions {
        segment_bytes: segment_bytes(settings, dir, shards, &config),
        ..wal_options(settings, &config)
    };
    let max = options.block_len_max();
    if max >= config.max_entry + BLOCK_OVERHEAD {
        return Ok(());
    }
    Err(StartError::Segment {
        segment_mb: settings.segment_size_mb,
        message: settings.max_message_size,
        largest: max.saturating_sub(BLOCK_OVERHEAD + FRAME_PADDING),
    })
}

pub(crate) fn first_ledger(cluster: &str) -> i64 {
    vela_log::ids::floor_of_cluster(cluster, vela_system::wall_ms())
}

/// Reserves ledger ids for each shard, above all ids that its topics use. No ledger id may be
/// assigned before this returns.
pub(super) fn reserve_ids(
    meta: &mut RedbMetadataStore,
    shards: &mut [RecoveredShardState],
    cluster: &str,
) -> Result<(), LocalMetadataError> {
    let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
    let mut marks = Vec::new();
    for RecoveredShardState {
        number,
        log: shard,
        state,
        ..
    } in shards.iter_mut().filter(|shard| shard.wal.is_ok())
    {
        let key = Table::Ledgers.key(*number);
        let stored = meta.get(&key)?;
        let clock = first_ledger(cluster);
        let floor = match &stored {
            Some(stored) => floor_after(&stored.value, count, clock),
            None => clock.max(ledger_floor(meta, shard.epoch())?),
        };
        let floor = floor.max(state.last_ledger() + 1);
        // Each topic opens a ledger with its first message after a start.
        let reserve = RESERVED_MIN.max(2 * state.topic_count() as u64);
        let stored = stored.as_ref().map(|stored| &stored.value[..]);
        let (ids, mark) = LedgerIdAllocator::begin(*number, count, stored, floor, reserve);
        marks.push((key, mark));
        shard.ids = ids;
    }
    meta.put_all(marks)
}

/// Fault injection that delays log writes, for testing the broker on slow storage.
struct WriteDelayInjector {
    delay: Duration,
    until: Option<Instant>,
    /// Writes wait while this file exists.
    hold: Option<PathBuf>,
}

impl WriteDelayInjector {
    fn of(settings: &Settings) -> Option<Arc<dyn DiskFaultInjector>> {
        let hold = &settings.fault_sync_hold_file;
        if settings.fault_sync_delay_millis == 0 && hold.is_none() {
            return None;
        }
        let seconds = settings.fault_sync_delay_seconds;
        tracing::warn!(
            "log writes are slowed down on purpose: faultSyncDelayMillis or faultSyncHoldFile is set"
        );
        Some(Arc::new(Self {
            delay: Duration::from_millis(settings.fault_sync_delay_millis),
            until: (seconds > 0).then(|| Instant::now() + Duration::from_secs(seconds)),
            hold: hold.as_ref().map(PathBuf::from),
        }))
    }
}

impl DiskFaultInjector for WriteDelayInjector {
    fn before(&self, operation: DiskOperation) -> std::io::Result<()> {
        if !matches!(operation, DiskOperation::Write { .. }) {
            return Ok(());
        }
        if self.until.is_none_or(|until| Instant::now() < until) {
            std::thread::sleep(self.delay);
        }
        while self.hold.as_ref().is_some_and(|file| file.exists()) {
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}

/// Returns `1 / part` of the buffer budget divided by `among`, clamped to `least..=most`. Returns
/// `most` if there is no budget.
pub(super) fn share(settings: &Settings, part: u64, among: u32, least: u64, most: u64) -> usize {
    to_usize(match buffer_budget(settings) {
        0 => most,
        budget => (budget / part / u64::from(among.max(1))).clamp(least, most),
    })
}

/// Returns the maximum number of extents (a topic's consecutive entries in one log block) in a
/// shard's in-memory entry index. All shards together use a sixteenth of the buffer budget.
fn index_extents(settings: &Settings, shards: u32) -> usize {
    share(settings, 16, shards, 256 << 10, INDEX_MAX) / size_of::<vela_log::EntryRangeInBlock>()
}

/// Returns the bytes of entries that a core's background sort job may buffer. All cores together
/// use an eighth of the buffer budget.
fn sort_bytes(settings: &Settings, cores: u16) -> usize {
    share(settings, 8, cores.into(), 1 << 20, SORT_MAX)
}

/// Returns the bytes of idle buffers that a core keeps for its next log blocks. All cores together
/// keep at most a sixteenth of the buffer budget.
pub(super) fn idle_blocks(settings: &Settings, cores: u16) -> usize {
    share(settings, 16, cores.into(), 0, 16 << 20)
}

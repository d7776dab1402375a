//! Sizes the logs to fit the volume that holds the data directory.
//!
//! The rules use the volume's total size rather than its free space, so that every startup makes
//! the same decision.

use std::path::Path;
use vela_engine::ShardStats;
use vela_http::DiskCapacitySample;

/// Number of log segment files that must fit in each shard's share of the volume. A busy shard uses
/// at least two segments plus its disk space reserve.
const SEGMENTS_PER_SHARD: u64 = 16;
/// The minimum size of a log segment file, in bytes.
const SEGMENT_MIN: u64 = 8 << 20;
/// The minimum share of the volume per shard, in bytes.
const SHARD_MIN: u64 = 8 * SEGMENT_MIN;
/// Number of full ledgers that must fit in the volume. Space is freed in whole ledgers.
const LEDGERS_PER_VOLUME: u64 = 32;

/// A file system, represented by its total size in bytes.
#[derive(Copy, Clone, Debug)]
pub struct DataVolume(u64);

impl DataVolume {
    /// Returns the volume that contains `dir`, or will contain it once it is created. A volume that
    /// does not report its size imposes no limits.
    pub fn of(dir: &Path) -> Self {
        let dir = Path::new(".").join(dir);
        let found = dir
            .ancestors()
            .find_map(|dir| rustix::fs::statvfs(dir).ok());
        let bytes = found.map(|found| found.f_blocks.saturating_mul(found.f_frsize));
        Self(bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX))
    }

    /// Returns the number of shards for a new data directory: one per core, or fewer if the volume
    /// is too small.
    pub fn shards(self, cores: u16) -> u32 {
        let fit = u32::try_from(self.0 / SHARD_MIN).unwrap_or(u32::MAX);
        fit.min(u32::from(cores)).max(1)
    }

    /// Returns the bytes of disk space that publishes must leave free, because each shard may have
    /// to copy most of a log segment file before it can delete one.
    pub(super) fn headroom(self, segment_bytes: u64, shards: u32) -> u64 {
        match self.0 {
            // A volume that does not report its size does not report its free space either.
            u64::MAX => 0,
            size => segment_bytes.saturating_mul(shards.into()).min(size / 8),
        }
    }

    /// Returns the bytes that can be published before a shard rejects publishes. The result is
    /// approximate, because shards allocate whole log segment files.
    fn room(self, free: u64, shards: &[ShardStats]) -> u64 {
        if shards.iter().any(|shard| shard.state.lacks_room()) {
            return 0;
        }
        let segment_bytes = shards.first().map_or(0, |shard| shard.segment_bytes);
        let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        free.saturating_sub(self.headroom(segment_bytes, count))
    }

    /// Returns the size at which a ledger is closed, in bytes: `wanted`, or less on a small volume.
    pub(super) fn ledger_bytes(self, wanted: u64) -> u64 {
        wanted.min(self.0 / LEDGERS_PER_VOLUME)
    }

    /// Returns the size of a log segment file in bytes: `wanted`, or less on a small volume,
    /// provided that a log block of `largest` bytes still fits.
    pub(super) fn segment_bytes(self, wanted: u64, shards: u32, largest: u64) -> u64 {
        let share = self.0 / SEGMENTS_PER_SHARD / u64::from(shards.max(1));
        // Round down to a power of two, so that spare segment files stay usable if the reported
        // volume size varies slightly.
        let fit = 1 << share.max(SEGMENT_MIN).ilog2();
        wanted.min(largest.next_power_of_two().max(fit))
    }
}

/// Returns the size of the volume that contains `dir`, and the space left for publishes to these
/// shards. Returns `None` if the volume does not report its size.
pub(super) fn disk_sample(dir: &Path, shards: &[ShardStats]) -> Option<DiskCapacitySample> {
    let found = rustix::fs::statvfs(dir).ok()?;
    let size = found.f_blocks.saturating_mul(found.f_frsize);
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    let room = DataVolume(size).room(free, shards);
    (size > 0).then_some(DiskCapacitySample { size, room })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn empty_logs_leave_most_of_a_gibibyte_whatever_the_cores() {
        let volume = DataVolume(974 * MIB);
        for cores in 1..=1024 {
            let shards = volume.shards(cores);
            let segment = volume.segment_bytes(64 * MIB, shards, 6 * MIB);
            let taken = u64::from(shards) * (2 * segment + 8 * MIB);
            assert!(taken <= 384 * MIB, "{cores} cores take {taken}");
        }
    }

    #[test]
    fn the_room_leaves_out_the_headroom_and_ends_with_the_first_refusal() {
        use vela_engine::ShardHealth::{ShortOfRoom, Writable};
        let shard = |state| ShardStats {
            number: 0,
            state,
            segment_bytes: 64 * MIB,
            tables: Default::default(),
        };
        let room =
            |second| DataVolume(100 << 30).room(150 * MIB, &[shard(Writable), shard(second)]);
        assert_eq!((room(Writable), room(ShortOfRoom)), (22 * MIB, 0));
    }

    #[test]
    fn a_large_volume_changes_nothing() {
        let volume = DataVolume(100 << 30);
        assert_eq!(volume.shards(64), 64);
        assert_eq!(volume.segment_bytes(64 * MIB, 64, 6 * MIB), 64 * MIB);
        assert_eq!(volume.segment_bytes(100 * MIB, 2, 6 * MIB), 100 * MIB);
    }

    #[test]
    fn the_largest_message_keeps_its_room() {
        assert_eq!(
            DataVolume(MIB).segment_bytes(64 * MIB, 4, 21 * MIB),
            32 * MIB
        );
    }

    #[test]
    fn a_directory_that_is_not_made_yet_is_on_its_parents_volume() {
        let here = DataVolume::of(Path::new(".")).0;
        assert!(here < u64::MAX);
        assert_eq!(
            DataVolume::of(Path::new("not/made/yet")).0 >> 30,
            here >> 30
        );
    }
}

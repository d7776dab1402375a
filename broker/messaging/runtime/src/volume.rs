//! Fits the logs to the volume that holds the data directory.
//!
//! The rules use the volume's size and not its free space, so that every start decides alike.

use std::path::Path;
use vela_engine::ShardStats;
use vela_http::DiskSample;

/// Segments that each shard's part of the volume has room for. A busy shard takes at least two and its reserve.
const SEGMENTS_PER_SHARD: u64 = 16;
/// The smallest segment, bytes.
const SEGMENT_MIN: u64 = 8 << 20;
/// The smallest part of the volume that is worth a shard, bytes.
const SHARD_MIN: u64 = 8 * SEGMENT_MIN;

/// A file system, by its size in bytes.
#[derive(Copy, Clone, Debug)]
pub struct Volume(u64);

impl Volume {
    /// The volume that has `dir`, or will have it once it is made. A volume that does not report its size limits
    /// nothing.
    pub fn of(dir: &Path) -> Self {
        let dir = Path::new(".").join(dir);
        let found = dir
            .ancestors()
            .find_map(|dir| rustix::fs::statvfs(dir).ok());
        let bytes = found.map(|found| found.f_blocks.saturating_mul(found.f_frsize));
        Self(bytes.filter(|bytes| *bytes > 0).unwrap_or(u64::MAX))
    }

    /// Shards of a new data directory: one for each core, as far as they fit.
    pub fn shards(self, cores: u16) -> u32 {
        let fit = u32::try_from(self.0 / SHARD_MIN).unwrap_or(u32::MAX);
        fit.min(u32::from(cores)).max(1)
    }

    /// Bytes that messages leave free: each shard may have to copy most of a segment before one can be dropped.
    pub(super) fn headroom(self, segment_bytes: u64, shards: u32) -> u64 {
        match self.0 {
            // Such a volume does not report its free space either.
            u64::MAX => 0,
            size => segment_bytes.saturating_mul(shards.into()).min(size / 8),
        }
    }

    /// Bytes that can be published before a shard refuses. Shards take space a segment at a time, which limits the
    /// precision.
    fn room(self, free: u64, shards: &[ShardStats]) -> u64 {
        if shards.iter().any(|shard| shard.state.lacks_room()) {
            return 0;
        }
        let segment_bytes = shards.first().map_or(0, |shard| shard.segment_bytes);
        let count = u32::try_from(shards.len()).unwrap_or(u32::MAX);
        free.saturating_sub(self.headroom(segment_bytes, count))
    }

    /// Bytes of a segment: `wanted`, or less on a small volume, as long as a block of `largest` bytes has room in it.
    pub(super) fn segment_bytes(self, wanted: u64, shards: u32, largest: u64) -> u64 {
        let share = self.0 / SEGMENTS_PER_SHARD / u64::from(shards.max(1));
        // A power of two, so that a size that is reported a little differently leaves the spares usable.
        let fit = 1 << share.max(SEGMENT_MIN).ilog2();
        wanted.min(largest.next_power_of_two().max(fit))
    }
}

/// The size of the volume of `dir`, and the room that these shards have left. `None` if the volume does not report
/// them.
pub(super) fn disk_sample(dir: &Path, shards: &[ShardStats]) -> Option<DiskSample> {
    let found = rustix::fs::statvfs(dir).ok()?;
    let size = found.f_blocks.saturating_mul(found.f_frsize);
    let free = found.f_bavail.saturating_mul(found.f_frsize);
    let room = Volume(size).room(free, shards);
    (size > 0).then_some(DiskSample { size, room })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn empty_logs_leave_most_of_a_gibibyte_whatever_the_cores() {
        let volume = Volume(974 * MIB);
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
        let room = |second| Volume(100 << 30).room(150 * MIB, &[shard(Writable), shard(second)]);
        assert_eq!((room(Writable), room(ShortOfRoom)), (22 * MIB, 0));
    }

    #[test]
    fn a_large_volume_changes_nothing() {
        let volume = Volume(100 << 30);
        assert_eq!(volume.shards(64), 64);
        assert_eq!(volume.segment_bytes(64 * MIB, 64, 6 * MIB), 64 * MIB);
        assert_eq!(volume.segment_bytes(100 * MIB, 2, 6 * MIB), 100 * MIB);
    }

    #[test]
    fn the_largest_message_keeps_its_room() {
        assert_eq!(Volume(MIB).segment_bytes(64 * MIB, 4, 21 * MIB), 32 * MIB);
    }

    #[test]
    fn a_directory_that_is_not_made_yet_is_on_its_parents_volume() {
        let here = Volume::of(Path::new(".")).0;
        assert!(here < u64::MAX);
        assert_eq!(Volume::of(Path::new("not/made/yet")).0 >> 30, here >> 30);
    }
}

//! Decides when low disk space triggers automatic offloading.

use crate::BucketStatus;

/// Publishes are paused for offloading only if an upload has finished or a file was offloaded
/// within this many milliseconds.
const PROGRESS_MS: u64 = 10_000;

/// Size and offload thresholds of the volume that holds the data directory.
#[derive(Copy, Clone, Debug)]
pub struct OffloadThresholds {
    /// Size of the volume in bytes.
    pub size: u64,
    /// Disk usage in percent above which files are offloaded.
    pub percent: u64,
    /// Free bytes that the shards' logs, and the background jobs that build their sorted tables,
    /// need to keep running briefly without rejecting writes.
    pub margin: u64,
}

/// The level of disk pressure. Each level includes the measures of the lower levels.
#[derive(Copy, Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum DiskPressureLevel {
    /// No disk pressure: files are offloaded only by offload policies.
    #[default]
    None,
    /// Files whose entries are already indexed in a sorted table and uploaded are removed from the
    /// disk.
    Offload,
    /// Backups and the background jobs that build sorted tables run immediately instead of on
    /// schedule, and the index files of sorted tables are offloaded too.
    Hurry,
    /// Publishes are paused until space is freed, to avoid rejecting them.
    Hold,
}

impl OffloadThresholds {
    /// Returns the pressure level for `free` bytes of free space. `can_move` says whether any file
    /// can eventually be offloaded.
    pub fn pressure(&self, free: u64, can_move: bool, status: &BucketStatus) -> DiskPressureLevel {
        let is_working = status.failure.is_none()
            && status.now_ms.saturating_sub(status.progress_ms) < PROGRESS_MS;
        let used = self.size.saturating_sub(free);
        match () {
            () if !can_move => DiskPressureLevel::None,
            () if free < self.margin && is_working => DiskPressureLevel::Hold,
            () if free < 2 * self.margin => DiskPressureLevel::Hurry,
            () if used >= self.size / 100 * self.percent => DiskPressureLevel::Offload,
            () => DiskPressureLevel::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_wait_only_for_a_bucket_that_makes_room() {
        let volume = OffloadThresholds {
            size: 10_000,
            percent: 75,
            margin: 500,
        };
        let working = BucketStatus {
            now_ms: 60_000,
            progress_ms: 59_000,
            ..BucketStatus::default()
        };
        let levels = [2501, 2500, 999, 499].map(|free| volume.pressure(free, true, &working));
        use DiskPressureLevel::{Hold, Hurry, Offload};
        assert_eq!(levels, [DiskPressureLevel::None, Offload, Hurry, Hold]);
        assert_eq!(
            volume.pressure(499, false, &working),
            DiskPressureLevel::None
        );
        let failing = BucketStatus {
            failure: Some("away".into()),
            ..working.clone()
        };
        let hanging = BucketStatus {
            progress_ms: 50_000,
            ..working
        };
        for status in [failing, hanging] {
            assert_eq!(volume.pressure(499, true, &status), Hurry);
        }
    }
}

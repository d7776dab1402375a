//! Decides when low disk space triggers automatic offloading.

use crate::Status;

/// Publishes are paused for offloading only if an upload has finished or a file was offloaded
/// within this many milliseconds.
const PROGRESS_MS: u64 = 10_000;

/// Size and offload thresholds of the volume that holds the data directory.
#[derive(Copy, Clone, Debug)]
pub struct Volume {
    /// Size of the volume in bytes.
    pub size: u64,
    /// Disk usage in percent above which files are offloaded.
    pub percent: u64,
    /// Free bytes that the logs and their sort jobs need to keep running briefly without rejecting
    /// writes.
    pub margin: u64,
}

/// The level of disk pressure. Each level includes the measures of the lower levels.
#[derive(Copy, Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Pressure {
    /// No disk pressure: files are offloaded only by offload policies.
    #[default]
    None,
    /// Files that are sorted and uploaded are removed from the disk.
    Offload,
    /// Sort jobs and backup rounds run immediately instead of on schedule, and index files are
    /// offloaded too.
    Hurry,
    /// Publishes are paused until space is freed, to avoid rejecting them.
    Hold,
}

impl Volume {
    /// Returns the pressure level for `free` bytes of free space. `can_move` says whether any file
    /// can eventually be offloaded.
    pub fn pressure(&self, free: u64, can_move: bool, status: &Status) -> Pressure {
        let is_working = status.failure.is_none()
            && status.now_ms.saturating_sub(status.progress_ms) < PROGRESS_MS;
        let used = self.size.saturating_sub(free);
        match () {
            () if !can_move => Pressure::None,
            () if free < self.margin && is_working => Pressure::Hold,
            () if free < 2 * self.margin => Pressure::Hurry,
            () if used >= self.size / 100 * self.percent => Pressure::Offload,
            () => Pressure::None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn publishes_wait_only_for_a_bucket_that_makes_room() {
        let volume = Volume {
            size: 10_000,
            percent: 75,
            margin: 500,
        };
        let working = Status {
            now_ms: 60_000,
            progress_ms: 59_000,
            ..Status::default()
        };
        let levels = [2501, 2500, 999, 499].map(|free| volume.pressure(free, true, &working));
        use Pressure::{Hold, Hurry, Offload};
        assert_eq!(levels, [Pressure::None, Offload, Hurry, Hold]);
        assert_eq!(volume.pressure(499, false, &working), Pressure::None);
        let failing = Status {
            failure: Some("away".into()),
            ..working.clone()
        };
        let hanging = Status {
            progress_ms: 50_000,
            ..working
        };
        for status in [failing, hanging] {
            assert_eq!(volume.pressure(499, true, &status), Hurry);
        }
    }
}

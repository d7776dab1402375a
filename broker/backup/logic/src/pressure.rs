//! When files leave the disk by themselves.

use crate::Status;

/// Publishes are held only if an upload has ended, or a file has left the disk, within so many milliseconds.
const PROGRESS_MS: u64 = 10_000;

/// The volume of the data directory.
#[derive(Copy, Clone, Debug)]
pub struct Volume {
    /// Its size, bytes.
    pub size: u64,
    /// The percentage of it above which files are offloaded.
    pub percent: u64,
    /// Free bytes that the logs and their sorts need to go on for a moment without refusing anything.
    pub margin: u64,
}

/// What the disk asks for. Each level includes those before it.
#[derive(Copy, Clone, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub enum Pressure {
    /// Only policies offload.
    #[default]
    None,
    /// Files that are sorted and uploaded leave the disk.
    Offload,
    /// Sorts and rounds do not wait for their time, and indexes leave the disk too.
    Hurry,
    /// Publishes wait, so that they need not be refused.
    Hold,
}

impl Volume {
    /// The pressure with so many bytes `free`, if some file `can_move` off the disk sooner or later.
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

//! Versions of the storage format, and the features that a broker may write in each version.
//!
//! A data directory, its backup and a cluster each have one [`Format`]. Any stored data that an
//! earlier release would not understand is a [`Feature`], and is written only if [`Format::allows`]
//! it.

use std::fmt;

/// The version of the storage format. Each Vela release reads all formats up to its newest.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Format(u32);

/// A kind of stored data that releases with an earlier format would reject, lose or misread.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum Feature {
    /// Typed attributes of topics, producers and subscriptions, in place of named byte strings.
    Attributes,
}

impl Feature {
    /// Returns the first format that supports this feature. A format never gains further features
    /// once it is released.
    pub const fn format(self) -> Format {
        Format(match self {
            Self::Attributes => 12,
        })
    }
}

/// The format of data that has stored no number from 10 on, unless it is of 0.1.0 or 0.2.0.
const FORMAT_9: Format = Format(9);
/// The numbers that a cluster and a backup have stored for format 9. Later formats use the same
/// number everywhere.
const FORMAT_9_IN_CLUSTER: u32 = 7;
const FORMAT_9_IN_BACKUP: u32 = 5;

impl Format {
    /// The oldest format that this release writes, and that data keeps until `vela upgrade`. Older
    /// data is [raised](Self::continued) before the first write.
    pub const OLDEST_KEPT: Self = Self(11);
    /// The format of new installations, and the newest format that this release reads.
    pub const NEWEST: Self = Self(12);

    /// Returns whether data in this format may use `feature`.
    #[inline]
    pub const fn allows(self, feature: Feature) -> bool {
        self.0 >= feature.format().0
    }

    /// Returns the format number that operators see and that the data stores.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Returns the format in which data of this format is continued. Data older than format 9 goes
    /// to the newest, because the release that wrote it reads neither of the two.
    #[must_use]
    pub fn continued(self) -> Self {
        match self < FORMAT_9 {
            true => Self::NEWEST,
            false => self.max(Self::OLDEST_KEPT),
        }
    }

    /// Returns the format in which a data directory that has stored this number is continued.
    pub fn of_directory(stored: u32) -> Self {
        Self(stored).continued()
    }

    /// Returns whether a backup that has stored this number is older than format 9.
    pub fn is_outdated_backup(stored: u32) -> bool {
        stored < FORMAT_9_IN_BACKUP
    }

    /// Returns the lowest format that may continue a backup that has stored this number.
    pub fn of_backup(stored: u32) -> Self {
        Self(stored).max(Self::OLDEST_KEPT)
    }

    /// Returns the format of a cluster that has stored this number.
    pub const fn of_cluster(stored: u32) -> Self {
        match stored {
            FORMAT_9_IN_CLUSTER => FORMAT_9,
            other => Self(other),
        }
    }

    /// Returns whether `stored` is a format number that this or an earlier release writes to a
    /// backup.
    pub fn is_known_in_backup(stored: u32) -> bool {
        (1..=FORMAT_9_IN_BACKUP).contains(&stored)
            || (FORMAT_9.0 + 1..=Self::NEWEST.0).contains(&stored)
    }

    /// Returns whether a rollback is possible, that is, whether a release without the newest format
    /// can still open the data.
    pub fn can_go_back(self) -> bool {
        self < Self::NEWEST
    }

    /// Returns a message for the operator with the format number and whether a rollback is
    /// possible.
    pub fn describe(self) -> String {
        let back = "so you can still roll back to any version that supports this format";
        let next = Self::NEWEST;
        let rest = if !self.can_go_back() {
            "the newest that this version of Vela supports".to_owned()
        } else {
            format!("{back}. `vela upgrade` raises it to {next}, which cannot be undone")
        };
        format!("The stored data has format {self}, {rest}.")
    }
}

/// The default format allows only the features that need no `vela upgrade`.
impl Default for Format {
    fn default() -> Self {
        Self::OLDEST_KEPT
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_that_stores_had_for_format_9_are_continued_in_format_11() {
        assert_eq!(Format::of_backup(5), Format::OLDEST_KEPT);
        assert_eq!(Format::of_cluster(7).continued(), Format::OLDEST_KEPT);
        assert_eq!(Format::of_cluster(6).continued(), Format::NEWEST);
    }

    #[test]
    fn only_a_format_that_is_not_written_is_raised() {
        let continued = (1..=12).map(|it| Format::of_directory(it).number());
        let expected = [12, 12, 12, 12, 12, 12, 12, 12, 11, 11, 11, 12];
        assert_eq!(Vec::from_iter(continued), expected);
    }

    #[test]
    fn a_number_that_no_version_stores_in_a_backup_is_unknown() {
        let unknown = (0..=Format::NEWEST.0 + 1).filter(|it| !Format::is_known_in_backup(*it));
        assert_eq!(
            Vec::from_iter(unknown),
            [0, 6, 7, 8, 9, Format::NEWEST.0 + 1]
        );
    }
}

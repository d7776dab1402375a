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
    /// Restore points of a cluster. With this feature, only the leader deletes objects.
    RestorePoints,
    /// A broker's write-ahead journal in a different store than the cluster was created with, such
    /// as PostgreSQL.
    Detours,
    /// Catalog files, which store the state of idle topics.
    Catalogs,
    /// Acknowledged and aborted entries stored as bitmaps.
    Bitmaps,
    /// The index of delivery times for delayed messages, and the position in that index at which
    /// each subscription resumes.
    Schedules,
    /// Persisted redelivery counts.
    RedeliveryCounts,
    /// Geo-replication cursors, the positions by which replicated entries are deduplicated, and
    /// migrations to other clusters.
    Replication,
    /// Scalable topics.
    ScalableTopics,
    /// Copies of the format number in each restore point of a backup and in a second file of a data
    /// directory, so that a restore or repair preserves the format.
    FormatCopies,
    /// Schema versions stored under separate keys, which survive the deletion of the schema.
    SchemaKeys,
    /// Acknowledgments that are replicated between regions by the entries' original positions, and
    /// each region's stored state about the other regions.
    RegionState,
    /// The requests between brokers by which a segment of a scalable topic passes on its epoch,
    /// fenced producers and sequence ids to its child segments.
    SegmentHeritage,
    /// The metadata keys of packages, and the topics that store their files.
    Packages,
    /// Typed attributes of topics, producers and subscriptions, in place of named byte strings.
    Attributes,
}

impl Feature {
    /// Returns the first format that supports this feature. A format never gains further features
    /// once it is released.
    pub const fn format(self) -> Format {
        Format(match self {
            // Only clusters run in formats below `Format::OLDEST_KEPT`, so these are the format
            // numbers that clusters store.
            Self::RestorePoints => 2,
            Self::Detours => 3,
            Self::Catalogs | Self::Bitmaps => 4,
            Self::Schedules | Self::RedeliveryCounts => 5,
            Self::Replication => 6,
            Self::ScalableTopics => 9,
            Self::FormatCopies => 10,
            Self::SchemaKeys | Self::RegionState | Self::SegmentHeritage | Self::Packages => 11,
            Self::Attributes => 12,
        })
    }
}

/// The numbers that a cluster and a backup store for [`Format::OLDEST_KEPT`]. Later formats use the
/// same number everywhere.
const OLDEST_KEPT_IN_CLUSTER: u32 = 7;
const OLDEST_KEPT_IN_BACKUP: u32 = 5;

impl Format {
    /// The oldest format that data keeps until `vela upgrade`. Older data is raised to
    /// [`Self::NEWEST`] automatically.
    pub const OLDEST_KEPT: Self = Self(9);
    /// The format of new installations, and the newest format that this release reads.
    pub const NEWEST: Self = Self(12);

    /// Returns whether data in this format may use `feature`.
    #[inline]
    pub const fn allows(self, feature: Feature) -> bool {
        self.0 >= feature.format().0
    }

    /// Like [`Self::allows`], for a feature that a user has requested.
    ///
    /// # Errors
    /// Returns an error that tells the user how to upgrade the format.
    pub const fn require(self, feature: Feature) -> Result<(), StorageFormatTooOldError> {
        match self.allows(feature) {
            true => Ok(()),
            false => Err(StorageFormatTooOldError {
                found: self,
                needed: feature.format(),
            }),
        }
    }

    /// Returns the format number that operators see and that a data directory stores.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// Returns the format in which data of this format is continued.
    #[must_use]
    pub fn continued(self) -> Self {
        match self < Self::OLDEST_KEPT {
            true => Self::NEWEST,
            false => self,
        }
    }

    /// Returns the format in which a data directory that has stored this number is continued.
    pub fn of_directory(stored: u32) -> Self {
        Self(stored).continued()
    }

    /// Returns whether a backup that has stored this number is older than [`Self::OLDEST_KEPT`].
    pub fn is_outdated_backup(stored: u32) -> bool {
        stored < OLDEST_KEPT_IN_BACKUP
    }

    /// Returns the lowest format that may continue a backup that has stored this number.
    pub fn of_backup(stored: u32) -> Self {
        Self(stored).max(Self::OLDEST_KEPT)
    }

    /// Returns the format of a cluster that has stored this number.
    pub const fn of_cluster(stored: u32) -> Self {
        match stored {
            OLDEST_KEPT_IN_CLUSTER => Self::OLDEST_KEPT,
            other => Self(other),
        }
    }

    /// Returns the number that a cluster stores for this format.
    pub const fn in_cluster(self) -> u32 {
        match self {
            Self::OLDEST_KEPT => OLDEST_KEPT_IN_CLUSTER,
            Self(other) => other,
        }
    }

    /// Returns the number that a backup stores for this format.
    pub fn in_backup(self) -> u32 {
        match self > Self::OLDEST_KEPT {
            true => self.0,
            false => OLDEST_KEPT_IN_BACKUP,
        }
    }

    /// Returns whether `stored` is a format number that this or an earlier release writes to a
    /// backup.
    pub fn is_known_in_backup(stored: u32) -> bool {
        (1..=OLDEST_KEPT_IN_BACKUP).contains(&stored)
            || (Self::OLDEST_KEPT.0 + 1..=Self::NEWEST.0).contains(&stored)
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
        } else if self < Self::OLDEST_KEPT {
            format!("{back}. It is raised to {next} automatically when all brokers are upgraded")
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

/// The error for a feature that needs a newer format than the stored data has. Its message is meant
/// to follow the feature's name.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct StorageFormatTooOldError {
    found: Format,
    needed: Format,
}

impl fmt::Display for StorageFormatTooOldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, needed } = *self;
        let remedy = match needed > Format::OLDEST_KEPT {
            true => "run `vela upgrade`, after which earlier versions cannot open the data",
            false => {
                "the format is raised automatically when all brokers of this cluster are upgraded"
            }
        };
        write!(
            f,
            "needs format {needed}, and the stored data has format {found}: {remedy}"
        )
    }
}

impl std::error::Error for StorageFormatTooOldError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_keep_their_released_numbers_and_share_later_ones() {
        let stored = |it: Format| [it.number(), it.in_backup(), it.in_cluster()];
        assert_eq!(stored(Format::OLDEST_KEPT), [9, 5, 7]);
        assert_eq!(stored(Format::NEWEST), [Format::NEWEST.number(); 3]);
        for format in [Format::OLDEST_KEPT, Format::NEWEST] {
            assert_eq!(Format::of_backup(format.in_backup()), format);
            assert_eq!(Format::of_cluster(format.in_cluster()), format);
        }
    }

    #[test]
    fn only_a_format_that_cannot_be_kept_is_raised_and_then_to_the_newest() {
        let continued = (1..=12).map(|it| Format::of_directory(it).number());
        let expected = [12, 12, 12, 12, 12, 12, 12, 12, 9, 10, 11, 12];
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

    #[test]
    fn a_refusal_names_the_command_only_if_the_format_waits_for_it() {
        let refusal = |it: Format, feature| it.require(feature).err().map(|it| it.to_string());
        let names = |it, feature| refusal(it, feature).map(|it| it.contains("`vela upgrade`"));
        assert_eq!(
            names(Format::OLDEST_KEPT, Feature::FormatCopies),
            Some(true)
        );
        assert_eq!(names(Format(6), Feature::ScalableTopics), Some(false));
        assert_eq!(names(Format::OLDEST_KEPT, Feature::ScalableTopics), None);
    }
}

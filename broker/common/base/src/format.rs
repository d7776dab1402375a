//! The format of stored data, and what a broker may write in each.
//!
//! A data directory, its backup and a cluster have one [`Format`]. Whatever an earlier version would not know is a
//! [`Feature`], and is written only where [`Format::allows`] it.

use std::fmt;

/// The format of stored data. Each version of Vela reads all formats up to its newest.
#[derive(Copy, Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Format(u32);

/// Something stored that versions of earlier formats would refuse, lose or misread.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum Feature {
    /// Restore points of a cluster. With them only the leader deletes objects.
    RestorePoints,
    /// A journal in another store than the cluster was made with.
    Detours,
    /// Catalogs of idle topics.
    Catalogs,
    /// Acknowledged and aborted entries as bitmaps.
    Bitmaps,
    /// The index of delivery times, and bookmarks in it.
    Schedules,
    /// Redelivery counts.
    RedeliveryCounts,
    /// Replicators, their marks, and migrations to other clusters.
    Replication,
    /// Scalable topics.
    ScalableTopics,
    /// The format itself in each restore point of a backup and in a second file of a directory, so that a restore and a
    /// repair keep it.
    FormatCopies,
    /// Versions of a schema in keys of their own, which outlast a deletion of the schema.
    SchemaKeys,
    /// Acknowledgments that travel between regions by their origins, and what regions know of each other.
    RegionState,
    /// What a segment passes on to its children.
    SegmentHeritage,
    /// The keys of packages, and the topics with their files.
    Packages,
}

impl Feature {
    /// The first format that has it. A format that is on the main branch gets no further feature.
    pub const fn format(self) -> Format {
        Format(match self {
            // Only a cluster runs in a format below `Format::AUTOMATIC`, so these numbers are those of clusters.
            Self::RestorePoints => 2,
            Self::Detours => 3,
            Self::Catalogs | Self::Bitmaps => 4,
            Self::Schedules | Self::RedeliveryCounts => 5,
            Self::Replication => 6,
            Self::ScalableTopics => 9,
            Self::FormatCopies => 10,
            Self::SchemaKeys | Self::RegionState | Self::SegmentHeritage | Self::Packages => 11,
        })
    }
}

/// The numbers that a cluster and a backup store for [`Format::AUTOMATIC`]. Later formats have one number everywhere.
const AUTOMATIC_IN_CLUSTER: u32 = 7;
const AUTOMATIC_IN_BACKUP: u32 = 5;

impl Format {
    /// Older data rises to this format by itself. Only `vela upgrade` goes beyond it.
    pub const AUTOMATIC: Self = Self(9);
    /// The format of new installations, and the last that this version reads.
    pub const NEWEST: Self = Self(11);

    /// Whether data of this format may have the feature.
    #[inline]
    pub const fn allows(self, feature: Feature) -> bool {
        self.0 >= feature.format().0
    }

    /// [`Self::allows`] for a feature that a user has asked for.
    ///
    /// # Errors
    /// What the user has to do first.
    pub const fn require(self, feature: Feature) -> Result<(), TooOld> {
        match self.allows(feature) {
            true => Ok(()),
            false => Err(TooOld {
                found: self,
                needed: feature.format(),
            }),
        }
    }

    /// The number that operators see, and that a data directory stores.
    pub const fn number(self) -> u32 {
        self.0
    }

    /// The format in which a directory or a backup that has stored this number is continued.
    pub fn of_single_broker(stored: u32) -> Self {
        Self(stored).max(Self::AUTOMATIC)
    }

    /// The format of a cluster that has stored this number.
    pub const fn of_cluster(stored: u32) -> Self {
        match stored {
            AUTOMATIC_IN_CLUSTER => Self::AUTOMATIC,
            other => Self(other),
        }
    }

    /// The number that a cluster stores.
    pub const fn in_cluster(self) -> u32 {
        match self {
            Self::AUTOMATIC => AUTOMATIC_IN_CLUSTER,
            Self(other) => other,
        }
    }

    /// The number that a backup stores.
    pub fn in_backup(self) -> u32 {
        match self > Self::AUTOMATIC {
            true => self.0,
            false => AUTOMATIC_IN_BACKUP,
        }
    }

    /// Whether this version or an earlier one stores this number in a backup.
    pub fn is_known_in_backup(stored: u32) -> bool {
        (1..=AUTOMATIC_IN_BACKUP).contains(&stored)
            || (Self::AUTOMATIC.0 + 1..=Self::NEWEST.0).contains(&stored)
    }

    /// Whether a version that lacks the newest format still opens the data.
    pub fn can_go_back(self) -> bool {
        self < Self::NEWEST
    }

    /// Tells the operator the number, and whether there is a way back.
    pub fn describe(self) -> String {
        let back = "so you can still roll back to any version that supports this format";
        let rest = if !self.can_go_back() {
            "the newest that this version of Vela supports".to_owned()
        } else if self < Self::AUTOMATIC {
            let next = Self::AUTOMATIC;
            format!("{back}. It is raised to {next} automatically when all brokers are upgraded")
        } else {
            let next = Self::NEWEST;
            format!("{back}. `vela upgrade` raises it to {next}, which cannot be undone")
        };
        format!("The stored data has format {self}, {rest}.")
    }
}

/// Code that is told no format writes nothing that needs `vela upgrade`.
impl Default for Format {
    fn default() -> Self {
        Self::AUTOMATIC
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A feature needs a newer format than the data has. The text follows the feature's name.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub struct TooOld {
    found: Format,
    needed: Format,
}

impl fmt::Display for TooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { found, needed } = *self;
        let remedy = match needed > Format::AUTOMATIC {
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

impl std::error::Error for TooOld {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_keep_their_released_numbers_and_share_later_ones() {
        let stored = |it: Format| [it.number(), it.in_backup(), it.in_cluster()];
        assert_eq!(stored(Format::AUTOMATIC), [9, 5, 7]);
        assert_eq!(stored(Format::NEWEST), [Format::NEWEST.number(); 3]);
        for format in [Format::AUTOMATIC, Format::NEWEST] {
            assert_eq!(Format::of_single_broker(format.in_backup()), format);
            assert_eq!(Format::of_cluster(format.in_cluster()), format);
        }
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
        assert_eq!(names(Format::AUTOMATIC, Feature::FormatCopies), Some(true));
        assert_eq!(names(Format(6), Feature::ScalableTopics), Some(false));
        assert_eq!(names(Format::AUTOMATIC, Feature::ScalableTopics), None);
    }
}

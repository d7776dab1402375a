//! The merge policy: chooses which sorted tables to merge next, and which of their files to rewrite
//! and delete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{DATA_HEADER_LEN, ShardFileId, SortedTable};
use crate::block::PAGE;

/// A table merge does not rewrite a file to reclaim space if topics still retain at least this
/// percentage of its bytes, unless the disk is full.
pub const DENSE_PERCENT: u64 = 80;
/// The same percentage while publishes are rejected for lack of disk space.
pub const FULL_DISK_PERCENT: u64 = 90;
/// Number of sorted tables that are merged at once if the merge copies much data. They must have
/// the same level, meaning that they were merged equally often. Each level copies a short range of
/// a topic's entries once, and makes it this many times longer.
pub const FAN_IN: usize = 16;
/// Number of sorted tables that are merged at once if the merge rewrites little more than their
/// index files. They must have the same level, meaning that they were merged equally often.
const INDEX_FAN_IN: usize = 4;
/// Maximum number of sorted tables in one merge. Each needs memory for read-ahead.
const TABLES_MAX: usize = 64;
/// Maximum number of files that one sorted table may reference, because their list must fit into a
/// log record. A table at this limit is not merged further.
const SOURCES_MAX: usize = 32_768;
/// Every table merge rewrites data files smaller than `1 / SMALL_SHARE` of a log segment, so that
/// small files do not accumulate.
const SMALL_SHARE: u64 = 64;
/// A table merge that reclaims disk space copies up to one log segment's size, or `1 / ROUND_SHARE`
/// of all retained bytes if that is more.
const ROUND_SHARE: u64 = 64;
/// A table merge that reclaims disk space rewrites at most this many bytes of delayed-entry indexes
/// per byte freed.
const SCHEDULE_FACTOR: u64 = 3;

/// A merge of sorted tables, as chosen by the merge policy.
#[derive(Debug, Eq, PartialEq)]
pub struct SortedTableMergePlan {
    /// The adjacent sorted tables to merge, oldest first.
    pub tables: Vec<Arc<SortedTable>>,
    /// The files whose still retained entries the merge copies out, so that the files can be
    /// deleted.
    pub empty: BTreeSet<ShardFileId>,
    /// The level of the new sorted table; see [`SortedTable::level`], which counts how often its
    /// entries were merged.
    pub level: u8,
}

impl SortedTableMergePlan {
    /// Returns a merge that only rewrites the index of `table`.
    pub fn index_of(table: &Arc<SortedTable>) -> Self {
        Self {
            tables: vec![Arc::clone(table)],
            empty: BTreeSet::new(),
            level: table.level,
        }
    }

    /// Returns the estimated number of bytes that the merge writes.
    pub fn bytes(&self) -> u64 {
        let sources = self.tables.iter().flat_map(|table| &table.sources);
        let copied = sources.filter(|source| self.empty.contains(&source.file));
        let indexes = self.tables.iter().map(|table| table.index_bytes());
        copied.map(|source| source.live).chain(indexes).sum()
    }
}

fn sources(tables: &[Arc<SortedTable>]) -> usize {
    tables.iter().map(|table| table.sources.len()).sum()
}

/// Chooses a merge that keeps the number of sorted tables logarithmic: the oldest tables of the
/// lowest [level](SortedTable::level) that has enough of them. `is_stuck` reports whether a file is
/// damaged.
pub fn by_number(
    tables: &[Arc<SortedTable>],
    segment_bytes: u64,
    is_stuck: impl Fn(ShardFileId) -> bool,
) -> Option<SortedTableMergePlan> {
    let can_merge = |table: &SortedTable| {
        !is_stuck(ShardFileId::index(table.id)) && table.sources.len() <= SOURCES_MAX / INDEX_FAN_IN
    };
    let levels = tables.chunk_by(|a, b| a.level == b.level && can_merge(a) && can_merge(b));
    levels.rev().find_map(|level| {
        let mut tables = level.get(..TABLES_MAX).unwrap_or(level);
        let wanted = tables.len();
        while sources(tables) > SOURCES_MAX {
            tables = tables.split_last()?.1;
        }
        let all = tables.iter().flat_map(|table| &table.sources);
        let empty = all.filter(|source| {
            let is_small = (1..segment_bytes / SMALL_SHARE).contains(&source.bytes);
            (source.file.has_short_pieces() || is_small) && !is_stuck(source.file)
        });
        let choice = SortedTableMergePlan {
            tables: tables.to_vec(),
            empty: empty.map(|source| source.file).collect(),
            level: tables.first()?.level.saturating_add(1),
        };
        let live: u64 = tables.iter().map(|table| table.live()).sum();
        let is_cheap = choice.bytes() * 8 < live;
        (wanted >= if is_cheap { INDEX_FAN_IN } else { FAN_IN }).then_some(choice)
    })
}

/// Parameters for choosing a merge of sorted tables that reclaims disk space.
#[derive(Copy, Clone, Debug)]
pub struct SpaceReclaimParams {
    /// The size of a log segment, in bytes.
    pub segment_bytes: u64,
    /// A file is rewritten only if topics still retain less than this percentage of its bytes.
    pub percent: u64,
    /// Set if disk space is low or the last table merge failed. Only one file is then rewritten at
    /// a time, and any log segment with little retained data qualifies.
    pub one_file: bool,
}

/// The total and still retained (live) bytes of a file, summed over all sorted tables that
/// reference it.
struct FileLiveBytesStats {
    bytes: u64,
    live: u64,
    /// The list positions of the first and last sorted table that reference the file.
    tables: (usize, usize),
}

impl FileLiveBytesStats {
    fn waste(&self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }

    fn percent_alive(&self) -> u64 {
        self.live.saturating_mul(100) / self.bytes.max(1)
    }
}

/// Returns whether `wasted` bytes of obsolete entries exceed the tolerated amount, which is a fifth
/// of the retained (`live`) bytes plus half a log segment. With [`FULL_DISK_PERCENT`] as `percent`,
/// it is one log segment.
pub fn is_wasteful(wasted: u64, live: u64, segment_bytes: u64, percent: u64) -> bool {
    wasted > live / 5 + segment_bytes / 2 || (percent > DENSE_PERCENT && wasted > segment_bytes)
}

/// Returns the usage of the undamaged files that a merge of `tables` could free.
fn file_usage(
    tables: &[Arc<SortedTable>],
    segment: impl Fn(u64) -> Option<u64>,
    is_stuck: impl Fn(ShardFileId) -> bool,
) -> BTreeMap<ShardFileId, FileLiveBytesStats> {
    let mut files = BTreeMap::<ShardFileId, FileLiveBytesStats>::new();
    for (index, table) in tables.iter().enumerate() {
        for source in &table.sources {
            // Do not count the header and padding as waste, because a rewritten file would have
            // them too.
            let sorted = source.bytes.saturating_sub((DATA_HEADER_LEN + PAGE) as u64);
            let bytes = source.file.as_segment().map_or(Some(sorted), &segment);
            if let Some(bytes) = bytes.filter(|_| !is_stuck(source.file)) {
                let (live, tables) = (0, (index, index));
                let used = files.entry(source.file).or_insert(FileLiveBytesStats {
                    bytes,
                    live,
                    tables,
                });
                (used.live, used.tables.1) = (used.live + source.live, index);
            }
        }
    }
    files
}

/// Chooses a table merge that rewrites the files with the least retained data, if too much space is
/// wasted. `segment` returns the size of a log segment if only sorted tables keep it from being
/// deleted.
pub fn by_waste(
    tables: &[Arc<SortedTable>],
    reclaim: SpaceReclaimParams,
    segment: impl Fn(u64) -> Option<u64>,
    is_stuck: impl Fn(ShardFileId) -> bool,
) -> Option<SortedTableMergePlan> {
    let files = file_usage(tables, segment, &is_stuck);
    let live: u64 = tables.iter().map(|table| table.live()).sum();
    let mut wasted: u64 = files.values().map(FileLiveBytesStats::waste).sum();
    let span = |used: &FileLiveBytesStats| {
        tables
            .get(used.tables.0..=used.tables.1)
            .unwrap_or_default()
    };
    let can_merge = |used: &FileLiveBytesStats| {
        let is_damaged = |table: &Arc<SortedTable>| is_stuck(ShardFileId::index(table.id));
        sources(span(used)) <= SOURCES_MAX && !span(used).iter().any(is_damaged)
    };
    let mut thin: Vec<_> = files.into_iter().collect();
    thin.retain(|(_, used)| used.percent_alive() < reclaim.percent && can_merge(used));
    match reclaim.one_file {
        true => thin.retain(|(_, it)| schedule_bytes(span(it)) <= SCHEDULE_FACTOR * it.waste()),
        false => keep_worthwhile(&mut thin, tables),
    }
    thin.sort_by_key(|(_, used)| used.percent_alive());
    let (_, sparsest) = thin.first()?;
    let ((first, last), tables) = (sparsest.tables, span(sparsest));
    // Account for the sorted tables' index files, which the merge rewrites however little data it
    // copies.
    let indexes: u64 = tables.iter().map(|table| table.index_bytes()).sum();
    let mut room = match reclaim.one_file {
        true => 1,
        false => (reclaim.segment_bytes.max(live / ROUND_SHARE)).max(8 * indexes),
    };
    let mut empty = BTreeSet::new();
    for (file, used) in &thin {
        let is_thin_segment = file.as_segment().is_some() && used.percent_alive() < DENSE_PERCENT;
        let is_needed = (reclaim.one_file && is_thin_segment)
            || (schedule_bytes(tables) > 0 && !empty.is_empty());
        let is_wasteful = is_wasteful(wasted, live, reclaim.segment_bytes, reclaim.percent);
        if room == 0 || !(is_needed || is_wasteful) {
            break;
        }
        if first <= used.tables.0 && used.tables.1 <= last {
            empty.insert(*file);
            wasted -= used.waste();
            room = room.saturating_sub(used.live);
        }
    }
    (!empty.is_empty()).then(|| SortedTableMergePlan {
        tables: tables.to_vec(),
        empty,
        level: tables.iter().map(|table| table.level).max().unwrap_or(0),
    })
}

fn schedule_bytes(tables: &[Arc<SortedTable>]) -> u64 {
    tables.iter().map(|table| table.schedule.bytes()).sum()
}

/// Narrows the candidates for rewriting in `thin` to the files whose sorted tables waste enough
/// space to justify rewriting those tables' delayed-entry indexes too.
fn keep_worthwhile(thin: &mut Vec<(ShardFileId, FileLiveBytesStats)>, tables: &[Arc<SortedTable>]) {
    let mut wasted = BTreeMap::<(usize, usize), u64>::new();
    for (_, used) in thin.iter() {
        *wasted.entry(used.tables).or_default() += used.waste();
    }
    wasted.retain(|&(first, last), bytes| {
        schedule_bytes(tables.get(first..=last).unwrap_or_default()) <= SCHEDULE_FACTOR * *bytes
    });
    thin.retain(|(_, used)| wasted.contains_key(&used.tables));
}

/// Chooses a table merge that drops the rows of trimmed entries from a large delayed-entry index.
/// Their data files were deleted without a merge, which left that index unchanged.
pub fn by_schedule(
    tables: &[Arc<SortedTable>],
    segment_bytes: u64,
    is_stuck: impl Fn(ShardFileId) -> bool,
) -> Option<SortedTableMergePlan> {
    let is_due = |table: &&Arc<SortedTable>| {
        table.schedule.bytes() > segment_bytes / 2
            && table.schedule.is_outdated(table.live())
            && !is_stuck(ShardFileId::index(table.id))
    };
    tables
        .iter()
        .find(is_due)
        .map(SortedTableMergePlan::index_of)
}

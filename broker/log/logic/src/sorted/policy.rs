//! Which tables are merged next, and which files that empties.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{DATA_HEADER_LEN, FileId, Table};
use crate::block::PAGE;

/// A file with at least this percentage of live bytes is never emptied for its room.
pub const DENSE_PERCENT: u64 = 80;
/// Tables of one level that are merged, if that copies much. Each level then copies a short piece once, and makes it so
/// many times longer.
pub const FAN_IN: usize = 16;
/// The same if the merge rewrites little more than the indexes.
const INDEX_FAN_IN: usize = 4;
/// Tables of one merge, at most. Each takes memory for reading ahead.
const TABLES_MAX: usize = 64;
/// Files that one table may point into: their list has to fit into a record. Such a table is not merged further.
const SOURCES_MAX: usize = 32_768;
/// A sorted file below this fraction of a segment is emptied by every merge, so that files do not pile up.
const SMALL_SHARE: u64 = 64;
/// One merge for room copies a segment's worth, or this fraction of all live bytes if that is more.
const ROUND_SHARE: u64 = 64;
/// A merge for room rewrites at most so many bytes of schedules for each byte that it frees.
const SCHEDULE_FACTOR: u64 = 3;

/// A merge that is due.
#[derive(Debug, Eq, PartialEq)]
pub struct Choice {
    /// Adjacent tables, oldest first.
    pub tables: Vec<Arc<Table>>,
    /// The files to empty.
    pub empty: BTreeSet<FileId>,
    /// The level of the new table.
    pub level: u8,
}

impl Choice {
    /// The merge that only writes the index of a table anew.
    pub fn index_of(table: &Arc<Table>) -> Self {
        Self {
            tables: vec![Arc::clone(table)],
            empty: BTreeSet::new(),
            level: table.level,
        }
    }

    /// Bytes that the merge writes, about.
    pub fn bytes(&self) -> u64 {
        let sources = self.tables.iter().flat_map(|table| &table.sources);
        let copied = sources.filter(|source| self.empty.contains(&source.file));
        let indexes = self.tables.iter().map(|table| table.index_bytes());
        copied.map(|source| source.live).chain(indexes).sum()
    }
}

fn sources(tables: &[Arc<Table>]) -> usize {
    tables.iter().map(|table| table.sources.len()).sum()
}

/// The merge that keeps the number of tables logarithmic: the oldest tables of the lowest level that has enough.
/// `is_stuck` says which files are damaged.
pub fn by_number(
    tables: &[Arc<Table>],
    segment_bytes: u64,
    is_stuck: impl Fn(FileId) -> bool,
) -> Option<Choice> {
    let can_merge = |table: &Table| {
        !is_stuck(FileId::index(table.id)) && table.sources.len() <= SOURCES_MAX / INDEX_FAN_IN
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
        let choice = Choice {
            tables: tables.to_vec(),
            empty: empty.map(|source| source.file).collect(),
            level: tables.first()?.level.saturating_add(1),
        };
        let live: u64 = tables.iter().map(|table| table.live()).sum();
        let is_cheap = choice.bytes() * 8 < live;
        (wanted >= if is_cheap { INDEX_FAN_IN } else { FAN_IN }).then_some(choice)
    })
}

/// How a shard frees room.
#[derive(Copy, Clone, Debug)]
pub struct Reclaim {
    /// The size of a segment, bytes.
    pub segment_bytes: u64,
    /// Only files that are less alive than this are emptied.
    pub percent: u64,
    /// Room is short, or the last merge has failed: one file is emptied at a time, and any thin segment is worth it.
    pub one_file: bool,
}

/// A file, as all tables use it.
struct Use {
    bytes: u64,
    live: u64,
    /// The indexes of the first and the last table that point into it.
    tables: (usize, usize),
}

impl Use {
    fn waste(&self) -> u64 {
        self.bytes.saturating_sub(self.live)
    }

    fn percent_alive(&self) -> u64 {
        self.live.saturating_mul(100) / self.bytes.max(1)
    }
}

/// Whether files with so many `live` bytes waste too much: more than a fifth of these and half a segment.
pub fn is_wasteful(wasted: u64, live: u64, segment_bytes: u64) -> bool {
    wasted > live / 5 + segment_bytes / 2
}

/// The merge that empties the sparsest files, if the files waste too much. `segment` gives the size of a segment that
/// would go if no table needed it.
pub fn by_waste(
    tables: &[Arc<Table>],
    reclaim: Reclaim,
    segment: impl Fn(u64) -> Option<u64>,
    is_stuck: impl Fn(FileId) -> bool,
) -> Option<Choice> {
    let mut files = BTreeMap::<FileId, Use>::new();
    for (index, table) in tables.iter().enumerate() {
        for source in &table.sources {
            // A copy would have a header and padding, too.
            let sorted = source.bytes.saturating_sub((DATA_HEADER_LEN + PAGE) as u64);
            let bytes = source.file.as_segment().map_or(Some(sorted), &segment);
            if let Some(bytes) = bytes.filter(|_| !is_stuck(source.file)) {
                let (live, tables) = (0, (index, index));
                let used = files.entry(source.file).or_insert(Use {
                    bytes,
                    live,
                    tables,
                });
                (used.live, used.tables.1) = (used.live + source.live, index);
            }
        }
    }
    let live: u64 = tables.iter().map(|table| table.live()).sum();
    let mut wasted: u64 = files.values().map(Use::waste).sum();
    let span = |used: &Use| {
        tables
            .get(used.tables.0..=used.tables.1)
            .unwrap_or_default()
    };
    let can_merge = |used: &Use| {
        let is_damaged = |table: &Arc<Table>| is_stuck(FileId::index(table.id));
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
    // The merge rewrites the indexes of its tables, however little it copies.
    let indexes: u64 = tables.iter().map(|table| table.index_bytes()).sum();
    let mut room = match reclaim.one_file {
        true => 1,
        false => (reclaim.segment_bytes.max(live / ROUND_SHARE)).max(8 * indexes),
    };
    let mut empty = BTreeSet::new();
    for (file, used) in &thin {
        let is_needed = (reclaim.one_file && file.as_segment().is_some())
            || (schedule_bytes(tables) > 0 && !empty.is_empty());
        if room == 0 || !(is_needed || is_wasteful(wasted, live, reclaim.segment_bytes)) {
            break;
        }
        if first <= used.tables.0 && used.tables.1 <= last {
            empty.insert(*file);
            wasted -= used.waste();
            room = room.saturating_sub(used.live);
        }
    }
    (!empty.is_empty()).then(|| Choice {
        tables: tables.to_vec(),
        empty,
        level: tables.iter().map(|table| table.level).max().unwrap_or(0),
    })
}

fn schedule_bytes(tables: &[Arc<Table>]) -> u64 {
    tables.iter().map(|table| table.schedule.bytes()).sum()
}

/// Keeps the thin files of those tables that waste enough to pay for writing their schedules anew.
fn keep_worthwhile(thin: &mut Vec<(FileId, Use)>, tables: &[Arc<Table>]) {
    let mut wasted = BTreeMap::<(usize, usize), u64>::new();
    for (_, used) in thin.iter() {
        *wasted.entry(used.tables).or_default() += used.waste();
    }
    wasted.retain(|&(first, last), bytes| {
        schedule_bytes(tables.get(first..=last).unwrap_or_default()) <= SCHEDULE_FACTOR * *bytes
    });
    thin.retain(|(_, used)| wasted.contains_key(&used.tables));
}

/// The merge that drops the rows of trimmed entries from a large schedule. Their data files have gone without one.
pub fn by_schedule(
    tables: &[Arc<Table>],
    segment_bytes: u64,
    is_stuck: impl Fn(FileId) -> bool,
) -> Option<Choice> {
    let is_due = |table: &&Arc<Table>| {
        table.schedule.bytes() > segment_bytes / 2
            && table.schedule.is_outdated(table.live())
            && !is_stuck(FileId::index(table.id))
    };
    tables.iter().find(is_due).map(Choice::index_of)
}

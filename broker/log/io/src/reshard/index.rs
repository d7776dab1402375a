//! Reads a new shard back, and stores its topics with the new locations of their entries.

use rustc_hash::FxHashMap;

use super::ReshardError;
use super::copy::entries;
use super::plan::{CopyProgressTracker, CopyTargetShard, ReshardedTopic, ReshardingSourceShard};
use super::table::{LedgerSizesInSortedTable, copy_sorted, read_back, written};
use vela_log::block::Block;
use vela_log::ledgers::ENTRY_OVERHEAD;
use vela_log::sorted::SortedTableList;
use vela_log::stored::ReadOnlyShardStorage;
use vela_log::wal::Checkpoint;
use vela_log::{EntryRangeInBlock, LedgerInfo, TopicId, TopicState, catalog, checkpoint};

/// The entries of one ledger in the new log.
#[derive(Default)]
struct CopiedLedgerIndex {
    /// The ledger's extents (runs of consecutive entries in one block), each with the id of the
    /// entry that follows it.
    extents: Vec<(EntryRangeInBlock, i64)>,
    bytes: u64,
}

impl CopiedLedgerIndex {
    /// Returns the extents (consecutive entries in one log block) in entry order, or `None` unless
    /// they cover exactly the ledger's entries that are not in a sorted table.
    fn extents(&mut self, ledger: &LedgerInfo) -> Option<Vec<EntryRangeInBlock>> {
        let mut extents = std::mem::take(&mut self.extents);
        extents.sort_unstable_by_key(|(extent, _)| extent.first);
        let end = (extents.iter()).try_fold(ledger.sorted.entries, |next, (extent, end)| {
            (i64::from(extent.first) == next).then_some(*end)
        })?;
        (end == ledger.entries).then(|| extents.iter().map(|(extent, _)| *extent).collect())
    }
}

type CopiedLedgerMap = FxHashMap<(TopicId, i64), CopiedLedgerIndex>;

/// Completes a new shard whose log is written, by writing its sorted table, the catalog files that
/// store its idle topics, and its checkpoint.
pub(super) async fn complete_shard(
    mut new: impl CopyTargetShard,
    mut topics: Vec<ReshardedTopic>,
    sources: &[ReshardingSourceShard<impl ReadOnlyShardStorage>],
    meter: &CopyProgressTracker<'_>,
) -> Result<(), ReshardError> {
    let (mut ledgers, mut upto) = (CopiedLedgerMap::default(), 0);
    let take = |block: &Block| {
        index_block(&mut ledgers, block);
        upto = block.seq();
        meter.report();
    };
    new.end_log(take).await?;
    let earlier = new.earlier_tables()?;
    // Store idle topics in catalog files if the old shards did, so that starting the new shards
    // needs no more memory than before.
    let stores = earlier.is_none() && sources.iter().any(|it| it.has_stored);
    let mut tables = match earlier {
        Some(tables) => tables,
        None => {
            let (none, output) = (SortedTableList::default(), new.layout().table);
            copy_sorted(sources, &topics, &new.disk(&none), output, meter).await?
        }
    };
    let sorted = read_back(&new.disk(&tables), &tables, &topics, meter).await?;
    for ReshardedTopic { state, .. } in &mut topics {
        relocate(state, &sorted, &mut ledgers)
            .ok_or_else(|| ReshardError::Mismatch(state.name.clone()))?;
    }
    let states = topics.iter().map(|topic| &topic.state);
    if stores {
        let (none, mut output) = (SortedTableList::default(), new.layout().table);
        output.table += 1;
        catalog::store_all(states.clone(), &mut tables, &new.disk(&none), output)
            .await
            .map_err(written)?;
    }
    for catalog in tables.catalog_list() {
        if catalog.scan(&new.disk(&tables)).await?.is_damaged {
            return Err(ReshardError::Mismatch(catalog.file().to_string()));
        }
    }
    let states = states.filter(|it| !tables.is_stored(it.id));
    let data =
        checkpoint::encode_as(new.format(), upto, topics.len() as TopicId, &tables, states).into();
    new.commit(Checkpoint { upto, data }).await
}

/// Updates a topic's in-memory entry index to the locations of its entries in the new shard.
/// Returns `None` if the copied entries do not match the topic.
fn relocate(
    state: &mut TopicState,
    sorted: &LedgerSizesInSortedTable,
    log: &mut CopiedLedgerMap,
) -> Option<()> {
    let (id, ledgers) = (state.id, &mut state.ledgers);
    ledgers.replace_extents(|ledger| log.entry((id, ledger.id)).or_default().extents(ledger))?;
    let table = |ledger: i64| sorted.get(&(id, ledger)).copied().unwrap_or_default();
    let bytes = |ledger| {
        let in_log = log.get(&(id, ledger)).map_or(0, |copied| copied.bytes);
        (table(ledger).bytes, in_log)
    };
    // For entries written in storage format 1, only the size of a whole ledger is exact, so skip
    // ledgers that were trimmed or from which a table merge removed acknowledged entries.
    let matches = |ledger: &LedgerInfo| {
        let (in_table, in_log) = bytes(ledger.id);
        ledger.trimmed.entries > 0
            || table(ledger.id).is_purged
            || in_table + in_log == ledger.bytes
    };
    let is_equal = ledgers.ledgers().all(matches);
    is_equal.then(|| {
        ledgers.recount(bytes);
        ledgers.reset_sorts();
    })
}

fn index_block(ledgers: &mut CopiedLedgerMap, block: &Block) {
    let seq = block.seq();
    for entry in entries(block) {
        let found = ledgers.entry((entry.topic, entry.at.ledger)).or_default();
        let (number, bytes) = (entry.at.entry, entry.data.len() as u32 + ENTRY_OVERHEAD);
        found.bytes += entry.data.len() as u64;
        match found.extents.last_mut() {
            Some((extent, end)) if (extent.seq, *end) == (seq, number) => {
                extent.bytes += bytes;
                *end += 1;
            }
            _ => found.extents.push((
                EntryRangeInBlock {
                    seq,
                    first: number as u32,
                    offset: entry.offset,
                    bytes,
                },
                number + 1,
            )),
        }
    }
}

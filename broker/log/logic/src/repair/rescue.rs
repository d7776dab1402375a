//! Repairs a shard after it has been checked.

use std::io;

use rustc_hash::FxHashMap;
use vela_base::invariant::invariant;

use super::found::IntactEntryBitmap;
use super::reader::DamageTolerantReader;
use super::rebuild::{SortedTableBytesPerLedger, SortedTableRebuilder};
use super::search::{IntactEntryCopyLocations, MissingEntryFinder, TopicEntryRange};
use super::topics::IntegrityCheckTopicStates;
use super::verify::{BlockCheckResult, intact_entry, is_live};
use super::walk::SegmentBlockIterator;
use super::{ShardIntegrityCheckResult, ShardRepairContext};
use crate::attributes::{SubscriptionAttribute, TopicAttribute};
use crate::block::{BLOCK_LEN_MAX, Block};
use crate::catalog::CatalogWriter;
use crate::checkpoint::CheckpointEncoder;
use crate::idle::TopicIds;
use crate::sorted::{NewSortedTableParams, ShardFileId, ShardFileSystem, SortedTableList};
use crate::stored::rows::entry_id_range;
use crate::stored::{ReadOnlyShardStorage, SegmentBlockRange};
use crate::wal::Checkpoint;
use crate::{Format, LogRecord, Position, ShardLog, ShardLogConfig, TopicId, TopicState};

/// The destination for a repair's new sorted tables, and the log epoch, block number and table id
/// with which it continues the shard.
pub struct ShardRepairDestination<'a, D> {
    /// The disk to which the files of new sorted tables are written. It is never read.
    pub tables: &'a D,
    /// The log epoch to write into the headers of the new blocks.
    pub epoch: u64,
    /// The random number (nonce) for the headers of the new log blocks, which also seeds the
    /// checksums of the new sorted tables.
    pub nonce: u64,
    /// The number of the first new block: at least [`ShardIntegrityCheckResult::next_seq`].
    pub first_seq: u64,
    /// The lowest id of a new sorted table. The ids are also above those of all files that exist.
    pub first_table: u64,
}

/// The output of a repair. After writing the new blocks and tables, the storage backend must store
/// this to commit the repair.
#[derive(Debug)]
pub struct ShardRepairOutput {
    /// The shard's sorted tables and catalogs (files of idle topic states) after the repair.
    pub tables: SortedTableList,
    /// The shard's state as of the last new block or, if there is none, as of the block before
    /// [`ShardRepairDestination::first_seq`].
    pub checkpoint: Checkpoint,
    /// The old log segments that the repair keeps, each with its block range.
    pub kept: Vec<SegmentBlockRange>,
    /// The damaged log segments, and the index and data files that no sorted table needs.
    pub replaced: Vec<ShardFileId>,
}

impl ShardIntegrityCheckResult {
    /// Writes the replacements for the damaged files, without changing any existing file. `append`
    /// receives the new blocks in order.
    ///
    /// # Errors
    /// Fails if a read or write fails, or if data that the check could read has become unreadable.
    pub async fn repair(
        mut self,
        stored: &impl ReadOnlyShardStorage,
        to: ShardRepairDestination<'_, impl ShardFileSystem>,
        append: impl AsyncFnMut(Block) -> io::Result<()>,
        cx: &ShardRepairContext<'_>,
    ) -> io::Result<ShardRepairOutput> {
        if !invariant!(
            to.first_seq >= self.next_seq,
            "block {} exists",
            to.first_seq
        ) {
            return Err(io::Error::other(
                "the repair would use a block number again",
            ));
        }
        let (reader, missing) = (
            &DamageTolerantReader::new(stored, self.salts),
            &self.missing,
        );
        let mut copies = MissingEntryFinder { reader, missing }
            .copies(&self.topics, cx)
            .await?;
        replace_guessed(&mut self.verified, &self.topics, &copies);
        let (verified, found) = (&self.verified, &self.verified.found);
        let is_damaged = |span: &SegmentBlockRange| verified.damaged.contains(&span.id);
        let (damaged, kept): (Vec<_>, _) = verified.segments.iter().copied().partition(is_damaged);
        let mut copier = RepairEntryCopier::new(append, self.topics, stored.inventory().shard, &to);
        copier.copy_live(stored, &damaged, cx).await?;
        let with_losses = copier
            .replace_missing(missing, found, &mut copies, reader)
            .await?;
        let upto = copier.log.seal_open_block();
        copier.write().await?;
        let topics = &copier.topics;
        check_extents(topics, &kept, to.first_seq)?;
        let rebuild = SortedTableRebuilder {
            reader,
            to: &to,
            topics,
            verified,
            findings: &self.findings,
            copies: &mut copies,
            bytes: vec![0; found.ledgers()],
        };
        let (mut tables, sorted) = rebuild.run(cx).await?;
        let mended = RepairedTopicWriter {
            reader,
            topics,
            found,
            sorted,
            with_losses,
        };
        let mut replaced = reader.list().await?;
        if self.has_catalogs {
            mended.store_idle(&mut tables, &replaced, &to).await?;
        }
        let data = mended.checkpoint(self.format, upto, &tables).await?.into();
        replaced.retain(|file| !tables.needs(*file));
        replaced.extend(verified.damaged.iter().copied().map(ShardFileId::segment));
        Ok(ShardRepairOutput {
            tables,
            checkpoint: Checkpoint { upto, data },
            kept,
            replaced,
        })
    }
}

/// Produces the repaired state of each topic as it is written into the checkpoint or a catalog file
/// of idle topics.
struct RepairedTopicWriter<'a, S> {
    reader: &'a DamageTolerantReader<'a, S>,
    topics: &'a IntegrityCheckTopicStates,
    found: &'a IntactEntryBitmap,
    sorted: SortedTableBytesPerLedger,
    /// The topics that have lost at least one entry.
    with_losses: TopicIds,
}

impl<S: ReadOnlyShardStorage> RepairedTopicWriter<'_, S> {
    fn mend(&self, mut topic: TopicState) -> TopicState {
        topic.ledgers.recount(|ledger| {
            let rank = self.found.rank(topic.id, ledger);
            let in_tables = rank.and_then(|it| self.sorted.get(it)).copied();
            (
                in_tables.unwrap_or(0),
                self.found.log_bytes(topic.id, ledger),
            )
        });
        for cursor in Vec::from_iter(topic.attributes.subscriptions().map(|it| it.0)) {
            topic.set((cursor, SubscriptionAttribute::Bookmark(None)).into());
        }
        if self.with_losses.contains(topic.id) {
            topic.set(TopicAttribute::IsRepaired(true).into());
        }
        topic
    }

    /// Writes the states of all topics that may be idle into new catalog files on disk, whose
    /// numbers are higher than those of the `listed` files.
    async fn store_idle(
        &self,
        tables: &mut SortedTableList,
        listed: &[ShardFileId],
        to: &ShardRepairDestination<'_, impl ShardFileSystem>,
    ) -> io::Result<()> {
        let files = listed.iter().copied().chain(tables.files());
        let free = files.filter_map(|file| Some(file.as_part()?.0 + 1));
        let output = NewSortedTableParams {
            table: free.fold(to.first_table, u64::max),
            salt: to.nonce as u32,
            ..NewSortedTableParams::default()
        };
        let mut storer = CatalogWriter::new(tables, to.tables, output);
        let offer = async |topic| storer.offer(&self.mend(topic)).await;
        self.topics
            .read(&self.topics.ids(), self.reader, offer)
            .await?;
        storer.flush().await.map_err(io::Error::other)
    }

    /// Encodes a checkpoint with all topics except the idle ones whose state is in one of the
    /// catalog files that `tables` lists.
    async fn checkpoint(
        &self,
        format: Format,
        upto: u64,
        tables: &SortedTableList,
    ) -> io::Result<Vec<u8>> {
        let mut encoder =
            CheckpointEncoder::with_format(format, upto, self.topics.next_topic(), tables, 0);
        let catalogs = tables.catalog_list().iter();
        let rest = catalogs.fold(self.topics.ids(), |ids, it| ids - &it.live);
        let add = async |topic| {
            encoder.add(&self.mend(topic));
            encoder.write(&mut { usize::MAX });
            Ok(())
        };
        self.topics.read(&rest, self.reader, add).await?;
        Ok(encoder.finish())
    }
}

/// Marks for replacement the log segments in which replay has guessed entry locations. Replay gives
/// an entry whose record is lost a size of zero and the location of a later record. If such an
/// entry has a copy, replacing that segment ensures that the topic's entry index ends up with the
/// true sizes.
fn replace_guessed(
    verified: &mut BlockCheckResult,
    topics: &IntegrityCheckTopicStates,
    copies: &IntactEntryCopyLocations,
) {
    for row in &copies.rows {
        let ledgers = topics.unsorted(row.topic);
        let locate = |entry| ledgers?.locate(Position::new(row.ledger, entry));
        for place in entry_id_range(row).filter_map(locate) {
            let span = span_of(&verified.segments, place.seq);
            verified.damaged.extend(span.map(|it| it.id));
        }
    }
}

fn span_of(segments: &[SegmentBlockRange], seq: u64) -> Option<&SegmentBlockRange> {
    let span = segments.get(segments.partition_point(|it| it.last_seq < seq))?;
    span.seqs().contains(&seq).then_some(span)
}

/// Checks that no topic's entry index points into a segment that the repair removes, which a new
/// disk failure during the repair could cause.
fn check_extents(
    topics: &IntegrityCheckTopicStates,
    kept: &[SegmentBlockRange],
    first_seq: u64,
) -> io::Result<()> {
    for topic in topics.outlines() {
        let mut extents = topic.ledgers.ledgers().flat_map(|it| it.extents.iter());
        if !extents.all(|extent| extent.seq >= first_seq || span_of(kept, extent.seq).is_some()) {
            let text = format!(
                "entries of {} were readable once, but a second read failed",
                topic.name
            );
            return Err(io::Error::other(text));
        }
    }
    Ok(())
}

/// Appends copies of entries to the log, and points each topic's entry index at them.
struct RepairEntryCopier<A> {
    log: ShardLog,
    append: A,
    topics: IntegrityCheckTopicStates,
    /// For each topic, the block and position of the most recently copied entry.
    last: FxHashMap<TopicId, (u64, Position)>,
}

impl<A: AsyncFnMut(Block) -> io::Result<()>> RepairEntryCopier<A> {
    fn new(
        append: A,
        topics: IntegrityCheckTopicStates,
        shard: u32,
        to: &ShardRepairDestination<'_, impl ShardFileSystem>,
    ) -> Self {
        let config = ShardLogConfig {
            max_entry: BLOCK_LEN_MAX,
            cache_bytes: 0,
            pool_bytes: 2 << 20,
            ..ShardLogConfig::default()
        };
        Self {
            log: ShardLog::new(shard, to.epoch, to.first_seq, config).with_nonce(to.nonce),
            append,
            topics,
            last: FxHashMap::default(),
        }
    }

    async fn copy(&mut self, topic: TopicId, at: Position, data: &[u8]) -> io::Result<()> {
        // Start a new block if the entry is out of order, because readers scan a block only
        // forwards.
        let open = self.log.open_seq();
        if self
            .last
            .get(&topic)
            .is_some_and(|(seq, last)| *seq == open && at < *last)
        {
            self.log.seal_open_block();
        }
        let record = LogRecord::Moved { topic, at, data };
        let to = self.log.append(&record).map_err(io::Error::other)?;
        let unknown = || io::Error::other(format!("topic {topic} has no entries in the log"));
        let ledgers = self.topics.unsorted_mut(topic).ok_or_else(unknown)?;
        ledgers
            .relocate(at, data.len() as u32, to.seq, to.offset)
            .map_err(io::Error::other)?;
        self.last.insert(topic, (to.seq, at));
        self.write().await
    }

    /// Copies the intact entries that the topics' entry indexes locate in the given segments to the
    /// end of the log.
    async fn copy_live(
        &mut self,
        stored: &impl ReadOnlyShardStorage,
        spans: &[SegmentBlockRange],
        cx: &ShardRepairContext<'_>,
    ) -> io::Result<()> {
        let mut walk = SegmentBlockIterator::new(stored, spans, "copying", 0);
        while let Some((_, block)) = walk.next(cx).await? {
            for (topic, at, data) in block.pieces.iter().filter_map(intact_entry) {
                if is_live(&self.topics, topic, at, *block.seqs.end()) {
                    self.copy(topic, at, data).await?;
                }
            }
        }
        Ok(())
    }

    /// Appends a copy of each missing entry that does not belong in a sorted table, or an empty
    /// entry if it is lost. Returns the topics that have lost any entry.
    async fn replace_missing(
        &mut self,
        missing: &[TopicEntryRange],
        found: &IntactEntryBitmap,
        copies: &mut IntactEntryCopyLocations,
        reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    ) -> io::Result<TopicIds> {
        let mut with_losses = TopicIds::new();
        for &(id, first, last) in missing {
            for at in (first.entry..=last.entry).map(|entry| Position::new(first.ledger, entry)) {
                if !found.has(id, at) {
                    with_losses.insert(id);
                }
                if self
                    .topics
                    .unsorted(id)
                    .is_some_and(|it| it.sorted_ledger(at).is_none())
                {
                    let data = copies.get(reader, found, (id, at)).await?;
                    self.copy(id, at, &data).await?;
                }
            }
        }
        Ok(with_losses)
    }

    /// Passes all completely built log blocks to the `append` callback.
    async fn write(&mut self) -> io::Result<()> {
        while let Some(block) = self.log.next_write() {
            let seq = block.seq();
            (self.append)(block).await?;
            self.log.commit(seq, seq);
        }
        Ok(())
    }
}

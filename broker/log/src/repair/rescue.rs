//! The repair of a shard that was checked.

use std::io;

use rustc_hash::FxHashMap;
use vela_base::invariant::invariant;

use super::reader::Reader;
use super::rebuild::{Rebuild, SortedBytes};
use super::search::{Copies, Run, Search};
use super::verify::{Found, Verified, intact_entry, is_live};
use super::walk::Walk;
use super::{Checked, Context};
use crate::block::{BLOCK_LEN_MAX, Block};
use crate::sorted::{Disk, FileId, Output};
use crate::state::{BOOKMARKS, REPAIRED};
use crate::stored::rows::numbers;
use crate::stored::{Span, StoredShard};
use crate::wal::Checkpoint;
use crate::{
    Feature, Position, Record, ShardConfig, ShardLog, ShardState, TopicId, catalog, checkpoint,
};

/// Where a repair writes its tables, and with which numbers it continues the shard.
pub struct Target<'a, D> {
    /// Takes the files of new tables. It is never read.
    pub tables: &'a D,
    /// The epoch of the new blocks.
    pub epoch: u64,
    /// A random number for the new blocks and tables.
    pub nonce: u64,
    /// The number of the first new block: at least [`Checked::next_seq`].
    pub first_seq: u64,
    /// The lowest id of a new table. The ids are also above those of all files that exist.
    pub first_table: u64,
}

/// What a layout has to store, after the new blocks and tables, to make a repair count.
#[derive(Debug)]
pub struct Repaired {
    /// The shard's topics and tables.
    pub state: ShardState,
    /// That state as of the last new block, or of the number before [`Target::first_seq`] if there is none.
    pub checkpoint: Checkpoint,
    /// The old segments that stay, each up to its last block.
    pub kept: Vec<Span>,
    /// The damaged segments, and the table files that no table needs.
    pub replaced: Vec<FileId>,
}

impl Checked {
    /// Writes what replaces the damaged files, and changes none of the old ones. `append` gets the new blocks in order.
    ///
    /// # Errors
    /// Those of the reads and writes, or if something cannot be read that the check has read.
    pub async fn repair(
        mut self,
        stored: &impl StoredShard,
        to: Target<'_, impl Disk>,
        append: impl AsyncFnMut(Block) -> io::Result<()>,
        cx: &Context<'_>,
    ) -> io::Result<Repaired> {
        if !invariant!(
            to.first_seq >= self.next_seq,
            "block {} exists",
            to.first_seq
        ) {
            return Err(io::Error::other(
                "the repair would use a block number again",
            ));
        }
        let (reader, state, missing) =
            (&Reader::new(stored, self.salts), &self.state, &self.missing);
        let search = Search {
            reader,
            state,
            missing,
        };
        let mut copies = search.copies(cx).await?;
        replace_guessed(&mut self.verified, state, &copies);
        let (verified, found) = (&self.verified, &self.verified.found);
        let is_damaged = |span: &Span| verified.damaged.contains(&span.id);
        let (damaged, kept): (Vec<_>, _) = verified.segments.iter().copied().partition(is_damaged);
        let mut copier = Copier::new(append, self.state, stored.inventory().shard, &to);
        copier.copy_live(stored, &damaged, cx).await?;
        copier
            .replace_missing(missing, found, &mut copies, reader)
            .await?;
        let upto = copier.log.cut();
        copier.write().await?;
        let mut state = copier.state;
        check_extents(&state, &kept, to.first_seq)?;
        let rebuild = Rebuild {
            reader,
            to: &to,
            state: &state,
            verified,
            findings: &self.findings,
            copies: &mut copies,
            bytes: SortedBytes::default(),
        };
        let (tables, sorted) = rebuild.run(cx).await?;
        state.tables = tables;
        recount(&mut state, &sorted, found);
        drop_bookmarks(&mut state);
        let mut replaced = reader.list().await?;
        if self.has_catalogs {
            self.format = self.format.max(Feature::Catalogs.format());
            store_idle(&mut state, &replaced, &to).await?;
        }
        let (tables, topics) = (&state.tables, state.topics.values());
        let data =
            checkpoint::encode_as(self.format, upto, state.next_topic, tables, topics).into();
        replaced.retain(|file| !state.tables.needs(*file));
        replaced.extend(verified.damaged.iter().copied().map(FileId::segment));
        Ok(Repaired {
            state,
            checkpoint: Checkpoint { upto, data },
            kept,
            replaced,
        })
    }
}

/// Moves the topics that can be stored into new catalogs, with numbers above those of the files that are `listed`.
async fn store_idle(
    state: &mut ShardState,
    listed: &[FileId],
    to: &Target<'_, impl Disk>,
) -> io::Result<()> {
    let files = listed.iter().copied().chain(state.tables.files());
    let free = files.filter_map(|file| Some(file.as_part()?.0 + 1));
    let output = Output {
        table: free.fold(to.first_table, u64::max),
        salt: to.nonce as u32,
        ..Output::default()
    };
    let stored = catalog::store_all(state.topics.values(), &mut state.tables, to.tables, output);
    stored.await.map_err(io::Error::other)?;
    state.topics.retain(|id, _| !state.tables.is_stored(*id));
    Ok(())
}

/// A replay gives an entry whose record is lost no bytes, and a place beside a later record. If such an entry has a
/// copy, the segment of that place is replaced too, so that all extents have their true sizes afterwards.
fn replace_guessed(verified: &mut Verified, state: &ShardState, copies: &Copies) {
    for row in &copies.rows {
        let ledgers = state.topics.get(&row.topic).map(|topic| &topic.ledgers);
        let locate = |entry| ledgers?.locate(Position::new(row.ledger, entry));
        for place in numbers(row).filter_map(locate) {
            let span = span_of(&verified.segments, place.seq);
            verified.damaged.extend(span.map(|it| it.id));
        }
    }
}

fn span_of(segments: &[Span], seq: u64) -> Option<&Span> {
    let span = segments.get(segments.partition_point(|it| it.last_seq < seq))?;
    span.seqs().contains(&seq).then_some(span)
}

/// A further disk failure must not leave the index pointing into a file that is removed.
fn check_extents(state: &ShardState, kept: &[Span], first_seq: u64) -> io::Result<()> {
    for topic in state.topics.values() {
        let mut extents = topic.ledgers.ledgers().flat_map(|it| it.extents.iter());
        if !extents.all(|extent| extent.seq >= first_seq || span_of(kept, extent.seq).is_some()) {
            let text = format!("entries of {} could be read once and not again", topic.name);
            return Err(io::Error::other(text));
        }
    }
    Ok(())
}

fn drop_bookmarks(state: &mut ShardState) {
    for topic in state.topics.values_mut() {
        topic
            .properties
            .retain(|key, _| !key.starts_with(BOOKMARKS));
    }
}

fn recount(state: &mut ShardState, sorted: &SortedBytes, found: &Found) {
    for (&id, topic) in &mut state.topics {
        topic.ledgers.recount(|ledger| {
            let in_tables = sorted.get(&(id, ledger)).copied().unwrap_or(0);
            (in_tables, found.log_bytes(id, ledger))
        });
    }
}

/// Appends copies of entries to the log, and points the index at them.
struct Copier<A> {
    log: ShardLog,
    append: A,
    state: ShardState,
    /// For each topic, the block and the position of the entry that was copied last.
    last: FxHashMap<TopicId, (u64, Position)>,
}

impl<A: AsyncFnMut(Block) -> io::Result<()>> Copier<A> {
    fn new(append: A, state: ShardState, shard: u32, to: &Target<'_, impl Disk>) -> Self {
        let config = ShardConfig {
            max_entry: BLOCK_LEN_MAX,
            cache_bytes: 0,
            pool_bytes: 2 << 20,
            ..ShardConfig::default()
        };
        Self {
            log: ShardLog::new(shard, to.epoch, to.first_seq, config).with_nonce(to.nonce),
            append,
            state,
            last: FxHashMap::default(),
        }
    }

    async fn copy(&mut self, topic: TopicId, at: Position, data: &[u8]) -> io::Result<()> {
        // Readers scan a block only forwards.
        let open = self.log.open_seq();
        if self
            .last
            .get(&topic)
            .is_some_and(|(seq, last)| *seq == open && at < *last)
        {
            self.log.cut();
        }
        let record = Record::Moved { topic, at, data };
        let to = self.log.append(&record).map_err(io::Error::other)?;
        self.state
            .apply(record, to.seq, to.offset)
            .map_err(io::Error::other)?;
        self.last.insert(topic, (to.seq, at));
        self.write().await
    }

    /// Copies the intact entries that the index has in these segments.
    async fn copy_live(
        &mut self,
        stored: &impl StoredShard,
        spans: &[Span],
        cx: &Context<'_>,
    ) -> io::Result<()> {
        let mut walk = Walk::new(stored, spans, "copying", 0);
        while let Some((_, block)) = walk.next(cx).await? {
            for (topic, at, data) in block.pieces.iter().filter_map(intact_entry) {
                if is_live(&self.state, topic, at, *block.seqs.end()) {
                    self.copy(topic, at, data).await?;
                }
            }
        }
        Ok(())
    }

    /// Appends a copy of each missing entry that is not sorted: an empty one if it is lost. Marks the topics that have
    /// lost any entry.
    async fn replace_missing(
        &mut self,
        missing: &[Run],
        found: &Found,
        copies: &mut Copies,
        reader: &Reader<'_, impl StoredShard>,
    ) -> io::Result<()> {
        for &(id, first, last) in missing {
            for at in (first.entry..=last.entry).map(|entry| Position::new(first.ledger, entry)) {
                let Some(topic) = self.state.topics.get_mut(&id) else {
                    break;
                };
                if !found.has(id, at) {
                    topic.set_property(REPAIRED, b"1");
                }
                if topic.ledgers.sorted_ledger(at).is_none() {
                    let data = copies.get(reader, found, (id, at)).await?;
                    self.copy(id, at, &data).await?;
                }
            }
        }
        Ok(())
    }

    /// Writes the blocks that are sealed.
    async fn write(&mut self) -> io::Result<()> {
        while let Some(block) = self.log.next_write() {
            let seq = block.seq();
            (self.append)(block).await?;
            self.log.commit(seq, seq);
        }
        Ok(())
    }
}

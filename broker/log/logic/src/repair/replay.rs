//! The first pass of a check: rebuilds a shard's topics from its checkpoint and the surviving
//! records after it.

use std::io;

use super::catalogs::{self, CatalogDamageMap};
use super::reader::DamageTolerantReader;
use super::walk::SegmentBlockIterator;
use super::{ShardIntegrityReport, ShardRepairContext};
use crate::block::salvage::{RecordIntegrityStatus, SalvagedRecord};
use crate::catalog::IdleTopicCatalogListChange;
use crate::idle::RecoveryMemoryLimits;
use crate::record::entry_of;
use crate::recover::recover_packing;
use crate::salvage::{DamagedLogReplayer, LedgerLastEntryMap};
use crate::sorted::{ShardFileSystem, SortedTablesChange};
use crate::stored::ReadOnlyShardStorage;
use crate::wal::WalError;
use crate::{LogInconsistencyError, LogRecord};

/// Replays the shard's log, tolerating damage. Returns the recovered state, and whether the shard
/// has catalogs (files of idle topic states).
pub(super) async fn replay(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    cx: &ShardRepairContext<'_>,
    report: &mut ShardIntegrityReport,
) -> io::Result<(DamagedLogReplayer, bool)> {
    let mut replay = once(reader, LedgerLastEntryMap::new(), cx).await?;
    let mut orphans = replay.salvage.take_orphans();
    if replay.salvage.has_lost() {
        // The data files of sorted tables may hold ledgers, or even whole topics, for which no log
        // record survives.
        reader
            .each_entry(cx, |row| {
                let last = orphans.entry((row.topic, row.ledger)).or_default();
                *last = i64::from(row.first).max(*last);
            })
            .await?;
    }
    if !replay.salvage.lost_states().is_empty() {
        catalogs::find_ledgers(reader, &replay.salvage, &mut orphans).await?;
    }
    if !orphans.is_empty() {
        drop(replay);
        replay = once(reader, orphans, cx).await?;
    }
    let (mut salvage, has_catalogs) = (replay.salvage, !replay.catalogs.is_empty());
    if salvage.has_lost() {
        catalogs::find_names(reader, &mut salvage).await?;
    }
    report.damage.extend(replay.catalogs.into_damage());
    report.changes.extend(replay.notes);
    if let count @ 1.. = salvage.vanished() {
        report.changes.push(format!(
            "idle topics of which no entry was found are lost, with their names and subscriptions: {count}"
        ));
    }
    Ok((salvage, has_catalogs))
}

async fn once(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    last_entries: LedgerLastEntryMap,
    cx: &ShardRepairContext<'_>,
) -> io::Result<IntegrityCheckLogReplayer> {
    let (stored, inventory) = (reader.stored, reader.stored.inventory());
    let checkpoint = stored.checkpoint().await.map_err(io::Error::other)?;
    let packing = RecoveryMemoryLimits {
        keep: 0,
        most: usize::try_from(cx.memory / 8).unwrap_or(usize::MAX),
    };
    let recovered = recover_packing(checkpoint.map(|it| it.data).as_deref(), [], packing);
    let (mut state, mut last) = recovered.map_err(io::Error::other)?;
    let named = state.tables.catalog_list().to_vec();
    state.tables.drop_catalogs();
    let mut replay = IntegrityCheckLogReplayer {
        catalogs: CatalogDamageMap::default(),
        salvage: DamagedLogReplayer::new(state, last_entries, cx.now_ms),
        notes: Vec::new(),
        unknown: None,
    };
    for catalog in &named {
        replay
            .catalogs
            .add(reader, catalog, &mut replay.salvage)
            .await?;
    }
    let mut walk = SegmentBlockIterator::new(stored, &inventory.spans, "replaying", last + 1);
    while let Some((_, block)) = walk.next(cx).await? {
        let seq = *block.seqs.end();
        if block.has_gap || seq > last + 1 {
            replay.lose(last + 1, if block.has_gap { seq } else { seq - 1 });
        }
        last = seq;
        for piece in &block.pieces {
            replay.take(reader, piece, seq).await?;
        }
    }
    if last < inventory.proven {
        replay.lose(last + 1, inventory.proven);
    }
    if inventory.end_lost {
        replay.salvage.lose();
        replay.notes.push(format!(
            "all that the log had after block {last} is lost: entries and other records, of which nothing is known"
        ));
    }
    if last == 0 && inventory.epoch == 0 {
        replay.salvage.lose();
        replay.notes.push(
            "no log is left: its topics and an unknown number of entries are lost, except what sorted files have".to_owned(),
        );
    }
    replay
        .salvage
        .load_for_end(reader)
        .await
        .map_err(io::Error::other)?;
    replay.salvage.imply_rest(last).map_err(io::Error::other)?;
    replay.note_unknown();
    Ok(replay)
}

struct IntegrityCheckLogReplayer {
    catalogs: CatalogDamageMap,
    salvage: DamagedLogReplayer,
    notes: Vec<String>,
    /// A range of log blocks with unreadable records that has not been added to the damage
    /// descriptions in `notes` yet.
    unknown: Option<(u64, u64)>,
}

impl IntegrityCheckLogReplayer {
    async fn take(
        &mut self,
        reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
        piece: &SalvagedRecord,
        seq: u64,
    ) -> io::Result<()> {
        let record = LogRecord::decode(&piece.body).map_err(LogInconsistencyError::Malformed);
        let trusted = record
            .as_ref()
            .ok()
            .filter(|_| piece.condition != RecordIntegrityStatus::Damaged);
        if let Some(LogRecord::Catalogs { change }) = trusted
            && let Ok(change) = IdleTopicCatalogListChange::decode(change)
        {
            return self
                .catalogs
                .change(reader, change, &mut self.salvage)
                .await;
        }
        self.load_for(piece, trusted, reader)
            .await
            .map_err(io::Error::other)?;
        self.apply(piece, record, seq);
        Ok(())
    }

    /// Loads the idle topics that a record modifies from the catalog files that store them. This is
    /// needed only if the record that originally loaded a topic is lost.
    async fn load_for(
        &mut self,
        piece: &SalvagedRecord,
        record: Option<&LogRecord<'_>>,
        disk: &impl ShardFileSystem,
    ) -> Result<(), WalError> {
        let topic = match record {
            Some(LogRecord::Tables { change }) => {
                let sorted = SortedTablesChange::decode(change)
                    .into_iter()
                    .flat_map(|it| it.sorted);
                return self.salvage.load(sorted.map(|(id, _)| id), disk).await;
            }
            Some(LogRecord::TopicLoaded { .. } | LogRecord::TopicDeleted { .. }) => None,
            Some(record) => Some(record.topic()),
            None => entry_of(&piece.body).map(|(id, _)| id),
        };
        self.salvage.load(topic, disk).await
    }

    fn apply(
        &mut self,
        piece: &SalvagedRecord,
        record: Result<LogRecord<'_>, LogInconsistencyError>,
        seq: u64,
    ) {
        let record = match (piece.condition, entry_of(&piece.body)) {
            (RecordIntegrityStatus::Intact, _) => record,
            // Correcting one byte from the checksum can be wrong, so never do that to message data.
            // The entry only keeps its position.
            (RecordIntegrityStatus::Corrected, Some(_)) => return self.keep_position(piece, seq),
            (RecordIntegrityStatus::Corrected, None) => record,
            (RecordIntegrityStatus::Damaged, _) => {
                self.lose(seq, seq);
                return self.keep_position(piece, seq);
            }
        };
        let applied = record.and_then(|record| self.salvage.apply(record, seq, piece.offset));
        if let Err(damage) = applied {
            self.salvage.lose();
            self.notes
                .push(format!("a record of block {seq} is given up: {damage}"));
        }
    }

    /// Adds a damaged entry to its topic's entry index as an empty entry, if its header has the
    /// position that the topic expects.
    fn keep_position(&mut self, piece: &SalvagedRecord, seq: u64) {
        let head = entry_of(&piece.body).filter(|(topic, at)| self.salvage.expects(*topic, *at));
        let Some((topic, at)) = head else {
            return self.lose(seq, seq);
        };
        let (ledger, entry, data) = (at.ledger, at.entry, &[][..]);
        let empty = LogRecord::Entry {
            topic,
            ledger,
            entry,
            data,
        };
        // Ignore the error for a damaged copy of an existing entry. That entry keeps its earlier
        // location, which may still exist.
        let _ = self.salvage.apply(empty, seq, piece.offset);
    }

    /// Records that the blocks from `first` to `last` contained records of unknown content that are
    /// now lost.
    fn lose(&mut self, first: u64, last: u64) {
        self.salvage.lose();
        match &mut self.unknown {
            Some((_, end)) if first <= *end + 1 => *end = last,
            _ => {
                self.note_unknown();
                self.unknown = Some((first, last));
            }
        }
    }

    fn note_unknown(&mut self) {
        let blocks = match self.unknown.take() {
            None => return,
            Some((first, last)) if first == last => format!("block {first}"),
            Some((first, last)) => format!("blocks {first} to {last}"),
        };
        self.notes.push(format!(
            "records of unknown content are lost from {blocks}. Beside the entries named here they may have been the last \
             entries of a ledger, acknowledgments, or the creation or deletion of a topic or subscription"
        ));
    }
}

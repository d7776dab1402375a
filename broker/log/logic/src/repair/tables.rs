//! The third pass of `vela check`: reads every index page of the sorted tables, and every range of
//! entries in them that is not trimmed or deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use super::reader::DamageTolerantReader;
use super::topics::IntegrityCheckTopicStates;
use super::verify::{BlockCheckResult, NAMED_MAX};
use super::{ShardIntegrityReport, ShardRepairContext};
use crate::idle::TopicIds;
use crate::sorted::{
    ShardFileId, SortedIndexRow, SortedIndexRowReader, SortedTable, verify_schedule,
};
use crate::stored::ReadOnlyShardStorage;
use crate::stored::rows::{entry_id_range, sorted_part};
use crate::wal::WalError;
use crate::{Position, TopicId, TopicLedgerList};

/// The damage found in a shard's sorted tables.
#[derive(Debug, Default)]
pub(super) struct SortedTableDamage {
    /// The damaged or missing files, each with the number of problems found in it.
    pub(super) bad: BTreeMap<ShardFileId, usize>,
    /// The damaged pages of sorted table index files, as file name and offset.
    pub(super) bad_pages: BTreeSet<(PathBuf, u64)>,
    /// The ids of sorted tables whose index rows must be rebuilt even if their files are intact.
    pub(super) inexact: BTreeSet<u64>,
    /// Placeholder index rows without a file location, in order, for the entries that should be in
    /// a sorted table but that no intact row covers.
    pub(super) gaps: Vec<SortedIndexRow>,
    /// Whether the sorted tables contradict the topics' state because log records are lost.
    pub(super) contradict: bool,
}

/// Whether all entries that a sorted table's index row covers are trimmed or deleted.
pub(super) fn is_dead(topics: &IntegrityCheckTopicStates, row: &SortedIndexRow) -> bool {
    let Some(ledgers) = topics.ledgers(row.topic) else {
        return row.topic < topics.next_topic();
    };
    let oldest = ledgers.ledgers().next();
    oldest.is_some_and(|ledger| row.end() <= ledger.first())
}

pub(super) async fn check(
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
    topics: &IntegrityCheckTopicStates,
    verified: &mut BlockCheckResult,
    cx: &ShardRepairContext<'_>,
    report: &mut ShardIntegrityReport,
) -> io::Result<SortedTableDamage> {
    let (tables, ids) = (topics.tables().all(), topics.ids());
    let mut pass = SortedTableChecker {
        reader,
        topics,
        verified,
        report,
        findings: SortedTableDamage::default(),
        ends: vec![(Position::EARLIEST, 0); ids.len() as usize],
        ids,
    };
    let (mut done, all) = (0, tables.iter().map(|table| table.live()).sum());
    for table in tables {
        pass.check_files(table).await?;
        match verify_schedule(table, reader).await {
            Err(WalError::Corrupt { offset, what, .. }) => {
                pass.name(ShardFileId::index(table.id), offset, &what)
            }
            verified => verified.map_err(io::Error::other)?,
        }
        let mut rows = SortedIndexRowReader::new(table);
        loop {
            match rows.next(reader).await {
                Ok(None) => break,
                Ok(Some(row)) if is_dead(topics, &row) => {}
                Ok(Some(row)) => {
                    done += row.stored_bytes();
                    (cx.progress)("reading tables", done.min(all), all);
                    pass.check_row(table, &row).await?;
                }
                Err(WalError::Corrupt {
                    file, offset, what, ..
                }) => {
                    pass.findings.bad_pages.insert((file, offset));
                    pass.name(ShardFileId::index(table.id), offset, &what);
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    }
    let files: BTreeSet<_> = topics
        .tables()
        .files()
        .filter(|it| it.as_part().is_some())
        .collect();
    for file in files {
        for line in reader.verify(file).await? {
            pass.findings.bad.entry(file).or_default();
            pass.report.damage.push(line);
        }
    }
    for topic in topics.outlines() {
        pass.skip_to(topic.id, &topic.ledgers, Position::LATEST, cx.now_ms);
    }
    let mut findings = pass.findings;
    findings.gaps.sort_by_key(|gap| (gap.topic, gap.start()));
    Ok(findings)
}

struct SortedTableChecker<'a, S> {
    reader: &'a DamageTolerantReader<'a, S>,
    topics: &'a IntegrityCheckTopicStates,
    verified: &'a mut BlockCheckResult,
    report: &'a mut ShardIntegrityReport,
    findings: SortedTableDamage,
    ids: TopicIds,
    /// For each topic in `ids`, the end position of the last sorted table index row seen so far,
    /// and the time at which that row's entries were stored.
    ends: Vec<(Position, u64)>,
}

impl<S: ReadOnlyShardStorage> SortedTableChecker<'_, S> {
    fn end_of(&mut self, topic: TopicId) -> Option<&mut (Position, u64)> {
        self.ends
            .get_mut(self.ids.rank(topic).checked_sub(1)? as usize)
    }

    /// Reports damage at an offset in a file.
    fn name(&mut self, file: ShardFileId, offset: u64, what: &str) {
        let named = self.findings.bad.entry(file).or_default();
        *named += 1;
        // Do not report a segment's damage again if the earlier verification of the log blocks has
        // already reported it.
        let is_known = |id| self.verified.damaged.contains(&id);
        if file.as_segment().is_some_and(is_known) {
            return;
        }
        let path = self.reader.stored.name(file);
        self.report.damage.extend(match *named {
            ..=NAMED_MAX => Some(format!("{path}, byte {offset}: {what}")),
            _ => (*named == NAMED_MAX + 1).then(|| format!("{path} has more damage")),
        });
    }

    /// Reports a problem with a whole file, and suppresses further reports about offsets in it.
    fn name_file(&mut self, file: ShardFileId, what: &str) {
        self.findings.bad.insert(file, NAMED_MAX + 1);
        let line = format!("{} {what}", self.reader.stored.name(file));
        if !self.report.damage.contains(&line) {
            self.report.damage.push(line);
        }
    }

    async fn check_files(&mut self, table: &SortedTable) -> io::Result<()> {
        let sources = table.sources.iter().map(|it| (it.file, it.bytes));
        for (file, bytes) in sources.chain([(ShardFileId::index(table.id), table.index_bytes())]) {
            let segments = &self.verified.segments;
            let is_in_log = |id| {
                self.verified.damaged.contains(&id)
                    || (segments.binary_search_by_key(&id, |span| span.id)).is_ok()
            };
            let size = self.reader.size(file).await?;
            match size.filter(|_| file.as_segment().is_none_or(is_in_log)) {
                None => self.name_file(file, "is missing"),
                Some(size) if size < bytes => self.name_file(file, "is cut short"),
                Some(_) if file.as_part().is_none_or(|(_, part)| part == 0) => {}
                Some(_) if self.reader.has_header(file).await? => {}
                Some(_) => self.name(file, 0, "the header does not match its checksum"),
            }
        }
        Ok(())
    }

    async fn check_row(&mut self, table: &SortedTable, row: &SortedIndexRow) -> io::Result<()> {
        let ledgers = self.topics.ledgers(row.topic);
        let ledger = ledgers.as_ref().and_then(|it| it.ledger(row.ledger));
        let (Some(ledgers), Some(ledger)) = (&ledgers, ledger) else {
            self.findings.contradict = true;
            return Ok(());
        };
        let end = self.end_of(row.topic).map(|(end, _)| *end);
        let follows = end.is_none_or(|end| end <= row.start());
        let is_searched = ledger.sorts.0 <= table.sorts.1 && table.sorts.0 <= ledger.sorts.1;
        self.findings.contradict |= !follows
            || !is_searched
            || entry_id_range(row).end > ledger.sorted.entries
            || table.source(row.file).is_none();
        if !follows {
            return Ok(());
        }
        self.skip_to(row.topic, ledgers, row.start(), row.stored_ms);
        if let Some(end) = self.end_of(row.topic) {
            *end = (row.end(), row.stored_ms);
        }
        self.reader.learn_salt(row.file, row.salt);
        let piece = self.reader.piece(row).await?;
        match piece.is_whole {
            false if row.len == 0 => self.name(row.file, 0, "a sort has found entries damaged"),
            false => {
                let what = "a record of the piece that begins here does not match its checksum";
                self.name(row.file, row.offset.into(), what);
            }
            // A size mismatch is not damage: entry sizes from storage format 1 are estimates, and
            // acknowledged entries that a table merge removed no longer have a size.
            true if piece.bytes() != u64::from(row.bytes) => {
                self.findings.inexact.insert(table.id);
            }
            true => {}
        }
        for entry in sorted_part(row, ledgers) {
            let at = Position::new(row.ledger, entry);
            if let Some(data) = piece.get(at) {
                self.verified.found.add(row.topic, at, data.len());
            }
        }
        Ok(())
    }

    /// Records the entries between the topic's last index row and `next` as missing from the
    /// indexes of the sorted tables. Those entries were stored no later than `stored_ms`.
    fn skip_to(
        &mut self,
        topic: TopicId,
        ledgers: &TopicLedgerList,
        next: Position,
        stored_ms: u64,
    ) {
        let last = self.end_of(topic).copied();
        let (end, last_ms) = last.unwrap_or((Position::EARLIEST, 0));
        if end == next {
            return;
        }
        let ledgers = ledgers.ledgers().skip_while(|it| it.id < end.ledger);
        for ledger in ledgers.take_while(|it| it.id <= next.ledger) {
            let from = end.max(ledger.first());
            let to = next.min(Position::new(ledger.id, ledger.sorted.entries));
            self.findings
                .gaps
                .extend((from < to).then(|| SortedIndexRow {
                    topic,
                    ledger: ledger.id,
                    first: from.entry as u32,
                    count: (to.entry - from.entry) as u32,
                    stored_ms: stored_ms.max(last_ms),
                    ..SortedIndexRow::default()
                }));
        }
    }
}

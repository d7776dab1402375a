//! Finds the damage in a [stored shard](ReadOnlyShardStorage), and produces the log blocks, sorted tables
//! and checkpoint that repair it.
//!
//! A check has four read-only passes:
//! 1. [`replay`]: rebuilds the topics and their entry index from the newest intact checkpoint, the
//!    [`catalogs`] (files of idle topic states) and the later records.
//! 2. [`verify`]: reads every block.
//! 3. [`tables`]: reads every index page and every live entry range (piece) of the sorted tables.
//! 4. [`search`]: if some entries were not found intact, searches all files for copies. An entry
//!    without a copy is lost.
//!
//! A repair ([`rescue`]) then copies the entries that are not in a sorted table from the damaged
//! segments to the end of the log, and replaces the damaged tables ([`rebuild`]). It writes an
//! empty entry in place of each lost entry, so positions and cursors stay valid, and the dispatcher
//! skips that entry.

mod catalogs;
mod found;
mod reader;
mod rebuild;
mod replay;
mod rescue;
mod search;
mod tables;
mod topics;
mod verify;
mod walk;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

use self::reader::{DamageTolerantReader, SortedTableCrcSeeds};
pub use self::rescue::{ShardRepairDestination, ShardRepairOutput};
use self::search::{MissingEntryFinder, TopicEntryRange};
use self::tables::SortedTableDamage;
use self::topics::IntegrityCheckTopicStates;
use self::verify::BlockCheckResult;
use crate::catalog::IdleTopicLedgerIndex;
use crate::salvage::LostLogRecordPlaceholder;
use crate::sorted::ShardFileId;
use crate::stored::ReadOnlyShardStorage;
use crate::wal::TruncatedLogTailInfo;
use crate::{Format, Position, ShardState, TopicId, TopicState};

/// The namespace of topics whose names are lost.
pub const LOST_AND_FOUND: &str = "pulsar/lost-found";

/// Consecutive lost entries of one ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostEntryRange {
    /// The name of the entries' topic, as stored in the log.
    pub topic: String,
    /// The position of the first lost entry.
    pub first: Position,
    /// The position of the last lost entry.
    pub last: Position,
    /// The subscriptions that have not acknowledged all of the lost entries.
    pub waiting: Vec<String>,
}

/// The findings of a check of one shard.
#[derive(Debug, Default)]
pub struct ShardIntegrityReport {
    /// Descriptions of the damage to the shard's files, one sentence each.
    pub damage: Vec<String>,
    /// The lost entries, which a repair replaces with empty ones.
    pub lost: Vec<LostEntryRange>,
    /// Whether log records of unknown content are lost, so that more entries may be missing than
    /// `lost` lists.
    pub may_lose_more: bool,
    /// Descriptions of other state that a repair discards or creates, one sentence each.
    pub changes: Vec<String>,
    /// An incomplete write at the end of the log. This is not damage, because recovery truncates
    /// it.
    pub torn: Option<TruncatedLogTailInfo>,
    /// Number of intact entries.
    pub entries: u64,
}

impl ShardIntegrityReport {
    /// Returns the number of lost entries.
    pub fn lost_entries(&self) -> u64 {
        let count = |run: &LostEntryRange| run.last.entry.abs_diff(run.first.entry) + 1;
        self.lost.iter().map(count).sum()
    }

    /// Whether there is nothing to repair.
    pub fn is_sound(&self) -> bool {
        self.damage.is_empty() && self.lost.is_empty() && self.changes.is_empty()
    }
}

/// The environment for a check or repair: time, memory limit, topic placement and progress
/// reporting.
pub struct ShardRepairContext<'a> {
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The command's memory limit, in bytes.
    pub memory: u64,
    /// Maps a topic's name to its shard.
    pub shard_of: &'a dyn Fn(&str) -> u32,
    /// Progress callback. Receives a description of the work, the bytes done and the total bytes.
    pub progress: &'a dyn Fn(&str, u64, u64),
}

/// The result of checking a shard, with the state needed to repair it.
#[derive(Debug)]
pub struct ShardIntegrityCheckResult {
    /// The damage and lost entries that the check found.
    pub report: ShardIntegrityReport,
    /// The storage format that a repair writes. Defaults to the newest format.
    pub format: Format,
    /// Whether the shard stores idle topic states in catalog files. If so, a repair writes such
    /// files too, so that the next start needs no more memory than the last.
    has_catalogs: bool,
    next_seq: u64,
    topics: IntegrityCheckTopicStates,
    verified: BlockCheckResult,
    findings: SortedTableDamage,
    salts: SortedTableCrcSeeds,
    /// The entries that are not intact at their indexed location. Some may have intact copies
    /// elsewhere.
    missing: Vec<TopicEntryRange>,
}

/// Checks all files of a shard, without changing any.
///
/// # Errors
/// Fails if a file cannot be read for a reason other than damage.
pub async fn check(
    stored: &impl ReadOnlyShardStorage,
    cx: &ShardRepairContext<'_>,
) -> io::Result<ShardIntegrityCheckResult> {
    let inventory = stored.inventory();
    let (shard, name, proven) = (inventory.shard, &inventory.name, inventory.proven);
    let mut report = ShardIntegrityReport {
        damage: inventory.damage.clone(),
        torn: inventory.torn.clone(),
        ..ShardIntegrityReport::default()
    };
    let reader = &DamageTolerantReader::new(stored, SortedTableCrcSeeds::default());
    let (salvage, has_catalogs) = replay::replay(reader, cx, &mut report).await?;
    let has_lost = salvage.has_lost();
    report.may_lose_more = has_lost;
    let (mut state, outlines, assumed) = salvage.finish();
    stored.learn_sizes(&state.tables);
    report
        .changes
        .extend(adopt_all(&mut state, &outlines, assumed, shard, cx));
    let topics = IntegrityCheckTopicStates::new(state, outlines);
    let mut verified = verify::verify(reader, &topics, cx, &mut report).await?;
    let last = verified.segments.last().map_or(0, |span| span.last_seq);
    if last.max(inventory.dropped_upto) < proven {
        report.damage.push(format!(
            "{name} lacks the end of its log, which reached block {proven}"
        ));
    }
    let mut findings = tables::check(reader, &topics, &mut verified, cx, &mut report).await?;
    let is_index = |file: &ShardFileId| matches!(file.as_part(), Some((_, 0)));
    let are_gaps_explained = !has_lost && findings.bad.keys().any(is_index);
    findings.contradict |= !findings.gaps.is_empty() && !are_gaps_explained;
    let missing = verified.found.missing();
    if findings.contradict || (report.is_sound() && !missing.is_empty()) {
        (report.damage).push(format!(
            "{name} does not have all entries where its log says"
        ));
    }
    let search = MissingEntryFinder {
        reader,
        missing: &missing,
    };
    search.run(&mut verified.found, cx, drop).await?;
    report.entries = verified.found.entries;
    report.lost = describe_all(&verified.found.missing(), &topics, reader).await?;
    Ok(ShardIntegrityCheckResult {
        report,
        format: Format::default(),
        has_catalogs,
        next_seq: last.max(proven) + 1,
        topics,
        verified,
        findings,
        salts: reader.salts.take(),
        missing,
    })
}

impl ShardIntegrityCheckResult {
    /// Returns a block number higher than any that the shard is known to have used.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Iterates over the shard's topics as they will be after a repair. For an idle topic whose
    /// state is in a catalog file on disk, only the name, the ledgers and the link to its compacted
    /// view are included.
    pub fn topics(&self) -> impl Iterator<Item = Cow<'_, TopicState>> {
        self.topics.outlines()
    }

    /// Calls `visit` with the whole state of each topic, in any order.
    ///
    /// # Errors
    /// Fails if a catalog file, which stores the states of idle topics, cannot be read again.
    pub async fn read_topics(
        &self,
        stored: &impl ReadOnlyShardStorage,
        mut visit: impl FnMut(TopicState),
    ) -> io::Result<()> {
        let visit = async |topic| {
            visit(topic);
            Ok(())
        };
        let reader = &DamageTolerantReader::new(stored, SortedTableCrcSeeds::default());
        self.topics.read(&self.topics.ids(), reader, visit).await
    }
}

/// Calls [`adopt`] for each assumption that the replay made about lost records, and returns the
/// descriptions.
fn adopt_all(
    state: &mut ShardState,
    stored: &IdleTopicLedgerIndex,
    assumed: Vec<LostLogRecordPlaceholder>,
    shard: u32,
    cx: &ShardRepairContext<'_>,
) -> Vec<String> {
    if assumed.is_empty() {
        return Vec::new();
    }
    let names = stored
        .ids()
        .iter()
        .filter_map(|id| Some(stored.get(id)?.name));
    let names = names.chain(state.names().map(str::to_owned));
    let taken = BTreeSet::from_iter(names.filter(|name| name.contains(LOST_AND_FOUND)));
    let free_name = |id: TopicId| {
        (0..u32::MAX)
            .map(|number| format!("persistent://{LOST_AND_FOUND}/topic-{id}-{number}"))
            .find(|name| (cx.shard_of)(name) == shard && !taken.contains(name))
    };
    let changes = assumed.into_iter().map(|it| adopt(state, it, free_name));
    changes.flatten().collect()
}

/// Describes an assumption that log replay made in place of a lost record, and assigns a new name
/// to a topic whose name is lost. Returns `None` if the topic was later deleted.
fn adopt(
    state: &mut ShardState,
    assumed: LostLogRecordPlaceholder,
    free_name: impl Fn(TopicId) -> Option<String>,
) -> Option<String> {
    let (id, subscription, why) = match assumed {
        LostLogRecordPlaceholder::Topic(id) if !state.topic(id)?.name.is_empty() => {
            return Some(format!(
                "{}: it is rebuilt from its entries. Acknowledged and aborted messages may be delivered, and \
                 subscriptions, properties and the state of deduplication may be lost",
                state.topic(id)?.name.escape_debug()
            ));
        }
        LostLogRecordPlaceholder::Topic(id) => {
            let name = free_name(id)?;
            state.topic_mut(id)?.name.clone_from(&name);
            return Some(format!(
                "the name of a topic is lost: its entries go to {name}"
            ));
        }
        LostLogRecordPlaceholder::Cursor(id, name) => {
            (id, name, "stands for a subscription whose name is lost")
        }
        LostLogRecordPlaceholder::Hold(id, name) => (
            id,
            name,
            "keeps the entries, in case a subscription was lost",
        ),
    };
    let topic = state.topic(id)?;
    topic
        .cursors
        .values()
        .find(|cursor| cursor.name == subscription)?;
    let topic = topic.name.escape_debug();
    Some(format!(
        "{topic}: the new subscription {subscription} {why}"
    ))
}

/// Calls [`describe`] for each range of lost entries. `runs` must be sorted.
async fn describe_all(
    runs: &[TopicEntryRange],
    topics: &IntegrityCheckTopicStates,
    reader: &DamageTolerantReader<'_, impl ReadOnlyShardStorage>,
) -> io::Result<Vec<LostEntryRange>> {
    let (ids, mut lost) = (runs.iter().map(|run| run.0).collect(), BTreeMap::new());
    let visit = async |topic: TopicState| {
        let own = runs
            .iter()
            .skip(runs.partition_point(|run| run.0 < topic.id));
        for &(id, first, last) in own.take_while(|run| run.0 == topic.id) {
            lost.insert((id, first), describe(&topic, first, last));
        }
        Ok(())
    };
    topics.read(&ids, reader, visit).await?;
    Ok(lost.into_values().collect())
}

fn describe(topic: &TopicState, first: Position, last: Position) -> LostEntryRange {
    let waiting = topic.cursors.values().filter(|cursor| {
        let next = cursor.acks.next_unacked(&topic.ledgers, first.before());
        next.is_some_and(|next| next <= last)
    });
    LostEntryRange {
        topic: topic.name.clone(),
        first,
        last,
        waiting: waiting.map(|cursor| cursor.name.clone()).collect(),
    }
}

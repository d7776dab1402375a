//! Finds the damage in a [stored shard](StoredShard), and makes the blocks, tables and checkpoint that replace it.
//!
//! A check has four passes, none of which writes:
//! 1. [`replay`]: the newest intact checkpoint, the [`catalogs`] and the later records give the topics and their index.
//! 2. [`verify`]: every block is read.
//! 3. [`tables`]: every page of an index and every live piece is read.
//! 4. [`search`]: if entries were not found intact, all files are searched for copies. An entry without one is lost.
//!
//! A repair ([`rescue`]) then copies the unsorted entries out of the damaged segments to the end of the log, and
//! replaces the damaged tables ([`rebuild`]). For a lost entry it writes an empty one: positions and cursors stay valid,
//! and dispatch skips it.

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

use self::reader::{Reader, Salts};
pub use self::rescue::{Repaired, Target};
use self::search::{Run, Search};
use self::tables::Findings;
use self::topics::Topics;
use self::verify::Verified;
use crate::catalog::Outlines;
use crate::salvage::Assumed;
use crate::sorted::FileId;
use crate::stored::StoredShard;
use crate::wal::TornTail;
use crate::{Format, Position, ShardState, TopicId, TopicState};

/// The namespace of topics whose names are lost.
pub const LOST_AND_FOUND: &str = "pulsar/lost-found";

/// Consecutive lost entries of one ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lost {
    /// The name that the log has for their topic.
    pub topic: String,
    /// The first of them.
    pub first: Position,
    /// The last of them.
    pub last: Position,
    /// The subscriptions that have not acknowledged all of them.
    pub waiting: Vec<String>,
}

/// What a check found in one shard.
#[derive(Debug, Default)]
pub struct Report {
    /// What is wrong with its files, a sentence each.
    pub damage: Vec<String>,
    /// The entries that a repair gives up.
    pub lost: Vec<Lost>,
    /// Records of unknown content are lost, which may have been further entries.
    pub may_lose_more: bool,
    /// What else a repair gives up or makes, a sentence each.
    pub changes: Vec<String>,
    /// An unfinished write at the end of the log. It is no damage: a start cuts it off.
    pub torn: Option<TornTail>,
    /// The entries that are intact.
    pub entries: u64,
}

impl Report {
    /// The number of entries that a repair gives up.
    pub fn lost_entries(&self) -> u64 {
        let count = |run: &Lost| run.last.entry.abs_diff(run.first.entry) + 1;
        self.lost.iter().map(count).sum()
    }

    /// Whether there is nothing to repair.
    pub fn is_sound(&self) -> bool {
        self.damage.is_empty() && self.lost.is_empty() && self.changes.is_empty()
    }
}

/// What a check needs to know beside the files.
pub struct Context<'a> {
    /// The wall clock, milliseconds since 1970.
    pub now_ms: u64,
    /// The limit of the command's memory, bytes.
    pub memory: u64,
    /// Maps a topic's name to its shard.
    pub shard_of: &'a dyn Fn(&str) -> u32,
    /// Receives a description of the work, the bytes done and the total bytes.
    pub progress: &'a dyn Fn(&str, u64, u64),
}

/// A shard that was checked.
#[derive(Debug)]
pub struct Checked {
    /// What was found.
    pub report: Report,
    /// What a repair may write: the newest format, unless this is changed.
    pub format: Format,
    /// A repair then writes catalogs too, so that the next start takes no more memory than the last.
    has_catalogs: bool,
    next_seq: u64,
    topics: Topics,
    verified: Verified,
    findings: Findings,
    salts: Salts,
    /// The entries that are not intact where the index has them. Some may have copies.
    missing: Vec<Run>,
}

/// Reads all files of a shard, and changes none.
///
/// # Errors
/// If a file cannot be read for another reason than damage.
pub async fn check(stored: &impl StoredShard, cx: &Context<'_>) -> io::Result<Checked> {
    let inventory = stored.inventory();
    let (shard, name, proven) = (inventory.shard, &inventory.name, inventory.proven);
    let mut report = Report {
        damage: inventory.damage.clone(),
        torn: inventory.torn.clone(),
        ..Report::default()
    };
    let reader = &Reader::new(stored, Salts::default());
    let (salvage, has_catalogs) = replay::replay(reader, cx, &mut report).await?;
    let has_lost = salvage.has_lost();
    report.may_lose_more = has_lost;
    let (mut state, outlines, assumed) = salvage.finish();
    stored.learn_sizes(&state.tables);
    report
        .changes
        .extend(adopt_all(&mut state, &outlines, assumed, shard, cx));
    let topics = Topics::new(state, outlines);
    let mut verified = verify::verify(reader, &topics, cx, &mut report).await?;
    let last = verified.segments.last().map_or(0, |span| span.last_seq);
    if last.max(inventory.dropped_upto) < proven {
        report.damage.push(format!(
            "{name} lacks the end of its log, which reached block {proven}"
        ));
    }
    let mut findings = tables::check(reader, &topics, &mut verified, cx, &mut report).await?;
    let is_index = |file: &FileId| matches!(file.as_part(), Some((_, 0)));
    let are_gaps_explained = !has_lost && findings.bad.keys().any(is_index);
    findings.contradict |= !findings.gaps.is_empty() && !are_gaps_explained;
    let missing = verified.found.missing();
    if findings.contradict || (report.is_sound() && !missing.is_empty()) {
        (report.damage).push(format!(
            "{name} does not have all entries where its log says"
        ));
    }
    let search = Search {
        reader,
        missing: &missing,
    };
    search.run(&mut verified.found, cx, drop).await?;
    report.entries = verified.found.entries;
    report.lost = describe_all(&verified.found.missing(), &topics, reader).await?;
    Ok(Checked {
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

impl Checked {
    /// A block number above all that the shard is known to have had.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// The shard's topics as they are after a repair. Of a stored topic this has only the name, the ledgers, and what
    /// ties it to a compacted view.
    pub fn topics(&self) -> impl Iterator<Item = Cow<'_, TopicState>> {
        self.topics.outlines()
    }

    /// Calls `visit` with the whole state of each topic, in any order.
    ///
    /// # Errors
    /// If a catalog cannot be read again.
    pub async fn read_topics(
        &self,
        stored: &impl StoredShard,
        mut visit: impl FnMut(TopicState),
    ) -> io::Result<()> {
        let visit = async |topic| {
            visit(topic);
            Ok(())
        };
        let reader = &Reader::new(stored, Salts::default());
        self.topics.read(&self.topics.ids(), reader, visit).await
    }
}

/// [`adopt`] for all that a replay has assumed.
fn adopt_all(
    state: &mut ShardState,
    stored: &Outlines,
    assumed: Vec<Assumed>,
    shard: u32,
    cx: &Context<'_>,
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

/// Describes a replay's assumption, and names a topic that has lost its name. `None` if the topic was deleted later.
fn adopt(
    state: &mut ShardState,
    assumed: Assumed,
    free_name: impl Fn(TopicId) -> Option<String>,
) -> Option<String> {
    let (id, subscription, why) = match assumed {
        Assumed::Topic(id) if !state.topic(id)?.name.is_empty() => {
            return Some(format!(
                "{}: it is rebuilt from its entries. Acknowledged and aborted messages may be delivered, and \
                 subscriptions, properties and the state of deduplication may be lost",
                state.topic(id)?.name.escape_debug()
            ));
        }
        Assumed::Topic(id) => {
            let name = free_name(id)?;
            state.topic_mut(id)?.name.clone_from(&name);
            return Some(format!(
                "the name of a topic is lost: its entries go to {name}"
            ));
        }
        Assumed::Cursor(id, name) => (id, name, "stands for a subscription whose name is lost"),
        Assumed::Hold(id, name) => (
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

/// [`describe`] for runs that are in order.
async fn describe_all(
    runs: &[Run],
    topics: &Topics,
    reader: &Reader<'_, impl StoredShard>,
) -> io::Result<Vec<Lost>> {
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

fn describe(topic: &TopicState, first: Position, last: Position) -> Lost {
    let waiting = topic.cursors.values().filter(|cursor| {
        let next = cursor.acks.next_unacked(&topic.ledgers, first.before());
        next.is_some_and(|next| next <= last)
    });
    Lost {
        topic: topic.name.clone(),
        first,
        last,
        waiting: waiting.map(|cursor| cursor.name.clone()).collect(),
    }
}

//! Translates between the local positions of a topic's entries and their *origins*: their positions
//! in the clusters where they were published.
//!
//! Each entry records its origin, so this is only a cache. A page of the cache
//! ([`SourceClusterPositionCachePage`]) is read from the log when it is first needed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::task::Poll;

use serde::{Deserialize, Serialize};
use vela_codec::entry::{Entry, SOURCE_POSITION, source_stamp};
use vela_codec::replication::stamp;
use vela_limiter::{Account, Charge, Kind, Owner};
use vela_log::{LogEntryReadResult, Position, SequentialReadHint};

use super::ranges::{ReplicatedAcks, SourceClusterLedger};
use super::store::{self, ReplicatedSubsStore};
use crate::commit::catch_up::STRIDE;
use crate::topic::produce::parse_position;
use crate::topic::{Topic, TopicContext};

const PAGE_ENTRIES: i64 = 8192;
/// Maximum bytes of a topic's cache of its entries' positions in their source clusters, or a
/// sixteenth of the working memory if that is less. Further cache pages keep only their source
/// ledgers and bounds, and are reread when an acknowledgment falls into them.
const PAGES_MAX: u64 = 64 << 20;
/// A page of the cache of source cluster positions is persisted once filling it has taken
/// `STORE_AFTER` units of reading (one per entry and one per 4 KiB). Of a page larger than
/// `STORED_BYTES`, only the source ledgers and their bounds are persisted.
const STORE_AFTER: usize = 1024;
const STORED_BYTES: usize = 1024;
/// When a replicated entry is added to a page of the cache of source cluster positions, this many
/// of the page's most recent source ledgers ([`SourceLedgerEntryMappings`]) are searched for one that it
/// extends.
const OPEN_RUNS: usize = 8;

/// A range of entries that are consecutive both locally and in their ledger in the source cluster.
/// Holds the first entry's index in its cache page, the count, and the first entry id in the source
/// cluster.
#[derive(Copy, Clone, Serialize, Deserialize)]
struct LocalToSourceEntryRange(u16, u16, u32);

impl LocalToSourceEntryRange {
    fn here(self) -> Range<u32> {
        self.0.into()..u32::from(self.0) + u32::from(self.1)
    }

    fn there(self) -> Range<u32> {
        self.2..self.2.saturating_add(self.1.into())
    }
}

/// The entries of one [`SourceClusterPositionCachePage`] that come from one ledger of a source cluster, in source
/// order.
#[derive(Clone, Serialize, Deserialize)]
struct SourceLedgerEntryMappings {
    source: SourceClusterLedger,
    bounds: Range<u32>,
    spans: Vec<LocalToSourceEntryRange>,
}

impl SourceLedgerEntryMappings {
    /// Translates the parts of `range` that belong to these entries of one source ledger, from
    /// local to source entry ids or back, as selected by `from` and `to`.
    fn translate(
        &self,
        range: Range<u32>,
        from: fn(LocalToSourceEntryRange) -> Range<u32>,
        to: fn(LocalToSourceEntryRange) -> Range<u32>,
    ) -> impl Iterator<Item = Range<u32>> {
        let rest = self.spans.iter().skip(
            self.spans
                .partition_point(|it| from(*it).end <= range.start),
        );
        rest.map(move |it| (from(*it), to(*it)))
            .take_while(move |(from, _)| from.start < range.end)
            .map(move |(from, to)| {
                to.start + range.start.saturating_sub(from.start)
                    ..to.end - from.end.saturating_sub(range.end)
            })
    }

    /// Returns the ranges of source entries that a marker acknowledges between the first and the
    /// last of these entries from one source ledger.
    fn named_by(&self, acks: &ReplicatedAcks) -> impl Iterator<Item = Range<u32>> {
        acks.sources
            .iter()
            .flat_map(|it| it.among(&self.source, self.bounds.clone()))
    }
}

/// A cache page with the origins (source cluster and position there) of [`PAGE_ENTRIES`]
/// consecutive entries of a local ledger.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SourceClusterPositionCachePage {
    first: Position,
    /// The number of entries whose source cluster positions have been read into this cache page.
    len: u16,
    runs: Vec<SourceLedgerEntryMappings>,
    /// Markers and aborted entries, which no consumer gets.
    hidden: Vec<Range<u16>>,
    /// Whether this cache page is reduced to an outline: for each source ledger it has only the
    /// bounds of its entries, not their local positions.
    is_outline: bool,
    #[serde(skip)]
    unstored: usize,
}

fn first_of_page(at: Position) -> Position {
    Position::new(at.ledger, at.entry & !(PAGE_ENTRIES - 1))
}

pub(super) fn last_of_page(at: Position) -> Position {
    Position::new(at.ledger, at.entry | (PAGE_ENTRIES - 1))
}

/// Returns the source ledger and entry id of a replicated entry, or `None` if it has none, as with
/// Pulsar before 4.0.4.
pub(super) fn origin_of_copy(
    entry: &Entry<'_>,
    cluster: &[u8],
) -> Option<(SourceClusterLedger, i64)> {
    let at = parse_position(entry.property_values(SOURCE_POSITION).last()?)?;
    Some((
        SourceClusterLedger::new(
            cluster,
            at.ledger,
            source_stamp(entry.metadata?).unwrap_or(0),
        ),
        at.entry,
    ))
}

/// Returns the identity of a local ledger as other clusters know it.
pub(super) fn own_source(topic: &Topic, cx: &TopicContext<'_>, ledger: i64) -> SourceClusterLedger {
    let opened_ms = topic
        .state
        .ledgers
        .starting_at(ledger)
        .next()
        .map_or(0, |it| it.opened_ms);
    SourceClusterLedger::new(
        cx.engine.settings.cluster_name.as_bytes(),
        ledger,
        stamp(topic.state.created_ms, opened_ms),
    )
}

impl SourceClusterPositionCachePage {
    fn new(first: Position) -> Self {
        SourceClusterPositionCachePage {
            first,
            len: 0,
            runs: Vec::new(),
            hidden: Vec::new(),
            is_outline: false,
            unstored: 0,
        }
    }

    fn at(&self, index: impl Into<i64>) -> Position {
        Position::new(self.first.ledger, self.first.entry + index.into())
    }

    fn index(&self, at: Position) -> u32 {
        (at.entry - self.first.entry) as u32
    }

    fn bytes(&self) -> usize {
        let spans: usize = self.runs.iter().map(|it| it.spans.capacity()).sum();
        2 * size_of::<SourceClusterPositionCachePage>()
            + self.runs.capacity() * size_of::<SourceLedgerEntryMappings>()
            + spans * size_of::<LocalToSourceEntryRange>()
            + self.hidden.capacity() * size_of::<Range<u16>>()
    }

    fn reduce_to_outline(&mut self) {
        self.runs.iter_mut().for_each(|it| it.spans = Vec::new());
        self.is_outline = true;
    }

    /// Reads the source cluster positions of this cache page's entries up to `through`, within the
    /// event loop iteration's budget for catch-up reads.
    fn read(&mut self, topic: &Topic, cx: &mut TopicContext<'_>, through: Position) -> Poll<()> {
        let (own, mut hint) = (
            own_source(topic, cx, self.first.ledger),
            SequentialReadHint::default(),
        );
        for count in 1_usize.. {
            let next = topic.state.ledgers.next(self.at(self.len).before());
            let Some(at) = next.filter(|at| *at <= through) else {
                break;
            };
            if count.is_multiple_of(STRIDE) && !cx.commits.catch_up.admits(topic.key) {
                return Poll::Pending;
            }
            self.len = self.index(at) as u16;
            match cx
                .commits
                .log
                .read_skipping_lost(&topic.state, at, &mut hint)
            {
                LogEntryReadResult::Miss => return Poll::Pending,
                _ if topic.state.aborted(at).is_some() => self.add_hidden(),
                LogEntryReadResult::Entry(data) => _ = self.add(&data, own),
                LogEntryReadResult::Gone | LogEntryReadResult::Corrupt => {}
            }
            self.len += 1;
        }
        Poll::Ready(())
    }

    fn add_hidden(&mut self) {
        match self.hidden.last_mut() {
            Some(last) if last.end == self.len => last.end += 1,
            _ => self.hidden.push(self.len..self.len + 1),
        }
    }

    /// Adds an entry's origin (source cluster and position there) to this cache page. Returns
    /// `None` if the entry has no origin that other clusters would know.
    fn add(&mut self, data: &[u8], own: SourceClusterLedger) -> Option<()> {
        self.unstored += 1 + (data.len() >> 12);
        let entry = Entry::parse(data).ok()?;
        let metadata = entry.metadata_view()?;
        if metadata.marker_type.is_some() {
            self.add_hidden();
            return None;
        }
        let (mut source, number) = match metadata.replicated_from {
            Some(cluster) => origin_of_copy(&entry, cluster)?,
            None => (own, self.at(self.len).entry),
        };
        (source.earliest_ms, source.latest_ms) = (metadata.publish_time, metadata.publish_time);
        let span = LocalToSourceEntryRange(
            self.len,
            1,
            number.try_into().ok().filter(|it| *it < u32::MAX)?,
        );
        let mut open = self.runs.iter_mut().rev().take(OPEN_RUNS);
        let Some(run) = open.find(|it| it.source.key() == source.key() && it.bounds.end <= span.2)
        else {
            self.runs.push(SourceLedgerEntryMappings {
                source,
                bounds: span.there(),
                spans: vec![span],
            });
            return Some(());
        };
        run.source.widen(&source);
        run.bounds.end = span.there().end;
        match run.spans.last_mut() {
            _ if self.is_outline => {}
            Some(last) if (last.here().end, last.there().end) == (span.0.into(), span.2) => {
                last.1 += 1
            }
            _ => run.spans.push(span),
        }
        Some(())
    }

    /// Returns the origins (source cluster and position there) of the entries from `first` to
    /// `last`, which must be in this cache page.
    pub(super) fn origins(
        &self,
        first: Position,
        last: Position,
    ) -> impl Iterator<Item = (SourceClusterLedger, Range<u32>)> {
        let range = self.index(first)..self.index(last) + 1;
        self.runs.iter().flat_map(move |run| {
            run.translate(
                range.clone(),
                LocalToSourceEntryRange::here,
                LocalToSourceEntryRange::there,
            )
            .map(|it| (run.source, it))
        })
    }

    /// Returns whether this cache page may contain entries that `acks` names. Also works on a page
    /// that is reduced to the bounds of its source ledgers (an outline).
    pub(super) fn may_have(&self, acks: &ReplicatedAcks) -> bool {
        self.runs
            .iter()
            .any(|run| run.named_by(acks).next().is_some())
    }

    /// Returns the local positions of this cache page's entries that another cluster's marker
    /// acknowledges, in order.
    pub(super) fn find(&self, acks: &ReplicatedAcks) -> Vec<Position> {
        let of_run = |run| {
            SourceLedgerEntryMappings::named_by(run, acks).flat_map(move |it| {
                SourceLedgerEntryMappings::translate(
                    run,
                    it,
                    LocalToSourceEntryRange::there,
                    LocalToSourceEntryRange::here,
                )
            })
        };
        let mut found = vela_log::PositionSet::new();
        for range in self.runs.iter().flat_map(of_run) {
            found.insert_range(self.at(range.start), self.at(range.end).entry - 1);
        }
        let entries = found
            .ranges()
            .flat_map(|(first, last)| first.entry..=last.entry);
        entries
            .map(|entry| Position::new(self.first.ledger, entry))
            .collect()
    }

    /// Returns this cache page's markers and aborted entries at or after `from`.
    pub(super) fn hidden(&self, from: Position) -> impl Iterator<Item = Position> {
        let from = self.index(from) as u16;
        let rest = self
            .hidden
            .iter()
            .skip(self.hidden.partition_point(|it| it.end <= from));
        rest.flat_map(move |it| it.start.max(from)..it.end)
            .map(|index| self.at(index))
    }
}

/// A topic's cache of entry origins (source cluster and position there), in pages of consecutive
/// entries keyed by their first position.
pub(super) struct SourceClusterPositionCache {
    pages: BTreeMap<Position, SourceClusterPositionCachePage>,
    /// The page of source cluster positions that was read last. It is always kept complete, never
    /// reduced to the bounds of its source ledgers.
    current: Position,
    charge: Charge,
}

impl SourceClusterPositionCache {
    pub(super) fn load(topic: &Topic, account: &Account) -> Self {
        let pages: Vec<SourceClusterPositionCachePage> =
            store::read_all(topic.state.attributes.topic().origins.values());
        let (owner, bytes) = (
            Owner::tenant(topic.name.tenant()),
            pages
                .iter()
                .map(SourceClusterPositionCachePage::bytes)
                .sum::<usize>(),
        );
        SourceClusterPositionCache {
            pages: pages.into_iter().map(|it| (it.first, it)).collect(),
            current: Position::EARLIEST,
            charge: account.charge(Kind::Acknowledgments, owner, bytes as u64),
        }
    }

    /// The first position from `at` on whose origin (source cluster and position) is not cached, or
    /// else the first position of the next cache page.
    pub(super) fn known_until(&self, at: Position) -> Position {
        let page = self
            .pages
            .get(&first_of_page(at))
            .filter(|it| !it.is_outline);
        page.map_or(at, |it| it.at(it.len).max(at))
    }

    fn take(&mut self, first: Position) -> Option<SourceClusterPositionCachePage> {
        let page = self.pages.remove(&first)?;
        self.charge.set(self.charge.bytes() - page.bytes() as u64);
        Some(page)
    }

    fn put(&mut self, page: SourceClusterPositionCachePage) -> &SourceClusterPositionCachePage {
        self.charge.set(self.charge.bytes() + page.bytes() as u64);
        self.pages.entry(page.first).or_insert(page)
    }

    /// Returns the cache page that contains the readable position `through`, after reading the
    /// source cluster positions of its entries up to there.
    pub(super) fn page(
        &mut self,
        (topic, store): (&mut Topic, &mut ReplicatedSubsStore),
        cx: &mut TopicContext<'_>,
        through: Position,
        with_spans: bool,
    ) -> Poll<&SourceClusterPositionCachePage> {
        let first = first_of_page(through);
        let known = self.take(first).filter(|it| !(with_spans && it.is_outline));
        let mut page = known.unwrap_or_else(|| SourceClusterPositionCachePage::new(first));
        let before = page.len;
        let progress = page.read(topic, cx, through);
        let has_room = store.may_grow(&cx.engine.account);
        if page.len > before
            && let previous = std::mem::replace(&mut self.current, first)
            && (!has_room || self.charge.bytes() > cx.engine.account.part(16, PAGES_MAX))
            && let Some(mut previous) = self.take(previous)
        {
            previous.reduce_to_outline();
            match has_room {
                true => _ = self.put(previous),
                false => store.remove(topic, cx.commits, store::Key::Page(previous.first)),
            }
        }
        if has_room && progress.is_ready() && page.unstored >= STORE_AFTER {
            page.unstored = 0;
            let mut stored = page.clone();
            if stored.bytes() > STORED_BYTES {
                stored.reduce_to_outline();
            }
            if stored.bytes() <= STORED_BYTES {
                store.put(topic, cx.commits, store::Key::Page(first), &stored);
            }
        }
        let page = self.put(page);
        progress.map(|()| page)
    }

    /// Drops the cache pages before the one that contains the given position.
    pub(super) fn forget_before(
        &mut self,
        (topic, store): (&mut Topic, &mut ReplicatedSubsStore),
        cx: &mut TopicContext<'_>,
        at: Position,
    ) {
        while let Some(&first) = self
            .pages
            .keys()
            .next()
            .filter(|it| last_of_page(**it) < at)
        {
            self.take(first);
            store.remove(topic, cx.commits, store::Key::Page(first));
        }
    }
}

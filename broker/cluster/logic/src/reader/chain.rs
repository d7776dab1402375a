//! Reads the chain of numbered objects that a broker's write-ahead journal has in one store, and
//! ends it with a fence: a marker object that blocks further writes.
//!
//! A number without an object is either the end of the chain or a loss. It is a loss if any source
//! records that more objects were committed: the journal's record, its [`LowLatencyJournalRange`],
//! a later object, or a fence.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use prost::Message;
use vela_log::block::BlockHeader;
use vela_object_store::{Bucket, BucketClient, ObjectStoreError};

use super::{JournalContents, LostJournalRange, create_fence, get, list};
use crate::BrokerId;
use crate::format::{
    JournalObject, JournalObjectKind, JournalRecord, LowLatencyJournalRange, journal_name,
};
use crate::journal::WINDOW;

/// Maximum number of journal objects that are read concurrently. The actual number depends on the
/// size of the objects read so far.
const READS_MAX: u64 = 64;
/// Maximum number of journal rows per range request to a database.
const RANGE_ROWS: usize = 1024;
/// Size in bytes at which a database's response to a request for a range of journal rows is cut
/// off.
const RANGE_BYTES: u64 = 8 << 20;

/// The content that the bucket or database has under one journal object number.
enum JournalObjectReadResult {
    Data(JournalObject, Vec<BlockHeader>),
    Fence,
    Damaged,
}

/// A reader for the chain of journal objects in one store.
pub(super) struct JournalObjectReader {
    broker: BrokerId,
    /// The URL of the low-latency store (such as PostgreSQL) that this reader reads, or `None` if
    /// it reads the bucket.
    url: Option<String>,
    /// Journal objects from this number on were abandoned by the writer or are declared lost.
    limit: Option<u64>,
    /// For all rows of the low-latency journal store below this number, the bucket has the same or
    /// newer shard manifests.
    restated: u64,
    /// The number of the database row that marks the end of the write-ahead journal. Set once this
    /// reader's conflicting insert has proved that the row is replicated, before the row is read.
    confirmed: Option<u64>,
    /// The range of rows in the low-latency journal store (such as PostgreSQL) that the last object
    /// merged into `contents` records.
    pub(super) detour: Option<LowLatencyJournalRange>,
    memory_bytes: u64,
    /// The size in bytes of the largest journal object read so far.
    largest: u64,
    /// All journal objects below this number are accounted for in `contents` or in `losses`.
    end: u64,
    /// The objects from number `end` on that were read but are not known to be committed. There are
    /// fewer data objects than the writer's concurrency limit `WINDOW`, because a later object
    /// would prove that `end` was committed.
    ahead: BTreeMap<u64, JournalObjectReadResult>,
    /// The highest count of committed objects that the write-ahead journal's record or any of its
    /// objects states. `first` and `stamp` are likewise the highest values of those `JournalObject`
    /// fields.
    committed: u64,
    first: u64,
    stamp: u64,
    /// The number of journal objects that the shard manifests in the journal's record cover, and
    /// the shard and ownership epoch of each of those manifests.
    published: (u64, BTreeSet<(u32, u64)>),
    pub(super) keeps_metadata: bool,
    pub(super) contents: JournalContents,
    losses: Vec<LostJournalRange>,
}

impl JournalObjectReader {
    /// Creates a reader that starts at the first journal object that `record` needs, and reads
    /// ahead about half of `memory_bytes`.
    pub(super) fn new(broker: BrokerId, record: &JournalRecord, memory_bytes: u64) -> Self {
        let (mut contents, mut published) = (JournalContents::default(), BTreeSet::new());
        for manifest in &record.manifests {
            published.insert((manifest.shard, manifest.epoch));
            if let Some(found) = contents.shard(manifest.shard, manifest.epoch) {
                found.set_manifest(manifest);
            }
        }
        Self {
            broker,
            url: None,
            limit: None,
            restated: 0,
            confirmed: None,
            detour: None,
            memory_bytes,
            largest: 0,
            end: record.first,
            ahead: BTreeMap::new(),
            // Storage format 1 records no count of committed journal objects, but each of its
            // uploads of log segments committed at least one object after `first`.
            committed: (record.committed).max(record.first + u64::from(record.first > 0)),
            first: record.first,
            stamp: 0,
            published: (record.committed, published),
            keeps_metadata: false,
            contents,
            losses: Vec::new(),
        }
    }

    /// Creates a reader for the part of this write-ahead journal that is in the low-latency store,
    /// such as PostgreSQL.
    pub(super) fn of_rows(&self, detour: &LowLatencyJournalRange) -> Self {
        let record = JournalRecord {
            first: detour.first,
            committed: detour.committed,
            ..JournalRecord::default()
        };
        Self {
            url: Some(detour.url.clone()),
            limit: (!detour.is_open).then_some(detour.committed),
            restated: detour.committed,
            stamp: self.stamp,
            keeps_metadata: self.keeps_metadata,
            ..Self::new(self.broker, &record, self.memory_bytes)
        }
    }

    /// Returns the object number at which the journal ends in this store, as far as it has been
    /// read.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns whether the write-ahead journal in this store has been read to a final end: a
    /// durable end marker (fence), or the last valid row that the bucket records.
    pub(super) fn has_ended(&self) -> bool {
        let is_durable = self.url.is_none() || self.confirmed == Some(self.end);
        self.limit
            .map_or(self.is_fenced() && is_durable, |limit| self.end >= limit)
    }

    fn is_fenced(&self) -> bool {
        matches!(
            self.ahead.get(&self.end),
            Some(JournalObjectReadResult::Fence)
        )
    }

    /// Returns all unreadable objects before the end of the journal in this store.
    pub(super) fn losses(&self) -> &[LostJournalRange] {
        &self.losses
    }

    /// Returns the lost journal objects that no later upload of log segments has made irrelevant.
    pub(super) fn gaps(&self) -> impl Iterator<Item = &LostJournalRange> {
        self.losses.iter().filter(|it| it.numbers.end > self.first)
    }

    /// Returns whether this reader has read more intact objects than `other`, which started at the
    /// same number.
    pub(super) fn has_more_than(&self, other: &Self) -> bool {
        let lost = |chain: &Self| -> u64 {
            chain
                .losses
                .iter()
                .map(|it| it.numbers.end - it.numbers.start)
                .sum()
        };
        self.end - lost(self) > other.end - lost(other)
    }

    /// Returns whether all objects from `number` to the end of the journal in this store are
    /// missing.
    pub(super) fn lacks_all_from(&self, number: u64) -> bool {
        self.gaps()
            .any(|it| !it.is_damaged && it.numbers.start <= number && it.numbers.end == self.end)
    }

    /// Declares all unread journal objects lost. A journal that was still being written may have
    /// had more objects than its recorded count.
    pub(super) fn give_up(&mut self) {
        self.lose(self.committed.max(self.end + 1), false);
        self.limit = Some(self.end);
    }

    /// Reads up to the journal's current end in this store, skipping lost objects. After an error,
    /// the next call resumes at the same position.
    pub(super) async fn read(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        while self.limit.is_none_or(|limit| self.end < limit) {
            self.read_listed(bucket).await?;
            if self.end >= self.committed {
                break;
            }
        }
        Ok(())
    }

    /// Reads the leading objects of `listed` with one range request, and removes the intact ones
    /// from `listed`. Only databases support range requests.
    async fn read_range(
        &self,
        store: &BucketClient<impl Bucket>,
        listed: &mut BTreeSet<u64>,
    ) -> Result<Vec<(u64, JournalObject)>, ObjectStoreError> {
        let name = |number: Option<&u64>| journal_name(self.broker, number.copied().unwrap_or(0));
        let (first, last) = (
            name(listed.first()),
            name(listed.iter().take(RANGE_ROWS).max()),
        );
        let bytes = RANGE_BYTES.min(self.memory_bytes / 4);
        let rows = store.retry(async || store.0.get_range(&first, &last, bytes).await);
        let intact = rows.await?.into_iter().map_while(|(_, stored)| {
            // The checksums cover the journal object's name, so a row with an unexpected name fails
            // to decode and also ends the sequence.
            let object = JournalObject::read(&name(listed.first()), &stored).ok()?;
            Some((listed.pop_first()?, object))
        });
        Ok(intact.collect())
    }

    /// Lists the journal's objects in this store and reads them. A listing may miss an object that
    /// is stored concurrently, so it proves a loss only for objects that were already known to be
    /// committed. Returns early when another listing is needed.
    async fn read_listed(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        let (broker, known) = (self.broker, self.committed);
        let mut listed = list(bucket, broker, self.end).await?.split_off(&self.end);
        listed.retain(|it| {
            !self.ahead.contains_key(it) && self.limit.is_none_or(|limit| *it < limit)
        });
        while !listed.is_empty() {
            let range = self.read_range(bucket, &mut listed).await?;
            let fitting = (self.memory_bytes / 2).checked_div(self.largest);
            let at_once = fitting.map_or(WINDOW, |it| it.clamp(WINDOW / 2, READS_MAX)) as usize;
            // Choose a batch large enough to keep requests in flight, and small enough to adapt
            // when object sizes change.
            let count = match (range.is_empty(), fitting) {
                (false, _) => 0,
                (true, None) => at_once,
                (true, Some(_)) => 4 * at_once,
            };
            let batch = std::iter::from_fn(|| listed.pop_first()).take(count);
            let singles = stream::iter(batch)
                .map(async |number| (number, get(bucket, broker, number).await))
                .buffered(at_once);
            let range = stream::iter(range).map(|(number, object)| (number, Ok(object)));
            let mut objects = range.chain(singles);
            while let Some((number, outcome)) = objects.next().await {
                let slot = match outcome {
                    Ok(object) => self.inspect(number, object),
                    Err(ObjectStoreError::Damaged(_)) => JournalObjectReadResult::Damaged,
                    Err(ObjectStoreError::Absent(_)) => continue,
                    Err(error) => return Err(error),
                };
                self.ahead.insert(number, slot);
                self.advance(known.min(number + 1));
                if self.end < self.committed.min(number) {
                    return Ok(());
                }
            }
        }
        self.advance(known);
        Ok(())
    }

    /// Records the counters that an object carries about its write-ahead journal, such as the
    /// number of committed objects. They are valid whether or not the object itself was committed.
    fn inspect(&mut self, number: u64, object: JournalObject) -> JournalObjectReadResult {
        self.committed = self.committed.max(object.committed);
        self.first = self.first.max(object.first);
        self.stamp = self.stamp.max(object.stamp);
        if object.kind() == JournalObjectKind::Fence {
            return JournalObjectReadResult::Fence;
        }
        self.committed = self.committed.max((number + 1).saturating_sub(WINDOW));
        self.largest = self.largest.max(object.encoded_len() as u64);
        let headers = object.blocks.iter().map(|it| BlockHeader::decode(it));
        match headers.collect() {
            Ok(headers) => JournalObjectReadResult::Data(object, headers),
            Err(_) => JournalObjectReadResult::Damaged,
        }
    }

    /// Advances `end` over the objects that were read. A missing object below `certain` counts as
    /// lost.
    fn advance(&mut self, certain: u64) {
        while !self.is_fenced() || self.end < self.committed {
            match self.ahead.remove(&self.end) {
                Some(JournalObjectReadResult::Data(object, headers)) => self.take(object, headers),
                Some(JournalObjectReadResult::Damaged) => self.lose(self.end + 1, true),
                // A takeover in storage format 1 has put this end marker in the place of a lost
                // journal object.
                Some(JournalObjectReadResult::Fence) => self.lose(self.end + 1, false),
                None if self.end < certain => {
                    let next = self.ahead.keys().next();
                    self.lose(next.map_or(certain, |next| certain.min(*next)), false);
                }
                None => return,
            }
        }
    }

    fn lose(&mut self, upto: u64, is_damaged: bool) {
        let (broker, numbers) = (self.broker, self.end..upto);
        match self.losses.last_mut() {
            Some(last) if (last.numbers.end, last.is_damaged) == (self.end, is_damaged) => {
                last.numbers.end = upto;
            }
            _ => self.losses.push(LostJournalRange {
                broker,
                numbers,
                is_damaged,
                detour: self.url.clone(),
            }),
        }
        self.end = upto;
    }

    fn take(&mut self, object: JournalObject, headers: Vec<BlockHeader>) {
        let (count, published) = &self.published;
        for manifest in &object.manifests {
            let (shard, epoch) = (manifest.shard, manifest.epoch);
            let is_published = self.end < *count && published.contains(&(shard, epoch));
            let is_outdated = is_published || self.end < self.restated;
            if let Some(found) = self.contents.shard(shard, epoch).filter(|_| !is_outdated) {
                found.set_manifest(manifest);
            }
        }
        for (header, block) in headers.into_iter().zip(object.blocks) {
            if let Some(found) = self.contents.shard(header.shard, header.epoch)
                && header.seq > found.last()
            {
                found.blocks.push_back((header.seq, block));
            }
        }
        if self.keeps_metadata {
            (object.metadata.into_iter()).for_each(|part| self.contents.metadata.add(part));
        }
        self.detour = object.detour;
        self.end += 1;
    }

    /// Blocks further writes to the write-ahead journal that was just read from this store, by
    /// storing an end marker (fence) unless there is one. Then reads the journal up to that marker.
    ///
    /// A writer that is still running takes object numbers as fast as the reader tries them. The
    /// reader therefore tries several numbers at once, and puts an extra marker increasingly far
    /// ahead, where the writer must stop.
    pub(super) async fn fence_at_end(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        let mut reach = WINDOW + 1;
        while !self.has_ended() {
            let (broker, end) = (self.broker, self.end);
            let fence = JournalObject::fence(end, self.stamp);
            if self.is_fenced() {
                // PostgreSQL shows rows that no standby has yet, so a failover could lose this end
                // marker. A conflicting insert returns only once the marker is replicated.
                create_fence(bucket, broker, end, &fence).await?;
                self.ahead.remove(&end);
                self.confirmed = Some(end);
                self.read(bucket).await?;
                continue;
            }
            let numbers = (end..=end + WINDOW).chain([end + reach]);
            let free = Vec::from_iter(numbers.filter(|it| !self.ahead.contains_key(it)));
            let create = |number: &u64| create_fence(bucket, broker, *number, &fence);
            let created = try_join_all(free.iter().map(create)).await?;
            let own = free.into_iter().zip(created).filter(|(_, is_new)| *is_new);
            self.ahead
                .extend(own.map(|(it, _)| (it, JournalObjectReadResult::Fence)));
            self.read(bucket).await?;
            reach = reach.saturating_mul(2).min(1 << 20);
        }
        Ok(())
    }
}

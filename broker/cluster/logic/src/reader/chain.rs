//! Reads and fences the numbered objects that a journal has in one store.
//!
//! A number without an object is either the chain's end or a loss. It is a loss if anything states that more objects
//! were committed: the journal's record or its [`Detour`], a later object, or a fence.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use prost::Message;
use vela_log::block::BlockHeader;
use vela_object_store::{Bucket, Client, Error};

use super::{Contents, Loss, create_fence, get, list};
use crate::BrokerId;
use crate::format::{Detour, JournalObject, JournalRecord, Kind, journal_name};
use crate::journal::WINDOW;

/// Objects of a journal that are read at once, if they are small. The first ones tell.
const READS_MAX: u64 = 64;
/// Rows that one request asks a database for.
const RANGE_ROWS: usize = 1024;
/// Bytes at which its answer ends.
const RANGE_BYTES: u64 = 8 << 20;

/// What the store has at a number.
enum Slot {
    Data(JournalObject, Vec<BlockHeader>),
    Fence,
    Damaged,
}

/// A pass over one chain.
pub(super) struct Chain {
    broker: BrokerId,
    /// The store, unless it is the journal's bucket.
    url: Option<String>,
    /// The objects from this one on were abandoned, or are given up.
    limit: Option<u64>,
    /// The bucket has the manifests of the rows before this one, or later ones.
    restated: u64,
    /// A write of this pass has met the row with this number before it was read.
    confirmed: Option<u64>,
    /// What the last object in `contents` states.
    pub(super) detour: Option<Detour>,
    memory_bytes: u64,
    /// Bytes of the largest object so far.
    largest: u64,
    /// The objects before this one are in `contents`, or in `losses`.
    end: u64,
    /// What was read from `end` on. It has less than a window of data: a later object shows that `end` was committed.
    ahead: BTreeMap<u64, Slot>,
    /// The highest values that the record or any object states.
    committed: u64,
    first: u64,
    stamp: u64,
    /// The record's manifests are as of so many objects. These are their shards and epochs.
    published: (u64, BTreeSet<(u32, u64)>),
    pub(super) keeps_metadata: bool,
    pub(super) contents: Contents,
    losses: Vec<Loss>,
}

impl Chain {
    /// Begins at the record's first object. It reads about half of `memory_bytes` ahead.
    pub(super) fn new(broker: BrokerId, record: &JournalRecord, memory_bytes: u64) -> Self {
        let (mut contents, mut published) = (Contents::default(), BTreeSet::new());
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
            // Format 1 states no count, but each of its rounds has committed an object after the cut.
            committed: (record.committed).max(record.first + u64::from(record.first > 0)),
            first: record.first,
            stamp: 0,
            published: (record.committed, published),
            keeps_metadata: false,
            contents,
            losses: Vec::new(),
        }
    }

    /// A pass over the rows of a detour of this journal.
    pub(super) fn of_rows(&self, detour: &Detour) -> Self {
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

    /// The number at which the chain ends, as far as it was read.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Whether it was read to an end that cannot move.
    pub(super) fn has_ended(&self) -> bool {
        let is_durable = self.url.is_none() || self.confirmed == Some(self.end);
        self.limit
            .map_or(self.is_fenced() && is_durable, |limit| self.end >= limit)
    }

    fn is_fenced(&self) -> bool {
        matches!(self.ahead.get(&self.end), Some(Slot::Fence))
    }

    /// All objects before the end that cannot be read.
    pub(super) fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The losses that no later round has made up for.
    pub(super) fn gaps(&self) -> impl Iterator<Item = &Loss> {
        self.losses.iter().filter(|it| it.numbers.end > self.first)
    }

    /// Whether this pass has read more objects than another pass with the same beginning.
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

    /// Whether one gap reaches from this number to the end.
    pub(super) fn lacks_all_from(&self, number: u64) -> bool {
        self.gaps()
            .any(|it| !it.is_damaged && it.numbers.start <= number && it.numbers.end == self.end)
    }

    /// Counts all that was not read as lost. An open chain may have had more than is stated.
    pub(super) fn give_up(&mut self) {
        self.lose(self.committed.max(self.end + 1), false);
        self.limit = Some(self.end);
    }

    /// Reads on to the present end, also past losses. After an error a further call goes on from there.
    pub(super) async fn read(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        while self.limit.is_none_or(|limit| self.end < limit) {
            self.read_listed(bucket).await?;
            if self.end >= self.committed {
                break;
            }
        }
        Ok(())
    }

    /// Takes as many objects from the front of `listed` as one request gives intact. A bucket has no such request.
    async fn read_range(
        &self,
        store: &Client<impl Bucket>,
        listed: &mut BTreeSet<u64>,
    ) -> Result<Vec<(u64, JournalObject)>, Error> {
        let name = |number: Option<&u64>| journal_name(self.broker, number.copied().unwrap_or(0));
        let (first, last) = (
            name(listed.first()),
            name(listed.iter().take(RANGE_ROWS).max()),
        );
        let bytes = RANGE_BYTES.min(self.memory_bytes / 4);
        let rows = store.retry(async || store.0.get_range(&first, &last, bytes).await);
        let intact = rows.await?.into_iter().map_while(|(_, stored)| {
            // The checksums cover the name, so any other row ends the run too.
            let object = JournalObject::read(&name(listed.first()), &stored).ok()?;
            Some((listed.pop_first()?, object))
        });
        Ok(intact.collect())
    }

    /// A list may lack an object that is stored while it is made. So it proves the loss only of objects that were known
    /// to be committed before, and this returns early when it takes another list.
    async fn read_listed(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        let (broker, known) = (self.broker, self.committed);
        let mut listed = list(bucket, broker, self.end).await?.split_off(&self.end);
        listed.retain(|it| {
            !self.ahead.contains_key(it) && self.limit.is_none_or(|limit| *it < limit)
        });
        while !listed.is_empty() {
            let range = self.read_range(bucket, &mut listed).await?;
            let fitting = (self.memory_bytes / 2).checked_div(self.largest);
            let at_once = fitting.map_or(WINDOW, |it| it.clamp(WINDOW / 2, READS_MAX)) as usize;
            // Far enough that few pauses are left, and near enough to follow a change of the sizes.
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
                    Err(Error::Damaged(_)) => Slot::Damaged,
                    Err(Error::Absent(_)) => continue,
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

    /// Notes what an object states about its journal. That holds whether or not the object itself was committed.
    fn inspect(&mut self, number: u64, object: JournalObject) -> Slot {
        self.committed = self.committed.max(object.committed);
        self.first = self.first.max(object.first);
        self.stamp = self.stamp.max(object.stamp);
        if object.kind() == Kind::Fence {
            return Slot::Fence;
        }
        self.committed = self.committed.max((number + 1).saturating_sub(WINDOW));
        self.largest = self.largest.max(object.encoded_len() as u64);
        let headers = object.blocks.iter().map(|it| BlockHeader::decode(it));
        match headers.collect() {
            Ok(headers) => Slot::Data(object, headers),
            Err(_) => Slot::Damaged,
        }
    }

    /// Moves the end over what was read. Up to `certain`, an object that was not read is lost.
    fn advance(&mut self, certain: u64) {
        while !self.is_fenced() || self.end < self.committed {
            match self.ahead.remove(&self.end) {
                Some(Slot::Data(object, headers)) => self.take(object, headers),
                Some(Slot::Damaged) => self.lose(self.end + 1, true),
                // A take-over of format 1 has put it in the place of a lost object.
                Some(Slot::Fence) => self.lose(self.end + 1, false),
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
            _ => self.losses.push(Loss {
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

    /// Ends a chain that was just read, unless it has ended, and reads it up to there.
    ///
    /// A writer that is still running takes numbers as fast as they are tried. So a whole window is tried at once, and a
    /// further fence is put ever farther ahead, where the writer has to stop.
    pub(super) async fn fence_at_end(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        let mut reach = WINDOW + 1;
        while !self.has_ended() {
            let (broker, end) = (self.broker, self.end);
            let fence = JournalObject::fence(end, self.stamp);
            if self.is_fenced() {
                // A database shows rows that no standby has, and a fail-over would take such a fence away. A write
                // that meets it is answered only when it is replicated.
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
            self.ahead.extend(own.map(|(it, _)| (it, Slot::Fence)));
            self.read(bucket).await?;
            reach = reach.saturating_mul(2).min(1 << 20);
        }
        Ok(())
    }
}

//! Reads and fences the journal of any broker, live or dead. Take-overs, restores and repairs all do that here.
//!
//! A number without an object is either the journal's end or a loss. It is a loss if anything states that more objects
//! were committed: the journal's record, a later object, or a fence.

mod found;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use prost::Message;
use vela_log::block::BlockHeader;
use vela_objects::{Bucket, Client, Error};

pub use self::found::Found;
pub use self::metadata::MetadataLog;
use crate::BrokerId;
use crate::format::{
    JOURNAL, JournalObject, JournalRecord, Kind, journal_folder, journal_name, parse_journal_name,
};
use crate::journal::{OBJECT_BYTES_MAX, WINDOW};

/// Objects of a journal that are read at once, if they are small. The first ones tell.
const READS_MAX: u64 = 64;

/// The numbers of the objects of a journal from `first` on, and perhaps earlier ones.
///
/// # Errors
/// That of the request.
pub async fn list(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    first: u64,
) -> Result<BTreeSet<u64>, Error> {
    let (folder, mut numbers) = (journal_folder(broker), BTreeSet::new());
    let mut found = |name: &str| numbers.extend(parse_journal_name(name).map(|(_, number)| number));
    let after = match first.checked_sub(1) {
        Some(before) => journal_name(broker, before),
        None => format!("{folder}/0"),
    };
    bucket
        .retry(async || bucket.0.list_after(&folder, &after, &mut found).await)
        .await?;
    Ok(numbers)
}

/// The brokers after `known` that have a journal, or its fence.
///
/// # Errors
/// That of the request.
pub async fn brokers_after(
    bucket: &Client<impl Bucket>,
    known: BrokerId,
) -> Result<BTreeSet<BrokerId>, Error> {
    let (after, mut ids) = (journal_folder(known + 1), BTreeSet::new());
    let mut found = |name: &str| ids.extend(parse_journal_name(name).map(|(id, _)| id));
    (bucket.retry(async || bucket.0.list_after(JOURNAL, &after, &mut found).await)).await?;
    Ok(ids.split_off(&(known + 1)))
}

/// One object of a journal.
///
/// # Errors
/// `Absent` and `Damaged` are confirmed; otherwise that of the request.
pub async fn get(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    number: u64,
) -> Result<JournalObject, Error> {
    let name = journal_name(broker, number);
    let get =
        async || JournalObject::read(&name, &bucket.get(&name, Some(0..OBJECT_BYTES_MAX)).await?);
    bucket.retry(get).await
}

/// Creates a fence. False if the number is taken, perhaps by an earlier attempt.
pub(crate) async fn create_fence(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    number: u64,
    fence: &JournalObject,
) -> Result<bool, Error> {
    let name = journal_name(broker, number);
    let stored = vela_objects::object::encode(&name, &fence.encode_to_vec());
    match (bucket.retry(async || bucket.0.put(&name, stored.clone(), true).await)).await {
        Err(Error::Exists(_)) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// Consecutive objects of a journal that may have been committed, and cannot be read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Loss {
    /// The journal's broker.
    pub broker: BrokerId,
    /// The objects.
    pub numbers: Range<u64>,
    /// They exist, but do not match their checksums.
    pub is_damaged: bool,
}

impl fmt::Display for Loss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.numbers;
        let state = if self.is_damaged { "damaged" } else { "lost" };
        let name = journal_name(self.broker, start);
        match end.saturating_sub(1) {
            last if last > start => write!(f, "objects {name} to {last:012} are {state}"),
            _ => write!(f, "object {name} is {state}"),
        }
    }
}

/// What a journal and its record have.
#[derive(Debug, Default)]
pub struct Contents {
    /// The newest epoch of each shard.
    pub shards: BTreeMap<u32, Found>,
    /// Empty without [`Reader::with_metadata`].
    pub metadata: MetadataLog,
}

impl Contents {
    /// `None` if a later epoch of the shard was found.
    fn shard(&mut self, shard: u32, epoch: u64) -> Option<&mut Found> {
        let found = self.shards.entry(shard).or_default();
        if found.epoch < epoch {
            *found = Found {
                epoch,
                ..Found::default()
            };
        }
        (found.epoch == epoch).then_some(found)
    }
}

/// What the bucket has at a number.
enum Slot {
    Data(JournalObject, Vec<BlockHeader>),
    Fence,
    Damaged,
}

/// A pass over one journal. However long that is, it keeps only the blocks that no manifest covers yet, which their
/// broker had in memory too.
pub struct Reader {
    broker: BrokerId,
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
    keeps_metadata: bool,
    contents: Contents,
    losses: Vec<Loss>,
}

impl Reader {
    /// Begins at the record's first object. It reads about half of `memory_bytes` ahead.
    pub fn new(broker: BrokerId, record: &JournalRecord, memory_bytes: u64) -> Self {
        let (mut contents, mut published) = (Contents::default(), BTreeSet::new());
        for manifest in &record.manifests {
            published.insert((manifest.shard, manifest.epoch));
            if let Some(found) = contents.shard(manifest.shard, manifest.epoch) {
                found.set_manifest(manifest);
            }
        }
        Self {
            broker,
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

    /// Also collects the metadata.
    #[must_use]
    pub fn with_metadata(mut self) -> Self {
        self.keeps_metadata = true;
        self
    }

    /// The number at which the journal ends, as far as it was read.
    pub fn end(&self) -> u64 {
        self.end
    }

    /// Whether there is a fence at the end, so that the journal cannot grow.
    pub fn is_fenced(&self) -> bool {
        matches!(self.ahead.get(&self.end), Some(Slot::Fence))
    }

    /// All objects before the end that cannot be read.
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The losses that no later round has made up for. Each may have had blocks or a manifest of any shard of the broker.
    pub fn gaps(&self) -> impl Iterator<Item = &Loss> {
        self.losses.iter().filter(|it| it.numbers.end > self.first)
    }

    /// What was read so far.
    pub fn contents(&self) -> &Contents {
        &self.contents
    }

    /// What was read.
    pub fn finish(self) -> Contents {
        self.contents
    }

    /// Reads on to the present end, also past losses. It changes nothing in the bucket.
    ///
    /// # Errors
    /// That of a request. A further call goes on from there.
    pub async fn read(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        loop {
            self.read_listed(bucket).await?;
            if self.end >= self.committed {
                return Ok(());
            }
        }
    }

    /// A list may lack an object that is stored while it is made. So it proves the loss only of objects that were known
    /// to be committed before, and this returns early when it takes another list.
    async fn read_listed(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        let (broker, known) = (self.broker, self.committed);
        let mut listed = list(bucket, broker, self.end).await?.split_off(&self.end);
        listed.retain(|number| !self.ahead.contains_key(number));
        while !listed.is_empty() {
            let fitting = (self.memory_bytes / 2).checked_div(self.largest);
            let at_once = fitting.map_or(WINDOW, |it| it.clamp(WINDOW / 2, READS_MAX)) as usize;
            // Far enough that few pauses are left, and near enough to follow a change of the sizes.
            let batch = std::iter::from_fn(|| listed.pop_first()).take(4 * at_once);
            let mut objects = stream::iter(batch)
                .map(async |number| (number, get(bucket, broker, number).await))
                .buffered(at_once);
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
            }),
        }
        self.end = upto;
    }

    fn take(&mut self, object: JournalObject, headers: Vec<BlockHeader>) {
        let (count, published) = &self.published;
        for manifest in &object.manifests {
            let (shard, epoch) = (manifest.shard, manifest.epoch);
            let is_outdated = self.end < *count && published.contains(&(shard, epoch));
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
        self.end += 1;
    }

    /// Ends the journal, unless it has ended, and reads it up to there. The fence comes after all losses, so a lost
    /// object can still be put back.
    ///
    /// # Errors
    /// That of a request.
    pub async fn fence(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        self.read(bucket).await?;
        self.fence_at_end(bucket).await
    }

    /// The same just after a read.
    ///
    /// A writer that is still running takes numbers as fast as they are tried. So a whole window is tried at once, and a
    /// further fence is put ever farther ahead, where the writer has to stop.
    pub(crate) async fn fence_at_end(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        let mut reach = WINDOW + 1;
        while !self.is_fenced() {
            let (broker, end) = (self.broker, self.end);
            let fence = JournalObject::fence(end, self.stamp);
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

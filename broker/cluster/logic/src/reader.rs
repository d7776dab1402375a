//! Reads the write-ahead journal of any broker, live or dead, and fences it: stores an end marker
//! that blocks further writes. Takeovers, restores and repairs all use this module.
//!
//! A journal is a chain of numbered objects in a bucket. If its last object refers to a low-latency
//! store such as PostgreSQL ([`LowLatencyJournalRange`]), the journal also includes a chain of rows
//! in that store.

mod buckets;
mod chain;
mod found;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use prost::Message;
use vela_object_store::{Bucket, BucketClient, JournalDatabaseFailureKind, ObjectStoreError};

pub(crate) use self::buckets::JournalBuckets;
use self::chain::JournalObjectReader;
pub use self::found::ShardDataInJournal;
pub use self::metadata::MetadataReplayState;
use crate::BrokerId;
use crate::format::{
    JOURNAL, JournalObject, JournalRecord, LowLatencyJournalRange, journal_folder, journal_name,
    parse_journal_name,
};
use crate::journal::OBJECT_BYTES_MAX;

/// Lists the numbers of a journal's objects from `first` on. The result may also contain earlier
/// numbers.
///
/// # Errors
/// Returns the error of a failed bucket request.
pub async fn list(
    bucket: &BucketClient<impl Bucket>,
    broker: BrokerId,
    first: u64,
) -> Result<BTreeSet<u64>, ObjectStoreError> {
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

/// Lists the brokers with an id above `known` that have a journal or a journal fence in the bucket.
///
/// # Errors
/// Returns the error of a failed bucket request.
pub async fn brokers_after(
    bucket: &BucketClient<impl Bucket>,
    known: BrokerId,
) -> Result<BTreeSet<BrokerId>, ObjectStoreError> {
    let (after, mut ids) = (journal_folder(known + 1), BTreeSet::new());
    let mut found = |name: &str| ids.extend(parse_journal_name(name).map(|(id, _)| id));
    (bucket.retry(async || bucket.0.list_after(JOURNAL, &after, &mut found).await)).await?;
    Ok(ids.split_off(&(known + 1)))
}

/// Reads one object of a journal.
///
/// # Errors
/// Returns `Absent` or `Damaged` for a confirmed loss, or else the error of a failed request.
pub async fn get(
    bucket: &BucketClient<impl Bucket>,
    broker: BrokerId,
    number: u64,
) -> Result<JournalObject, ObjectStoreError> {
    let name = journal_name(broker, number);
    let get =
        async || JournalObject::read(&name, &bucket.get(&name, Some(0..OBJECT_BYTES_MAX)).await?);
    bucket.retry(get).await
}

/// Returns the first object among `numbers` in a broker's write-ahead journal that is readable and
/// satisfies `is_wanted`.
pub(crate) async fn find(
    bucket: &BucketClient<impl Bucket>,
    broker: BrokerId,
    numbers: impl Iterator<Item = u64>,
    is_wanted: impl Fn(&JournalObject) -> bool,
) -> Result<Option<JournalObject>, ObjectStoreError> {
    for number in numbers {
        match get(bucket, broker, number).await {
            Ok(object) if is_wanted(&object) => return Ok(Some(object)),
            // Skip an unreadable object: either it was just deleted, or a `JournalReader` will report the
            // loss.
            Ok(_) | Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Creates a fence object, which ends the journal, at `number`. Returns false if that number is
/// already taken, possibly by an earlier attempt.
pub(crate) async fn create_fence(
    bucket: &BucketClient<impl Bucket>,
    broker: BrokerId,
    number: u64,
    fence: &JournalObject,
) -> Result<bool, ObjectStoreError> {
    let name = journal_name(broker, number);
    let stored = vela_object_store::object::encode(&name, &fence.encode_to_vec());
    match (bucket.retry(async || bucket.0.put(&name, stored.clone(), true).await)).await {
        Err(ObjectStoreError::Exists(_)) => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

/// A range of consecutive objects in a broker's write-ahead journal that may have been committed
/// but cannot be read.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LostJournalRange {
    /// The broker that wrote the journal.
    pub broker: BrokerId,
    /// The numbers of the unreadable journal objects.
    pub numbers: Range<u64>,
    /// Whether the objects exist but fail their checksums, as opposed to being missing.
    pub is_damaged: bool,
    /// The URL of the journal's fast store (such as PostgreSQL), if the lost objects are rows in
    /// that store.
    pub detour: Option<String>,
}

impl LostJournalRange {
    /// Opens the low-latency store (such as PostgreSQL) that should contain the lost objects as
    /// rows. Returns `None` if they belong to the journal's `bucket`.
    pub(crate) fn store<B: Bucket>(
        &self,
        bucket: &BucketClient<B>,
    ) -> Result<Option<BucketClient<B>>, ObjectStoreError> {
        let store = self.detour.as_ref().map(|url| bucket.0.open(url));
        Ok(store.transpose()?.map(BucketClient))
    }
}

impl fmt::Display for LostJournalRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Range { start, end } = self.numbers;
        let state = if self.is_damaged { "damaged" } else { "lost" };
        let name = journal_name(self.broker, start);
        let (noun, place) = match &self.detour {
            Some(url) => ("row", format!(" in {url}")),
            None => ("object", String::new()),
        };
        match end.saturating_sub(1) {
            last if last > start => write!(f, "{noun}s {name} to {last:012}{place} are {state}"),
            _ => write!(f, "{noun} {name}{place} is {state}"),
        }
    }
}

/// The data that was read from a journal and its `JournalRecord`.
#[derive(Clone, Debug, Default)]
pub struct JournalContents {
    /// For each shard, the log blocks and the manifest of its newest ownership epoch.
    pub shards: BTreeMap<u32, ShardDataInJournal>,
    /// The metadata changes. Empty unless [`JournalReader::with_metadata`] was used.
    pub metadata: MetadataReplayState,
}

impl JournalContents {
    /// Returns the journaled data of this ownership epoch of the shard, or `None` if a later epoch
    /// was already found.
    fn shard(&mut self, shard: u32, epoch: u64) -> Option<&mut ShardDataInJournal> {
        let found = self.shards.entry(shard).or_default();
        if found.epoch < epoch {
            *found = ShardDataInJournal {
                epoch,
                ..ShardDataInJournal::default()
            };
        }
        (found.epoch == epoch).then_some(found)
    }

    /// Returns these contents, read from the bucket, merged with the `rows` read from the
    /// low-latency journal store (such as PostgreSQL).
    fn with_rows(&self, rows: &Self) -> Self {
        let mut all = self.clone();
        for (shard, of_rows) in &rows.shards {
            if let Some(found) = all.shard(*shard, of_rows.epoch) {
                found.add_rows(of_rows);
            }
        }
        all.metadata.merge(rows.metadata.clone());
        all
    }
}

/// Reads one broker's journal. However long the journal is, the reader keeps only the log blocks
/// that are not yet in uploaded log segments, which that broker also held in memory.
pub struct JournalReader {
    objects: JournalObjectReader,
    /// The range of rows in the fast store (such as PostgreSQL) that the journal's last object in
    /// the bucket records, and the reader for those rows.
    rows: Option<(LowLatencyJournalRange, JournalObjectReader)>,
    /// The new address of the database that holds part of the write-ahead journal, if the rows were
    /// found there instead of at the recorded address.
    relocated: Option<String>,
    /// The merged contents from the bucket and from the low-latency store (such as PostgreSQL), if
    /// the write-ahead journal uses both.
    merged: Option<JournalContents>,
    losses: Vec<LostJournalRange>,
    /// The CLI flag that declares an unreachable low-latency journal store (such as PostgreSQL)
    /// lost, and whether it was given. See [`Self::with_waiver`].
    waiver: Option<(&'static str, bool)>,
}

impl JournalReader {
    /// Creates a reader that starts at the first journal object that `record` needs, and reads
    /// ahead about half of `memory_bytes`.
    pub fn new(broker: BrokerId, record: &JournalRecord, memory_bytes: u64) -> Self {
        Self {
            objects: JournalObjectReader::new(broker, record, memory_bytes),
            rows: None,
            relocated: None,
            merged: None,
            losses: Vec::new(),
            waiver: None,
        }
    }

    /// Makes the reader also collect the journal's metadata changes.
    #[must_use]
    pub fn with_metadata(mut self) -> Self {
        self.objects.keeps_metadata = true;
        self
    }

    /// Sets the CLI `flag` with which the operator declares the low-latency journal store (such as
    /// PostgreSQL) lost. If `is_given`, the rows of a failing store count as lost, unless its
    /// server responds. Otherwise the error message suggests the flag.
    pub(crate) fn with_waiver(mut self, flag: &'static str, is_given: bool) -> Self {
        self.waiver = Some((flag, is_given));
        self
    }

    fn chains(&self) -> impl Iterator<Item = &JournalObjectReader> {
        std::iter::once(&self.objects).chain(self.rows.iter().map(|(_, rows)| rows))
    }

    /// Returns the object number at which the journal ends in the bucket, as far as it has been
    /// read.
    pub fn end(&self) -> u64 {
        self.objects.end()
    }

    /// Returns whether the broker's write-ahead journal can no longer grow, either in the bucket or
    /// in the low-latency store.
    pub fn is_fenced(&self) -> bool {
        self.chains().all(JournalObjectReader::has_ended)
    }

    /// Returns all unreadable objects and database rows before the end of the broker's write-ahead
    /// journal.
    pub fn losses(&self) -> &[LostJournalRange] {
        &self.losses
    }

    /// Returns the lost journal objects that no later upload of log segments has made irrelevant.
    /// Each may have contained log blocks or a manifest of any shard of the broker.
    pub fn gaps(&self) -> impl Iterator<Item = &LostJournalRange> {
        self.chains().flat_map(JournalObjectReader::gaps)
    }

    /// Returns the URL of the low-latency store (such as PostgreSQL) if it has none of the
    /// write-ahead journal's rows, which suggests that it is the wrong server.
    pub(crate) fn empty_detour(&self) -> Option<&str> {
        let (detour, rows) = self.rows.as_ref()?;
        rows.lacks_all_from(detour.first).then_some(&detour.url)
    }

    /// Returns the contents read so far.
    pub fn contents(&self) -> &JournalContents {
        self.merged.as_ref().unwrap_or(&self.objects.contents)
    }

    /// Consumes the reader and returns the contents that were read.
    pub fn finish(self) -> JournalContents {
        self.merged.unwrap_or(self.objects.contents)
    }

    /// Reads up to the journal's current end, skipping lost objects. Does not modify either store.
    ///
    /// # Errors
    /// Returns the error of a failed request. The next call resumes at the same position.
    pub async fn read(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        // A running broker deletes its rows in the low-latency store after a write to the bucket
        // has advanced `first`, the oldest needed row. Missing rows therefore count as lost only if
        // a second read of the bucket finds the same `first`.
        let mut suspected = None;
        loop {
            self.objects.read(bucket).await?;
            self.follow_detour(bucket, false).await?;
            let lacking = self
                .rows
                .as_ref()
                .filter(|(_, rows)| rows.gaps().next().is_some());
            let first = lacking.map(|(detour, _)| detour.first);
            if first.is_none() || first == suspected || self.objects.has_ended() {
                return Ok(());
            }
            suspected = first;
        }
    }

    /// Fences the journal, unless it is already fenced, and reads it up to the fence. The fence is
    /// placed after all lost objects, so a lost object can still be put back.
    ///
    /// # Errors
    /// Returns the error of a failed request.
    pub async fn fence(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        self.objects.read(bucket).await?;
        self.fence_at_end(bucket).await
    }

    /// Blocks further writes to a write-ahead journal that was just read to its end, by storing end
    /// markers (fences). The bucket gets its marker first, because that stops the broker from
    /// switching to or from the low-latency store.
    pub(crate) async fn fence_at_end(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
    ) -> Result<(), ObjectStoreError> {
        self.objects.fence_at_end(bucket).await?;
        self.follow_detour(bucket, true).await
    }

    /// Reads the rows in the low-latency store (such as PostgreSQL) that the write-ahead journal's
    /// last object in the bucket refers to.
    async fn follow_detour(
        &mut self,
        bucket: &BucketClient<impl Bucket>,
        fences: bool,
    ) -> Result<(), ObjectStoreError> {
        // Start over if the bucket now records a different range of rows in the low-latency store,
        // because the rows that were read earlier may have been abandoned since.
        let stated = self.objects.detour.as_ref();
        if stated != self.rows.as_ref().map(|(detour, _)| detour) {
            self.rows = stated.map(|it| (it.clone(), self.objects.of_rows(it)));
            self.relocated = None;
        }
        self.merged = None;
        if let Some((detour, rows)) = &mut self.rows {
            let url = &detour.url;
            let work = async {
                let mut store =
                    BucketClient(bucket.0.open(self.relocated.as_ref().unwrap_or(url))?);
                let replacement = match rows.read(&store).await {
                    Err(error) => {
                        let is_given_up =
                            matches!(self.waiver, Some((_, true))) && !error.is_answered();
                        let found = read_relocated(bucket, &self.objects, detour).await;
                        let usable = found.filter(|(.., moved)| {
                            moved.gaps().next().is_none()
                                || (is_given_up && !moved.lacks_all_from(rows.end()))
                        });
                        Some(usable.ok_or(error)?)
                    }
                    // An older copy of the journal database may now be running at the address that
                    // the journal records.
                    Ok(()) if self.relocated.is_none() && rows.gaps().next().is_some() => {
                        let found = read_relocated(bucket, &self.objects, detour).await;
                        found.filter(|(.., moved)| moved.has_more_than(rows))
                    }
                    Ok(()) => None,
                };
                if let Some((address, other, moved)) = replacement {
                    tracing::warn!(
                        "the journal's database {url} is unavailable or lacks rows, and its rows are read from {address}"
                    );
                    (store, *rows, self.relocated) = (other, moved, Some(address));
                }
                if fences {
                    rows.fence_at_end(&store).await?;
                }
                Ok::<_, ObjectStoreError>(())
            };
            match (Box::pin(work).await, self.waiver) {
                (Ok(()), _) => {}
                (Err(error), Some((flag, true))) if !error.is_answered() => {
                    tracing::warn!(%error, "the rows in {url} are treated as lost, because of {flag}");
                    rows.give_up();
                }
                (Err(error), waiver) => {
                    return Err(detour_error(url, error, waiver.map(|it| it.0)));
                }
            }
            self.merged = Some(self.objects.contents.with_rows(&rows.contents));
        }
        self.losses = self
            .chains()
            .flat_map(JournalObjectReader::losses)
            .cloned()
            .collect();
        Ok(())
    }
}

/// Reads a write-ahead journal's rows from the database in this process's settings, after the
/// address that the journal records failed or lacked rows. This is safe because only a standby or
/// copy of the right database has rows of this cluster and broker. A lagging copy is used only if
/// the operator has declared the recorded address lost.
async fn read_relocated<B: Bucket>(
    bucket: &BucketClient<B>,
    objects: &JournalObjectReader,
    detour: &LowLatencyJournalRange,
) -> Option<(String, BucketClient<B>, JournalObjectReader)> {
    let address = bucket.0.relocated(&detour.url)?;
    let mut rows = objects.of_rows(&LowLatencyJournalRange {
        url: address.clone(),
        ..detour.clone()
    });
    let read = async {
        let store = BucketClient(bucket.0.open(&address)?);
        rows.read(&store).await.map(|()| store)
    };
    let store = Box::pin(read)
        .await
        .inspect_err(|error| tracing::debug!(%error, "cannot look for rows in {address}"))
        .ok()?;
    Some((address, store, rows))
}

fn detour_error(url: &str, error: ObjectStoreError, flag: Option<&str>) -> ObjectStoreError {
    let remedy = flag.map(|it| match error {
        ObjectStoreError::Database(JournalDatabaseFailureKind::LoginRefused, _) => " (give the brokers' --journal-url and password; stop a server that has only taken its address)".into(),
        ObjectStoreError::Database(JournalDatabaseFailureKind::Answered, _) => " (let it commit again, or promote a standby; stop its servers only to give the rows up)".into(),
        _ => format!(" (if that store is permanently lost, add {it})"),
    });
    let cause = match error {
        ObjectStoreError::Failed(text) | ObjectStoreError::Database(_, text) => text,
        error => error.to_string(),
    };
    ObjectStoreError::Local(format!(
        "a journal needs its rows in {url}{}: {cause}",
        remedy.unwrap_or_default()
    ))
}

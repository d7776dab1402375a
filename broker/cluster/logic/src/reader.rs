//! Reads and fences the journal of any broker, live or dead. Take-overs, restores and repairs all do that here.
//!
//! A journal is a chain of objects in a bucket. If its last object states a [`Detour`], a chain of rows in that store
//! belongs to it too.

mod buckets;
mod chain;
mod found;
mod metadata;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use prost::Message;
use vela_object_store::{Bucket, Client, Contact, Error};

pub(crate) use self::buckets::Buckets;
use self::chain::Chain;
pub use self::found::Found;
pub use self::metadata::MetadataLog;
use crate::BrokerId;
use crate::format::{
    Detour, JOURNAL, JournalObject, JournalRecord, journal_folder, journal_name, parse_journal_name,
};
use crate::journal::OBJECT_BYTES_MAX;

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

/// The first of these objects that can be read and `is_wanted`.
pub(crate) async fn find(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    numbers: impl Iterator<Item = u64>,
    is_wanted: impl Fn(&JournalObject) -> bool,
) -> Result<Option<JournalObject>, Error> {
    for number in numbers {
        match get(bucket, broker, number).await {
            Ok(object) if is_wanted(&object) => return Ok(Some(object)),
            // It was deleted just now, or a `Reader` reports it.
            Ok(_) | Err(Error::Absent(_) | Error::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Creates a fence. False if the number is taken, perhaps by an earlier attempt.
pub(crate) async fn create_fence(
    bucket: &Client<impl Bucket>,
    broker: BrokerId,
    number: u64,
    fence: &JournalObject,
) -> Result<bool, Error> {
    let name = journal_name(broker, number);
    let stored = vela_object_store::object::encode(&name, &fence.encode_to_vec());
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
    /// They are rows of the store with this URL.
    pub detour: Option<String>,
}

impl Loss {
    /// The store of the rows; `None` if the objects are in the journal's `bucket`.
    pub(crate) fn store<B: Bucket>(&self, bucket: &Client<B>) -> Result<Option<Client<B>>, Error> {
        let store = self.detour.as_ref().map(|url| bucket.0.open(url));
        Ok(store.transpose()?.map(Client))
    }
}

impl fmt::Display for Loss {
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

/// What a journal and its record have.
#[derive(Clone, Debug, Default)]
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

    /// These contents of a bucket together with those of its detour.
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

/// A pass over one journal. However long that is, it keeps only the blocks that no manifest covers yet, which their
/// broker had in memory too.
pub struct Reader {
    objects: Chain,
    /// The detour that the last object states, and its rows.
    rows: Option<(Detour, Chain)>,
    /// The new address of the detour's database, once its rows were found there.
    relocated: Option<String>,
    /// What both have together, if there is a detour.
    merged: Option<Contents>,
    losses: Vec<Loss>,
    /// See [`Self::with_waiver`].
    waiver: Option<(&'static str, bool)>,
}

impl Reader {
    /// Begins at the record's first object. It reads about half of `memory_bytes` ahead.
    pub fn new(broker: BrokerId, record: &JournalRecord, memory_bytes: u64) -> Self {
        Self {
            objects: Chain::new(broker, record, memory_bytes),
            rows: None,
            relocated: None,
            merged: None,
            losses: Vec::new(),
            waiver: None,
        }
    }

    /// Also collects the metadata.
    #[must_use]
    pub fn with_metadata(mut self) -> Self {
        self.objects.keeps_metadata = true;
        self
    }

    /// If the operator has given this flag, the rows of a store that fails count as lost, unless a server answers. If not,
    /// the error names it.
    pub(crate) fn with_waiver(mut self, flag: &'static str, is_given: bool) -> Self {
        self.waiver = Some((flag, is_given));
        self
    }

    fn chains(&self) -> impl Iterator<Item = &Chain> {
        std::iter::once(&self.objects).chain(self.rows.iter().map(|(_, rows)| rows))
    }

    /// The number at which the journal ends in the bucket, as far as it was read.
    pub fn end(&self) -> u64 {
        self.objects.end()
    }

    /// Whether the journal cannot grow, in the bucket or in a detour.
    pub fn is_fenced(&self) -> bool {
        self.chains().all(Chain::has_ended)
    }

    /// All objects and rows before the end that cannot be read.
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// The losses that no later round has made up for. Each may have had blocks or a manifest of any shard of the broker.
    pub fn gaps(&self) -> impl Iterator<Item = &Loss> {
        self.chains().flat_map(Chain::gaps)
    }

    /// The URL of the detour, if it has none of the journal's rows. It may then be the wrong server.
    pub(crate) fn empty_detour(&self) -> Option<&str> {
        let (detour, rows) = self.rows.as_ref()?;
        rows.lacks_all_from(detour.first).then_some(&detour.url)
    }

    /// What was read so far.
    pub fn contents(&self) -> &Contents {
        self.merged.as_ref().unwrap_or(&self.objects.contents)
    }

    /// What was read.
    pub fn finish(self) -> Contents {
        self.merged.unwrap_or(self.objects.contents)
    }

    /// Reads on to the present end, also past losses. It changes nothing in either store.
    ///
    /// # Errors
    /// That of a request. A further call goes on from there.
    pub async fn read(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        // A running broker deletes rows after an object has raised `first`. So a gap counts only if a later look at the
        // bucket finds the same `first`.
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

    /// Ends the journal, unless it has ended, and reads it up to there. A fence comes after all losses, so a lost
    /// object can still be put back.
    ///
    /// # Errors
    /// That of a request.
    pub async fn fence(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        self.objects.read(bucket).await?;
        self.fence_at_end(bucket).await
    }

    /// The same just after a read. The bucket comes first: its fence keeps the broker from opening or closing a detour.
    pub(crate) async fn fence_at_end(&mut self, bucket: &Client<impl Bucket>) -> Result<(), Error> {
        self.objects.fence_at_end(bucket).await?;
        self.follow_detour(bucket, true).await
    }

    /// Reads the rows that the last object needs.
    async fn follow_detour(
        &mut self,
        bucket: &Client<impl Bucket>,
        fences: bool,
    ) -> Result<(), Error> {
        // Rows that were read for an earlier object may have been abandoned since.
        let stated = self.objects.detour.as_ref();
        if stated != self.rows.as_ref().map(|(detour, _)| detour) {
            self.rows = stated.map(|it| (it.clone(), self.objects.of_rows(it)));
            self.relocated = None;
        }
        self.merged = None;
        if let Some((detour, rows)) = &mut self.rows {
            let url = &detour.url;
            let work = async {
                let mut store = Client(bucket.0.open(self.relocated.as_ref().unwrap_or(url))?);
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
                    // An older copy of the database may have taken the recorded address.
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
                Ok::<_, Error>(())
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
        self.losses = self.chains().flat_map(Chain::losses).cloned().collect();
        Ok(())
    }
}

/// Reads rows from this process's own database, after their recorded address has failed or lacked some. Rows identify their database: only a replica
/// or a copy has this cluster's and this journal's. One that lags is of use only when the operator has given up the recorded address.
async fn read_relocated<B: Bucket>(
    bucket: &Client<B>,
    objects: &Chain,
    detour: &Detour,
) -> Option<(String, Client<B>, Chain)> {
    let address = bucket.0.relocated(&detour.url)?;
    let mut rows = objects.of_rows(&Detour {
        url: address.clone(),
        ..detour.clone()
    });
    let read = async {
        let store = Client(bucket.0.open(&address)?);
        rows.read(&store).await.map(|()| store)
    };
    let store = Box::pin(read)
        .await
        .inspect_err(|error| tracing::debug!(%error, "cannot look for rows in {address}"))
        .ok()?;
    Some((address, store, rows))
}

fn detour_error(url: &str, error: Error, flag: Option<&str>) -> Error {
    let remedy = flag.map(|it| match error {
        Error::Database(Contact::LoginRefused, _) => " (give the brokers' --journal-url and password; stop a server that has only taken its address)".into(),
        Error::Database(Contact::Answered, _) => " (let it commit again, or promote a standby; stop its servers only to give the rows up)".into(),
        _ => format!(" (if that store is permanently lost, add {it})"),
    });
    let cause = match error {
        Error::Failed(text) | Error::Database(_, text) => text,
        error => error.to_string(),
    };
    Error::Local(format!(
        "a journal needs its rows in {url}{}: {cause}",
        remedy.unwrap_or_default()
    ))
}

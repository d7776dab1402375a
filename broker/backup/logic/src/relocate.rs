//! Moves a data directory's offloaded files to another bucket prefix, and switches the directory to
//! that prefix.
//!
//! The objects of offloaded files are copied under their existing names, so their local
//! placeholders (stubs) do not change. Each name contains the number of the backup writer that
//! created it. First, a writer record is created at the new prefix for each of those numbers, which
//! keeps other brokers out and prevents reuse of the names. The old prefix is only read, and the
//! directory keeps using it until a single final write records the new prefix.

use std::collections::BTreeSet;

use futures_util::{StreamExt, stream};

use crate::claim::{IF_GONE, TOKENS_MAX, check_no_cluster, confirmed, create};
use crate::fence::VERIFIED_MAX;
use crate::format::{BackupWriterRecord, BucketOwnershipRecord, ObjectIdRange};
use crate::object::{DATA, ObjectChunk, ObjectId};
use crate::object_set::summarize_names;
use crate::records::BackupRecordReader;
use crate::{BackupDataDir, Bucket, BucketClient, BucketOwnershipRequest, ObjectStoreError};

/// Maximum number of objects copied concurrently.
const COPIES_MAX: usize = 8;

/// Verifies that the objects at `url` belong to this data directory. All prefixes use the same
/// object names, so another broker's objects would pass their checksums.
///
/// # Errors
/// Fails if a request fails. Returns `Refused` unless the directory has been a writer at `url`. The
/// directory's own bound prefix is also accepted if its writer record may be lost.
pub async fn check_origin(
    client: &BucketClient<impl Bucket>,
    url: &str,
    binding: &BucketOwnershipRecord,
) -> Result<(), ObjectStoreError> {
    let last = client.last_generation().await?.unwrap_or(0);
    let writers = stream::iter((1..=last).rev()).map(|it| client.writer(it));
    let (mut writers, is_remembered) = (writers.buffered(VERIFIED_MAX), binding.url == url);
    while let Some(writer) = writers.next().await {
        match writer {
            Ok(Some(writer)) if binding.tokens.contains(&writer.token) => return Ok(()),
            Ok(None) | Err(ObjectStoreError::Damaged(_)) if is_remembered => return Ok(()),
            Ok(_) | Err(ObjectStoreError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
    }
    match is_remembered {
        true if last == 0 => Ok(()),
        true => Err(ObjectStoreError::Refused(format!(
            "{url} has another broker's objects in the place of this directory's backup. {IF_GONE}"
        ))),
        false => Err(ObjectStoreError::Refused(format!(
            "{url} is neither the prefix of this data directory ({}) nor a copy of it",
            binding.url
        ))),
    }
}

/// The outcome of a [`BucketPrefixMigration`].
#[derive(Debug, Default)]
pub struct BucketMigrationSummary {
    /// Number of bytes copied to the new bucket prefix by this attempt, excluding earlier,
    /// interrupted ones.
    pub copied: u64,
    /// Objects that were skipped because the old prefix has lost them.
    pub lost: BTreeSet<ObjectId>,
}

/// A move of a data directory's offloaded files to another bucket prefix, which the directory uses
/// from then on.
#[derive(Debug)]
pub struct BucketPrefixMigration<'a, B, D> {
    /// The data directory. No broker may use it during the move.
    pub directory: &'a D,
    /// Client and URL of the source: the directory's current prefix or a copy of it.
    pub from: (&'a BucketClient<B>, &'a str),
    /// Client of the destination: an empty prefix, or a copy of the directory's prefix.
    pub to: &'a BucketClient<B>,
    /// The identity with which this process claims the destination prefix.
    pub applicant: &'a BucketOwnershipRequest,
    /// Whether to skip missing or damaged objects instead of failing.
    pub salvages: bool,
}

/// The existing contents of the destination prefix.
enum TargetBucketContents {
    /// The prefix is empty, except for what an interrupted relocation left: `writers` backup writer
    /// records that carry its random id `token`, and any objects that it copied.
    New { writers: u64, token: u64 },
    /// The destination is a copy of the data directory's bucket prefix, including the records of
    /// its backup writers.
    Copy,
}

impl<B: Bucket, D: BackupDataDir> BucketPrefixMigration<'_, B, D> {
    /// Moves the offloaded files to the new bucket prefix. `progress` receives the bytes copied so
    /// far and the total bytes to copy.
    ///
    /// # Errors
    /// Returns `Refused` if a prefix belongs to another broker or an object is lost, and fails if a
    /// request fails. The directory then keeps using the old prefix, and calling again resumes the
    /// move.
    pub async fn run(
        &self,
        progress: impl Fn(u64, u64),
    ) -> Result<BucketMigrationSummary, ObjectStoreError> {
        let (runs, url) = (self.directory.offloaded(), &self.applicant.url);
        let (target, lacking) = self.check(&runs).await?;
        if let TargetBucketContents::New { writers, token } = target {
            let last = runs.iter().map(|run| run.generation).max().unwrap_or(0);
            self.reserve(writers + 1..=last + 1, token).await?;
        }
        let objects = || {
            let all = runs.iter().flat_map(|run| run.objects());
            all.filter(|it| lacking.contains(&it.object))
        };
        let (mut relocated, bytes) = (
            BucketMigrationSummary::default(),
            objects().map(|it| it.len).sum(),
        );
        let copies = stream::iter(objects()).map(async |it| (it, self.copy(it).await));
        let mut copies = copies.buffer_unordered(COPIES_MAX);
        while let Some((chunk, is_copied)) = copies.next().await {
            match is_copied? {
                true => relocated.copied += chunk.len,
                false => relocated.lost.extend([chunk.object]),
            }
            progress(relocated.copied, bytes);
        }
        let lacking = self.to.missing(runs.iter().copied()).await?;
        if let Some(names) = summarize_names(lacking.difference(&relocated.lost)) {
            return Err(ObjectStoreError::Failed(format!(
                "{url} has not kept {names}"
            )));
        }
        let mut binding = self.directory.binding();
        match target {
            TargetBucketContents::New { token, .. } => {
                binding.earlier.retain(|it| *it != token);
                binding = confirmed(binding, url, token);
            }
            TargetBucketContents::Copy => binding.url.clone_from(url),
        }
        self.directory.bind(binding).await.map(|()| relocated)
    }

    /// Returns the result that [`Self::run`] would have if no object is damaged. Writes nothing.
    ///
    /// # Errors
    /// Same as `run`.
    pub async fn dry_run(&self) -> Result<BucketMigrationSummary, ObjectStoreError> {
        let runs = self.directory.offloaded();
        let (_, lacking) = self.check(&runs).await?;
        if lacking.is_empty() {
            return Ok(BucketMigrationSummary::default());
        }
        let lost = &self.from.0.missing(runs.iter().copied()).await? & &lacking;
        let objects = runs.iter().flat_map(|run| run.objects());
        let copies =
            objects.filter(|it| lacking.contains(&it.object) && !lost.contains(&it.object));
        let copied = copies.map(|it| it.len).sum();
        Ok(BucketMigrationSummary { copied, lost })
    }

    /// Validates the source and destination bucket prefixes. Returns the state of the destination
    /// and the objects that are missing there.
    async fn check(
        &self,
        runs: &[ObjectIdRange],
    ) -> Result<(TargetBucketContents, BTreeSet<ObjectId>), ObjectStoreError> {
        let target = self.target().await?;
        let lacking = self.to.missing(runs.iter().copied()).await?;
        if !lacking.is_empty() {
            self.check_source(&target, runs, &lacking).await?;
        }
        Ok((target, lacking))
    }

    /// Returns the text that identifies this relocation in the backup writer records that it
    /// creates. It names the source prefix, because object names are unique only within one prefix.
    fn place(&self) -> String {
        format!("relocation from {}", self.directory.binding().url)
    }

    async fn target(&self) -> Result<TargetBucketContents, ObjectStoreError> {
        let (binding, url, to) = (self.directory.binding(), &self.applicant.url, self.to);
        check_no_cluster(to, url).await?;
        let refuse = |why: &str| {
            Err(ObjectStoreError::Refused(format!(
                "{url} {why}. Name a new prefix"
            )))
        };
        match to.last_writer().await? {
            Some((_, last)) if binding.tokens.contains(&last.token) => {
                Ok(TargetBucketContents::Copy)
            }
            Some((writers, BackupWriterRecord { token, place, .. }))
                if binding.earlier.contains(&token) && place == self.place() =>
            {
                Ok(TargetBucketContents::New { writers, token })
            }
            Some((_, last)) => refuse(&format!("has a backup of {}", last.description)),
            None if binding.url == *url => refuse("is empty, but had this directory's backup"),
            None => {
                let (mut is_empty, token) = (true, self.applicant.writer.token);
                let mut found = |name: &str| is_empty &= ObjectId::parse(name).is_none();
                (to.retry(async || to.0.list(DATA, &mut found).await)).await?;
                match is_empty {
                    true => Ok(TargetBucketContents::New { writers: 0, token }),
                    false => refuse("has objects of an unknown broker"),
                }
            }
        }
    }

    /// Checks that the source prefix has the needed objects, so that a move that cannot succeed
    /// fails before writing anything.
    async fn check_source(
        &self,
        target: &TargetBucketContents,
        runs: &[ObjectIdRange],
        lacking: &BTreeSet<ObjectId>,
    ) -> Result<(), ObjectStoreError> {
        let (from, url) = self.from;
        check_origin(from, url, &self.directory.binding()).await?;
        let absent = from.missing(runs.iter().copied()).await?;
        let Some(names) = summarize_names(absent.intersection(lacking)) else {
            return Ok(());
        };
        // An empty source prefix may be an unmounted file system, so do not treat its objects as
        // lost.
        if matches!(target, TargetBucketContents::New { .. })
            && from.last_generation().await?.is_none()
        {
            return Err(ObjectStoreError::Refused(format!(
                "{url} is empty, but had this directory's backup; --from names a copy of it. {IF_GONE}"
            )));
        }
        self.leave_out(&names)
    }

    fn leave_out(&self, names: &str) -> Result<(), ObjectStoreError> {
        match self.salvages {
            true => Ok(()),
            false => Err(ObjectStoreError::Refused(format!(
                "{0} has lost {names}, which offloaded files need. Give up their messages with \
                 `vela repair --data-dir DIR --storage-url {0}`, or leave them out with --salvage",
                self.from.1
            ))),
        }
    }

    async fn reserve(
        &self,
        generations: impl Iterator<Item = u64>,
        token: u64,
    ) -> Result<(), ObjectStoreError> {
        // Store this relocation's random id among the ids of earlier prefixes' claims, where it
        // survives a broker start at the old prefix and does not permit a start at the new prefix.
        let mut binding = self.directory.binding();
        if !binding.earlier.contains(&token) {
            binding.earlier.push(token);
            (binding.earlier).drain(..binding.earlier.len().saturating_sub(TOKENS_MAX));
            self.directory.bind(binding).await?;
        }
        let writer = BackupWriterRecord {
            token,
            place: self.place(),
            description: format!("`vela relocate` of {}", self.applicant.writer.description),
            ..BackupWriterRecord::default()
        };
        for generation in generations {
            let created = create(self.to, generation, &writer, self.directory.format()).await?;
            if created.is_none() {
                let url = &self.applicant.url;
                return Err(ObjectStoreError::Local(format!(
                    "another process has just written to {url}"
                )));
            }
        }
        Ok(())
    }

    /// Copies one object to the destination. Returns false if the object is lost and was skipped.
    async fn copy(&self, chunk: ObjectChunk) -> Result<bool, ObjectStoreError> {
        let name = chunk.object.to_string();
        match self.from.0.chunk(chunk).await.map(|(stored, _)| stored) {
            Ok(stored) => self.to.put_frames(&name, stored).await.map(|()| true),
            Err(ObjectStoreError::Absent(_) | ObjectStoreError::Damaged(_)) => {
                self.leave_out(&name).map(|()| false)
            }
            Err(error) => Err(error),
        }
    }
}

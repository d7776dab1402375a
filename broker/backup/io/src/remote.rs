//! Blocking access to the files in a bucket, for offline commands. A dedicated thread sends the
//! requests, so callers work both with and without an async runtime.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc;
use vela_backup::format::{
    BackupFileEntry, BucketOwnershipRecord, MetadataStoreBackup, ObjectIdRange,
};
use vela_backup::{BucketClient, BucketReachabilityMarker, ObjectStoreError, own_catalog};
use vela_config::Settings;
use vela_log::sorted::ShardFileId;
use vela_log::stored::SalvagedBytes;
use vela_log::wal::WalError;
use vela_log_io::file::OffloadedFileReader;
use vela_object_store::salvage::{DamageTolerantObjectReader, FilePartObject};
use vela_object_store_io::{ObjectStoreBucket, local_error, run};

/// Maximum memory in bytes for caching data that a command has read from the bucket.
const CACHE_BYTES: u64 = 64 << 20;

type ObjectStoreReaderTask =
    Box<dyn for<'a> FnOnce(&'a mut ObjectStoreReaderState) -> LocalBoxFuture<'a, ()> + Send>;

/// The condition under which a missing or damaged object is accepted as really lost.
#[derive(Debug)]
pub(crate) enum ObjectLossConfirmationPolicy {
    /// A missing or damaged object is accepted as lost as long as the probe object, which proves
    /// that the bucket is reachable, exists. The string is the explanation to report if it does
    /// not.
    While(BucketReachabilityMarker, String),
    /// A missing or damaged object is never accepted as lost. The string gives the reason.
    Never(String),
}

/// State of the thread that sends an offline command's bucket requests.
pub(crate) struct ObjectStoreReaderState {
    pub(crate) client: BucketClient<ObjectStoreBucket>,
    pub(crate) trust: ObjectLossConfirmationPolicy,
    reader: DamageTolerantObjectReader,
    /// The most recently read file, and the bucket objects that store it.
    open: (BackupFileEntry, Vec<FilePartObject>),
    /// Descriptions of the missing or damaged bucket objects that have been confirmed as really
    /// lost.
    confirmed: BTreeSet<String>,
}

impl ObjectStoreReaderState {
    /// Loads the backup's copy of the metadata store from the range of objects `run`. If an object
    /// seems lost, [`Self::confirm`] checks that it really is.
    pub(crate) async fn metadata(
        &mut self,
        run: ObjectIdRange,
    ) -> Result<MetadataStoreBackup, ObjectStoreError> {
        let loaded = self.client.load(run).await;
        if loaded.is_err()
            && let Some(loss) = self
                .reader
                .verify(&self.client, &parts(&[run]))
                .await?
                .pop()
        {
            self.confirm(loss.clone()).await?;
            return Err(loss);
        }
        loaded
    }

    /// Confirms that an object is really lost and returns the description of the loss. Fails if the
    /// cause may be an unmounted file system or an expired restore point.
    async fn confirm(&mut self, loss: ObjectStoreError) -> Result<String, ObjectStoreError> {
        let loss = loss.to_string();
        match &self.trust {
            _ if self.confirmed.contains(&loss) => {}
            ObjectLossConfirmationPolicy::While(witness, _)
                if witness.is_there(&self.client).await? =>
            {
                self.confirmed.insert(loss.clone());
            }
            ObjectLossConfirmationPolicy::While(_, why)
            | ObjectLossConfirmationPolicy::Never(why) => {
                return Err(local_error(format!("{loss}, but {why}")));
            }
        }
        Ok(loss)
    }
}

/// Blocking handle to the thread that reads files from a bucket. Dropping the handle stops the
/// thread.
#[derive(Debug)]
pub(crate) struct BlockingObjectStoreReader {
    /// Queue of calls to the thread that sends the bucket requests. It is bounded in practice
    /// because each caller blocks until its call returns.
    calls: mpsc::UnboundedSender<ObjectStoreReaderTask>,
    /// The data directory's stored record of the bucket prefix that holds its offloaded files.
    binding: BucketOwnershipRecord,
}

impl BlockingObjectStoreReader {
    pub(crate) fn start(
        client: BucketClient<ObjectStoreBucket>,
        binding: BucketOwnershipRecord,
        settings: &Settings,
    ) -> Result<Self, ObjectStoreError> {
        let cache = CACHE_BYTES.min(crate::command_memory(settings) / 8);
        let (calls, mut queue) = mpsc::unbounded_channel::<ObjectStoreReaderTask>();
        let serve = async move || {
            let mut session = ObjectStoreReaderState {
                client,
                trust: ObjectLossConfirmationPolicy::Never(
                    "the bucket has not been verified as this broker's".into(),
                ),
                reader: DamageTolerantObjectReader::new(cache as usize),
                open: Default::default(),
                confirmed: BTreeSet::new(),
            };
            while let Some(call) = queue.recv().await {
                call(&mut session).await;
            }
            Ok(())
        };
        let work = || {
            run(serve())
                .unwrap_or_else(|error| tracing::error!("the bucket cannot be read: {error}"))
        };
        let thread = std::thread::Builder::new().name("vela-bucket".into());
        thread.spawn(work).map_err(local_error)?;
        Ok(Self { calls, binding })
    }

    /// Runs `work` on the thread that sends the bucket requests, and blocks until it returns.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&mut ObjectStoreReaderState) -> Result<T, ObjectStoreError>
        + Send
        + 'static,
    ) -> Result<T, ObjectStoreError> {
        let (reply, outcome) = crossbeam_channel::bounded(1);
        let call: ObjectStoreReaderTask =
            Box::new(|session| Box::pin(async move { drop(reply.send(work(session).await)) }));
        let outcome = self
            .calls
            .send(call)
            .ok()
            .and_then(|()| outcome.recv().ok());
        outcome.ok_or_else(|| local_error("the bucket's thread has ended"))?
    }
}

fn parts(runs: &[ObjectIdRange]) -> Vec<FilePartObject> {
    let objects = runs.iter().flat_map(|run| run.objects());
    objects
        .map(|it| FilePartObject {
            name: it.object.to_string(),
            len: it.len,
        })
        .collect()
}

fn failed(error: ObjectStoreError) -> WalError {
    WalError::Bucket(format!("a file: {error}"))
}

impl OffloadedFileReader for BlockingObjectStoreReader {
    fn read(&self, file: &BackupFileEntry, range: Range<u64>) -> Result<SalvagedBytes, WalError> {
        let file = file.clone();
        let read = self.call(async move |it| {
            if it.open.0 != file {
                (it.open.1, it.open.0) = (parts(&file.runs), file);
            }
            let (bytes, loss) = it.reader.read(&it.client, &it.open.1, &[], range).await?;
            let damage = match loss {
                Some(loss) => Some(it.confirm(loss).await?),
                None => None,
            };
            Ok(SalvagedBytes { bytes, damage })
        });
        read.map_err(failed)
    }

    fn verify(&self, file: &BackupFileEntry) -> Result<Vec<String>, WalError> {
        let parts = parts(&file.runs);
        let verified = self.call(async move |it| {
            let mut found = Vec::new();
            for loss in it.reader.verify(&it.client, &parts).await? {
                found.push(it.confirm(loss).await?);
            }
            Ok(found)
        });
        verified.map_err(failed)
    }

    fn find(&self, shard: u32, file: ShardFileId) -> Result<Option<BackupFileEntry>, WalError> {
        let binding = self.binding.clone();
        let catalog = self.call(async move |it| own_catalog(&it.client, &binding).await);
        let shard = catalog
            .map_err(failed)?
            .shards
            .into_iter()
            .nth(shard as usize);
        Ok(shard.and_then(|it| it.files.into_iter().find(|it| it.id == file.0)))
    }
}

//! Blocking access to the files in a bucket, for offline commands. A dedicated thread sends the
//! requests, so callers work both with and without an async runtime.

use std::collections::BTreeSet;
use std::ops::Range;

use futures_util::future::LocalBoxFuture;
use tokio::sync::mpsc;
use vela_backup::format::{Binding, File, Metadata, Run};
use vela_backup::{Client, Error, Witness, own_catalog};
use vela_config::Settings;
use vela_log::sorted::FileId;
use vela_log::stored::Salvaged;
use vela_log::wal::WalError;
use vela_log_io::file::Offloaded;
use vela_object_store::salvage::{Part, Reader};
use vela_object_store_io::{Objects, local, run};

/// Maximum memory in bytes for caching data that a command has read from the bucket.
const CACHE_BYTES: u64 = 64 << 20;

type Call = Box<dyn for<'a> FnOnce(&'a mut Session) -> LocalBoxFuture<'a, ()> + Send>;

/// The condition under which a missing or damaged object is accepted as really lost.
#[derive(Debug)]
pub(crate) enum Trust {
    /// Losses are accepted while the witness object exists in the bucket. The string is the
    /// explanation to report if it does not.
    While(Witness, String),
    /// Losses are never accepted. The string gives the reason.
    Never(String),
}

/// State of the thread that sends an offline command's bucket requests.
pub(crate) struct Session {
    pub(crate) client: Client<Objects>,
    pub(crate) trust: Trust,
    reader: Reader,
    /// The most recently read file and the objects that store it.
    open: (File, Vec<Part>),
    /// Descriptions of the object losses that have been confirmed as real.
    confirmed: BTreeSet<String>,
}

impl Session {
    /// Loads the metadata snapshot stored in the objects of `run`. A lost object is confirmed in
    /// the same way as for a file.
    pub(crate) async fn metadata(&mut self, run: Run) -> Result<Metadata, Error> {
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
    async fn confirm(&mut self, loss: Error) -> Result<String, Error> {
        let loss = loss.to_string();
        match &self.trust {
            _ if self.confirmed.contains(&loss) => {}
            Trust::While(witness, _) if witness.is_there(&self.client).await? => {
                self.confirmed.insert(loss.clone());
            }
            Trust::While(_, why) | Trust::Never(why) => {
                return Err(local(format!("{loss}, but {why}")));
            }
        }
        Ok(loss)
    }
}

/// Blocking handle to the thread that reads files from a bucket. Dropping the handle stops the
/// thread.
#[derive(Debug)]
pub(crate) struct Remote {
    /// Queue of calls to the thread. It is bounded in practice because each caller blocks until its
    /// call returns.
    calls: mpsc::UnboundedSender<Call>,
    /// The bucket binding of the data directory that owns these files.
    binding: Binding,
}

impl Remote {
    pub(crate) fn start(
        client: Client<Objects>,
        binding: Binding,
        settings: &Settings,
    ) -> Result<Self, Error> {
        let cache = CACHE_BYTES.min(crate::command_memory(settings) / 8);
        let (calls, mut queue) = mpsc::unbounded_channel::<Call>();
        let serve = async move || {
            let mut session = Session {
                client,
                trust: Trust::Never("the bucket has not been verified as this broker's".into()),
                reader: Reader::new(cache as usize),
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
        thread.spawn(work).map_err(local)?;
        Ok(Self { calls, binding })
    }

    /// Runs `work` on the bucket thread and blocks until it returns.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        work: impl AsyncFnOnce(&mut Session) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let (reply, outcome) = crossbeam_channel::bounded(1);
        let call: Call =
            Box::new(|session| Box::pin(async move { drop(reply.send(work(session).await)) }));
        let outcome = self
            .calls
            .send(call)
            .ok()
            .and_then(|()| outcome.recv().ok());
        outcome.ok_or_else(|| local("the bucket's thread has ended"))?
    }
}

fn parts(runs: &[Run]) -> Vec<Part> {
    let objects = runs.iter().flat_map(|run| run.objects());
    objects
        .map(|it| Part {
            name: it.object.to_string(),
            len: it.len,
        })
        .collect()
}

fn failed(error: Error) -> WalError {
    WalError::Bucket(format!("a file: {error}"))
}

impl Offloaded for Remote {
    fn read(&self, file: &File, range: Range<u64>) -> Result<Salvaged, WalError> {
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
            Ok(Salvaged { bytes, damage })
        });
        read.map_err(failed)
    }

    fn verify(&self, file: &File) -> Result<Vec<String>, WalError> {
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

    fn find(&self, shard: u32, file: FileId) -> Result<Option<File>, WalError> {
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

//! The files of a bucket for commands that block. A thread makes the requests, so a caller needs no runtime, and may be
//! inside one.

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

/// Bytes of memory for what a command has read of the bucket, at most.
const CACHE_BYTES: u64 = 64 << 20;

type Call = Box<dyn for<'a> FnOnce(&'a mut Session) -> LocalBoxFuture<'a, ()> + Send>;

/// When a loss is believed.
#[derive(Debug)]
pub(crate) enum Trust {
    /// While the bucket has this object. Otherwise the text says what has happened.
    While(Witness, String),
    /// Never, for this reason.
    Never(String),
}

/// What the thread keeps.
pub(crate) struct Session {
    pub(crate) client: Client<Objects>,
    pub(crate) trust: Trust,
    reader: Reader,
    /// The file that was read last, and its objects.
    open: (File, Vec<Part>),
    /// The losses that were believed.
    confirmed: BTreeSet<String>,
}

impl Session {
    /// The metadata in a run. Its loss is confirmed as that of a file is.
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

    /// The text of a loss. A file system that was unmounted, or a restore point that has expired, only looks like one.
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

/// See the module. The thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Remote {
    /// Each caller waits for its answer, which bounds the queue.
    calls: mpsc::UnboundedSender<Call>,
    /// That of the directory whose files these are.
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

    /// Has `work` done by the thread, and waits for it.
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

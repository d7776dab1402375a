//! Reads of offloaded files, through a cache on the disk.

use std::cell::RefCell;
use std::fs::File;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, try_join_all};
use tokio::task::spawn_local;
use tokio::time::timeout;
use vela_log::sorted::FileId;
use vela_log_io::file::RemoteRead;
use vela_object_store::cache::{Origin, ReadAhead, ReadCache};
use vela_object_store::object::Chunk;
use vela_object_store::salvage::Losses;
use vela_object_store::{Client, Error};
use vela_object_store_io::Objects;
use vela_system::RateLimitedWarning;

use crate::cache_file::CacheFile;

/// A read waits no longer, since it keeps a place from the reads of files on the disk. Its requests go on.
const READ_WAIT: Duration = Duration::from_secs(5);
/// After a read has failed, others that need the bucket fail at once for this time.
const FAIL_FOR: Duration = Duration::from_secs(1);

/// See the module.
pub(crate) struct Reads {
    client: Rc<Client<Objects>>,
    cache: Rc<ReadCache<Chunk, CacheFile>>,
    /// While reads fail: when the next one may ask the bucket, and the last error.
    failure: RefCell<Option<(Instant, Error)>>,
    complaint: RefCell<RateLimitedWarning>,
    losses: Losses,
}

impl Reads {
    pub(crate) fn new(
        client: Rc<Client<Objects>>,
        file: File,
        cache_bytes: u64,
        headroom: u64,
        loads_max: usize,
    ) -> Rc<Self> {
        let file = CacheFile::new(file, cache_bytes, headroom, client.0.report());
        Rc::new(Self {
            client,
            cache: ReadCache::new(file, ReadAhead::new(cache_bytes), loads_max),
            failure: RefCell::default(),
            complaint: RefCell::default(),
            losses: Losses::default(),
        })
    }

    /// Answers a read.
    pub(crate) async fn serve(self: Rc<Self>, read: RemoteRead) {
        let parts = read.file.chunks(read.range.clone()).into_iter();
        let parts = parts.map(|(at, chunk)| {
            let end = (read.range.end - at).min(chunk.len);
            self.remains(
                FileId(read.file.id),
                chunk,
                read.range.start.saturating_sub(at)..end,
            )
        });
        // The wanted chunks are requested first.
        let (parts, ()) =
            tokio::join!(biased; try_join_all(parts), async { self.read_ahead(&read) });
        let bytes = parts.map(|parts| match &parts[..] {
            [one] => one.clone(),
            several => several.concat().into(),
        });
        // The log may have been closed meanwhile.
        drop(read.done.send(bytes.map_err(|error| error.to_string())));
    }

    fn read_ahead(self: &Rc<Self>, read: &RemoteRead) {
        let (next, end) = (read.next.as_deref(), read.range.end);
        let next_id = next.map(|file| file.id);
        let (file, range) = ((read.file.id, read.file.bytes()), read.range.clone());
        let ahead = (self.cache.streams()).note_selective(read.shard, file, next_id, range);
        let beyond = (end + ahead).saturating_sub(read.file.bytes()).min(ahead);
        let later = next.into_iter().flat_map(|file| file.chunks(0..beyond));
        if !self.cache.medium().is_cramped() && self.failure.borrow().is_none() {
            let chunks = read.file.chunks(end..end + ahead).into_iter().chain(later);
            self.cache.read_ahead(self, chunks.map(|(_, chunk)| chunk));
        }
    }

    /// What is left of a range of a chunk's content. The checksums of the records tell which of them are intact.
    async fn remains(
        self: &Rc<Self>,
        file: FileId,
        chunk: Chunk,
        range: Range<u64>,
    ) -> Result<Bytes, Error> {
        let name = chunk.object.to_string();
        if !self.losses.has(&name) || self.failure.borrow().is_some() {
            match self.part(chunk, range.clone()).await {
                Err(Error::Absent(_) | Error::Damaged(_)) => {}
                outcome => return outcome,
            }
        }
        let read = self
            .losses
            .read(&self.client, &name, chunk.start..chunk.start + chunk.len);
        let read = timeout(READ_WAIT, read)
            .await
            .unwrap_or_else(|_| Err(late()));
        let (content, loss) = read.inspect_err(|error| self.note(Some(error)))?;
        self.note(loss.as_ref());
        let content = content.slice(range.start as usize..range.end as usize);
        // The page of another shard's index would match its own checksum.
        Ok(match loss.is_some() && file.is_index() {
            true => vec![0; content.len()].into(),
            false => content,
        })
    }

    /// A range of a chunk's content.
    async fn part(self: &Rc<Self>, chunk: Chunk, range: Range<u64>) -> Result<Bytes, Error> {
        let frames = chunk.around(&range);
        let wanted = range.end - range.start;
        let source = self.cache.choose((chunk, chunk.len), (frames, wanted));
        let (whole, stored) = (source.stored(), frames.stored());
        let stored = stored.start - whole.start..stored.end - whole.start;
        let cached = self.cache.medium().read(source, stored.clone());
        // Requests to a network file system that hangs may have taken all threads.
        let cached = timeout(READ_WAIT, cached).await.unwrap_or_default();
        let content = match cached.and_then(|bytes| frames.decode(&bytes).ok()) {
            Some(content) => content,
            None => {
                let all = self.fetch(source).await?;
                let stored = all.get(stored.start as usize..stored.end as usize);
                frames.decode(stored.unwrap_or_default())?
            }
        };
        let skip = (chunk.start + range.start - frames.start) as usize;
        Ok(content.slice(skip..skip + wanted as usize))
    }

    /// The frames of a chunk, from the bucket.
    async fn fetch(self: &Rc<Self>, chunk: Chunk) -> Result<Bytes, Error> {
        if let Some((until, error)) = &mut *self.failure.borrow_mut()
            && !self.cache.is_loading(&chunk)
        {
            if Instant::now() < *until {
                return Err(error.clone());
            }
            *until = Instant::now() + READ_WAIT;
        }
        self.cache.begin(self, chunk);
        let outcome = timeout(READ_WAIT, self.cache.load(self, chunk)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(late()));
        if let Err(error) = &outcome {
            self.note(Some(error));
        }
        outcome
    }

    /// Notes how the bucket has last answered. An object that is damaged or missing says nothing about the others.
    fn note(&self, error: Option<&Error>) {
        let failure = error.filter(|it| matches!(it, Error::Failed(_)));
        (self.failure).replace(failure.map(|it| (Instant::now() + FAIL_FOR, it.clone())));
        if let Some(error) = error {
            let text = || format!("cannot read offloaded messages, will retry: {error}");
            self.complaint.borrow_mut().say(text);
        }
        let report = self.client.0.report();
        report
            .change(|status| status.read_failure = error.map(|it| (status.now_ms, it.to_string())));
    }
}

fn late() -> Error {
    Error::Failed(format!("no answer within {READ_WAIT:?}"))
}

impl Origin<Chunk> for Reads {
    async fn fetch_chunk(&self, chunk: Chunk) -> Result<Bytes, Error> {
        let (stored, _) = self.client.chunk(chunk).await?;
        self.note(None);
        Ok(stored)
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        spawn_local(task);
    }
}

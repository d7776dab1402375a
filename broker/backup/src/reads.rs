//! Reads of offloaded files, through a cache on the disk.
//!
//! The cache is one file without a name, so a start begins with an empty one. It holds the frames of objects as they
//! are, and every read verifies them. So nothing has to keep a slot from being replaced while it is read.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, Shared, try_join_all};
use tokio::task::spawn_local;
use vela_bucket::object::{CHUNK_BYTES, Chunk, stored_len};
use vela_bucket::{Client, Error, ReadAhead, Slots};
use vela_s3::{Objects, blocking};
use vela_store::file::RemoteRead;
use vela_system::RateLimitedWarning;

const SLOT_BYTES: u64 = stored_len(CHUNK_BYTES);
/// A read waits no longer, since it keeps a place from the reads of files on the disk. Its requests go on.
const READ_WAIT: Duration = Duration::from_secs(5);
/// After a read has failed, others that need the bucket fail at once for this time.
const FAIL_FOR: Duration = Duration::from_secs(1);

type Load = Shared<LocalBoxFuture<'static, Result<Bytes, Error>>>;

/// See the module.
pub(crate) struct Reads {
    client: Rc<Client<Objects>>,
    file: Arc<File>,
    /// Bytes of the volume that the file leaves free, since offloading needs them on a full disk.
    headroom: u64,
    /// The file has no room to grow, so nothing is read ahead.
    is_cramped: Cell<bool>,
    slots: RefCell<Slots>,
    ahead: RefCell<ReadAhead>,
    /// The chunks that are being fetched. The shards bound those that a read waits for.
    loads: RefCell<HashMap<Chunk, Load>>,
    /// Nothing is read ahead while there are so many.
    loads_max: usize,
    /// While reads fail: when the next one may ask the bucket, and the last error.
    failure: RefCell<Option<(Instant, Error)>>,
    complaint: RefCell<RateLimitedWarning>,
    /// A write to the cache has failed, and that was logged.
    cannot_cache: Cell<bool>,
}

impl Reads {
    pub(crate) fn new(
        client: Rc<Client<Objects>>,
        file: File,
        cache_bytes: u64,
        headroom: u64,
        loads_max: usize,
    ) -> Rc<Self> {
        Rc::new(Self {
            client,
            file: Arc::new(file),
            headroom,
            is_cramped: Cell::new(false),
            slots: RefCell::new(Slots::new((cache_bytes / SLOT_BYTES) as usize)),
            ahead: RefCell::new(ReadAhead::new(cache_bytes)),
            loads: RefCell::default(),
            loads_max,
            failure: RefCell::default(),
            complaint: RefCell::default(),
            cannot_cache: Cell::new(false),
        })
    }

    /// Answers a read.
    pub(crate) async fn serve(self: Rc<Self>, read: RemoteRead) {
        let parts = read.file.chunks(read.range.clone()).into_iter();
        let parts = parts.map(|(at, chunk)| {
            let end = (read.range.end - at).min(chunk.len);
            self.part(chunk, read.range.start.saturating_sub(at)..end)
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
        let ahead =
            (self.ahead.borrow_mut()).note(read.shard, read.file.id, next_id, read.range.clone());
        let beyond = (end + ahead).saturating_sub(read.file.bytes()).min(ahead);
        let later = next.into_iter().flat_map(|file| file.chunks(0..beyond));
        for (_, chunk) in read.file.chunks(end..end + ahead).into_iter().chain(later) {
            let is_busy = self.loads.borrow().len() >= self.loads_max;
            if is_busy || self.is_cramped.get() || self.failure.borrow().is_some() {
                break;
            }
            if self.slots.borrow().find(&chunk).is_none() {
                drop(self.load(chunk));
            }
        }
    }

    /// A range of a chunk's content.
    async fn part(self: &Rc<Self>, chunk: Chunk, range: Range<u64>) -> Result<Bytes, Error> {
        let frames = chunk.around(&range);
        let (whole, stored) = (chunk.stored(), frames.stored());
        let stored = stored.start - whole.start..stored.end - whole.start;
        let cached = self.cached(chunk, stored.clone()).await;
        let content = match cached.and_then(|bytes| frames.decode(&bytes).ok()) {
            Some(content) => content,
            None => {
                let all = self.fetch(chunk).await?;
                let stored = all.get(stored.start as usize..stored.end as usize);
                frames.decode(stored.unwrap_or_default())?
            }
        };
        let skip = (chunk.start + range.start - frames.start) as usize;
        Ok(content.slice(skip..skip + (range.end - range.start) as usize))
    }

    /// Bytes of the slot that had a chunk when the call began.
    async fn cached(&self, chunk: Chunk, range: Range<u64>) -> Option<Vec<u8>> {
        let (slot, file) = (self.slots.borrow().find(&chunk)?, Arc::clone(&self.file));
        let read = blocking(move || {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let offset = slot as u64 * SLOT_BYTES + range.start;
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        });
        let warn =
            |error: &Error| tracing::warn!("the cache of offloaded files cannot be read: {error}");
        // Requests to a network file system that hangs may have taken all threads.
        let read = tokio::time::timeout(READ_WAIT, read).await.ok()?;
        read.inspect_err(warn).ok()
    }

    /// The frames of a chunk, from the bucket.
    async fn fetch(self: &Rc<Self>, chunk: Chunk) -> Result<Bytes, Error> {
        if let Some((until, error)) = &mut *self.failure.borrow_mut()
            && !self.loads.borrow().contains_key(&chunk)
        {
            if Instant::now() < *until {
                return Err(error.clone());
            }
            *until = Instant::now() + READ_WAIT;
        }
        let late = |_| Err(Error::Failed(format!("no answer within {READ_WAIT:?}")));
        let outcome = tokio::time::timeout(READ_WAIT, self.load(chunk)).await;
        let outcome = outcome.unwrap_or_else(late);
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
            let text = || {
                format!(
                    "offloaded messages cannot be read, and are tried again each second: {error}"
                )
            };
            self.complaint.borrow_mut().say(text);
        }
        let report = self.client.0.report();
        report
            .change(|status| status.read_failure = error.map(|it| (status.now_ms, it.to_string())));
    }

    /// Has a chunk fetched and cached, whether anybody waits for it or not.
    fn load(self: &Rc<Self>, chunk: Chunk) -> Load {
        let mut loads = self.loads.borrow_mut();
        let load = loads.entry(chunk).or_insert_with(|| {
            let client = Rc::clone(&self.client);
            let load = async move { Ok(client.chunk(chunk).await?.0) };
            let (load, this) = (load.boxed_local().shared(), Rc::clone(self));
            let outcome = load.clone();
            spawn_local(async move {
                if let Ok(stored) = outcome.await {
                    this.note(None);
                    this.cache(chunk, stored).await;
                }
                this.loads.borrow_mut().remove(&chunk);
            });
            load
        });
        load.clone()
    }

    /// The slot for the next chunk, if there is room for one.
    fn take_slot(&self) -> Option<usize> {
        let mut slots = self.slots.borrow_mut();
        // The watch of the disk reports it if the free space is unknown.
        let found = rustix::fs::fstatvfs(&*self.file)
            .ok()
            .filter(|it| it.f_blocks > 0);
        let free = found.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
        let is_cramped = !slots.is_full() && free < self.headroom + SLOT_BYTES;
        self.is_cramped.set(is_cramped);
        match is_cramped {
            true => slots.take_used(),
            false => Some(slots.take()),
        }
    }

    async fn cache(&self, chunk: Chunk, stored: Bytes) {
        let (Some(slot), file) = (self.take_slot(), Arc::clone(&self.file)) else {
            return;
        };
        let written = blocking(move || file.write_all_at(&stored, slot as u64 * SLOT_BYTES)).await;
        let mut slots = self.slots.borrow_mut();
        match written {
            Ok(()) => slots.set(slot, Some(chunk)),
            Err(error) if !self.cannot_cache.replace(true) => {
                tracing::warn!("the cache of offloaded files cannot be written: {error}");
            }
            Err(_) => {}
        }
        let report = self.client.0.report();
        report.change(|status| status.cache_bytes = slots.used() as u64 * SLOT_BYTES);
    }
}

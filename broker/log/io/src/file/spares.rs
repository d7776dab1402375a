//! The disk space that a log holds beside its segments: spare segments, the reserve, and files that wait to be removed.
//!
//! A log takes space as it shows a need for it, see [`Demand`]. A new spare is allocated at once and then zeroed in
//! slices, so it can become a segment at any time.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::errors::is_full;
use super::need::{Need, SPARES_MIN};
use super::recover::{reserve_path, spare_path};
use super::removal::Removals;
use super::segment::{SEGMENT_HEADER_LEN, allocate, segment_path, write_zeros};
use super::shared::{Completion, Shared};
use super::streaming::Streaming;
use super::zeroing::Zeroing;
use super::{Operation, SyncMode};
use vela_log::sorted::FileId;
use vela_log::wal::Space;

/// How often a full disk is tried again, and how often spares are checked while any may have to change.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// Bytes set aside for checkpoints, the manifest and short segments on a disk that other programs fill.
const RESERVE: u64 = 8 << 20;
/// The reserve of a log without blocks, in bytes: enough for its manifest, which every start writes.
const RESERVE_UNWRITTEN: u64 = 16 << 10;
/// A short segment is this fraction of the reserve. Dropping one needs the next one and a checkpoint.
const SHORT_SHARE: u64 = 4;
/// Size of the first segment of an epoch in a log that has no spare, in bytes.
const STARTER: u64 = 4 << 20;
/// Bytes of a segment after which the log counts as busy. The rest of a starter segment gives time to zero a spare.
pub(super) const BUSY_AFTER: u64 = STARTER / 8;

/// How much a log has been used. It only rises while the log is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    /// No block was ever written: the log has a token reserve and nothing else.
    Unwritten,
    /// The log has its reserve, and begins an epoch with a small starter segment.
    Light,
    /// The log also keeps a whole spare segment ready.
    Busy,
}

pub(super) struct Spares {
    shared: Arc<Shared>,
    demand: Demand,
    /// The newest last.
    ready: Vec<PathBuf>,
    /// The spare that is allocated and not yet zeroed, and the offset at which zeroing continues.
    unzeroed: Option<(PathBuf, u64)>,
    zeroing: Zeroing,
    streaming: Streaming,
    need: Need,
    removals: Removals,
    /// The number in the last name given to a spare.
    last_name: u64,
    /// Never `Full`: only the `FileWal` knows whether blocks wait.
    space: Space,
    /// The last attempt to make a spare has failed, and that was logged.
    failed: bool,
}

impl Spares {
    pub(super) fn new(shared: Arc<Shared>, ready: Vec<PathBuf>, demand: Demand) -> Self {
        Self {
            demand,
            // The spares that exist were worth keeping when the log was last open.
            need: Need::new(ready.len(), Instant::now(), shared.options.spares_half_life),
            ready,
            unzeroed: None,
            zeroing: Zeroing::default(),
            streaming: Streaming::new(shared.options.streaming_within),
            removals: Removals::default(),
            last_name: 0,
            space: Space::Ok,
            failed: false,
            shared,
        }
    }

    pub(super) fn raise_demand(&mut self, demand: Demand) {
        self.demand = self.demand.max(demand);
    }

    /// Does a bounded amount of work towards the files that the log should have. Returns when to be called again;
    /// `None` if only a chore can bring more work. With `prepare` false, it only removes files.
    pub(super) fn maintain(&mut self, prepare: bool) -> Option<Instant> {
        let settled = !prepare || self.make_reserve() & self.prepare_spare();
        let zeroing = prepare && self.zero_slice();
        if self.ready.len() > SPARES_MIN {
            self.shed(self.worth_keeping());
        }
        if let Some(due) = self.removals.due(&self.shared) {
            // Another shard may be about to find no room.
            if self.space != Space::Ok || self.shared.free_bytes() < self.shared.segment_len {
                self.removals.finish();
            } else if due <= Instant::now() {
                self.removals.step(&self.shared);
            }
        }
        let (now, removal) = (Instant::now(), self.removals.due(&self.shared));
        let quiet = settled && self.unzeroed.is_none() && self.ready.len() <= SPARES_MIN;
        let zeroing = zeroing.then(|| self.zeroing.due(now));
        match removal.into_iter().chain(zeroing).min() {
            Some(due) => Some(due.min(now + RETRY)),
            None => (!quiet).then(|| now + RETRY),
        }
    }

    /// Has files of tables removed, and segments recycled.
    pub(super) fn discard(&mut self, files: &[FileId]) {
        for file in files.iter().filter(|file| file.as_part().is_some()) {
            self.removals.push(self.shared.dir.join(file.to_string()));
        }
        if files.iter().any(|file| file.as_segment().is_some()) {
            self.recycle(files.iter().filter_map(|file| file.as_segment()));
        }
    }

    /// Removes at once the files that wait for it.
    pub(super) fn finish_removals(&mut self) {
        self.removals.finish();
    }

    /// Has the oldest spares removed until `kept` are left.
    fn shed(&mut self, kept: usize) {
        for spare in self.ready.drain(..self.ready.len().saturating_sub(kept)) {
            self.removals.push(spare);
        }
    }

    /// Removes at once all files but the reserve and the next spares. False if there were none.
    pub(super) fn make_room(&mut self) -> bool {
        self.shed(SPARES_MIN);
        self.removals.finish()
    }

    /// Does `work`, and if the disk is full, once more after [`Self::make_room`].
    fn with_room<T>(&mut self, mut work: impl FnMut(&mut Self) -> io::Result<T>) -> io::Result<T> {
        match work(self) {
            Err(e) if is_full(&e) && self.make_room() => work(self),
            other => other,
        }
    }

    /// [`Self::with_room`], and a last time after removing the reserve. Checkpoints and the manifest are what frees
    /// segments, so they must not need the room of freed segments.
    pub(super) fn with_reserve(
        &mut self,
        mut write: impl FnMut() -> io::Result<()>,
    ) -> io::Result<()> {
        match self.with_room(|_| write()) {
            Err(e) if is_full(&e) && fs::remove_file(reserve_path(&self.shared.dir)).is_ok() => {
                write()
            }
            other => other,
        }
    }

    /// Makes the reserve, if there is room. Returns whether the log has it.
    fn make_reserve(&mut self) -> bool {
        let path = reserve_path(&self.shared.dir);
        let len = match self.demand {
            Demand::Unwritten => RESERVE_UNWRITTEN,
            Demand::Light | Demand::Busy => RESERVE,
        };
        let len = len.min(self.shared.segment_len);
        if fs::metadata(&path).is_ok_and(|found| !found.is_file() || found.len() >= len) {
            return true;
        }
        if !self.shared.has_room_for(len) || self.shared.fault(Operation::NewSegment).is_err() {
            return false;
        }
        let unfinished = path.with_extension("tmp");
        let made = self.with_room(|spares| make_file(&spares.shared, &unfinished, &path, len));
        if let Err(e) = &made {
            let error = self.shared.classify("making the reserve in", e);
            tracing::debug!(shard = self.shared.shard, "no reserve yet: {error}");
        }
        made.is_ok()
    }

    /// Makes a spare if a busy log has none; any other log only checks that one would fit. False if that fails.
    fn prepare_spare(&mut self) -> bool {
        let outcome = match self.demand {
            _ if !self.ready.is_empty() => Ok(()),
            Demand::Busy => self
                .with_room(Self::make_spare)
                .map(|path| self.ready.push(path)),
            Demand::Unwritten | Demand::Light => self.check_room(),
        };
        match &outcome {
            Ok(()) => {
                self.failed = false;
                self.announce(Space::Ok);
            }
            Err(cause) => self.on_no_spare(cause),
        }
        outcome.is_ok()
    }

    fn check_room(&self) -> io::Result<()> {
        if self.shared.has_room_for(self.shared.segment_len) {
            return Ok(());
        }
        let text = format!(
            "it would leave less than {} MiB free",
            self.shared.options.headroom >> 20
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// No whole segment could be made.
    fn on_no_spare(&mut self, cause: &io::Error) {
        let shared = &self.shared;
        if shared.stopping() {
            return;
        }
        let error = shared.classify("making a spare segment in", cause);
        if !std::mem::replace(&mut self.failed, true) {
            tracing::warn!(
                shard = shared.shard,
                "cannot create the next log segment yet: {error}"
            );
        }
        if is_full(cause) {
            // If a segment seemed to fit, a quota is in the way, and the rest of the quota is unknown.
            let copies = shared.segment_len * 7 / 8..shared.segment_len + shared.options.headroom;
            self.announce(match copies.contains(&shared.free_bytes()) {
                true => Space::Low,
                false => Space::Scarce,
            });
        }
    }

    fn announce(&mut self, space: Space) {
        if self.space != space {
            self.space = space;
            self.shared.report(Completion::Space(space));
        }
    }

    /// Zeroes the next slice of the unzeroed spare when it is due, unless the log streams. Returns whether to continue.
    fn zero_slice(&mut self) -> bool {
        self.unzeroed
            .take_if(|(path, _)| !self.ready.contains(path));
        let now = Instant::now();
        self.zeroing
            .observe(self.shared.submitted(), self.shared.segment_len, now);
        if now < self.zeroing.due(now) {
            return self.unzeroed.is_some();
        }
        let calm = !self.streaming.is_on(self.shared.submitted(), now);
        let Some((path, from)) = self.unzeroed.take_if(|_| calm) else {
            return false;
        };
        let shared = &self.shared;
        let to = (from + self.zeroing.step(now)).min(shared.segment_len);
        let zeroed = shared.fault(Operation::Zero).and_then(|()| {
            let file = write_zeros(&path, from..to, &shared.stop)?;
            match to < shared.segment_len {
                true => self.unzeroed = Some((path, to)),
                false => shared.flush(&file)?,
            }
            Ok(())
        });
        if let Err(e) = zeroed {
            let error = shared.classify("zeroing a spare segment in", &e);
            tracing::debug!(
                shard = shared.shard,
                "the spare segment is used without zeroing: {error}"
            );
        }
        self.unzeroed.is_some()
    }

    /// The number of spares to keep now.
    fn worth_keeping(&self) -> usize {
        let shared = &self.shared;
        if self.space != Space::Ok {
            // The headroom is restored first.
            return if shared.has_room_for(0) {
                SPARES_MIN
            } else {
                0
            };
        }
        let (max, free) = (shared.options.spares_max(), || shared.free_bytes());
        self.need
            .spares(Instant::now(), max, free, shared.segment_len)
    }

    /// A spare's name that no file has.
    fn free_name(&mut self) -> PathBuf {
        loop {
            self.last_name += 1;
            let path = spare_path(&self.shared.dir, self.last_name);
            if !path.exists() {
                return path;
            }
        }
    }

    /// Makes a spare of a file that waits to be removed, or else a new one.
    fn make_spare(&mut self) -> io::Result<PathBuf> {
        let (path, len) = (self.free_name(), self.shared.segment_len);
        if let Some(whole) = self.removals.take_whole(len) {
            match fs::rename(&whole, &path) {
                Ok(()) => return Ok(path),
                Err(_) => self.removals.push(whole),
            }
        }
        self.shared.fault(Operation::NewSegment)?;
        self.check_room()?;
        make_file(&self.shared, &path.with_extension("zeroing"), &path, len)?;
        // Only a synced write gains from zeros.
        self.unzeroed = (self.shared.options.sync == SyncMode::Always).then(|| (path.clone(), 0));
        Ok(path)
    }

    /// Makes the file for a starter or a short segment, under a name that the next start removes.
    fn make_small(&mut self, len: u64) -> io::Result<(PathBuf, u64)> {
        let (path, shared) = (
            self.free_name().with_extension("zeroing"),
            Arc::clone(&self.shared),
        );
        self.with_reserve(|| {
            shared.fault(Operation::NewSegment)?;
            make_file(&shared, &path, &path, len)
        })?;
        Ok((path, len))
    }

    /// The file for the next segment, and its size. The segment's first block has `block_len` bytes.
    pub(super) fn take(&mut self, block_len: u64) -> io::Result<(PathBuf, u64)> {
        let (len, header) = (self.shared.segment_len, SEGMENT_HEADER_LEN as u64);
        // A spare that has disappeared is no reason to stop.
        while let Some(path) = self.ready.pop() {
            if fs::metadata(&path).is_ok_and(|m| m.len() == len) {
                return Ok((path, len));
            }
        }
        let starter = STARTER.max(header + block_len);
        if self.demand < Demand::Busy && starter < len && self.check_room().is_ok() {
            match self.make_small(starter) {
                Err(e) if is_full(&e) => {}
                made => return made,
            }
        }
        match self.with_room(Self::make_spare) {
            // The log continues in a short segment. Segments are dropped only after the records that release them are
            // written, so a log that stopped on a full disk would never get room again.
            Err(e) if is_full(&e) => {
                self.on_no_spare(&e);
                let blocks = RESERVE.min(len) / SHORT_SHARE / block_len.max(1);
                self.make_small(header + blocks.max(1) * block_len)
            }
            made => Ok((made?, len)),
        }
    }

    /// Takes back a file from [`Self::take`] that could not be put in service.
    pub(super) fn give_back(&mut self, path: PathBuf, len: u64) {
        if len != self.shared.segment_len {
            self.removals.push(path);
        } else if path.exists() {
            // Otherwise the file has a segment's name already.
            self.ready.push(path);
        }
    }

    /// Notes that a segment of `len` bytes was opened for block `first_seq`.
    pub(super) fn opened(&mut self, first_seq: u64, len: u64) {
        let now = Instant::now();
        self.need.opened(now, self.shared.options.spares_max());
        self.zeroing.opened(first_seq, len, now);
        self.raise_demand(Demand::Light);
        if len == self.shared.segment_len {
            self.raise_demand(Demand::Busy);
        }
    }

    /// Makes spares of dropped segments, and has those removed that are not worth keeping.
    fn recycle(&mut self, ids: impl Iterator<Item = u64>) {
        let kept = self.worth_keeping();
        for id in ids {
            let path = segment_path(&self.shared.dir, id);
            let fits = fs::metadata(&path).is_ok_and(|m| m.len() == self.shared.segment_len);
            if fits && self.ready.len() < kept {
                let spare = self.free_name();
                let renamed = self.shared.fault(Operation::Recycle);
                if renamed.and_then(|()| fs::rename(&path, &spare)).is_ok() {
                    self.ready.push(spare);
                    continue;
                }
            }
            self.removals.push(path);
        }
        if self.space != Space::Ok {
            self.removals.finish();
        }
    }
}

/// Allocates a file of `len` bytes at `unfinished`, syncs it and renames it to `path`.
fn make_file(shared: &Shared, unfinished: &Path, path: &Path, len: u64) -> io::Result<()> {
    allocate(unfinished, len, &shared.stop)
        .and_then(|file| shared.flush(&file))
        .and_then(|()| fs::rename(unfinished, path))
        .inspect_err(|_| {
            // Frees the space. A leftover is removed at the next start.
            let _ = fs::remove_file(unfinished);
        })
}

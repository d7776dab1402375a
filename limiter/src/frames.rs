//! Admission control for the memory of frames whose size is known, but whose bytes are still arriving.
//!
//! Only reading a connection tells whether it still sends, and reading needs memory. So half of the
//! memory is lent for only a short time. A sender that is fast finds it free, however many other
//! frames are slow or silent.

mod queue;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::queue::{FairQueue, Line};
use crate::Owner;

/// The time in milliseconds for which a frame may keep a reservation in the express lane. After
/// that it keeps only its buffer, and loses that too once it has been silent for as long.
pub const TRIAL_MS: u64 = 400;
/// The first part of a trial, in milliseconds. A frame that ends in it, or stops in it, says enough
/// about its sender. A sender that needs almost the whole trial would fail every other one.
const PROMPT_MS: u64 = TRIAL_MS / 2;
/// The number of reservations in the express lane that a sender may let expire for one frame.
const TRIALS: u8 = 2;
/// The time in milliseconds after which a request is probably one of many silent ones. It then goes
/// last in the express lane, and gets no frame evicted unless its sender has been fast.
const URGENT_MS: u64 = 1000;
/// The bytes by which fast senders may overdraw the express lane, at most the size of the lane. A
/// larger frame overdraws it alone.
const OVERDRAFT_MAX: u64 = 8 * 1024 * 1024;
/// The number of evicted frames that a pool recognizes when they are sent again. Beyond that, the
/// oldest is forgotten, and its sender may be evicted once more.
const REMEMBERED_MAX: usize = 1024;
/// The time in milliseconds for which an evicted frame is remembered: the longest that the official
/// clients wait before they reconnect.
const REMEMBERED_MS: u64 = 60_000;

/// What the earlier frames of a connection have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SenderSpeed {
    /// No frame has shown anything yet.
    #[default]
    Unknown,
    /// A frame was complete within half of [`TRIAL_MS`] of its admission.
    Fast,
    /// A frame was too slow for the express lane, or has paused in it.
    Slow,
}

/// A request for the memory of a whole frame.
#[derive(Clone, Copy, Debug)]
pub struct FrameRequest {
    /// The tenant of the connection.
    pub tenant: Owner,
    /// What [`FramePool::release`] last returned for the connection.
    pub speed: SenderSpeed,
    /// The size of the frame.
    pub bytes: u64,
}

/// The part of a pool that has admitted a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The reservation lasts until it is released.
    Main,
    /// The reservation lasts for [`TRIAL_MS`]. The frame's buffer must grow only as bytes arrive.
    Express,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// The frame holds nothing yet.
    Outside,
    Main {
        has_overtaken: bool,
    },
    Express,
    /// The frame's trial has ended, and it holds only its buffer, in the express lane.
    Parked,
    /// As `Parked`, and no byte has arrived since that time.
    Silent {
        since_ms: u64,
    },
    /// The frame was silent, but its sender has continued, and it waits again.
    Lagging,
    /// The frame was silent or lagging, and its connection is being closed.
    Evicted,
}

/// The order in which frames are evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum EvictionRank {
    Silent {
        was_fast: bool,
        since_ms: u64,
    },
    Lagging {
        trials_left: u8,
        bytes: Reverse<u64>,
    },
}

/// What stays the same when a frame is sent again on a new connection: its tenant and its size.
type Mark = (Owner, u64);

#[derive(Clone, Copy, Debug)]
struct Frame {
    request: FrameRequest,
    place: Place,
    /// The bytes that are counted in the frame's lane.
    held: u64,
    /// The frame's number in the queues, while it waits.
    ticket: Option<u64>,
    /// When the frame began to wait, or was admitted.
    since_ms: u64,
    /// The trials that the sender has let expire.
    failed_trials: u8,
}

impl Frame {
    fn line(&self) -> Line {
        Line::of(self.request)
    }

    fn is_fast(&self) -> bool {
        self.request.speed == SenderSpeed::Fast
    }

    fn is_unknown(&self) -> bool {
        self.request.speed == SenderSpeed::Unknown
    }

    fn eviction_rank(&self) -> Option<EvictionRank> {
        let was_fast = self.is_fast();
        let trials_left = TRIALS.saturating_sub(self.failed_trials);
        let bytes = Reverse(self.held);
        match self.place {
            Place::Silent { since_ms } => Some(EvictionRank::Silent { was_fast, since_ms }),
            Place::Lagging => Some(EvictionRank::Lagging { trials_left, bytes }),
            _ => None,
        }
    }

    fn mark(&self) -> Mark {
        (self.request.tenant, self.request.bytes)
    }
}

/// The memory for the incomplete frames of one thread's connections, at most one for each
/// connection `O`. A frame is admitted as a whole, by whichever of two lanes has room first. Each
/// lane has half of the limit.
///
/// Both lanes serve *lines* round-robin. A line has the requests of one tenant, of one
/// [`SenderSpeed`] and of similar size.
///
/// * The **main lane** serves the oldest and the newest request of a line alternately, so none
///   starves. A frame counts as at most three quarters of the lane. Frames may overtake one that
///   does not fit, but only into the room that this frame will not need.
/// * The **express lane** serves the newest request of a line, and no slow senders. Fast senders
///   may overdraw it. They go first, and so does an unknown sender that is alone in its line.
///   When a trial ends, the frame is [parked](Self::park). If its sender continues, it asks again.
///   If not, it is [evicted](Self::next_evicted) as soon as an
///   urgent request needs its memory. A new connection that brings a frame of the same tenant and
///   size is taken for the evicted sender, and is slow. Otherwise senders that pause would evict each
///   other forever. Unknown senders that wait with such frames have probably fallen silent together
///   with a parked one, and become slow too.
///
/// So the frames exceed the limit by at most 8 MiB or one frame, or by three frames if those are
/// larger than a lane. Call
/// [`next_admitted`](Self::next_admitted) until it returns `None` after every change.
#[derive(Debug)]
pub struct FramePool<O> {
    lane_limit: u64,
    frames: BTreeMap<O, Frame>,
    tickets: u64,
    main_queue: FairQueue<O>,
    express_queue: FairQueue<O>,
    main_bytes: u64,
    /// The part of `main_bytes` that frames hold which have overtaken another.
    overtaking_bytes: u64,
    express_bytes: u64,
    /// The parts of `express_bytes` that admitted fast, silent, lagging and evicted frames hold.
    fast_bytes: u64,
    silent_bytes: u64,
    lagging_bytes: u64,
    evicted_bytes: u64,
    /// The frames in the express lane, by the time of their admission.
    trials: BTreeSet<(u64, O)>,
    victims: BTreeSet<(EvictionRank, O)>,
    /// The marks of evicted frames, with the time of the eviction.
    remembered: VecDeque<(Mark, u64)>,
    /// The waiting frames of unknown senders.
    unknown: BTreeMap<Mark, BTreeSet<O>>,
    /// When waiting frames last became slow. The other unknown senders are then urgent again.
    sifted_ms: u64,
}

impl<O: Copy + Ord> FramePool<O> {
    /// Creates an unused pool of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        Self {
            lane_limit: limit / 2,
            frames: BTreeMap::new(),
            tickets: 0,
            main_queue: FairQueue::from_both_ends(),
            express_queue: FairQueue::newest_first(),
            main_bytes: 0,
            overtaking_bytes: 0,
            express_bytes: 0,
            fast_bytes: 0,
            silent_bytes: 0,
            lagging_bytes: 0,
            evicted_bytes: 0,
            trials: BTreeSet::new(),
            victims: BTreeSet::new(),
            remembered: VecDeque::new(),
            unknown: BTreeMap::new(),
            sifted_ms: 0,
        }
    }

    /// Changes the limit, keeping existing reservations.
    pub fn set_limit(&mut self, bytes: u64) {
        self.lane_limit = bytes / 2;
    }

    /// Asks for the memory of a new frame, or for the rest of a parked one. Returns the lane if
    /// the frame is admitted at once.
    pub fn request(&mut self, owner: O, request: FrameRequest, now_ms: u64) -> Option<Lane> {
        let mut frame = self.take(owner).unwrap_or(Frame {
            request,
            place: Place::Outside,
            held: 0,
            ticket: None,
            since_ms: now_ms,
            failed_trials: 0,
        });
        if let Place::Silent { since_ms } = frame.place {
            if now_ms >= since_ms + TRIAL_MS {
                frame.failed_trials = TRIALS;
            }
            frame.place = Place::Lagging;
            frame.request.speed = SenderSpeed::Unknown;
        }
        if frame.failed_trials >= TRIALS
            || frame.is_unknown() && self.is_remembered(frame.mark(), now_ms)
        {
            frame.request.speed = SenderSpeed::Slow;
        }
        frame.since_ms = now_ms;
        if frame.place == Place::Evicted {
            self.put(owner, frame);
            return None;
        }
        if self.main_has_room(frame.request.bytes) {
            let has_overtaken = false;
            return Some(self.admit(owner, frame, Place::Main { has_overtaken }, now_ms));
        }
        self.tickets += 1;
        frame.ticket = Some(self.tickets);
        self.put(owner, frame);
        let (_, place) = self.next_in_turn(now_ms).filter(|it| it.0 == owner)?;
        self.serve(owner, place, now_ms)
    }

    /// Admits the next waiting frame, if possible.
    pub fn next_admitted(&mut self, now_ms: u64) -> Option<(O, Lane)> {
        let (owner, place) = self.next_in_turn(now_ms)?;
        Some((owner, self.serve(owner, place, now_ms)?))
    }

    /// Forgets a frame that is complete or dropped. Returns the speed for the connection's next
    /// request, or `None` if the pool has no frame of that connection.
    pub fn release(&mut self, owner: O, now_ms: u64) -> Option<SenderSpeed> {
        let frame = self.take(owner)?;
        let is_fast = frame.failed_trials == 0 && now_ms < frame.since_ms + PROMPT_MS;
        Some(match is_fast {
            true => SenderSpeed::Fast,
            false => frame.request.speed,
        })
    }

    /// Returns a frame whose trial has ended. The caller must [`park`](Self::park) or release it.
    #[must_use]
    pub fn next_expired(&self, now_ms: u64) -> Option<O> {
        let (since_ms, owner) = self.trials.first()?;
        (now_ms >= since_ms + TRIAL_MS).then_some(*owner)
    }

    /// Reduces a reservation in the express lane to the `buffer` bytes that the frame occupies. The
    /// caller must [`request`](Self::request) the rest before it reads the connection again.
    ///
    /// `silent_since_ms` is the time of the last byte if the caller is waiting for the sender, and
    /// `None` if the sender is waiting for the caller.
    pub fn park(&mut self, owner: O, buffer: u64, silent_since_ms: Option<u64>) {
        if let Some(mut frame) = self.take(owner) {
            frame.held = frame.held.min(buffer);
            frame.failed_trials += u8::from(silent_since_ms.is_some());
            frame.place =
                silent_since_ms.map_or(Place::Parked, |since_ms| Place::Silent { since_ms });
            self.put(owner, frame);
            if silent_since_ms.is_some_and(|it| it < frame.since_ms + PROMPT_MS) {
                self.sift(frame.mark(), frame.since_ms + TRIAL_MS);
            }
        }
    }

    /// Returns a parked frame whose memory an urgent request needs. The caller must close its
    /// connection, and release the frame.
    pub fn next_evicted(&mut self, now_ms: u64) -> Option<O> {
        let (_, owner) = self.next_victim(now_ms).filter(|it| it.0 <= now_ms)?;
        let frame = self.take(owner)?;
        if self.remembered.len() == REMEMBERED_MAX {
            self.remembered.pop_front();
        }
        self.remembered.push_back((frame.mark(), now_ms));
        let place = Place::Evicted;
        self.put(owner, Frame { place, ..frame });
        Some(owner)
    }

    /// Returns the time at which a trial ends or a frame is to be evicted.
    #[must_use]
    pub fn next_due_ms(&self, now_ms: u64) -> Option<u64> {
        let trial = self.trials.first().map(|it| it.0 + TRIAL_MS);
        let eviction = self.next_victim(now_ms).map(|it| it.0);
        trial.into_iter().chain(eviction).min()
    }

    /// Returns whether a new frame of `bytes` would find room.
    #[inline]
    #[must_use]
    pub fn has_room(&self, speed: SenderSpeed, bytes: u64) -> bool {
        let is_fast = speed == SenderSpeed::Fast;
        let is_next = is_fast || speed == SenderSpeed::Unknown && self.express_queue.len() == 0;
        self.main_has_room(bytes)
            || is_next && self.express_bytes <= self.express_room(bytes, is_fast)
    }

    /// Returns the number of frames that wait for memory.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.main_queue.len()
    }

    /// Returns the number of `tenant`'s frames that wait for memory.
    #[must_use]
    pub fn waiting_of(&self, tenant: Owner) -> usize {
        self.main_queue.count(tenant)
    }

    fn is_remembered(&self, mark: Mark, now_ms: u64) -> bool {
        let newest_first = self.remembered.iter().rev();
        let mut recent = newest_first.take_while(|it| now_ms < it.1 + REMEMBERED_MS);
        recent.any(|it| it.0 == mark)
    }

    /// Takes the unknown senders of frames with the mark of a silent one out of the express queue. A
    /// single one keeps its trial, because it delays the others only once.
    fn sift(&mut self, mark: Mark, now_ms: u64) {
        if self.unknown.get(&mark).is_none_or(|it| it.len() == 1) {
            return;
        }
        for owner in self.unknown.remove(&mark).unwrap_or_default() {
            if let Some(mut frame) = self.take(owner) {
                frame.request.speed = SenderSpeed::Slow;
                self.put(owner, frame);
                self.sifted_ms = now_ms;
            }
        }
    }

    /// Returns the bytes that a frame counts in the main lane. The cap lets a frame of any size
    /// in, and leaves room for small frames beside it.
    #[inline]
    fn main_cost(&self, bytes: u64) -> u64 {
        bytes.min(self.lane_limit / 4 * 3)
    }

    #[inline]
    fn main_has_room(&self, bytes: u64) -> bool {
        self.main_queue.len() == 0 && self.main_bytes + self.main_cost(bytes) <= self.lane_limit
    }

    /// Returns the bytes that must leave the express lane before it can admit `frame`.
    fn express_shortage(&self, frame: &Frame) -> u64 {
        let room = self.express_room(frame.request.bytes, frame.is_fast());
        (self.express_bytes - frame.held).saturating_sub(room)
    }

    /// Returns the bytes that other frames may hold in the express lane beside one of `bytes`.
    #[inline]
    fn express_room(&self, bytes: u64, is_fast: bool) -> u64 {
        match is_fast {
            true => self.lane_limit + OVERDRAFT_MAX.min(self.lane_limit).saturating_sub(bytes),
            // A few parked frames must not keep out one that needs the whole lane.
            false => (self.lane_limit.saturating_sub(bytes)).max(self.lane_limit / 16),
        }
    }

    fn heads<'a>(&'a self, queue: &'a FairQueue<O>) -> impl Iterator<Item = (O, &'a Frame)> {
        (queue.heads()).filter_map(|owner| Some((owner, self.frames.get(&owner)?)))
    }

    fn next_in_turn(&self, now_ms: u64) -> Option<(O, Place)> {
        self.next_for_main()
            .or_else(|| Some((self.next_for_express(now_ms)?, Place::Express)))
    }

    fn next_for_main(&self) -> Option<(O, Place)> {
        let costs = self.heads(&self.main_queue);
        let mut costs = costs.map(|(owner, frame)| (owner, self.main_cost(frame.request.bytes)));
        let (first, cost) = costs.next()?;
        let free = self.lane_limit.saturating_sub(self.main_bytes);
        let has_overtaken = cost > free;
        let spare = self.lane_limit.saturating_sub(cost + self.overtaking_bytes);
        let owner = match has_overtaken {
            true => costs.find(|it| it.1 <= free.min(spare))?.0,
            false => first,
        };
        Some((owner, Place::Main { has_overtaken }))
    }

    /// Returns the request for which the express lane is kept and frames are evicted.
    fn most_urgent(&self, now_ms: u64) -> Option<(O, &Frame)> {
        let sifted_ms = |it: &Frame| if it.is_fast() { 0 } else { self.sifted_ms };
        let is_old = |it: &Frame| now_ms >= it.since_ms.max(sifted_ms(it)) + URGENT_MS;
        // A flood of fast frames would never leave room for an unknown sender.
        let leaving = self.fast_bytes + self.silent_bytes + self.evicted_bytes;
        let goes_first = |it: &Frame| {
            it.is_fast()
                || self.express_queue.members(it.line()) == 1
                    && self.express_shortage(it) <= leaving
        };
        (self.heads(&self.express_queue))
            .filter(|(_, it)| it.is_fast() || !is_old(it))
            .min_by_key(|(_, it)| (is_old(it), !goes_first(it)))
    }

    fn next_for_express(&self, now_ms: u64) -> Option<O> {
        let fits = |it: &(O, &Frame)| self.express_shortage(it.1) == 0;
        let (owner, _) = match self.most_urgent(now_ms) {
            Some(urgent) => Some(urgent).filter(fits),
            // Old requests would fill the lane with lagging frames, which the next urgent one evicts.
            None if self.lagging_bytes > self.lane_limit / 8 => None,
            None => self.heads(&self.express_queue).find(fits),
        }?;
        Some(owner)
    }

    /// Returns the time of the next eviction and its frame, if evictions would admit the most urgent
    /// request. A lagging frame still arrives, so it is evicted only if nothing else can make room
    /// for a new frame.
    fn next_victim(&self, now_ms: u64) -> Option<(u64, O)> {
        let (rank, owner) = self.victims.first()?;
        let (_, frame) = self.most_urgent(now_ms)?;
        let is_stuck = frame.held == 0 && self.trials.is_empty();
        let evictable = self.silent_bytes + u64::from(is_stuck) * self.lagging_bytes;
        let shortage = self.express_shortage(frame);
        let due_ms = match rank {
            EvictionRank::Silent { since_ms, .. } => since_ms + TRIAL_MS,
            EvictionRank::Lagging { .. } => now_ms,
        };
        ((1..=evictable).contains(&shortage.saturating_sub(self.evicted_bytes)))
            .then_some((due_ms, *owner))
    }

    /// Admits a waiting frame, which ends the turn of its line.
    fn serve(&mut self, owner: O, place: Place, now_ms: u64) -> Option<Lane> {
        let frame = self.take(owner)?;
        match place {
            Place::Express => self.express_queue.end_turn(frame.line()),
            _ => self.main_queue.end_turn(frame.line()),
        }
        Some(self.admit(owner, frame, place, now_ms))
    }

    fn admit(&mut self, owner: O, mut frame: Frame, place: Place, now_ms: u64) -> Lane {
        let (lane, held) = match place {
            Place::Express => (Lane::Express, frame.request.bytes.min(self.lane_limit)),
            _ => (Lane::Main, self.main_cost(frame.request.bytes)),
        };
        (frame.place, frame.held) = (place, held);
        (frame.ticket, frame.since_ms) = (None, now_ms);
        self.put(owner, frame);
        lane
    }

    /// Applies `change` to each sum that counts `frame`.
    fn count(&mut self, frame: &Frame, change: fn(u64, u64) -> u64) {
        let (lane, part) = match frame.place {
            Place::Outside => return,
            Place::Main { has_overtaken } => (
                &mut self.main_bytes,
                has_overtaken.then_some(&mut self.overtaking_bytes),
            ),
            Place::Express if frame.is_fast() => {
                (&mut self.express_bytes, Some(&mut self.fast_bytes))
            }
            Place::Express | Place::Parked => (&mut self.express_bytes, None),
            Place::Silent { .. } => (&mut self.express_bytes, Some(&mut self.silent_bytes)),
            Place::Lagging => (&mut self.express_bytes, Some(&mut self.lagging_bytes)),
            Place::Evicted => (&mut self.express_bytes, Some(&mut self.evicted_bytes)),
        };
        for sum in [lane].into_iter().chain(part) {
            *sum = change(*sum, frame.held);
        }
    }

    /// Enters a frame into the sums, queues and indexes. Only this and [`take`](Self::take) change them.
    fn put(&mut self, owner: O, frame: Frame) {
        self.count(&frame, u64::saturating_add);
        if frame.place == Place::Express {
            self.trials.insert((frame.since_ms, owner));
        } else if let Some(rank) = frame.eviction_rank() {
            self.victims.insert((rank, owner));
        }
        if let Some(ticket) = frame.ticket {
            self.main_queue.insert(frame.line(), ticket, owner);
            if frame.request.speed != SenderSpeed::Slow {
                self.express_queue.insert(frame.line(), ticket, owner);
            }
            if frame.is_unknown() {
                self.unknown.entry(frame.mark()).or_default().insert(owner);
            }
        }
        self.frames.insert(owner, frame);
    }

    fn take(&mut self, owner: O) -> Option<Frame> {
        let frame = self.frames.remove(&owner)?;
        self.count(&frame, u64::saturating_sub);
        if frame.place == Place::Express {
            self.trials.remove(&(frame.since_ms, owner));
        } else if let Some(rank) = frame.eviction_rank() {
            self.victims.remove(&(rank, owner));
        }
        if let Some(ticket) = frame.ticket {
            self.main_queue.remove(frame.line(), ticket);
            self.express_queue.remove(frame.line(), ticket);
            if let Some(alike) = self.unknown.get_mut(&frame.mark())
                && alike.remove(&owner)
                && alike.is_empty()
            {
                self.unknown.remove(&frame.mark());
            }
        }
        Some(frame)
    }
}

#[cfg(all(test, not(loom)))]
mod tests;

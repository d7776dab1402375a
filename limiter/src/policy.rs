//! Decides when the broker stops reading from sockets because inbound frames retain too much
//! memory, and when it resumes.
//!
//! The fast path is one read-modify-write of the inbound byte counter and one load of the state
//! word. That word holds the whole state (mode, limit, active, crowded, throttled, pressed), so a
//! transition is a single compare-and-swap.
//!
//! No transition is missed. A thread that updates the counter then reads the state word, and a
//! thread that updates the word then reads the counter with a read-modify-write. Of any two such
//! updates, the later sees the earlier: if the counter's reader came first, the thread that updates
//! the counter acquires its release and so sees the new word. On x86-64 these orderings cost no
//! more than relaxed ones.

use crate::memory::{BufferMemory, Holder};
use crate::notify::{LimiterListenerList, Listener};
use crate::sync::{AtomicU64, Ordering};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

/// The usage of the buffer memory budget, in percent, at which mode `auto` starts limiting the
/// memory of inbound frames.
pub const ACTIVATE_PERCENT: u8 = 85;
/// The usage of the buffer memory budget, in percent, below which mode `auto` stops limiting the
/// memory of inbound frames.
pub const STAND_DOWN_PERCENT: u8 = 65;
/// The largest supported limit on the memory of inbound frames, in bytes (128 TiB). Larger limits
/// are clamped to it.
pub const MAX_LIMIT: i64 = (1 << LIMIT_BITS) - 1;

/// The operating mode of the inbound memory limiter (`inProgressRequestFrameMemoryLimitEnabled`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Inbound memory is neither counted nor limited.
    Disabled,
    /// Inbound memory is counted but not limited.
    Tracking,
    /// Inbound memory is limited only while the buffer memory budget is under pressure.
    #[default]
    Auto,
    /// Inbound memory is always limited.
    Enabled,
}

impl Mode {
    /// Returns the mode's name as used in the setting.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Disabled => "disabled",
            Self::Tracking => "tracking",
            Self::Auto => "auto",
            Self::Enabled => "enabled",
        }
    }

    const fn bits(self) -> u64 {
        match self {
            Self::Disabled => 0,
            Self::Tracking => 1,
            Self::Auto => 2,
            Self::Enabled => 3,
        }
    }

    const fn from_bits(bits: u64) -> Self {
        match bits & 3 {
            0 => Self::Disabled,
            1 => Self::Tracking,
            2 => Self::Auto,
            _ => Self::Enabled,
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The error for an unknown limiter mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseModeError(String);

impl fmt::Display for ParseModeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "'{}' is not a mode of inProgressRequestFrameMemoryLimitEnabled: use disabled, tracking, auto (or false) \
             or enabled (or true)",
            self.0
        )
    }
}

impl std::error::Error for ParseModeError {}

impl FromStr for Mode {
    type Err = ParseModeError;

    /// Parses a mode, ignoring case. For compatibility with the boolean form of the setting,
    /// `false` means `auto` and `true` means `enabled`.
    fn from_str(text: &str) -> Result<Self, ParseModeError> {
        match text.trim().to_ascii_lowercase().as_str() {
            "disabled" => Ok(Self::Disabled),
            "tracking" => Ok(Self::Tracking),
            "auto" | "false" => Ok(Self::Auto),
            "enabled" | "true" => Ok(Self::Enabled),
            // The text may come from the network and appears in an error message, so truncate it.
            _ => Err(ParseModeError(text.chars().take(64).collect())),
        }
    }
}

const ACTIVE: u64 = 1 << 2;
const CROWDED: u64 = 1 << 3;
const THROTTLED: u64 = 1 << 4;
const PRESSED: u64 = 1 << 5;
const LIMIT_SHIFT: u32 = 6;
const LIMIT_BITS: u32 = 47;
const GENERATION_SHIFT: u32 = LIMIT_SHIFT + LIMIT_BITS;
const GENERATION_BITS: u32 = 64 - GENERATION_SHIFT;

/// A consistent snapshot of the inbound memory limiter's settings and decisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct State {
    /// The limiter's operating mode.
    pub mode: Mode,
    /// The bytes that inbound frames may retain, at most [`MAX_LIMIT`]; 0 turns the limiter off.
    pub limit: i64,
    /// Whether mode `auto` is currently limiting because of memory pressure.
    pub active: bool,
    /// Set when inbound frames retain 75 % of the limit, and cleared at half of the limit. While
    /// set, connections above their fair share stop reading.
    pub crowded: bool,
    /// Set when inbound frames retain more than the limit, and cleared at half of the limit. While
    /// set, no connection is read.
    pub throttled: bool,
    /// Whether the buffer memory budget is under pressure: set at 85 % usage and cleared below 65
    /// %, in every mode. While set, caches are evicted. It is always set when `active` is, so
    /// cached data alone never keeps mode `auto` limiting.
    pub pressed: bool,
    /// A counter that is incremented (modulo 2048) at every state change.
    pub generation: u16,
}

impl State {
    fn unpack(word: u64) -> Self {
        Self {
            mode: Mode::from_bits(word),
            limit: limit_of(word),
            active: word & ACTIVE != 0,
            crowded: word & CROWDED != 0,
            throttled: word & THROTTLED != 0,
            pressed: word & PRESSED != 0,
            generation: u16::try_from(word >> GENERATION_SHIFT).unwrap_or(0),
        }
    }

    fn pack(self) -> u64 {
        let flag = |set: bool, bit: u64| if set { bit } else { 0 };
        let limit = u64::try_from(clamp_limit(self.limit)).unwrap_or(0);
        self.mode.bits()
            | flag(self.active, ACTIVE)
            | flag(self.crowded, CROWDED)
            | flag(self.throttled, THROTTLED)
            | flag(self.pressed, PRESSED)
            | limit << LIMIT_SHIFT
            | u64::from(self.generation) << GENERATION_SHIFT
    }

    /// Returns the limiter's next state, such as throttled or not, when inbound frames retain
    /// `retained` bytes. Applying it twice gives the same result.
    fn decide(mut self, retained: i64, memory: &BufferMemory) -> Self {
        let high = memory.at_least(ACTIVATE_PERCENT);
        let still_high = high || memory.at_least(STAND_DOWN_PERCENT);
        self.pressed = high || self.pressed && still_high;
        let limiting = self.limit > 0
            && match self.mode {
                Mode::Disabled | Mode::Tracking => false,
                Mode::Enabled => true,
                Mode::Auto if self.active => still_high,
                Mode::Auto => high && retained > activation_mark(self.limit),
            };
        self.active = limiting && self.mode == Mode::Auto;
        let above_half = retained > self.limit / 2;
        self.throttled = limiting && (retained > self.limit || self.throttled && above_half);
        self.crowded = limiting
            && (self.throttled
                || retained >= crowded_mark(self.limit)
                || self.crowded && above_half);
        self
    }
}

fn limit_of(word: u64) -> i64 {
    i64::try_from(word >> LIMIT_SHIFT & ((1 << LIMIT_BITS) - 1)).unwrap_or(0)
}

fn clamp_limit(bytes: i64) -> i64 {
    bytes.clamp(0, MAX_LIMIT)
}

/// Returns the bytes that inbound frames must exceed before mode `auto` starts limiting: 1.5 times
/// the limit, rounded down.
fn activation_mark(limit: i64) -> i64 {
    limit + limit / 2
}

/// Returns the bytes retained by inbound frames at which connections are held to their fair share:
/// 75 % of the limit, rounded up.
fn crowded_mark(limit: i64) -> i64 {
    limit - limit / 4
}

/// Counts of the limiter's state transitions since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transitions {
    /// Number of times that the limiter stopped all reading from sockets.
    pub throttled: u64,
    /// Number of times that the limiter resumed reading from sockets.
    pub cleared: u64,
    /// Number of times that mode `auto` started limiting.
    pub activated: u64,
    /// Number of times that mode `auto` stopped limiting.
    pub stood_down: u64,
}

#[derive(Debug)]
struct ThrottleStateChangeCounters {
    throttled: AtomicU64,
    cleared: AtomicU64,
    activated: AtomicU64,
    stood_down: AtomicU64,
}

impl ThrottleStateChangeCounters {
    fn new() -> Self {
        Self {
            throttled: AtomicU64::new(0),
            cleared: AtomicU64::new(0),
            activated: AtomicU64::new(0),
            stood_down: AtomicU64::new(0),
        }
    }

    fn count(&self, before: State, after: State) {
        let one = |from: bool, to: bool, up: &AtomicU64, down: &AtomicU64| match (from, to) {
            (false, true) => drop(up.fetch_add(1, Ordering::Relaxed)),
            (true, false) => drop(down.fetch_add(1, Ordering::Relaxed)),
            _ => {}
        };
        one(
            before.throttled,
            after.throttled,
            &self.throttled,
            &self.cleared,
        );
        one(
            before.active,
            after.active,
            &self.activated,
            &self.stood_down,
        );
    }
}

/// The limiter of the memory retained by inbound frames, shared by all broker threads.
#[derive(Debug)]
pub struct MemoryLimiter {
    memory: Arc<BufferMemory>,
    word: AtomicU64,
    listeners: LimiterListenerList,
    counts: ThrottleStateChangeCounters,
}

impl MemoryLimiter {
    /// Creates a limiter for the inbound bytes of `memory`. `limit` is in bytes, capped at
    /// [`MAX_LIMIT`]; 0 or less turns the limiter off.
    #[must_use]
    pub fn new(mode: Mode, limit: i64, memory: Arc<BufferMemory>) -> Self {
        let state = State {
            mode,
            limit: clamp_limit(limit),
            active: false,
            crowded: false,
            throttled: false,
            pressed: false,
            generation: 0,
        };
        Self {
            word: AtomicU64::new(state.pack()),
            memory,
            listeners: LimiterListenerList::new(),
            counts: ThrottleStateChangeCounters::new(),
        }
    }

    /// Returns whether a receive buffer allocated now must be counted, which is the case unless the
    /// mode is `disabled`. The buffer must remember the result, so that
    /// [`released`](Self::released) is called exactly if [`allocated`](Self::allocated) was.
    #[must_use]
    pub fn counts(&self) -> bool {
        Mode::from_bits(self.word.load(Ordering::Relaxed)) != Mode::Disabled
    }

    /// Records the allocation of a receive buffer with a capacity of `bytes`. If this starts
    /// throttling, [`is_throttled`](Self::is_throttled) reports it before the next socket read.
    #[inline]
    pub fn allocated(&self, bytes: usize) {
        let retained = self.memory.inbound_allocated(bytes);
        let word = self.word.load(Ordering::Relaxed);
        if self.allocation_matters(word, retained) {
            self.change(|state| state);
        }
    }

    /// Records that a receive buffer with a capacity of `bytes`, whose allocation was recorded, has
    /// been freed on any thread. Throttling ends when this brings the retained bytes down to half
    /// of the limit.
    #[inline]
    pub fn released(&self, bytes: usize) {
        let retained = self.memory.inbound_released(bytes);
        let word = self.word.load(Ordering::Relaxed);
        if self.release_matters(word, retained) {
            self.change(|state| state);
        }
    }

    /// Returns the total capacity in bytes of the receive buffers that were recorded as allocated
    /// and are not yet freed.
    #[must_use]
    pub fn retained(&self) -> u64 {
        self.memory.held_by(Holder::Inbound)
    }

    /// Returns whether all connections must stop reading.
    #[inline]
    #[must_use]
    pub fn is_throttled(&self) -> bool {
        self.word.load(Ordering::Relaxed) & THROTTLED != 0
    }

    /// Returns whether connections that retain more than their fair share of inbound memory must
    /// stop reading (see [`over_share`](crate::over_share)).
    #[inline]
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.word.load(Ordering::Relaxed) & CROWDED != 0
    }

    /// Returns a consistent snapshot of the limiter's state.
    #[must_use]
    pub fn state(&self) -> State {
        State::unpack(self.word.load(Ordering::Acquire))
    }

    /// Returns the limiter's operating mode.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.state().mode
    }

    /// Returns the limit in bytes, or 0 if the limiter is off.
    #[must_use]
    pub fn limit(&self) -> i64 {
        self.state().limit
    }

    /// Changes the limiter's mode with immediate effect, and notifies every registered broker
    /// thread.
    pub fn set_mode(&self, mode: Mode) {
        self.change(|state| State { mode, ..state });
    }

    /// Changes the limit with immediate effect, like [`set_mode`](Self::set_mode). `bytes` is
    /// capped at [`MAX_LIMIT`]; 0 or less turns the limiter off.
    pub fn set_limit(&self, bytes: i64) {
        let limit = clamp_limit(bytes);
        self.change(|state| State { limit, ..state });
    }

    /// Changes the buffer memory budget with immediate effect, like [`set_mode`](Self::set_mode); 0
    /// means unknown.
    pub fn set_budget(&self, bytes: u64) {
        self.memory.set_budget(bytes);
        self.change(|state| state);
    }

    /// Re-evaluates the pressure on the buffer memory budget. Call this after buffer memory other
    /// than inbound frames (`Holder::Inbound`) has been allocated or released. It usually costs
    /// only a few loads.
    #[inline]
    pub fn reconsider(&self) {
        let word = self.word.load(Ordering::Relaxed);
        let below = word & PRESSED != 0 && !self.memory.at_least(STAND_DOWN_PERCENT);
        let above = word & ACTIVE == 0
            && self.memory.at_least(ACTIVATE_PERCENT)
            && (word & PRESSED == 0
                || self.allocation_matters(word, i64::try_from(self.retained()).unwrap_or(0)));
        if below || above {
            self.change(|state| state);
        }
    }

    /// Returns the bytes that must be freed to end the pressure on the buffer memory budget, or 0
    /// without pressure.
    #[inline]
    #[must_use]
    pub fn excess(&self) -> u64 {
        if self.word.load(Ordering::Relaxed) & PRESSED == 0 {
            return 0;
        }
        // Usage must fall strictly below `STAND_DOWN_PERCENT` of the budget, hence the additional
        // byte.
        match self.memory.at_least(STAND_DOWN_PERCENT) {
            true => self.memory.above(STAND_DOWN_PERCENT) + 1,
            false => 0,
        }
    }

    /// Returns the buffer memory counters that this limiter watches.
    #[must_use]
    pub fn memory(&self) -> &Arc<BufferMemory> {
        &self.memory
    }

    /// Returns the counts of state transitions since the limiter's creation.
    #[must_use]
    pub fn transitions(&self) -> Transitions {
        Transitions {
            throttled: self.counts.throttled.load(Ordering::Relaxed),
            cleared: self.counts.cleared.load(Ordering::Relaxed),
            activated: self.counts.activated.load(Ordering::Relaxed),
            stood_down: self.counts.stood_down.load(Ordering::Relaxed),
        }
    }

    /// Registers a broker thread for notifications of the limiter's state changes. `wake` is called
    /// outside any lock, on whichever thread changes the state, and at most once until the
    /// registered thread calls [`Listener::begin`]. That thread then reads [`state`](Self::state).
    /// `wake` is also called once before this method returns, so that the thread sees the initial
    /// state.
    #[must_use]
    pub fn register(&self, wake: impl Fn() + Send + Sync + 'static) -> Listener {
        self.listeners.register(Box::new(wake))
    }

    /// Returns whether an allocation that raised the memory of inbound frames to `retained` bytes
    /// may change the limiter's state, which is encoded in `word`.
    #[inline]
    fn allocation_matters(&self, word: u64, retained: i64) -> bool {
        let mode = Mode::from_bits(word);
        if word & THROTTLED != 0 || !matches!(mode, Mode::Auto | Mode::Enabled) {
            return false;
        }
        let limit = limit_of(word);
        if limit == 0 {
            return false;
        }
        if word & CROWDED != 0 {
            return retained > limit;
        }
        if mode == Mode::Enabled || word & ACTIVE != 0 {
            return retained >= crowded_mark(limit);
        }
        // Mode `auto` can activate only above 1.5 times the limit, so the more expensive check of
        // the buffer memory budget comes second.
        retained > activation_mark(limit) && self.memory.at_least(ACTIVATE_PERCENT)
    }

    /// Returns whether a release that lowered the memory of inbound frames to `retained` bytes may
    /// change the limiter's state, which is encoded in `word`.
    #[inline]
    fn release_matters(&self, word: u64, retained: i64) -> bool {
        if word & CROWDED != 0 && retained <= limit_of(word) / 2 {
            return true;
        }
        word & PRESSED != 0 && !self.memory.at_least(STAND_DOWN_PERCENT)
    }

    /// Applies `edit` to the limiter's state and re-evaluates throttling, repeating the
    /// compare-and-swap until the state is stable. Then notifies the listeners.
    #[cold]
    fn change(&self, edit: impl Fn(State) -> State) {
        let mut word = self.word.load(Ordering::Acquire);
        let mut edited = false;
        loop {
            let before = State::unpack(word);
            let retained = self.memory.inbound_latest();
            let start = if edited { before } else { edit(before) };
            let after = start.decide(retained, &self.memory);
            if after == before {
                break;
            }
            let generation = (after.generation + 1) & ((1 << GENERATION_BITS) - 1);
            let next = State {
                generation,
                ..after
            }
            .pack();
            match self
                .word
                .compare_exchange(word, next, Ordering::AcqRel, Ordering::Acquire)
            {
                Ok(_) => {
                    self.counts.count(before, after);
                    edited = true;
                    word = next;
                }
                Err(newer) => word = newer,
            }
        }
        if edited {
            self.listeners.notify();
        }
    }
}

#[cfg(test)]
#[path = "policy_tests.rs"]
mod tests;

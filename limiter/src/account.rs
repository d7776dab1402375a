//! The broker-wide memory account. It tracks the memory in use by category and by owner (tenant,
//! role or client address), and decides which requests for more are granted.
//!
//! The counters do not synchronize other data, so all accesses are relaxed. Two threads may both be
//! granted the last free bytes, which the safety margin below the limit covers.

mod charge;
mod kind;
mod owner;
mod promise;
#[cfg(all(test, not(loom)))]
mod tests;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};

pub use self::charge::Charge;
pub use self::kind::Kind;
use self::owner::MemoryByOwnerSketch;
pub use self::owner::Owner;
pub use self::promise::Promise;
use crate::shares::is_small;

/// The memory size of the smallest supported machine, in bytes.
const SMALLEST_MACHINE: u64 = 128 << 20;

/// The level of memory pressure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Level {
    /// There is no memory pressure.
    #[default]
    Roomy,
    /// Memory is scarce, so the broker evicts caches and idle state from memory.
    Tight,
    /// Memory is exhausted. Only owners (tenants, roles or client addresses) that hold little
    /// memory are granted more.
    Full,
}

impl Level {
    /// Returns the level's name in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Roomy => "roomy",
            Self::Tight => "tight",
            Self::Full => "full",
        }
    }
}

/// The error for a request that was rejected for lack of broker memory. Its message is meant for
/// the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutOfMemory {
    kind: Kind,
    needed: u64,
    limit: u64,
}

impl fmt::Display for OutOfMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "The broker is short of memory for {}: it would need {} MiB of its {} MiB (memoryLimit), and keeps a \
             reserve. Try again later, close or delete what is unused, or give the broker more memory",
            self.kind.name().replace('_', " "),
            self.needed >> 20,
            self.limit >> 20
        )
    }
}

impl std::error::Error for OutOfMemory {}

/// A signed byte counter that reads as at least 0. It can be negative briefly, because an addition
/// and the matching subtraction on another thread may be observed in either order.
#[derive(Default)]
struct SignedByteCounter(AtomicI64);

impl SignedByteCounter {
    fn get(&self) -> u64 {
        u64::try_from(self.0.load(Relaxed)).unwrap_or(0)
    }

    fn set(&self, value: u64) {
        self.0.store(signed(value), Relaxed);
    }

    fn add(&self, change: i64) {
        self.0.fetch_add(change, Relaxed);
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[derive(Default)]
struct MemoryAccountCounters {
    limit: SignedByteCounter,
    buffer_budget: SignedByteCounter,
    /// The total bytes of memory in use, over all categories.
    used: SignedByteCounter,
    /// The bytes in use for state that is persisted. Writing a checkpoint, the on-disk snapshot of
    /// topics and cursors, needs a second copy of them.
    stored: SignedByteCounter,
    promised: SignedByteCounter,
    output: SignedByteCounter,
    kinds: [SignedByteCounter; Kind::ALL.len()],
    refusals: [SignedByteCounter; Kind::ALL.len()],
    owners: MemoryByOwnerSketch,
}

/// A handle to the broker-wide memory account. All sizes are in bytes. The default is a new account
/// without a limit.
#[derive(Clone, Default)]
pub struct Account(Arc<MemoryAccountCounters>);

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Account({} of {})", self.used(), self.limit())
    }
}

impl Account {
    /// Creates an empty account with the given limit; 0 means no limit.
    #[must_use]
    pub fn new(limit: u64) -> Self {
        let account = Self::default();
        account.set_limit(limit);
        account
    }

    /// Changes the memory limit; 0 means no limit.
    pub fn set_limit(&self, bytes: u64) {
        self.0.limit.set(bytes);
    }

    /// Sets the configured budget for buffers (`--buffer-memory`), from which the broker's [target
    /// memory use](Self::working_size) is derived; 0 means no budget.
    pub fn set_buffer_budget(&self, bytes: u64) {
        self.0.buffer_budget.set(bytes);
    }

    /// Returns the memory limit, or `u64::MAX` if there is none. Rejections depend only on this
    /// limit, not on the lower target for normal operation ([`working_size`](Self::working_size)).
    #[must_use]
    pub fn limit(&self) -> u64 {
        match self.0.limit.get() {
            0 => u64::MAX,
            limit => limit,
        }
    }

    /// Returns the broker's target memory use, which it tries to stay within by evicting cached
    /// state and by throttling. It is twice the budget for buffers, at least 128 MiB, and at most
    /// the memory limit.
    #[must_use]
    pub fn working_size(&self) -> u64 {
        match self.0.buffer_budget.get() {
            0 => self.limit(),
            budget => (budget * 2).max(SMALLEST_MACHINE).min(self.limit()),
        }
    }

    /// Returns the size for a memory pool that gets `1 / parts` of the broker's target memory use
    /// ([`working_size`](Self::working_size)), capped at `at_most`.
    #[must_use]
    pub fn part(&self, parts: u64, at_most: u64) -> u64 {
        (self.working_size() / parts.max(1)).min(at_most)
    }

    /// Returns the total bytes of memory in use, over all categories.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.0.used.get()
    }

    /// Returns the bytes in use, plus the bytes that a [`Promise`] reserves for later growth.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.used() + self.0.promised.get()
    }

    /// Returns the sum of the bytes in use, the bytes reserved for later growth, and the space for
    /// the copy of all persisted state that writing an on-disk snapshot (checkpoint) needs. This
    /// sum decides whether requests for memory are granted, and determines the pressure [`Level`].
    #[must_use]
    pub fn needed(&self) -> u64 {
        let copied = self.held(Kind::Checkpoints);
        self.committed() + self.0.stored.get().saturating_sub(copied)
    }

    /// Returns the bytes in use for the memory category `kind`.
    #[must_use]
    pub fn held(&self, kind: Kind) -> u64 {
        self.0
            .kinds
            .get(kind as usize)
            .map_or(0, SignedByteCounter::get)
    }

    /// Returns the bytes of memory charged to a tenant, role or client address. Hash collisions can
    /// occasionally inflate the result.
    #[must_use]
    pub fn held_by(&self, owner: Owner) -> u64 {
        let counters = self.0.owners.counters(owner);
        counters.map(SignedByteCounter::get).min().unwrap_or(0)
    }

    /// Returns the number of rejected requests for memory of the category `kind`.
    #[must_use]
    pub fn refusals(&self, kind: Kind) -> u64 {
        self.0
            .refusals
            .get(kind as usize)
            .map_or(0, SignedByteCounter::get)
    }

    /// Returns the headroom: the bytes between the usage at which memory counts as full
    /// ([`full_mark`](Self::full_mark)) and the memory limit. It is a quarter of a small limit, and
    /// about a sixteenth of a large one.
    #[must_use]
    pub fn headroom(&self) -> u64 {
        let limit = self.limit();
        (limit / 4).min(SMALLEST_MACHINE / 4 + limit / 16)
    }

    /// Returns the [memory demand](Self::needed) in bytes at which memory counts as exhausted
    /// ([`Level::Full`]).
    #[must_use]
    pub fn full_mark(&self) -> u64 {
        self.limit() - self.headroom()
    }

    /// Returns the [memory demand](Self::needed) in bytes at which the broker starts evicting
    /// caches ([`Level::Tight`]), regardless of its [target memory use](Self::working_size).
    #[must_use]
    pub fn tight_mark(&self) -> u64 {
        self.full_mark().saturating_sub(self.headroom() / 4)
    }

    /// Returns the current level of memory pressure.
    #[must_use]
    pub fn level(&self) -> Level {
        if self.needed() >= self.full_mark() {
            Level::Full
        } else if self.excess() > 0 {
            Level::Tight
        } else {
            Level::Roomy
        }
    }

    /// Returns the number of bytes that must be freed to end the memory pressure.
    #[must_use]
    pub fn excess(&self) -> u64 {
        let buffers = self.held(Kind::Buffers) + self.held(Kind::Kernel);
        let state = self.used().saturating_sub(buffers);
        let of_state = state.saturating_sub(self.working_size() / 8 * 3);
        of_state.max(self.needed().saturating_sub(self.tight_mark()))
    }

    /// Scales down `configured`, which is the memory budget for buffers or a part of it, if the
    /// broker's other state leaves less memory than that budget. The whole budget shrinks to no
    /// less than an eighth of its size or a quarter of the [safety margin](Self::headroom) below
    /// the memory limit, whichever is smaller.
    #[must_use]
    pub fn left_for_buffers(&self, configured: u64) -> u64 {
        let budget = self.0.buffer_budget.get();
        let state = self.needed().saturating_sub(self.held(Kind::Buffers));
        let room = self.tight_mark().saturating_sub(state);
        if room >= budget {
            return configured;
        }
        // Round to coarse steps, because each change of the budget wakes all broker threads.
        let step = (budget / 8).min(self.headroom() / 4).max(1);
        let room = (room / step).max(1) * step;
        let left = u128::from(configured) * u128::from(room) / u128::from(budget);
        u64::try_from(left).unwrap_or(configured)
    }

    /// Returns whether `owner` (a tenant, role or client address) may be granted `bytes` more
    /// memory of `kind`.
    ///
    /// Until memory counts as [full](Self::full_mark), every request is granted. The first half of
    /// the headroom between that point and the limit is reserved for owners that hold little
    /// memory, and a further quarter for what these owners need in order to free memory. Buffers
    /// may take that quarter too, because they are about to be freed.
    #[must_use]
    pub fn has_room(&self, kind: Kind, owner: Owner, bytes: u64) -> bool {
        let bytes = bytes.saturating_mul(1 + u64::from(kind.is_stored()));
        let (needed, full) = (self.needed(), self.full_mark());
        if needed.saturating_add(bytes) <= full {
            return true;
        }
        let quarter = self.headroom() / 4;
        let (needed, third) = match kind.brings_relief() {
            true => (self.committed().max(needed.min(full)), quarter),
            false => {
                let passing = self.held(Kind::Buffers).min(needed.saturating_sub(full));
                (needed, passing.min(quarter))
            }
        };
        let ceiling = full.saturating_add(2 * quarter + third);
        needed < ceiling && is_small(self.held_by(owner), bytes, ceiling - needed)
    }

    /// Returns whether `bytes` more would leave a quarter of the memory below the
    /// [full mark](Self::full_mark) free. State that a client can do without needs that much room, so
    /// that it never causes the refusal of other requests. Buffers do not count, because they
    /// [give way](Self::left_for_buffers) to state.
    #[must_use]
    pub fn has_spare_room(&self, bytes: u64) -> bool {
        let state = self.needed().saturating_sub(self.held(Kind::Buffers));
        state.saturating_add(bytes) <= self.full_mark() / 4 * 3
    }

    /// Checks whether `owner` may be granted `bytes` more memory, without recording them as used.
    ///
    /// # Errors
    /// If the account [has no room](Self::has_room). The rejection is counted.
    pub fn admit(&self, kind: Kind, owner: Owner, bytes: u64) -> Result<(), OutOfMemory> {
        if self.has_room(kind, owner, bytes) {
            return Ok(());
        }
        Err(self.refuse(kind, bytes))
    }

    /// Like [`admit`](Self::admit), for state that a client can do without. Once there is no
    /// [spare room](Self::has_spare_room), only owners that hold little memory are granted it.
    ///
    /// # Errors
    /// If the memory is not granted. The rejection is counted.
    pub fn admit_optional(&self, kind: Kind, owner: Owner, bytes: u64) -> Result<(), OutOfMemory> {
        let ceiling = self.full_mark().saturating_add(self.headroom() / 2);
        let free = ceiling.saturating_sub(self.needed());
        if self.has_spare_room(bytes) || is_small(self.held_by(owner), bytes, free) {
            return self.admit(kind, owner, bytes);
        }
        Err(self.refuse(kind, bytes))
    }

    fn refuse(&self, kind: Kind, bytes: u64) -> OutOfMemory {
        if let Some(refusals) = self.0.refusals.get(kind as usize) {
            refusals.add(1);
        }
        OutOfMemory {
            kind,
            needed: self.needed().saturating_add(bytes),
            limit: self.limit(),
        }
    }

    /// Records `bytes` of memory as used by `owner`, if the account has room for them.
    ///
    /// # Errors
    /// As [`admit`](Self::admit).
    pub fn reserve(&self, kind: Kind, owner: Owner, bytes: u64) -> Result<Charge, OutOfMemory> {
        self.admit(kind, owner, bytes)?;
        Ok(self.charge(kind, owner, bytes))
    }

    /// Records `bytes` of memory as used by `owner`, regardless of memory pressure.
    #[must_use]
    pub fn charge(&self, kind: Kind, owner: Owner, bytes: u64) -> Charge {
        let mut charge = Charge::empty(Some(self.clone()), kind, owner);
        charge.set(bytes);
        charge
    }

    /// Records `bytes` of memory as used until they are [removed](Self::remove). This is for
    /// objects that are too small to hold a [`Charge`] guard.
    pub fn add(&self, kind: Kind, owner: Owner, bytes: u64) {
        self.change(kind, owner, signed(bytes));
    }

    /// Releases bytes that were charged with [`add`](Self::add).
    pub fn remove(&self, kind: Kind, owner: Owner, bytes: u64) {
        self.change(kind, owner, -signed(bytes));
    }

    /// Replaces one thread's contribution to the total bytes of messages waiting to be written to
    /// consumers, and returns the new total. This does not add to the memory in use, because
    /// [`Kind::Buffers`] already covers these bytes.
    pub fn replace_output(&self, before: u64, now: u64) -> u64 {
        if before != now {
            self.0.output.add(signed(now) - signed(before));
        }
        self.0.output.get()
    }

    /// Sets the part of the process's measured memory that none of the tracked categories explains.
    /// Only one thread may call this.
    pub fn set_other(&self, bytes: u64) {
        let change = signed(bytes) - signed(self.held(Kind::Other));
        self.change(Kind::Other, Owner::BROKER, change);
    }

    fn change(&self, kind: Kind, owner: Owner, bytes: i64) {
        let all = &*self.0;
        let stored = kind.is_stored().then_some(&all.stored);
        let sums = [Some(&all.used), all.kinds.get(kind as usize), stored];
        for counter in sums.into_iter().flatten().chain(all.owners.counters(owner)) {
            counter.add(bytes);
        }
    }
}

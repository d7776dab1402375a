//! The memory monitor thread. It reports the process's measured memory to the memory account, and
//! shrinks buffers and the allocator's heaps when memory is short.

use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use vela_config::Settings;
use vela_limiter::{Account, Charge, Kind, Level, MemoryLimiter, Owner};
use vela_system::sockets::SocketBufferBudget;
use vela_system::stalls::{MonitoredTaskKind, STALLS};
use vela_system::usage::MemoryUsageReader;

use super::allocator;
use super::dynamic::{buffer_budget, publish_buffer};

/// The measurement interval while memory usage is near the limit and changing.
const QUICK: Duration = Duration::from_millis(10);
/// The measurement interval while memory usage is near the limit and stable.
const CALM: Duration = Duration::from_millis(80);
/// The measurement interval while memory usage is far from the limit.
const SLOW: Duration = Duration::from_millis(500);
/// The assumed maximum rate at which clients can make the process grow, in bytes per millisecond.
const GROWTH: u64 = 1 << 20;
/// The change in bytes between measurements from which memory usage counts as changing.
const NOISE: u64 = 64 << 10;
/// The pause after returning the allocator's free pages to the kernel (a heap trim), as a multiple
/// of the time that this took.
const TRIM_PAUSE: u32 = 50;
/// The shorter pause after a heap trim (`malloc_trim`), as a multiple of the trim's duration.
/// Applies once the process uses a quarter of the safety margin below its memory limit.
const URGENT_TRIM_PAUSE: u32 = 4;
/// While memory is plentiful: the minimum interval between heap trims, and the minimum freed bytes
/// that justify a trim.
const ROOMY_TRIM_PAUSE: Duration = Duration::from_secs(20);
const ROOMY_TRIM_BYTES: u64 = 1 << 20;
/// The pause after rebalancing all socket buffers, as a multiple of that pass's duration.
const REBALANCE_PAUSE: u32 = 20;
/// Minimum interval between warnings that memory is full.
const WARNING_PAUSE: Duration = Duration::from_secs(60);

/// Keeps the total buffer budget and the inbound memory limit within what the settings and the
/// broker's memory account allow.
pub(super) struct BufferMemoryLimitController {
    limiter: Arc<MemoryLimiter>,
    account: Account,
    /// The configured buffer budget and inbound memory limit, in bytes.
    configured: Mutex<(u64, i64)>,
}

impl BufferMemoryLimitController {
    pub(super) fn new(limiter: Arc<MemoryLimiter>, account: Account, settings: &Settings) -> Self {
        let configured = Mutex::new((buffer_budget(settings), publish_buffer(settings)));
        Self {
            limiter,
            account,
            configured,
        }
    }

    fn configured(&self) -> MutexGuard<'_, (u64, i64)> {
        self.configured
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies new settings. Returns whether the limit on the memory of received frames, or the
    /// limiter's mode, has changed.
    pub(super) fn configure(&self, settings: &Settings) -> bool {
        let (budget, limit) = (buffer_budget(settings), publish_buffer(settings));
        let (_, before) = std::mem::replace(&mut *self.configured(), (budget, limit));
        self.account.set_buffer_budget(budget);
        self.follow_account();
        let mode = settings.in_progress_request_frame_memory_limit_enabled;
        let is_new_mode = mode != self.limiter.state().mode;
        if is_new_mode {
            self.limiter.set_mode(mode);
        }
        is_new_mode || limit != before
    }

    /// Adjusts the memory limiter to the memory that the broker's account leaves for buffers. Only
    /// changed values are set, because each setter immediately affects every connection.
    fn follow_account(&self) {
        let configured = self.configured();
        let budget = self.account.left_for_buffers(configured.0);
        if budget != self.limiter.memory().budget() {
            self.limiter.set_budget(budget);
        }
        let limit = u64::try_from(configured.1).map_or(0, |it| self.account.left_for_buffers(it));
        let limit = i64::try_from(limit)
            .unwrap_or(i64::MAX)
            .min(vela_limiter::policy::MAX_LIMIT);
        if limit != self.limiter.state().limit {
            self.limiter.set_limit(limit);
        }
    }
}

/// A handle to the memory monitor thread, which exits when the handle is dropped.
pub(super) struct MemoryMonitorThread {
    _stop: Sender<()>,
}

impl MemoryMonitorThread {
    pub(super) fn start(
        limits: Arc<BufferMemoryLimitController>,
        sockets: Arc<SocketBufferBudget>,
    ) -> std::io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("vela-memory".to_owned());
        thread.spawn(move || {
            let (mut meter, activity) = (
                MemoryMonitor::new(limits, sockets),
                STALLS.watch(MonitoredTaskKind::this_thread()),
            );
            while stopped.recv_timeout(meter.measure()) == Err(RecvTimeoutError::Timeout) {
                activity.step();
            }
        })?;
        Ok(Self { _stop: stop })
    }
}

struct MemoryMonitor {
    limits: Arc<BufferMemoryLimitController>,
    usage: MemoryUsageReader,
    buffers: Charge,
    kernel: Charge,
    sockets: Arc<SocketBufferBudget>,
    next_rebalance: Instant,
    remainder: UntrackedMemoryEstimator,
    trims: HeapTrimSchedule,
    /// Whether the allocator returns freed buffers immediately, because memory was full and is
    /// still near the limit.
    returns_buffers: bool,
    next_warning: Instant,
    last_needed: u64,
    pause: Duration,
}

impl MemoryMonitor {
    fn new(limits: Arc<BufferMemoryLimitController>, sockets: Arc<SocketBufferBudget>) -> Self {
        let account = &limits.account;
        Self {
            usage: MemoryUsageReader::open(account.limit()),
            buffers: account.charge(Kind::Buffers, Owner::BROKER, 0),
            sockets,
            next_rebalance: Instant::now(),
            kernel: account.charge(Kind::Kernel, Owner::BROKER, 0),
            remainder: UntrackedMemoryEstimator::default(),
            trims: HeapTrimSchedule::after(Instant::now(), Duration::ZERO, 0),
            returns_buffers: false,
            next_warning: Instant::now(),
            last_needed: 0,
            pause: QUICK,
            limits,
        }
    }

    /// Takes one measurement, and returns the delay until the next.
    fn measure(&mut self) -> Duration {
        let account = self.limits.account.clone();
        let in_sockets = self.measure_kernel(&account);
        let other = self.settle(&account);
        self.bound_sockets(&account, in_sockets);
        self.tune_allocator(&account);
        let now = Instant::now();
        if self.trims.is_due(&account, other, now) {
            allocator::trim();
            self.trims = HeapTrimSchedule::after(now, now.elapsed(), self.settle(&account));
        }
        self.limits.follow_account();
        if account.level() == Level::Full && now >= self.next_warning {
            self.next_warning = now + WARNING_PAUSE;
            warn(&account);
        }
        self.next_pause(&account)
    }

    /// Charges the kernel memory of the process to the broker's memory account. Returns the bytes
    /// in socket buffers.
    fn measure_kernel(&mut self, account: &Account) -> u64 {
        let measured = self.usage.kernel();
        // Each connection is already charged an estimate for its kernel objects, so do not count
        // that twice.
        let estimated = account
            .held(Kind::Kernel)
            .saturating_sub(self.kernel.bytes());
        // Cap the dirty pages: the kernel writes them back before it OOM-kills, so they alone must
        // not fill the broker's memory account.
        let dirty = measured.dirty.min(account.headroom());
        self.kernel
            .set(measured.sockets + dirty + measured.objects.saturating_sub(estimated));
        measured.sockets
    }

    fn bound_sockets(&mut self, account: &Account, in_sockets: u64) {
        let (now, headroom) = (Instant::now(), account.headroom());
        if now >= self.next_rebalance {
            self.sockets.rebalance(now);
            self.next_rebalance = now + (now.elapsed() * REBALANCE_PAUSE).clamp(CALM, 4 * SLOW);
        }
        let excess = account.used().saturating_sub(account.full_mark());
        if excess > headroom / 2
            && in_sockets > headroom
            && let connections @ 1.. = self.sockets.reset_fullest(excess as usize)
        {
            tracing::warn!(
                connections,
                "socket buffers are exhausting the memory: the connections with the largest buffers are reset. Give the broker more memory"
            );
        }
    }

    /// Makes the allocator return freed buffers immediately while memory is full. Otherwise the
    /// freed buffers in all threads' heaps could together use up the reserve below the memory
    /// limit.
    fn tune_allocator(&mut self, account: &Account) {
        let needed = account.needed();
        if !self.returns_buffers && needed >= account.full_mark() {
            self.returns_buffers = true;
            allocator::return_freed_buffers();
        } else if self.returns_buffers && needed < account.tight_mark() {
            self.returns_buffers = false;
            allocator::keep_freed_buffers(account.working_size());
        }
    }

    fn settle(&mut self, account: &Account) -> u64 {
        self.buffers.set(self.limits.limiter.memory().in_use());
        self.remainder.settle(account, self.usage.resident())
    }

    fn next_pause(&mut self, account: &Account) -> Duration {
        let needed = account.needed();
        let is_still = std::mem::replace(&mut self.last_needed, needed).abs_diff(needed) < NOISE;
        self.pause = if is_still {
            CALM.min(self.pause * 2)
        } else {
            QUICK
        };
        let room = account
            .tight_mark()
            .min(account.working_size())
            .saturating_sub(needed);
        Duration::from_millis(room / GROWTH).clamp(self.pause, SLOW)
    }
}

fn warn(account: &Account) {
    let largest = Kind::ALL.into_iter().max_by_key(|kind| account.held(*kind));
    tracing::warn!(
        used_mib = account.used() >> 20,
        limit_mib = account.limit() >> 20,
        largest = largest.map(Kind::name),
        "memory is full: tenants and roles that use a large share of it cannot allocate more. See `vela why --memory`"
    );
}

/// Decides when the allocator's heaps are trimmed.
struct HeapTrimSchedule {
    /// The lowest amount of unaccounted memory (resident, but not charged to the memory account)
    /// since the last heap trim, in bytes.
    least_other: u64,
    next: Instant,
    next_urgent: Instant,
}

impl HeapTrimSchedule {
    /// Returns the times of the next heap trims, after a trim that left `other` bytes of resident
    /// memory that the broker's memory accounting does not explain.
    fn after(began: Instant, took: Duration, other: u64) -> Self {
        Self {
            least_other: other,
            next: began + (took * TRIM_PAUSE).clamp(CALM, 10 * SLOW),
            next_urgent: began + took * URGENT_TRIM_PAUSE,
        }
    }

    fn is_due(&mut self, account: &Account, other: u64, now: Instant) -> bool {
        self.least_other = self.least_other.min(other);
        // Memory that was freed but not returned to the kernel appears as resident memory that the
        // broker's accounting does not explain.
        let is_worth_it = other - self.least_other >= account.part(64, 64 << 20);
        let level = account.level();
        // Freeing memory that was never charged leaves no trace in the memory account, so a broker
        // whose memory is full trims its heaps periodically anyway.
        let is_overdue = level == Level::Full && now >= self.next + 2 * SLOW;
        let is_urgent = account.used() >= account.full_mark() + account.headroom() / 4;
        let has_paused = now >= self.next || is_urgent && now >= self.next_urgent;
        let is_routine =
            now >= self.next + ROOMY_TRIM_PAUSE && other - self.least_other >= ROOMY_TRIM_BYTES;
        level > Level::Roomy && is_worth_it && has_paused || is_overdue || is_routine
    }
}

/// Computes the unaccounted memory: the resident memory that no charge in the account explains.
///
/// Small freed allocations leave gaps that the kernel cannot reclaim but that new allocations
/// reuse. Near the limit, part of the freed memory therefore counts as free although the process
/// has not shrunk. Otherwise a broker could stay full forever.
#[derive(Default)]
struct UntrackedMemoryEstimator {
    /// The peak bytes charged for long-lived state since the broker's memory account came near its
    /// limit.
    peak: u64,
}

impl UntrackedMemoryEstimator {
    /// Updates the broker's memory account for a process with `resident` bytes. Returns the bytes
    /// that no charge explains, including reusable gaps in the heaps.
    fn settle(&mut self, account: &Account, resident: u64) -> u64 {
        let sum = |kinds: &[Kind]| kinds.iter().map(|it| account.held(*it)).sum::<u64>();
        let charged = account
            .used()
            .saturating_sub(sum(&[Kind::Other, Kind::Kernel]));
        let other = resident.saturating_sub(charged);
        let lasting = charged.saturating_sub(sum(&[Kind::Buffers, Kind::Checkpoints, Kind::Web]));
        let needed = account.needed().saturating_sub(account.held(Kind::Other)) + other;
        self.peak = if needed < account.tight_mark() {
            lasting
        } else {
            self.peak.max(lasting)
        };
        let gaps = (self.peak - lasting).min(account.headroom() / 8);
        account.set_other(other.saturating_sub(gaps));
        other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn trims_are_rare_while_memory_is_plentiful_and_prompt_while_the_headroom_fills() {
        let (account, began) = (Account::new(128 * MIB), Instant::now());
        let mut trims = HeapTrimSchedule::after(began, Duration::from_millis(20), 90 * MIB);
        for (other, ms, is_due) in [
            (100, 80, false),
            (100, 1000, true),
            (104, 79, false),
            (104, 80, true),
            (10, 60_000, false),
            (12, 10_000, false),
            (12, 60_000, true),
        ] {
            account.set_other(other * MIB);
            let now = began + Duration::from_millis(ms);
            assert_eq!(
                trims.is_due(&account, other * MIB, now),
                is_due,
                "{other} MiB at {ms} ms"
            );
        }
    }

    #[test]
    fn a_full_account_has_room_again_although_the_process_has_not_shrunk() {
        let (account, mut remainder) =
            (Account::new(128 * MIB), UntrackedMemoryEstimator::default());
        let mut topics = account.charge(Kind::Topics, Owner::tenant("a"), 0);
        for (charged, resident, used) in [(80, 96, 96), (40, 96, 92), (80, 96, 96), (40, 50, 50)] {
            topics.set(charged * MIB);
            remainder.settle(&account, resident * MIB);
            assert_eq!(account.used(), used * MIB);
        }
    }
}

//! Tests that cores shrink their caches when buffer memory is short, after being woken by the
//! thread that exceeds the budget.

use super::echo::*;
use super::network::eventually;
use crate::contract::*;
use crate::memory::SharedInboundMemoryState;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use vela_codec::{Frame, Sizes};
use vela_limiter::{BufferMemory, Holder, MemoryLimiter, Mode};

/// A test engine without connections, whose cache size the test sets.
struct Hoarder {
    core: usize,
    caches: Arc<[AtomicU64; 2]>,
    out: Out,
}

impl PerCoreBrokerEngine for Hoarder {
    type Message = ();
    type Out = Out;

    fn accept(&mut self, _: SocketAddr, _: SocketAddr, _: Now) -> ConnId {
        panic!("nobody connects")
    }

    fn max_frame(&self) -> usize {
        MAX_FRAME
    }

    fn wants_frames(&mut self, _: ConnId) -> bool {
        false
    }

    fn frame(&mut self, _: ConnId, _: Frame, _: Now) {}
    fn closed(&mut self, _: ConnId, _: Now) {}

    fn output(&mut self, _: ConnId) -> Option<&mut Out> {
        Some(&mut self.out)
    }

    fn sent(&mut self, _: ConnId, _: Now) {}
    fn mail(&mut self, _: CoreId, _: Vec<()>, _: Now) {}
    fn run_timers(&mut self, _: Now) {}

    fn next_wakeup(&self) -> Option<u64> {
        None
    }

    fn end_of_turn(&mut self, _: Now) -> bool {
        false
    }

    fn shutdown(&mut self) {}
    fn checkpoint(&mut self) {}

    fn is_quiet(&self) -> bool {
        true
    }

    fn take_network(&mut self, into: &mut NetworkIoRequests<()>) {
        into.mail.resize_with(2, Vec::new);
    }

    fn buffer_memory(&self) -> EngineBufferUsage {
        EngineBufferUsage {
            cache: self.caches[self.core].load(Ordering::SeqCst) as usize,
            ..EngineBufferUsage::default()
        }
    }

    fn shrink_cache(&mut self, bytes: u64) {
        let cache = &self.caches[self.core];
        let held = cache.load(Ordering::SeqCst);
        cache.store(held.saturating_sub(bytes), Ordering::SeqCst);
    }

    fn stats(&self) -> EngineStats {
        EngineStats::default()
    }
}

#[test]
fn caches_give_way_and_never_keep_auto_active() {
    let memory = Arc::new(BufferMemory::new(1000));
    let limiter = MemoryLimiter::new(Mode::Auto, 100, Arc::clone(&memory));
    let intake = Arc::new(SharedInboundMemoryState::new(
        Arc::new(limiter),
        Default::default(),
        Sizes::default(),
        true,
        30_000,
    ));
    let caches: Arc<[AtomicU64; 2]> = Arc::default();
    let shared = Arc::clone(&caches);
    let server = Running::of(2, 0, intake, move |core| {
        let engine = Hoarder {
            core: usize::from(core),
            caches: Arc::clone(&shared),
            out: Out::default(),
        };
        (engine, NoStorage)
    });
    let limiter = &server.intake.limiter;
    let held = || -> u64 {
        caches
            .iter()
            .map(|cache| cache.load(Ordering::SeqCst))
            .sum()
    };
    let settled = |most: u64| {
        held() < most && held() == memory.held_by(Holder::Cache) && !limiter.state().pressed
    };

    for (cache, bytes) in caches.iter().zip([300, 549]) {
        cache.store(bytes, Ordering::SeqCst);
    }
    (0..2).for_each(|core| server.threads.post.wake(core));
    eventually("all is reported", || memory.in_use() == 849);
    assert!(!limiter.state().pressed && held() == 849);

    // One core allocates more, and both cores are notified.
    caches[0].fetch_add(1, Ordering::SeqCst);
    server.threads.post.wake(0);
    eventually("they gave way", || settled(650));

    // Caches also shrink to make room for inbound frames. Those frames stay in memory, yet the
    // limiter's `auto` mode still deactivates.
    caches[1].store(600, Ordering::SeqCst);
    server.threads.post.wake(1);
    eventually("all is reported", || memory.in_use() == held());
    let inbound = 300;
    let begun = limiter.transitions().activated;
    limiter.allocated(inbound);
    eventually("it stood down", || {
        limiter.transitions().stood_down == begun + 1 && settled(350)
    });
    assert_eq!(limiter.retained(), inbound as u64);
    assert!(!limiter.is_throttled());
    limiter.released(inbound);
    server.stop();
}

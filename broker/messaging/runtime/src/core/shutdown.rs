//! The stages through which a core shuts down.

use super::super::conn::ConnectionPhase;
use super::super::contract::{Now, PerCoreBrokerEngine, PerCoreStorageIo};
use super::{CpuCoreLifecycleStage, GOODBYE_MS, PerCoreEventLoop, STOP_MS};

/// Advances the core to the next stage of its shutdown, if the current stage is complete.
#[inline]
pub(super) fn advance_stage<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &mut PerCoreEventLoop<E, S>,
    now: Now,
) {
    match event_loop.stage {
        CpuCoreLifecycleStage::Running if event_loop.post.is_stopping() => {
            event_loop.memory.intake.sockets.stop();
            event_loop.engine.shutdown();
            event_loop.stage = CpuCoreLifecycleStage::Finishing(now.ms);
            event_loop.more = true;
        }
        CpuCoreLifecycleStage::Finishing(since) => {
            let quiet = is_quiet(event_loop)
                && !event_loop.reads_held()
                && event_loop.queues.unflushed.is_empty();
            event_loop.post.set_quiet(event_loop.id, quiet);
            if is_late(event_loop, since, now) {
                leave(event_loop, now);
            } else if event_loop.post.all_quiet() {
                event_loop.engine.checkpoint();
                event_loop.stage = CpuCoreLifecycleStage::Checkpointing(since);
                event_loop.more = true;
            }
        }
        CpuCoreLifecycleStage::Checkpointing(since)
            if is_quiet(event_loop) || is_late(event_loop, since, now) =>
        {
            leave(event_loop, now);
        }
        CpuCoreLifecycleStage::Leaving if event_loop.conns.is_empty() => {
            event_loop.stage = CpuCoreLifecycleStage::Ended;
            event_loop.more = true;
        }
        CpuCoreLifecycleStage::Running
        | CpuCoreLifecycleStage::Checkpointing(_)
        | CpuCoreLifecycleStage::Leaving
        | CpuCoreLifecycleStage::Ended => {}
    }
}

fn is_quiet<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &PerCoreEventLoop<E, S>,
) -> bool {
    event_loop.engine.is_quiet() && event_loop.storage.is_idle()
}

fn is_late<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &PerCoreEventLoop<E, S>,
    since: u64,
    now: Now,
) -> bool {
    let late = now.ms.saturating_sub(since) > STOP_MS;
    if late {
        tracing::warn!(
            core = event_loop.id,
            "pending work did not finish within {STOP_MS} ms of the shutdown; committed data is on disk"
        );
    }
    late
}

fn leave<E: PerCoreBrokerEngine, S: PerCoreStorageIo<E>>(
    event_loop: &mut PerCoreEventLoop<E, S>,
    now: Now,
) {
    event_loop.storage.close();
    let until = now.ms + GOODBYE_MS;
    // The shutdown deadline replaces the individual deadlines of closed connections that are waiting for their peers to close too.
    event_loop.queues.lingering.clear();
    let keys: Vec<usize> = event_loop.conns.iter().map(|(key, _)| key).collect();
    for key in keys {
        let Some(conn) = event_loop.conns.get_mut(key) else {
            continue;
        };
        if conn.state == ConnectionPhase::Lingering {
            event_loop.queues.lingering.push_back((until, conn.token));
        } else if let Some(id) = conn.id {
            event_loop.engine.closed(id, now);
            event_loop.unlink(key);
            event_loop.linger(key, until);
        }
    }
    event_loop.stage = CpuCoreLifecycleStage::Leaving;
    event_loop.more = true;
}

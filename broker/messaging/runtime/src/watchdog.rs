//! The watchdog thread, which detects a stalled core after a second and any other stalled work
//! after a minute. It only logs and counts stalls.

use super::contract::CoreId;
use super::post::CpuCoreMailboxes;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use vela_system::stalls::{MonitoredTaskKind, STALLS};

/// How often the watchdog checks.
const CHECK: Duration = Duration::from_millis(250);
/// A core counts as stalled if it is awake but starts no event loop iteration for this long.
const STALL: Duration = Duration::from_secs(1);

struct EventLoopHeartbeat {
    turns: u64,
    since: Instant,
    reported: bool,
}

impl EventLoopHeartbeat {
    fn new(turns: u64) -> Self {
        Self {
            turns,
            since: Instant::now(),
            reported: false,
        }
    }
}

/// Watches all cores until the sender of `over` is dropped, and counts and logs each stall once.
pub(super) fn spawn<M: Send + 'static>(
    post: Arc<CpuCoreMailboxes<M>>,
    over: Receiver<()>,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name("vela-watchdog".to_owned())
        .spawn(move || {
            let mut heartbeat: Vec<_> = (0..post.cores())
                .map(|core| {
                    let activity = STALLS.watch(MonitoredTaskKind::Thread(
                        format!("vela-core-{core}").into(),
                    ));
                    (core, EventLoopHeartbeat::new(post.turns(core)), activity)
                })
                .collect();
            while over.recv_timeout(CHECK) == Err(RecvTimeoutError::Timeout) {
                for (core, heartbeat, activity) in &mut heartbeat {
                    check(&post, *core, heartbeat);
                    activity.set(heartbeat.reported.into());
                }
                STALLS.check(Instant::now());
            }
        })
}

fn check<M: Send + 'static>(
    post: &CpuCoreMailboxes<M>,
    core: CoreId,
    heartbeat: &mut EventLoopHeartbeat,
) {
    let turns = post.turns(core);
    if turns != heartbeat.turns || post.is_resting(core) {
        if heartbeat.reported {
            post.resumed(core);
            tracing::warn!(
                core,
                stood_ms = heartbeat.since.elapsed().as_millis(),
                "core is no longer stalled"
            );
        }
        *heartbeat = EventLoopHeartbeat::new(turns);
        return;
    }
    if !heartbeat.reported && heartbeat.since.elapsed() >= STALL {
        heartbeat.reported = true;
        post.count_stall(core);
        tracing::error!(
            core,
            turns,
            mail = post.has_mail(core),
            thread = thread_state(post.thread(core)),
            "core is stalled: its event loop has not run for {} ms",
            STALL.as_millis()
        );
    }
}

/// Describes a thread's kernel scheduling state, which is the first clue for diagnosing a stalled
/// core.
fn thread_state(thread: i32) -> String {
    let dir = format!("/proc/self/task/{thread}");
    let read = |name: &str| std::fs::read_to_string(format!("{dir}/{name}")).unwrap_or_default();
    let stat = read("stat");
    // In `stat`, the state follows the thread name, which is in parentheses and may contain any
    // character.
    let state = stat.rsplit(')').next().unwrap_or_default();
    match state.trim_start().chars().next() {
        Some('R') => "waits for its CPU or runs on it".to_owned(),
        Some('S') => format!("sleeps in {}", read("wchan")),
        Some('D') => format!("waits for a device in {}", read("wchan")),
        Some(other) => format!("state {other}"),
        None => "unknown".to_owned(),
    }
}

//! Conditions that end a benchmark run before its duration is over: a Unix signal, a limit on the
//! number of messages, or a drained backlog.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use signal_hook::consts::{SIGINT, SIGTERM, SIGUSR1};

use super::{BacklogCatchUpStats, BenchRunCoordinator};
use crate::error::{BenchErrorContext as _, Result};
use crate::measure::ns;
use crate::scenario::Settings;

/// Flags that record which Unix signals have been received.
#[derive(Default)]
pub(super) struct StopSignalFlags {
    interrupt: Arc<AtomicBool>,
    finish: Arc<AtomicBool>,
}

impl StopSignalFlags {
    /// Registers the signal handlers if `handled` is set. Otherwise signals keep their default
    /// action and the flags are never set.
    pub(super) fn new(handled: bool) -> Result<Self> {
        let signals = Self::default();
        if handled {
            for (signal, flag) in [
                (SIGINT, &signals.interrupt),
                (SIGTERM, &signals.interrupt),
                (SIGUSR1, &signals.finish),
            ] {
                signal_hook::flag::register(signal, Arc::clone(flag))
                    .context(|| "cannot install signal handlers".into())?;
            }
        }
        Ok(signals)
    }

    pub(super) fn interrupted(&self) -> bool {
        self.interrupt.load(Relaxed)
    }
}

impl BenchRunCoordinator<'_> {
    /// Returns the time at which the measurement ends, if the run must end before its duration is
    /// over.
    pub(super) fn early_end(&self, now: u64, moved: &mut (u64, u64)) -> Option<u64> {
        if self.control.abort.load(Relaxed) || self.signals.finish.load(Relaxed) {
            return Some(now);
        }
        if self.spec.settings.messages > 0 {
            let settled = self
                .executors
                .iter()
                .map(|each| each.gauges.settled.load(Relaxed));
            return (settled.sum::<u64>() >= self.spec.settings.messages).then_some(now);
        }
        if self.spec.settings.backlog > 0 {
            let all = self
                .executors
                .iter()
                .all(|each| each.gauges.caught_up.load(Relaxed) > 0);
            return all.then_some(now);
        }
        let wanted = self.spec.messages?;
        let received: u64 = self
            .executors
            .iter()
            .map(|each| each.gauges.received.load(Relaxed))
            .sum();
        if received >= wanted {
            return Some(now);
        }
        if received != moved.0 {
            *moved = (received, now);
        }
        let patience = self.spec.settings.patience;
        if now > moved.1 + ns(patience) {
            self.control.fail(format!(
                "{received} of {wanted} messages arrived, then none for {patience} s"
            ));
        }
        None
    }

    /// Returns the time and throughput with which the consumers drained the backlog, or `None` if
    /// there was none or it is not drained.
    pub(super) fn drained(&self, start: u64, settings: &Settings) -> Option<BacklogCatchUpStats> {
        let caught_up = self
            .executors
            .iter()
            .map(|each| each.gauges.caught_up.load(Relaxed));
        let at = match settings.backlog {
            0 => return None,
            _ if caught_up.clone().any(|at| at == 0) => return None,
            _ => caught_up.max()?,
        };
        let seconds = at.saturating_sub(start) as f64 / 1e9;
        let behind = settings.rate as f64 * seconds;
        let messages = (settings.backlog as f64 + behind) * f64::from(settings.subscriptions);
        Some(BacklogCatchUpStats {
            messages: messages as u64,
            seconds,
            messages_per_second: messages / seconds.max(1e-9),
        })
    }
}

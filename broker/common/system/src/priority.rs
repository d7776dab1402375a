//! Scheduling priorities of the threads that share CPUs with the core (event loop) threads.

/// The nice value of a helper thread, relative to the core threads.
#[derive(Debug, Clone, Copy)]
pub enum ThreadNiceness {
    /// For reads of uncached entries, background sort jobs and table merges. Gets about a third of
    /// a CPU that a core thread saturates.
    Background = 3,
    /// For HTTP. Gets about a sixth of a saturated CPU, so that metrics of a busy broker are still
    /// scraped in time.
    Http = 7,
    /// For work that unauthenticated clients can cause, such as TLS handshakes and signature
    /// checks. Gets about a tenth of a saturated CPU.
    Unauthenticated = 10,
}

/// Lowers the priority of the calling thread, so that a core thread on the same CPU gets most of
/// the CPU time.
pub fn lower_thread_priority(niceness: ThreadNiceness) {
    // On Linux, `nice` affects only the calling thread.
    if let Err(error) = rustix::process::nice(niceness as i32) {
        tracing::debug!("cannot lower the priority of a background thread: {error}");
    }
}

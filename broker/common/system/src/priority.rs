//! Priorities of the threads that share CPUs with the cores.

/// How much lower than that of the cores a thread's priority is, as a nice value.
#[derive(Debug, Clone, Copy)]
pub enum Niceness {
    /// A third, for cold reads, sorts and merges.
    Background = 3,
    /// A sixth of a CPU that a core saturates, so that such a broker is still scraped in time.
    Http = 7,
    /// A tenth, for work that unauthenticated clients can cause: handshakes and signatures.
    Unauthenticated = 10,
}

/// Lowers the priority of the calling thread, so that a core on the same CPU gets most of it.
pub fn give_way_to_cores(niceness: Niceness) {
    // On Linux this changes the calling thread only.
    if let Err(error) = rustix::process::nice(niceness as i32) {
        tracing::debug!("cannot lower the priority of a background thread: {error}");
    }
}

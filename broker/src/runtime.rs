//! The entry points that run a broker, and that operate on a stopped broker's data.

use std::io::Write;

use vela_config::Settings;

pub use crate::offline::{
    Examined, Progress, copy_to_cluster, copy_to_directory, examine, migrate, reshard,
};
pub use vela_runtime::StartError;

/// The Git commit of the build, or empty if unknown. Only this crate embeds it, so that a new
/// commit does not recompile the other crates.
pub(crate) const COMMIT: &str = env!("COMMIT_OF_VELA");

/// Runs the broker until SIGTERM, SIGINT or SIGHUP. Returns true if it stopped cleanly.
///
/// Prints one line on standard output once it accepts connections: `vela is ready:
/// pulsar://HOST:PORT http://HOST:WEBPORT`, followed by any TLS URLs.
///
/// # Errors
/// [`StartError`] if the broker cannot start. Nothing is left running in that case.
pub fn run(settings: &Settings) -> Result<bool, StartError> {
    vela_runtime::serve(settings, COMMIT, &announce)
}

/// Prints the "ready" line that scripts wait for to standard output.
fn announce(addresses: &str) {
    let mut out = std::io::stdout().lock();
    if let Err(error) = writeln!(out, "vela is ready: {addresses}").and_then(|()| out.flush()) {
        tracing::debug!("cannot write the ready line to standard output: {error}");
    }
}

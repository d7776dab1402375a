//! The calls that run a broker, and those that work on the data of a stopped one.

use std::io::Write;

use vela_config::Settings;

pub use crate::offline::{
    Examined, Progress, copy_to_cluster, copy_to_directory, examine, migrate, reshard,
};
pub use vela_runtime::StartError;
#[doc(hidden)]
pub use vela_security::handshakes::Handshaker;
#[doc(hidden)]
pub use vela_security::unauthenticated::UnauthenticatedCounts;
#[doc(hidden)]
pub use vela_system::RateTable;

/// The Git commit of the build; empty if unknown. Only this crate knows it, so a commit recompiles no crate below.
pub(crate) const COMMIT: &str = env!("COMMIT_OF_VELA");

/// Runs the broker until SIGTERM, SIGINT or SIGHUP. True: it ended cleanly.
///
/// Prints one line on standard output when it takes connections:
/// `vela is ready: pulsar://HOST:PORT http://HOST:WEBPORT`, followed by the URLs with TLS.
///
/// # Errors
/// [`StartError`] if it cannot start; nothing is left running then.
pub fn run(settings: &Settings) -> Result<bool, StartError> {
    vela_runtime::serve(settings, COMMIT, &announce)
}

/// Prints the line on standard output that scripts wait for.
fn announce(addresses: &str) {
    let mut out = std::io::stdout().lock();
    if let Err(error) = writeln!(out, "vela is ready: {addresses}").and_then(|()| out.flush()) {
        tracing::debug!("cannot write the ready line to standard output: {error}");
    }
}

//! The `vela-client` program, with the commands `produce`, `consume`, `read`, `copy` and `replay`.
//!
//! Messages go to standard output, and progress and errors to standard error. The exit code is 0 on
//! success, 1 on failure, and 2 for invalid usage. An interrupt shuts the program down gracefully
//! and prints a summary.

mod args;
mod cluster;
mod consume;
mod context;
mod copy;
mod fault;
mod lines;
mod output;
mod produce;
mod progress;
mod replay;
mod security;
mod topic_schema;
mod value;

pub use args::Arguments;
pub use security::{Credentials, Security};

use crate::{Client, Error, Result};
use args::{Command, Connection};
use clap::{CommandFactory as _, FromArgMatches as _};
use std::future::Future;
use std::io::Write as _;
use std::process::ExitCode;
use tokio::sync::watch;
use tracing_subscriber::EnvFilter;

/// Runs the program with the arguments of this process.
#[must_use]
pub fn main() -> ExitCode {
    let matches = Arguments::command().get_matches();
    let mut arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    if let Err(error) = context::apply(&mut arguments, &matches) {
        let _ = writeln!(std::io::stderr().lock(), "vela-client: {error}");
        return ExitCode::from(2);
    }
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("error"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .init();
    // Use one worker thread. The allocator caches freed memory per thread, so pending messages that
    // moved between workers would double the memory use.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let ended = match runtime {
        Ok(runtime) => {
            let ended = runtime.block_on(run(arguments));
            // Do not wait for a blocked read of standard input, which may never finish.
            runtime.shutdown_background();
            ended
        }
        Err(error) => Err(CliExitError::new(format!("no runtime: {error}"))),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let _ = writeln!(std::io::stderr().lock(), "vela-client: {}", failure.text);
            ExitCode::from(failure.code)
        }
    }
}

/// A fatal error of the program, with its message and exit code.
struct CliExitError {
    text: String,
    code: u8,
}

impl CliExitError {
    fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            code: 1,
        }
    }

    fn usage(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            code: 2,
        }
    }
}

impl From<Error> for CliExitError {
    fn from(error: Error) -> Self {
        match error {
            // An invalid topic, URL or setting is a usage error.
            Error::Config { .. } => Self::usage(error.to_string()),
            error => Self::new(error.to_string()),
        }
    }
}

impl From<std::io::Error> for CliExitError {
    fn from(error: std::io::Error) -> Self {
        Self::new(error.to_string())
    }
}

async fn run(arguments: Arguments) -> Result<(), CliExitError> {
    let interrupt = InterruptListener::listen();
    let connection = &arguments.connection;
    match &arguments.command {
        Command::Produce(produce) => produce::run(connection, produce, interrupt).await,
        Command::Consume(consume) => consume::consume(connection, consume, interrupt).await,
        Command::Read(read) => consume::read(connection, read, interrupt).await,
        Command::Replay(replay) => replay::run(connection, replay, interrupt).await,
        Command::Copy(copy) => copy::run(connection, copy, interrupt).await,
    }
}

async fn connect(connection: &Connection) -> Result<Client> {
    let mut builder = Client::builder(&connection.url)
        .memory_limit(connection.memory_limit)
        .operation_timeout(connection.operation_timeout);
    if let Some(auth) = connection.security().auth()? {
        builder = builder.auth(auth);
    }
    if let Some(name) = &connection.listener_name {
        builder = builder.listener_name(name);
    }
    builder.tls(connection.security().tls()).build().await
}

/// Reports the first SIGINT or SIGTERM, for a graceful shutdown. A second signal exits the process
/// immediately.
struct InterruptListener(watch::Receiver<bool>);

impl InterruptListener {
    fn listen() -> Self {
        let (told, heard) = watch::channel(false);
        tokio::spawn(async move {
            while signal().await {
                if told.send_replace(true) {
                    std::process::exit(130);
                }
            }
            // If signals cannot be received, keep the sender alive until all receivers are dropped.
            told.closed().await;
        });
        Self(heard)
    }

    fn came(&self) -> bool {
        *self.0.borrow()
    }

    /// Awaits a future and returns its output, or `None` if an interrupt arrives first.
    async fn unless<F: Future>(&mut self, future: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            Ok(_) = self.0.wait_for(|came| *came) => None,
            output = future => Some(output),
        }
    }
}

/// Waits for SIGINT or SIGTERM. Returns `false` if signals cannot be received.
async fn signal() -> bool {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut ended) = signal(SignalKind::terminate()) else {
        return tokio::signal::ctrl_c().await.is_ok();
    };
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted.is_ok(),
        came = ended.recv() => came.is_some(),
    }
}

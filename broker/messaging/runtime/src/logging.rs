//! Sets up the broker's diagnostic logging to standard error.

use std::sync::OnceLock;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};
use vela_config::{LogFormat, LogLevel, Settings, Value};

/// The handle that changes the log level.
static LEVEL: OnceLock<reload::Handle<LevelFilter, Registry>> = OnceLock::new();

fn filter(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    }
}

/// Changes the least severe level that is logged. Does nothing if logging was not started.
pub fn set_level(level: LogLevel) {
    if let Some(handle) = LEVEL.get()
        && let Err(error) = handle.reload(filter(level))
    {
        tracing::warn!("cannot change the log level: {error}");
    }
}

/// Starts logging with the configured format and level. A second call changes nothing.
pub fn start(settings: &Settings) {
    let (level, handle) = reload::Layer::new(filter(settings.log_level));
    let registry = tracing_subscriber::registry().with(level);
    let lines = fmt::layer().with_writer(std::io::stderr).with_target(false);
    let started = match settings.log_format {
        LogFormat::Text => registry
            .with(lines.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr())))
            .try_init(),
        LogFormat::Json => registry.with(lines.json().flatten_event(true)).try_init(),
    };
    if started.is_ok() {
        let _ = LEVEL.set(handle);
    }
    if started.is_err() {
        tracing::debug!(format = %settings.log_format.show(), "logging had been started before");
    }
}

/// Installs a panic hook that logs the panic and aborts the process, because a broker that has lost
/// a thread must not continue. Committed data is already on disk.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        tracing::error!(
            thread = thread.name().unwrap_or("unnamed"),
            backtrace = %std::backtrace::Backtrace::capture(),
            "internal error, the broker ends: {panic}"
        );
        std::process::abort();
    }));
}

//! Why the broker does not start: what, why, and what to do about it.

use std::io;
use std::path::{Path, PathBuf};

use vela_log_io::meta::MetaError;

/// Start-up failed; nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// io_uring may not be used.
    #[error("io_uring is not available: {cause}. {remedy}")]
    Uring {
        /// The kernel's error.
        cause: String,
        /// What to do.
        remedy: String,
    },
    /// A core's thread or reactor could not be created.
    #[error(
        "core {core} could not be started: {cause}. Check the limits of locked memory (`ulimit -l`), open files (`ulimit -n`) and threads (`ulimit -u`)"
    )]
    Executor {
        /// The core.
        core: u16,
        /// The underlying error.
        cause: String,
    },
    /// A port is in use.
    #[error(
        "port {port} ({setting}) on {address} is taken: another process listens there, perhaps another broker. Stop it, or set {flag} to another port; {flag} 0 takes any free one"
    )]
    PortTaken {
        /// The port.
        port: u16,
        /// Name of the setting.
        setting: &'static str,
        /// Address that was to be listened on.
        address: String,
        /// The flag that sets it.
        flag: &'static str,
    },
    /// Two ports are the same.
    #[error(
        "{} and {} are both {port}: set {} or {} to another port; 0 takes any free one",
        first.0, second.0, first.1, second.1
    )]
    SamePort {
        /// The port.
        port: u16,
        /// Name and flag of one setting.
        first: (&'static str, &'static str),
        /// Name and flag of the other setting.
        second: (&'static str, &'static str),
    },
    /// The bucket cannot be used.
    #[error("{0}")]
    Bucket(String),
    /// The broker cannot join its cluster.
    #[error("{0}")]
    Cluster(String),
    /// The settings of ports contradict each other.
    #[error("{0}")]
    Ports(&'static str),
    /// Certificates, key or settings of TLS cannot be used.
    #[error("{0}")]
    Tls(String),
    /// A port cannot be listened on for another reason.
    #[error("cannot listen on {address} port {port} ({setting}): {cause}. {remedy}")]
    Listen {
        /// The port.
        port: u16,
        /// Name of the setting.
        setting: &'static str,
        /// Address that was to be listened on.
        address: String,
        /// The kernel's error.
        cause: io::Error,
        /// What to do.
        remedy: &'static str,
    },
    /// The bind address is not one.
    #[error(
        "bindAddress \"{address}\" is not an IP address of this machine: {cause}. Use 0.0.0.0 for all IPv4 addresses, [::] for all, 127.0.0.1 for this machine only"
    )]
    BindAddress {
        /// The setting.
        address: String,
        /// What went wrong.
        cause: io::Error,
    },
    /// The data directory cannot be used.
    #[error("data directory {} cannot be used: {cause}", path.display())]
    DataDir {
        /// The setting.
        path: PathBuf,
        /// What is wrong and what to do.
        cause: String,
    },
    /// The data directory is in use, or was made for something else.
    #[error(transparent)]
    Directory(#[from] vela_log_io::lock::DataDirError),
    /// A message of the largest size would not fit a log segment.
    #[error(
        "maxMessageSize {message} does not fit a log segment of segmentSizeMb {segment_mb}, which holds messages of at most {largest} bytes: raise segmentSizeMb or lower maxMessageSize"
    )]
    Segment {
        /// The setting.
        segment_mb: u64,
        /// The setting, in bytes.
        message: u64,
        /// The largest message that would fit, in bytes.
        largest: usize,
    },
    /// A listener has no advertised address.
    #[error(
        "bindAddresses has \"{endpoint}\", but advertisedListeners does not say where the clients of {listener} find the broker: add {listener}:pulsar://HOST:PORT there"
    )]
    Listener {
        /// The address in the setting.
        endpoint: String,
        /// The address's listener.
        listener: String,
    },
    /// Core ports would go beyond the last port.
    #[error(
        "corePorts {first} does not leave {cores} ports below 65536: choose a lower first port, or 0 for any free ones"
    )]
    CorePorts {
        /// The setting.
        first: u16,
        /// How many are needed.
        cores: u16,
    },
    /// A provider cannot be set up.
    #[error("authentication: {0}")]
    Authentication(String),
    /// Permissions cannot be enforced as the settings ask.
    #[error("{0}")]
    Authorization(&'static str),
    /// More cores than there are.
    #[error(
        "cores is {asked}, but this process may run on {allowed} CPUs only: ask for fewer, or widen the affinity mask or cpuset"
    )]
    Cores {
        /// The setting.
        asked: u16,
        /// CPUs in the affinity mask.
        allowed: usize,
    },
    /// Anything else the system refused.
    #[error("{what}: {cause}")]
    System {
        /// What was tried.
        what: &'static str,
        /// The underlying error.
        cause: io::Error,
    },
}

impl StartError {
    /// The metadata store of the data directory at `path` failed.
    pub(super) fn metadata(path: &Path, cause: &MetaError) -> Self {
        Self::DataDir {
            path: path.to_path_buf(),
            cause: cause.to_string(),
        }
    }
}

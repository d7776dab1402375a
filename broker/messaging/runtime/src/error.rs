//! Startup errors. Each message says what failed, why, and how to fix it.

use std::io;
use std::path::{Path, PathBuf};

use vela_log_io::meta::LocalMetadataError;

/// The reason why the broker failed to start. No thread is left running after such an error.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// io_uring is unavailable or forbidden.
    #[error("io_uring is not available: {cause}. {remedy}")]
    Uring {
        /// The kernel's error.
        cause: String,
        /// Advice for the operator.
        remedy: String,
    },
    /// A core's thread or reactor could not be created.
    #[error(
        "core {core} could not be started: {cause}. Check the limits of locked memory (`ulimit -l`), open files (`ulimit -n`) and threads (`ulimit -u`)"
    )]
    Executor {
        /// The core's number.
        core: u16,
        /// The underlying error.
        cause: String,
    },
    /// A port is in use.
    #[error(
        "port {port} ({setting}) on {address} is taken: another process listens there, perhaps another broker. Stop it, or set {flag} to another port; {flag} 0 takes any free one"
    )]
    PortTaken {
        /// The port number.
        port: u16,
        /// The name of the port's setting.
        setting: &'static str,
        /// The bind address.
        address: String,
        /// The command-line flag that sets the port.
        flag: &'static str,
    },
    /// Two port settings have the same value.
    #[error(
        "{} and {} are both {port}: set {} or {} to another port; 0 takes any free one",
        first.0, second.0, first.1, second.1
    )]
    SamePort {
        /// The port number.
        port: u16,
        /// Name and flag of one setting.
        first: (&'static str, &'static str),
        /// Name and flag of the other setting.
        second: (&'static str, &'static str),
    },
    /// The object store bucket cannot be used.
    #[error("{0}")]
    Bucket(String),
    /// The broker cannot join its cluster.
    #[error("{0}")]
    Cluster(String),
    /// The port settings contradict each other.
    #[error("{0}")]
    Ports(&'static str),
    /// The TLS certificates, key or settings are invalid.
    #[error("{0}")]
    Tls(String),
    /// Listening on a port failed for a reason other than the port being in use.
    #[error("cannot listen on {address} port {port} ({setting}): {cause}. {remedy}")]
    Listen {
        /// The port number.
        port: u16,
        /// The name of the port's setting.
        setting: &'static str,
        /// The bind address.
        address: String,
        /// The kernel's error.
        cause: io::Error,
        /// Advice for the operator.
        remedy: &'static str,
    },
    /// `bindAddress` is not an IP address of this machine.
    #[error(
        "bindAddress \"{address}\" is not an IP address of this machine: {cause}. Use 0.0.0.0 for all IPv4 addresses, [::] for all, 127.0.0.1 for this machine only"
    )]
    BindAddress {
        /// The value of `bindAddress`.
        address: String,
        /// The underlying error.
        cause: io::Error,
    },
    /// The data directory cannot be used.
    #[error("data directory {} cannot be used: {cause}", path.display())]
    DataDir {
        /// The path of the data directory.
        path: PathBuf,
        /// A description of the problem, with advice for the operator.
        cause: String,
    },
    /// The data directory is in use by another process, or was created for a different purpose.
    #[error(transparent)]
    Directory(#[from] vela_log_io::lock::DataDirError),
    /// A message of `maxMessageSize` would not fit in a log segment.
    #[error(
        "maxMessageSize {message} does not fit a log segment of segmentSizeMb {segment_mb}, which holds messages of at most {largest} bytes: raise segmentSizeMb or lower maxMessageSize"
    )]
    Segment {
        /// The value of `segmentSizeMb`.
        segment_mb: u64,
        /// The value of `maxMessageSize`, in bytes.
        message: u64,
        /// The largest message that would fit, in bytes.
        largest: usize,
    },
    /// A listener has no advertised address.
    #[error(
        "bindAddresses has \"{endpoint}\", but advertisedListeners does not say where the clients of {listener} find the broker: add {listener}:pulsar://HOST:PORT there"
    )]
    Listener {
        /// The entry of `bindAddresses`.
        endpoint: String,
        /// The listener name in the `bindAddresses` entry.
        listener: String,
    },
    /// The range of per-core ports would exceed port 65535.
    #[error(
        "corePorts {first} does not leave {cores} ports below 65536: choose a lower first port, or 0 for any free ones"
    )]
    CorePorts {
        /// The value of `corePorts`, which is the first port.
        first: u16,
        /// The number of ports needed, one per core.
        cores: u16,
    },
    /// A security setting would have no effect, or an authentication provider cannot be initialized.
    #[error("security settings: {0}")]
    Authentication(String),
    /// Authorization cannot be enforced as configured.
    #[error("{0}")]
    Authorization(&'static str),
    /// More cores are configured than CPUs are available.
    #[error(
        "cores is {asked}, but this process may run on {allowed} CPUs only: ask for fewer, or widen the affinity mask or cpuset"
    )]
    Cores {
        /// The value of the `cores` setting.
        asked: u16,
        /// The number of CPUs in the process's affinity mask.
        allowed: usize,
    },
    /// Any other operating system error.
    #[error("{what}: {cause}")]
    System {
        /// The operation that failed.
        what: &'static str,
        /// The underlying error.
        cause: io::Error,
    },
}

impl StartError {
    /// Creates the error for a failure of the metadata store in the data directory at `path`.
    pub(super) fn metadata(path: &Path, cause: &LocalMetadataError) -> Self {
        Self::DataDir {
            path: path.to_path_buf(),
            cause: cause.to_string(),
        }
    }
}

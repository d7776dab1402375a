//! Probes other brokers with TCP connections, to verify their addresses and to detect a dead
//! process seconds before its lease expires.
//!
//! Clients double their backoff after each refused connection, so a lookup that returns a dead
//! broker prolongs the outage. The first refused probe therefore makes lookups wait, and the second
//! is reported to the cluster node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use vela_cluster::BrokerId;
use vela_net::TcpDialer;

/// Delay before retrying a broker after a failed connection attempt.
const PAUSE: Duration = Duration::from_millis(200);
/// Delay before reconnecting after a connection has closed.
const RECONNECT: Duration = Duration::from_millis(5);
/// Delay before the second attempt, after the first refused connection.
const SECOND_TRY: Duration = Duration::from_millis(50);
/// If probe connections repeatedly close sooner than this, the reconnect waits for `PAUSE` instead
/// of `RECONNECT`.
const SHORT: Duration = Duration::from_secs(1);
/// Timeout after which a connection attempt restarts, because the host name may resolve to another
/// address by then.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// A warning is logged if a broker has never been reached within this time.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The result of probing another broker's port with TCP connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum PeerProbeResult {
    /// The port accepts connections, does not respond, or has never accepted a connection.
    Unsuspected,
    /// The port refused the last connection.
    Suspect,
    /// The port refused two connections in a row.
    Refusing,
}

type ReachabilityCallback = Arc<dyn Fn(BrokerId, PeerProbeResult) + Send + Sync>;

/// Keeps one idle connection to the web port of each other broker, to detect when its process
/// exits.
pub struct PeerLivenessMonitor {
    report: ReachabilityCallback,
    /// The probe task of each broker, and whether that broker has ever responded to a
    /// broker-to-broker call.
    tasks: RefCell<BTreeMap<BrokerId, (AbortHandle, bool)>>,
}

impl PeerLivenessMonitor {
    /// Creates the prober. `report` is called whenever a broker's reachability changes.
    pub fn new(report: impl Fn(BrokerId, PeerProbeResult) + Send + Sync + 'static) -> Self {
        Self {
            report: Arc::new(report),
            tasks: RefCell::default(),
        }
    }

    /// Sets the brokers to probe, each with its `HOST:PORT`. Must be called on the cluster node's
    /// thread.
    pub fn watch(&self, brokers: BTreeMap<BrokerId, String>) {
        let mut tasks = self.tasks.borrow_mut();
        tasks
            .extract_if(.., |id, _| !brokers.contains_key(id))
            .for_each(|(_, (task, _))| task.abort());
        for (id, address) in brokers {
            tasks.entry(id).or_insert_with(|| {
                (
                    tokio::spawn(probe(id, address, Arc::clone(&self.report))).abort_handle(),
                    false,
                )
            });
        }
    }

    /// Records that a broker has responded to a broker-to-broker call. The broker may have left the
    /// cluster since.
    pub fn note_called(&self, id: BrokerId) {
        if let Some((_, has_answered)) = self.tasks.borrow_mut().get_mut(&id) {
            *has_answered = true;
        }
    }

    /// Returns whether a probed broker has ever responded to a call. A TCP connection alone proves
    /// less: the certificate may be wrong, or a proxy may have accepted the connection.
    pub fn has_reached(&self, id: BrokerId) -> bool {
        self.tasks.borrow().get(&id).is_some_and(|it| it.1)
    }
}

/// Probes one broker in a loop. A broker is suspect only if its port accepted a connection before
/// and now refuses connections, because a firewall must not block lookups.
async fn probe(id: BrokerId, address: String, report: ReachabilityCallback) {
    let parts = address.rsplit_once(':');
    let Some(mut dialer) =
        parts.and_then(|(host, port)| Some(TcpDialer::new(host, port.parse().ok()?)))
    else {
        return tracing::error!(peer = address, "the name of another broker has no port");
    };
    let (mut reach, mut short) = (PeerProbeResult::Unsuspected, 0);
    let mut was_open = false;
    let mut warn_at = Some(Instant::now() + WARN_AFTER);
    loop {
        let connected = timeout(CONNECT_LIMIT, dialer.connect()).await;
        let connected = connected.unwrap_or_else(|late| Err(late.into()));
        if let Err(error) = &connected
            && warn_at.take_if(|at| *at <= Instant::now()).is_some()
        {
            tracing::warn!(
                peer = address, %error,
                "another broker cannot be reached, and a new broker gets no shards until it is reachable: check its advertisedAddress and DNS"
            );
        }
        let is_refused = was_open
            && connected
                .as_ref()
                .is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused);
        let now = match (is_refused, reach) {
            (false, _) => PeerProbeResult::Unsuspected,
            (true, PeerProbeResult::Unsuspected) => PeerProbeResult::Suspect,
            (true, _) => PeerProbeResult::Refusing,
        };
        if std::mem::replace(&mut reach, now) != now {
            report(id, reach);
        }
        let began = Instant::now();
        if let Ok(stream) = connected {
            was_open = true;
            warn_at = None;
            // The server never sends unsolicited data, so `peek` returns only when the connection
            // closes or fails.
            drop(stream.peek(&mut [0]).await);
        }
        short = if began.elapsed() < SHORT {
            short + 1_u64
        } else {
            0
        };
        let pause = match reach {
            PeerProbeResult::Suspect => SECOND_TRY,
            _ if short > 2 => PAUSE,
            _ => RECONNECT,
        };
        tokio::time::sleep(pause).await;
    }
}

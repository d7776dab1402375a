//! Notices that another broker's address works, and that its process has ended, seconds before its lease does.
//!
//! Clients double their pause after each refused connection, so a lookup that names a dead broker makes the outage
//! longer. So one refusal makes lookups wait, and the second is reported to the node.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};
use vela_cluster::BrokerId;
use vela_net::Dialer;

/// The pause before a broker that gave no connection is tried again.
const PAUSE: Duration = Duration::from_millis(200);
/// The pause after a connection has ended.
const RECONNECT: Duration = Duration::from_millis(5);
/// The pause after the first refusal.
const SECOND_TRY: Duration = Duration::from_millis(50);
/// A connection that ends sooner than this twice in a row is followed by the longer pause.
const SHORT: Duration = Duration::from_secs(1);
/// Connecting begins anew after this time, because the name may have another address by then.
const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// A broker that was never reached is logged after this time.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// What a broker's port does with connections.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Reach {
    /// It takes them, is silent, or has never taken one.
    Unsuspected,
    /// It has refused the last one.
    Suspect,
    /// It has refused two in a row.
    Refusing,
}

type Report = Arc<dyn Fn(BrokerId, Reach) + Send + Sync>;

/// One silent connection to the web port of each other broker.
pub struct Probes {
    report: Report,
    /// Each with whether it has ever answered a call.
    tasks: RefCell<BTreeMap<BrokerId, (AbortHandle, bool)>>,
}

impl Probes {
    /// `report` is told of each change.
    pub fn new(report: impl Fn(BrokerId, Reach) + Send + Sync + 'static) -> Self {
        Self {
            report: Arc::new(report),
            tasks: RefCell::default(),
        }
    }

    /// Watches exactly these brokers, each at its `HOST:PORT`. To be called on the node's thread.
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

    /// A broker has answered a call. It may have left since.
    pub fn note_called(&self, id: BrokerId) {
        if let Some((_, has_answered)) = self.tasks.borrow_mut().get_mut(&id) {
            *has_answered = true;
        }
    }

    /// Whether a watched broker has ever answered a call. A connection proves less: the certificate may be wrong, or a proxy accepts it.
    pub fn has_reached(&self, id: BrokerId) -> bool {
        self.tasks.borrow().get(&id).is_some_and(|it| it.1)
    }
}

/// Only a port that has taken a connection and now refuses one is suspect. A firewall must not stop lookups.
async fn probe(id: BrokerId, address: String, report: Report) {
    let parts = address.rsplit_once(':');
    let Some(mut dialer) =
        parts.and_then(|(host, port)| Some(Dialer::new(host, port.parse().ok()?)))
    else {
        return tracing::error!(peer = address, "the name of another broker has no port");
    };
    let (mut reach, mut short) = (Reach::Unsuspected, 0);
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
            (false, _) => Reach::Unsuspected,
            (true, Reach::Unsuspected) => Reach::Suspect,
            (true, _) => Reach::Refusing,
        };
        if std::mem::replace(&mut reach, now) != now {
            report(id, reach);
        }
        let began = Instant::now();
        if let Ok(stream) = connected {
            was_open = true;
            warn_at = None;
            // The server sends nothing unasked, so this returns when the connection ends, however it does.
            drop(stream.peek(&mut [0]).await);
        }
        short = if began.elapsed() < SHORT {
            short + 1_u64
        } else {
            0
        };
        let pause = match reach {
            Reach::Suspect => SECOND_TRY,
            _ if short > 2 => PAUSE,
            _ => RECONNECT,
        };
        tokio::time::sleep(pause).await;
    }
}

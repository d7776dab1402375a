//! Limits the number and age of connections that are in their TLS handshake or have not
//! authenticated.
//!
//! At a limit, the new connection is admitted and an older connection is closed. Rejecting new
//! connections instead would let an attacker who holds all slots lock out every client, whereas an
//! honest client needs its slot for only a few round trips.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use vela_base::invariant::subtract;
use vela_config::Settings;

/// Seconds that a connection has, from being accepted, to complete its handshake and
/// authentication. After that, the connection is closed.
const TIMEOUT_SECONDS: u64 = 10;
/// How long a connection may take to authenticate.
pub const TIMEOUT: Duration = Duration::from_secs(TIMEOUT_SECONDS);

/// The metrics of unauthenticated connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnauthenticatedConnStats {
    /// Current number of unauthenticated connections.
    pub open: u64,
    /// Number of connections closed to make room for newer connections, since startup.
    pub evicted: u64,
    /// Number of connections closed because they timed out, since startup.
    pub timed_out: u64,
}

struct UnauthenticatedConnEntry {
    source: IpAddr,
    deadline: Instant,
    close: Box<dyn FnOnce() + Send>,
}

#[derive(Default)]
struct UnauthenticatedConnState {
    last_id: u64,
    /// The connections by id. Ids increase in order of arrival.
    entries: BTreeMap<u64, UnauthenticatedConnEntry>,
    by_source: HashMap<IpAddr, BTreeSet<u64>>,
    /// For each source address, its number of connections and its oldest connection's id. The last
    /// entry names the next connection to close when room is needed.
    ranking: BTreeSet<(usize, Reverse<u64>)>,
    /// Number of connections that were told to close, to make room or after a timeout, but have not
    /// closed yet.
    closing: usize,
    counts: UnauthenticatedConnStats,
}

/// The registry of unauthenticated connections. A connection accesses the registry only when it
/// arrives and when it authenticates.
pub struct UnauthenticatedConnRegistry {
    max: usize,
    max_per_source: usize,
    state: Mutex<UnauthenticatedConnState>,
}

/// One unauthenticated connection's slot in the registry. Dropped when the connection authenticates
/// or closes.
pub struct UnauthenticatedConnPermit {
    all: Arc<UnauthenticatedConnRegistry>,
    id: u64,
}

impl UnauthenticatedConnRegistry {
    /// Creates a registry with the limits from the settings, capped at `ceiling` connections.
    pub fn new(settings: &Settings, ceiling: usize) -> Arc<Self> {
        Arc::new(Self {
            max: ceiling
                .min(settings.max_unauthenticated_connections as usize)
                .max(1),
            max_per_source: settings.max_unauthenticated_connections_per_ip as usize,
            state: Mutex::default(),
        })
    }

    fn state(&self) -> MutexGuard<'_, UnauthenticatedConnState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers an unauthenticated connection. `close` is called if the connection must make room
    /// for a newer one, and must cause its owner to drop the connection soon.
    pub fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        close: impl FnOnce() + Send + 'static,
    ) -> UnauthenticatedConnPermit {
        let source = source_of(address);
        let mut state = self.state();
        let victim = match state.by_source.get(&source) {
            Some(own) if own.len() >= self.max_per_source => own.first().copied(),
            _ if state.entries.len() >= self.max => {
                state.ranking.last().map(|(_, oldest)| oldest.0)
            }
            _ => None,
        };
        let victim = victim.and_then(|id| state.evict(id));
        state.counts.evicted += u64::from(victim.is_some());
        state.last_id += 1;
        let id = state.last_id;
        let entry = UnauthenticatedConnEntry {
            source,
            deadline: Instant::now() + TIMEOUT,
            close: Box::new(close),
        };
        state.entries.insert(id, entry);
        state.change_source(source, |ids| ids.insert(id));
        // Unlock before closing the displaced connection: no system call may run under a lock that
        // engine threads take.
        drop(state);
        if let Some(victim) = victim {
            (victim.close)();
        }
        UnauthenticatedConnPermit {
            all: Arc::clone(self),
            id,
        }
    }

    /// Closes the connections that have timed out, and returns the time until the next timeout.
    pub fn expire(&self, now: Instant) -> Option<Duration> {
        loop {
            let mut state = self.state();
            let (&id, oldest) = state.entries.first_key_value()?;
            if oldest.deadline > now {
                return Some(oldest.deadline - now);
            }
            let oldest = state.evict(id)?;
            state.counts.timed_out += 1;
            drop(state);
            (oldest.close)();
        }
    }

    /// Returns whether accepting should pause, because too many connections that were told to close
    /// are still open.
    pub fn is_congested(&self) -> bool {
        self.state().closing > self.max / 4
    }

    /// Returns, for metrics, the numbers of unauthenticated connections that are open, were closed
    /// to make room, and timed out.
    pub fn counts(&self) -> UnauthenticatedConnStats {
        let state = self.state();
        UnauthenticatedConnStats {
            open: state.entries.len() as u64,
            ..state.counts
        }
    }
}

impl UnauthenticatedConnState {
    fn change_source(&mut self, source: IpAddr, change: impl FnOnce(&mut BTreeSet<u64>) -> bool) {
        let rank = |ids: &BTreeSet<u64>| ids.first().map(|oldest| (ids.len(), Reverse(*oldest)));
        let mut ids = self.by_source.remove(&source).unwrap_or_default();
        if let Some(rank) = rank(&ids) {
            self.ranking.remove(&rank);
        }
        change(&mut ids);
        if let Some(rank) = rank(&ids) {
            self.ranking.insert(rank);
            self.by_source.insert(source, ids);
        }
    }

    fn remove(&mut self, id: u64) -> Option<UnauthenticatedConnEntry> {
        let entry = self.entries.remove(&id)?;
        self.change_source(entry.source, |ids| ids.remove(&id));
        Some(entry)
    }

    fn evict(&mut self, id: u64) -> Option<UnauthenticatedConnEntry> {
        self.remove(id).inspect(|_| self.closing += 1)
    }
}

impl UnauthenticatedConnPermit {
    /// Returns whether the connection is being closed to make room or because it timed out, so that
    /// further work for it would be wasted.
    pub fn is_evicted(&self) -> bool {
        !self.all.state().entries.contains_key(&self.id)
    }
}

impl Drop for UnauthenticatedConnPermit {
    fn drop(&mut self) {
        let mut state = self.all.state();
        if state.remove(self.id).is_none() {
            subtract!(state.closing, 1, "evicted connections");
        }
    }
}

impl fmt::Debug for UnauthenticatedConnPermit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Pending").field(&self.id).finish()
    }
}

/// Returns the source that per-address limits apply to: an IPv4 address, or an IPv6 /64, because an
/// IPv6 host can choose any address in its /64.
pub fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use std::sync::mpsc::{Receiver, channel};

    /// Admits connections from `addresses` to a registry with four slots, at most three per
    /// address. The receiver yields the index of each evicted connection.
    fn admit(
        addresses: &[&str],
    ) -> (
        Arc<UnauthenticatedConnRegistry>,
        Vec<UnauthenticatedConnPermit>,
        Receiver<usize>,
    ) {
        let settings = Settings {
            max_unauthenticated_connections_per_ip: 3,
            ..Settings::default()
        };
        let all = UnauthenticatedConnRegistry::new(&settings, 4);
        let (close, closed) = channel();
        let pending = addresses.iter().enumerate().map(|(position, address)| {
            let close = close.clone();
            all.admit(address.parse().unwrap(), move || {
                close.send(position).unwrap()
            })
        });
        let pending = pending.collect();
        (all, pending, closed)
    }

    #[test]
    fn the_address_with_most_connections_loses_its_oldest() {
        let [a, b, c, d, e] = [
            "127.0.0.1",
            "127.0.0.2",
            "127.0.0.3",
            "127.0.0.4",
            "127.0.0.5",
        ];
        for (addresses, expected) in [
            (&[a, b, b, b, b, b][..], &[1, 2][..]),
            (&[a, b, b, c, d], &[1]),
            (&[a, b, c, d, e], &[0]),
            (&[a, a, a, "::ffff:127.0.0.1"], &[0]),
            (
                &["2001:db8::1", "2001:db8::2", "2001:db8::3", "2001:db8::4"],
                &[0],
            ),
            (
                &[
                    "2001:db8::1",
                    "2001:db8::2",
                    "2001:db8::3",
                    "2001:db8:0:1::1",
                ],
                &[],
            ),
        ] {
            let (all, pending, closed) = admit(addresses);
            assert_eq!(
                closed.try_iter().collect::<Vec<_>>(),
                expected,
                "{addresses:?}"
            );
            assert_eq!(all.is_congested(), expected.len() > 1);
            drop(pending);
            let state = all.state();
            assert_eq!(
                (state.closing, state.by_source.len(), state.ranking.len()),
                (0, 0, 0)
            );
        }
    }

    #[test]
    fn only_those_still_pending_time_out() {
        let before = Instant::now();
        let (all, mut pending, closed) = admit(&["127.0.0.1"; 3]);
        pending.remove(1);
        assert!(all.expire(before).unwrap() >= TIMEOUT);
        assert!(!pending.iter().any(UnauthenticatedConnPermit::is_evicted));
        assert_eq!(all.expire(Instant::now() + TIMEOUT), None);
        assert_eq!(closed.try_iter().collect::<Vec<_>>(), [0, 2]);
        assert_eq!((all.counts().open, all.counts().timed_out), (0, 2));
    }
}

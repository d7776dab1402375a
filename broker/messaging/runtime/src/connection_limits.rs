//! Counts connections, in total and per IP address, and enforces the broker's connection limits.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use vela_base::invariant::{broken, subtract};

/// Limits on the number of connections. 0 means no limit.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConnectionLimitConfig {
    /// The limit for the whole broker: `brokerMaxConnections`.
    pub(super) connections: u64,
    /// The limit per IP address: `brokerMaxConnectionsPerIp`.
    pub(super) per_address: u64,
    /// Sockets with this or a higher file descriptor number are rejected.
    pub(super) descriptors: u64,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    all: u64,
    by_address: HashMap<IpAddr, u64>,
}

/// Counts the broker's connections. It is locked only when a connection is accepted or closed.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter {
    counts: Mutex<ConnectionCounts>,
}

/// Counts one connection against the broker's connection limits until it is dropped.
#[derive(Debug)]
pub(super) struct ConnectionLimitPermit {
    connection_limits: Arc<ConnectionLimiter>,
    address: IpAddr,
}

impl ConnectionLimiter {
    /// Acquires a slot for a connection from `address`.
    ///
    /// # Errors
    /// Returns the name and value of the limit that has been reached.
    pub(super) fn admit(
        self: &Arc<Self>,
        address: IpAddr,
        limits: ConnectionLimitConfig,
    ) -> Result<ConnectionLimitPermit, (&'static str, u64)> {
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        if limits.connections > 0 && counts.all >= limits.connections {
            return Err(("brokerMaxConnections", limits.connections));
        }
        let here = counts.by_address.get(&address).copied().unwrap_or(0);
        if limits.per_address > 0 && here >= limits.per_address {
            return Err(("brokerMaxConnectionsPerIp", limits.per_address));
        }
        counts.all += 1;
        counts.by_address.insert(address, here + 1);
        Ok(ConnectionLimitPermit {
            connection_limits: Arc::clone(self),
            address,
        })
    }
}

impl Drop for ConnectionLimitPermit {
    fn drop(&mut self) {
        let mut counts = self
            .connection_limits
            .counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        subtract!(counts.all, 1, "connections");
        match counts.by_address.entry(self.address) {
            Entry::Occupied(here) if *here.get() == 1 => {
                here.remove();
            }
            Entry::Occupied(mut here) => subtract!(*here.get_mut(), 1, "connections of an address"),
            Entry::Vacant(_) => broken!("{} leaves, and had no connection", self.address),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn limits_hold_until_a_connection_is_closed() {
        let connection_limits = Arc::new(ConnectionLimiter::default());
        let limits = ConnectionLimitConfig {
            connections: 3,
            per_address: 2,
            ..ConnectionLimitConfig::default()
        };
        let [a, b] = ["127.0.0.1", "127.0.0.2"].map(|text| text.parse::<IpAddr>().unwrap());
        let first = connection_limits.admit(a, limits).unwrap();
        let _second = connection_limits.admit(a, limits).unwrap();
        assert_eq!(
            connection_limits.admit(a, limits).unwrap_err(),
            ("brokerMaxConnectionsPerIp", 2)
        );
        let _third = connection_limits.admit(b, limits).unwrap();
        assert_eq!(
            connection_limits.admit(b, limits).unwrap_err(),
            ("brokerMaxConnections", 3)
        );
        drop(first);
        let _again = connection_limits.admit(a, limits).unwrap();
        assert_eq!(connection_limits.counts.lock().unwrap().by_address.len(), 2);
    }
}

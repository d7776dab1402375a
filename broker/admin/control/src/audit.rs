//! Log lines for each permission that a call changes, with role and address.

use serde_json::{Map, Value};
use std::net::SocketAddr;
use vela_engine::principal::Principal;

/// The sender of a request. The default is the broker itself, which completes an interrupted call.
#[derive(Default)]
pub struct Actor {
    /// `None` if authentication is off.
    pub principal: Option<Principal>,
    /// Its address.
    pub peer: Option<SocketAddr>,
}

impl Actor {
    /// The role of the client, and that of its proxy.
    pub fn roles(&self) -> (Option<&str>, Option<&str>) {
        let principal = self.principal.as_ref();
        let role = principal.map(|it| &*it.role);
        let original = principal.and_then(|it| it.original.as_deref());
        (original.or(role), original.and(role))
    }

    /// Logs a stored change: on the resource `on`, the `entry` of the table `table` has the value `to`, or none.
    pub fn log(&self, table: &str, on: &str, entry: &str, to: Option<&Value>) {
        let (by, proxy) = self.roles();
        tracing::info!(
            by,
            proxy,
            peer = self.peer.map(tracing::field::display),
            table,
            on,
            entry,
            to = to.map(tracing::field::display),
            "permissions {}",
            if to.is_some() { "set" } else { "removed" }
        );
    }

    /// Logs each entry that differs between two states of a table.
    pub(crate) fn log_changes(
        &self,
        table: &str,
        on: &str,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
    ) {
        let added = after.keys().filter(|entry| !before.contains_key(*entry));
        for entry in before.keys().chain(added) {
            if before.get(entry) != after.get(entry) {
                self.log(table, on, entry, after.get(entry));
            }
        }
    }
}

//! Audit log: one line for each permission that an admin call changes, with the caller's role and
//! address.

use serde_json::{Map, Value};
use std::net::SocketAddr;
use vela_engine::principal::Principal;

/// The sender of an admin request. The default value stands for the broker itself, when it
/// completes an interrupted call.
#[derive(Default)]
pub struct AdminCaller {
    /// The authenticated identity, or `None` if authentication is disabled.
    pub principal: Option<Principal>,
    /// The client's network address.
    pub peer: Option<SocketAddr>,
}

impl AdminCaller {
    /// Returns the client's role, and the proxy's role if the request came through a proxy.
    pub fn roles(&self) -> (Option<&str>, Option<&str>) {
        let principal = self.principal.as_ref();
        let role = principal.map(|it| &*it.role);
        let original = principal.and_then(|it| it.original.as_deref());
        (original.or(role), original.and(role))
    }

    /// Logs a stored permission change: `entry` in the permission table `table` of the resource
    /// `on` was set to `to`, or removed if `to` is `None`.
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

    /// Logs each entry that differs between the old and the new state of a permission table.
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

//! Lets consecutive REST requests of one HTTP connection share their connection to a core.
//!
//! Producers are still opened for each request. A kept producer would block deletions and exclusive
//! producers, and would miss changes of schemas and permissions.

use crate::gateway::{GatewayHttpCaller, InternalPulsarClient};
use futures_util::FutureExt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::task::AbortHandle;
use vela_config::Settings;
use vela_engine::principal::Principal;
use vela_limiter::Owner;

/// How long an unused connection to a core stays open.
const KEPT_MS: u64 = 1000;

/// The internal client of an HTTP connection's last REST request. It ends with that connection.
#[derive(Clone, Default)]
pub(super) struct KeptLink(Arc<Mutex<Option<IdleLink>>>);

struct IdleLink {
    link: InternalPulsarClient,
    user: (Option<Principal>, Owner),
    _expiry: Expiry,
}

/// The task that closes an idle link. Dropping this value cancels it.
struct Expiry(AbortHandle);

impl Drop for Expiry {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl KeptLink {
    fn slot(&self) -> MutexGuard<'_, Option<IdleLink>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the kept client, if it is connected and acts for the same role and tenant.
    pub(super) fn take(&self, caller: &GatewayHttpCaller) -> Option<InternalPulsarClient> {
        let IdleLink { link, user, .. } = self.slot().take()?;
        let is_lost = link.gate.lost.notified().now_or_never().is_some();
        (!is_lost && user == (caller.principal.clone(), caller.payer)).then_some(link)
    }

    /// Keeps a client that has no producers left, unless it could take another client's place under
    /// a connection limit.
    pub(super) fn put(
        &self,
        settings: &Settings,
        caller: GatewayHttpCaller,
        link: InternalPulsarClient,
    ) {
        if settings.broker_max_connections > 0 || settings.broker_max_connections_per_ip > 0 {
            return;
        }
        let slot = Arc::downgrade(&self.0);
        let expiry = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(KEPT_MS)).await;
            drop(slot.upgrade().and_then(|it| Self(it).slot().take()));
        });
        *self.slot() = Some(IdleLink {
            link,
            user: (caller.principal, caller.payer),
            _expiry: Expiry(expiry.abort_handle()),
        });
    }
}

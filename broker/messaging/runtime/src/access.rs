//! Applies the rules of [`vela_config::access`] at startup, and tells the operator the outcome.

use super::error::StartError;
use vela_config::{Settings, access};

const SECURE: &str = "--authentication-enabled --authentication-bootstrap";

/// Fails if a security setting would have no effect.
pub(super) fn check(settings: &Settings) -> Result<(), StartError> {
    let suspended = access::check(settings).map_err(StartError::Authentication)?;
    if !suspended.is_empty() {
        tracing::warn!(
            "security settings without effect, because you have turned their feature off: {}",
            suspended.join(", ")
        );
    }
    if !settings.authorization_enabled {
        return Ok(());
    }
    let provider = settings.authorization_provider.as_deref();
    if provider.is_some_and(|name| name != access::AUTHORIZATION_PROVIDER) {
        return Err(StartError::Authorization(
            "authorizationProvider names a provider that Vela does not have: leave it empty for Pulsar's default rules",
        ));
    }
    if settings.super_user_roles.0.is_empty() {
        tracing::warn!("superUserRoles is empty: nobody can manage tenants or the broker");
    }
    Ok(())
}

/// Logs a warning if the broker lets any client do anything. `is_local` means that all its ports are
/// on loopback.
pub(super) fn warn_if_open(settings: &Settings, is_local: bool, addresses: &str) {
    if !access::is_open(settings) {
        if !settings.authorization_enabled {
            tracing::warn!(
                "authorization is off: every authenticated client has full access. See authorizationEnabled"
            );
        }
    } else if settings.authentication_enabled {
        tracing::warn!(
            "anonymousUserRole has full access, and so has anyone who can reach {addresses}. Limit that role with \
             authorizationEnabled and superUserRoles, or accept remote clients as they are with --bind 0.0.0.0"
        );
    } else if is_local {
        tracing::warn!(
            "authentication is off, and only this machine can connect. To accept remote clients, start with \
             --bind 0.0.0.0, and with {SECURE} unless all of them may have full access"
        );
    } else {
        tracing::warn!(
            "authentication is off: anyone who can reach {addresses} has full access. To turn it on and create an \
             admin token, start with {SECURE}"
        );
    }
}

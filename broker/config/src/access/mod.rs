//! Who can reach the broker and what protects it. Everything here is decided once, at startup, and
//! fails closed.
//!
//! This module is internal: any release may change its API.

mod hosts;
mod prerequisites;
#[cfg(test)]
mod tests;

pub use self::hosts::OwnHosts;
pub use self::prerequisites::{AUTHORIZATION_PROVIDER, check};

use crate::endpoints::{HTTP, PULSAR};
use crate::{Settings, Source};
use std::net::IpAddr;

/// The value of `bindAddress` that leaves the choice to [`bind_address`].
pub const AUTO: &str = "auto";

/// Returns the address on which the broker's ports listen. Unless the operator has named one, an
/// [open](is_open) broker listens only on loopback.
#[must_use]
pub fn bind_address(settings: &Settings) -> &str {
    if settings.bind_address != AUTO {
        return &settings.bind_address;
    }
    if !is_open(settings) || !advertised_hosts(settings).all(is_loopback) {
        return "0.0.0.0";
    }
    let address = advertised_hosts(settings).find(|host| ip_address(host).is_some());
    address.unwrap_or("127.0.0.1")
}

/// Returns whether a client without any credentials has full access.
#[must_use]
pub fn is_open(settings: &Settings) -> bool {
    if settings.tls_require_trusted_client_cert_on_connect && !has_plain_port(settings) {
        return false;
    }
    let has_full_access =
        |role| !settings.authorization_enabled || settings.super_user_roles.0.contains(role);
    let anonymous = settings.anonymous_user_role.as_ref();
    !settings.authentication_enabled || anonymous.is_some_and(has_full_access)
}

/// Returns the short name of an entry of `authenticationProviders`, which may be Pulsar's class
/// name, or `None` if Vela has no such provider.
#[must_use]
pub fn provider(name: &str) -> Option<&'static str> {
    match name.trim_start_matches("org.apache.pulsar.broker.authentication.") {
        "token" | "AuthenticationProviderToken" => Some("token"),
        "tls" | "AuthenticationProviderTls" => Some("tls"),
        "basic" | "AuthenticationProviderBasic" => Some("basic"),
        "openid" | "oidc.AuthenticationProviderOpenID" => Some("openid"),
        _ => None,
    }
}

/// Returns whether `authenticationProviders` lists the provider with this short name.
#[must_use]
pub fn has_provider(settings: &Settings, name: &str) -> bool {
    let mut listed = settings.authentication_providers.0.iter();
    listed.any(|it| provider(it) == Some(name))
}

/// Returns whether a flag or an environment variable gives this setting. A value in a file does not
/// show a choice, because Pulsar's files list every setting with its least secure value.
#[must_use]
pub fn is_flag_or_variable(settings: &Settings, name: &str) -> bool {
    matches!(
        settings.sources.of(name),
        Source::Flag | Source::Environment
    )
}

pub(crate) fn has_plain_port(settings: &Settings) -> bool {
    settings.broker_service_port.is_some()
        || settings.web_service_port.is_some()
        || binds(settings, PULSAR)
        || binds(settings, HTTP)
}

/// Returns whether a port without TLS is open only by default, or by a configuration file that
/// repeats the default.
pub(crate) fn has_forgotten_port(settings: &Settings) -> bool {
    let default = Settings::default();
    let is_left_out = |name| !is_flag_or_variable(settings, name);
    (settings.broker_service_port == default.broker_service_port
        && is_left_out("brokerServicePort"))
        || (settings.web_service_port == default.web_service_port && is_left_out("webServicePort"))
}

/// Returns whether `bindAddresses` opens a port with this scheme.
fn binds(settings: &Settings, scheme: &str) -> bool {
    let mut endpoints = settings.bind_addresses.0.iter();
    endpoints.any(|it| it.scheme == scheme)
}

fn advertised_hosts(settings: &Settings) -> impl Iterator<Item = &str> {
    let listeners = settings.advertised_listeners.0.iter().map(|it| &it.host);
    let hosts = settings.advertised_address.iter().chain(listeners);
    hosts.map(String::as_str)
}

fn ip_address(host: &str) -> Option<IpAddr> {
    let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    bare.unwrap_or(host).parse().ok()
}

/// Returns whether `host` is a loopback address, or a name that is reserved for one (RFC 6761).
fn is_loopback(host: &str) -> bool {
    match ip_address(host) {
        Some(ip) => ip.to_canonical().is_loopback(),
        None => (host.trim_end_matches('.').rsplit('.').next())
            .is_some_and(|label| label.eq_ignore_ascii_case("localhost")),
    }
}

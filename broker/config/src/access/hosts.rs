//! The host names to which a local broker without authentication responds.
//!
//! A web page can make its own host name resolve to 127.0.0.1 (DNS rebinding). The browser then
//! treats the broker as that page's site, and only the `Host` header shows the difference.

use super::{AUTO, advertised_hosts, ip_address, is_loopback};
use crate::Settings;
use crate::endpoints::without_port;

/// The names that the operator has given the broker.
#[derive(Clone, Debug)]
pub struct OwnHosts(Vec<String>);

impl OwnHosts {
    /// Collects the hosts that the settings bind, advertise or allow as origins.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        let bound = settings.bind_addresses.0.iter().map(|it| it.host.as_str());
        let origins = settings.http_allowed_origins.0.iter();
        let origins = origins.filter_map(|it| it.trim_end_matches('/').split_once("://"));
        let hosts = advertised_hosts(settings)
            .chain(Some(settings.bind_address.as_str()).filter(|it| *it != AUTO))
            .chain(bound)
            .chain(origins.map(|(_, authority)| without_port(authority)));
        Self(hosts.map(|it| it.trim_end_matches('.').into()).collect())
    }

    /// Returns whether the value of a `Host` header names this broker. Any IP address does, because
    /// an address cannot be rebound. The port is ignored, because a tunnel may change it.
    #[must_use]
    pub fn contains(&self, authority: &str) -> bool {
        let host = without_port(authority).trim_end_matches('.');
        ip_address(host).is_some()
            || is_loopback(host)
            || self.0.iter().any(|own| own.eq_ignore_ascii_case(host))
    }
}

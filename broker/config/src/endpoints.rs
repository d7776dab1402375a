//! Listeners: named networks from which clients connect, each with its own advertised broker
//! address (PIP-61). A client names a listener in its lookup, or connects to an address that is
//! bound to a listener (PIP-95).

/// The URL scheme of the binary protocol.
pub const PULSAR: &str = "pulsar";
/// The URL scheme of the binary protocol with TLS.
pub const PULSAR_TLS: &str = "pulsar+ssl";
/// The URL scheme of HTTP.
pub const HTTP: &str = "http";
/// The URL scheme of HTTP with TLS.
pub const HTTPS: &str = "https";

/// Formats `HOST:PORT`, putting an IPv6 address in brackets.
#[must_use]
pub fn authority(host: &str, port: u16) -> String {
    match host.contains(':') && !host.starts_with('[') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}

/// Returns the host of `HOST[:PORT]`. An IPv6 address keeps its brackets.
#[must_use]
pub fn without_port(authority: &str) -> &str {
    match authority.rsplit_once(':') {
        Some((host, port))
            if port.bytes().all(|byte| byte.is_ascii_digit()) && !host.ends_with(':') =>
        {
            host
        }
        _ => authority,
    }
}

/// Returns the URL of one of the broker's ports, or `None` for port 0, which means that the port is
/// disabled.
#[must_use]
pub fn url(scheme: &str, host: &str, port: u16) -> Option<String> {
    (port != 0).then(|| format!("{scheme}://{}", authority(host, port)))
}

/// One address of a listener, such as `external:pulsar://broker.example:6650`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// The name of the listener.
    pub listener: String,
    /// [`PULSAR`], [`PULSAR_TLS`], [`HTTP`] or [`HTTPS`].
    pub scheme: &'static str,
    /// Host name or address; an IPv6 address has brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl Endpoint {
    /// Parses a comma-separated list of endpoints.
    ///
    /// # Errors
    /// Returns a description of the first invalid endpoint.
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        let parts = text.split(',').map(str::trim);
        parts
            .filter(|part| !part.is_empty())
            .map(Self::parse)
            .collect()
    }

    fn parse(text: &str) -> Result<Self, String> {
        let (listener, url) = text.split_once(':').unwrap_or(("", text));
        let (listener, url) = (listener.trim(), url.trim());
        if listener.is_empty() || url.starts_with("//") {
            return Err(format!("\"{text}\" does not begin with a listener name"));
        }
        let in_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
        if !listener.chars().all(in_name) {
            return Err(format!(
                "the name \"{listener}\" may contain only letters, digits, _ and -"
            ));
        }
        let (scheme, address) = url.split_once("://").unwrap_or(("", url));
        let mut schemes = [PULSAR, PULSAR_TLS, HTTP, HTTPS].into_iter();
        let Some(scheme) = schemes.find(|known| known.eq_ignore_ascii_case(scheme)) else {
            return Err(format!(
                "\"{url}\" is neither pulsar://, pulsar+ssl://, http:// nor https://"
            ));
        };
        let address = address.strip_suffix('/').unwrap_or(address);
        let found = address.rsplit_once(':').filter(|(host, _)| is_host(host));
        let found = found.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let Some((host, port)) = found else {
            return Err(format!("\"{url}\" does not end in HOST:PORT"));
        };
        Ok(Self {
            listener: listener.to_owned(),
            scheme,
            host: host.to_owned(),
            port,
        })
    }

    /// Returns the endpoint's URL.
    #[must_use]
    pub fn url(&self) -> String {
        format!("{}://{}:{}", self.scheme, self.host, self.port)
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.listener, self.url())
    }
}

fn is_host(text: &str) -> bool {
    match text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
    {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => {
            let in_host = |c: char| c.is_alphanumeric() || "-_.".contains(c);
            !text.is_empty() && text.chars().all(in_host)
        }
    }
}

/// All configured listeners.
#[derive(Debug, Clone, Default)]
pub struct Listeners {
    /// The advertised addresses.
    pub endpoints: Vec<Endpoint>,
    /// The listener for clients that do not name one. If this listener has no endpoint, the
    /// broker's own address is used.
    pub internal: String,
    /// Ports that are bound to a listener.
    pub ports: Vec<(u16, String)>,
}

impl Listeners {
    /// Returns the listener for a client that connected to `port` and requested the listener
    /// `wanted`, which may be empty.
    ///
    /// # Errors
    /// Returns a message for the client if there is no such listener.
    pub fn find<'a>(&'a self, wanted: &'a str, port: u16) -> Result<&'a str, String> {
        if wanted.is_empty() {
            let bound = self.ports.iter().find(|(bound, _)| *bound == port);
            return Ok(bound.map_or(&self.internal, |(_, name)| name));
        }
        if wanted == self.internal || self.leads_here(wanted) {
            return Ok(wanted);
        }
        Err(format!(
            "does not have '{wanted}' listener configured; see advertisedListeners"
        ))
    }

    /// Returns whether a listener has a binary protocol address.
    #[must_use]
    pub fn leads_here(&self, listener: &str) -> bool {
        let mut schemes = [PULSAR, PULSAR_TLS].into_iter();
        schemes.any(|scheme| self.url(listener, scheme).is_some())
    }

    /// Returns the broker's advertised URL for a listener and scheme, if there is one.
    #[must_use]
    pub fn url(&self, listener: &str, scheme: &str) -> Option<String> {
        let mut endpoints = self.endpoints.iter();
        let found = endpoints.find(|each| each.listener == listener && each.scheme == scheme);
        found.map(Endpoint::url)
    }

    /// Returns the listener whose HTTP address is `address`, given as `HOST[:PORT]`.
    #[must_use]
    pub fn at(&self, address: &str) -> Option<&str> {
        let mut endpoints = self.endpoints.iter();
        let found = endpoints.find(|each| {
            let default = match each.scheme {
                HTTP => 80,
                HTTPS => 443,
                _ => return false,
            };
            let whole = format!("{}:{}", each.host, each.port);
            whole.eq_ignore_ascii_case(address)
                || each.port == default && each.host.eq_ignore_ascii_case(address)
        });
        found
            .map(|each| each.listener.as_str())
            .filter(|name| self.leads_here(name))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_what_stands_before_the_port() {
        assert_eq!(without_port("a.b:80"), "a.b");
        assert_eq!(without_port("[::1]:8080"), "[::1]");
        assert_eq!(without_port("[::1]"), "[::1]");
        assert_eq!(without_port("localhost"), "localhost");
    }

    #[test]
    fn endpoints_are_read_as_people_write_them() {
        let text = " in:pulsar://10.0.0.1:6650 ,\n\tout-1:PULSAR+SSL://[::1]:6651/,,out-1:http://b.example:80,";
        let read: Vec<String> = Endpoint::list(text)
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            read,
            [
                "in:pulsar://10.0.0.1:6650",
                "out-1:pulsar+ssl://[::1]:6651",
                "out-1:http://b.example:80"
            ]
        );
        assert_eq!(Endpoint::list("").unwrap(), []);
    }

    #[test]
    fn a_client_without_a_listener_name_gets_that_of_its_port() {
        let listeners = Listeners {
            endpoints: Endpoint::list("out:pulsar://b.example:16650,out:http://b.example:80")
                .unwrap(),
            internal: "internal".to_owned(),
            ports: vec![(6652, "out".to_owned())],
        };
        assert_eq!(listeners.find("", 6650).unwrap(), "internal");
        assert_eq!(listeners.find("", 6652).unwrap(), "out");
        assert_eq!(listeners.find("internal", 6652).unwrap(), "internal");
        assert_eq!(listeners.find("out", 6650).unwrap(), "out");
        assert!(listeners.find("Out", 6650).unwrap_err().contains("'Out'"));
        assert_eq!(listeners.at("B.example"), Some("out"));
        assert_eq!(listeners.at("b.example:80"), Some("out"));
        assert_eq!(listeners.at("b.example:16650"), None);
        assert_eq!(listeners.at("b.example:8080"), None);
    }
}

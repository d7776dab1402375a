//! Parses the addresses of a remote cluster's admin API or binary protocol service.

use crate::fields::{JsonObjectFields, text};
use reqwest::Url;

/// Describes a service: its URL field in a cluster record, and its URL schemes without and with
/// TLS.
pub(crate) struct ServiceUrlSchemes {
    field: &'static str,
    plain: &'static str,
    pub(crate) secure: &'static str,
}

pub(crate) const WEB: ServiceUrlSchemes = ServiceUrlSchemes {
    field: "serviceUrl",
    plain: "http",
    secure: "https",
};

pub(crate) const BINARY: ServiceUrlSchemes = ServiceUrlSchemes {
    field: "brokerServiceUrl",
    plain: "pulsar",
    secure: "pulsar+ssl",
};

pub(crate) struct RemoteServiceUrls {
    /// The service's URLs. There is always at least one.
    pub(crate) urls: Vec<Url>,
    pub(crate) has_tls: bool,
}

impl RemoteServiceUrls {
    /// Reads a service's URLs from a cluster record. Uses the TLS URLs if TLS is required or if the
    /// record has only TLS URLs.
    pub(crate) fn of(
        record: &JsonObjectFields,
        protocol: &ServiceUrlSchemes,
        requires_tls: bool,
    ) -> Result<Self, String> {
        let tls_field = format!("{}Tls", protocol.field);
        let has_tls = requires_tls
            || (text(record, protocol.field).is_none() && text(record, &tls_field).is_some());
        let (field, scheme) = match has_tls {
            true => (tls_field.as_str(), protocol.secure),
            false => (protocol.field, protocol.plain),
        };
        let list =
            text(record, field).ok_or_else(|| format!("the cluster has no {field} configured"))?;
        // The field is a comma-separated list, in which the scheme of each host is optional.
        let parse = |each: &str| {
            let url = match each.contains("://") {
                true => Url::parse(each),
                false => Url::parse(&format!("{scheme}://{}", each.trim())),
            };
            url.ok()
                .filter(|url| url.scheme() == scheme && is_address(url))
        };
        let urls: Option<_> = list.split(',').map(parse).collect();
        let urls = urls.ok_or_else(|| {
            format!("its {field} must have the form {scheme}://HOST:PORT,HOST:PORT")
        })?;
        Ok(Self { urls, has_tls })
    }
}

/// Validates each service URL field of a cluster record.
///
/// # Errors
/// Fails if a field is not a valid list of addresses.
pub fn check_urls(record: &JsonObjectFields) -> Result<(), String> {
    for protocol in [&WEB, &BINARY] {
        for (suffix, has_tls) in [("", false), ("Tls", true)] {
            if record.contains_key(&format!("{}{suffix}", protocol.field)) {
                RemoteServiceUrls::of(record, protocol, has_tls)?;
            }
        }
    }
    Ok(())
}

/// Returns whether a URL has a host and no embedded credentials.
pub(crate) fn is_address(url: &Url) -> bool {
    url.has_host() && url.username().is_empty() && url.password().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_service_never_goes_without_tls_that_is_required() {
        let form = "its serviceUrl must have the form http://HOST:PORT,HOST:PORT";
        for (plain, tls, required, expected) in [
            (
                "http://a:1, b:2,http://[::1]:3",
                "https://c",
                false,
                "http://a:1/ http://b:2/ http://[::1]:3/",
            ),
            ("http://a", "https://c", true, "https://c/"),
            ("", "https://c", false, "https://c/"),
            (
                "http://a",
                "",
                true,
                "the cluster has no serviceUrlTls configured",
            ),
            ("", "", false, "the cluster has no serviceUrl configured"),
            ("http://me:hunter2@a", "", false, form),
            ("http://a,pulsar://b", "", false, form),
        ] {
            let record = json!({"serviceUrl": plain, "serviceUrlTls": tls});
            let found = match RemoteServiceUrls::of(record.as_object().unwrap(), &WEB, required) {
                Ok(service) => Vec::from_iter(service.urls.iter().map(Url::as_str)).join(" "),
                Err(why) => why,
            };
            assert_eq!(found, expected);
        }
    }
}

//! Parses libpq's connection URIs. `tokio-postgres` supports neither their TLS parameters nor the
//! `PG*` environment variables.
//!
//! No error message quotes any part of the URI, because a password with an unescaped separator may
//! end up in any part.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Connection parameters keyed by their libpq names. No value is empty. `host`, `hostaddr` and
/// `port` are comma-separated lists.
pub(crate) type LibpqParameters = BTreeMap<&'static str, String>;

/// The connection parameters that are supported or explicitly rejected, each with its environment
/// variable.
pub(crate) const VARIABLES: &[(&str, &str)] = &[
    ("host", "PGHOST"),
    ("hostaddr", "PGHOSTADDR"),
    ("port", "PGPORT"),
    ("dbname", "PGDATABASE"),
    ("user", "PGUSER"),
    ("password", "PGPASSWORD"),
    ("passfile", "PGPASSFILE"),
    ("options", "PGOPTIONS"),
    ("application_name", "PGAPPNAME"),
    ("connect_timeout", "PGCONNECT_TIMEOUT"),
    ("channel_binding", "PGCHANNELBINDING"),
    ("sslmode", "PGSSLMODE"),
    ("sslnegotiation", "PGSSLNEGOTIATION"),
    ("sslrootcert", "PGSSLROOTCERT"),
    ("sslcrl", "PGSSLCRL"),
    ("sslcert", "PGSSLCERT"),
    ("sslkey", "PGSSLKEY"),
    ("sslsni", "PGSSLSNI"),
    ("ssl_min_protocol_version", "PGSSLMINPROTOCOLVERSION"),
    ("gssencmode", "PGGSSENCMODE"),
    ("service", "PGSERVICE"),
    ("require_auth", "PGREQUIREAUTH"),
    ("requirepeer", "PGREQUIREPEER"),
    ("sslcrldir", "PGSSLCRLDIR"),
];

/// The libpq parameters that are accepted but ignored, because Vela chooses this behavior itself.
const IGNORED: &str = "target_session_attrs load_balance_hosts client_encoding fallback_application_name sslcompression \
    keepalives keepalives_idle keepalives_interval keepalives_count tcp_user_timeout";

/// A Vela-specific parameter in the URLs recorded in journals. It holds the value of the journal
/// table's `cluster` column.
pub(crate) const CLUSTER: &str = "cluster";

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
pub(crate) const ESCAPE_HINT: &str = "in a password, write / ? & % as %2F %3F %26 %25";

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8().ok();
    let decoded = decoded.filter(|it| !it.contains('\0'));
    (decoded.map(String::from))
        .ok_or_else(|| format!("it has an escape that is not text; {ESCAPE_HINT}"))
}

pub(crate) fn encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn host_and_port(text: &str) -> (&str, &str) {
    match text.strip_prefix('[').and_then(|it| it.split_once(']')) {
        Some((host, rest)) => (host, rest.strip_prefix(':').unwrap_or(rest)),
        None => text.split_once(':').unwrap_or((text, "")),
    }
}

pub(crate) fn parse(url: &str) -> Result<LibpqParameters, String> {
    let parts = url
        .split_once("://")
        .filter(|_| vela_config::is_database_url(url));
    let (_, rest) = parts.ok_or("it must begin with postgres://")?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, dbname) = rest.split_once('/').unwrap_or((rest, ""));
    if dbname.contains('@') {
        return Err(format!("it has an @ after a /; {ESCAPE_HINT}"));
    }
    let (login, servers) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.split(',').map(host_and_port).unzip();
    let mut parameters = LibpqParameters::from([
        ("user", decode(user)?),
        ("password", decode(password)?),
        ("host", decode(&hosts.join(","))?),
        ("port", ports.join(",")),
        ("dbname", decode(dbname)?),
    ]);
    for (number, pair) in (1..).zip(query.split('&').filter(|it| !it.is_empty())) {
        // libpq also accepts this JDBC spelling.
        let pair = if pair == "ssl=true" {
            "sslmode=require"
        } else {
            pair
        };
        let (name, value) = pair.split_once('=').unwrap_or_default();
        let mut known = VARIABLES.iter().map(|it| it.0).chain([CLUSTER]);
        if let Some(name) = known.find(|it| *it == name) {
            parameters.insert(name, decode(value)?);
        } else if !IGNORED.split_whitespace().any(|it| it == name) {
            return Err(format!(
                "Vela does not know its parameter number {number}; {ESCAPE_HINT}"
            ));
        }
    }
    parameters.retain(|_, value| !value.is_empty());
    Ok(parameters)
}

//! Parses a database's address and credentials from a URL and libpq's `PG*` environment variables.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::url::{self, CLUSTER, ESCAPE_HINT, LibpqParameters, VARIABLES, encode};

const PORT: u16 = 5432;
/// The directory of the server's Unix socket on Debian and Red Hat.
pub(crate) const SOCKET_FOLDER: &str = "/var/run/postgresql";
/// The default `connect_timeout`, in seconds.
const CONNECT_SECONDS: u64 = 5;

/// The allowed values of some connection parameters. A parameter with no allowed value is rejected,
/// because ignoring it would give less security than the user expects.
const CHOICES: &[(&str, &[&str])] = &[
    (
        "sslmode",
        &[
            "disable",
            "allow",
            "prefer",
            "require",
            "verify-ca",
            "verify-full",
        ],
    ),
    ("sslnegotiation", &["postgres", "direct"]),
    ("channel_binding", &["disable", "prefer", "require"]),
    (
        "ssl_min_protocol_version",
        &["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"],
    ),
    ("gssencmode", &["disable", "prefer"]),
    ("service", &[]),
    ("require_auth", &[]),
    ("requirepeer", &[]),
    ("sslcrldir", &[]),
];

/// One of the hosts in a connection URL.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct PostgresHost {
    /// The host name for TLS and the password file, or the directory of a Unix socket.
    pub(crate) host: String,
    /// The name or address to resolve: `hostaddr` if given, or else the host.
    pub(crate) address: String,
    pub(crate) port: u16,
}

impl fmt::Display for PostgresHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.parse::<std::net::Ipv6Addr>() {
            Ok(_) => write!(f, "[{}]:{}", self.host, self.port),
            Err(_) => write!(f, "{}:{}", encode(&self.host), self.port),
        }
    }
}

/// The connection parameters of a database, and the id that selects one cluster's rows in it.
/// `Display` prints a URL without the password, which identifies the same rows even without the
/// environment variables.
#[derive(Clone)]
pub struct PostgresConnectOptions {
    pub(crate) servers: Vec<PostgresHost>,
    pub(crate) user: String,
    pub(crate) dbname: String,
    pub(crate) cluster: i64,
    pub(crate) connect_timeout: Duration,
    /// Whether the URL was read from a journal. Its hosts are then untrusted, because anyone with
    /// write access to the bucket could have chosen them.
    pub(crate) is_recorded: bool,
    parameters: LibpqParameters,
    home: Option<PathBuf>,
}

impl PostgresConnectOptions {
    /// Parses a URL, and fills in missing parameters from the environment `variables`, as libpq
    /// does.
    ///
    /// # Errors
    /// Returns a message for the operator that quotes no part of the URL.
    pub fn parse(url: &str, variables: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let variable = |name: &str| variables(name).filter(|it| !it.is_empty());
        let found = VARIABLES
            .iter()
            .filter_map(|(name, it)| Some((*name, variable(it)?)));
        let mut parameters: LibpqParameters = found.collect();
        parameters.extend(url::parse(url)?);
        check(&mut parameters)?;
        // Use `USER` instead of the system's user database, which a statically linked program
        // cannot query safely.
        let user = parameters.remove("user").or_else(|| variable("USER"));
        let user = user.ok_or("it names no user, and PGUSER is not set")?;
        let number = |name: &str| match parameters.get(name) {
            Some(text) => text
                .parse()
                .map_err(|_| format!("{name} must be a whole number")),
            None => Ok(0_i64),
        };
        let (cluster, seconds) = (number(CLUSTER)?, number("connect_timeout")?);
        let seconds = u64::try_from(seconds).ok().filter(|it| *it > 0);
        Ok(Self {
            servers: servers(&parameters)?,
            dbname: parameters.remove("dbname").unwrap_or_else(|| user.clone()),
            user,
            cluster,
            connect_timeout: Duration::from_secs(seconds.unwrap_or(CONNECT_SECONDS)),
            is_recorded: false,
            parameters,
            home: variable("HOME").map(PathBuf::from),
        })
    }

    /// Parses an untrusted URL that is recorded in a journal. Its hosts get a password only from
    /// password file lines that name them explicitly.
    ///
    /// # Errors
    /// Fails like [`Self::parse`].
    pub fn recorded(url: &str, variables: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let variable = |name: &str| match name {
            "PGPASSWORD" | "PGOPTIONS" | "PGHOSTADDR" => None,
            // `PGSSLROOTCERT=system` would contradict the recorded `sslmode`.
            "PGSSLROOTCERT" => variables(name).filter(|it| it != "system"),
            _ => variables(name),
        };
        Ok(Self {
            is_recorded: true,
            ..Self::parse(url, variable)?
        })
    }

    /// Returns the location of another cluster's rows in the same database.
    #[must_use]
    pub fn of_cluster(self, cluster: i64) -> Self {
        Self { cluster, ..self }
    }

    /// Adapts connection options that were read from a journal for a process that is configured
    /// with `own`. If both name the same database, all connection parameters of `own` are used,
    /// because hosts and files may have changed.
    #[must_use]
    pub fn with_access_of(self, own: &Self) -> Self {
        let shares_server = self.servers.iter().any(|it| own.servers.contains(it));
        // Compare `options` too, because they may select a different schema.
        if shares_server && self.dbname == own.dbname && self.get("options") == own.get("options") {
            return self.moved_to(own);
        }
        self
    }

    /// Returns the location of this cluster's rows in the database `other`.
    #[must_use]
    pub fn moved_to(&self, other: &Self) -> Self {
        other.clone().of_cluster(self.cluster)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }

    /// Returns the path that parameter `name` gives, or else the default file `usual` in the home
    /// directory if it exists.
    pub(crate) fn file(&self, name: &str, usual: &str) -> Option<PathBuf> {
        let at_home = || Some(self.home.as_ref()?.join(usual)).filter(|it| it.exists());
        self.get(name).map(PathBuf::from).or_else(at_home)
    }
}

fn check(parameters: &mut LibpqParameters) -> Result<(), String> {
    for (name, variable) in VARIABLES {
        let choices = CHOICES.iter().find(|it| it.0 == *name).map(|it| it.1);
        match parameters.get(name).zip(choices) {
            Some((_, [])) => return Err(format!("Vela does not support {name} ({variable})")),
            Some((value, choices)) if !choices.contains(&value.as_str()) => {
                return Err(format!(
                    "{name} ({variable}) must be one of {}",
                    choices.join(", ")
                ));
            }
            _ => {}
        }
    }
    if parameters
        .get("sslrootcert")
        .is_some_and(|it| it == "system")
        && parameters.entry("sslmode").or_insert("verify-full".into()) != "verify-full"
    {
        return Err("sslrootcert=system needs sslmode=verify-full".into());
    }
    let is_required = |mode: &String| mode == "require" || mode.starts_with("verify");
    if parameters
        .get("sslnegotiation")
        .is_some_and(|it| it == "direct")
        && !parameters.get("sslmode").is_some_and(is_required)
    {
        return Err("sslnegotiation=direct needs sslmode=require or above".into());
    }
    Ok(())
}

fn servers(parameters: &LibpqParameters) -> Result<Vec<PostgresHost>, String> {
    let list = |name| {
        Vec::from_iter(
            parameters
                .get(name)
                .into_iter()
                .flat_map(|it| it.split(',')),
        )
    };
    let [hosts, addresses, mut ports] = ["host", "hostaddr", "port"].map(list);
    let count = hosts.len().max(addresses.len()).max(1);
    if ports.len() == 1 {
        ports = ports.repeat(count);
    }
    let lists = [&hosts, &addresses, &ports];
    if lists.iter().any(|it| ![0, count].contains(&it.len())) {
        return Err("its lists of hosts, addresses and ports differ in length".into());
    }
    let server = |index: usize| {
        let [host, address, port] =
            lists.map(|it| it.get(index).copied().filter(|it| !it.is_empty()));
        let port = port.map_or(Some(PORT), |it| it.parse().ok().filter(|it| *it > 0));
        Ok(PostgresHost {
            host: host.or(address).unwrap_or(SOCKET_FOLDER).to_owned(),
            address: address.or(host).unwrap_or(SOCKET_FOLDER).to_owned(),
            port: port
                .ok_or_else(|| format!("a port is not a number from 1 to 65535; {ESCAPE_HINT}"))?,
        })
    };
    (0..count).map(server).collect()
}

impl fmt::Display for PostgresConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let servers = Vec::from_iter(self.servers.iter().map(PostgresHost::to_string)).join(",");
        write!(
            f,
            "postgres://{}@{servers}/{}?",
            encode(&self.user),
            encode(&self.dbname)
        )?;
        for (name, value) in &self.parameters {
            if name.starts_with("ssl")
                || matches!(*name, "hostaddr" | "options" | "channel_binding")
            {
                write!(f, "{name}={}&", encode(value))?;
            }
        }
        write!(f, "{CLUSTER}={}", self.cluster)
    }
}

impl fmt::Debug for PostgresConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(url: &str, variables: &str) -> Result<PostgresConnectOptions, String> {
        let pairs = || variables.split(' ').filter_map(|it| it.split_once('='));
        PostgresConnectOptions::parse(url, |name| {
            Some(pairs().find(|it| it.0 == name)?.1.to_owned())
        })
    }

    #[test]
    fn urls_and_variables_are_read_as_by_libpq_and_recorded_completely() {
        let all = "PGHOST=a,b PGPORT=7 PGUSER=u PGDATABASE=d PGPASSWORD=p PGSSLMODE=require";
        for (url, variables, expected) in [
            ("postgresql://u:p@h", "", "u@h:5432/u?"),
            (
                "postgres://u@a:1,[::1]:2,c/d?target_session_attrs=any",
                "",
                "u@a:1,[::1]:2,c:5432/d?",
            ),
            ("postgres://", all, "u@a:7,b:7/d?sslmode=require&"),
            (
                "postgres://v@h/e?sslmode=disable",
                all,
                "v@h:7/e?sslmode=disable&",
            ),
            (
                "postgres:///d?host=/a/b&port=1&user=u@x",
                "",
                "u%40x@%2Fa%2Fb:1/d?",
            ),
            (
                "postgres://%2Fa/d%20e?ssl=true",
                "USER=u",
                "u@%2Fa:5432/d%20e?sslmode=require&",
            ),
            (
                "postgres://u@h?hostaddr=::1",
                "",
                "u@h:5432/u?hostaddr=%3A%3A1&",
            ),
            (
                "postgres://u@h",
                "PGSSLROOTCERT=system",
                "u@h:5432/u?sslmode=verify-full&sslrootcert=system&",
            ),
        ] {
            let recorded = parse(url, variables).unwrap().of_cluster(9).to_string();
            assert_eq!(recorded, format!("postgres://{expected}cluster=9"));
            assert_eq!(parse(&recorded, "").unwrap().to_string(), recorded);
        }
    }

    #[test]
    fn a_parameter_that_cannot_be_kept_is_refused() {
        for (rest, variables, expected) in [
            ("h", "", "no user"),
            ("u@h:0", "", "port"),
            ("u@a,b?port=1,2,3", "", "differ in length"),
            ("u@h?sslmode=verify", "", "verify-full"),
            ("u@h?sslmode=require&sslmod=x", "", "number 2"),
            (
                "u@h?sslmode=require&sslrootcert=system",
                "",
                "needs sslmode",
            ),
            ("u@h?sslnegotiation=direct", "", "needs sslmode"),
            ("u@h", "PGGSSENCMODE=require", "PGGSSENCMODE"),
            ("u@h", "PGSERVICE=x", "does not support"),
        ] {
            let error = parse(&format!("postgres://{rest}"), variables).unwrap_err();
            assert!(error.contains(expected), "{rest}: {error}");
        }
    }

    #[test]
    fn no_part_of_a_password_is_shown_whatever_separators_it_has() {
        let marks = ["", "@", "/", "?", "&", "=", ":", ",", "#", "%", "[", " "];
        for (a, b) in marks.iter().flat_map(|a| marks.map(|b| (a, b))) {
            let password = format!("777{a}777{b}777");
            for url in [
                format!("postgres://u:{password}@h/d"),
                format!("postgres://u@h/d?password={password}"),
            ] {
                let outcome = parse(&url, "USER=u");
                assert!(
                    !format!("{outcome:?} {}", vela_config::hide_passwords(&url)).contains("77"),
                    "{url}"
                );
            }
            let escaped = parse(&format!("postgres://u:{}@h", encode(&password)), "").unwrap();
            assert_eq!(escaped.get("password"), Some(&*password));
        }
    }

    #[test]
    fn a_recorded_url_is_opened_with_the_access_of_the_setting() {
        let own = parse("postgres://u:p@b,c/d", "").unwrap();
        let open = |url| parse(url, "").unwrap().with_access_of(&own);
        let same = open("postgres://v@a,b/d?cluster=3");
        assert_eq!(
            (&same.servers, same.get("password"), same.cluster),
            (&own.servers, Some("p"), 3)
        );
        let other = open("postgres://u@b/e");
        assert_eq!((&*other.dbname, other.get("password")), ("e", None));
    }

    #[test]
    fn a_recorded_url_takes_nothing_from_the_variables_of_another_database() {
        let url = "postgres://u@h:5432/d?sslmode=require&cluster=3";
        let theirs = ["PGPASSWORD", "PGOPTIONS", "PGHOSTADDR", "PGSSLROOTCERT"];
        let variables = |name: &str| theirs.contains(&name).then(|| "system".to_owned());
        let location = PostgresConnectOptions::recorded(url, variables).unwrap();
        assert_eq!(
            (&*location.to_string(), location.get("password")),
            (url, None)
        );
    }
}

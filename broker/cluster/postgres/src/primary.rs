//! Finds the PostgreSQL primary: the first address of any configured host that confirms a commit.
//!
//! All addresses are tried concurrently, so a hanging server causes no delay. A replaced primary
//! still claims to be the primary, but cannot confirm a commit without its standby.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::config::{ChannelBinding, SslMode, SslNegotiation};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use vela_object_store::JournalDatabaseFailureKind;

use crate::connection::{PostgresConnection, PostgresTableDefinitions, RequiredServerCapability};
use crate::location::{PostgresConnectOptions, PostgresHost};
use crate::session::{PostgresEndpoint, PostgresError, PostgresSocketAddr, PostgresSocketDriver};
use crate::{password, tls};

/// The head start given to the address that was the primary for the last request.
const HEAD_START: Duration = Duration::from_millis(200);
/// Upper bound for `connect_timeout`.
const CONNECT_MAX: Duration = Duration::from_secs(3600);

type PasswordLookupResult = Result<Option<String>, String>;

struct PrimaryServerFinder {
    location: Arc<PostgresConnectOptions>,
    schema: &'static PostgresTableDefinitions,
    access: RequiredServerCapability,
    likely: Option<PostgresSocketAddr>,
    tls: MakeRustlsConnect,
    deadline: Instant,
}

/// Opens a new connection to the primary. The error describes the failure of each server.
pub(crate) async fn connect(
    location: Arc<PostgresConnectOptions>,
    schema: &'static PostgresTableDefinitions,
    access: RequiredServerCapability,
    likely: Option<PostgresSocketAddr>,
) -> Result<PostgresConnection, PostgresError> {
    let (deadline, files) = (
        Instant::now() + location.connect_timeout.min(CONNECT_MAX),
        Arc::clone(&location),
    );
    let read = tokio::task::spawn_blocking(move || {
        let passwords = files.servers.iter().map(|it| password::find(&files, it));
        (tls::connector(&files), Vec::from_iter(passwords))
    });
    let read = timeout_at(deadline, read).await.map_err(|_| {
        PostgresError::new("its certificates or its password file cannot be read in time")
    })?;
    let (tls, passwords) = read.map_err(PostgresError::new)?;
    let search = PrimaryServerFinder {
        location,
        schema,
        access,
        likely,
        tls: tls.map_err(PostgresError::new)?,
        deadline,
    };
    let attempts = FuturesUnordered::new();
    for (server, password) in search.location.servers.iter().zip(&passwords) {
        attempts.push(search.try_host(server, password));
    }
    first(attempts).await
}

async fn first(
    mut attempts: FuturesUnordered<impl Future<Output = Result<PostgresConnection, PostgresError>>>,
) -> Result<PostgresConnection, PostgresError> {
    let mut errors = Vec::new();
    while let Some(outcome) = attempts.next().await {
        match outcome {
            Ok(connection) => return Ok(connection),
            Err(error) => errors.push(error),
        }
    }
    let code = errors.iter().find_map(|it| {
        it.code
            .clone()
            .filter(|it| *it == SqlState::UNDEFINED_TABLE)
    });
    let contact = errors.iter().map(|it| it.contact).max();
    let texts = BTreeSet::from_iter(errors.into_iter().map(|it| it.text));
    Err(PostgresError {
        text: Vec::from_iter(texts).join("; "),
        contact: contact.unwrap_or(JournalDatabaseFailureKind::Unreachable),
        code,
        is_warning: false,
    })
}

/// Minimum interval between warnings about an unencrypted connection, because connections are
/// opened every few seconds.
const WARNING_PAUSE: Duration = Duration::from_secs(600);

fn warn_of_plain_text(cause: &PostgresError) {
    thread_local!(static WARNED: Cell<Option<Instant>> = const { Cell::new(None) });
    if WARNED.get().is_none_or(|it| it.elapsed() > WARNING_PAUSE) {
        WARNED.set(Some(Instant::now()));
        tracing::warn!(
            error = cause.text,
            "the connection to PostgreSQL is not encrypted, because the attempt with TLS has failed: check the server's certificate, \
             and set sslmode=verify-full to forbid plain text"
        );
    }
}

impl PrimaryServerFinder {
    async fn try_host(
        &self,
        server: &PostgresHost,
        password: &PasswordLookupResult,
    ) -> Result<PostgresConnection, PostgresError> {
        let attempts = FuturesUnordered::new();
        if server.address.starts_with('/') {
            let path = Path::new(&server.address).join(format!(".s.PGSQL.{}", server.port));
            attempts.push(self.try_address(server, PostgresSocketAddr::Unix(path), password));
        } else {
            let found = timeout_at(self.deadline, vela_net::resolve(&server.address)).await;
            let found = found.map_err(|_| {
                PostgresError::new(format!("cannot resolve {} in time", server.address))
            })?;
            for ip in found.map_err(PostgresError::new)? {
                attempts.push(self.try_address(
                    server,
                    PostgresSocketAddr::Tcp((ip, server.port).into()),
                    password,
                ));
            }
        }
        first(attempts).await
    }

    async fn try_address(
        &self,
        server: &PostgresHost,
        address: PostgresSocketAddr,
        password: &PasswordLookupResult,
    ) -> Result<PostgresConnection, PostgresError> {
        if self.likely.as_ref().is_some_and(|it| *it != address) {
            sleep(HEAD_START).await;
        }
        let route = PostgresEndpoint {
            address,
            host: server.host.clone(),
            tls: self.tls.clone(),
        };
        let mut if_late = PostgresError::new("it does not answer");
        let attempt = async {
            let login = self.log_in(route, password).await?;
            if_late = PostgresError::answered(
                "did not find or create the tables in time: is a connection pooler full?",
            );
            let mut connection = PostgresConnection::open(login, self.schema, self.access).await?;
            if_late =
                PostgresError::answered("does not commit: is its synchronous standby unavailable?");
            connection.confirm().await.map(|()| connection)
        };
        let outcome = timeout_at(self.deadline, attempt)
            .await
            .unwrap_or(Err(if_late));
        outcome.map_err(|failure| PostgresError {
            text: match password {
                Ok(_) => format!("{server}: {}", failure.text),
                Err(ignored) => format!("{server}: {} ({ignored})", failure.text),
            },
            ..failure
        })
    }

    async fn log_in(
        &self,
        route: PostgresEndpoint,
        password: &PasswordLookupResult,
    ) -> Result<(Client, PostgresSocketDriver), PostgresError> {
        let (mode, other_mode) = match route.address {
            PostgresSocketAddr::Tcp(_) => tls::modes(&self.location),
            PostgresSocketAddr::Unix(_) => (SslMode::Disable, None),
        };
        let mut config = self.config(password);
        let first = match PostgresSocketDriver::open(route.clone(), config.ssl_mode(mode)).await {
            Ok(connection) => return Ok(connection),
            Err(failure) => failure,
        };
        // The other TLS mode may help if the handshake failed or `pg_hba.conf` has no line for this
        // kind of connection.
        let may_help =
            [None, Some(SqlState::INVALID_AUTHORIZATION_SPECIFICATION)].contains(&first.code);
        let Some(mode) = other_mode.filter(|_| may_help) else {
            return Err(first);
        };
        match PostgresSocketDriver::open(route, config.ssl_mode(mode)).await {
            Err(second) if second.text != first.text => Err(PostgresError {
                contact: first.contact.max(second.contact),
                ..PostgresError::new(format!("{}, and then {}", first.text, second.text))
            }),
            Ok(connection) if mode == SslMode::Disable => {
                warn_of_plain_text(&first);
                Ok(connection)
            }
            outcome => outcome,
        }
    }

    fn config(&self, password: &PasswordLookupResult) -> Config {
        let (mut config, location) = (Config::new(), &self.location);
        config.user(&location.user).dbname(&location.dbname);
        config.application_name(location.get("application_name").unwrap_or("vela"));
        config.channel_binding(match location.get("channel_binding") {
            Some("disable") => ChannelBinding::Disable,
            Some("require") => ChannelBinding::Require,
            _ => ChannelBinding::Prefer,
        });
        if location.get("sslnegotiation") == Some("direct") {
            config.ssl_negotiation(SslNegotiation::Direct);
        }
        if let Some(options) = location.get("options") {
            config.options(options);
        }
        if let Ok(Some(password)) = password {
            config.password(password);
        }
        config
    }
}

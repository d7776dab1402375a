//! A single PostgreSQL connection. It runs one request at a time, and the requesting task also
//! drives the socket, so each server warning can be attributed to its request.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tokio_postgres::error::{Severity, SqlState};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, CancelToken, Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::either::Either;
use vela_net::{ActivityTrackedStream, LastReceiveTime};
use vela_object_store::JournalDatabaseFailureKind;

use crate::linger::GracefulCloseStream;

/// The TCP keepalive time, which keeps firewalls from dropping an idle connection.
const KEEPALIVE: Duration = Duration::from_secs(30);
const CANCEL_LIMIT: Duration = Duration::from_secs(5);
/// Maximum number of characters kept from an error message.
const ERROR_CHARS: usize = 500;
/// The SQLSTATE class for a wrong password, an unknown role, or a missing line in `pg_hba.conf`.
const AUTHORIZATION_CLASS: &str = "28";

/// The error of a PostgreSQL request that has no trustworthy response.
#[derive(Debug)]
pub(crate) struct PostgresError {
    pub(crate) text: String,
    pub(crate) contact: JournalDatabaseFailureKind,
    /// The SQLSTATE code, if the server responded with an error.
    pub(crate) code: Option<SqlState>,
    /// Whether the server executed the request but issued this warning.
    pub(crate) is_warning: bool,
}

impl PostgresError {
    /// Creates an error for a server that responded, and whose data may therefore still exist.
    pub(crate) fn answered(clause: impl std::fmt::Display) -> Self {
        Self {
            contact: JournalDatabaseFailureKind::Answered,
            ..Self::new(format!("it answers, but {clause}"))
        }
    }

    /// Returns the error text with a "PostgreSQL" prefix, for callers that do not know which kind
    /// of store failed.
    pub(crate) fn message(&self) -> String {
        format!("PostgreSQL: {}", self.text)
    }

    pub(crate) fn new(text: impl ToString) -> Self {
        let line = text.to_string().replace(char::is_control, " ");
        Self {
            text: line.chars().take(ERROR_CHARS).collect(),
            contact: JournalDatabaseFailureKind::Unreachable,
            code: None,
            is_warning: false,
        }
    }
}

impl From<tokio_postgres::Error> for PostgresError {
    fn from(error: tokio_postgres::Error) -> Self {
        let text = match (error.as_db_error(), std::error::Error::source(&error)) {
            // Omit the error details, which may quote a row.
            (Some(answer), _) => answer.message().to_owned(),
            (None, Some(cause)) => format!("{error}: {cause}"),
            (None, None) => error.to_string(),
        };
        // Also match on the text: `tokio-postgres` has no code for a missing password, and
        // PgBouncer has none for a wrong password.
        let is_refusal = error
            .code()
            .is_some_and(|it| it.code().starts_with(AUTHORIZATION_CLASS))
            || text.ends_with("password missing")
            || text.ends_with("authentication failed");
        let code = error.code().cloned();
        let failure = match &code {
            _ if is_refusal => Self {
                contact: JournalDatabaseFailureKind::LoginRefused,
                ..Self::new(format!("it refuses the login: {text}"))
            },
            Some(code) if *code != SqlState::INVALID_CATALOG_NAME => {
                Self::answered(format!("fails: {text}"))
            }
            _ => Self::new(text),
        };
        Self { code, ..failure }
    }
}

type PostgresSocket = ActivityTrackedStream<Either<TcpStream, UnixStream>>;

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum PostgresSocketAddr {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// The address and TLS settings for connecting to one server process.
#[derive(Clone)]
pub(crate) struct PostgresEndpoint {
    pub(crate) address: PostgresSocketAddr,
    pub(crate) host: String,
    pub(crate) tls: MakeRustlsConnect,
}

impl PostgresEndpoint {
    async fn dial(&self, progress: &LastReceiveTime) -> io::Result<PostgresSocket> {
        let socket = match &self.address {
            PostgresSocketAddr::Unix(path) => Either::Right(UnixStream::connect(path).await?),
            PostgresSocketAddr::Tcp(address) => {
                let socket = TcpStream::connect(*address).await?;
                socket.set_nodelay(true)?;
                SockRef::from(&socket)
                    .set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))?;
                Either::Left(socket)
            }
        };
        Ok(progress.track(socket))
    }

    fn tls(
        &mut self,
    ) -> Result<<MakeRustlsConnect as MakeTlsConnect<PostgresSocket>>::TlsConnect, PostgresError>
    {
        MakeTlsConnect::<PostgresSocket>::make_tls_connect(&mut self.tls, &self.host)
            .map_err(PostgresError::new)
    }

    async fn cancel(mut self, token: CancelToken) {
        let cancel = async {
            let socket = self
                .dial(&LastReceiveTime::default())
                .await
                .map_err(PostgresError::new)?;
            Ok(token
                .cancel_query_raw(
                    GracefulCloseStream(socket),
                    GracefulCloseStream(self.tls()?),
                )
                .await?)
        };
        if let Err(failure) = timeout(CANCEL_LIMIT, cancel)
            .await
            .map_err(PostgresError::new)
            .flatten()
        {
            tracing::debug!("cannot cancel a request to PostgreSQL: {}", failure.text);
        }
    }
}

/// Runs `work` on a new thread, which exits when this future is dropped. `work` may use sockets but
/// no timers, because a timer would panic if the runtime shut down first.
async fn on_own_thread<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T, PostgresError> {
    let (runtime, (mut reply, outcome)) = (Handle::current(), oneshot::channel());
    let run = move || {
        let mut work = pin!(work);
        let output = runtime.block_on(poll_fn(|cx| match reply.poll_closed(cx) {
            Poll::Ready(()) => Poll::Ready(None),
            Poll::Pending => work.as_mut().poll(cx).map(Some),
        }));
        // Sending fails only if the caller is no longer waiting.
        drop(output.map(|it| reply.send(it)));
    };
    let thread = std::thread::Builder::new().name("vela-login".into());
    thread.spawn(run).map_err(PostgresError::new)?;
    outcome.await.map_err(PostgresError::new)
}

/// The connection half of a [`Client`], which drives the socket.
pub(crate) struct PostgresSocketDriver {
    pub(crate) route: PostgresEndpoint,
    messages: BoxStream<'static, Result<AsyncMessage, tokio_postgres::Error>>,
    progress: LastReceiveTime,
    token: CancelToken,
    /// Whether the server may still be executing a request.
    is_busy: bool,
}

impl PostgresSocketDriver {
    /// Connects and logs in. The caller must apply a timeout.
    pub(crate) async fn open(
        mut route: PostgresEndpoint,
        config: &Config,
    ) -> Result<(Client, Self), PostgresError> {
        let progress = LastReceiveTime::default();
        let socket = route.dial(&progress).await.map_err(PostgresError::new)?;
        let (config, tls) = (config.clone(), route.tls()?);
        // Log in on a separate thread, because SCRAM hashes the password thousands of times and
        // this thread writes the journal.
        let login = on_own_thread(async move { config.connect_raw(socket, tls).await });
        let (client, mut connection) = login.await??;
        let messages = stream::poll_fn(move |cx| connection.poll_message(cx)).boxed();
        let mut session = Self {
            route,
            messages,
            progress,
            token: client.cancel_token(),
            is_busy: false,
        };
        // Discard warnings from the login, such as a collation version mismatch, because they
        // belong to no request.
        session.check()?;
        Ok((client, session))
    }

    /// Sends and receives as much as the socket allows without blocking. Returns the last server
    /// warning.
    fn pump(&mut self, cx: &mut Context<'_>) -> Result<Option<PostgresError>, PostgresError> {
        let mut warning = None;
        while let Poll::Ready(message) = self.messages.poll_next_unpin(cx) {
            if let AsyncMessage::Notice(notice) =
                message.ok_or_else(|| PostgresError::new("connection closed"))??
                && notice
                    .parsed_severity()
                    .is_none_or(|it| it == Severity::Warning)
            {
                warning = Some(PostgresError {
                    is_warning: true,
                    ..PostgresError::answered(format!("warns: {}", notice.message()))
                });
            }
        }
        Ok(warning)
    }

    /// Fails if the server has closed the idle connection. Makes no system call for a healthy idle
    /// connection.
    pub(crate) fn check(&mut self) -> Result<(), PostgresError> {
        if let Some(warning) = self.pump(&mut Context::from_waker(Waker::noop()))? {
            tracing::debug!("PostgreSQL: {}", warning.text);
        }
        Ok(())
    }

    pub(crate) fn idle_time(&self) -> Duration {
        self.progress.silence()
    }

    /// Runs a request of this session's client. Times out if the server sends nothing for `limit`.
    ///
    /// A server warning fails the request, because a commit whose wait for the standby was
    /// cancelled reports success with a warning.
    pub(crate) async fn run<T>(
        &mut self,
        limit: Duration,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, PostgresError> {
        let (mut request, mut warning, progress) = (pin!(request), None, self.progress.clone());
        self.is_busy = true;
        let exchange = poll_fn(|cx| {
            // The first poll of `request` queues it for the socket. The second poll picks up the
            // response that `pump` has received.
            if let Poll::Ready(outcome) = request.as_mut().poll(cx) {
                return Poll::Ready(outcome.map_err(PostgresError::from));
            }
            warning = self.pump(cx)?.or(warning.take());
            request.as_mut().poll(cx).map_err(PostgresError::from)
        });
        let outcome = progress.with_idle_timeout(limit, exchange).await;
        let outcome = outcome
            .ok_or_else(|| PostgresError::new(format!("no answer within {} s", limit.as_secs())))?;
        self.is_busy = false;
        outcome.and_then(|answer| warning.map_or(Ok(answer), Err))
    }
}

/// Cancels the running request, if any. A commit that waits for a standby does not notice that its
/// client has disconnected, so without a cancel request, retries would exhaust the server's
/// connections.
impl Drop for PostgresSocketDriver {
    fn drop(&mut self) {
        if self.is_busy
            && let Ok(runtime) = Handle::try_current()
        {
            // Keep the socket open until the cancel request completes, because a pooler forgets the
            // cancel key of a closed session.
            let socket = std::mem::replace(&mut self.messages, stream::empty().boxed());
            let cancel = self.route.clone().cancel(self.token.clone());
            runtime.spawn(async move {
                cancel.await;
                drop(socket);
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_login_blocks_no_other_task_and_ends_when_it_is_given_up() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let blocking = on_own_thread(async move { receiver.recv() });
        let (outcome, _) = tokio::join!(blocking, async { sender.send(1) });
        assert_eq!(outcome.unwrap(), Ok(1));
        let (mut silent, waiting) = oneshot::channel::<()>();
        assert!(on_own_thread(waiting).now_or_never().is_none());
        silent.closed().await;
    }
}

//! A pool of PostgreSQL connections for one kind of request.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::{Mutex, Notify, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::connection::{PostgresConnection, PostgresTableDefinitions, RequiredServerCapability};
use crate::session::{PostgresError, PostgresSocketAddr};
use crate::{PostgresConnectOptions, primary};

/// An idle connection is closed after this time, unless it is the pool's last connection.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// How long a request may wait for a connection, in addition to the connect timeout.
const QUEUE_MAX: Duration = Duration::from_secs(5);

/// The connection target and state that all pools for one set of tables share.
pub(crate) struct PostgresPoolSharedState {
    pub(crate) location: Arc<PostgresConnectOptions>,
    schema: &'static PostgresTableDefinitions,
    /// The capability that a connection requires of the server. Tables are created only before the
    /// first successful request. If they disappear later, the database is being restored.
    access: Cell<RequiredServerCapability>,
    /// The address of the server on which the last request succeeded.
    primary: RefCell<Option<PostgresSocketAddr>>,
    /// Incremented on each reconnect. Connections from an earlier epoch are not reused.
    epoch: Cell<u64>,
}

impl PostgresPoolSharedState {
    pub(crate) fn new(
        location: Arc<PostgresConnectOptions>,
        schema: &'static PostgresTableDefinitions,
        access: RequiredServerCapability,
    ) -> Self {
        Self {
            location,
            schema,
            access: Cell::new(access),
            primary: RefCell::default(),
            epoch: Cell::new(0),
        }
    }

    /// Closes the idle connections of `pools` now, and the busy connections when their requests
    /// complete.
    pub(crate) fn reconnect<const N: usize>(&self, pools: [&PostgresPool; N]) {
        self.primary.take();
        self.epoch.update(|it| it + 1);
        pools.into_iter().for_each(PostgresPool::close_idle);
    }
}

pub(crate) struct PostgresPool {
    places: Semaphore,
    /// The idle connections, with the most recently used last.
    idle: RefCell<Vec<PostgresConnection>>,
    busy: Cell<usize>,
    released: Notify,
    /// The connection attempt in progress. It outlives the request that started it, so that callers
    /// with short timeouts succeed on a retry.
    connecting: Mutex<Option<JoinHandle<Result<PostgresConnection, PostgresError>>>>,
}

/// A guard that counts a connection as busy until dropped.
struct BusyConnectionGuard<'a>(&'a PostgresPool);

impl Drop for BusyConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.busy.update(|it| it - 1);
        self.0.released.notify_waiters();
    }
}

impl PostgresPool {
    /// Creates a pool for at most `most` concurrent requests. Further requests wait.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            places: Semaphore::new(most),
            idle: RefCell::default(),
            busy: Cell::new(0),
            released: Notify::new(),
            connecting: Mutex::default(),
        }
    }

    /// Runs a request on a pooled connection. The connection is closed if the request fails or is
    /// dropped.
    pub(crate) async fn run<T>(
        &self,
        target: &PostgresPoolSharedState,
        request: impl AsyncFnOnce(&mut PostgresConnection) -> Result<T, PostgresError>,
    ) -> Result<T, PostgresError> {
        let turn = async {
            let place = self.places.acquire().await.map_err(PostgresError::new)?;
            match self.take_idle() {
                Some(connection) => Ok((place, connection)),
                None => Ok((place, Box::pin(self.next(target)).await?)),
            }
        };
        let turn = timeout(
            target.location.connect_timeout.saturating_add(QUEUE_MAX),
            turn,
        )
        .await;
        let turn = turn
            .unwrap_or_else(|_| Err(PostgresError::new("earlier requests are still unanswered")));
        let (_place, mut connection) = turn?;
        self.busy.update(|it| it + 1);
        let (_busy, epoch) = (BusyConnectionGuard(self), target.epoch.get());
        let answer = request(&mut connection).await?;
        target
            .primary
            .replace(Some(connection.session.route.address.clone()));
        if target.access.get() == RequiredServerCapability::Create {
            target.access.set(RequiredServerCapability::Commit);
        }
        let mut idle = self.idle.borrow_mut();
        if epoch == target.epoch.get() && (!connection.has_large_buffers || idle.is_empty()) {
            idle.push(connection);
        }
        Ok(answer)
    }

    fn take_idle(&self) -> Option<PostgresConnection> {
        loop {
            let mut connection = self.idle.borrow_mut().pop()?;
            match connection.session.check() {
                Ok(()) => return Some(connection),
                Err(failure) => tracing::debug!(
                    "an idle connection to PostgreSQL has ended: {}",
                    failure.text
                ),
            }
        }
    }

    /// Returns a new connection or a released connection, whichever is available first. A server
    /// that accepts no logins may still serve existing connections.
    async fn next(
        &self,
        target: &PostgresPoolSharedState,
    ) -> Result<PostgresConnection, PostgresError> {
        let released = async {
            while self.busy.get() > 0 && self.idle.borrow().is_empty() {
                self.released.notified().await;
            }
            self.take_idle()
        };
        match select(pin!(released), pin!(self.connect(target))).await {
            Either::Left((Some(connection), _)) | Either::Right((Ok(connection), _)) => {
                Ok(connection)
            }
            Either::Left((None, connect)) => connect.await,
            Either::Right((Err(error), released)) => released.await.ok_or(error),
        }
    }

    async fn connect(
        &self,
        target: &PostgresPoolSharedState,
    ) -> Result<PostgresConnection, PostgresError> {
        let mut connecting = self.connecting.lock().await;
        // Collect the result of a connection attempt that an earlier request left behind. Return
        // its error, because otherwise a caller with a short timeout would never see the cause.
        if let Some(ended) = connecting.take_if(|it| it.is_finished()) {
            let connection = ended.await.map_err(PostgresError::new)??;
            self.idle.borrow_mut().push(connection);
        }
        if let Some(connection) = self.take_idle() {
            return Ok(connection);
        }
        let begin = || {
            let (location, likely) = (
                Arc::clone(&target.location),
                target.primary.borrow().clone(),
            );
            tokio::spawn(primary::connect(
                location,
                target.schema,
                target.access.get(),
                likely,
            ))
        };
        let outcome = connecting.get_or_insert_with(begin).await;
        *connecting = None;
        outcome.map_err(PostgresError::new)?
    }

    /// Closes all idle connections, including a newly opened connection that no request has taken
    /// yet.
    pub(crate) fn close_idle(&self) {
        self.idle.borrow_mut().clear();
        if let Ok(mut connecting) = self.connecting.try_lock() {
            connecting.take_if(|it| it.is_finished());
        }
    }

    /// Closes the connections that have been idle for `IDLE_MAX`, except the most recently used.
    pub(crate) fn shrink(&self) {
        let mut idle = self.idle.borrow_mut();
        let last = idle.pop();
        idle.retain(|it| it.session.idle_time() < IDLE_MAX);
        idle.extend(last);
    }
}

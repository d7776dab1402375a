//! The connections for one kind of request.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinHandle;

use crate::session::{Address, Failure};
use crate::table::Table;
use crate::{Location, primary};

/// An idle connection is closed after this time, unless it is the last one.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// What the pools of one database share.
pub(crate) struct Target {
    pub(crate) location: Arc<Location>,
    /// Where the last request has succeeded.
    pub(crate) primary: RefCell<Option<Address>>,
}

pub(crate) struct Pool {
    places: Semaphore,
    /// The one that was used last is at the end.
    idle: RefCell<Vec<Table>>,
    /// Connecting outlives its request, so that callers with little patience get through at a later attempt.
    connecting: Mutex<Option<JoinHandle<Result<Table, String>>>>,
}

impl Pool {
    /// For so many requests at once; further ones wait.
    pub(crate) fn new(most: usize) -> Self {
        Self {
            places: Semaphore::new(most),
            idle: RefCell::default(),
            connecting: Mutex::default(),
        }
    }

    /// Makes a request. Its connection is closed if it fails or is dropped.
    pub(crate) async fn run<T>(
        &self,
        target: &Target,
        request: impl AsyncFnOnce(&mut Table) -> Result<T, Failure>,
    ) -> Result<T, String> {
        let _place = self
            .places
            .acquire()
            .await
            .map_err(|error| error.to_string())?;
        let mut table = match self.take_idle() {
            Some(table) => table,
            None => Box::pin(self.connect(target)).await?,
        };
        let answer = request(&mut table).await.map_err(|failure| failure.text)?;
        target
            .primary
            .replace(Some(table.session.route.address.clone()));
        let mut idle = self.idle.borrow_mut();
        if !table.has_large_buffers || idle.is_empty() {
            idle.push(table);
        }
        Ok(answer)
    }

    fn take_idle(&self) -> Option<Table> {
        loop {
            let mut table = self.idle.borrow_mut().pop()?;
            match table.session.check() {
                Ok(()) => return Some(table),
                Err(failure) => tracing::debug!(
                    "an idle connection to PostgreSQL has ended: {}",
                    failure.text
                ),
            }
        }
    }

    async fn connect(&self, target: &Target) -> Result<Table, String> {
        let mut connecting = self.connecting.lock().await;
        // An earlier request has left this outcome. A failure is reported, or an impatient caller would never see one.
        if let Some(ended) = connecting.take_if(|it| it.is_finished()) {
            let table = ended.await.map_err(|error| error.to_string())??;
            self.idle.borrow_mut().push(table);
        }
        if let Some(table) = self.take_idle() {
            return Ok(table);
        }
        let begin = || {
            tokio::spawn(primary::connect(
                Arc::clone(&target.location),
                target.primary.borrow().clone(),
            ))
        };
        let outcome = connecting.get_or_insert_with(begin).await;
        *connecting = None;
        outcome.map_err(|error| error.to_string())?
    }

    pub(crate) fn close_idle(&self) {
        self.idle.borrow_mut().clear();
    }

    /// Closes the connections that only a burst has needed.
    pub(crate) fn shrink(&self) {
        let mut idle = self.idle.borrow_mut();
        let last = idle.pop();
        idle.retain(|table| table.session.idle_time() < IDLE_MAX);
        idle.extend(last);
    }
}

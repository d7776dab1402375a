//! What handlers keep from one request of an HTTP connection to the next.

use axum::http::Extensions;
use std::sync::{Arc, Mutex, PoisonError};

/// One value of each type, which is dropped with the connection.
#[derive(Clone, Default)]
pub(crate) struct ConnectionState(Arc<Mutex<Extensions>>);

impl ConnectionState {
    /// Returns a clone of the connection's value of this type, which it creates on first use.
    pub(crate) fn get<T: Clone + Default + Send + Sync + 'static>(&self) -> T {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        values.get_or_insert_default::<T>().clone()
    }
}

//! `/admin/v3/transactions`: the admin API for transactions.

mod coordinators;
mod topics;

pub(super) use self::topics::{entry_state, partition_entry_state, put_counts};

use crate::response::{self, ApiError};
use crate::routes::AuthorizedRoutes;
use std::collections::HashMap;
use std::str::FromStr;
use vela_engine::admin::transactions::{TxnId, coordinator_topic};
use vela_engine::name::TopicName;

/// The parameters of a request path, by name.
type PathParams = HashMap<String, String>;

pub(super) fn routes() -> AuthorizedRoutes {
    coordinators::routes().merge(topics::routes())
}

/// Parses a numeric parameter. Fails with 400 if it is invalid.
fn number<T: FromStr>(name: &str, text: &str) -> Result<T, ApiError> {
    let refuse = |_| {
        response::invalid(&format!(
            "{name} must be a non-negative whole number, not {text:?}"
        ))
    };
    text.parse().map_err(refuse)
}

fn path_number<T: FromStr>(path: &PathParams, name: &str) -> Result<T, ApiError> {
    number(name, path.get(name).map_or("", String::as_str))
}

/// Returns the transaction id in a path, with its coordinator's topic. Returns `None` if no
/// coordinator could have issued that id.
fn transaction_of(path: &PathParams) -> Result<Option<(TxnId, TopicName)>, ApiError> {
    let (most, least) = (
        path_number(path, "mostSigBits")?,
        path_number(path, "leastSigBits")?,
    );
    Ok(TxnId::new(most, least).zip(coordinator_topic(most)))
}

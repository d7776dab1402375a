//! Parses the query parameters of a WebSocket request. An invalid value is rejected with 400.

use crate::params::QueryParams;
use crate::response::{self, ApiError};
use std::str::FromStr;
use std::time::Duration;

pub(super) fn number<T: FromStr>(params: &QueryParams, name: &str) -> Result<Option<T>, ApiError> {
    let parse = |text: &str| {
        let wrong = |_| {
            response::invalid(&format!(
                "{name} must be a non-negative whole number, not \"{text:.64}\""
            ))
        };
        text.parse().map_err(wrong)
    };
    params.get(name).map(parse).transpose()
}

pub(super) fn millis(params: &QueryParams, name: &str) -> Result<Option<Duration>, ApiError> {
    Ok(number::<u32>(params, name)?.map(|millis| Duration::from_millis(millis.into())))
}

/// Returns the entry of `values` that the parameter selects, or the first entry if the parameter is
/// absent.
pub(super) fn choice<T: Clone>(
    params: &QueryParams,
    name: &str,
    values: &[(&str, T)],
) -> Result<T, ApiError> {
    let given = params.get(name);
    let found = values
        .iter()
        .find(|(text, _)| given.is_none_or(|given| given == *text));
    found.map(|(_, value)| value.clone()).ok_or_else(|| {
        let names: Vec<&str> = values.iter().map(|(text, _)| *text).collect();
        let given = given.unwrap_or_default();
        response::invalid(&format!(
            "{name} must be one of {}, not \"{given:.64}\"",
            names.join(", ")
        ))
    })
}

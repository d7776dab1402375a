//! Encodes the state of geo-replication for the attributes that hold it as JSON. The log has checked
//! that a stored document is JSON, so only a bug can give it the wrong type.

use std::any::type_name;

use serde::Serialize;
use serde::de::DeserializeOwned;
use vela_base::invariant::broken;
use vela_log::attributes::Document;

pub(crate) fn read<T: DeserializeOwned>(document: &Document) -> Option<T> {
    serde_json::from_slice(document.as_bytes())
        .inspect_err(|error| broken!("a stored {} is unreadable: {error}", type_name::<T>()))
        .ok()
}

pub(crate) fn write<T: Serialize>(value: &T) -> Option<Document> {
    Document::of(value)
        .inspect_err(|error| broken!("a {} cannot be stored: {error}", type_name::<T>()))
        .ok()
}

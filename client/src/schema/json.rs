//! The JSON schema. Values are serialized with serde, and the definition is an Avro record schema,
//! as in all Pulsar clients.

use super::{Schema, SchemaInfo, SchemaType};
use crate::{Error, Result};
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt;
use std::marker::PhantomData;

/// The `JSON` schema, for any type that serde can serialize and deserialize.
pub struct Json<T> {
    info: SchemaInfo,
    values: PhantomData<fn() -> T>,
}

impl<T> Json<T> {
    /// Creates the schema from a definition: an Avro schema in JSON, as other clients derive it
    /// from their types.
    ///
    /// # Errors
    /// [`Error::Schema`] if the definition is not JSON. The broker checks whether it is a valid
    /// schema.
    pub fn with_definition(definition: &str) -> Result<Self> {
        Ok(Self {
            info: SchemaInfo::defined(SchemaType::Json, definition, "JSON")?,
            values: PhantomData,
        })
    }
}

#[cfg(feature = "avro")]
impl<T: super::AvroSchema> Json<T> {
    /// Creates the schema from the definition derived for `T` (`#[derive(AvroSchema)]`).
    #[must_use]
    pub fn new() -> Self {
        let (name, data) = super::avro::definition_of::<T>();
        Self {
            info: SchemaInfo {
                name,
                kind: SchemaType::Json,
                data: data.into(),
                properties: Vec::new(),
            },
            values: PhantomData,
        }
    }
}

#[cfg(feature = "avro")]
impl<T: super::AvroSchema> Default for Json<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Schema for Json<T> {
    type Value = T;

    fn info(&self) -> Option<SchemaInfo> {
        Some(self.info.clone())
    }

    fn encode(&self, value: &T) -> Result<Bytes> {
        let encoded = serde_json::to_vec(value)
            .map_err(|error| Error::Schema(format!("cannot be written as JSON: {error}")))?;
        Ok(encoded.into())
    }

    fn decode(&self, payload: &Bytes, _version: Option<&[u8]>) -> Result<T> {
        serde_json::from_slice(payload)
            .map_err(|error| Error::Schema(format!("not a valid JSON value of this type: {error}")))
    }
}

impl<T> fmt::Debug for Json<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Json").field(&self.info.name).finish()
    }
}

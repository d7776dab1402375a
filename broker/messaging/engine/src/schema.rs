//! The schema registry of a core: it caches schemas and answers the requests of clients. [`vela_schema`] has the checks
//! and the stored format.

mod answers;
mod cache;
mod decision;
pub(crate) mod registry;
pub(super) mod request;
mod step;

pub use self::step::SchemaCheckStep;
pub(crate) use vela_schema::{
    AcceptedSchema, Schema, SchemaCheck, SchemaError, SchemaId, SchemaMetadataWrites, SchemaPolicy,
    SchemaPutOutcome, SchemaRecord, SchemaType, SchemaVersions, StoredSchema, read_version,
    version_bytes,
};

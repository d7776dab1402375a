//! The responses to GET_SCHEMA and GET_OR_CREATE_SCHEMA.

use bytes::Bytes;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use super::request::SchemaCheckResult;
use super::{read_version, version_bytes};
use crate::wire::reply;

/// Builds a GET_SCHEMA_RESPONSE command.
pub(crate) fn got(
    request_id: u64,
    schema: Option<(proto::Schema, u64)>,
    error: Option<(ServerError, String)>,
) -> BaseCommand {
    let (error, text) = error.unzip();
    let (schema, version) = schema.unzip();
    BaseCommand {
        get_schema_response: Some(proto::CommandGetSchemaResponse {
            request_id,
            error_code: error.map(|error| error as i32),
            error_message: text,
            schema,
            schema_version: version.map(version_bytes),
        }),
        ..reply::base(Type::GetSchemaResponse)
    }
}

/// Builds a GET_OR_CREATE_SCHEMA_RESPONSE command.
pub(crate) fn got_or_created(request_id: u64, decided: SchemaCheckResult) -> BaseCommand {
    let (version, error) = match decided {
        // Clients expect the field in every success: it is empty for "no schema".
        Ok(version) => (Some(version.map(version_bytes).unwrap_or_default()), None),
        Err(error) => (None, Some(error)),
    };
    let (error, text) = error.unzip();
    BaseCommand {
        get_or_create_schema_response: Some(proto::CommandGetOrCreateSchemaResponse {
            request_id,
            error_code: error.map(|error| error as i32),
            error_message: text,
            schema_version: version,
        }),
        ..reply::base(Type::GetOrCreateSchemaResponse)
    }
}

/// Parses the schema version that GET_SCHEMA asks for. Returns `Ok(None)` for the newest version,
/// `Err(true)` if the bytes are empty, and `Err(false)` if there are too few.
pub(crate) fn asked_version(bytes: Option<&Bytes>) -> Result<Option<u64>, bool> {
    match bytes {
        None => Ok(None),
        Some(bytes) if bytes.is_empty() => Err(true),
        Some(bytes) => read_version(bytes).map(Some).ok_or(false),
    }
}

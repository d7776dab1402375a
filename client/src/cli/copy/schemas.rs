//! Copies the schemas of a topic. Their version numbers may differ in the target cluster.

use super::link::{ID, RawTopicConnection};
use super::reader::StoredEntry;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::{ClusterOperationError, Result};
use crate::core::connection::base;
use crate::schema::SchemaType;
use crate::{Error, TopicName};
use bytes::Bytes;
use std::collections::BTreeMap;
use vela_proto::base_command::Type;
use vela_proto::{BaseCommand, CommandGetOrCreateSchema, Schema, ServerError};

#[derive(Default)]
pub(super) struct CopiedSchemaVersions {
    /// Maps each schema version of the source topic to the corresponding version of the target
    /// topic.
    pub(super) versions: BTreeMap<Bytes, Bytes>,
    pub(super) newest: Option<Schema>,
}

impl CopiedSchemaVersions {
    /// Registers the source topic's schema versions with the target topic, oldest first. Versions
    /// from before the schema was last deleted are left out.
    pub(super) async fn copy(
        source: &CliClusterClient,
        topic: &TopicName,
        target: &mut RawTopicConnection<'_>,
    ) -> Result<Self> {
        let (mut found, mut wanted) = (Vec::new(), None);
        loop {
            let (schema, version) = match source.client.schema(topic.as_str(), wanted.clone()).await
            {
                // Pulsar represents a schema deletion as a version without a type.
                Ok((schema, _)) if schema.kind == SchemaType::None => break,
                Ok((schema, version)) => (schema.to_proto(), wanted.unwrap_or(version)),
                Err(Error::Broker {
                    code: ServerError::TopicNotFound,
                    ..
                }) => break,
                Err(error) => return Err(ClusterOperationError::from(error).at("source: schema")),
            };
            let number = version
                .first_chunk()
                .map_or(0, |bytes| u64::from_be_bytes(*bytes));
            found.push((number, version, schema));
            let Some(before) = number.checked_sub(1) else {
                break;
            };
            wanted = Some(Bytes::copy_from_slice(&before.to_be_bytes()));
        }
        let mut schemas = Self::default();
        for (number, version, schema) in found.into_iter().rev() {
            let copy = register(target, schema.clone()).await;
            schemas.versions.insert(
                version,
                copy.map_err(|fault| fault.at(format!("schema version {number}")))?,
            );
            schemas.newest = Some(schema);
        }
        Ok(schemas)
    }

    /// Rewrites an entry's metadata for the target topic: translates the schema version and removes
    /// the id of a committed transaction. A deleted schema version is removed, because its number
    /// may denote another schema in the target topic.
    pub(super) fn translate(&self, stored: &mut StoredEntry) -> Result<()> {
        let before = stored
            .schema_version
            .as_ref()
            .filter(|version| !version.is_empty());
        let after = before.and_then(|version| self.versions.get(version));
        if before == after && !stored.in_transaction {
            return Ok(());
        }
        stored.rewrite(|metadata| {
            metadata.schema_version = after.cloned();
            (metadata.txnid_least_bits, metadata.txnid_most_bits) = (None, None);
        })
    }
}

async fn register(target: &mut RawTopicConnection<'_>, schema: Schema) -> Result<Bytes> {
    let get_or_create_schema = Some(CommandGetOrCreateSchema {
        request_id: ID,
        topic: target.topic.to_string(),
        schema,
        producer_name: Some(super::NAME.to_owned()),
    });
    target.send(&BaseCommand {
        get_or_create_schema,
        ..base(Type::GetOrCreateSchema)
    });
    let answer = target
        .answer(|command| command.get_or_create_schema_response)
        .await?;
    match answer.error_code {
        Some(_) if answer.error_code() == ServerError::IncompatibleSchema => {
            let text = format!(
                "{}. To admit it, set the target's schemaCompatibilityStrategy to ALWAYS_COMPATIBLE during the copy",
                answer.error_message()
            );
            Err(target.refused(answer.error_code(), &text))
        }
        Some(_) => Err(target.refused(answer.error_code(), answer.error_message())),
        None => Ok(answer.schema_version.unwrap_or_default()),
    }
}

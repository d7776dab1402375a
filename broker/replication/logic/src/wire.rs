//! Helpers for building protocol commands and for routing received commands to their replicator.

use vela_proto::BaseCommand;
use vela_proto::base_command::Type;
use vela_proto::command_topic_migrated::ResourceType;

/// Builds a `BaseCommand` from its type, field and body:
/// `command!(Flow, flow, CommandFlow { .. })`.
macro_rules! command {
    ($kind:ident, $field:ident, $body:expr) => {
        vela_proto::BaseCommand {
            r#type: vela_proto::base_command::Type::$kind as i32,
            $field: Some($body),
            ..Default::default()
        }
    };
}
pub(crate) use command;

/// Returns the id of the request, producer or consumer that a command refers to, or `None` if the
/// command is irrelevant to replicators.
pub(crate) fn addressee(command: &BaseCommand) -> Option<u64> {
    Some(match command.r#type() {
        Type::Success => command.success.as_ref()?.request_id,
        Type::Error => command.error.as_ref()?.request_id,
        Type::LookupResponse => command.lookup_topic_response.as_ref()?.request_id,
        Type::ProducerSuccess => command.producer_success.as_ref()?.request_id,
        Type::GetSchemaResponse => command.get_schema_response.as_ref()?.request_id,
        Type::GetOrCreateSchemaResponse => {
            command.get_or_create_schema_response.as_ref()?.request_id
        }
        Type::SendError => command.send_error.as_ref()?.producer_id,
        Type::CloseProducer => command.close_producer.as_ref()?.producer_id,
        Type::CloseConsumer => command.close_consumer.as_ref()?.consumer_id,
        Type::TopicMigrated => {
            let migrated = command.topic_migrated.as_ref()?;
            (migrated.resource_type() == ResourceType::Producer).then_some(migrated.resource_id)?
        }
        _ => return None,
    })
}

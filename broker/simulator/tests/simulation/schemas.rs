//! Schemas over the protocol, on two cores, with a metadata store that answers when the test lets it.

mod compatibility;
mod keys;
mod metadata_store;
mod turns;
mod versions;

use bytes::Bytes;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};
use vela_schema::{SchemaId, SchemaType, SchemaVersions};
use vela_test_support::memory::TornWrite;

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

fn world() -> World {
    World::new(SimulatedBrokerConfig::sized(2, 4))
}

fn avro(fields: &[&str]) -> proto::Schema {
    let fields: Vec<String> = fields
        .iter()
        .map(|field| {
            let (name, kind) = field.split_once(':').unwrap();
            match kind.strip_suffix('?') {
                Some(kind) => {
                    format!(r#"{{"name":"{name}","type":["null","{kind}"],"default":null}}"#)
                }
                None => format!(r#"{{"name":"{name}","type":"{kind}"}}"#),
            }
        })
        .collect();
    proto::Schema {
        name: "s".into(),
        schema_data: format!(
            r#"{{"type":"record","name":"R","fields":[{}]}}"#,
            fields.join(",")
        )
        .into(),
        r#type: SchemaType::Avro as i32,
        properties: Vec::new(),
    }
}

fn of(kind: SchemaType) -> proto::Schema {
    proto::Schema {
        name: "s".into(),
        r#type: kind as i32,
        ..Default::default()
    }
}

fn version(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

fn producer(topic: &str, id: u64, request_id: u64, schema: Option<proto::Schema>) -> BaseCommand {
    let mut command = say::producer(topic, id, request_id, None);
    command.producer.as_mut().unwrap().schema = schema;
    command
}

fn outcome(answer: BaseCommand, request_id: u64) -> Result<Bytes, ServerError> {
    if let Some(error) = answer.error {
        assert_eq!(error.request_id, request_id);
        assert!(!error.message.is_empty());
        return Err(ServerError::try_from(error.error).unwrap());
    }
    let opened = answer.producer_success.unwrap();
    assert_eq!(opened.request_id, request_id);
    Ok(opened.schema_version.unwrap())
}

fn get_command(topic: &str, request_id: u64, version: Option<Bytes>) -> BaseCommand {
    BaseCommand {
        get_schema: Some(proto::CommandGetSchema {
            request_id,
            topic: topic.into(),
            schema_version: version,
        }),
        ..say::base(Type::GetSchema)
    }
}

const REFUSED: ServerError = ServerError::IncompatibleSchema;

/// A world and one client of it.
struct Scene {
    world: World,
    client: ScriptedClient,
}

impl Scene {
    fn new(mut world: World, core: u16) -> Scene {
        let client = ScriptedClient::connect(&mut world, core);
        Scene { world, client }
    }

    /// The version that PRODUCER_SUCCESS names, or the error.
    fn open(
        &mut self,
        topic: &str,
        id: u64,
        schema: Option<proto::Schema>,
    ) -> Result<Bytes, ServerError> {
        let request_id = self.client.request();
        self.client
            .say(&mut self.world, &producer(topic, id, request_id, schema));
        outcome(self.client.next(&mut self.world).command, request_id)
    }

    fn subscribe(
        &mut self,
        topic: &str,
        id: u64,
        schema: Option<proto::Schema>,
    ) -> Result<(), ServerError> {
        let request_id = self.client.request();
        let mut subscribe = say::subscribe(topic, &format!("s{id}"), true, id, request_id);
        subscribe.schema = schema;
        self.client.send_subscribe(&mut self.world, subscribe);
        match self.client.next(&mut self.world).command.error {
            None => Ok(()),
            Some(error) => Err(ServerError::try_from(error.error).unwrap()),
        }
    }

    fn get(&mut self, topic: &str, version: Option<Bytes>) -> proto::CommandGetSchemaResponse {
        let request_id = self.client.request();
        self.client
            .say(&mut self.world, &get_command(topic, request_id, version));
        let answer = self
            .client
            .next(&mut self.world)
            .command
            .get_schema_response
            .unwrap();
        assert_eq!(answer.request_id, request_id);
        answer
    }

    fn create(&mut self, topic: &str, schema: proto::Schema) -> Result<Bytes, ServerError> {
        let command = say::get_or_create_schema(topic, self.client.request(), schema, None);
        self.client.say(&mut self.world, &command);
        let answer = self.client.next(&mut self.world).command;
        let answer = answer.get_or_create_schema_response.unwrap();
        match answer.error_code {
            None => Ok(answer.schema_version.unwrap()),
            Some(error) => Err(ServerError::try_from(error).unwrap()),
        }
    }
}

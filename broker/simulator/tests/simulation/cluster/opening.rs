//! How a client finds the broker of a topic, and opens a producer or a consumer there.

use vela_proto::{self as proto, BaseCommand, base_command::Type};
use vela_simulator::client::say;
use vela_simulator::cluster::{ClientSocketEnd, SimulatedCluster};

/// How long a client waits for the answer to CONNECT, LOOKUP, PRODUCER or SUBSCRIBE.
const OPENING_MS: u64 = 3000;

pub fn lookup(topic: &str) -> BaseCommand {
    let lookup = proto::CommandLookupTopic {
        topic: topic.into(),
        request_id: 1,
        ..Default::default()
    };
    BaseCommand {
        lookup_topic: Some(lookup),
        ..say::base(Type::Lookup)
    }
}

pub async fn ask(
    cluster: &SimulatedCluster,
    connection: &ClientSocketEnd,
    command: &BaseCommand,
) -> Option<BaseCommand> {
    connection.say(command);
    let answer = connection.next(cluster.servers.now() + OPENING_MS).await;
    Some(answer.ok()?.command)
}

pub async fn connect(cluster: &SimulatedCluster, url: &str) -> Option<ClientSocketEnd> {
    let is_it = |name: &str| url.starts_with(&format!("pulsar://{name}:"));
    let machine = cluster.machines.iter().find(|it| is_it(&it.name));
    let connection = machine.unwrap().process()?.connect()?;
    ask(cluster, &connection, &say::connect())
        .await?
        .connected?;
    Some(connection)
}

pub async fn connect_any(cluster: &SimulatedCluster) -> Option<ClientSocketEnd> {
    connect(
        cluster,
        &format!("pulsar://{}:", cluster.any_machine().name),
    )
    .await
}

/// Opens a producer or a consumer, on the `assigned` broker if there is one, or else on the broker
/// that a lookup returns.
pub async fn open(
    cluster: &SimulatedCluster,
    topic: &str,
    mut assigned: Option<String>,
    command: &BaseCommand,
) -> ClientSocketEnd {
    loop {
        if let Some(connection) = try_open(cluster, topic, assigned.take(), command).await {
            return connection;
        }
        cluster.servers.sleep(50 + cluster.servers.below(500)).await;
    }
}

/// Makes one attempt to open a producer or a consumer.
pub async fn try_open(
    cluster: &SimulatedCluster,
    topic: &str,
    mut url: Option<String>,
    command: &BaseCommand,
) -> Option<ClientSocketEnd> {
    if url.is_none() {
        let any = connect_any(cluster).await?;
        let answer = ask(cluster, &any, &lookup(topic)).await?;
        url = answer.lookup_topic_response?.broker_service_url;
    }
    let connection = connect(cluster, &url?).await?;
    let answer = ask(cluster, &connection, command).await?;
    (answer.success.is_some() || answer.producer_success.is_some()).then_some(connection)
}

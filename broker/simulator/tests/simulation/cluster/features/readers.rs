//! The consumers of the outputs, compactions, and readers of the compacted view.

use std::collections::BTreeSet;
use std::rc::Rc;

use vela_backup::Clock;
use vela_engine::admin::{AdminResponse, CompactionStatus, TopicRequest};
use vela_engine::name::TopicName;
use vela_proto::ServerError;
use vela_simulator::client::{DeliveredTestMessage, say, transactions as txn};

use super::super::opening::open;
use super::{COMPACTED, DELAYED, Output, Outputs, PATIENCE_MS, Pipeline};

/// Takes all outputs of a topic, and acknowledges them.
pub(super) async fn consume(pipeline: Rc<Pipeline>, topic: &'static str) {
    let (cluster, servers) = (&pipeline.cluster, &pipeline.cluster.servers);
    let subscribe = say::subscribe_command(say::subscribe(topic, "s", topic == DELAYED, 1, 1));
    let mut confirmed = BTreeSet::new();
    loop {
        let (connection, mut acks) = (open(cluster, topic, None, &subscribe).await, Vec::new());
        connection.say(&say::flow(1, 1 + servers.below(10) as u32));
        // At the end of the run, keep the connection for a long time, so that a reconnect does not
        // mask a missed timer.
        let patience = || PATIENCE_MS * if pipeline.is_ending.get() { 10 } else { 2 };
        while let Ok(incoming) = connection.next(servers.now() + patience()).await
            && incoming.command.close_consumer.is_none()
        {
            if let Some(got) = DeliveredTestMessage::from(&incoming) {
                let id = (got.ledger, got.entry);
                // A broker that was taken over does not know of later acks.
                let is_due = !confirmed.contains(&id) || servers.is_replaced(connection.broker);
                assert!(is_due, "the ack of {id:?} is lost");
                note(&pipeline, topic, &got, connection.broker);
                connection.say(&say::ack(1, vec![got.id()], false, Some(acks.len() as u64)));
                connection.say(&say::flow(1, 1));
                acks.push(id);
            }
            if let Some(response) = incoming
                .command
                .ack_response
                .filter(|it| it.error.is_none())
            {
                confirmed.insert(acks[response.request_id.unwrap() as usize]);
            }
        }
    }
}

fn note(pipeline: &Pipeline, topic: &'static str, got: &DeliveredTestMessage, broker: u64) {
    let (id, output) = ((got.ledger, got.entry), Output::of(got));
    let mut model = pipeline.model.borrow_mut();
    assert!(
        model.committing.contains(&output.txn),
        "{output:?} is delivered and not committed"
    );
    let delivered = model.delivered.entry(topic).or_default();
    let before = delivered.insert(id, output);
    assert!(
        before.is_none_or(|it| it == output),
        "{id:?} has two contents"
    );
    if topic == COMPACTED {
        let is_last = delivered.keys().next_back() == Some(&id);
        assert!(is_last || before.is_some(), "{id:?} was passed over");
    } else if let Some(process) = pipeline
        .cluster
        .processes()
        .find(|it| it.id.get() == broker)
    {
        assert!(
            output.due_ms <= process.link.wall_ms(),
            "{output:?} is early"
        );
    }
}

/// Runs one compaction. Returns `false` if a shard move or a takeover interrupted it.
pub(super) async fn compact(pipeline: &Pipeline) -> bool {
    let (cluster, name) = (&pipeline.cluster, TopicName::parse(COMPACTED).unwrap());
    let has_begun = |answer| matches!(answer, AdminResponse::Done);
    pipeline
        .ask_until(COMPACTED, TopicRequest::Compact, has_begun)
        .await;
    loop {
        cluster.servers.sleep(300).await;
        match cluster.ask(&name, TopicRequest::CompactionStatus).await {
            Some(AdminResponse::Compaction(CompactionStatus::Running)) => {}
            status => {
                return matches!(
                    status,
                    Some(AdminResponse::Compaction(CompactionStatus::Succeeded))
                );
            }
        }
    }
}

pub(super) async fn keep_compacting(pipeline: Rc<Pipeline>) {
    let servers = &pipeline.cluster.servers;
    while !pipeline.is_ending.get() {
        servers.count(match compact(&pipeline).await {
            true => "compactions",
            false => "interrupted compactions",
        });
        servers.sleep(servers.below(6000)).await;
    }
}

/// Reads the compacted view and what follows it until the last message id has nothing more, as a table view does.
pub(super) async fn read_table(pipeline: &Pipeline) -> Option<Outputs> {
    let (cluster, servers) = (&pipeline.cluster, &pipeline.cluster.servers);
    let mut reader = say::reader(COMPACTED, &format!("r{}", servers.below(u64::MAX)), 1, 1);
    reader.read_compacted = Some(true);
    let seen = pipeline
        .model
        .borrow()
        .delivered
        .get(COMPACTED)
        .and_then(|it| it.keys().next_back().copied());
    let connection = open(cluster, COMPACTED, None, &say::subscribe_command(reader)).await;
    connection.say(&say::last_message_id(1, 2));
    let (mut table, mut is_closed) = (Outputs::new(), false);
    loop {
        let Ok(incoming) = connection.next(servers.now() + 2 * PATIENCE_MS).await else {
            let is_alive = cluster
                .processes()
                .any(|it| it.id.get() == connection.broker);
            assert!(
                !pipeline.is_calm || is_closed || !is_alive,
                "a reader waits in vain"
            );
            return None;
        };
        let end = table.keys().next_back().copied();
        is_closed |= incoming.command.close_consumer.is_some();
        if let Some(error) = txn::error(&incoming.command) {
            assert!(
                !pipeline.is_calm || error != ServerError::ServiceNotReady,
                "a move fails a read"
            );
            return None;
        } else if let Some(got) = DeliveredTestMessage::from(&incoming) {
            assert!(
                end < Some((got.ledger, got.entry)),
                "{got:?} is out of order"
            );
            table.insert((got.ledger, got.entry), Output::of(&got));
            connection.say(&say::last_message_id(1, 2));
        } else if let Some(answer) = incoming.command.get_last_message_id_response {
            let id = answer.last_message_id;
            let last = (id.entry_id != u64::MAX).then_some((id.ledger_id, id.entry_id));
            // After a take-over, a topic may wait to be told an outcome again.
            assert!(
                !pipeline.is_calm || seen <= last,
                "{last:?} is before {seen:?}"
            );
            if last <= end {
                return Some(table);
            }
            connection.say(&say::flow(1, 1));
        }
    }
}

pub(super) async fn keep_reading(pipeline: Rc<Pipeline>) {
    let servers = &pipeline.cluster.servers;
    while !pipeline.is_ending.get() {
        if let Some(table) = read_table(&pipeline).await.filter(|it| !it.is_empty()) {
            pipeline.model.borrow_mut().tables.push(table);
            servers.count("tables");
        }
        servers.sleep(servers.below(5000)).await;
    }
}

//! A truncation or a trim that reports success has really deleted the entries.

use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_proto::base_command::Type;
use vela_test_support::memory::TornWrite;

use super::policies::world_with;
use vela_simulator::SimulationStep;
use vela_simulator::client::ScriptedClient;
use vela_simulator::scenario::NAMESPACE;

const FOREVER: &str =
    r#"{"retention_policies":{"retentionTimeInMinutes":-1,"retentionSizeInMB":-1}}"#;

#[test]
fn without_a_ledger_id_nothing_is_dropped_and_the_caller_is_told() {
    let mut world = world_with(&[("managedLedgerMaxEntriesPerLedger", "1")]);
    world.apply_metadata(NAMESPACE, FOREVER);
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    for sequence in 0..100 {
        client.send(&mut world, 1, sequence, "m");
        world.run_except(|step| *step == SimulationStep::Metadata);
    }
    for request in [TopicRequest::Truncate, TopicRequest::Trim] {
        let answer = world.request_topic(&topic, request);
        world.run_except(|step| *step == SimulationStep::Metadata);
        let answer = answer.try_recv().unwrap();
        assert!(matches!(answer, AdminResponse::Crowded(_)), "{answer:?}");
    }
    client.settle(&mut world);
    let receipts = client
        .kinds()
        .into_iter()
        .filter(|kind| *kind == Type::SendReceipt);
    assert_eq!(
        world.internal_stats(&topic).entries,
        receipts.count() as u64
    );
    world.expect_done(&topic, TopicRequest::Truncate);
    assert_eq!(world.internal_stats(&topic).entries, 0);
}

#[test]
fn a_publish_in_flight_does_not_keep_older_messages() {
    let mut world = world_with(&[]);
    world.apply_metadata(NAMESPACE, FOREVER);
    let topic = world.topic_on(0, "t");
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.publish(&mut world, 1, 0, "stored");
    world.disk_paused = true;
    client.send(&mut world, 1, 1, "in flight");
    world.run_until_idle();
    let answer = world.request_topic(&topic, TopicRequest::Truncate);
    world.run_until_idle();
    client.send(&mut world, 1, 2, "later");
    world.run_until_idle();
    assert!(answer.try_recv().is_err());
    world.disk_paused = false;
    world.run_until_idle();
    assert!(matches!(answer.try_recv(), Ok(AdminResponse::Done)));
    world.crash(|_, _| TornWrite::Nothing);
    assert_eq!(world.internal_stats(&topic).entries, 1);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(client.texts(&mut world), ["later"]);
}

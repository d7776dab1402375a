//! Inactive topics that hold nothing, and the setting that closes inactive topics instead of deleting them.

use vela_engine::admin::{AdminResponse, TopicRequest};

use super::policies::world_with;
use vela_simulator::World;
use vela_simulator::client::ScriptedClient;
use vela_simulator::scenario::{NAMESPACE, policies_key};

const EVERY_SECOND: (&str, &str) = ("brokerDeleteInactiveTopicsFrequencySeconds", "1");

/// Returns whether the topic still exists after a producer publishes `messages` messages and
/// disconnects.
fn stays(world: &mut World, topic: &str, messages: u64) -> bool {
    let mut client = ScriptedClient::producing(world, 0, topic);
    client.publish_many(world, 0..messages, "m");
    world.cut(client.peer);
    world.pass(5000, 500);
    !matches!(
        world.ask(topic, TopicRequest::Clients),
        Some(AdminResponse::NoTopic)
    )
}

#[test]
fn retention_does_not_keep_an_empty_topic() {
    for minutes in [60, -1] {
        let mut world = world_with(&[EVERY_SECOND]);
        let retention = format!(
            r#"{{"retention_policies":{{"retentionTimeInMinutes":{minutes},"retentionSizeInMB":-1}}}}"#
        );
        world.apply_metadata(NAMESPACE, &retention);
        let topic = world.topic_on(1, "t");
        assert!(!stays(&mut world, &topic, 0));
        assert!(stays(&mut world, &topic, 1));
    }
}

#[test]
fn retention_keeps_a_topic_that_was_emptied_and_one_that_has_its_own() {
    let mut world = world_with(&[EVERY_SECOND]);
    let for_ever = r#"{"retentionTimeInMinutes":-1,"retentionSizeInMB":-1}"#;
    let (prepared, emptied) = (world.topic_on(1, "p"), world.topic_on(1, "e"));
    world.apply_metadata(
        &policies_key(&prepared),
        format!(r#"{{"retention":{for_ever}}}"#),
    );
    assert!(stays(&mut world, &prepared, 0));
    world.apply_metadata(NAMESPACE, format!(r#"{{"retention_policies":{for_ever}}}"#));
    assert!(stays(&mut world, &emptied, 1));
    world.expect_done(&emptied, TopicRequest::Truncate);
    assert!(stays(&mut world, &emptied, 0));
}

#[test]
fn closing_wins_over_settings_and_policies_that_delete() {
    let mut world = world_with(&[EVERY_SECOND, ("brokerCloseInactiveTopicsEnabled", "true")]);
    let topic = world.topic_on(1, "t");
    assert!(stays(&mut world, &topic, 0));
    let policy = r#"{"inactive_topic_policies":{"deleteWhileInactive":true,"maxInactiveDurationSeconds":1}}"#;
    world.apply_metadata(NAMESPACE, policy);
    assert!(stays(&mut world, &topic, 1));
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(client.texts(&mut world), ["m"]);

    let non_persistent = "non-persistent://public/default/v";
    world.apply_metadata(&policies_key(non_persistent), r#"{"maxProducers":7}"#);
    assert!(!stays(&mut world, non_persistent, 1));
    assert!(world.metadata(&policies_key(non_persistent)).is_some());
}

//! Tests connecting to the target cluster, losing the connection, and closing unused connections.

use vela_engine::admin::replication::ReplicationFailureStage;
use vela_proto::command_lookup_topic_response::LookupType::{Connect, Redirect};
use vela_proto::{CommandCloseProducer, CommandTopicMigrated};

use super::rig::{Rig, SERVICE, TOPIC};
use crate::wire::command;

const OTHER: &str = "pulsar://other:6650";

#[test]
fn the_way_leads_past_a_dead_url_a_challenge_a_redirect_and_a_proxy() {
    let (mut rig, dead) = (Rig::new(), "pulsar://dead:6650");
    rig.set_urls(&[dead, SERVICE]);
    rig.down.insert(dead);
    rig.pulsar.challenges = true;
    rig.pulsar.lookups = vec![
        (Connect, "pulsar://inner:1", true),
        (Redirect, OTHER, false),
    ];
    rig.publish(&[5], 1_000);
    assert_eq!(rig.dialed, [dead, SERVICE, OTHER, SERVICE]);
    assert_eq!(rig.pulsar.logins[2].proxy_to_broker_url(), "inner:1");
    assert_eq!(rig.pulsar.logins[2].auth_data(), b"first");
    assert_eq!((rig.arrived(TOPIC), rig.wait()), (vec![0], None));
}

#[test]
fn a_port_of_another_protocol_is_reported_as_that() {
    let mut rig = Rig::new();
    rig.stuck.insert(SERVICE);
    rig.publish(&[5], 1_000);
    let link = *rig.links.keys().next().unwrap();
    rig.pump
        .received(link, "HTTP/1.1 400 Bad Request".into(), rig.now);
    rig.run(1_000);
    let state = format!("{:?}", rig.states[TOPIC]);
    assert!(state.contains("a web port"), "{state}");
}

#[test]
fn a_lookup_over_tls_is_not_followed_to_a_plain_port() {
    let mut rig = Rig::new();
    rig.set_urls(&["pulsar+ssl://service:6651"]);
    rig.publish(&[5], 1_000);
    assert_eq!(rig.dialed.len(), 1);
    assert_eq!(
        rig.wait(),
        Some((ReplicationFailureStage::Connection, None))
    );
}

#[test]
fn no_producer_is_opened_without_a_record_and_a_matching_topic() {
    let mut rig = Rig::new();
    rig.pump.set_target("b", None, rig.now);
    rig.publish(&[5], 5_000);
    assert_eq!(rig.wait(), Some((ReplicationFailureStage::Cluster, None)));
    rig.set_urls(&[SERVICE]);
    for check in [None, Some(Err("other partitions".to_owned()))] {
        rig.check = check;
        rig.run(40_000);
        assert_eq!(rig.wait(), Some((ReplicationFailureStage::Topic, None)));
        assert!(rig.pulsar.producers.is_empty());
    }
    rig.check = Some(Ok(()));
    rig.run(4_000);
    assert_eq!((rig.backlog(), rig.wait()), (0, None));
}

#[test]
fn a_closed_producer_is_opened_again_and_a_migrated_one_at_the_new_address() {
    let mut rig = Rig::new();
    rig.publish(&[5], 100);
    let (producer_id, _) = rig.pulsar.producers.pop_first().unwrap();
    let close = CommandCloseProducer {
        producer_id,
        ..Default::default()
    };
    rig.tell(&command!(CloseProducer, close_producer, close));
    rig.run(500);
    assert!(
        rig.pulsar.producers.is_empty(),
        "it is opened without an entry"
    );
    rig.publish(&[5], 500);
    let migrated = CommandTopicMigrated {
        resource_id: rig.pulsar.producers.pop_first().unwrap().0,
        broker_service_url: Some(format!("{OTHER},third:6650")),
        ..Default::default()
    };
    rig.tell(&command!(TopicMigrated, topic_migrated, migrated));
    rig.publish(&[5], 500);
    assert_eq!(rig.dialed, [SERVICE, OTHER]);
    assert_eq!(rig.arrived(TOPIC), [0, 1, 2]);
}

#[test]
fn a_silent_connection_is_replaced() {
    let mut rig = Rig::new();
    rig.publish(&[5], 100);
    rig.stuck.insert(SERVICE);
    rig.publish(&[5], 32_000);
    assert_eq!(
        rig.wait(),
        Some((ReplicationFailureStage::Connection, None))
    );
    rig.stuck.clear();
    rig.run(15_000);
    assert_eq!((rig.arrived(TOPIC), rig.wait()), (vec![0, 1], None));
}

#[test]
fn a_quiet_topic_leaves_nothing_behind_and_comes_back() {
    let mut rig = Rig::new();
    rig.publish(&[5], 125_000);
    assert!(rig.source.consumers.is_empty() && rig.pulsar.producers.is_empty());
    assert_eq!(
        (rig.links.len(), rig.account.used(), rig.pump.deadline()),
        (0, 0, None)
    );
    rig.publish(&[5], 100);
    assert_eq!((rig.arrived(TOPIC), rig.wait()), (vec![0, 1], None));
}

#[test]
fn a_cursor_that_is_removed_during_an_outage_ends_its_replicator() {
    let mut rig = Rig::new();
    rig.down.insert(SERVICE);
    rig.publish(&[5], 1_000);
    rig.source.logs.clear();
    rig.source.close_consumers();
    rig.run(65_000);
    assert_eq!((rig.account.used(), rig.pump.deadline()), (0, None));
}

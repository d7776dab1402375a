//! V5 groups whose members are connected to different brokers.

use vela_engine::PerCoreMetadataCache;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_proto::{self as proto, base_command::Type};

use vela_simulator::client::{ClientNetwork, ScriptedClient};

use super::scripted::ScriptedCluster;
use crate::layouts::{join, leave};

const T: &str = "persistent://public/default/t";

fn cluster() -> ScriptedCluster {
    let mut cluster = super::cluster();
    let (key, value) = PerCoreMetadataCache::partitioned_entry(&TopicName::parse(T).unwrap(), 6);
    cluster.put_metadata(&key, &value);
    cluster
}

fn segments(assignment: proto::ScalableConsumerAssignment) -> Vec<u64> {
    assignment.segments.iter().map(|it| it.segment_id).collect()
}

fn joined(cluster: &mut ScriptedCluster, member: &mut ScriptedClient) -> Vec<u64> {
    let answer = member
        .expect(cluster, Type::ScalableTopicSubscribeResponse)
        .command;
    segments(
        answer
            .scalable_topic_subscribe_response
            .unwrap()
            .assignment
            .unwrap(),
    )
}

fn member(cluster: &mut ScriptedCluster, at: usize, name: &str, share: &[u64]) -> ScriptedClient {
    let mut member = cluster.connect(at);
    member.say(cluster, &join(1, 1, T, name));
    assert_eq!(joined(cluster, &mut member), share);
    member
}

/// Expects exactly one assignment update for a group member, and returns its segments.
fn update(cluster: &mut ScriptedCluster, member: &mut ScriptedClient) -> Vec<u64> {
    let update = member
        .expect(cluster, Type::ScalableTopicAssignmentUpdate)
        .command;
    member.expect_silence(cluster);
    segments(update.scalable_topic_assignment_update.unwrap().assignment)
}

#[test]
fn members_at_all_brokers_share_the_segments_and_a_dead_broker_loses_its_own() {
    let mut cluster = cluster();
    let mut b = member(&mut cluster, 0, "b", &[0, 1, 2, 3, 4, 5]);
    let mut a = member(&mut cluster, 1, "a", &[0, 2, 4]);
    assert_eq!(update(&mut cluster, &mut b), [1, 3, 5]);
    // A broker that starts later knows the members.
    let late = cluster.add_broker();
    let mut c = member(&mut cluster, late, "c", &[2, 5]);
    assert_eq!(update(&mut cluster, &mut a), [0, 3]);
    assert_eq!(update(&mut cluster, &mut b), [1, 4]);

    for shard in 0..6 {
        cluster.move_shard(shard, (shard as usize + 1) % 3);
    }
    for member in [&mut a, &mut b, &mut c] {
        member.expect_silence(&mut cluster);
    }
    cluster.kill(0);
    cluster.take_over(0);
    assert_eq!(update(&mut cluster, &mut a), [0, 2, 4]);
    assert_eq!(update(&mut cluster, &mut c), [1, 3, 5]);
    assert_eq!(cluster.keys(Table::Member.all()), 2);

    a.say(&mut cluster, &leave(2, 1));
    assert_eq!(update(&mut cluster, &mut c), [0, 1, 2, 3, 4, 5]);
    cluster.cut(c.peer);
    cluster.run_until_idle();
    assert_eq!(cluster.keys(Table::Member.all()), 0);
}

#[test]
fn a_member_that_comes_back_through_another_broker_replaces_itself() {
    let mut cluster = cluster();
    let mut before = member(&mut cluster, 2, "a", &[0, 1, 2, 3, 4, 5]);
    let mut b = member(&mut cluster, 1, "b", &[1, 3, 5]);
    update(&mut cluster, &mut before);
    let mut again = member(&mut cluster, 0, "a", &[0, 2, 4]);
    b.expect_silence(&mut cluster);
    assert_eq!(cluster.keys(Table::Member.all()), 2);
    b.say(&mut cluster, &leave(2, 1));
    assert_eq!(update(&mut cluster, &mut again), [0, 1, 2, 3, 4, 5]);
    before.expect_silence(&mut cluster);
    cluster.cut(before.peer);
    again.expect_silence(&mut cluster);
    assert_eq!(cluster.keys(Table::Member.all()), 1);
}

#[test]
fn a_record_that_could_not_be_written_or_deleted_is_tried_again() {
    let mut cluster = cluster();
    let mut a = member(&mut cluster, 0, "a", &[0, 1, 2, 3, 4, 5]);
    let mut b = cluster.connect(1);
    b.say(&mut cluster, &join(1, 1, T, "b"));
    cluster.brokers[1].fails_next_metadata_write.set(true);
    b.expect_silence(&mut cluster);
    cluster.pass(1000);
    assert_eq!(joined(&mut cluster, &mut b), [1, 3, 5]);
    assert_eq!(update(&mut cluster, &mut a), [0, 2, 4]);

    b.say(&mut cluster, &leave(2, 1));
    cluster.brokers[1].fails_next_metadata_write.set(true);
    a.expect_silence(&mut cluster);
    cluster.pass(1000);
    assert_eq!(update(&mut cluster, &mut a), [0, 1, 2, 3, 4, 5]);
}

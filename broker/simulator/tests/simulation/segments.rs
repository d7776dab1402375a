//! Scalable topics in the engine: cursors from the metadata, marks of drained segments, buckets, and lists.

mod renewals;

use vela_engine::admin::{
    AdminResponse, ScalableTopicSegmentUsage, SubscriptionRequest, TopicRequest,
};
use vela_engine::scalable::{LayoutChange, ScalableTopic};
use vela_proto::command_subscribe::{InitialPosition, SubType};
use vela_proto::command_watch_scalable_topics_update::Event;
use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say, transactions as txn};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

use super::retention::MINUTE;
use super::topic_model::coordinate;

const TOPIC: &str = "topic://public/default/t";
const RECORD: &str = "scalable/public/default/t";
const MARK: &str = "scalable-drained/public/default/t/0/s";
const PARENT: &str = "segment://public/default/t/0000-ffff-0";
const LOW: &str = "segment://public/default/t/0000-7fff-1";

fn world() -> World {
    let mut world = World::new(SimulatedBrokerConfig::sized(2, 4));
    world.apply_metadata(RECORD, ScalableTopic::new(1, 4, 0).write());
    world
}

fn split_record() -> String {
    record_of_split_at(0)
}

fn record_of_split_at(wall_ms: u64) -> String {
    ScalableTopic::new(1, 4, 0)
        .changed(LayoutChange::Split(0), wall_ms)
        .unwrap()
        .write()
}

fn split(world: &mut World) {
    world.terminate(PARENT).unwrap().unwrap();
    world.apply_metadata(RECORD, record_of_split_at(world.now.wall_ms));
}

fn at_latest(topic: &str, shared: bool) -> proto::CommandSubscribe {
    let mut subscribe = say::subscribe(topic, "s", shared, 1, 100);
    subscribe.initial_position = Some(InitialPosition::Latest as i32);
    subscribe
}

fn backlog(world: &mut World, topic: &str) -> u64 {
    world.stats(topic).subscriptions["s"].backlog
}

/// The segments of the last assignment that a member has got.
fn assigned(world: &mut World, member: &mut ScriptedClient) -> Vec<u64> {
    member.settle(world);
    let assignments = std::mem::take(&mut member.inbox)
        .into_iter()
        .filter_map(|it| {
            let joined = it
                .command
                .scalable_topic_subscribe_response
                .and_then(|it| it.assignment);
            joined.or(it
                .command
                .scalable_topic_assignment_update
                .map(|it| it.assignment))
        });
    assignments
        .last()
        .unwrap()
        .segments
        .iter()
        .map(|it| it.segment_id)
        .collect()
}

#[test]
fn a_lookup_creates_a_topic_unless_an_ordinary_one_has_its_name() {
    let mut world = World::new(SimulatedBrokerConfig::sized(2, 4));
    let mut clients = [0, 1].map(|core| ScriptedClient::connect(&mut world, core));
    clients
        .iter()
        .for_each(|it| it.say(&mut world, &say::layout(1, TOPIC)));
    for client in &mut clients {
        let update = client
            .expect(&mut world, Type::ScalableTopicUpdate)
            .command
            .scalable_topic_update
            .unwrap();
        assert_eq!(update.dag.unwrap().segments[0].entry_bucket_splits.len(), 3);
    }
    assert!(world.metadata(RECORD).is_some());
    let mut client = ScriptedClient::producing(&mut world, 0, "old");
    client.say(&mut world, &say::layout(1, "topic://public/default/old"));
    let update = client
        .expect(&mut world, Type::ScalableTopicUpdate)
        .command
        .scalable_topic_update
        .unwrap();
    assert!(update.message().contains("/migrate"), "{update:?}");
    client.say(&mut world, &say::producer("t", 2, 7, None));
    assert_eq!(client.error(&mut world, 7).0, ServerError::NotAllowedError);
}

#[test]
fn a_seal_closes_no_producer_and_refuses_its_sends() {
    let mut world = world();
    let mut producer = ScriptedClient::producing(&mut world, 0, PARENT);
    split(&mut world);
    producer.expect_silence(&mut world);
    producer.send(&mut world, 1, 0, "m");
    assert_eq!(
        producer.send_error(&mut world).error(),
        ServerError::TopicTerminatedError
    );
    producer.close_producer(&mut world, 1);
}

#[test]
fn a_subscription_that_only_a_sealed_segment_was_asked_for_gets_what_its_children_take_from_then_on()
 {
    let mut world = world();
    ScriptedClient::producing(&mut world, 0, PARENT);
    split(&mut world);
    let mut producer = ScriptedClient::producing(&mut world, 0, LOW);
    producer.publish(&mut world, 1, 0, "before");
    ScriptedClient::connect(&mut world, 1).subscribe_with(&mut world, at_latest(PARENT, false));
    producer.publish(&mut world, 1, 1, "after");
    world.restart_or_crash(false);
    assert_eq!(backlog(&mut world, LOW), 1);
}

#[test]
fn a_subscription_that_is_stored_after_a_split_which_its_core_had_not_seen_misses_nothing_of_the_children()
 {
    let mut world = world();
    let mut consumer = ScriptedClient::connect(&mut world, 0);
    consumer.send_subscribe(&mut world, at_latest(PARENT, true));
    world.run_except(|step| *step == SimulationStep::Metadata);
    world.put_metadata(RECORD, split_record().as_bytes());
    consumer.success(&mut world, 100);
    let key = "scalable-subscription/public/default/t/s";
    assert_eq!(world.metadata(key).unwrap(), r#"{"queue":true,"since":1}"#);
    ScriptedClient::producing(&mut world, 1, LOW).publish(&mut world, 1, 0, "m");
    assert_eq!(backlog(&mut world, LOW), 1);
    // The scalable topic's metadata alone has caused the parent segment to be sealed, as after a
    // restore.
    assert!(world.internal_stats(PARENT).terminated);
}

#[test]
fn an_opening_waits_for_a_layout_that_its_core_has_not_seen_but_not_for_ever() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::producer(LOW, 1, 5, None));
    client.say(
        &mut world,
        &say::producer("segment://public/default/t/0000-ffff-9", 2, 6, None),
    );
    client.expect_silence(&mut world);
    world.elapse(1500);
    world.apply_metadata(RECORD, split_record());
    assert_eq!(client.producer_success(&mut world).request_id, 5);
    world.elapse(750);
    assert_eq!(client.error(&mut world, 6).0, ServerError::TopicNotFound);
    // A segment name with an existing id but a different hash range does not exist.
    client.say(
        &mut world,
        &say::producer("segment://public/default/t/0000-ffff-1", 3, 7, None),
    );
    assert_eq!(client.error(&mut world, 7).0, ServerError::TopicNotFound);
}

#[test]
fn a_subscription_that_cannot_be_stored_gets_no_cursor_and_an_error_that_clients_retry() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.send_subscribe(&mut world, at_latest(PARENT, true));
    world.fail_next_write("the disk is full");
    world.run_until_idle();
    world.elapse(2250);
    assert_eq!(
        client.error(&mut world, 100).0,
        ServerError::ServiceNotReady
    );
    assert!(world.stats(PARENT).subscriptions.is_empty());
    client.subscribe_with(&mut world, at_latest(PARENT, true));
    client.say(&mut world, &say::unsubscribe(1, 9, false));
    assert_eq!(client.error(&mut world, 9).0, ServerError::NotAllowedError);
}

#[test]
fn a_group_gets_the_children_when_its_last_ack_is_committed_and_the_parent_again_after_a_seek() {
    let mut world = world();
    let (mut member, mut consumer) = (
        ScriptedClient::connect(&mut world, 0),
        ScriptedClient::connect(&mut world, 1),
    );
    consumer.subscribe_with(&mut world, at_latest(PARENT, false));
    ScriptedClient::producing(&mut world, 0, PARENT).publish(&mut world, 1, 0, "m");
    split(&mut world);
    member.say(&mut world, &say::join_group(1, 1, TOPIC, "s", "a"));
    assert_eq!(assigned(&mut world, &mut member), [0]);
    let message = consumer.receive(&mut world, 1, 10).remove(0);
    world.disk_paused = true;
    consumer.say(&mut world, &say::ack(1, vec![message.id()], true, None));
    member.expect_silence(&mut world);
    assert_eq!(world.metadata(MARK), None);
    world.disk_paused = false;
    world.fail_next_write("etcd has no leader");
    member.expect_silence(&mut world);
    world.elapse(2000);
    assert_eq!(assigned(&mut world, &mut member), [1, 2]);

    world.cut(consumer.peer);
    world.run_until_idle();
    let (name, request) = ("s".to_owned(), SubscriptionRequest::ResetToTime(0));
    world.expect_done(PARENT, TopicRequest::Subscription { name, request });
    assert_eq!(assigned(&mut world, &mut member), [0]);
}

#[test]
fn a_sealed_segment_is_needed_by_a_backlog_a_reader_and_a_retention_and_by_nothing_else() {
    let mut world = world();
    let is_needed = |world: &mut World| usage(world).is_needed;
    let mut client = ScriptedClient::producing(&mut world, 0, PARENT);
    client.subscribe_with(&mut world, at_latest(PARENT, true));
    assert!(is_needed(&mut world));
    client.publish(&mut world, 1, 0, "m");
    split(&mut world);
    assert!(is_needed(&mut world));
    let messages = client.receive(&mut world, 1, 10);
    client.ack_all(&mut world, 1, &messages);
    assert!(!is_needed(&mut world));
    // A queue (Shared) consumer needs no "drained" mark in the metadata store.
    assert_eq!(world.metadata(MARK), None);
    client.subscribe_with(&mut world, say::reader(PARENT, "r", 2, 101));
    assert!(is_needed(&mut world));
    client.close_consumer(&mut world, 2);
    assert!(!is_needed(&mut world));
    let retention = r#"{"retention":{"retentionTimeInMinutes":-1,"retentionSizeInMB":-1}}"#;
    world.apply_metadata("topic-policies/persistent/public/default/t", retention);
    assert!(is_needed(&mut world));
}

#[test]
fn a_reader_keeps_a_sealed_segment_no_longer_than_the_retention() {
    let mut world = unloading_world();
    let mut client = ScriptedClient::producing(&mut world, 0, PARENT);
    client.subscribe_with(&mut world, say::reader(PARENT, "r", 2, 101));
    client.publish(&mut world, 1, 0, "m");
    split(&mut world);
    world.pass(31 * MINUTE, MINUTE);
    assert!(usage(&mut world).is_needed);
    super::retention::retain(&mut world, "persistent://public/default/t", (30, -1));
    assert!(!usage(&mut world).is_needed);
}

#[test]
fn a_sealed_segment_waits_seven_days_for_a_first_subscription() {
    let mut world = unloading_world();
    let mut client = ScriptedClient::producing(&mut world, 0, PARENT);
    client.publish(&mut world, 1, 0, "m");
    split(&mut world);
    world.cut(client.peer);
    world.pass(167 * 60 * MINUTE, 60 * MINUTE);
    assert!(usage(&mut world).is_needed);
    world.pass(120 * MINUTE, 60 * MINUTE);
    assert!(!usage(&mut world).is_needed);
}

/// A world whose topics leave memory with their last client.
fn unloading_world() -> World {
    let mut config = SimulatedBrokerConfig::sized(2, 1);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.unload_at_once(true);
    let mut world = World::new(config);
    world.apply_metadata(RECORD, ScalableTopic::new(1, 4, 0).write());
    world
}

/// Uses a subscription, publishes a message, and then disconnects for `minutes_away` minutes.
fn visit(world: &mut World, subscription: &str, minutes_away: u64) {
    let mut client = ScriptedClient::producing(world, 0, PARENT);
    client.subscribe(world, PARENT, subscription, false, 1);
    client.publish(world, 1, 0, "m");
    world.cut(client.peer);
    world.pass(minutes_away * MINUTE, MINUTE);
}

fn register(world: &mut World, subscription: &str, properties: &str) {
    world.apply_metadata(
        &format!("scalable-subscription/public/default/t/{subscription}"),
        format!(r#"{{"queue":false,"since":0,"properties":[{properties}]}}"#),
    );
}

fn usage(world: &mut World) -> ScalableTopicSegmentUsage {
    match world.ask(PARENT, TopicRequest::Usage) {
        Some(AdminResponse::Usage(usage)) => usage,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_idle_segment_keeps_the_absence_of_each_subscription_when_it_gets_another() {
    let mut world = unloading_world();
    visit(&mut world, "c", 58);
    visit(&mut world, "b", 5);
    register(&mut world, "a", "");
    usage(&mut world);
    let policy = r#"{"subscriptionExpirationTimeInMinutes":60}"#;
    world.apply_metadata("topic-policies/persistent/public/default/t", policy);
    assert_eq!(usage(&mut world).expired, ["c"]);
}

#[test]
fn an_idle_segment_follows_a_seal_and_drops_a_mark_that_are_newer_than_its_log() {
    let mut world = unloading_world();
    visit(&mut world, "s", 5);
    world.apply_metadata(RECORD, split_record());
    usage(&mut world);
    world.pass(5 * MINUTE, MINUTE);
    assert!(usage(&mut world).is_terminated);
    world.apply_metadata(MARK, "");
    usage(&mut world);
    world.elapse(2000);
    assert_eq!(world.metadata(MARK), None);
}

#[test]
fn an_idle_segment_is_not_loaded_while_its_new_cursors_do_not_fit() {
    let mut world = unloading_world();
    visit(&mut world, "s", 5);
    let large = format!(r#"["k","{}"]"#, "v".repeat(60_000));
    (0..200).for_each(|it| register(&mut world, &it.to_string(), &large));
    let account = world.account();
    account.set_limit(64 << 20);
    account.set_other(account.full_mark() + (1 << 20) - account.needed());
    let answer = world.ask(PARENT, TopicRequest::Stats { oldest: false });
    assert!(
        matches!(answer, Some(AdminResponse::Crowded(_))),
        "{answer:?}"
    );
    account.set_other(0);
    assert_eq!(world.stats(PARENT).subscriptions.len(), 201);
}

fn by_bucket(id: u64, name: &str, starts: &[i32]) -> proto::CommandSubscribe {
    let ends = starts.iter().skip(1).map(|next| next - 1).chain([0xffff]);
    let ranges = starts
        .iter()
        .zip(ends)
        .map(|(&start, end)| proto::IntRange { start, end });
    proto::CommandSubscribe {
        sub_type: SubType::KeyShared as i32,
        consumer_name: Some(name.into()),
        key_shared_meta: Some(say::buckets(ranges.collect())),
        ..say::subscribe(PARENT, "s", false, id, 100 + id)
    }
}

#[test]
fn a_bucket_changes_hands_as_a_whole_when_its_holder_has_acknowledged_all_of_it() {
    let mut world = world();
    let mut client = ScriptedClient::producing(&mut world, 0, PARENT);
    let send = |world: &mut World, client: &mut ScriptedClient, hash: Option<u32>, key: &str| {
        let (entry_hash_min, partition_key) = (hash, Some(key.to_owned()));
        let metadata = proto::MessageMetadata {
            entry_hash_min,
            partition_key,
            ..Default::default()
        };
        world.feed(
            client.peer,
            &say::send_metadata(1, metadata, key.as_bytes()),
        );
        client.receipt(world);
    };
    client.subscribe_with(&mut world, by_bucket(1, "a", &[0, 0x8000]));
    send(&mut world, &mut client, Some(0x9000), "held");
    let held = client.receive(&mut world, 1, 10);
    client.subscribe_with(&mut world, by_bucket(2, "b", &[0, 0x8000]));
    client.flow(&mut world, 2, 10);
    send(&mut world, &mut client, Some(0xa000), "waits");
    send(&mut world, &mut client, Some(0), "low");
    // Without `entry_hash_min`, the low 16 bits of the key's hash decide: 0x0125 and 0xfa47.
    send(&mut world, &mut client, None, "key1");
    send(&mut world, &mut client, None, "hello");
    assert_eq!(
        client.deliveries(&mut world),
        [(1, "low".into()), (1, "key1".into())]
    );
    client.ack_all(&mut world, 1, &held);
    assert_eq!(
        client.deliveries(&mut world),
        [(2, "waits".into()), (2, "hello".into())]
    );
    client.send_subscribe(&mut world, by_bucket(3, "c", &[0, 0x4000]));
    assert_eq!(
        client.error(&mut world, 103).0,
        ServerError::ConsumerAssignError
    );
}

pub(crate) fn watch(namespace: &str, filters: &[(&str, &str)]) -> BaseCommand {
    let pair = |(key, value): &(&str, &str)| proto::KeyValue {
        key: (*key).into(),
        value: (*value).into(),
    };
    BaseCommand {
        watch_scalable_topics: Some(proto::CommandWatchScalableTopics {
            watch_id: 1,
            namespace: namespace.into(),
            property_filters: filters.iter().map(pair).collect(),
            current_hash: None,
        }),
        ..say::base(Type::WatchScalableTopics)
    }
}

/// The added and the removed topics of the next update.
pub(crate) fn listed(world: &mut World, client: &mut ScriptedClient) -> [Vec<String>; 2] {
    let update = client
        .expect(world, Type::WatchScalableTopicsUpdate)
        .command;
    match update.watch_scalable_topics_update.unwrap().event.unwrap() {
        Event::Snapshot(snapshot) => [snapshot.topics, Vec::new()],
        Event::Diff(diff) => [diff.added, diff.removed],
    }
}

#[test]
fn a_watcher_hears_of_the_topics_with_its_properties_and_not_of_their_layouts() {
    let mut world = world();
    let [mut all, mut red] = [0, 1].map(|core| ScriptedClient::connect(&mut world, core));
    all.say(&mut world, &watch("public/default", &[]));
    red.say(&mut world, &watch("public/default", &[("colour", "red")]));
    assert_eq!(listed(&mut world, &mut all), [vec![TOPIC], vec![]]);
    assert_eq!(listed(&mut world, &mut red), [[""; 0]; 2]);
    let (key, name) = ("scalable/public/default/u", "topic://public/default/u");
    let mut topic = ScalableTopic::new(1, 4, 0);
    topic.properties.insert("colour".into(), "red".into());
    world.apply_metadata(key, topic.write());
    world.apply_metadata("scalable/public/default2/u", topic.write());
    world.apply_metadata(RECORD, split_record());
    world.delete_metadata(key);
    for client in [&mut all, &mut red] {
        assert_eq!(listed(&mut world, client), [vec![name], vec![]]);
        assert_eq!(listed(&mut world, client), [vec![], vec![name]]);
        client.expect_silence(&mut world);
    }
}

#[test]
fn producers_hear_of_a_seal_only_with_the_children() {
    let world = &mut world();
    let (mut old, mut new) = (
        ScriptedClient::producing(world, 0, PARENT),
        ScriptedClient::connect(world, 1),
    );
    world.terminate(PARENT).unwrap().unwrap();
    old.send(world, 1, 0, "m");
    new.say(world, &say::producer(PARENT, 1, 5, None));
    world.pass(10_000, 500);
    old.expect_silence(world);
    new.expect_error(world, 5, ServerError::ServiceNotReady);
    new.say(world, &say::producer(PARENT, 1, 6, None));
    new.expect_silence(world);
    world.apply_metadata(RECORD, split_record());
    assert_eq!(
        old.send_error(world).error(),
        ServerError::TopicTerminatedError
    );
    new.expect_error(world, 6, ServerError::TopicTerminatedError);
}

#[test]
fn neither_a_delay_nor_a_cut_message_keeps_a_stream_on_a_sealed_segment() {
    for shares in [false, true] {
        let world = &mut world();
        let (mut client, mut subscribe) = (
            ScriptedClient::producing(world, 0, PARENT),
            at_latest(PARENT, false),
        );
        if shares {
            subscribe.sub_type = SubType::KeyShared as i32;
            subscribe.key_shared_meta = Some(say::buckets(vec![proto::IntRange {
                start: 0,
                end: 65_535,
            }]));
        }
        client.subscribe_with(world, subscribe);
        let delayed = proto::MessageMetadata {
            deliver_at_time: Some(i64::MAX),
            ..Default::default()
        };
        let cut = proto::MessageMetadata {
            uuid: Some("u".into()),
            chunk_id: Some(0),
            num_chunks_from_msg: Some(2),
            ..Default::default()
        };
        [delayed, cut]
            .into_iter()
            .for_each(|it| client.send_metadata(world, it, b"m"));
        let got = client.receive(world, 1, 10);
        split(world);
        assert_eq!((got.len(), world.metadata(MARK)), (1, None));
        assert_eq!(
            client
                .last_message_id(world, 1, 50)
                .last_message_id
                .entry_id,
            0
        );
        client.ack_all(world, 1, &got[..1]);
        assert!(world.metadata(MARK).is_some());
    }
}

#[test]
fn a_split_by_hand_keeps_a_fence_and_the_deletion_of_a_key() {
    let format = Some(vela_log::Format::NEWEST);
    let world = &mut World::new(SimulatedBrokerConfig {
        format,
        ..SimulatedBrokerConfig::default()
    });
    world.apply_metadata(RECORD, ScalableTopic::new(1, 4, 0).write());
    let claim = |client: &mut ScriptedClient, world: &mut World, topic: &str, id: u64| {
        let mut command = say::producer(topic, id, id, None);
        command
            .producer
            .as_mut()
            .unwrap()
            .set_producer_access_mode(proto::ProducerAccessMode::ExclusiveWithFencing);
        client.say(world, &command);
        client.next(world).command.producer_success?.topic_epoch
    };
    let [old, new] = &mut [0, 1].map(|core| ScriptedClient::connect(world, core));
    assert_eq!(
        [claim(old, world, PARENT, 2), claim(new, world, PARENT, 2)],
        [Some(0), Some(1)]
    );
    let name = vela_engine::name::TopicName::parse("t").unwrap();
    let split = async |it: &vela_control::ControlPlane| {
        vela_control::scalable::change(it, &name, None, LayoutChange::Split(0)).await
    };
    vela_simulator::control::call(world, split, |_| true)
        .unwrap()
        .unwrap();
    assert_eq!(
        [claim(new, world, LOW, 1), claim(old, world, LOW, 1)],
        [Some(2), None]
    );

    new.publish_keyed(world, 0, "deleted", "");
    world.expect_done(LOW, TopicRequest::Compact);
    new.subscribe_with(
        world,
        proto::CommandSubscribe {
            read_compacted: Some(true),
            ..say::reader(LOW, "r", 1, 9)
        },
    );
    assert_eq!(new.receive_texts(world, 1, 10), [""]);
}

#[test]
fn a_stream_has_drained_a_segment_when_it_selects_nothing_of_the_rest() {
    let world = &mut world();
    world.configure(|it| it.selectors_enabled = true);
    let (mut consumer, mut command) = (ScriptedClient::connect(world, 0), at_latest(PARENT, false));
    command.metadata = crate::selectors::selecting("JMSXGroupSeq = 1");
    consumer.subscribe_with(world, command);
    ScriptedClient::producing(world, 0, PARENT).publish_many(world, 0..3, "m");
    let got = consumer.receive(world, 1, 10);
    split(world);
    assert_eq!((got.len(), backlog(world, PARENT)), (1, 3));
    consumer.say(world, &say::ack(1, vec![got[0].id()], true, None));
    world.run_until_idle();
    assert!(world.metadata(MARK).is_some());
}

#[test]
fn a_reader_learns_the_end_of_a_sealed_segment_when_its_transactions_have_ended() {
    let world = &mut world();
    let open = txn::opened(&coordinate(world, &txn::begin(0, 600_000)));
    let mut client = ScriptedClient::producing(world, 0, PARENT);
    coordinate(world, &txn::add_topics(open, &[PARENT.into()]));
    world.feed(client.peer, &txn::send(open, 1, 1, "m"));
    let (_, _, entry) = client.receipt(world);
    split(world);
    client.subscribe_with(world, say::reader(PARENT, "r", 1, 8));
    client.say(world, &say::last_message_id(1, 9));
    client.expect_silence(world);
    coordinate(world, &txn::end(open, true));
    let answer = client.next(world).command.get_last_message_id_response;
    assert_eq!(answer.unwrap().last_message_id.entry_id, entry);
}

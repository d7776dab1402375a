//! Replication of subscription state between two Vela clusters, for cases that the randomized topic
//! model does not cover.

use vela_engine::admin::{CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::{Format, Position};
use vela_simulator::SimulatedBrokerConfig;
use vela_simulator::client::{DeliveredTestMessage, ScriptedClient, say, transactions as txn};
use vela_simulator::regions::SimulatedRegions;
use vela_simulator::scenario::policies_key;
use vela_test_support::memory::TornWrite;

use super::{PATIENCE, TOPIC, TOPICS, publish, stored, subscribed};
use crate::topic_model::coordinate;

const FIRST: CursorResetTarget = CursorResetTarget {
    position: Position::EARLIEST,
    batch_index: -1,
    excluded: false,
};

fn two_regions() -> SimulatedRegions {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    (config.format, config.audits) = (Some(Format::NEWEST), false);
    config.settings.keep_alive_interval_seconds = 0;
    config.settings.selectors_enabled = true;
    subscribed(2, &config)
}

fn admin(regions: &mut SimulatedRegions, region: usize, name: &str, request: SubscriptionRequest) {
    regions.world(region).expect_done(
        TOPIC,
        TopicRequest::Subscription {
            name: name.into(),
            request,
        },
    );
    regions.pass(10_000, 500);
}

fn create(regions: &mut SimulatedRegions, region: usize, position: Position) {
    let at = CursorResetTarget { position, ..FIRST };
    admin(
        regions,
        region,
        "r",
        SubscriptionRequest::Create {
            at,
            properties: Vec::new(),
            create_topic: true,
        },
    );
}

fn replicate(regions: &mut SimulatedRegions, region: usize) {
    admin(
        regions,
        region,
        "r",
        SubscriptionRequest::SetReplicated(true),
    );
}

/// Consumes a region's backlog, acknowledges the messages for which `finishes` is true, and returns
/// all received payloads.
fn work(
    regions: &mut SimulatedRegions,
    region: usize,
    finishes: impl Fn(&str) -> bool,
) -> Vec<String> {
    let world = regions.world(region);
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, TOPIC, "r", true, 1, 1_000_000);
    let got = client.messages(world);
    let done = got
        .iter()
        .filter(|it| finishes(&it.text()))
        .map(DeliveredTestMessage::id);
    client.say(world, &say::ack(1, done.collect(), false, None));
    client.close_consumer(world, 1);
    got.iter().map(DeliveredTestMessage::text).collect()
}

fn backlog(regions: &mut SimulatedRegions, region: usize) -> Vec<String> {
    regions.pass(10_000, 500);
    work(regions, region, |_| false)
}

#[test]
fn a_subscription_follows_only_once_it_is_replicated_on_its_own_side() {
    let regions = &mut two_regions();
    (0..2).for_each(|region| create(regions, region, Position::EARLIEST));
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2", "3"]);
    work(regions, 0, |it| it != "2");
    assert_eq!(backlog(regions, 1), ["1", "2", "3"]);
    replicate(regions, 1);
    assert_eq!(backlog(regions, 1), ["2"]);
}

#[test]
fn a_start_at_the_latest_moves_no_existing_subscription_but_is_the_start_of_a_copy() {
    for (starter, exists) in [(0, false), (1, false), (0, true), (1, true)] {
        let regions = &mut two_regions();
        publish(regions, TOPIC, &["1"]);
        create(regions, starter, Position::LATEST);
        if exists {
            create(regions, 1 - starter, Position::EARLIEST);
            replicate(regions, 1 - starter);
        }
        publish(regions, TOPIC, &["2"]);
        replicate(regions, starter);
        assert_eq!(
            backlog(regions, 1 - starter),
            ["1", "2"][usize::from(!exists)..]
        );
    }
}

#[test]
fn nothing_is_inferred_of_entries_that_the_sender_has_trimmed() {
    for consumer in 0..2 {
        let regions = &mut two_regions();
        regions
            .world(consumer)
            .configure(|it| it.managed_ledger_max_entries_per_ledger = 1);
        (0..2).for_each(|region| create(regions, region, Position::EARLIEST));
        admin(
            regions,
            consumer,
            "all",
            SubscriptionRequest::Delete { force: false },
        );
        publish(regions, TOPIC, &["1", "2", "3"]);
        work(regions, consumer, |it| it != "3");
        assert_eq!(stored(regions, consumer, TOPIC), ["3"]);
        (0..2).for_each(|region| replicate(regions, region));
        assert_eq!(backlog(regions, 1 - consumer), ["1", "2", "3"]);
    }
}

#[test]
fn an_open_transaction_does_not_hold_the_backlog_before_it() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2"]);
    let world = regions.world(0);
    let open = txn::opened(&coordinate(world, &txn::begin(0, 600_000)));
    coordinate(world, &txn::add_topics(open, &[TOPIC.into()]));
    let mut producer = ScriptedClient::producing(world, 0, TOPIC);
    world.feed(producer.peer, &txn::send(open, 1, 1, "open"));
    producer.receipt(world);
    work(regions, 0, |it| it == "1");
    assert_eq!(backlog(regions, 0), ["2"]);
}

#[test]
fn a_comparison_does_not_undo_a_seek() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2"]);
    admin(regions, 0, "r", SubscriptionRequest::SkipAll);
    assert!(backlog(regions, 1).is_empty());
    admin(regions, 0, "r", SubscriptionRequest::ResetTo(FIRST));
    regions
        .world(1)
        .expect_done(TOPIC, TopicRequest::CompareTargets);
    assert_eq!(backlog(regions, 0), ["1", "2"]);
}

#[test]
fn thousands_of_holes_among_the_messages_of_two_regions_travel_despite_crashes() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    let producers = [0, 1].map(|region| ScriptedClient::producing(regions.world(region), 0, TOPIC));
    for n in 0..20_000 {
        let region = n as usize / 20 % 2;
        producers[region].send(regions.world(region), 1, n, &n.to_string());
        if n % 20 == 19 {
            regions.pass(10, 10);
        }
    }
    for (region, digits) in [(0, ['1', '4', '7']), (1, ['2', '5', '9'])] {
        regions.pass(10_000, 500);
        let mut left = work(regions, region, |it| it.ends_with(digits));
        left.retain(|it| !it.ends_with(digits));
        (0..2).for_each(|each| regions.crash(each, |_, _| TornWrite::Nothing));
        let mut found = backlog(regions, 1 - region);
        [&mut left, &mut found].into_iter().for_each(|it| it.sort());
        assert!(
            found == left && left.len() == 14_000 - 6000 * region,
            "{} of {}",
            found.len(),
            left.len()
        );
    }
}

#[test]
fn a_reset_of_the_replicator_fills_the_gap_of_a_rebuilt_region() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2"]);
    work(regions, 0, |it| it == "1");
    regions.pass(PATIENCE, 1000);
    regions.replace(1);
    publish(regions, TOPIC, &["3"]);
    assert_eq!(stored(regions, 1, TOPIC), ["3"]);
    admin(
        regions,
        0,
        "pulsar.repl.b",
        SubscriptionRequest::ResetTo(FIRST),
    );
    assert_eq!(stored(regions, 1, TOPIC), ["3", "1", "2"]);
    assert_eq!(backlog(regions, 1), ["3", "2"]);
}

#[test]
fn filling_a_gap_does_not_repeat_acknowledgments_that_a_seek_has_revoked() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2"]);
    work(regions, 0, |_| true);
    regions.pass(PATIENCE, 1000);
    (0..2).for_each(|region| admin(regions, region, "r", SubscriptionRequest::ResetTo(FIRST)));
    regions.replace(1);
    publish(regions, TOPIC, &["3"]);
    let fill = SubscriptionRequest::ResetTo(FIRST);
    admin(regions, 0, "pulsar.repl.b", fill);
    assert_eq!(backlog(regions, 1), ["3", "1", "2"]);
}

#[test]
fn a_publish_rate_on_the_target_slows_only_its_topic() {
    let regions = &mut two_regions();
    let rate =
        r#"{"publishRate":{"publishThrottlingRateInMsg":10,"publishThrottlingRateInByte":-1}}"#;
    regions.world(1).apply_metadata(&policies_key(TOPIC), rate);
    publish(regions, TOPIC, &[&*"x".repeat(2000); 1000]);
    publish(regions, TOPICS[1], &["other"]);
    assert_eq!(stored(regions, 1, TOPICS[1]), ["other"]);
    assert!(stored(regions, 1, TOPIC).len() < 500);
    regions.pass(PATIENCE, 1000);
    assert_eq!(stored(regions, 1, TOPIC).len(), 1000);
}

#[test]
fn a_topic_that_is_deleted_on_the_target_returns_only_for_a_message() {
    let regions = &mut two_regions();
    publish(regions, TOPIC, &["1"]);
    regions
        .world(1)
        .expect_done(TOPIC, TopicRequest::Delete { force: true });
    regions.pass(PATIENCE, 1000);
    assert!(matches!(
        regions.world(1).ask(TOPIC, TopicRequest::Clients),
        Some(vela_engine::admin::AdminResponse::NoTopic)
    ));
    publish(regions, TOPIC, &["2"]);
    assert_eq!(stored(regions, 1, TOPIC), ["2"]);
}

#[test]
fn replicators_and_markers_do_not_keep_a_consumer_with_a_schema_out() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    for region in 0..2 {
        let (world, mut command) = (
            regions.world(region),
            say::subscribe(TOPIC, "r", true, 1, 1),
        );
        assert!(world.stats(TOPIC).storage_size > 0);
        command.schema.get_or_insert_default().r#type = vela_proto::schema::Type::String as i32;
        ScriptedClient::connect(world, 0).subscribe_with(world, command);
        // The consumer has registered nothing, and the replicator does not stand in the way of exclusive access.
        let (mut client, mut command) = (
            ScriptedClient::connect(world, 0),
            say::producer(TOPIC, 1, 1, None),
        );
        let producer = command.producer.as_mut().unwrap();
        producer.schema.get_or_insert_default().r#type = vela_proto::schema::Type::Int32 as i32;
        producer.producer_access_mode = Some(vela_proto::ProducerAccessMode::Exclusive as i32);
        client.say(world, &command);
        client.producer_success(world);
    }
}

#[test]
fn an_id_of_another_cluster_passes_no_message() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    publish(regions, TOPIC, &["1"]);
    regions.crash(0, |_, _| TornWrite::All);
    let world = regions.world(0);
    let mut producer = ScriptedClient::producing(world, 0, TOPIC);
    producer.send(world, 1, 0, "2");
    let (_, last, _) = producer.receipt(world);
    for foreign in [say::id(last - 1, 7), say::id(last + 1, 7)] {
        let mut client = ScriptedClient::connect(world, 0);
        client.consume(world, TOPIC, "r", false, 1, 10);
        assert_eq!(client.texts(world), ["1", "2"]);
        client.say(world, &say::seek_id(1, 8, foreign.clone()));
        assert!(client.error(world, 8).1.contains("another cluster"));
        client.say(world, &say::ack(1, vec![foreign.clone()], true, Some(9)));
        assert!(client.ack_response(world).error.is_some());
        let mut reader = say::reader(TOPIC, &foreign.ledger_id.to_string(), 2, 10);
        (reader.start_message_id, reader.initial_position) = (Some(foreign), None);
        client.subscribe_with(world, reader);
        assert_eq!(client.receive_texts(world, 2, 10), ["1", "2"]);
    }
    assert_eq!(backlog(regions, 0), ["1", "2"]);
}

const DELETE: SubscriptionRequest = SubscriptionRequest::Delete { force: false };

#[test]
fn a_subscription_that_is_created_again_inherits_no_acknowledgment() {
    let regions = &mut two_regions();
    publish(regions, TOPIC, &["1", "2"]);
    for _ in 0..3 {
        create(regions, 0, Position::EARLIEST);
        replicate(regions, 0);
        assert_eq!(work(regions, 0, |_| true), ["1", "2"]);
        assert!(backlog(regions, 1).is_empty());
        admin(regions, 0, "r", DELETE);
        regions.crash(0, |_, _| TornWrite::Nothing);
    }
}

#[test]
fn a_subscription_that_was_paused_while_its_peer_was_recreated_is_followed_again() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    admin(regions, 1, "r", SubscriptionRequest::SetReplicated(false));
    admin(regions, 0, "r", DELETE);
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    replicate(regions, 1);
    publish(regions, TOPIC, &["1", "2"]);
    assert_eq!(backlog(regions, 1), ["1", "2"]);
    work(regions, 1, |it| it == "1");
    assert_eq!(backlog(regions, 0), ["2"]);
}

#[test]
fn a_recreated_subscription_is_followed_although_its_announcement_was_discarded() {
    let regions = &mut two_regions();
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    regions.set_reachable(0, 1, false);
    admin(regions, 0, "r", DELETE);
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    admin(regions, 0, "pulsar.repl.b", SubscriptionRequest::SkipAll);
    regions.set_reachable(0, 1, true);
    publish(regions, TOPIC, &["1", "2"]);
    regions.pass(PATIENCE, 1000);
    assert_eq!(work(regions, 1, |it| it == "1"), ["1", "2"]);
    assert_eq!(backlog(regions, 0), ["2"]);
}

#[test]
fn a_copy_whose_start_was_discarded_does_not_take_the_start_of_a_successor() {
    let regions = &mut two_regions();
    publish(regions, TOPIC, &["1", "2", "3"]);
    regions.pass(10_000, 500);
    (0..2).for_each(|from| regions.set_reachable(from, 1 - from, false));
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    admin(regions, 0, "pulsar.repl.b", SubscriptionRequest::SkipAll);
    regions.set_reachable(0, 1, true);
    work(regions, 0, |it| it == "1");
    regions.pass(PATIENCE, 1000);
    admin(regions, 0, "r", DELETE);
    create(regions, 0, Position::LATEST);
    replicate(regions, 0);
    assert_eq!(backlog(regions, 1), ["2", "3"]);
}

#[test]
fn a_deleted_subscription_returns_only_for_a_successor_or_for_later_use() {
    let regions = &mut two_regions();
    let exists = |regions: &mut SimulatedRegions| {
        regions.pass(70_000, 1000);
        regions
            .world(1)
            .stats(TOPIC)
            .subscriptions
            .contains_key("r")
    };
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    publish(regions, TOPIC, &["1", "2"]);
    work(regions, 0, |it| it == "1");
    admin(regions, 1, "r", DELETE);
    assert!(!exists(regions));
    work(regions, 0, |_| true);
    assert!(exists(regions));
    (0..2).for_each(|region| admin(regions, region, "r", DELETE));
    create(regions, 0, Position::EARLIEST);
    replicate(regions, 0);
    assert!(exists(regions));
    assert_eq!(backlog(regions, 1), ["1", "2"]);
}

#[test]
fn a_chunked_message_that_is_given_up_while_incomplete_stays_in_its_source() {
    for (is_given_up, trims) in [(false, false), (true, false), (true, true)] {
        let regions = &mut two_regions();
        if trims {
            crate::retention::retain(regions.world(1), TOPIC, (0, 0));
        }
        create(regions, 0, Position::EARLIEST);
        replicate(regions, 0);
        for n in 0..3 {
            let chunk = vela_proto::MessageMetadata {
                uuid: Some("u".into()),
                chunk_id: Some(n),
                num_chunks_from_msg: Some(3),
                ..Default::default()
            };
            let world = regions.world(0);
            ScriptedClient::producing(world, 0, TOPIC).send_metadata(world, chunk, b"chunk");
            publish(regions, TOPIC, &["other"]);
            regions.crash(1, |_, _| TornWrite::All);
            if is_given_up && n == 0 {
                let world = regions.world(1);
                world.configure(|it| it.keep_alive_interval_seconds = 0);
                let mut client = ScriptedClient::connect(world, 0);
                client.consume(world, TOPIC, "r", true, 1, 100);
                regions.pass(620_000, 10_000);
                client.close_consumer(regions.world(1), 1);
            }
            work(regions, 1, |_| true);
            if trims {
                // The next entry closes the ledger, which is then deleted.
                publish(regions, TOPIC, &["other"]);
                work(regions, 1, |_| true);
                regions.pass(PATIENCE, 1000);
            }
        }
        assert_eq!(
            backlog(regions, 0),
            vec!["chunk"; 3 * usize::from(is_given_up)]
        );
    }
}

#[test]
fn the_acknowledgments_of_a_slowly_replicated_chunked_message_reach_its_source() {
    for has_selector in [false, true] {
        let regions = &mut two_regions();
        create(regions, 0, Position::EARLIEST);
        replicate(regions, 0);
        let mut clients = [0, 1].map(|region| {
            let world = regions.world(region);
            let mut client = ScriptedClient::connect(world, 0);
            let mut subscribe = say::subscribe(TOPIC, "audit", true, 1, 1);
            subscribe.replicate_subscription_state = Some(true);
            if has_selector {
                subscribe.subscription_properties = crate::selectors::selecting("n = 1");
            }
            client.send_subscribe(world, subscribe);
            client.success(world, 1);
            client
        });
        regions.pass(10_000, 500);
        clients[1].flow(regions.world(1), 1, 100);
        for n in 0..3 {
            let chunk = vela_proto::MessageMetadata {
                uuid: Some("u".into()),
                chunk_id: Some(n),
                num_chunks_from_msg: Some(3),
                ..Default::default()
            };
            let world = regions.world(0);
            ScriptedClient::producing(world, 0, TOPIC).send_metadata(world, chunk, b"chunk");
            regions.pass(10_000, 500);
            let got = clients[1].messages(regions.world(1));
            clients[1].ack_all(regions.world(1), 1, &got);
        }
        assert_eq!(work(regions, 1, |_| true).len(), 3);
        assert_eq!(backlog(regions, 0), [""; 0]);
        let world = regions.world(0);
        clients[0].close_consumer(world, 1);
        admin(
            regions,
            0,
            "audit",
            SubscriptionRequest::SetProperties(Vec::new()),
        );
        let world = regions.world(0);
        clients[0].consume(world, TOPIC, "audit", true, 1, 100);
        assert!(clients[0].messages(world).is_empty());
    }
}

#[test]
fn a_gap_is_filled_without_duplicates_after_more_ledgers_than_a_mark_keeps() {
    let regions = &mut two_regions();
    regions
        .world(0)
        .configure(|it| it.managed_ledger_max_entries_per_ledger = 1);
    publish(regions, TOPIC, &["old"; 2]);
    regions.pass(PATIENCE, 1000);
    regions.replace(1);
    publish(regions, TOPIC, &["new"; 40]);
    admin(
        regions,
        0,
        "pulsar.repl.b",
        SubscriptionRequest::ResetTo(FIRST),
    );
    publish(regions, TOPIC, &["last"]);
    assert_eq!(
        stored(regions, 1, TOPIC)[39..],
        ["new", "old", "old", "last"]
    );
}

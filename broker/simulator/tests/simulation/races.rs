//! Races: an operation is in progress while its topic, subscription, ledger or connection is removed.

use vela_engine::admin::{AdminResponse, SubscriptionRequest, TopicRequest};
use vela_proto::{ServerError, base_command::Type};
use vela_test_support::memory::TornWrite;

use super::consume::filled;
use super::restart::small;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

/// The connection closes while CLOSE_PRODUCER waits for an uncommitted message: the name is free for the next producer.
#[test]
fn a_name_whose_close_waits_for_the_disk_goes_with_its_connection() {
    for core in [0, 1] {
        let mut world = World::default();
        let topic = world.topic_on(0, "t");
        let client = ScriptedClient::connect(&mut world, core);
        client.say(&mut world, &say::producer(&topic, 1, 1, Some("name")));
        world.run_until_idle();
        world.disk_paused = true;
        client.send(&mut world, 1, 0, "a");
        client.say(&mut world, &say::close_producer(1, 2));
        world.run_until_idle();
        world.cut(client.peer);
        let mut next = ScriptedClient::connect(&mut world, core);
        next.say(&mut world, &say::producer(&topic, 1, 3, Some("name")));
        world.run_until_idle();
        world.disk_paused = false;
        next.expect(&mut world, Type::ProducerSuccess);
        assert_eq!(next.publish(&mut world, 1, 0, "b").0, 0);
    }
}

/// The ack set of a SEEK into a deleted batch, or beyond the end, does not apply to another entry.
#[test]
fn the_ack_set_of_a_seek_is_about_its_own_entry_only() {
    let (mut world, topic, mut client) = filled(&[]);
    client.subscribe(&mut world, &topic, "s", false, 7);
    client.send_batch(&mut world, 1, 0, 10, "a");
    let (_, ledger, _) = client.receipt(&mut world);
    let mut gone = say::id(ledger - 1, 4);
    gone.ack_set = vec![0b1000];
    client.say(&mut world, &say::seek_id(7, 100, gone));
    client.success(&mut world, 100);
    client.consume(&mut world, &topic, "s", false, 7, 100);
    let got = client.messages(&mut world);
    assert_eq!((got.len(), got[0].permits), (1, Some(10)), "{got:?}");
    assert!(got[0].ack_set.is_empty());
    // Seek beyond the end of the topic while the next entry is still being written.
    world.disk_paused = true;
    client.send_batch(&mut world, 1, 1, 10, "b");
    world.run_until_idle();
    let mut beyond = say::id(ledger, 70);
    beyond.ack_set = vec![0b1000];
    client.say(&mut world, &say::seek_id(7, 101, beyond));
    world.run_until_idle();
    world.disk_paused = false;
    client.success(&mut world, 101);
    client.consume(&mut world, &topic, "s", false, 7, 100);
    let got = client.messages(&mut world);
    assert_eq!((got.len(), got[0].permits), (1, Some(10)), "{got:?}");
    // The ack set applies when the SEEK reaches the entry that it names.
    let mut within = say::id(ledger, 1);
    within.ack_set = vec![0b1000];
    client.say(&mut world, &say::seek_id(7, 102, within));
    client.success(&mut world, 102);
    client.consume(&mut world, &topic, "s", false, 7, 100);
    let got = client.messages(&mut world);
    assert_eq!((got.len(), got[0].permits), (1, Some(1)), "{got:?}");
}

/// Subscribes consumer 8 as a Shared reader from the earliest message.
fn read_all(world: &mut World, client: &mut ScriptedClient, topic: &str) {
    let mut reads = say::subscribe(topic, "reads", true, 8, 8);
    reads.durable = Some(false);
    reads.start_message_id = Some(say::id(u64::MAX, u64::MAX));
    client.subscribe_with(world, reads);
    client.flow(world, 8, 1000);
}

/// Readers do not retain ledgers. A Shared reader can still acknowledge messages of a deleted
/// ledger, which lowers its unacked count.
#[test]
fn what_is_held_of_a_ledger_that_is_gone_can_be_acknowledged() {
    let mut config = small();
    config.settings.policies.max_unacked_per_consumer = 5;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.consume(&mut world, &topic, "s", false, 7, 1000);
    read_all(&mut world, &mut client, &topic);
    let mut held = Vec::new();
    for i in 0..35 {
        client.publish(&mut world, 1, i, &format!("{i:02}"));
        for got in client.messages(&mut world) {
            match got.consumer {
                7 => client.ack(&mut world, 7, vec![got.id()], false),
                _ => held.push(got.id()),
            }
        }
    }
    assert_eq!(held.len(), 5, "the consumer is blocked");
    client.ack(&mut world, 8, held, false);
    let texts = client.texts(&mut world);
    assert_eq!(texts.len(), 5, "{texts:?}");
}

/// A topic of 50 messages, one a second, of which few are in memory; `name` is subscribed to it.
fn old_messages(name: &str) -> (World, String, ScriptedClient) {
    let (mut world, topic, mut client) =
        World::new(SimulatedBrokerConfig::small_cache()).with_producer(0);
    client.subscribe(&mut world, &topic, name, false, 7);
    let text = "o".repeat(1000);
    for i in 0..50 {
        client.publish(&mut world, 1, i, &text);
        world.now.wall_ms += 1000;
    }
    (world, topic, client)
}

/// Deletes subscription `s` while a search for a position in it is reading the log.
fn delete_during_search(world: &mut World, topic: &str) {
    world.run_except(|step| matches!(step, SimulationStep::ReadBack(_)));
    let request = TopicRequest::Subscription {
        name: "s".into(),
        request: SubscriptionRequest::Delete { force: true },
    };
    world.expect_done(topic, request);
}

/// A SEEK is answered if its subscription is deleted during the search.
#[test]
fn a_seek_whose_subscription_is_deleted_is_answered() {
    let (mut world, topic, mut client) = old_messages("s");
    let middle = world.now.wall_ms - 25_000;
    client.say(&mut world, &say::seek_time(7, 70, middle));
    delete_during_search(&mut world, &topic);
    let text = client.expect_error(&mut world, 70, ServerError::MetadataError);
    assert!(text.contains("deleted"), "{text}");
}

/// The SUBSCRIBE of a reader with a rollback duration is answered if its subscription is deleted
/// during the search.
#[test]
fn a_reader_whose_subscription_is_deleted_while_it_starts_is_answered() {
    let (mut world, topic, mut client) = old_messages("keeps");
    let mut reads = say::subscribe(&topic, "s", false, 8, 71);
    reads.durable = Some(false);
    reads.start_message_rollback_duration_sec = Some(20);
    client.send_subscribe(&mut world, reads);
    delete_during_search(&mut world, &topic);
    client.expect_error(&mut world, 71, ServerError::ServiceNotReady);
}

/// A checkpoint completes while acknowledgments are being written. The segments that they release stay until they are
/// committed: a crash may lose them, and then all messages are redelivered.
#[test]
fn no_segment_goes_for_acknowledgments_that_can_still_be_lost() {
    let mut config = small();
    config.cores = 1;
    config.shards = 1;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    client.consume(&mut world, &topic, "s", false, 7, 100_000);
    let text = "w".repeat(3000);
    let mut got = Vec::new();
    for i in 0..100 {
        client.send(&mut world, 1, i, &text);
        world.run_except(|step| matches!(step, SimulationStep::Checkpoint(_)));
        client.receipt(&mut world);
        got.extend(client.messages(&mut world));
    }
    assert_eq!(got.len(), 100);
    // A checkpoint begins before the acknowledgment and completes after it.
    while !world.steps().contains(&SimulationStep::Checkpoint(0)) {
        client.send(&mut world, 1, 100, &text);
        world.run_except(|step| matches!(step, SimulationStep::Checkpoint(_)));
    }
    world.disk_paused = true;
    let request = client.request();
    let last = got[99].id();
    client.say(&mut world, &say::ack(7, vec![last], true, Some(request)));
    world.run_except(|step| matches!(step, SimulationStep::Checkpoint(_)));
    world.run_until_idle();
    assert!(world.checkpoints_done > 0);
    assert_eq!(world.dropped_segments, 0);
    world.crash(|_, _| TornWrite::Nothing);
    world.disk_paused = false;
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", false, 7, 100_000);
    let again = client.messages(&mut world);
    assert!(again.len() >= 100, "{} of 100 are left", again.len());
}

/// A cumulative acknowledgment within a batch counts however many messages the batch has.
#[test]
fn a_cumulative_ack_within_a_large_batch_counts() {
    let (mut world, topic, mut client) = filled(&["a"]);
    client.send_batch(&mut world, 1, 1, 3000, "b");
    client.receipt(&mut world);
    client.consume(&mut world, &topic, "s", false, 7, 10_000);
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 2);
    let mut half = got[1].id();
    half.ack_set = vec![-1; 47];
    half.ack_set[0] = 0;
    half.ack_set[46] = (1 << (3000 - 46 * 64)) - 1;
    client.ack(&mut world, 7, vec![half], true);
    client.say(&mut world, &say::redeliver(7, Vec::new(), None));
    let again = client.messages(&mut world);
    assert_eq!(again.len(), 1, "{again:?}");
    assert_eq!(again[0].permits, Some(3000 - 64));
}

/// The broker's limit has blocked a subscription, which resumes when the reader that held the other messages closes.
#[test]
fn a_reader_that_goes_frees_those_that_the_limit_of_the_broker_has_stopped() {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.max_unacked_messages_per_broker = 100;
    config
        .settings
        .max_unacked_messages_per_subscription_on_broker_blocked = 0.16;
    let (mut world, topic, mut client) = World::new(config).with_producer(0);
    client.send_many(&mut world, 0..200, "m");
    client.consume(&mut world, &topic, "s", true, 7, 20);
    assert_eq!(client.messages(&mut world).len(), 20);
    read_all(&mut world, &mut client, &topic);
    assert_eq!(
        client.messages(&mut world).len(),
        80,
        "the limit is reached"
    );
    client.flow(&mut world, 7, 10);
    assert!(client.messages(&mut world).is_empty(), "it is stopped");
    client.close_consumer(&mut world, 8);
    assert_eq!(client.messages(&mut world).len(), 10, "it goes on");
}

/// With a small `maxMessageSize` the log still takes everything that one frame can bring.
#[test]
fn acknowledgments_are_stored_where_messages_are_small() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.max_message_size = 1024;
    config.shard.max_entry = 1024 + 10_240;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.consume(&mut world, &topic, "s", true, 7, 1000);
    client.send_many(&mut world, 0..700, "m");
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 700);
    let ids = got.iter().map(|m| m.id()).collect();
    client.ack(&mut world, 7, ids, false);
    world.crash(|_, _| TornWrite::Nothing);
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.consume(&mut world, &topic, "s", true, 7, 1000);
    assert_eq!(client.messages(&mut world).len(), 0);
}

/// SENDs that race with the broker's CLOSE_PRODUCER are dropped without a response, and no longer
/// count against the limits of their connection or of the core.
#[test]
fn sends_that_meet_no_producer_any_more_wait_for_nothing() {
    for core in [0, 1] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.max_pending_publish_requests_per_connection = 10;
        config.settings.max_message_publish_buffer_bytes = 200_000;
        let mut world = World::new(config);
        let topic = world.topic_on(1, "t");
        let mut client = ScriptedClient::connect(&mut world, core);
        let mut other = ScriptedClient::producing(&mut world, core, &topic);
        let text = "w".repeat(10_000);
        for round in 0..5 {
            client.producer(&mut world, &topic, 1);
            client.send_many(&mut world, 0..10, &text);
            // The topic's core receives the unload first.
            let steps = world.steps();
            assert!(steps.contains(&SimulationStep::Read(client.peer)));
            let answer = unload_before(&mut world, &topic, client.peer);
            assert!(matches!(answer, Some(AdminResponse::Done)), "{answer:?}");
            client.expect(&mut world, Type::CloseProducer);
            client.listen(&mut world);
            assert!(
                client.inbox.is_empty(),
                "round {round}: {:?}",
                client.kinds()
            );
            assert!(world.is_open(client.peer));
            assert!(world.wants_frames(client.peer), "round {round}");
            assert!(world.wants_frames(other.peer), "round {round}");
            client.producer(&mut world, &topic, 2);
            client.publish(&mut world, 2, 0, "x");
            other.discard(&mut world);
            other.producer(&mut world, &topic, 1);
            other.publish(&mut world, 1, round, "x");
            client.close_producer(&mut world, 2);
        }
    }
}

/// Unloads a topic so that its core completes the unload before it sees the client's pending frames, and before the
/// client's session is notified.
fn unload_before(
    world: &mut World,
    topic: &str,
    peer: vela_simulator::SimulatedConnectionHandle,
) -> Option<AdminResponse> {
    let (home, _) = world.home(topic);
    let answer = world.request_topic(topic, TopicRequest::Unload);
    if world.conns[peer.0].core != home {
        world.apply(SimulationStep::Turn(home), usize::MAX);
    }
    while world.steps().contains(&SimulationStep::Read(peer)) {
        world.apply(SimulationStep::Read(peer), usize::MAX);
    }
    world.run_until_idle();
    answer.try_recv().ok()
}

/// SENDs that directly follow a rejected PRODUCER close their own connection and do not block any
/// other.
#[test]
fn sends_behind_a_producer_that_is_refused_hold_nobody() {
    for core in [0, 1] {
        let mut config = SimulatedBrokerConfig::default();
        config.settings.policies.max_producers = 1;
        config.settings.max_message_publish_buffer_bytes = 200_000;
        let mut world = World::new(config);
        let topic = world.topic_on(1, "t");
        let mut client = ScriptedClient::producing(&mut world, core, &topic);
        let text = "w".repeat(10_000);
        for round in 0..20 {
            let bad = ScriptedClient::connect(&mut world, core);
            bad.say(&mut world, &say::producer(&topic, 1, 1, None));
            bad.send_many(&mut world, 0..5, &text);
            world.run_until_idle();
            assert!(!world.is_open(bad.peer));
            client.publish(&mut world, 1, round, "x");
        }
    }
}

/// After a log has failed permanently, acknowledgments are not queued for it, so they do not end up
/// pausing their connection.
#[test]
fn acknowledgments_for_a_log_that_failed_hold_nobody() {
    let mut config = SimulatedBrokerConfig::default();
    config.shard.block_bytes = 4096;
    config.shard.budget_bytes = 64 << 10;
    let mut world = World::new(config);
    let topic = world.topic_on(0, "t");
    let sound = world.topic_on(1, "t");
    let (_, shard) = world.home(&topic);
    let mut client = ScriptedClient::producing(&mut world, 0, &topic);
    client.producer(&mut world, &sound, 2);
    client.consume(&mut world, &topic, "s", true, 7, 10_000);
    for i in 0..4000 {
        client.send(&mut world, 1, i, "m");
        if i % 500 == 0 {
            world.run_until_idle();
        }
    }
    let got = client.messages(&mut world);
    assert_eq!(got.len(), 4000);
    client.discard(&mut world);
    world.break_disk(shard);
    client.send(&mut world, 1, 4000, "lost");
    client.expect(&mut world, Type::SendError);
    for one in &got {
        client.say(&mut world, &say::ack(7, vec![one.id()], false, None));
    }
    world.run_until_idle();
    client.publish(&mut world, 2, 0, "x");
}

/// The client reopens its producer before the topic's core has processed the SENDs of the old one.
#[test]
fn sends_of_a_closed_producer_do_not_end_the_connection_of_its_successor() {
    let (mut world, topic, mut client) = World::default().with_producer(1);
    client.send(&mut world, 1, 0, "a");
    let behind = |step: &SimulationStep| *step == SimulationStep::Mail(0, 1);
    world.run_except(behind);
    world.request_topic(&topic, TopicRequest::Unload);
    world.run_except(behind);
    client.listen(&mut world);
    assert_eq!(client.kinds(), [Type::CloseProducer]);
    client.inbox.clear();
    client.say(&mut world, &say::producer(&topic, 1, 50, None));
    world.run_except(behind);
    client.expect(&mut world, Type::ProducerSuccess);
    assert!(world.is_open(client.peer));
    assert_eq!(client.publish(&mut world, 1, 1, "b").0, 1);
    // A client that closes its producer itself must not send any more.
    client.close_producer(&mut world, 1);
    client.send(&mut world, 1, 2, "c");
    world.run_until_idle();
    assert!(!world.is_open(client.peer));
}

/// A reader waits for another consumer's seek, and the subscription is deleted meanwhile: the reader creates a new one.
#[test]
fn who_waits_for_a_reset_survives_the_deletion_of_the_subscription() {
    let (mut world, topic, mut client) =
        World::new(SimulatedBrokerConfig::small_cache()).with_producer(0);
    client.subscribe(&mut world, &topic, "keeps", false, 5);
    let text = "o".repeat(1000);
    client.publish_many(&mut world, 0..50, &text);
    let failover = |id: u64| {
        let mut reads = say::subscribe(&topic, "s", false, id, id);
        reads.sub_type = vela_proto::command_subscribe::SubType::Failover as i32;
        reads.durable = Some(false);
        reads.start_message_id = Some(say::id(u64::MAX, u64::MAX));
        reads.consumer_name = Some(format!("c{id}"));
        say::subscribe_command(reads)
    };
    for id in [10, 11] {
        client.say(&mut world, &failover(id));
        client.success(&mut world, id);
    }
    world.advance(2_000);
    client.settle(&mut world);
    let active = client.inbox.iter().find_map(|i| {
        let change = i.command.active_consumer_change.as_ref()?;
        (change.is_active == Some(true)).then_some(change.consumer_id)
    });
    client.inbox.clear();
    let time = world.now.wall_ms;
    client.say(&mut world, &say::seek_time(active.unwrap(), 70, time));
    client.say(&mut world, &failover(12));
    world.run_except(|step| matches!(step, SimulationStep::ReadBack(_)));
    let request = TopicRequest::Subscription {
        name: "s".into(),
        request: SubscriptionRequest::Delete { force: true },
    };
    world.ask(&topic, request);
    client.success(&mut world, 12);
    client.flow(&mut world, 12, 100);
    world.run_until_idle();
    world.advance(2_000);
    assert_eq!(client.messages(&mut world).len(), 50);
}

/// The client is notified once, in the response to PRODUCER: after a CLOSE_PRODUCER, official clients would attribute a
/// success to another producer.
#[test]
fn a_producer_that_is_closed_while_it_is_opened_is_refused() {
    for core in [0, 1] {
        let mut world = World::default();
        let topic = world.topic_on(0, "t");
        let mut client = ScriptedClient::connect(&mut world, core);
        world.disk_paused = true;
        client.say(&mut world, &say::producer(&topic, 1, 5, None));
        world.run_until_idle();
        world.ask(&topic, TopicRequest::Unload);
        world.disk_paused = false;
        client.expect_error(&mut world, 5, ServerError::ServiceNotReady);
        assert!(client.inbox.is_empty(), "{:?}", client.kinds());
        client.producer(&mut world, &topic, 1);
        client.publish(&mut world, 1, 0, "a");
    }
}

/// An older block's write may still succeed after a newer block has found the disk full. That does
/// not mean that the disk has free space.
#[test]
fn a_full_disk_refuses_until_what_it_refused_is_written() {
    let (mut world, _, mut client) =
        World::new(SimulatedBrokerConfig::sized(1, 1)).with_producer(0);
    world.disk_paused = true;
    for sequence in 0..2 {
        client.send(&mut world, 1, sequence, "a");
        world.run_until_idle();
    }
    let on_their_way = world.wal(0).pending_writes();
    assert_eq!(on_their_way.len(), 2);
    world.fill_disk(0);
    world.disk_paused = false;
    world.run_until_idle();
    let now = world.now;
    let engine = world.engine_mut(0);
    engine.committed(0, on_their_way[0], on_their_way[0], now);
    world.wake_all();
    client.receipt(&mut world);
    client.send(&mut world, 1, 2, "refused");
    let refused = client.expect(&mut world, Type::SendError);
    assert_eq!(refused.command.send_error.unwrap().sequence_id, 2);
    world.free_disk(0);
    client.receipt(&mut world);
}

/// The oldest ledger of a topic without subscriptions may be deleted once it is full, but not before its last receipt.
#[test]
fn a_ledger_goes_when_all_of_it_is_confirmed() {
    let mut config = SimulatedBrokerConfig::sized(1, 1);
    config.settings.managed_ledger_max_entries_per_ledger = 2;
    let (mut world, _, mut client) = World::new(config).with_producer(0);
    client.publish(&mut world, 1, 0, "a");
    // Longer than messages are retained for a first subscriber.
    for _ in 0..40 {
        world.advance(20_000);
        client.say(&mut world, &say::pong());
        world.run_until_idle();
    }
    client.discard(&mut world);
    world.disk_paused = true;
    for sequence in 1..4 {
        client.send(&mut world, 1, sequence, "a");
        world.run_until_idle();
    }
    world.disk_paused = false;
    for sequence in 1..4 {
        assert_eq!(client.receipt(&mut world).0, sequence);
    }
}

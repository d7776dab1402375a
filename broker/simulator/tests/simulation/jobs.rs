//! A subscription used as a job queue never loses a message silently.

use std::collections::VecDeque;

use vela_engine::admin::{MessageIdToSkip, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_proto::MessageMetadata;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::{Rng, seeds};

const TOPIC: &str = "persistent://public/default/jobs";

fn worker(world: &mut World) -> ScriptedClient {
    let mut client = ScriptedClient::connect(world, 0);
    client.consume(world, TOPIC, "s", true, 1, 1000);
    client
}

fn publish(world: &mut World, metadata: MessageMetadata) -> Position {
    let mut producer = ScriptedClient::producing(world, 0, TOPIC);
    let publish_time = world.now.wall_ms;
    producer.send_metadata(
        world,
        MessageMetadata {
            publish_time,
            ..metadata
        },
        b"job",
    );
    let (_, ledger, entry) = producer.receipt(world);
    producer.close_producer(world, 1);
    Position::new(ledger as i64, entry as i64)
}

#[test]
fn a_ttl_counts_from_the_delivery_time_only_with_its_setting() {
    for is_on in [false, true] {
        let world = &mut World::with_settings(|it| {
            (it.ttl_from_delivery_time, it.policies.ttl_seconds) = (is_on, 10);
            (
                it.message_expiry_check_interval_ms,
                it.keep_alive_interval_seconds,
            ) = (1000, 0);
        });
        let mut worker = worker(world);
        let deliver_at_time = Some(world.now.wall_ms as i64 + 60_000);
        publish(
            world,
            MessageMetadata {
                deliver_at_time,
                ..Default::default()
            },
        );
        world.pass(65_000, 1000);
        assert_eq!(worker.messages(world).len(), usize::from(is_on));
        assert_eq!(
            world.stats(TOPIC).subscriptions["s"].backlog,
            u64::from(is_on)
        );
        world.pass(10_000, 1000);
        assert_eq!(world.stats(TOPIC).subscriptions["s"].backlog, 0);
    }
}

#[test]
fn a_stop_of_the_broker_is_no_lost_delivery() {
    let world = &mut World::with_settings(|it| it.count_lost_deliveries = true);
    let mut client = worker(world);
    publish(world, MessageMetadata::default());
    for _ in 0..3 {
        assert_eq!(client.messages(world)[0].redelivery_count, 0);
        world.restart();
        client = worker(world);
    }
}

#[test]
fn lost_connections_raise_only_the_count_of_the_job_that_kills_its_workers() {
    let world = &mut World::with_settings(|it| it.count_lost_deliveries = true);
    let mut client = worker(world);
    ScriptedClient::producing(world, 0, TOPIC).publish_many(world, 0..100, "job");
    let mut deaths = 0;
    while world.stats(TOPIC).subscriptions["s"].backlog > 0 {
        let got = client.messages(world);
        assert!(
            !got.is_empty()
                && got
                    .iter()
                    .all(|it| it.entry == 40 || it.redelivery_count == 0)
        );
        // The worker crashes on entry 40, and its acknowledgments of the earlier jobs are lost with
        // it.
        if got
            .iter()
            .any(|it| it.entry == 40 && it.redelivery_count < 3)
        {
            world.cut(client.peer);
            (client, deaths) = (worker(world), deaths + 1);
            assert!(deaths <= 5);
        } else {
            client.ack_all(world, 1, &got);
        }
    }
    assert_eq!(deaths, 5);
}

/// Publishes entries, cancels one of them by its id, and returns those that a worker still gets.
fn left_after_cancelling(
    entries: impl IntoIterator<Item = MessageMetadata>,
    named: usize,
) -> Vec<u64> {
    let world = &mut World::default();
    worker(world).close_consumer(world, 1);
    let position = Vec::from_iter(entries.into_iter().map(|it| publish(world, it)))[named];
    let request = SubscriptionRequest::SkipIds(vec![MessageIdToSkip {
        position,
        batch_index: None,
        first_chunk: None,
    }]);
    let name = "s".into();
    world.expect_done(TOPIC, TopicRequest::Subscription { name, request });
    Vec::from_iter(worker(world).messages(world).iter().map(|it| it.entry))
}

#[test]
fn the_id_of_any_chunk_cancels_its_whole_job_and_no_other() {
    for named in [0, 2, 4] {
        let interleaved = (0..6).map(|n| chunk(&(n % 2).to_string(), n / 2, 3));
        assert_eq!(left_after_cancelling(interleaved, named), [1, 3, 5]);
    }
}

#[test]
fn cancelling_a_part_of_a_job_spares_a_whole_one_with_the_same_uuid() {
    let chunks = |ids: [i32; 5]| ids.map(|id| chunk("producer-0", id, 3));
    assert_eq!(left_after_cancelling(chunks([0, 1, 0, 1, 2]), 0), [2, 3, 4]);
    assert_eq!(left_after_cancelling(chunks([0, 1, 2, 1, 2]), 4), [0, 1, 2]);
}

#[test]
fn a_skip_that_cuts_a_chunked_job_skips_its_other_chunks() {
    for (count, left) in [(1, 3..6), (2, 3..6), (3, 3..6), (4, 6..6)] {
        let world = &mut World::default();
        worker(world).close_consumer(world, 1);
        (0..6).for_each(|n| _ = publish(world, chunk(&(n / 3).to_string(), n % 3, 3)));
        let (name, request) = ("s".into(), SubscriptionRequest::Skip(count));
        world.expect_done(TOPIC, TopicRequest::Subscription { name, request });
        let got = worker(world).messages(world);
        assert!(got.iter().map(|it| it.entry).eq(left), "skip {count}");
    }
}

#[test]
fn producers_without_names_do_not_push_a_named_one_out_of_deduplication() {
    let world = &mut World::with_settings(|it| {
        (
            it.policies.deduplication,
            it.broker_deduplication_max_number_of_producers,
        ) = (true, 3)
    });
    for expected in [-1, 7, 7] {
        let mut client = ScriptedClient::connect(world, 0);
        client.say(world, &say::producer(TOPIC, 1, 1, Some("outbox")));
        assert_eq!(client.producer_success(world).last_sequence_id(), expected);
        client.publish(world, 1, 7, "job");
        client.close_producer(world, 1);
        for _ in 0..2 {
            (0..5).for_each(|_| _ = publish(world, MessageMetadata::default()));
            world.restart();
        }
    }
}

/// Runs a worker with `threads` threads until a job kills it or the backlog is empty. `jobs` holds
/// the seconds that each job takes, and whether it then kills the worker. Returns the dead letters.
fn work(world: &mut World, jobs: &[(u64, bool)], threads: usize) -> Vec<u64> {
    let mut client = worker(world);
    let (mut queue, mut running, mut dead) = (VecDeque::new(), Vec::new(), Vec::new());
    for second in (0..10_000).step_by(5) {
        queue.extend(client.messages(world));
        while running.len() < threads
            && let Some(job) = queue.pop_front()
        {
            if job.redelivery_count > 1 {
                dead.push(job.entry);
                client.ack_all(world, 1, &[job]);
            } else {
                running.push((second + jobs[job.entry as usize].0, job));
            }
        }
        let ended = Vec::from_iter(running.extract_if(.., |it| it.0 <= second).map(|it| it.1));
        let (fatal, done): (Vec<_>, Vec<_>) =
            ended.into_iter().partition(|it| jobs[it.entry as usize].1);
        if fatal.is_empty() && !done.is_empty() {
            client.ack_all(world, 1, &done);
        }
        if !fatal.is_empty() || world.stats(TOPIC).subscriptions["s"].backlog == 0 {
            world.cut(client.peer);
            return dead;
        }
        world.pass(5000, 5000);
    }
    panic!("the worker is stalled: {jobs:?}");
}

#[test]
fn only_fatal_jobs_become_dead_letters_however_long_jobs_take() {
    for seed in seeds(30) {
        let mut rng = Rng::new(seed);
        let world = &mut World::with_settings(|it| {
            (it.count_lost_deliveries, it.keep_alive_interval_seconds) = (true, 0)
        });
        let mut job = || (rng.pick(&[0, 10, 35, 100]).unwrap(), rng.one_in(3));
        let jobs = [(); 5].map(|()| job());
        let threads = rng.pick(&[1, 4]).unwrap();
        worker(world).close_consumer(world, 1);
        ScriptedClient::producing(world, 0, TOPIC).publish_many(world, 0..5, "job");
        let mut dead = Vec::from_iter((0..30).flat_map(|_| work(world, &jobs, threads)));
        dead.sort_unstable();
        let fatal = Vec::from_iter((0..5).filter(|it| jobs[*it as usize].1));
        assert_eq!(dead, fatal, "seed {seed}: {threads} threads, {jobs:?}");
    }
}

#[test]
fn a_limit_of_unacknowledged_messages_counts_a_chunked_job_once() {
    for limits in [(2, 0), (0, 2)] {
        let world = &mut World::with_settings(|it| {
            (
                it.policies.max_unacked_per_consumer,
                it.policies.max_unacked_per_subscription,
            ) = limits
        });
        let mut client = worker(world);
        for n in 0..20 {
            let chunk = MessageMetadata {
                uuid: Some((n / 5).to_string()),
                chunk_id: Some(n % 5),
                num_chunks_from_msg: Some(5),
                ..Default::default()
            };
            publish(world, chunk);
        }
        for _ in 0..2 {
            let got = client.messages(world);
            assert_eq!(got.len(), 10);
            client.ack_all(world, 1, &got);
        }
    }
}

#[test]
fn a_negative_acknowledgment_of_the_last_chunk_brings_the_whole_job_again() {
    let world = &mut World::with_settings(|_| {});
    let mut client = worker(world);
    for n in 0..6 {
        publish(
            world,
            MessageMetadata {
                uuid: Some((n % 2).to_string()),
                chunk_id: Some(n / 2),
                num_chunks_from_msg: Some(3),
                ..Default::default()
            },
        );
    }
    let last = client.messages(world)[2].id();
    for count in 1..3 {
        client.say(world, &say::redeliver(1, vec![last.clone()], None));
        let again = Vec::from_iter(
            client
                .messages(world)
                .iter()
                .map(|it| (it.entry, it.redelivery_count)),
        );
        assert_eq!(again, [(0, count), (2, count), (4, count)]);
    }
}

/// Sends chunk `number` of producer 1, whose messages have `count` chunks each.
pub fn send_chunk(world: &mut World, producer: &ScriptedClient, number: i32, count: i32) {
    let command = vela_proto::CommandSend {
        producer_id: 1,
        is_chunk: Some(true),
        ..Default::default()
    };
    let metadata = chunk(&(number / count).to_string(), number % count, count);
    let frame = say::send_frame(command, &metadata, b"chunk");
    world.feed(producer.peer, &frame);
    world.run_until_idle();
}

pub fn chunk(uuid: &str, id: i32, count: i32) -> MessageMetadata {
    MessageMetadata {
        uuid: Some(uuid.into()),
        chunk_id: Some(id),
        num_chunks_from_msg: Some(count),
        ..Default::default()
    }
}

#[test]
fn a_negative_acknowledgment_brings_no_chunks_of_another_job_with_the_same_uuid() {
    let world = &mut World::with_settings(|_| {});
    let mut client = worker(world);
    for n in 0..9 {
        publish(world, chunk("producer-0", n % 3, 3));
    }
    let last = client.messages(world)[5].id();
    client.say(world, &say::redeliver(1, vec![last], None));
    let again = Vec::from_iter(client.messages(world).iter().map(|it| it.entry));
    assert_eq!(again, [3, 4, 5]);
}

#[test]
fn small_jobs_between_chunks_do_not_stop_a_worker_at_its_limit() {
    for limits in [(2, 0, 0), (0, 2, 0), (0, 0, 2)] {
        let world = &mut World::with_settings(|it| {
            it.policies.max_unacked_per_consumer = limits.0;
            it.policies.max_unacked_per_subscription = limits.1;
            it.max_unacked_messages_per_broker = limits.2;
        });
        let mut client = worker(world);
        for n in 0..5 {
            publish(world, chunk("large", n, 5));
            publish(world, MessageMetadata::default());
        }
        let (mut received, mut last) = (client.messages(world), 0);
        while let Some(newest) = received.last().map(|it| it.entry) {
            last = newest;
            received.retain(|it| it.entry % 2 == 1);
            client.ack_all(world, 1, &received);
            received = client.messages(world);
        }
        assert!(last >= 8, "{limits:?}: stopped after entry {last}");
    }
}

#[test]
fn chunks_whose_first_chunk_is_gone_do_not_use_up_a_limit_of_unacknowledged_messages() {
    for limits in [(3, 0), (0, 3)] {
        let world = &mut World::with_settings(|it| {
            (
                it.policies.max_unacked_per_consumer,
                it.policies.max_unacked_per_subscription,
            ) = limits
        });
        let mut client = worker(world);
        // What remains of a message if the backlog is cleared while it is being published.
        for n in 1..5 {
            let chunk = MessageMetadata {
                uuid: Some("cleared".to_owned()),
                chunk_id: Some(n),
                num_chunks_from_msg: Some(5),
                ..Default::default()
            };
            publish(world, chunk);
        }
        assert!(client.messages(world).is_empty());
        for _ in 0..5 {
            publish(world, MessageMetadata::default());
        }
        assert_eq!(client.messages(world).len(), 3, "{limits:?}");
    }
}

//! The metrics of a topic agree with its statistics.

use vela_engine::admin::{AdminRequest, AdminResponse, TopicMetricsPage, TopicRequest};

use vela_simulator::client::ScriptedClient;
use vela_simulator::{SimulatedBrokerConfig, World};

pub(crate) fn page(world: &mut World, core: u16) -> TopicMetricsPage {
    let request = AdminRequest::Metrics {
        from: None,
        clients: true,
        things: usize::MAX,
    };
    let answer = world.request(core, request);
    world.run_until_idle();
    match answer.try_recv() {
        Ok(AdminResponse::Metrics(page)) => page,
        other => panic!("{other:?}"),
    }
}

#[test]
fn figures_are_those_of_the_statistics() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.keep_alive_interval_seconds = 0;
    let (mut world, topic, mut client) = World::new(config).with_producer(1);
    client.subscribe(&mut world, &topic, "s", true, 7);
    client.subscribe(&mut world, &topic, "idle", true, 8);
    client.flow(&mut world, 7, 100);
    client.send_many(&mut world, 0..30, "hello");
    assert_eq!(client.messages(&mut world).len(), 30);
    world.advance(60_000);
    let Some(AdminResponse::Stats(stats)) = world.ask(&topic, TopicRequest::Stats { oldest: true })
    else {
        panic!("no statistics");
    };
    let (home, _) = world.home(&topic);
    let page = page(&mut world, home);
    assert!(page.next.is_none());
    let [found] = &page.topics[..] else {
        panic!("{:?}", page.topics);
    };
    let own = found.own.clone().unwrap();
    assert_eq!(found.name.as_str(), topic);
    assert!((own.rate_in * 60.0 - 30.0).abs() < 0.1, "{own:?}");
    assert_eq!(
        (own.rate_in, own.throughput_in, own.messages_in),
        (stats.rate_in, stats.throughput_in, 30)
    );
    assert_eq!(own.storage_size, stats.storage_size);
    let writes = own.writes.as_deref().unwrap();
    assert_eq!(writes.sizes, [30, 0, 0, 0, 0, 0, 0, 0, 0]);
    assert_eq!(writes.times.iter().sum::<u64>(), 30);
    assert_eq!(writes.bytes, stats.bytes_in);
    assert_eq!(found.producers[0].values.rate_in, own.rate_in);
    let names: Vec<&str> = found.subscriptions.iter().map(|s| &*s.name).collect();
    assert_eq!(names, ["idle", "s"]);
    for sub in &found.subscriptions {
        let (values, stats) = (&sub.values, &stats.subscriptions[&sub.name]);
        assert_eq!(values.backlog, 30);
        assert_eq!(values.read_rate, stats.rate_out);
        assert_eq!(
            (values.rate_out, values.throughput_out, values.messages_out),
            (stats.rate_out, stats.throughput_out, stats.messages_out)
        );
        assert_eq!(
            (values.backlog_size, values.unacked, values.in_replay),
            (stats.backlog_size, stats.unacked, stats.in_replay)
        );
        assert_eq!(values.oldest_ms as i64, stats.oldest_ms);
        assert_eq!(values.last_flow_ms, stats.last_flow_ms);
        assert_eq!(sub.consumers.len(), 1);
        assert_eq!(sub.consumers[0].values.unacked, stats.unacked);
    }
}

#[test]
fn ages_of_backlogs_become_known_while_the_cache_keeps_nothing() {
    let mut config = SimulatedBrokerConfig::default();
    config.shard.cache_bytes = 8192;
    let mut world = World::new(config);
    let mut client = ScriptedClient::connect(&mut world, 0);
    let topics = ["a", "b", "c"].map(|name| world.topic_on(0, name));
    for (id, topic) in (0..).zip(&topics) {
        client.producer(&mut world, topic, id);
        client.subscribe(&mut world, topic, "s", true, id);
    }
    let (home, _) = world.home(&topics[0]);
    for (numbers, known) in [(0..10, false), (10..20, true)] {
        for number in numbers {
            for id in 0..3 {
                client.send(&mut world, id, number, &"x".repeat(4000));
                world.run_until_idle();
            }
        }
        let found = page(&mut world, home).topics;
        let ages = found
            .iter()
            .map(|topic| topic.subscriptions[0].values.oldest_ms > 0);
        assert_eq!(ages.collect::<Vec<_>>(), [known; 3]);
    }
}

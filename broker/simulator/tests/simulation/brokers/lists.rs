//! Tests topic lists, topic list watchers and the per-namespace topic limit across all brokers.

use vela_engine::admin::TopicRequest;
use vela_engine::admin::calls::WAIT_MS;
use vela_proto::{ServerError, base_command::Type};

use vela_simulator::client::{ClientNetwork, ScriptedClient, say};
use vela_simulator::scenario::NAMESPACE;

use super::scripted::{FOREVER_MS, ScriptedCluster};
use super::{RETRY_MS, cluster, error, producing};

/// A duration longer than the interval at which brokers poll each other for topic changes.
const CENSUS_MS: u64 = 600;

pub(super) fn watch(id: u64) -> vela_proto::BaseCommand {
    let pattern = "persistent://public/default/a.*";
    say::watch(id, id, "public/default", pattern, None)
}

/// Creates one topic on each broker, and returns their names in order.
fn spread(cluster: &mut ScriptedCluster, base: &str) -> Vec<String> {
    let names = (0..3).map(|at| cluster.topic_on(at, &format!("{base}{at}")).0);
    let names: Vec<String> = names.collect();
    for name in &names {
        producing(cluster, name);
    }
    names
}

fn listed(cluster: &mut ScriptedCluster, visitor: &mut ScriptedClient) -> Vec<String> {
    let answer = visitor
        .expect(cluster, Type::GetTopicsOfNamespaceResponse)
        .command;
    answer.get_topics_of_namespace_response.unwrap().topics
}

fn begun(cluster: &mut ScriptedCluster, visitor: &mut ScriptedClient) -> Vec<String> {
    let answer = visitor.expect(cluster, Type::WatchTopicListSuccess).command;
    answer.watch_topic_list_success.unwrap().topic
}

/// Advances time until a poll for topic changes has just ended, so that the next poll sees the
/// test's next few changes together.
fn await_poll(cluster: &mut ScriptedCluster) {
    let before = cluster.count("calls for topic counts");
    cluster.pass_until("polled", |it| it.count("calls for topic counts") > before);
    cluster.run_until_idle();
}

/// Returns how often a broker has asked another one for its topics.
fn listings(cluster: &ScriptedCluster) -> u64 {
    cluster.count("calls for topic lists")
}

/// The created and the deleted topics of the next update.
fn told(cluster: &mut ScriptedCluster, visitor: &mut ScriptedClient) -> (Vec<String>, Vec<String>) {
    cluster.pass(CENSUS_MS);
    let update = visitor.expect(cluster, Type::WatchTopicUpdate).command;
    let update = update.watch_topic_update.unwrap();
    (update.new_topics, update.deleted_topics)
}

#[test]
fn a_list_is_whole_or_an_error_and_holds_up_no_message() {
    let mut cluster = cluster();
    let names = spread(&mut cluster, "a");
    producing(&mut cluster, "persistent://public/default/__change_events");
    producing(&mut cluster, "non-persistent://public/default/n");
    let mut visitor = producing(&mut cluster, &names[0]);
    visitor.say(&mut cluster, &say::list_topics(1, |_| {}));
    assert_eq!(listed(&mut cluster, &mut visitor), names);

    cluster.kill(1);
    visitor.say(&mut cluster, &say::list_topics(2, |_| {}));
    visitor.publish(&mut cluster, 1, 0, "meanwhile");
    visitor.say(&mut cluster, &watch(3));
    visitor.say(&mut cluster, &say::list_topics(4, |_| {}));
    for _ in 0..2 {
        visitor.expect_silence(&mut cluster);
        cluster.pass(WAIT_MS);
        assert_eq!(
            error(&mut cluster, &mut visitor),
            ServerError::ServiceNotReady
        );
    }
    cluster.take_over(1);
    cluster.pass(RETRY_MS);
    assert_eq!(listed(&mut cluster, &mut visitor), names);
    // The watcher that was refused is gone.
    producing(&mut cluster, "persistent://public/default/a-late");
    cluster.pass(CENSUS_MS);
    visitor.expect_silence(&mut cluster);
}

#[test]
fn a_watcher_hears_of_every_broker_and_nothing_of_moves_and_deaths() {
    let mut cluster = cluster();
    let first = spread(&mut cluster, "a");
    let mut watcher = cluster.connect(0);
    watcher.say(&mut cluster, &watch(1));
    assert_eq!(begun(&mut cluster, &mut watcher), first);
    await_poll(&mut cluster);
    let second = spread(&mut cluster, "aa");
    spread(&mut cluster, "b");
    assert_eq!(told(&mut cluster, &mut watcher), (second, vec![]));

    // Replace one topic with another, which leaves the number of topics unchanged.
    let (other, shard) = cluster.topic_on(2, "ab");
    await_poll(&mut cluster);
    producing(&mut cluster, &other);
    cluster.expect_done(&first[2], TopicRequest::Delete { force: true });
    assert_eq!(
        told(&mut cluster, &mut watcher),
        (vec![other], vec![first[2].clone()])
    );

    // A poll during the move would miss the shard's topics, and would rightly cause a listing.
    await_poll(&mut cluster);
    let lists = listings(&cluster);
    assert!(lists > 0);
    cluster.move_shard(shard, 0);
    cluster.pass(3 * CENSUS_MS);
    assert_eq!(
        listings(&cluster),
        lists,
        "a namespace that has not changed is not listed"
    );

    // A topic that is created just before its broker dies is found on the broker that takes over.
    let (last, shard) = cluster.topic_on(1, "ac");
    await_poll(&mut cluster);
    producing(&mut cluster, &last);
    cluster.kill(1);
    cluster.pass(5_000);
    cluster.brokers[2].pause_shard_loads(FOREVER_MS);
    cluster.take_over(1);
    assert_eq!(cluster.owner(shard), Some(2));
    cluster.pass(WAIT_MS + 5_000);
    watcher.expect_silence(&mut cluster);
    cluster.brokers[2].pause_shard_loads(0);
    assert_eq!(told(&mut cluster, &mut watcher), (vec![last], vec![]));

    watcher.say(&mut cluster, &say::close_watcher(1, 2));
    watcher.expect(&mut cluster, Type::Success);
    producing(&mut cluster, "persistent://public/default/a-unwatched");
    let lists = listings(&cluster);
    cluster.pass(3 * CENSUS_MS);
    assert_eq!(listings(&cluster), lists);
}

#[test]
fn a_second_watcher_begins_with_the_present_and_the_first_misses_nothing() {
    let mut cluster = cluster();
    let mut watchers = [(); 2].map(|()| cluster.connect(0));
    watchers[0].say(&mut cluster, &watch(1));
    assert!(begun(&mut cluster, &mut watchers[0]).is_empty());
    let names = spread(&mut cluster, "a");
    watchers[1].say(&mut cluster, &watch(1));
    assert_eq!(begun(&mut cluster, &mut watchers[1]), names);
    assert_eq!(told(&mut cluster, &mut watchers[0]), (names, vec![]));
    watchers[1].expect_silence(&mut cluster);
}

#[test]
fn the_limit_of_a_namespace_counts_the_topics_of_all_brokers() {
    let mut cluster = cluster();
    let names = spread(&mut cluster, "a");
    cluster.put_metadata(NAMESPACE, br#"{"max_topics_per_namespace":3}"#);
    cluster.pass(CENSUS_MS);
    for at in 0..3 {
        let mut visitor = cluster.connect(at);
        for id in 0..4 {
            let (topic, _) = cluster.topic_on(at, &format!("more{id}"));
            visitor.say(&mut cluster, &say::producer(&topic, id, id, None));
            assert_eq!(
                error(&mut cluster, &mut visitor),
                ServerError::NotAllowedError
            );
        }
    }
    cluster.expect_done(&names[1], TopicRequest::Delete { force: true });
    cluster.pass(CENSUS_MS);
    let (topic, _) = cluster.topic_on(2, "more");
    producing(&mut cluster, &topic);
}

//! Tests topic lists, topic list watchers and the per-namespace topic limit across all brokers.

use vela_engine::admin::TopicRequest;
use vela_engine::admin::calls::WAIT_MS;
use vela_proto::{ServerError, base_command::Type};

use vela_simulator::brokers::MultiBrokerSimulation;
use vela_simulator::client::say;
use vela_simulator::scenario::NAMESPACE;

use super::{Visitor, cluster, producing};

/// A duration longer than the interval at which brokers poll each other for topic changes.
const CENSUS_MS: u64 = 600;

pub(super) fn watch(id: u64) -> vela_proto::BaseCommand {
    let pattern = "persistent://public/default/a.*";
    say::watch(id, id, "public/default", pattern, None)
}

/// Creates one topic on each broker, and returns their names in order.
fn spread(cluster: &mut MultiBrokerSimulation, base: &str) -> Vec<String> {
    let names = (0..3).map(|at| cluster.topic_on(at, &format!("{base}{at}")).0);
    let names: Vec<String> = names.collect();
    for name in &names {
        producing(cluster, name);
    }
    names
}

fn listed(cluster: &mut MultiBrokerSimulation, visitor: &mut Visitor) -> Vec<String> {
    let answer = visitor.expect(cluster, Type::GetTopicsOfNamespaceResponse);
    answer.get_topics_of_namespace_response.unwrap().topics
}

fn begun(cluster: &mut MultiBrokerSimulation, visitor: &mut Visitor) -> Vec<String> {
    let answer = visitor.expect(cluster, Type::WatchTopicListSuccess);
    answer.watch_topic_list_success.unwrap().topic
}

/// The created and the deleted topics of the next update.
fn told(cluster: &mut MultiBrokerSimulation, visitor: &mut Visitor) -> (Vec<String>, Vec<String>) {
    cluster.pass(CENSUS_MS);
    let update = visitor.expect(cluster, Type::WatchTopicUpdate);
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
    visitor
        .client
        .publish(&mut cluster.worlds[0], 1, 0, "meanwhile");
    visitor.say(&mut cluster, &watch(3));
    visitor.say(&mut cluster, &say::list_topics(4, |_| {}));
    for _ in 0..2 {
        visitor.expect_silence(&mut cluster);
        cluster.pass(WAIT_MS);
        assert_eq!(visitor.error(&mut cluster), ServerError::MetadataError);
    }
    cluster.take_over(1, 2);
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
    let mut watcher = Visitor::new(&mut cluster, 0);
    watcher.say(&mut cluster, &watch(1));
    assert_eq!(begun(&mut cluster, &mut watcher), first);
    let second = spread(&mut cluster, "aa");
    spread(&mut cluster, "b");
    assert_eq!(told(&mut cluster, &mut watcher), (second, vec![]));

    // Replace one topic with another, which leaves the number of topics unchanged.
    let (other, shard) = cluster.topic_on(2, "ab");
    producing(&mut cluster, &other);
    cluster.worlds[2].expect_done(&first[2], TopicRequest::Delete { force: true });
    assert_eq!(
        told(&mut cluster, &mut watcher),
        (vec![other], vec![first[2].clone()])
    );

    let lists = cluster.lists;
    cluster.begin_move(shard, 0);
    cluster.pass(3 * CENSUS_MS);
    assert_eq!(
        cluster.lists, lists,
        "a namespace that has not changed is not listed"
    );

    // A topic that is created just before its broker dies is found on the broker that takes over.
    let (last, _) = cluster.topic_on(1, "ac");
    producing(&mut cluster, &last);
    cluster.kill(1);
    cluster.pass(5_000);
    cluster.loading_paused = true;
    cluster.take_over(1, 2);
    cluster.pass(WAIT_MS + 5_000);
    watcher.expect_silence(&mut cluster);
    cluster.loading_paused = false;
    assert_eq!(told(&mut cluster, &mut watcher), (vec![last], vec![]));

    watcher.say(&mut cluster, &say::close_watcher(1, 2));
    watcher.expect(&mut cluster, Type::Success);
    producing(&mut cluster, "persistent://public/default/a-unwatched");
    let lists = cluster.lists;
    cluster.pass(3 * CENSUS_MS);
    assert_eq!(cluster.lists, lists);
}

#[test]
fn a_second_watcher_begins_with_the_present_and_the_first_misses_nothing() {
    let mut cluster = cluster();
    let mut watchers = [(); 2].map(|()| Visitor::new(&mut cluster, 0));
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
    cluster.worlds[0].put_metadata(NAMESPACE, br#"{"max_topics_per_namespace":3}"#);
    cluster.pass(CENSUS_MS);
    for at in 0..3 {
        let mut visitor = Visitor::new(&mut cluster, at);
        for id in 0..4 {
            let (topic, _) = cluster.topic_on(at, &format!("more{id}"));
            visitor.say(&mut cluster, &say::producer(&topic, id, id, None));
            assert_eq!(visitor.error(&mut cluster), ServerError::NotAllowedError);
        }
    }
    cluster.worlds[1].expect_done(&names[1], TopicRequest::Delete { force: true });
    cluster.pass(CENSUS_MS);
    let (topic, _) = cluster.topic_on(2, "more");
    producing(&mut cluster, &topic);
}

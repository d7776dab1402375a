//! Lists of topics, patterns, and watchers of lists, on two cores.

use vela_limiter::{Kind, Owner};
use vela_proto::{self as proto, ServerError, base_command::Type};

use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::{SimulatedBrokerConfig, World};

const NAMESPACE: &str = "public/default";
const A: &str = "persistent://public/default/a.*";

fn world() -> World {
    let mut config = SimulatedBrokerConfig::sized(2, 4);
    config.namespaces.push("public/other".into());
    World::new(config)
}

fn list(
    world: &mut World,
    client: &mut ScriptedClient,
    pattern: Option<&str>,
    hash: Option<&str>,
) -> proto::CommandGetTopicsOfNamespaceResponse {
    let request_id = client.request();
    let list = say::list_topics(request_id, |list| {
        list.topics_pattern = pattern.map(Into::into);
        list.topics_hash = hash.map(Into::into);
    });
    client.say(world, &list);
    let answer = client.expect(world, Type::GetTopicsOfNamespaceResponse);
    let answer = answer.command.get_topics_of_namespace_response.unwrap();
    assert_eq!(answer.request_id, request_id);
    answer
}

fn watch(
    world: &mut World,
    client: &mut ScriptedClient,
    id: u64,
    pattern: &str,
    hash: Option<&str>,
) -> proto::CommandWatchTopicListSuccess {
    let request_id = client.request();
    client.say(world, &say::watch(request_id, id, NAMESPACE, pattern, hash));
    let answer = client.expect(world, Type::WatchTopicListSuccess);
    let answer = answer.command.watch_topic_list_success.unwrap();
    assert_eq!((answer.request_id, answer.watcher_id), (request_id, id));
    answer
}

fn update(world: &mut World, client: &mut ScriptedClient) -> proto::CommandWatchTopicUpdate {
    let update = client.expect(world, Type::WatchTopicUpdate);
    update.command.watch_topic_update.unwrap()
}

fn name(local: &str) -> String {
    format!("persistent://{NAMESPACE}/{local}")
}

#[test]
fn a_pattern_filters_the_list_and_its_hash() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    for (id, local) in ["a1", "a2", "b1", "__change_events", "__mine"]
        .iter()
        .enumerate()
    {
        client.producer(&mut world, &name(local), id as u64);
    }
    let all = list(&mut world, &mut client, None, None);
    assert_eq!(
        all.topics,
        [name("__mine"), name("a1"), name("a2"), name("b1")]
    );
    assert_eq!((all.filtered, all.changed), (Some(false), Some(true)));
    let some = list(&mut world, &mut client, Some(A), None);
    assert_eq!(some.topics, [name("a1"), name("a2")]);
    assert_eq!(some.filtered, Some(true));
    let again = list(
        &mut world,
        &mut client,
        Some(A),
        some.topics_hash.as_deref(),
    );
    assert_eq!((again.topics.len(), again.changed), (0, Some(false)));
    // If the broker does not apply a pattern, it returns all topics and the client filters them.
    for unapplied in [r"persistent://public/default/\X", &"x".repeat(51)] {
        let all = list(&mut world, &mut client, Some(unapplied), None);
        assert_eq!((all.topics.len(), all.filtered), (4, Some(false)));
    }
}

#[test]
fn a_watcher_hears_of_topics_on_every_core() {
    let mut world = world();
    let mut watcher = ScriptedClient::connect(&mut world, 0);
    let mut maker = ScriptedClient::connect(&mut world, 1);
    let first = world.topic_on(0, "a0");
    maker.producer(&mut world, &first, 1);
    let begun = watch(&mut world, &mut watcher, 7, A, None);
    assert_eq!(begun.topic, std::slice::from_ref(&first));
    let mut names = vec![first];
    for (n, core) in [0, 1, 1, 0].into_iter().enumerate() {
        let topic = world.topic_on(core, &format!("a{}", n + 1));
        maker.producer(&mut world, &topic, 10 + n as u64);
        let told = update(&mut world, &mut watcher);
        assert_eq!(
            (told.watcher_id, &told.new_topics),
            (7, &vec![topic.clone()])
        );
        assert!(told.deleted_topics.is_empty());
        names.push(topic);
        names.sort();
        let listed = list(&mut world, &mut maker, Some(A), None);
        assert_eq!(listed.topics, names);
        assert_eq!(listed.topics_hash.unwrap(), told.topics_hash);
    }
    // A topic with a non-matching name or in another namespace causes no update.
    maker.producer(&mut world, &name("b"), 20);
    maker.producer(&mut world, "persistent://public/other/a", 21);
    watcher.expect_silence(&mut world);
    // A matching hash omits the list.
    let listed = list(&mut world, &mut maker, Some(A), None);
    let hash = listed.topics_hash.unwrap();
    let again = watch(&mut world, &mut watcher, 7, "another pattern", Some(&hash));
    assert!(again.topic.is_empty());
    assert_eq!(again.topics_hash, hash);
    let other = watch(&mut world, &mut watcher, 8, A, Some("00000000"));
    assert_eq!(other.topic, names);
}

#[test]
fn a_closed_watcher_hears_nothing_and_others_go_on() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    let mut other = ScriptedClient::connect(&mut world, 0);
    watch(&mut world, &mut client, 1, A, None);
    watch(&mut world, &mut client, 2, A, None);
    watch(&mut world, &mut other, 1, A, None);
    client.call(&mut world, |id| say::close_watcher(1, id));
    client.call(&mut world, |id| say::close_watcher(99, id));
    client.producer(&mut world, &name("a1"), 1);
    assert_eq!(update(&mut world, &mut client).watcher_id, 2);
    assert_eq!(update(&mut world, &mut other).watcher_id, 1);
    // A closed connection's watchers are removed, and the next connection in its slot receives no updates.
    world.hang_up(client.peer);
    world.run_until_idle();
    let mut next = ScriptedClient::producing(&mut world, 0, &name("a2"));
    update(&mut world, &mut other);
    next.expect_silence(&mut world);
}

#[test]
fn what_cannot_be_watched_is_refused() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    for (pattern, error) in [
        ("a[", ServerError::InvalidTopicName),
        (r"\X", ServerError::NotAllowedError),
        (&"x".repeat(51), ServerError::NotAllowedError),
    ] {
        client.say(&mut world, &say::watch(60, 1, NAMESPACE, pattern, None));
        assert_eq!(client.error(&mut world, 60).0, error, "{pattern}");
    }
    // A connection has no limit of its own.
    for id in 0..3000 {
        watch(&mut world, &mut client, id, A, None);
    }
    // An existing watcher may be restarted.
    watch(&mut world, &mut client, 255, A, None);
    client.say(&mut world, &say::watch(62, 1, "nonsense", A, None));
    world.run_until_idle();
    assert!(!world.conns[client.peer.0].open);
}

/// Full memory ends watchers, and with them their connection, only if they are a main cause of it.
#[test]
fn growing_watchers_lose_their_connection_only_if_they_fill_the_memory() {
    for (watchers, stays) in [(1, true), (100, false)] {
        let mut world = world();
        world.account().set_limit(32 << 20);
        let mut client = ScriptedClient::connect(&mut world, 0);
        for id in 0..watchers {
            watch(&mut world, &mut client, id, A, None);
        }
        let mut writer = ScriptedClient::connect(&mut world, 0);
        let topic = world.topic_on(1, "a");
        writer.say(&mut world, &say::producer(&topic, 1, 1, None));
        // The memory becomes full after the topic is admitted, and before the watchers see it.
        while world.totals().topics == 0 {
            world.run_steps(1);
        }
        let account = world.account().clone();
        let rest = account.full_mark() - account.needed() + 1;
        let _full = account.charge(Kind::Topics, Owner::tenant("public"), rest);
        writer.settle(&mut world);
        assert_eq!(world.is_open(client.peer), stays, "{watchers}");
        if stays {
            assert_eq!(update(&mut world, &mut client).new_topics, [topic]);
        }
    }
}

/// Updates do not pile up for a peer that does not read: it receives the missed changes together when it reads again.
#[test]
fn a_peer_that_does_not_read_misses_nothing_and_holds_little() {
    let mut world = world();
    let mut watcher = ScriptedClient::connect(&mut world, 0);
    let mut maker = ScriptedClient::connect(&mut world, 1);
    watch(&mut world, &mut watcher, 1, A, None);
    world.conns[watcher.peer.0].stuck = true;
    let long = "x".repeat(3000);
    let mut names = Vec::new();
    for n in 0..200 {
        let topic = name(&format!("a{n:03}{long}"));
        maker.producer(&mut world, &topic, n);
        names.push(topic);
    }
    world.run_until_idle();
    assert!(world.totals_output() < 300_000, "{}", world.totals_output());
    world.conns[watcher.peer.0].stuck = false;
    let mut heard = Vec::new();
    let mut last = String::new();
    while heard.len() < names.len() {
        let update = update(&mut world, &mut watcher);
        heard.extend(update.new_topics);
        last = update.topics_hash;
    }
    heard.sort();
    assert_eq!(heard, names);
    let listed = list(&mut world, &mut maker, Some(A), None);
    assert_eq!(listed.topics_hash.unwrap(), last);
    watcher.expect_silence(&mut world);
}

/// Topics created while a new watcher's list is in flight are in the list or in an update, and never lost.
#[test]
fn nothing_falls_between_the_list_and_the_updates() {
    for skip in 0..60 {
        let mut world = world();
        let mut watcher = ScriptedClient::connect(&mut world, 0);
        let mut makers: Vec<ScriptedClient> = (0..2)
            .map(|core| ScriptedClient::connect(&mut world, core))
            .collect();
        watcher.say(&mut world, &say::watch(5, 1, NAMESPACE, A, None));
        let mut names = Vec::new();
        // The topics are created after `skip` steps, to cover every point of the exchange.
        world.run_steps(skip);
        for (core, maker) in makers.iter_mut().enumerate() {
            for other in 0..2 {
                let topic = world.topic_on(other, &format!("a{core}"));
                maker.say(
                    &mut world,
                    &say::producer(&topic, u64::from(other), 9, None),
                );
                names.push(topic);
            }
        }
        world.run_until_idle();
        let begun = watcher.expect(&mut world, Type::WatchTopicListSuccess);
        let mut heard = begun.command.watch_topic_list_success.unwrap().topic;
        watcher.listen(&mut world);
        for told in std::mem::take(&mut watcher.inbox) {
            heard.extend(told.command.watch_topic_update.unwrap().new_topics);
        }
        heard.sort();
        names.sort();
        assert_eq!(heard, names, "after {skip} steps");
    }
}

#[test]
fn without_the_setting_watchers_are_neither_offered_nor_taken() {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.enable_broker_topic_list_watcher = false;
    let mut world = World::new(config);
    let peer = world.open(0);
    world.feed(peer, &say::bytes(&say::connect()));
    world.run_until_idle();
    let connected = world.take(peer).pop().unwrap().command.connected.unwrap();
    let flags = connected.feature_flags.unwrap();
    assert_eq!(flags.supports_topic_watchers, Some(false));
    let mut client = ScriptedClient::connect(&mut world, 0);
    client.say(&mut world, &say::watch(5, 1, NAMESPACE, A, None));
    client.expect_error(&mut world, 5, ServerError::NotAllowedError);
}

/// A watcher stores its namespace, so an impossibly long name is refused.
#[test]
fn a_namespace_has_a_bound() {
    let mut world = world();
    for (length, fits) in [(1024, true), (1025, false)] {
        let mut client = ScriptedClient::connect(&mut world, 0);
        let namespace = format!("public/{}", "n".repeat(length));
        client.say(&mut world, &say::watch(1, 1, &namespace, A, None));
        world.run_until_idle();
        assert_eq!(world.is_open(client.peer), fits);
        if fits {
            client.expect(&mut world, Type::WatchTopicListSuccess);
        }
    }
}

#[test]
fn a_watcher_with_look_ahead_hears_of_matching_topics_only() {
    let mut world = world();
    let mut client = ScriptedClient::connect(&mut world, 0);
    watch(&mut world, &mut client, 1, &name("(?!.*DLQ)k.ln.*"), None);
    ScriptedClient::producing(&mut world, 1, &name("köln-DLQ"));
    ScriptedClient::producing(&mut world, 1, &name("köln-1"));
    assert_eq!(update(&mut world, &mut client).new_topics, [name("köln-1")]);
}

#[test]
fn a_pattern_that_takes_too_many_steps_is_left_to_the_client() {
    // The second pattern backtracks only once at the end of each repetition.
    for pattern in ["(?=a)(a|aa)+b", "((?=a*)a)*"].map(name) {
        let mut world = world();
        let mut watcher = ScriptedClient::connect(&mut world, 0);
        let mut client = ScriptedClient::producing(&mut world, 1, &name("b"));
        watch(&mut world, &mut watcher, 1, &pattern, None);
        let long = name(&"a".repeat(200));
        ScriptedClient::producing(&mut world, 1, &long);
        world.run_until_idle();
        assert!(!world.conns[watcher.peer.0].open, "{pattern}");
        client.say(&mut world, &say::watch(60, 1, NAMESPACE, &pattern, None));
        client.expect_error(&mut world, 60, ServerError::NotAllowedError);
        let all = list(&mut world, &mut client, Some(&pattern), None);
        assert_eq!(
            (all.topics, all.filtered),
            (vec![long, name("b")], Some(false))
        );
    }
}

#[test]
fn a_long_pattern_is_applied_to_a_list_that_exceeds_a_frame() {
    let mut world = World::with_settings(|it| it.max_message_size = 1024);
    let (mut client, long) = (ScriptedClient::connect(&mut world, 0), "x".repeat(100));
    (0..10).for_each(|id| _ = client.producer(&mut world, &name(&format!("{id}{long}")), id));
    let wanted = name(&format!("3{long}"));
    let found = list(&mut world, &mut client, Some(&wanted), None);
    assert_eq!((found.topics, found.filtered), (vec![wanted], Some(true)));
}

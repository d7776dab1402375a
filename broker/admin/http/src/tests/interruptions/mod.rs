//! Tests that interrupt every multi-step admin call after each of its steps.

mod application;
mod rig;
mod scalable;

use self::rig::{Call, Rig};
use serde_json::Value;
use std::collections::BTreeSet;
use vela_engine::admin::{AdminRequest, AdminResponse};
use vela_proto::base_command::Type;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::seeds;

const SCHEMA: &str = r#"{"type":"STRING","schema":""}"#;
const GRANTS: &str = r#"[{"topic":"t/n/p","role":"r","actions":["produce"]},{"topic":"t/n/x","role":"r","actions":["produce"]}]"#;
const WITH_GRANTS: &str =
    r#"{"auth_policies":{"destination_auth":{"persistent://t/new/x":{"r":["produce"]}}}}"#;
const GROW: Call = ("POST", "persistent/t/n/p/partitions", "4");
const DELETE: Call = ("DELETE", "persistent/t/n/p/partitions", "");

/// Admin calls that take effect either completely or not at all.
const WITH_INTENT: &[Call] = &[
    GROW,
    DELETE,
    ("PUT", "persistent/t/n/new/partitions", "3"),
    ("POST", "persistent/t/n/lazy/createMissedPartitions", ""),
    ("PUT", "persistent/t/n/p/subscription/new", r#""earliest""#),
    ("POST", "persistent/t/n/p/terminate/partitions", ""),
    ("DELETE", "persistent/t/n/x", ""),
    ("POST", "namespaces/grantPermissionsOnTopics", GRANTS),
    ("POST", "namespaces/revokePermissionsOnTopics", GRANTS),
    ("PUT", "namespaces/t/new", WITH_GRANTS),
    ("DELETE", "namespaces/t/empty", ""),
    ("DELETE", "namespaces/t/n?force=true", ""),
    ("DELETE", "tenants/t?force=true", ""),
    ("DELETE", "clusters/c", ""),
];

/// Admin calls that change each topic independently, and that only the caller may retry.
const REPEATED: &[Call] = &[
    ("DELETE", "persistent/t/n/p/subscription/s", ""),
    ("POST", "persistent/t/n/p/subscription/s/skip_all", ""),
    (
        "POST",
        "persistent/t/n/p/subscription/s/resetcursor/4000000000000",
        "",
    ),
    (
        "POST",
        "persistent/t/n/p/subscription/s/expireMessages/1",
        "",
    ),
    (
        "POST",
        "persistent/t/n/p/all_subscription/expireMessages/1",
        "",
    ),
    (
        "PUT",
        "persistent/t/n/p/subscription/s/properties",
        r#"{"a":"b"}"#,
    ),
    (
        "POST",
        "persistent/t/n/p/subscription/s/replicatedSubscriptionStatus",
        "true",
    ),
    ("DELETE", "schemas/t/n/p/schema", ""),
    ("DELETE", "persistent/t/n/p/truncate", ""),
    ("POST", "persistent/t/n/p/trim", ""),
    ("PUT", "persistent/t/n/p/compaction", ""),
    ("PUT", "persistent/t/n/p/unload", ""),
    ("PUT", "namespaces/t/n/unload", ""),
    ("POST", "namespaces/t/n/clearBacklog", ""),
    ("POST", "namespaces/t/n/clearBacklog/s", ""),
    ("POST", "namespaces/t/n/unsubscribe/s", ""),
    ("PUT", "namespaces/t/n/0x00000000_0xffffffff/unload", ""),
    (
        "PUT",
        "namespaces/t/n/0x00000000_0xffffffff/split?unload=true",
        "",
    ),
    (
        "POST",
        "namespaces/t/n/0x00000000_0xffffffff/clearBacklog",
        "",
    ),
    (
        "POST",
        "namespaces/t/n/0x00000000_0xffffffff/clearBacklog/s",
        "",
    ),
    (
        "POST",
        "namespaces/t/n/0x00000000_0xffffffff/unsubscribe/s",
        "",
    ),
];

/// Creates a partitioned topic `p` and a non-partitioned topic `x`, each with a schema, a
/// permission, a subscription and a backlog.
fn prepare(rig: &mut Rig, seed: u64) {
    rig.reset(seed);
    for (key, value) in [
        ("cluster/c", "{}"),
        ("failure-domain/c/d", "{}"),
        ("tenant/t", "{}"),
        (
            "namespace/t/n",
            r#"{"bundles":{"boundaries":["0x00000000","0xffffffff"]}}"#,
        ),
        ("namespace/t/empty", "{}"),
        ("topic-policies/persistent/t/empty/x", "{}"),
        ("partitioned/persistent/t/n/p", "2"),
        ("partitioned/persistent/t/n/lazy", "2"),
    ] {
        rig.world.apply_metadata(key, value);
    }
    for topic in ["t/n/p-partition-0", "t/n/p-partition-1", "t/n/x"] {
        let mut client = publish(rig, topic).unwrap();
        client.subscribe(&mut rig.world, topic, "s", false, 1);
        rig.world.cut(client.peer);
    }
    rig.expect_done(("POST", "schemas/t/n/p/schema", SCHEMA));
    rig.expect_done(("POST", "schemas/t/n/x/schema", SCHEMA));
    let grants = GRANTS.replace("produce", "consume");
    rig.expect_done(("POST", "namespaces/grantPermissionsOnTopics", &grants));
    rig.changes = 0;
}

/// Connects a producer and publishes a message. Returns the client once it has a receipt, or `None`
/// if it was rejected.
fn publish(rig: &mut Rig, topic: &str) -> Option<ScriptedClient> {
    let world = &mut rig.world;
    let mut client = ScriptedClient::connect(world, 0);
    let request = client.request();
    client.say(world, &say::producer(topic, 1, request, None));
    if client.settled_kinds(world).is_empty() {
        // A producer on a partition that is being added is rejected only after a delay.
        world.pass(3000, 500);
    }
    if client.settled_kinds(world) == [Type::Error] {
        return None;
    }
    client.discard(world);
    client.publish(world, 1, 0, "m");
    Some(client)
}

/// Returns a comparable dump of all metadata, topics and subscriptions.
fn state(rig: &mut Rig) -> BTreeSet<String> {
    let (world, mut state) = (&mut rig.world, BTreeSet::new());
    for (key, (value, _)) in world.versioned_metadata() {
        if vela_metadata::Table::Schema.has(key) || vela_metadata::Table::SchemaVersion.has(key) {
            // Omit a schema's value, because it contains a wall-clock timestamp.
            state.insert(key.clone());
        } else if !vela_metadata::Table::Ledgers.has(key) {
            state.insert(format!("{key} {value:?}"));
        }
    }
    for core in 0..world.config.cores {
        let namespace = "t/n".to_owned();
        let answer = world.request(core, AdminRequest::Topics { namespace });
        world.run_until_idle();
        let Ok(AdminResponse::Names(topics)) = answer.try_recv() else {
            unreachable!("a core lists its topics");
        };
        for topic in topics {
            let stats = world.internal_stats(&topic);
            state.insert(format!("{topic} {} {}", stats.entries, stats.terminated));
            for (name, it) in world.stats(&topic).subscriptions {
                let found = (it.backlog, it.properties, it.replicated);
                state.insert(format!("{topic} {name} {found:?}"));
            }
        }
    }
    state
}

/// Returns the states before and after an uninterrupted call.
fn ends(rig: &mut Rig, call: Call) -> [BTreeSet<String>; 2] {
    prepare(rig, 0);
    let before = state(rig);
    rig.expect_done(call);
    rig.crash();
    [before, state(rig)]
}

/// Runs `call` up to its first step, then from scratch up to its second step, and so on. Calls
/// `then` after each run, with a description of where the call stopped.
fn after_each_step(rig: &mut Rig, call: Call, mut then: impl FnMut(&mut Rig, &str)) {
    for seed in seeds(1) {
        for steps in 1.. {
            prepare(rig, seed);
            drop(rig.begin(call));
            if !rig.run(steps) {
                assert!(steps > 2, "{call:?} has only one step");
                break;
            }
            then(
                rig,
                &format!("{call:?} after {steps} steps, VELA_SIM_SEED={seed}"),
            );
        }
    }
}

/// Asserts that every call completes despite `fault`. A call's first step stores the operation
/// (intent), so from then on the call must finish.
fn assert_completed_after(fault: fn(&mut Rig)) {
    let rig = &mut Rig::new();
    for &call in WITH_INTENT {
        let [before, after] = ends(rig, call);
        assert_ne!(before, after, "{call:?}");
        after_each_step(rig, call, |rig, place| {
            fault(rig);
            rig.recover();
            assert_eq!(state(rig), after, "{place}");
        });
    }
}

#[test]
fn a_call_is_completed_after_a_crash() {
    assert_completed_after(Rig::crash);
}

#[test]
fn a_call_is_completed_after_its_requests_have_failed() {
    assert_completed_after(Rig::lose_requests);
}

#[test]
fn another_broker_does_not_take_uncommitted_steps_for_done() {
    assert_completed_after(|rig| {
        rig.kill_server();
        rig.world.disk_paused = true;
        drop(rig.begin_recovery());
        rig.run(usize::MAX);
        rig.crash();
    });
}

#[test]
fn a_call_without_an_intent_is_completed_by_repeating_it() {
    let rig = &mut Rig::new();
    for &call in REPEATED {
        let [_, after] = ends(rig, call);
        after_each_step(rig, call, |rig, place| {
            rig.crash();
            assert!(rig.call(call).0 < 500, "{place}");
            rig.crash();
            assert_eq!(state(rig), after, "{place}");
        });
    }
}

#[test]
fn a_new_partition_takes_no_message_before_it_has_its_subscriptions() {
    let topic = "t/n/p-partition-3";
    after_each_step(&mut Rig::new(), GROW, |rig, place| {
        rig.crash();
        assert!(publish(rig, "t/n/p-partition-1").is_some(), "{place}");
        if publish(rig, topic).is_none() {
            rig.recover();
            assert!(publish(rig, topic).is_some(), "{place}");
        }
        let subscriptions = rig.world.stats(topic).subscriptions;
        assert_eq!(
            subscriptions.get("s").map(|it| it.backlog),
            Some(1),
            "{place}"
        );
    });
}

#[test]
fn an_interrupted_deletion_takes_nothing_that_came_after_it() {
    let rig = &mut Rig::new();
    after_each_step(rig, DELETE, |rig, place| {
        rig.crash();
        rig.expect_done(("POST", "schemas/t/n/p/schema", SCHEMA));
        rig.expect_done(("PUT", "persistent/t/n/p/partitions", "2"));
        publish(rig, "t/n/p-partition-0").unwrap();
        rig.recover();
        let entries = |n| {
            rig.world
                .internal_stats(&format!("t/n/p-partition-{n}"))
                .entries
        };
        assert_eq!([0, 1].map(entries), [1, 0], "{place}");
        rig.expect_done(("GET", "schemas/t/n/p/schema", ""));
    });
    after_each_step(
        rig,
        ("DELETE", "persistent/t/n/x?force=true", ""),
        |rig, place| {
            rig.crash();
            let early = u64::from(publish(rig, "t/n/x").is_some());
            rig.recover();
            publish(rig, "t/n/x").unwrap();
            assert_eq!(
                rig.world.internal_stats("t/n/x").entries,
                early + 1,
                "{place}"
            );
        },
    );
}

#[test]
fn a_deletion_that_finds_a_client_after_all_deletes_no_partition() {
    let rig = &mut Rig::new();
    prepare(rig, 0);
    drop(rig.begin(DELETE));
    rig.run(1);
    // Simulate a client that connects between the first check and the storing of the operation
    // (intent).
    let key = "intent/t/n/p/";
    let intent = rig.world.metadata(key).unwrap();
    rig.world.delete_metadata(key);
    publish(rig, "t/n/p-partition-1").unwrap();
    let before = state(rig);
    rig.world.apply_metadata(key, intent);
    rig.run(usize::MAX);
    assert_eq!(state(rig), before);
}

#[test]
fn a_call_that_a_race_leaves_half_done_says_what_it_changed() {
    let rig = &mut Rig::new();
    prepare(rig, 0);
    let call = rig.begin(("DELETE", "persistent/t/n/p/subscription/s", ""));
    // Both partitions have passed the check, and only the first has got the deletion.
    rig.run(1);
    let mut client = ScriptedClient::connect(&mut rig.world, 0);
    client.subscribe(&mut rig.world, "t/n/p-partition-1", "s", false, 1);
    let (status, text) = rig.finish(call);
    assert_eq!(status, 500, "{text}");
    for part in [
        "Changed: persistent://t/n/p-partition-0.",
        "Refused by: persistent://t/n/p-partition-1.",
    ] {
        assert!(text.contains(part), "{text}");
    }
}

#[test]
fn no_topic_is_created_in_a_namespace_that_is_being_deleted() {
    let rig = &mut Rig::new();
    let delete = ("DELETE", "namespaces/t/n?force=true", "");
    let [_, after] = ends(rig, delete);
    for create in [
        ("PUT", "persistent/t/n/new", ""),
        ("PUT", "persistent/t/n/new/partitions", "2"),
    ] {
        prepare(rig, 0);
        drop(rig.begin(delete));
        assert_eq!(rig.call(create).0, 404);
        assert_eq!(state(rig), after);
    }
}

#[test]
fn intents_of_a_later_release_are_kept_and_count_towards_the_bound() {
    let rig = &mut Rig::new();
    prepare(rig, 0);
    for number in 0..256 {
        rig.world
            .apply_metadata(&format!("intent/t/n/{number}/"), r#"{"call":"Unknown"}"#);
    }
    let before = state(rig);
    assert!(!rig.finish(rig.begin_recovery()));
    assert_eq!(rig.call(("PUT", "persistent/t/n/0", "")).0, 503);
    assert_eq!(rig.call(GROW).0, 503);
    assert_eq!(state(rig), before);
    rig.world.delete_metadata("intent/t/n/0/");
    rig.expect_done(GROW);
}

fn is_listed(method: &str, route: &str) -> bool {
    let lists = [
        WITH_INTENT,
        REPEATED,
        scalable::WITH_INTENT,
        scalable::REPEATED,
    ];
    lists.concat().iter().any(|call| {
        let parts = call.1.split('?').next().unwrap().split('/');
        let fits = |(part, wanted): (&str, &str)| part == wanted || wanted.starts_with('{');
        call.0 == method
            && parts.clone().count() == route.split('/').count()
            && parts.zip(route.split('/')).all(fits)
    })
}

/// Fills a route's parameters with the names of the resources that `prepare` creates.
fn example(route: &str) -> String {
    let parts = route.split('/').map(|part| match part {
        "{tenant}" => "t",
        "{namespace}" => "n",
        "{topic}" => "p",
        "{subscription}" => "s",
        "{cluster}" => "c",
        "{role}" => "r",
        "{bundle}" => "0x00000000_0xffffffff",
        _ if part.starts_with('{') => "1",
        _ => part,
    });
    Vec::from_iter(parts).join("/")
}

#[test]
fn every_route_that_makes_several_changes_is_listed() {
    let rig = &mut Rig::new();
    prepare(rig, 0);
    let routes: Vec<Value> =
        serde_json::from_str(&rig.call(("GET", "brokers/routes", "")).1).unwrap();
    let (mut single, mut several) = (BTreeSet::new(), BTreeSet::new());
    for route in &routes {
        let [method, route] = ["method", "path"].map(|field| route[field].as_str().unwrap());
        let Some(route) = route.strip_prefix("/admin/v2/") else {
            continue;
        };
        // Skip non-persistent routes, which use the same handlers as persistent ones.
        if method == "GET" || route.starts_with("non-persistent/") || is_listed(method, route) {
            continue;
        }
        for body in ["", "1", "true", "{}", r#"["produce"]"#] {
            rig.call((method, &example(route), body));
            match rig.changes {
                0 => continue,
                1 => single.insert((method, route)),
                _ => several.insert((method, route)),
            };
            prepare(rig, 0);
            break;
        }
    }
    assert!(single.len() > 50, "{single:?}");
    assert_eq!(several, BTreeSet::new());
}

//! Authorization: the rules, and what revoking does to clients that are connected.

use serde_json::{Value, json};
use vela_config::{self as config, CommaList};
use vela_engine::admin::diagnosis::{DiagnosisFilter, WaitReason};
use vela_engine::authorization::{Authorizer, Operation, ProtectedResource, RolePermissions};
use vela_engine::name::TopicName;
use vela_engine::principal::Principal;
use vela_engine::scalable::ScalableTopic;
use vela_proto::{ProducerAccessMode, ServerError, base_command::Type};

use super::segments::{listed, watch};
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::Rng;
use vela_simulator::scenario::NAMESPACE;
use vela_simulator::{SimulatedBrokerConfig, SimulationStep, World};

fn authorizer(wildcards: bool) -> Option<Authorizer> {
    Authorizer::of(&config::Settings {
        authorization_enabled: true,
        super_user_roles: CommaList(vec!["root".into(), "root.*".into()]),
        authorization_allow_wildcards_matching: wildcards,
        ..Default::default()
    })
}

fn permissions() -> RolePermissions {
    let grants = json!({
        "writer": ["produce"], "reader": ["consume"], "both": ["produce", "consume"],
        "idle": ["functions", null], "app.*": ["produce"], "*.svc": ["consume"], "a*z": ["produce"],
    });
    let reserved = json!({ "kept": ["both", "writer", "*.svc"], "free": [] });
    let open = json!({ "auth_policies": { "namespace_auth": grants, "subscription_auth_roles": reserved } });
    let prefix = json!({ "auth_policies": { "namespace_auth": grants }, "subscription_auth_mode": "Prefix" });
    let topic = json!({ "destination_auth": {
        "persistent://t/n/x": { "guest": ["consume"], "reader": ["produce"] },
        "persistent://t/n/x-partition-1": { "one": ["produce"] },
    } });
    let mut permissions = RolePermissions::default();
    for (key, document) in [
        ("tenant/t", json!({ "adminRoles": ["admin", "admin.*"] })),
        ("namespace/t/n", open),
        ("namespace/t/prefix", prefix),
        ("topic-policies/persistent/t/n/x", topic),
    ] {
        permissions.apply(key, Some(document.to_string().as_bytes()));
    }
    permissions
}

/// `roles` is `ROLE` or `PROXY>ORIGINAL`; `on` is a topic, optionally followed by a space and a subscription.
fn allows(wildcards: bool, roles: &str, operation: Operation, on: &str) -> bool {
    let (mut roles, mut names) = (roles.split('>'), on.split(' '));
    let mut principal = Principal::new(roles.next().unwrap());
    principal.original = roles.next().map(Into::into);
    let topic = TopicName::parse(names.next().unwrap()).unwrap();
    let resource = ProtectedResource::topic(&topic, names.next());
    let authorizer = authorizer(wildcards).unwrap();
    authorizer
        .check(&permissions(), Some(&principal), operation, resource)
        .is_ok()
}

#[test]
fn each_rule_allows_these_roles_and_not_those() {
    use Operation::*;
    #[rustfmt::skip]
    let rules = [
        (ManageBroker, "t/n/x", "root", "admin root.x Root both"),
        (ManagePolicies, "t/n/x", "root admin", "admin.x both"),
        (Lookup, "t2/n/x", "root", "admin both guest"),
        (Lookup, "t/n/x", "writer reader guest", "idle one stranger"),
        (Lookup, "non-persistent://t/n/x", "writer", "guest"),
        (Lookup, "t/n/x-partition-0", "guest", "one"),
        (Lookup, "t/n/x-partition-1", "guest one", "stranger"),
        (Lookup, "t/n/x-partition-01", "writer", "guest one"),
        (Produce, "t/n/y", "admin writer app.x app. a*z", "reader app xapp.x abz a.svc"),
        (UseSubscription, "t/n/x free", "reader guest a.svc", "writer a.svcx"),
        (UseSubscription, "t/n/x kept", "admin both", "reader guest writer a.svc"),
        (UseAllSubscriptions, "t/n/x", "admin both", "reader writer"),
        (UseSubscription, "t/prefix/x reader-1", "admin reader", "both"),
        (UseAllSubscriptions, "t/prefix/x", "admin", "both"),
        (ReadMessages, "t/prefix/x", "both", "writer"),
        (ProduceAndSubscribe, "t/n/x s", "both reader", "writer guest"),
        (ProduceAndSubscribe, "t/n/x kept", "both", "reader"),
        (Produce, "t/n/y", "root>writer writer>root both>writer", "root>reader reader>root"),
    ];
    for (operation, on, allowed, refused) in rules {
        for (roles, expected) in [(allowed, true), (refused, false)] {
            for role in roles.split(' ') {
                assert_eq!(
                    allows(true, role, operation, on),
                    expected,
                    "{role}: {operation:?} on {on}"
                );
            }
        }
    }
    assert!(!allows(false, "app.x", Produce, "t/n/y"));
}

fn put(world: &mut World, key: &str, document: &Value) {
    world.put_metadata(key, document.to_string().as_bytes());
}

/// Sets what the role `app` may do in the namespace.
fn grant(world: &mut World, actions: &[&str]) {
    let document = json!({ "auth_policies": { "namespace_auth": { "app": actions } } });
    put(world, NAMESPACE, &document);
}

fn world() -> World {
    let mut config = SimulatedBrokerConfig::default();
    config.settings.authentication_enabled = true;
    config.settings.authorizer = authorizer(false);
    let mut world = World::new(config);
    grant(&mut world, &["produce", "consume"]);
    world.run_until_idle();
    world
}

#[test]
fn only_what_has_lost_its_permission_is_closed() {
    let mut world = world();
    let topic = world.topic_on(1, "t");
    let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
    app.producer(&mut world, &topic, 1);
    app.consume(&mut world, &topic, "s", false, 7, 10);
    grant(&mut world, &["produce"]);
    app.expect(&mut world, Type::CloseConsumer);
    app.publish(&mut world, 1, 0, "allowed");
    app.expect_silence(&mut world);

    grant(&mut world, &["consume"]);
    app.expect(&mut world, Type::CloseProducer);
    app.send(&mut world, 1, 1, "too late");
    app.expect_silence(&mut world);
    app.consume(&mut world, &topic, "s", false, 7, 10);
    assert_eq!(app.texts(&mut world), ["allowed"]);
}

#[test]
fn a_watch_that_is_renewed_without_permission_reports_nothing_until_that_returns() {
    let world = &mut world();
    grant(world, &[]);
    let mut client = ScriptedClient::connect_with(world, 0, &say::connect_with("app"));
    let mut request = watch("public/default", &[]);
    client.say(world, &request);
    let refusal = client.expect(world, Type::WatchScalableTopicsUpdate);
    assert!(
        refusal
            .command
            .watch_scalable_topics_update
            .unwrap()
            .error
            .is_some()
    );

    request.watch_scalable_topics.as_mut().unwrap().current_hash = Some("0".into());
    client.say(world, &request);
    client.expect_silence(world);
    let record = ScalableTopic::new(1, 4, 0).write();
    world.apply_metadata("scalable/public/default/u", &record);
    grant(world, &["functions"]);
    client.expect_silence(world);

    grant(world, &["consume"]);
    assert_eq!(listed(world, &mut client)[0], ["topic://public/default/u"]);
    world.apply_metadata("scalable/public/default/v", &record);
    assert_eq!(listed(world, &mut client)[0], ["topic://public/default/v"]);
}

#[test]
fn a_permission_that_is_revoked_while_a_connection_moves_is_revoked() {
    let mut world = world();
    let topic = world.topic_on(1, "t");
    let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
    app.producer(&mut world, &topic, 1);
    assert!(world.move_connection(app.peer, 1));
    grant(&mut world, &["consume"]);
    world.run_except(|step| matches!(step, SimulationStep::Mail(..)));
    app.expect(&mut world, Type::CloseProducer);
    assert_eq!(world.totals().producers, 0);
}

/// Regression test for apache/pulsar#20066, where tenant admins were disconnected on every
/// permission change.
#[test]
fn a_tenant_admin_is_closed_only_when_it_is_one_no_longer() {
    let mut world = world();
    put(
        &mut world,
        "tenant/public",
        &json!({ "adminRoles": ["admin"] }),
    );
    let mut admin = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("admin"));
    admin.producer(&mut world, "t", 1);
    grant(&mut world, &[]);
    admin.expect_silence(&mut world);
    put(&mut world, "tenant/public", &json!({ "adminRoles": [] }));
    admin.expect(&mut world, Type::CloseProducer);
}

#[test]
fn a_producer_that_waits_for_its_turn_is_refused_and_never_gets_it() {
    let mut world = world();
    let mut root = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("root"));
    root.producer(&mut world, "t", 1);
    let mut app = ScriptedClient::connect_with(&mut world, 1, &say::connect_with("app"));
    let mut waiting = say::producer("t", 1, 90, None);
    waiting
        .producer
        .as_mut()
        .unwrap()
        .set_producer_access_mode(ProducerAccessMode::WaitForExclusive);
    app.say(&mut world, &waiting);
    app.expect(&mut world, Type::ProducerSuccess);
    grant(&mut world, &[]);
    app.expect_error(&mut world, 90, ServerError::AuthorizationError);
    world.hang_up(root.peer);
    app.expect_silence(&mut world);
    assert_eq!(world.totals().producers, 0);
}

#[test]
fn more_clients_than_one_turn_checks_are_all_closed() {
    let mut world = world();
    for _ in 0..12 {
        let app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
        for id in 0..100 {
            app.say(&mut world, &say::producer("t", id, id, None));
        }
    }
    world.run_until_idle();
    assert_eq!(world.totals().producers, 1200);
    grant(&mut world, &[]);
    world.run_until_idle();
    assert_eq!(world.totals().producers, 0);
}

#[test]
fn a_revocation_that_crosses_openings_and_sends_leaves_nothing_open() {
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let mut world = world();
        let topic = world.topic_on((seed % 2) as u16, "t");
        let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
        app.producer(&mut world, &topic, 1);
        app.send(&mut world, 1, 0, "a");
        app.say(&mut world, &say::producer(&topic, 2, 90, None));
        let subscribe = say::subscribe(&topic, "s", true, 7, 91);
        app.send_subscribe(&mut world, subscribe);
        app.flow(&mut world, 7, 10);
        app.send(&mut world, 1, 1, "b");
        let revoke_at = rng.below(20);
        for step in 0..40 {
            if step == revoke_at {
                grant(&mut world, &[]);
            }
            let mut steps = world.steps();
            if !steps.is_empty() {
                let next = steps.swap_remove(rng.below(steps.len() as u64) as usize);
                world.apply(next, 1 + rng.below(200) as usize);
            }
        }
        world.run_until_idle();
        let totals = world.totals();
        assert_eq!((totals.producers, totals.consumers), (0, 0), "seed {seed}");
        assert!(world.is_open(app.peer), "seed {seed}");
        app.listen(&mut world);
        // The client was notified that all three were closed or refused.
        let ends = [Type::Error, Type::CloseProducer, Type::CloseConsumer];
        let told = app.kinds().into_iter().filter(|kind| ends.contains(kind));
        assert!(told.count() >= 3, "seed {seed}: {:?}", app.kinds());
    }
}

#[test]
fn a_refusal_is_a_finding_while_it_is_recent_and_the_permission_is_missing() {
    let mut world = world();
    let refusals = |world: &mut World, subscription: &str| -> Vec<u64> {
        let filter = DiagnosisFilter {
            subscription: Some(subscription.into()),
            ..DiagnosisFilter::default()
        };
        let causes = crate::diagnosis::causes_of(world, filter).into_iter();
        let times = causes.filter_map(|cause| match cause {
            WaitReason::Refused { times, text, .. } if text.contains("Role 'app'") => Some(times),
            _ => None,
        });
        times.collect()
    };
    let topic = world.topic_on(1, "t");
    let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
    app.subscribe(&mut world, &topic, "s", true, 7);
    grant(&mut world, &[]);
    app.expect(&mut world, Type::CloseConsumer);
    assert_eq!(refusals(&mut world, "s"), [1]);
    let subscribe = say::subscribe(&topic, "s", true, 7, 90);
    app.send_subscribe(&mut world, subscribe);
    app.error(&mut world, 90);
    assert_eq!(refusals(&mut world, "s"), [2]);
    assert!(refusals(&mut world, "other").is_empty());
    grant(&mut world, &["consume"]);
    assert!(refusals(&mut world, "s").is_empty());
    grant(&mut world, &[]);
    assert_eq!(refusals(&mut world, "s"), [2]);
    world.advance(120_000);
    assert!(refusals(&mut world, "s").is_empty());
}

#[test]
fn a_revoked_producer_gets_its_receipts_before_it_is_closed() {
    let mut world = world();
    let mut app = ScriptedClient::connect_with(&mut world, 0, &say::connect_with("app"));
    let topic = world.topic_on(1, "t");
    app.producer(&mut world, &topic, 1);
    app.send(&mut world, 1, 0, "a");
    world.run_except(|step| matches!(step, SimulationStep::Mail(..)));
    grant(&mut world, &[]);
    assert_eq!(
        app.settled_kinds(&mut world),
        [Type::SendReceipt, Type::CloseProducer]
    );
}

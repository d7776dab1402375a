//! Transactions and roles: revoked permissions, and each role's share of a topic's limits.

use serde_json::json;
use vela_config::{self as config, CommaList};
use vela_engine::admin::transactions::{TransactionRequest, TxnDecision, TxnId};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::authorization::Authorizer;
use vela_log::Position;
use vela_log::transactions::{PendingTxnAck, TopicTxnState, TxnStateChange};
use vela_proto::{BaseCommand, ServerError};
use vela_simulator::World;
use vela_simulator::client::transactions as txn;
use vela_simulator::client::{ScriptedClient, say};
use vela_simulator::rng::Rng;
use vela_simulator::scenario::NAMESPACE;

use super::{TIMEOUT_MS, config};

/// What the role `app` may do.
#[derive(Clone, Copy, Debug, Default)]
struct Rights {
    produces: bool,
    consumes: bool,
    /// The subscription is reserved for another role.
    is_excluded: bool,
    is_admin: bool,
    /// The grants are on the topic, and not on its namespace.
    on_topic: bool,
}

impl Rights {
    fn random(rng: &mut Rng) -> Self {
        let mut one_in = |count| rng.below(count) == 0;
        Self {
            produces: one_in(2),
            consumes: one_in(2),
            is_excluded: one_in(3),
            is_admin: one_in(4),
            on_topic: false,
        }
    }

    fn store(self, world: &mut World, topic: &str) {
        let actions = [
            self.produces.then_some("produce"),
            self.consumes.then_some("consume"),
        ];
        let grants = |on_topic| match self.on_topic == on_topic {
            true => json!({ "app": actions }),
            false => json!({}),
        };
        let reserved = json!({ "s": Vec::from_iter(self.is_excluded.then_some("other")) });
        let auth = json!({ "namespace_auth": grants(false), "subscription_auth_roles": reserved });
        let of_topic = format!("topic-policies/{}", topic.replace("://", "/"));
        let admins = json!({ "adminRoles": Vec::from_iter(self.is_admin.then_some("app")) });
        let mut documents = [
            ("tenant/public", admins),
            (NAMESPACE, json!({ "auth_policies": auth })),
            (
                &of_topic,
                json!({ "destination_auth": { topic: grants(true) } }),
            ),
        ];
        // An admin role is added first and removed last, so no step has fewer rights than the result.
        if !self.is_admin {
            documents.reverse();
        }
        for (key, document) in documents {
            world.put_metadata(key, document.to_string().as_bytes());
        }
    }
}

fn connect(world: &mut World, role: &str) -> ScriptedClient {
    ScriptedClient::connect_with(world, 0, &say::connect_with(role))
}

fn call(world: &mut World, client: &mut ScriptedClient, command: &BaseCommand) -> BaseCommand {
    client.say(world, command);
    client.next(world).command
}

/// Returns a broker whose topic has the message `in` for the subscription `s`.
fn secured() -> (World, String) {
    let mut config = config();
    config.settings.authentication_enabled = true;
    config.settings.authorizer = Authorizer::of(&config::Settings {
        authorization_enabled: true,
        super_user_roles: CommaList(vec!["root".into()]),
        ..Default::default()
    });
    let mut world = World::new(config);
    let topic = world.topic_on(1, "t");
    let mut root = connect(&mut world, "root");
    root.subscribe(&mut world, &topic, "s", true, 1);
    root.close_consumer(&mut world, 1);
    root.producer(&mut world, &topic, 1);
    root.publish(&mut world, 1, 0, "in");
    (world, topic)
}

fn left(world: &mut World, topic: &str) -> Vec<String> {
    let mut root = connect(world, "root");
    root.subscribe(world, topic, "s", true, 1);
    root.receive_texts(world, 1, 100)
}

fn commit(world: &mut World, id: txn::ClientTxnId) -> Option<ServerError> {
    let mut app = connect(world, "app");
    txn::error(&call(world, &mut app, &txn::end(id, true)))
}

/// Returns whether the transaction has committed.
fn run(seed: u64) -> bool {
    let (rng, (mut world, topic)) = (&mut Rng::new(seed), secured());
    let world = &mut world;
    let [sends, acks, is_admin, on_topic] = [3, 3, 2, 2].map(|count| rng.below(count) > 0);
    let before = Rights {
        produces: !is_admin,
        consumes: !is_admin,
        is_excluded: false,
        is_admin,
        on_topic,
    };
    before.store(world, &topic);
    world.run_until_idle();
    let mut app = connect(world, "app");
    let id = txn::opened(&call(
        world,
        &mut app,
        &txn::begin(rng.below(16), TIMEOUT_MS),
    ));
    let added = call(world, &mut app, &txn::add_subscription(id, &topic, "s"));
    assert_eq!(txn::error(&added), None);
    if acks {
        app.subscribe(world, &topic, "s", true, 1);
        let got = app.receive(world, 1, 1);
        let acked = call(world, &mut app, &txn::ack(id, 1, got[0].id()));
        assert_eq!(txn::error(&acked), None);
        app.close_consumer(world, 1);
    }
    if sends {
        app.producer(world, &topic, 1);
        world.feed(app.peer, &txn::send(id, 1, world.now.wall_ms, "out"));
        assert_eq!(txn::error(&app.next(world).command), None);
    }
    if rng.below(3) == 0 {
        world.restart();
    }
    let after = Rights {
        on_topic,
        ..Rights::random(rng)
    };
    after.store(world, &topic);
    if rng.below(3) == 0 {
        (0..rng.below(10)).for_each(|_| world.random_step(rng));
        world.restart();
    }
    world.run_until_idle();

    let may_ack = after.consumes && !after.is_excluded;
    let commits = after.is_admin || (after.produces || !sends) && (may_ack || !acks);
    let context = format!("seed {seed}: sends {sends}, acks {acks}, {before:?}, then {after:?}");
    let refusal = (!commits).then_some(ServerError::TransactionNotFound);
    assert_eq!(commit(world, id), refusal, "{context}");
    let expected = [("in", !(commits && acks)), ("out", commits && sends)];
    let expected = Vec::from_iter(expected.iter().filter(|it| it.1).map(|it| it.0));
    assert_eq!(left(world, &topic), expected, "{context}");
    commits
}

#[test]
fn a_transaction_commits_exactly_if_its_role_may_still_do_what_it_did() {
    let committed = (0..100).filter(|seed| run(*seed)).count();
    assert!((20..80).contains(&committed), "{committed}");
}

#[test]
fn a_send_that_is_in_flight_during_a_revocation_is_never_delivered() {
    for seed in 0..40 {
        let (rng, (mut world, topic)) = (&mut Rng::new(seed), secured());
        let (world, mut rights) = (&mut world, Rights::default());
        rights.produces = true;
        rights.store(world, &topic);
        world.run_until_idle();
        let mut app = connect(world, "app");
        app.producer(world, &topic, 1);
        let id = txn::opened(&call(world, &mut app, &txn::begin(3, TIMEOUT_MS)));
        call(
            world,
            &mut app,
            &txn::add_topics(id, std::slice::from_ref(&topic)),
        );
        world.feed(app.peer, &txn::send(id, 1, world.now.wall_ms, "out"));
        (0..rng.below(6)).for_each(|_| world.random_step(rng));
        Rights::default().store(world, &topic);
        (0..20).for_each(|_| world.random_step(rng));
        world.run_until_idle();
        commit(world, id);
        assert_eq!(left(world, &topic), ["in"], "seed {seed}");
    }
}

#[test]
fn a_role_that_has_filled_a_topic_with_transactions_leaves_room_for_others() {
    let (mut world, topic, _client) = World::new(config()).with_producer(1);
    let mut numbers = 1..;
    let mut joins = |role: &str| {
        let join = TransactionRequest::Join {
            txn: TxnId::new(0, numbers.next().unwrap()).unwrap(),
            role: role.into(),
            deadline_ms: u64::MAX,
        };
        let answer = world.ask(&topic, TopicRequest::Transaction(join));
        matches!(answer, Some(AdminResponse::Done))
    };
    assert_eq!((0..10_010).filter(|_| joins("greedy")).count(), 10_000);
    assert_eq!((0..600).filter(|_| joins("second")).count(), 500);
    assert!(joins("third") && !joins("greedy"));
}

#[test]
fn the_usage_of_the_roles_adds_up_to_that_of_the_topic() {
    let (rng, mut state) = (&mut Rng::new(1), TopicTxnState::default());
    for entry in 0..5000 {
        let txn = TxnId::new(0, 1 + rng.below(6)).unwrap();
        let (cursor, role) = (rng.below(3) as u32, (txn.number() % 3).to_string());
        let change = match rng.below(12) {
            0 | 1 => TxnStateChange::Joined {
                txn,
                role,
                deadline_ms: 0,
            },
            2..5 => TxnStateChange::Sent {
                txn,
                first: Position::new(1, entry),
                last: entry,
            },
            5 => TxnStateChange::Unsent { txn },
            6 => TxnStateChange::Ended {
                txn,
                decision: TxnDecision::Aborted,
            },
            7 => {
                state.participant.forget_cursor(cursor);
                continue;
            }
            _ => TxnStateChange::Reserved {
                txn,
                cursor,
                at: Position::new(1, rng.below(4) as i64),
                reservation: PendingTxnAck {
                    ack_set: vec![1; rng.below(3) as usize],
                    ..PendingTxnAck::default()
                },
            },
        };
        state.apply(&change);
        let part = &state.participant;
        let usages = ["0", "1", "2"].map(|role| part.usage_of(role));
        let sum = usages.iter().fold([0; 3], |[open, ranges, weight], it| {
            [
                open + it.open,
                ranges + it.ranges,
                weight + it.reserved_weight,
            ]
        });
        assert_eq!(
            sum,
            [
                part.open().len(),
                part.open_ranges(),
                part.reserved_weight()
            ]
        );
        let held = part
            .open()
            .keys()
            .flat_map(|txn| part.reserved_by(*txn).map(|it| (*txn, it.0)));
        let mut held = Vec::from_iter(held);
        held.dedup();
        assert_eq!(Vec::from_iter(part.reservers()), held);
    }
}

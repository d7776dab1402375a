//! The memory that transactions use, and a coordinator's limits.

use vela_engine::admin::transactions::{
    TransactionRequest, TransactionResponse, coordinator_topic,
};
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_limiter::{Kind, Owner};
use vela_log::Position;
use vela_log::transactions::TxnStateChange;
use vela_proto::ServerError;
use vela_simulator::World;
use vela_simulator::client::ScriptedClient;
use vela_simulator::client::transactions as txn;
use vela_test_support::memory::TornWrite;

use super::{Scene, TIMEOUT_MS, config};

fn ask(world: &mut World, request: TransactionRequest) -> Option<TransactionResponse> {
    let coordinator = coordinator_topic(0).unwrap();
    match world.ask(coordinator.as_str(), TopicRequest::Transaction(request)) {
        Some(AdminResponse::Transaction(answer)) => Some(answer),
        Some(AdminResponse::NotAllowed(_) | AdminResponse::Crowded(_)) => None,
        other => panic!("{other:?}"),
    }
}

/// Returns whether the role can open a transaction and add `names` topics with 4 KB names to it.
fn begin(world: &mut World, role: &str, names: usize) -> bool {
    let (role, timeout_ms) = (role.into(), TIMEOUT_MS);
    let Some(TransactionResponse::Opened(txn)) =
        ask(world, TransactionRequest::Open { role, timeout_ms })
    else {
        return false;
    };
    let topics = (0..names).map(|it| format!("persistent://public/default/{it:x<4000}"));
    let (role, topics) = (None, topics.collect());
    ask(world, TransactionRequest::Add { txn, role, topics }).is_some()
}

#[test]
fn a_role_that_has_filled_a_coordinator_leaves_room_for_others_after_a_restart_too() {
    let mut config = config();
    config.settings.max_active_transactions_per_coordinator = 20;
    let mut world = World::new(config);
    assert_eq!(
        (0..30).filter(|_| begin(&mut world, "greedy", 0)).count(),
        20
    );
    assert!(begin(&mut world, "quiet", 0));
    world.restart();
    assert!(!begin(&mut world, "greedy", 0) && begin(&mut world, "new", 0));
    world.pass(TIMEOUT_MS, 1000);
    assert!(begin(&mut world, "greedy", 0));
}

#[test]
fn names_are_charged_to_their_role_until_their_transactions_end() {
    let mut world = World::new(config());
    world.account().set_limit(4 << 20);
    let held = |world: &World| world.account().held_by(Owner::role("greedy"));
    let taken = (0..100)
        .take_while(|_| begin(&mut world, "greedy", 10))
        .count();
    let before = held(&world);
    assert!((1..100).contains(&taken) && before > taken as u64 * 40_000);
    world.restart();
    assert!(begin(&mut world, "quiet", 1));
    assert_eq!(held(&world), before);
    world.pass(TIMEOUT_MS, 1000);
    assert_eq!(held(&world), 0);
}

#[test]
fn without_memory_nothing_is_added_to_a_transaction_but_it_commits() {
    let mut scene = Scene::new();
    scene.world.account().set_limit(64 << 20);
    scene.world.account().set_other(64 << 20);
    let again = Some(ServerError::TransactionCoordinatorNotFound);
    for command in [
        txn::begin(3, TIMEOUT_MS),
        txn::add_topics(scene.txn, &["t".into()]),
    ] {
        assert_eq!(txn::error(&scene.call(&command)), again);
    }
    assert_eq!(scene.send(2, "more"), Some(ServerError::NotAllowedError));
    assert_eq!(txn::error(&scene.call(&txn::end(scene.txn, true))), None);
}

#[test]
fn a_million_aborted_ranges_take_little_memory_and_refuse_nothing() {
    let mut scene = Scene::new();
    let output = scene.outputs[0].clone();
    scene.world.crash_and_alter(
        |_, _| TornWrite::Nothing,
        |shard| {
            for topic in shard.topics.values_mut().filter(|it| *it.name == *output) {
                let ledger = topic.ledgers.first().unwrap().ledger;
                for last in (10..).step_by(2).take(1 << 20) {
                    let first = Position::new(ledger, last);
                    topic.change_transactions(&TxnStateChange::AbortedEntries { first, last });
                }
            }
        },
    );
    scene.client = ScriptedClient::connect(&mut scene.world, 0);
    scene.client.producer(&mut scene.world, &output, 2);
    assert_eq!(scene.send(2, "more"), None);
    let held = scene.world.account().held(Kind::Transactions);
    assert!((1 << 18..1 << 20).contains(&held), "{held}");
}

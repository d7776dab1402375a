//! An abort keeps the order of a key.

use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say, transactions as txn};

use super::chunks::call;
use super::{TIMEOUT_MS, config};

#[test]
fn an_aborted_message_goes_before_the_waiting_ones_of_its_key() {
    let (mut world, topic, mut client) = World::new(config()).with_producer(0);
    let world = &mut world;
    let coordinator = ScriptedClient::connect(world, 0);
    client.join(world, &topic, SubType::KeyShared, 1, "c");
    for number in 0..4 {
        client.publish_keyed(world, number, "key", "text");
    }
    let got = client.receive(world, 1, 3);
    let id = txn::opened(&call(world, &coordinator, &txn::begin(0, TIMEOUT_MS)));
    call(world, &coordinator, &txn::add_subscription(id, &topic, "s"));
    call(world, &client, &txn::ack(id, 1, got[0].id()));
    call(world, &coordinator, &txn::end(id, false));
    client.say(world, &say::redeliver(1, Vec::new(), None));
    world.run_until_idle();
    let again = client.receive(world, 1, 10);
    assert_eq!(
        Vec::from_iter(again.iter().map(|it| it.entry)),
        [0, 1, 2, 3]
    );
}

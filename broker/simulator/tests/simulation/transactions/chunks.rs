//! A transaction treats a chunked message as one unit, even if it names only the last chunk.

use vela_proto::BaseCommand;
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, transactions as txn};

use super::{TIMEOUT_MS, config};
use crate::jobs::chunk;

pub(super) fn call(
    world: &mut World,
    client: &ScriptedClient,
    command: &BaseCommand,
) -> BaseCommand {
    client.say(world, command);
    world.pass(100, 100);
    world.take(client.peer).pop().unwrap().command
}

#[test]
fn an_abort_returns_all_chunks_and_a_commit_acknowledges_them() {
    for kind in [SubType::Exclusive, SubType::Shared, SubType::KeyShared] {
        let (mut world, topic, mut client) = World::new(config()).with_producer(0);
        let world = &mut world;
        let coordinator = ScriptedClient::connect(world, 0);
        client.join(world, &topic, kind, 1, "c");
        client.flow(world, 1, 100);
        (0..3).for_each(|index| client.send_metadata(world, chunk("u", index, 3), b"part"));
        world.pass(2000, 1000);
        for commit in [false, true] {
            let got = client.messages(world);
            assert!(got.iter().map(|it| it.entry).eq(0..3), "{kind:?}");
            let id = txn::opened(&call(world, &coordinator, &txn::begin(0, TIMEOUT_MS)));
            call(world, &coordinator, &txn::add_subscription(id, &topic, "s"));
            let answer = call(world, &client, &txn::ack(id, 1, got[2].id()));
            assert_eq!(txn::error(&answer), None);
            // The next consumer must not get the other chunks, which it would discard.
            client.close_consumer(world, 1);
            client.join(world, &topic, kind, 1, "c");
            assert!(client.receive(world, 1, 100).is_empty(), "{kind:?}");
            let answer = call(world, &coordinator, &txn::end(id, commit));
            assert_eq!(txn::error(&answer), None);
        }
        assert_eq!(world.stats(&topic).subscriptions["s"].backlog, 0);
    }
}

//! An acknowledgment that nobody awaits shares the next write of its log.

use vela_log::wal::Wal;
use vela_proto::MessageIdData;
use vela_proto::command_subscribe::SubType;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

/// A topic with four messages, and a consumer that has received them.
struct Scene {
    world: World,
    topic: String,
    client: ScriptedClient,
    ids: Vec<MessageIdData>,
}

impl Scene {
    fn new() -> Self {
        let (mut world, topic, mut client) = World::with_settings(|_| {}).with_producer(0);
        client.join(&mut world, &topic, SubType::Shared, 7, "a");
        let ids = (0..4)
            .map(|n| client.publish(&mut world, 1, n, &n.to_string()))
            .map(|(_, ledger, entry)| say::id(ledger, entry))
            .collect();
        assert_eq!(client.receive_texts(&mut world, 7, 4).len(), 4);
        Self {
            world,
            topic,
            client,
            ids,
        }
    }

    fn writes(&self) -> u64 {
        self.world.wal(self.world.home(&self.topic).1).committed()
    }

    fn ack_unasked(&mut self, number: usize) {
        let ack = say::ack(7, vec![self.ids[number].clone()], false, None);
        self.client.say(&mut self.world, &ack);
        self.world.run_until_idle();
    }

    fn left_after_restart(mut self, clean: bool) -> Vec<String> {
        self.world.restart_or_crash(clean);
        let mut client = ScriptedClient::connect(&mut self.world, 0);
        client.join(&mut self.world, &self.topic, SubType::Shared, 7, "a");
        client.receive_texts(&mut self.world, 7, 100)
    }
}

#[test]
fn acknowledgments_are_written_with_the_next_message() {
    let mut scene = Scene::new();
    let before = scene.writes();
    scene.ack_unasked(0);
    scene.ack_unasked(2);
    assert_eq!(scene.writes(), before);
    scene.client.publish(&mut scene.world, 1, 4, "4");
    assert_eq!(scene.writes(), before + 1);
    assert_eq!(scene.left_after_restart(false), ["1", "3", "4"]);
}

#[test]
fn further_acknowledgments_do_not_postpone_the_write() {
    let mut scene = Scene::new();
    let before = scene.writes();
    for number in 0..3 {
        scene.ack_unasked(number);
        assert_eq!(scene.writes(), before);
        scene.world.pass(4, 1);
    }
    assert_eq!(scene.writes(), before + 1);
    assert_eq!(scene.left_after_restart(false), ["3"]);
}

#[test]
fn a_response_a_close_or_a_stop_ends_the_wait() {
    let mut scene = Scene::new();
    scene.ack_unasked(0);
    let asked = vec![scene.ids[1].clone()];
    scene.client.ack(&mut scene.world, 7, asked, false);
    assert_eq!(scene.left_after_restart(false), ["2", "3"]);

    let mut scene = Scene::new();
    scene.ack_unasked(0);
    let close = say::close_consumer(7, scene.client.request());
    scene.client.say(&mut scene.world, &close);
    scene.world.run_until_idle();
    assert_eq!(scene.left_after_restart(false), ["1", "2", "3"]);

    let mut scene = Scene::new();
    scene.ack_unasked(0);
    assert_eq!(scene.left_after_restart(true), ["1", "2", "3"]);
}

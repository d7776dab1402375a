//! Moving a cursor forward never cuts a chunked message that is still being uploaded.

use std::ops::Range;

use vela_engine::admin::{AdminResponse, CursorResetTarget, SubscriptionRequest, TopicRequest};
use vela_log::Position;
use vela_proto::CommandSend;
use vela_simulator::World;
use vela_simulator::client::{ScriptedClient, say};

use crate::consume::filled;
use crate::jobs::chunk;

const LATEST: CursorResetTarget = CursorResetTarget {
    position: Position::LATEST,
    batch_index: -1,
    excluded: false,
};

/// A backlog of one old message and two of four chunks.
struct Scene {
    world: World,
    topic: String,
    producer: ScriptedClient,
}

impl Scene {
    fn new() -> Self {
        let (mut world, topic, mut producer) = filled(&["old"]);
        producer.subscribe(&mut world, &topic, "s", false, 7);
        producer.close_consumer(&mut world, 7);
        let mut scene = Self {
            world,
            topic,
            producer,
        };
        scene.upload("large", 0..2);
        scene
    }

    fn upload(&mut self, uuid: &str, chunks: Range<i32>) {
        for index in chunks {
            let (metadata, text) = (chunk(uuid, index, 4), index.to_string());
            let command = CommandSend {
                producer_id: 1,
                is_chunk: Some(true),
                ..Default::default()
            };
            let frame = say::send_frame(command, &metadata, text.as_bytes());
            self.world.feed(self.producer.peer, &frame);
        }
        self.world.run_until_idle();
    }

    fn ask(&mut self, request: SubscriptionRequest) {
        let name = "s".into();
        (self.world).expect_done(&self.topic, TopicRequest::Subscription { name, request });
    }

    fn backlog(&mut self, name: &str) -> u64 {
        self.world.stats(&self.topic).subscriptions[name].backlog
    }
}

#[test]
fn skipping_clearing_expiring_and_resetting_stop_before_an_upload() {
    use SubscriptionRequest::{ExpireBefore, ExpireTo, ResetTo, Skip, SkipAll};
    let expiries = [ExpireBefore(u64::MAX), ExpireTo(LATEST)];
    let others = [Skip(2), Skip(3), Skip(9), SkipAll, ResetTo(LATEST)];
    for request in others.into_iter().chain(expiries) {
        let (mut scene, name) = (Scene::new(), format!("{request:?}"));
        scene.ask(request);
        scene.upload("large", 2..4);
        let mut client = ScriptedClient::connect(&mut scene.world, 0);
        client.subscribe(&mut scene.world, &scene.topic, "s", false, 7);
        let texts = client.receive_texts(&mut scene.world, 7, 10);
        assert_eq!(texts, ["0", "1", "2", "3"], "{name}");
        scene.ask(SkipAll);
        assert_eq!(scene.backlog("s"), 0);
    }
}

#[test]
fn a_ttl_stops_before_an_upload() {
    let mut scene = Scene::new();
    scene.world.configure(|it| {
        (it.policies.ttl_seconds, it.message_expiry_check_interval_ms) = (1, 1000);
        it.keep_alive_interval_seconds = 0;
    });
    scene.world.pass(30_000, 1000);
    assert_eq!(scene.backlog("s"), 2);
    scene.upload("large", 2..4);
    scene.world.pass(10_000, 1000);
    assert_eq!(scene.backlog("s"), 0);
}

#[test]
fn a_seek_to_the_end_stops_before_an_upload() {
    let latest = say::id(i64::MAX as u64, i64::MAX as u64);
    for seek in [
        say::seek_id(7, 99, latest),
        say::seek_time(7, 99, u64::MAX >> 1),
    ] {
        let mut scene = Scene::new();
        let mut client = ScriptedClient::connect(&mut scene.world, 0);
        client.subscribe(&mut scene.world, &scene.topic, "s", false, 7);
        client.say(&mut scene.world, &seek);
        scene.world.run_until_idle();
        assert_eq!(scene.backlog("s"), 2);
    }
}

#[test]
fn a_truncation_is_refused_during_an_upload() {
    let mut scene = Scene::new();
    let answer = scene.world.ask(&scene.topic, TopicRequest::Truncate);
    assert!(matches!(answer, Some(AdminResponse::Conflict(text)) if text.contains("chunked")));
    scene.upload("large", 2..4);
    (scene.world).expect_done(&scene.topic, TopicRequest::Truncate);
    assert_eq!(scene.backlog("s"), 0);
}

#[test]
fn a_subscription_at_latest_starts_before_an_upload() {
    let mut scene = Scene::new();
    let mut client = ScriptedClient::connect(&mut scene.world, 0);
    let mut subscribe = say::subscribe(&scene.topic, "late", false, 7, client.request());
    subscribe.initial_position = None;
    client.subscribe_with(&mut scene.world, subscribe);
    scene.upload("large", 2..4);
    assert_eq!(scene.backlog("late"), 4);
}

#[test]
fn an_upload_lasts_until_its_last_chunk_is_confirmed() {
    let mut scene = Scene::new();
    scene.world.disk_paused = true;
    scene.upload("large", 2..4);
    (0..9).for_each(|number| scene.upload(&number.to_string(), 0..4));
    let (name, request) = ("s".into(), SubscriptionRequest::SkipAll);
    let request = TopicRequest::Subscription { name, request };
    let _answer = scene.world.request_topic(&scene.topic, request);
    scene.world.run_until_idle();
    scene.world.disk_paused = false;
    scene.world.pass(1000, 100);
    assert_eq!(scene.backlog("s"), 40);
}

#[test]
fn an_abandoned_upload_is_cleared() {
    let ends: [fn(&mut Scene); 3] = [
        |it| it.world.cut(it.producer.peer),
        |it| it.upload("next", 0..4),
        |it| it.world.advance(60_000),
    ];
    for end in ends {
        let mut scene = Scene::new();
        end(&mut scene);
        scene.world.run_until_idle();
        scene.ask(SubscriptionRequest::SkipAll);
        assert_eq!(scene.backlog("s"), 0);
    }
}

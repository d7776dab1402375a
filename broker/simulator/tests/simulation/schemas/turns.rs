//! A check against many versions takes many event loop iterations, and runs once.

use vela_schema::{Schema, Strategy};

use super::*;

const TOPIC: &str = "persistent://public/default/t";
const VERSIONS: u64 = 200;

/// Returns one of a series of mutually compatible schemas of 2 KB.
fn numbered(n: u64) -> proto::Schema {
    avro(&[&format!("f{n}_{}:int?", "x".repeat(2000))])
}

/// Returns a schema that can read all versions but one.
fn contradicting(n: u64) -> proto::Schema {
    avro(&[&format!("f{n}_{}:string?", "x".repeat(2000))])
}

fn set_strategy(world: &mut World, name: &str) {
    let policies = format!(r#"{{"schema_compatibility_strategy":"{name}"}}"#);
    world.apply_metadata(NAMESPACE, policies);
}

fn store(world: &mut World, schemas: impl Iterator<Item = proto::Schema>) {
    let mut versions = SchemaVersions::default();
    for schema in schemas {
        let schema = Schema::from_wire(&schema).unwrap();
        versions.put(schema, Strategy::AlwaysCompatible, 0).unwrap();
    }
    let id = SchemaId::of(&vela_engine::name::TopicName::parse(TOPIC).unwrap());
    world.put_metadata(&id.key(), &versions.write());
}

fn scene() -> Scene {
    let mut world = World::new(SimulatedBrokerConfig::sized(1, 1));
    set_strategy(&mut world, "FULL_TRANSITIVE");
    store(&mut world, (0..VERSIONS).map(numbered));
    let mut scene = Scene::new(world, 0);
    scene.open(TOPIC, 0, Some(numbered(0))).unwrap();
    scene
}

fn turn(world: &mut World) {
    world.run_except(|it| matches!(it, SimulationStep::Turn(_)));
    world.apply(SimulationStep::Turn(0), usize::MAX);
    world.run_except(|it| matches!(it, SimulationStep::Turn(_)));
}

/// Runs until the client has an answer. Returns the number of turns, and whether it was accepted.
fn wait(world: &mut World, client: &ScriptedClient) -> (u32, bool) {
    let answer = (1..1000).find_map(|turns| {
        turn(world);
        Some((
            turns,
            world.take(client.peer).pop()?.command.error.is_none(),
        ))
    });
    answer.unwrap()
}

fn begin(scene: &mut Scene, schema: proto::Schema) {
    let id = scene.client.request();
    let mut subscribe = say::subscribe(TOPIC, "s", true, id, id);
    subscribe.schema = Some(schema);
    scene.client.send_subscribe(&mut scene.world, subscribe);
}

/// Subscribes. Returns whether that took many turns, and whether it was accepted.
fn check(scene: &mut Scene, schema: proto::Schema) -> (bool, bool) {
    begin(scene, schema);
    let (turns, is_accepted) = wait(&mut scene.world, &scene.client);
    assert!(!(5..10).contains(&turns), "{turns}");
    (turns >= 10, is_accepted)
}

#[test]
fn a_long_check_lets_the_schemas_of_other_topics_through() {
    let mut scene = scene();
    let other = ScriptedClient::connect(&mut scene.world, 0);
    let new = producer(TOPIC, 1, 90, Some(numbered(VERSIONS)));
    scene.client.say(&mut scene.world, &new);
    turn(&mut scene.world);
    let small = producer(&format!("{TOPIC}2"), 1, 1, Some(avro(&["a:int"])));
    other.say(&mut scene.world, &small);
    assert!(wait(&mut scene.world, &other).1);
    assert!(scene.world.take(scene.client.peer).is_empty());
    let answer = scene.client.next(&mut scene.world).command;
    assert_eq!(outcome(answer, 90), Ok(version(VERSIONS)));
}

#[test]
fn a_result_is_remembered_for_its_schema_its_strategy_and_its_versions() {
    let scene = &mut scene();
    let (good, bad) = (|| numbered(VERSIONS), || contradicting(VERSIONS - 2));
    assert_eq!(check(scene, good()), (true, true));
    assert_eq!(check(scene, bad()), (true, false));
    assert_eq!(check(scene, good()), (false, true));
    assert_eq!(check(scene, bad()), (false, false));
    set_strategy(&mut scene.world, "BACKWARD");
    assert_eq!(check(scene, bad()), (false, true));
    set_strategy(&mut scene.world, "FULL_TRANSITIVE");
    let changed = (0..VERSIONS).map(numbered).chain([contradicting(VERSIONS)]);
    store(&mut scene.world, changed);
    scene.world.run_until_idle();
    assert_eq!(check(scene, good()), (true, false));
}

#[test]
fn a_paused_check_starts_again_when_the_versions_change() {
    let scene = &mut scene();
    begin(scene, numbered(VERSIONS));
    (0..4).for_each(|_| turn(&mut scene.world));
    assert!(scene.world.take(scene.client.peer).is_empty());
    let changed = [contradicting(VERSIONS)]
        .into_iter()
        .chain((1..VERSIONS).map(numbered));
    store(&mut scene.world, changed);
    assert!(!wait(&mut scene.world, &scene.client).1);
}

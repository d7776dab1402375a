//! Schema versions stored under separate metadata keys: each readable entry has its schema, and no
//! key outlives its topic.

use vela_codec::entry::Entry;
use vela_engine::MetadataWriteError;
use vela_engine::admin::TopicRequest;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_schema::SchemaRecord;
use vela_simulator::rng::{Rng, seeds};

use super::*;

const TOPIC: &str = "persistent://public/default/t";

fn id() -> SchemaId {
    SchemaId::of(&TopicName::parse(TOPIC).unwrap())
}

/// Returns the n-th of a series of mutually compatible schemas.
fn numbered(n: u64) -> proto::Schema {
    avro(&[&format!("f{n}:int?")])
}

/// Creates a topic with `count` schema versions, each registered by a producer with the same
/// number.
fn with_versions(count: u64) -> Scene {
    let mut scene = Scene::new(world(), 0);
    for n in 0..count {
        assert_eq!(scene.open(TOPIC, n, Some(numbered(n))), Ok(version(n)));
    }
    scene
}

/// Like [`with_versions`], with the record that formats before 11 have stored.
fn with_versions_in_one_key(count: u64) -> Scene {
    let mut scene = with_versions(count);
    let world = &mut scene.world;
    let mut record = SchemaRecord::read(id(), world.metadata(&id().key()).unwrap()).unwrap();
    while let Some((number, key)) = record.missing() {
        let stored = SchemaRecord::read_version(number, world.metadata(&key).unwrap());
        record.fill(Some(stored.unwrap()));
        world.delete_metadata(&key);
    }
    world.put_metadata(&id().key(), &record.versions().write());
    assert_eq!(keys(world).len(), 1);
    crash(&mut scene);
    scene
}

fn crash(scene: &mut Scene) {
    scene.world.crash(|_, _| TornWrite::Nothing);
    scene.client = ScriptedClient::connect(&mut scene.world, 0);
}

fn keys(world: &World) -> Vec<String> {
    let all = world.versioned_metadata().keys();
    all.filter(|it| Table::Schema.has(it) || Table::SchemaVersion.has(it))
        .cloned()
        .collect()
}

/// Deletes the schema as the admin API does. `goes_on` runs before each write.
fn delete_schema(world: &mut World, mut goes_on: impl FnMut(&mut World) -> bool) {
    let read = |world: &World| {
        world
            .versioned_metadata()
            .get(&id().key())
            .cloned()
            .unwrap_or_default()
    };
    let (value, stored) = read(world);
    let record = SchemaRecord::read(id(), value).unwrap();
    let mut versions = record.versions().clone();
    versions.delete();
    let change = record.change(&versions, stored);
    for (key, value) in change.copies {
        if !goes_on(world) {
            return;
        }
        world.put_metadata(&key, &value);
    }
    if goes_on(world) && read(world).1 == stored {
        world.put_metadata(&id().key(), &change.record);
    }
}

/// Publishes a schema's definition, under the version that the schema gets.
fn publish(scene: &mut Scene, schema: proto::Schema) {
    let definition = schema.schema_data.clone();
    let metadata = proto::MessageMetadata {
        producer_name: "p".into(),
        schema_version: Some(scene.open(TOPIC, 1, Some(schema)).unwrap()),
        ..Default::default()
    };
    scene
        .client
        .send_metadata(&mut scene.world, metadata, &definition);
    scene.client.receipt(&mut scene.world);
    scene.client.close_producer(&mut scene.world, 1);
}

/// Checks that each readable entry names the schema that it was written with. Returns their number.
fn check_entries(scene: &mut Scene) -> usize {
    let mut reader = ScriptedClient::connect(&mut scene.world, 1);
    reader.subscribe_with(&mut scene.world, say::subscribe(TOPIC, "s", true, 1, 1));
    reader.flow(&mut scene.world, 1, 1000);
    reader.settle(&mut scene.world);
    scene.world.cut(reader.peer);
    for message in &reader.inbox {
        let entry = Entry::parse(&message.rest).unwrap();
        let version = entry.decode_metadata().unwrap().schema_version;
        let found = scene.get(TOPIC, version.clone()).schema;
        let found = found.map(|it| it.schema_data);
        assert_eq!(found.as_deref(), Some(entry.payload), "{version:?}");
    }
    reader.inbox.len()
}

#[test]
fn each_entry_keeps_its_schema_through_deletions_and_crashes() {
    for seed in seeds(60) {
        println!("seed {seed}");
        let mut rng = Rng::new(seed);
        let mut scene = with_versions(0);
        for round in 0..16 {
            assert_eq!(check_entries(&mut scene), round);
            let rival = ScriptedClient::connect(&mut scene.world, 1);
            let schema = Some(numbered(rng.below(20)));
            rival.say(&mut scene.world, &producer(TOPIC, 1, 1, schema));
            let deletes = rng.one_in(3);
            let mut goes_on = |world: &mut World| {
                (0..rng.below(24)).for_each(|_| world.random_step(&mut rng));
                !rng.one_in(3)
            };
            if deletes {
                delete_schema(&mut scene.world, &mut goes_on);
            }
            if !goes_on(&mut scene.world) {
                crash(&mut scene);
            }
            publish(&mut scene, numbered(rng.below(20)));
        }
        scene
            .world
            .expect_done(TOPIC, TopicRequest::Delete { force: true });
        assert_eq!(keys(&scene.world), [""; 0]);
    }
}

#[test]
fn a_crash_after_any_write_of_a_conversion_keeps_all_numbers() {
    for requests in 0..7 {
        let mut scene = with_versions_in_one_key(4);
        scene
            .client
            .say(&mut scene.world, &producer(TOPIC, 4, 50, Some(numbered(4))));
        for _ in 0..requests {
            scene
                .world
                .run_except(|step| *step == SimulationStep::Metadata);
            scene.world.apply(SimulationStep::Metadata, usize::MAX);
        }
        crash(&mut scene);
        for n in (0..5).rev() {
            assert_eq!(scene.open(TOPIC, n, Some(numbered(n))), Ok(version(n)));
        }
        assert_eq!(keys(&scene.world).len(), 5);
    }
}

#[test]
fn deleted_versions_are_served_by_number_and_bind_no_new_one() {
    let mut scene = with_versions(2);
    delete_schema(&mut scene.world, |_| true);
    scene.world.run_until_idle();
    assert!(scene.get(TOPIC, None).schema.is_none());
    assert_eq!(scene.create(TOPIC, of(SchemaType::String)), Ok(version(3)));
    assert_eq!(scene.create(TOPIC, numbered(0)), Err(REFUSED));
    let found = [0, 1, 2, 3, 4].map(|n| scene.get(TOPIC, Some(version(n))).schema.is_some());
    assert_eq!(found, [true, true, false, true, false]);
}

#[test]
fn a_writer_deletes_its_copy_of_a_schema_that_was_erased_meanwhile() {
    let mut scene = with_versions(1);
    scene
        .client
        .say(&mut scene.world, &producer(TOPIC, 1, 50, Some(numbered(1))));
    while !scene.world.stores(&id().key()) {
        scene.world.run_steps(1);
    }
    assert_eq!(keys(&scene.world).len(), 2);
    scene.world.delete_metadata(&id().key());
    assert_eq!(
        outcome(scene.client.next(&mut scene.world).command, 50),
        Ok(version(0))
    );
    assert_eq!(keys(&scene.world), [id().key()]);
}

#[test]
fn a_client_retries_a_failed_write_and_not_a_refused_one() {
    let retried = ServerError::ServiceNotReady;
    for (error, of_schema, of_partitions) in [
        (
            MetadataWriteError::Failed("no leader".into()),
            retried,
            retried,
        ),
        (
            MetadataWriteError::Refused("too large".into()),
            REFUSED,
            ServerError::NotAllowedError,
        ),
    ] {
        let mut scene = with_versions(0);
        scene.get(TOPIC, None);
        let (world, client) = (&mut scene.world, &mut scene.client);
        client.say(world, &producer(TOPIC, 1, 50, Some(numbered(0))));
        world.end_next_write(error.clone());
        assert!(
            client
                .expect_error(world, 50, of_schema)
                .contains(&error.to_string())
        );

        let policy = r#"{"autoTopicCreationOverride":
            {"allowAutoTopicCreation":true,"topicType":"partitioned","defaultNumPartitions":2}}"#;
        world.apply_metadata(NAMESPACE, policy);
        client.say(world, &say::partitioned_metadata("new", 51, Some(true)));
        world.end_next_write(error);
        let answer = client.next(world).command.partition_metadata_response;
        assert_eq!(answer.unwrap().error(), of_partitions);
    }
}

#[test]
fn a_consumer_that_fits_a_deleted_schema_may_read_its_backlog() {
    let mut scene = with_versions(2);
    let world = &mut scene.world;
    delete_schema(world, |_| true);
    delete_schema(world, |_| true);
    for (schema, fits) in [(numbered(1), true), (of(SchemaType::String), false)] {
        let (mut client, mut command) = (
            ScriptedClient::connect(world, 0),
            say::subscribe(TOPIC, "s", true, 1, 1),
        );
        command.schema = Some(schema);
        client.send_subscribe(world, command);
        assert_eq!(client.next(world).command.success.is_some(), fits);
    }
}

#[test]
fn a_stored_version_is_answered_while_a_new_one_waits_for_the_store() {
    let world = &mut with_versions(1).world;
    let [mut writer, mut reader] = [0, 0].map(|core| ScriptedClient::connect(world, core));
    let request = |n| say::get_or_create_schema(TOPIC, n, numbered(n), None);
    writer.say(world, &request(1));
    reader.say(world, &request(0));
    while writer.inbox.is_empty() && reader.inbox.is_empty() {
        world.apply(vela_simulator::SimulationStep::Metadata, usize::MAX);
        world.run_except(|step| *step == vela_simulator::SimulationStep::Metadata);
        writer.listen(world);
        reader.listen(world);
    }
    assert_eq!((writer.inbox.len(), reader.inbox.len()), (0, 1));
    let versions = [reader, writer].map(|mut it| {
        it.next(world)
            .command
            .get_or_create_schema_response
            .unwrap()
            .schema_version
    });
    assert_eq!(versions, [Some(version(0)), Some(version(1))]);
}

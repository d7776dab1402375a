//! Schema requests that wait for the metadata store: their order, their bounds, and concurrent changes.

use super::*;

/// Producers on two cores that register the same new schema at the same time get the same version.
#[test]
fn producers_that_come_together_get_one_version() {
    let mut world = world();
    let topic = world.topic_on(0, "t");
    let mut clients: Vec<ScriptedClient> = (0..2)
        .map(|core| ScriptedClient::connect(&mut world, core))
        .collect();
    for client in &clients {
        for id in 0..5 {
            client.say(
                &mut world,
                &producer(&topic, id, 100 + id, Some(avro(&["a:int"]))),
            );
            client.say(
                &mut world,
                &producer(&topic, 10 + id, 200 + id, Some(avro(&["a:int", "b:int?"]))),
            );
        }
    }
    world.run_until_idle();
    let mut versions = std::collections::BTreeSet::new();
    for client in &mut clients {
        for _ in 0..10 {
            let opened = client.producer_success(&mut world);
            let first = opened.request_id < 200;
            versions.insert((first, opened.schema_version.unwrap()));
        }
    }
    let versions: Vec<_> = versions.into_iter().collect();
    assert_eq!(versions, [(false, version(1)), (true, version(0))]);
}

/// The next request sees a change that the REST API made in the store, and version numbers continue.
#[test]
fn a_deletion_from_outside_counts_at_once() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(1, "t");
    scene.open(&topic, 1, Some(avro(&["a:int"]))).unwrap();
    let id = SchemaId::of(&vela_engine::name::TopicName::parse(&topic).unwrap());
    let mut versions = SchemaVersions::read(scene.world.metadata(&id.key()).unwrap()).unwrap();
    assert_eq!(versions.all().len(), 1);
    assert_eq!(versions.delete(), 1);
    scene.world.apply_metadata(&id.key(), versions.write());
    assert!(scene.get(&topic, None).schema.is_none());
    assert!(scene.get(&topic, Some(version(0))).schema.is_none());
    assert_eq!(
        scene.open(&topic, 2, Some(avro(&["z:int"]))),
        Ok(version(2))
    );
}

/// If the store changes between a core's read and its write, the core decides again.
#[test]
fn a_change_in_between_is_not_overwritten() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(0, "t");
    scene.open(&topic, 1, None).unwrap();
    let id = SchemaId::of(&vela_engine::name::TopicName::parse(&topic).unwrap());
    let mut theirs = SchemaVersions::default();
    let schema = vela_schema::Schema::from_wire(&avro(&["z:int"])).unwrap();
    theirs.put(schema, Default::default(), 0).unwrap();
    scene.client.say(
        &mut scene.world,
        &producer(&topic, 2, 50, Some(avro(&["a:int"]))),
    );
    // Runs step by step, and stores another version as soon as the core tries to store its own.
    let mut slipped_in = false;
    for _ in 0..10_000 {
        let steps = scene.world.steps();
        let Some(step) = steps.first().copied() else {
            break;
        };
        if !slipped_in && scene.world.stores(&id.key()) {
            scene.world.put_metadata(&id.key(), &theirs.write());
            slipped_in = true;
        }
        scene.world.apply(step, usize::MAX);
    }
    assert!(slipped_in);
    assert_eq!(
        outcome(scene.client.next(&mut scene.world).command, 50),
        Err(REFUSED)
    );
    assert_eq!(scene.world.metadata(&id.key()).unwrap(), theirs.write());
}

/// Closing a producer that is still opening affects nothing else, and frees its id.
#[test]
fn an_opening_that_is_closed_while_its_schema_is_looked_at_is_gone() {
    let (mut world, topic, mut client) = world().with_client(1);
    client.say(&mut world, &producer(&topic, 1, 50, Some(avro(&["a:int"]))));
    client.say(&mut world, &say::close_producer(1, 51));
    client.say(&mut world, &producer(&topic, 1, 52, Some(avro(&["a:int"]))));
    client.success(&mut world, 51);
    let opened = client.producer_success(&mut world);
    assert_eq!(
        (opened.request_id, opened.schema_version),
        (52, Some(version(0)))
    );
    client.publish(&mut world, 1, 0, "x");
    client.expect_silence(&mut world);
}

/// SENDs after a PRODUCER wait for its schema check and keep their order.
#[test]
fn sends_behind_a_producer_with_a_schema_wait_for_it() {
    let (mut world, topic, mut client) = world().with_client(1);
    client.say(&mut world, &producer(&topic, 1, 50, Some(avro(&["a:int"]))));
    client.send_many(&mut world, 0..20, "x");
    client.expect(&mut world, Type::ProducerSuccess);
    for n in 0..20 {
        assert_eq!(client.receipt(&mut world).0, n);
    }
}

#[test]
fn questions_about_schemas_are_answered_in_order_and_one_at_a_time() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(1, "t");
    let large = proto::Schema {
        schema_data: vec![b'x'; 900_000].into(),
        ..of(SchemaType::None)
    };
    scene.open(&topic, 1, Some(large)).unwrap();
    // Small requests with large responses: only some responses are queued for a peer that does not read.
    scene.world.conns[scene.client.peer.0].stuck = true;
    for n in 0..200 {
        scene
            .client
            .say(&mut scene.world, &get_command(&topic, n, None));
    }
    scene.world.run_until_idle();
    let held = scene.world.totals_output();
    assert!(
        held < 12 << 20,
        "{held} bytes wait for a peer that does not read"
    );
    scene.world.conns[scene.client.peer.0].stuck = false;
    for n in 0..200 {
        let answer = scene
            .client
            .expect(&mut scene.world, Type::GetSchemaResponse)
            .command;
        assert_eq!(answer.get_schema_response.unwrap().request_id, n);
    }
    let too_large = proto::Schema {
        schema_data: vec![b'x'; (1 << 20) + 1].into(),
        ..of(SchemaType::None)
    };
    assert_eq!(scene.open(&topic, 2, Some(too_large)), Err(REFUSED));
}

#[test]
fn questions_that_wait_for_the_store_are_bounded_in_number_and_in_bytes() {
    for (count, size, waiting) in [(4200, 10, 4096), (70, 1_000_000, 67)] {
        let mut scene = Scene::new(World::new(SimulatedBrokerConfig::sized(1, 1)), 0);
        for n in 0..count {
            let schema = proto::Schema {
                schema_data: vec![b'x'; size].into(),
                ..of(SchemaType::None)
            };
            scene.client.say(
                &mut scene.world,
                &producer(&format!("t{n}"), n, n, Some(schema)),
            );
            scene
                .world
                .run_except(|step| *step == SimulationStep::Metadata);
        }
        scene.client.listen(&mut scene.world);
        let refused = scene.client.inbox.len() as u64;
        assert_eq!(refused, count - waiting);
        for answer in std::mem::take(&mut scene.client.inbox) {
            let error = answer.command.error.unwrap();
            assert_eq!(error.error, ServerError::ServiceNotReady as i32);
            assert!(error.message.contains("limits are"), "{}", error.message);
        }
        // The pending requests are served, and new requests are accepted again.
        scene.client.settle(&mut scene.world);
        let opened = std::mem::take(&mut scene.client.inbox);
        assert_eq!(opened.len() as u64, waiting);
        assert!(
            opened
                .iter()
                .all(|answer| answer.command.producer_success.is_some())
        );
        let name = format!("t{}", count - 1);
        assert_eq!(
            scene.open(&name, count - 1, Some(of(SchemaType::None))),
            Ok(version(0))
        );
    }
}

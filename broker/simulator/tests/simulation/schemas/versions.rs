//! Schema versions: how they are numbered, shared by partitions, stored and fetched.

use super::*;

#[test]
fn versions_count_from_0_and_the_same_schema_has_the_same() {
    let mut scene = Scene::new(world(), 0);
    for core in 0..2 {
        let topic = scene.world.topic_on(core, "t");
        scene.client = ScriptedClient::connect(&mut scene.world, 0);
        let (a, b) = (avro(&["a:int"]), avro(&["a:int", "b:int?"]));
        assert_eq!(scene.open(&topic, 1, Some(a.clone())), Ok(version(0)));
        assert_eq!(scene.open(&topic, 2, Some(b.clone())), Ok(version(1)));
        assert_eq!(scene.open(&topic, 3, Some(a.clone())), Ok(version(0)));
        let bad = avro(&["a:int", "c:int"]);
        assert_eq!(scene.open(&topic, 4, Some(bad)), Err(REFUSED));
        // The rejected producer's id can be reused, and a producer without a schema is accepted.
        assert_eq!(scene.open(&topic, 4, None), Ok(Bytes::new()));
        // A repeated PRODUCER gets the same version.
        assert_eq!(scene.open(&topic, 2, None), Ok(version(1)));
        let latest = scene.get(&topic, None);
        assert_eq!(latest.schema_version, Some(version(1)));
        let schema = latest.schema.unwrap();
        assert_eq!(
            (schema.r#type, &schema.schema_data),
            (b.r#type, &b.schema_data)
        );
        assert_eq!(format!("persistent://{}", schema.name), topic);
        let first = scene.get(&topic, Some(version(0)));
        assert_eq!(first.schema.unwrap().schema_data, a.schema_data);
    }
}

#[test]
fn questions_have_their_errors() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(1, "t");
    let error = |answer: proto::CommandGetSchemaResponse| {
        assert!(answer.schema.is_none());
        ServerError::try_from(answer.error_code.unwrap()).unwrap()
    };
    let missing = scene.get(&topic, None);
    assert_eq!(error(missing), ServerError::TopicNotFound);
    let a = avro(&["a:int"]);
    assert_eq!(
        scene.create(&topic, a.clone()),
        Err(ServerError::TopicNotFound)
    );
    scene.open(&topic, 1, None).unwrap();
    assert_eq!(scene.create(&topic, a.clone()), Ok(version(0)));
    assert_eq!(scene.create(&topic, avro(&["b:int"])), Err(REFUSED));
    assert_eq!(
        scene.create(&topic, of(SchemaType::AutoConsume)),
        Err(REFUSED)
    );
    assert_eq!(scene.create("a/b", a), Err(ServerError::InvalidTopicName));
    let empty = scene.get(&topic, Some(Bytes::new()));
    assert_eq!(error(empty), REFUSED);
    let unknown = scene.get(&topic, Some(version(7)));
    assert_eq!(error(unknown), ServerError::TopicNotFound);
    let name = scene.get("a/b", None);
    assert_eq!(error(name), ServerError::InvalidTopicName);
    let long = Bytes::from(vec![0; 64]);
    assert!(scene.get(&topic, Some(long)).schema.is_some());
    let short = get_command(&topic, 99, Some(Bytes::from_static(b"abc")));
    scene.client.say(&mut scene.world, &short);
    scene.world.run_until_idle();
    assert!(!scene.world.conns[scene.client.peer.0].open);
}

#[test]
fn partitions_share_their_topics_schemas() {
    let mut scene = Scene::new(world(), 1);
    let base = "persistent://public/default/p";
    scene
        .world
        .apply_metadata("partitioned/persistent/public/default/p", b"4");
    for partition in 0..4 {
        let name = format!("{base}-partition-{partition}");
        let schema = if partition % 2 == 0 {
            avro(&["a:int"])
        } else {
            avro(&["a:int", "b:int?"])
        };
        assert_eq!(
            scene.open(&name, partition, Some(schema)),
            Ok(version(partition % 2))
        );
    }
    assert_eq!(scene.get(base, None).schema_version, Some(version(1)));
}

#[test]
fn what_was_answered_survives_a_crash() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(1, "t");
    assert_eq!(
        scene.open(&topic, 1, Some(avro(&["a:int"]))),
        Ok(version(0))
    );
    assert_eq!(
        scene.open(&topic, 2, Some(avro(&["a:int", "b:int?"]))),
        Ok(version(1))
    );
    scene.world.crash(|_, _| TornWrite::Nothing);
    scene.client = ScriptedClient::connect(&mut scene.world, 1);
    assert_eq!(scene.get(&topic, None).schema_version, Some(version(1)));
    assert_eq!(
        scene.open(&topic, 1, Some(avro(&["a:int"]))),
        Ok(version(0))
    );
    assert_eq!(scene.open(&topic, 2, Some(avro(&["c:int"]))), Err(REFUSED));
}

/// Even empty schema properties count towards memory: one frame can hold hundreds of thousands of
/// them, and schema versions are retained.
#[test]
fn empty_properties_count() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(0, "t");
    let empty = proto::KeyValue {
        key: String::new(),
        value: String::new(),
    };
    let mut many = of(SchemaType::String);
    many.properties = vec![empty.clone(); 100_000];
    assert_eq!(scene.open(&topic, 1, Some(many.clone())), Err(REFUSED));
    many.properties = vec![empty; 100];
    scene.open(&topic, 1, Some(many)).unwrap();
}

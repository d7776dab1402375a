//! Which schemas are admitted, by the state of the topic and the policies of its namespace.

use super::*;

#[test]
fn a_consumer_says_the_schema_of_an_idle_topic_only() {
    let mut scene = Scene::new(world(), 0);
    let a = avro(&["a:int"]);
    // The topic has no clients, or only a consumer that accepts any schema.
    let topic = scene.world.topic_on(1, "idle");
    let any = of(SchemaType::AutoConsume);
    scene.subscribe(&topic, 1, Some(any)).unwrap();
    scene.subscribe(&topic, 2, Some(a.clone())).unwrap();
    assert_eq!(scene.get(&topic, None).schema_version, Some(version(0)));
    assert_eq!(
        scene.subscribe(&topic, 3, Some(of(SchemaType::String))),
        Err(REFUSED)
    );
    // A consumer without a schema is a reader of plain bytes.
    let topic = scene.world.topic_on(1, "plain");
    scene.subscribe(&topic, 4, None).unwrap();
    assert_eq!(scene.subscribe(&topic, 5, Some(a.clone())), Err(REFUSED));
    // Stored messages without a schema count as plain bytes too.
    let topic = scene.world.topic_on(1, "stored");
    scene.open(&topic, 1, None).unwrap();
    scene.client.publish(&mut scene.world, 1, 0, "x");
    scene.client.close_producer(&mut scene.world, 1);
    assert_eq!(scene.subscribe(&topic, 6, Some(a.clone())), Err(REFUSED));
    // A producer may still add a schema.
    assert_eq!(scene.open(&topic, 2, Some(a)), Ok(version(0)));
}

#[test]
fn policies_of_the_namespace_count() {
    let mut scene = Scene::new(world(), 0);
    scene
        .world
        .apply_metadata(NAMESPACE, r#"{"is_allow_auto_update_schema":false}"#);
    let topic = scene.world.topic_on(1, "t");
    let (a, c) = (avro(&["a:int"]), avro(&["c:int"]));
    assert_eq!(scene.open(&topic, 1, Some(a.clone())), Err(REFUSED));
    assert_eq!(scene.subscribe(&topic, 1, Some(a.clone())), Err(REFUSED));
    scene.world.apply_metadata(
        NAMESPACE,
        r#"{"schema_compatibility_strategy":"ALWAYS_COMPATIBLE"}"#,
    );
    assert_eq!(scene.open(&topic, 1, Some(a.clone())), Ok(version(0)));
    assert_eq!(scene.open(&topic, 2, Some(c)), Ok(version(1)));
    assert_eq!(
        scene.open(&topic, 3, Some(of(SchemaType::String))),
        Ok(version(2))
    );
    scene
        .world
        .apply_metadata(NAMESPACE, r#"{"schema_validation_enforced":true}"#);
    assert_eq!(scene.open(&topic, 4, None), Err(REFUSED));
    let other = scene.world.topic_on(1, "other");
    assert_eq!(scene.open(&other, 4, None), Ok(Bytes::new()));
    // Consumers need no schema.
    scene.subscribe(&topic, 7, None).unwrap();
}

/// The Java client sends GET_OR_CREATE_SCHEMA with type None before it publishes a message without
/// a schema, for example to a dead letter topic.
#[test]
fn get_or_create_with_type_none_registers_nothing() {
    for (policies, expected) in [
        ("{}", Ok(Bytes::new())),
        (
            r#"{"schema_compatibility_strategy":"ALWAYS_COMPATIBLE"}"#,
            Ok(Bytes::new()),
        ),
        (r#"{"schema_validation_enforced":true}"#, Err(REFUSED)),
    ] {
        let mut scene = Scene::new(world(), 0);
        scene.world.apply_metadata(NAMESPACE, policies);
        let topic = scene.world.topic_on(1, "t");
        scene.open(&topic, 1, None).unwrap();
        let none = || of(SchemaType::None);
        let without_schema = scene.create(&topic, none());
        assert_eq!(without_schema, Ok(Bytes::new()), "{policies}");
        let string = scene.create(&topic, of(SchemaType::String));
        assert_eq!(string, Ok(version(0)), "{policies}");
        let with_schema = scene.create(&topic, none());
        assert_eq!(with_schema, expected, "{policies}");
        let latest = scene.get(&topic, None);
        assert_eq!(latest.schema_version, Some(version(0)), "{policies}");
    }
}

#[test]
fn always_compatible_lets_a_consumer_with_a_schema_join_a_topic_without_one() {
    let mut scene = Scene::new(world(), 0);
    let topic = scene.world.topic_on(1, "t");
    scene.open(&topic, 1, None).unwrap();
    let string = || Some(of(SchemaType::String));
    let by_default = scene.subscribe(&topic, 1, string());
    assert_eq!(by_default, Err(REFUSED));
    let policies = br#"{"schema_compatibility_strategy":"ALWAYS_COMPATIBLE"}"#;
    scene.world.apply_metadata(NAMESPACE, policies);
    scene.subscribe(&topic, 2, string()).unwrap();
    assert_eq!(scene.get(&topic, None).schema, None);
    let invalid = Some(of(SchemaType::Avro));
    let refused = scene.subscribe(&topic, 3, invalid);
    assert_eq!(refused, Err(REFUSED));
}

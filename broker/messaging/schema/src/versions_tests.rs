#![allow(clippy::unwrap_used)]

use super::*;

fn avro(fields: &[(&str, &str)]) -> Schema {
    let fields: Vec<String> = fields
        .iter()
        .map(|(name, rest)| format!(r#"{{"name":"{name}",{rest}}}"#))
        .collect();
    Schema {
        kind: SchemaType::Avro,
        data: format!(
            r#"{{"type":"record","name":"R","fields":[{}]}}"#,
            fields.join(",")
        )
        .into(),
        properties: vec![("k".into(), "v".into())],
    }
}

/// A schema of type NONE, whose definition may be any bytes.
fn opaque(data: impl Into<Bytes>) -> Schema {
    Schema {
        kind: SchemaType::None,
        data: data.into(),
        properties: Vec::new(),
    }
}

fn policy(strategy: Strategy) -> SchemaPolicy {
    SchemaPolicy {
        strategy,
        ..SchemaPolicy::default()
    }
}

const INT: &str = r#""type":"int""#;
const OPTIONAL: &str = r#""type":["null","int"],"default":null"#;

#[test]
fn versions_are_counted_from_0_and_the_same_schema_has_one() {
    let mut versions = SchemaVersions::default();
    let (a, b) = (avro(&[("a", INT)]), avro(&[("a", INT), ("b", OPTIONAL)]));
    let mut put = |schema: &Schema, now_ms| versions.put(schema.clone(), Strategy::Full, now_ms);
    assert_eq!(put(&a, 5), Ok(SchemaPutOutcome::Added(0)));
    assert_eq!(put(&b, 6), Ok(SchemaPutOutcome::Added(1)));
    assert_eq!(put(&a, 7), Ok(SchemaPutOutcome::Exists(0)));
    assert_eq!(versions.latest().unwrap().schema, b);
    assert_eq!(versions.get(0).unwrap().added_ms, 5);
    assert_eq!(versions.get(2), None);
    assert_eq!(versions.find(&b), Some(1));
    assert_eq!(SchemaVersions::read(versions.write()), Ok(versions));
}

#[test]
fn numbers_go_on_after_a_deletion() {
    let mut versions = SchemaVersions::default();
    let a = avro(&[("a", INT)]);
    versions.put(a.clone(), Strategy::Full, 0).unwrap();
    assert_eq!(versions.delete(), 1);
    assert_eq!(versions.delete(), 2);
    assert_eq!(versions.latest(), None);
    assert_eq!(versions.get(0), None);
    // Deleted versions do not constrain new ones.
    let other = avro(&[("b", INT)]);
    assert_eq!(
        versions.put(other, Strategy::Full, 0),
        Ok(SchemaPutOutcome::Added(3))
    );
    assert!(versions.put(a, Strategy::Full, 0).is_err());
    assert_eq!(SchemaVersions::read(versions.write()), Ok(versions));
}

#[test]
fn transitive_strategies_look_at_all_versions() {
    let chain = [
        avro(&[("a", INT), ("b", OPTIONAL)]),
        avro(&[("a", INT)]),
        // Compatible with the previous version, which has no b, but not with the first.
        avro(&[
            ("a", INT),
            ("b", r#""type":["null","string"],"default":null"#),
        ]),
    ];
    for (strategy, taken) in [
        (Strategy::Backward, true),
        (Strategy::BackwardTransitive, false),
    ] {
        let mut versions = SchemaVersions::default();
        let [first, second, third] = chain.clone();
        versions.put(first, strategy, 0).unwrap();
        versions.put(second, strategy, 0).unwrap();
        assert_eq!(
            versions.put(third, strategy, 0).is_ok(),
            taken,
            "{strategy:?}"
        );
    }
}

#[test]
fn where_clients_may_not_bring_schemas_only_known_ones_pass() {
    let policy = SchemaPolicy {
        auto_update: false,
        ..SchemaPolicy::default()
    };
    let (a, b) = (avro(&[("a", INT)]), avro(&[("a", INT), ("b", OPTIONAL)]));
    let mut versions = SchemaVersions::default();
    assert!(versions.bring(a.clone(), policy, 0).is_err());
    versions.put(a.clone(), Strategy::Full, 0).unwrap();
    assert_eq!(
        versions.bring(a, policy, 0),
        Ok(SchemaPutOutcome::Exists(0))
    );
    assert!(versions.bring(b.clone(), policy, 0).is_err());
    // A consumer's schema is only checked, not added.
    assert!(versions.check_consumer(&b, policy).is_ok());
}

#[test]
fn consumers_must_read_what_is_there() {
    let (a, b) = (avro(&[("a", INT)]), avro(&[("a", INT), ("b", INT)]));
    let mut versions = SchemaVersions::default();
    let empty = versions
        .check_consumer(&a, policy(Strategy::Full))
        .unwrap_err();
    assert!(empty.to_string().contains("empty(BYTES)"), "{empty}");
    versions.put(b.clone(), Strategy::Full, 0).unwrap();
    use Strategy::*;
    for strategy in [
        Backward,
        Forward,
        Full,
        ForwardTransitive,
        BackwardTransitive,
    ] {
        let fits = versions.check_consumer(&a, policy(strategy)).is_ok();
        assert_eq!(fits, strategy != ForwardTransitive || fits, "{strategy:?}");
        assert!(versions.check_consumer(&b, policy(strategy)).is_ok());
    }
    let none = opaque("");
    assert!(versions.check_consumer(&none, policy(Full)).is_err());
    assert!(
        versions
            .check_consumer(&none, policy(AlwaysCompatible))
            .is_ok()
    );
    assert!(
        versions
            .check_consumer(&b, policy(AlwaysIncompatible))
            .is_err()
    );
}

#[test]
fn what_a_topic_may_have_is_bounded() {
    let mut versions = SchemaVersions::default();
    let numbered = |n: usize| opaque(n.to_string());
    for n in 0..MAX_VERSIONS {
        versions.put(numbered(n), Strategy::Full, 0).unwrap();
    }
    let error = versions.put(numbered(MAX_VERSIONS), Strategy::Full, 0);
    assert!(matches!(error, Err(SchemaError::TooMany(_))), "{error:?}");
    assert_eq!(
        versions.put(numbered(7), Strategy::Full, 0),
        Ok(SchemaPutOutcome::Exists(7))
    );

    let mut versions = SchemaVersions::default();
    let mut taken = 0;
    for n in 0..8u8 {
        let large = opaque(vec![n; 1_000_000]);
        taken += u32::from(versions.put(large, Strategy::Full, 0).is_ok());
    }
    assert_eq!(taken, 3);
    assert!(versions.write().len() <= MAX_ALL_VERSIONS);
}

#[test]
fn damaged_values_are_refused() {
    let mut versions = SchemaVersions::default();
    versions
        .put(avro(&[("a", INT)]), Strategy::Full, 0)
        .unwrap();
    let value = versions.write();
    assert!(SchemaVersions::read(value.slice(..value.len() - 1)).is_err());
    assert!(SchemaVersions::read(Bytes::from_static(b"\xff\xff\xff")).is_err());
    let wrong = SchemaVersionsProto {
        next: 1,
        versions: vec![SchemaVersionProto {
            version: 1,
            ..SchemaVersionProto::default()
        }],
    };
    assert!(SchemaVersions::read(wrong.encode_to_vec().into()).is_err());
    assert_eq!(
        SchemaVersions::read(Bytes::new()),
        Ok(SchemaVersions::default())
    );
}

/// Among hundreds of versions, a known schema in another spelling is found by one comparison, and a new one needs none.
/// Versions that older brokers stored have no fingerprints, and are compared.
#[test]
fn the_same_schema_is_found_by_its_fingerprint() {
    let numbered = |n: usize| avro(&[(&format!("f{n}"), INT), ("b", OPTIONAL)]);
    let mut versions = SchemaVersions::default();
    for n in 0..50 {
        versions
            .put(numbered(n), Strategy::AlwaysCompatible, 0)
            .unwrap();
    }
    let words = |schema: &Schema| Schema {
        data: Bytes::from(
            String::from_utf8_lossy(&schema.data)
                .replace(',', " , ")
                .into_bytes(),
        ),
        ..schema.clone()
    };
    let other = words(&numbered(7));
    assert_ne!(other.data, numbered(7).data);
    assert_eq!(versions.find(&other), Some(7));
    assert_eq!(versions.find(&numbered(50)), None);
    let read = SchemaVersions::read(versions.write()).unwrap();
    assert_eq!(read, versions);
    assert!(read.all().iter().all(|stored| stored.fingerprint.is_some()));
    let mut old = versions.clone();
    old.all
        .iter_mut()
        .for_each(|stored| stored.fingerprint = None);
    assert_eq!(old.find(&other), Some(7));
    // A matching fingerprint is confirmed by a comparison.
    let mut wrong = versions.clone();
    let own = versions.all.get(7).and_then(|stored| stored.fingerprint);
    assert!(own.is_some());
    wrong
        .all
        .iter_mut()
        .for_each(|stored| stored.fingerprint = own);
    assert_eq!(wrong.find(&other), Some(7));
    assert_eq!(wrong.find(&numbered(50)), None);
}

/// Versions as they are read from the store, whether or not `put` accepts them.
fn stored(schemas: &[&Schema]) -> SchemaVersions {
    let all = schemas
        .iter()
        .zip(0..)
        .map(|(schema, version)| StoredSchema {
            version,
            schema: (*schema).clone(),
            added_ms: 0,
            fingerprint: crate::check::LazilyParsedSchema::new(schema).fingerprint(),
        });
    let (next, all) = (schemas.len() as u64, all.collect());
    SchemaVersions::read(SchemaVersions { next, all }.write()).unwrap()
}

#[test]
fn a_stored_definition_that_java_refuses_stays_usable() {
    const ODD: &str = r#""type":{"type":"enum","name":"E","symbols":["a-b"]}"#;
    let (old, grown) = (avro(&[("a", ODD)]), avro(&[("a", ODD), ("b", OPTIONAL)]));
    let policy = SchemaPolicy::default();
    let mut versions = stored(&[&old]);
    assert_eq!(
        versions.bring(old.clone(), policy, 0),
        Ok(SchemaPutOutcome::Exists(0))
    );
    assert_eq!(versions.check_consumer(&old, policy), Ok(()));
    assert_eq!(versions.check_consumer(&grown, policy), Ok(()));
    assert_eq!(
        versions.bring(grown, policy, 0),
        Ok(SchemaPutOutcome::Added(1))
    );
    let changed = versions.bring(avro(&[("a", INT)]), policy, 0);
    assert!(matches!(changed, Err(SchemaError::Incompatible(_))));
    let unreadable = avro(&[("a", r#""type":"Undefined""#)]);
    assert!(versions.validate(&unreadable).is_err());
    // Topics without such a stored version reject the invalid definition.
    for mut other in [SchemaVersions::default(), stored(&[&avro(&[("a", INT)])])] {
        let put = other.put(old.clone(), Strategy::AlwaysCompatible, 0);
        assert!(matches!(put, Err(SchemaError::Invalid(_))));
    }
}

#[test]
fn a_stored_version_with_an_invalid_default_stays_usable() {
    let first = avro(&[("a", INT)]);
    let second = avro(&[("a", INT), ("b", r#""type":"string","default":null"#)]);
    let policy = policy(Strategy::BackwardTransitive);
    assert!(stored(&[&first]).check_consumer(&second, policy).is_err());
    let mut versions = stored(&[&first, &second]);
    assert_eq!(versions.check_consumer(&second, policy), Ok(()));
    assert_eq!(
        versions.bring(second, policy, 0),
        Ok(SchemaPutOutcome::Exists(1))
    );
}

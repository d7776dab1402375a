//! Avro definitions: parsing, equality and compatibility. The input is two definitions with a zero byte between them.

use bytes::Bytes;
use vela_schema::{Schema, SchemaPutOutcome, SchemaType, SchemaVersions, Strategy};

/// Registers the first definition, then the second.
pub fn run(data: &[u8]) {
    let mut schemas = data.splitn(2, |byte| *byte == 0).map(|text| Schema {
        kind: SchemaType::Avro,
        data: Bytes::copy_from_slice(text),
        properties: Vec::new(),
    });
    let Some(old) = schemas.next() else { return };
    let mut versions = SchemaVersions::default();
    if versions.put(old.clone(), Strategy::Full, 0).is_err() {
        return;
    }
    // Other bytes with the same meaning are the same version.
    let padded = Schema {
        data: [b" ", &*old.data].concat().into(),
        ..old.clone()
    };
    assert_eq!(versions.find(&padded), Some(0));
    if let Err(error) = padded.check(&old, Strategy::Full) {
        assert!(error.to_string().contains("too complex"), "{error}");
    }

    let Some(new) = schemas.next().filter(|new| new.validate().is_ok()) else {
        return;
    };
    let backward = new.check(&old, Strategy::Backward).is_ok();
    assert_eq!(backward, old.check(&new, Strategy::Forward).is_ok());
    if let Ok(SchemaPutOutcome::Added(version)) = versions.put(new.clone(), Strategy::Full, 0) {
        assert!(backward);
        assert_eq!(versions.find(&new), Some(version));
    }
    assert_eq!(SchemaVersions::read(versions.write()), Ok(versions));
}

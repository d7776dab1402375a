#![allow(clippy::unwrap_used)]

use super::*;
use std::collections::HashSet;

#[test]
fn names_flags_and_variables_are_unique_and_derive_from_each_other() {
    let mut seen = HashSet::new();
    for definition in DEFINITIONS {
        // A setting's name is its field name in camelCase, except for Pulsar's uppercase "MB".
        let camel: String = definition
            .field
            .split('_')
            .enumerate()
            .map(|(index, word)| match index {
                0 => word.to_owned(),
                _ => word.replacen(&word[..1], &word[..1].to_uppercase(), 1),
            })
            .collect();
        assert_eq!(camel.to_lowercase(), definition.name.to_lowercase());
        assert!(seen.insert(definition.flag()), "{}", definition.name);
        for alias in definition.aliases {
            assert!(seen.insert((*alias).to_owned()), "{alias}");
        }
        assert!(definition.doc.trim().len() > 10, "{}", definition.name);
    }
}

#[test]
fn every_default_is_itself_an_allowed_value() {
    let defaults = Settings::default();
    for definition in DEFINITIONS {
        let mut settings = defaults.clone();
        let text = definition.get(&defaults);
        assert!(
            definition.set(&mut settings, &text),
            "{} = {text}",
            definition.name
        );
        assert_eq!(settings, defaults, "{}", definition.name);
    }
}

#[test]
fn dynamic_is_read_from_the_table() {
    assert!(definition("brokerMaxConnections").unwrap().dynamic);
    assert!(!definition("dataDir").unwrap().dynamic);
}

#[test]
fn a_negative_number_turns_off_every_limit_that_zero_turns_off() {
    let phrases = [
        "0: no limit",
        "0: none",
        "0: never",
        "0 turns",
        "0 or less",
        "0 or -1: n",
    ];
    let is_limit = |it: &&Definition| phrases.iter().any(|phrase| it.doc.contains(phrase));
    for limit in DEFINITIONS.iter().filter(is_limit) {
        for text in ["-1", "-100"] {
            let mut settings = Settings::default();
            assert!(
                limit.set(&mut settings, "7") && limit.set(&mut settings, text),
                "{}",
                limit.name
            );
            assert!(
                matches!(&*limit.get(&settings), "0" | "-1"),
                "{}",
                limit.name
            );
        }
    }
    // A negative retention size must not be mapped to 0, because 0 would delete everything.
    let retention = definition("defaultRetentionSizeInMB").unwrap();
    assert!(!retention.set(&mut Settings::default(), "-2"));
}

#[test]
fn no_setting_of_a_url_shows_a_password() {
    let urls = DEFINITIONS
        .iter()
        .filter(|it| it.field.split('_').any(|word| word == "url"));
    for definition in urls {
        for value in [
            "postgres://me:hunter2@a:1,b:2/d",
            "postgres://me:${hunter2}/@hunter2@a",
            "jdbc:postgresql://a/d?user=me&Password=hunter2&hunter2",
            "me:hunter2@a",
            "postgres://h/v?sslmode=require&pasword=hunter2",
            "postgres://h/v?password:hunter2",
            "postgres://me:hunter2/v",
            "host=a password = hunter2",
        ] {
            let variable = (format!("{PREFIX}{}", definition.name), value.to_owned());
            let outcome =
                resolve_with(&|_| None, &|_| None, &Conf::read(None, [variable]).unwrap());
            assert!(
                !format!("{outcome:?}").contains("hunter2"),
                "{}={value}",
                definition.name
            );
        }
    }
    assert_eq!(
        hide_passwords("postgres://me:x@a:1/d"),
        "postgres://me:********@a:1/d"
    );
    for plain in [
        "postgres://me@a:1/d",
        "postgres://[::1]:1,b:2,[::2]/d?sslmode=require&user=me",
        "s3://passwords/a@b",
        "etcd:http://a:1",
    ] {
        assert_eq!(hide_passwords(plain), plain);
    }
}

//! Which crate of the workspace may depend on which, as tests.

use crate::repository;

/// Each crate depends only on those of earlier layers.
const LAYERS: &[&[&str]] = &[
    &["proto", "limiter", "input"],
    &["codec", "base", "config", "topic-name"],
    &[
        "log",
        "object-store",
        "metadata",
        "selector",
        "scalable",
        "topic-pattern",
    ],
    &["backup", "schema"],
    &["engine", "cluster", "payload"],
    &["driver", "replication", "control", "test-support"],
    // The crates from here on use sockets, data files or threads.
    &["system", "net", "client"],
    &[
        "log-io",
        "object-store-io",
        "postgres",
        "replication-io",
        "simulator",
        "bench",
    ],
    &["security", "backup-io"],
    &["http", "cluster-io"],
    &["runtime"],
    &["broker"],
    &["manual", "fuzz", "house-rules"],
];

/// The folders of the workspace's crates.
pub fn members() -> Vec<&'static str> {
    let manifest = std::fs::read_to_string(repository().join("Cargo.toml")).unwrap();
    let (_, rest) = manifest.leak().split_once("\nmembers = [").unwrap();
    let (list, _) = rest.split_once(']').unwrap();
    list.split('"').skip(1).step_by(2).collect()
}

/// The name of the crate in a folder, without the prefix `vela-`.
pub fn crate_name(folder: &str) -> String {
    let manifest = std::fs::read_to_string(repository().join(folder).join("Cargo.toml")).unwrap();
    let (_, rest) = manifest.split_once("\nname = \"vela-").unwrap();
    rest.split_once('"').unwrap().0.to_owned()
}

/// The workspace's crates that a manifest depends on, apart from its tests.
fn dependencies(manifest: &str) -> Vec<&str> {
    let is_linked = |table: &&str| {
        let head = table.lines().next().unwrap_or_default();
        head.ends_with("dependencies]") && !head.ends_with("dev-dependencies]")
    };
    let lines = manifest.split("\n[").filter(is_linked).flat_map(str::lines);
    lines
        .filter_map(|line| line.strip_prefix("vela-")?.split(['.', ' ']).next())
        .collect()
}

fn layer(name: &str) -> usize {
    let found = LAYERS.iter().position(|layer| layer.contains(&name));
    found.unwrap_or_else(|| panic!("add the crate {name} to LAYERS"))
}

#[test]
fn every_crate_depends_only_on_lower_layers() {
    let members = members();
    for folder in &members {
        let name = crate_name(folder);
        let own = layer(&name);
        let path = repository().join(folder).join("Cargo.toml");
        for used in dependencies(&std::fs::read_to_string(path).unwrap()) {
            assert!(layer(used) < own, "{name} must not depend on {used}");
        }
    }
    assert_eq!(members.len(), LAYERS.concat().len(), "{members:?}");
}

#[test]
fn the_scan_of_a_manifest_finds_all_dependencies_but_those_of_tests() {
    let manifest = "[package]\n[dependencies]\nvela-log.workspace = true\nbytes = '1'\n\
        [dev-dependencies]\nvela-log-io.workspace = true\n\
        [target.'cfg(loom)'.dependencies]\nvela-base = { path = '.' }\n";
    assert_eq!(dependencies(manifest), ["log", "base"]);
}

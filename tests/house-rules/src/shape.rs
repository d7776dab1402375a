//! Tests the structure of the source code: the length of functions, the writers of the engine's
//! state, and which layers of the engine and of `http` may import which.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::crates::members;
use crate::repository;

/// Maximum number of lines in a function.
const FUNCTION: usize = 70;
/// Maximum number of files that assign to one field of a topic or a subscription.
const WRITERS: usize = 3;

/// Functions that exceed the length limit, with their allowed length. They may only get shorter;
/// remove a function from this list once it fits.
const LONG_FUNCTIONS: &[(&str, usize)] = &[
    ("bench/src/engine.rs carry_out", 86),
    ("bench/src/message.rs new", 124),
    ("bench/src/report_page/page.rs latency_plot", 117),
    ("bench/src/result.rs rows", 113),
    ("broker/admin/http/src/stats/mod.rs subscription", 89),
    ("broker/admin/http/src/stats/mod.rs topic", 100),
    ("broker/log/io/src/file/recover.rs open", 105),
    ("broker/log/logic/src/record/encoding.rs decode", 81),
    ("broker/log/logic/src/record/encoding.rs encode_head", 123),
    ("client/src/cli/produce.rs send_all", 72),
    ("client/src/core/machine/calls.rs on_answer", 101),
    ("client/src/core/machine/incoming.rs on_command", 143),
];

/// Maximum number of imports in the engine that violate the order of [`LAYERS`].
const UPWARD: usize = 8;
/// The engine's top-level modules, by layer. A layer may import only itself and earlier ones.
const LAYERS: [&str; 16] = [
    "base",
    "schema",
    "layout",
    "watch",
    "admin",
    "access context contract message metadata wire",
    "commit",
    "compaction",
    "subscription",
    "limits",
    "topic",
    "shard",
    "host",
    "session",
    "peers",
    "engine",
];

/// The layers of `http`. A module may import only from its own and earlier layers, and the state in
/// the crate's root.
const HTTP_LAYERS: [&str; 9] = [
    "clock given header_case job_status job_switch params publish_time pulsar_paths response sample socket urls write_timeout",
    "cluster path_encoding pool target",
    "answer body health message_headers reports server spare topic_list",
    "admission audit authentication authorization cross_site intents",
    "routes cluster::call_back cluster::handshake cluster::peers cluster::tunnel",
    "clusters compaction configuration gateway partitioned permissions policies publish_rates scheduled schemas \
     skip_by_id subscriptions tenants topics upgrade",
    "cluster::placement diagnosis metrics scalable shards stats transactions",
    "backlog brokers bundles functions_worker lookup message_index messages migration namespaces offload packages page ui \
     unreadable unused_features",
    "cluster::calls cluster::group_rates cluster::settings framework host",
];

/// Returns all source files below a folder, excluding tests.
fn sources(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        if path.is_dir() && name != "tests" {
            found.extend(sources(&path));
        } else if name.ends_with(".rs") && !name.contains("test") {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the functions in a rustfmt-formatted source file, with their lengths in lines.
fn functions(text: &str) -> Vec<(String, usize)> {
    let lines: Vec<&str> = text.lines().collect();
    let mut found = Vec::new();
    let mut at = 0;
    while at < lines.len() {
        let line = lines[at];
        let code = line.trim_start();
        let indent = &line[..line.len() - code.len()];
        let name = code.split_once("fn ").filter(|(before, _)| {
            let words = [
                "pub",
                "pub(super)",
                "pub(crate)",
                "const",
                "async",
                "unsafe",
            ];
            let known = |word: &str| words.contains(&word) || word.starts_with("pub(in");
            before.split_whitespace().all(known)
        });
        if let Some((_, name)) = name {
            let end = format!("{indent}}}");
            let length = lines[at..].iter().position(|line| *line == end);
            // Skip a function that has no body, or whose body is on the same line: it ends before
            // the next opening brace.
            let body = lines[at..].iter().position(|line| line.ends_with('{'));
            let none = lines[at..].iter().position(|line| line.ends_with(';'));
            if let (Some(length), Some(body)) = (length, body)
                && none.is_none_or(|none| body < none)
            {
                let name = name.split(['(', '<']).next().unwrap();
                found.push((name.to_owned(), length + 1));
                at += length;
            }
        }
        at += 1;
    }
    found
}

/// Returns the items that exceed their limit without an exception in `allowed`, and the exceptions
/// that are no longer needed.
fn wrong(over: &BTreeMap<String, usize>, allowed: &[(&str, usize)]) -> Vec<String> {
    let allowed: BTreeMap<&str, usize> = allowed.iter().copied().collect();
    let mut wrong = Vec::new();
    for (what, size) in over {
        match allowed.get(what.as_str()) {
            Some(most) if size <= most => {}
            Some(most) => wrong.push(format!("{what} has grown from {most} to {size} lines")),
            None => wrong.push(format!("{what} has {size} lines: split it by idea")),
        }
    }
    for what in allowed.keys().filter(|what| !over.contains_key(**what)) {
        wrong.push(format!("{what} fits: take it off the list"));
    }
    wrong
}

#[test]
fn functions_fit_on_a_screen() {
    let root = repository();
    let mut long_functions = BTreeMap::new();
    for package in members() {
        for path in sources(&root.join(package).join("src")) {
            let text = std::fs::read_to_string(&path).unwrap();
            let file = path.strip_prefix(root).unwrap().display().to_string();
            for (name, lines) in functions(&text) {
                if lines > FUNCTION {
                    long_functions.insert(format!("{file} {name}"), lines);
                }
            }
        }
    }
    let bad = wrong(&long_functions, LONG_FUNCTIONS);
    assert!(bad.is_empty(), "{}", bad.join("\n"));
}

/// A file's module path within the engine, such as `topic::publish`.
type Module = Vec<String>;

fn module(engine: &Path, path: &Path) -> Module {
    let path = path.strip_prefix(engine).unwrap().with_extension("");
    let mut parts: Module = path.iter().map(|p| p.to_string_lossy().into()).collect();
    parts.pop_if(|last| last == "mod" || last == "lib");
    parts
}

fn layer(module: &[String]) -> usize {
    let name = module.first().map_or("engine", String::as_str);
    let layer = LAYERS
        .iter()
        .position(|it| it.split(' ').any(|it| it == name));
    layer.unwrap_or_else(|| panic!("the engine's module {name} is in no layer"))
}

/// Returns the engine module paths that a source file refers to. `use` groups are expanded one
/// level deep.
fn named(me: &[String], text: &str) -> Vec<Module> {
    let code: Vec<&str> = text
        .lines()
        .map(|line| line.split("//").next().unwrap())
        .collect();
    let code = code.join(" ");
    let code = code.split("#[cfg(test)]").next().unwrap();
    let mut found = Vec::new();
    for start in ["crate::", "super::"] {
        for (at, _) in code.match_indices(start) {
            let before = code[..at].chars().next_back();
            if before.is_some_and(|c| c.is_alphanumeric() || c == '_' || c == ':') {
                continue;
            }
            let mut rest = &code[at..];
            let mut base = match start {
                "super::" => me.to_vec(),
                _ => Vec::new(),
            };
            while let Some(behind) = rest.strip_prefix("super::") {
                base.pop();
                rest = behind;
            }
            rest = rest.strip_prefix("crate::").unwrap_or(rest);
            let end = |c: char| !(c.is_alphanumeric() || c == '_' || c == ':');
            let path = &rest[..rest.find(end).unwrap_or(rest.len())];
            base.extend(path.split("::").filter(|p| !p.is_empty()).map(String::from));
            match rest[path.len()..].strip_prefix('{') {
                Some(group) => {
                    let group = &group[..group.find('}').unwrap_or(group.len())];
                    for name in group.split(',') {
                        let name = name.trim().split("::").next().unwrap();
                        let name = name.split(' ').next().unwrap();
                        found.push(base.iter().cloned().chain([name.to_owned()]).collect());
                    }
                }
                None => found.push(base),
            }
        }
    }
    found
}

#[test]
fn the_layers_of_the_engine_name_only_those_below() {
    let engine = repository().join("broker/messaging/engine/src");
    let files: BTreeMap<Module, PathBuf> = sources(&engine)
        .into_iter()
        .map(|path| (module(&engine, &path), path))
        .collect();
    let mut edges: BTreeMap<&Module, BTreeSet<&Module>> = BTreeMap::new();
    let mut upward = BTreeSet::new();
    for (me, path) in &files {
        let text = std::fs::read_to_string(path).unwrap();
        for mut target in named(me, &text) {
            while !files.contains_key(&target) {
                target.pop();
            }
            let (target, _) = files.get_key_value(&target).unwrap();
            if target.is_empty() || target == me {
                continue;
            }
            edges.entry(me).or_default().insert(target);
            if layer(target) > layer(me) {
                upward.insert(format!("{} names {}", me.join("::"), target.join("::")));
            }
        }
    }
    assert!(edges.len() > 50, "the scan finds too little: {edges:?}");
    let list: Vec<&str> = upward.iter().map(String::as_str).collect();
    assert!(upward.len() <= UPWARD, "{}", list.join("\n"));
    for from in files.keys() {
        // A module that is reachable from this one and leads back to it forms an import cycle.
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(at) = next.pop() {
            for to in edges.get(at).into_iter().flatten().copied() {
                if seen.insert(to) {
                    next.push(to);
                }
                let circle = to == from && layer(at) != layer(from);
                assert!(
                    !circle,
                    "{} and {} name each other",
                    at.join("::"),
                    from.join("::")
                );
            }
        }
    }
}

fn http_layer(module: &[String]) -> Option<usize> {
    let of = |name: String| {
        HTTP_LAYERS
            .iter()
            .position(|it| it.split(' ').any(|it| it == name))
    };
    (1..=module.len())
        .rev()
        .find_map(|parts| of(module[..parts].join("::")))
}

#[test]
fn the_layers_of_http_name_only_those_below() {
    let (http, mut upward, mut imports) =
        (repository().join("broker/admin/http/src"), Vec::new(), 0);
    for path in sources(&http)
        .iter()
        .filter(|it| !it.ends_with("src/lib.rs"))
    {
        let me = module(&http, path);
        let own = http_layer(&me).unwrap_or_else(|| panic!("add {me:?} to HTTP_LAYERS"));
        for target in named(&me, &std::fs::read_to_string(path).unwrap()) {
            imports += 1;
            if http_layer(&target) > Some(own) {
                upward.push(format!("{} names {}", me.join("::"), target.join("::")));
            }
        }
    }
    assert!(imports > 300, "the scan finds too little");
    assert!(upward.is_empty(), "{}", upward.join("\n"));
}

#[test]
fn only_the_model_of_metadata_spells_the_prefix_of_a_key() {
    // Exclude the config crate: it is a lower layer than the metadata model, which imports the
    // settings' key prefix from it.
    let is_checked = |it: &&str| {
        it.starts_with("broker")
            && !["broker/admin/metadata", "broker/config", "broker/simulator"].contains(it)
    };
    let prefixes = vela_metadata::Table::ALL
        .iter()
        .map(|it| it.all())
        .filter(|it| it.ends_with('/'));
    for package in members().into_iter().filter(is_checked) {
        for path in sources(&repository().join(package).join("src")) {
            // Skip the CLI commands, whose REST routes begin with the same words as the key
            // prefixes.
            if path.starts_with(repository().join("broker/src/cli/manage")) {
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]").next().unwrap();
            let spelled = prefixes
                .clone()
                .find(|it| code.contains(&format!("\"{it}")));
            assert_eq!(
                spelled,
                None,
                "{} should ask vela_metadata::Table",
                path.display()
            );
        }
    }
}

#[test]
fn a_subscription_names_no_topic_and_a_topic_no_shard() {
    let engine = repository().join("broker/messaging/engine/src");
    for (folder, above) in [
        ("subscription", &["topic", "shard", "host"][..]),
        ("topic", &["shard", "host"]),
        ("shard", &["host"]),
    ] {
        for path in sources(&engine.join(folder)) {
            let named = named(
                &module(&engine, &path),
                &std::fs::read_to_string(&path).unwrap(),
            );
            let is_above = |name: &&Module| {
                name.first()
                    .is_some_and(|layer| above.contains(&layer.as_str()))
            };
            let wrong: Vec<&Module> = named.iter().filter(is_above).collect();
            assert!(wrong.is_empty(), "{} names {wrong:?}", path.display());
        }
    }
}

/// Returns whether a source assigns to a field of a value with one of these names, or of an item
/// of a collection with such a name.
fn assigns(text: &str, names: &[&str], field: &str) -> bool {
    text.match_indices(&format!(".{field} "))
        .any(|(at, found)| {
            let (before, after) = (&text[..at], &text[at + found.len()..]);
            let indexed = before.strip_suffix(']').and_then(|it| it.rsplit_once('['));
            let before = indexed.map_or(before, |it| it.0);
            let name = before.rsplit(|c: char| !c.is_alphanumeric() && c != '_');
            let operator = after.trim_start_matches(['+', '-', '|', '&']);
            operator.starts_with("= ") && name.take(1).any(|it| names.contains(&it))
        })
}

#[test]
fn few_files_write_a_field_of_a_topic_or_a_subscription() {
    let engine = repository().join("broker/messaging/engine/src");
    let read = |path: &Path| std::fs::read_to_string(path).unwrap();
    let all = Vec::from_iter(sources(&engine).into_iter().map(|it| (read(&it), it)));
    for (kind, folder, names) in [
        ("Subscription", "subscription", ["sub", "subs", "self"]),
        ("Topic", "topic", ["topic", "topics", "self"]),
    ] {
        let text = read(&engine.join(folder).join("mod.rs"));
        let (_, body) = text.split_once(&format!("struct {kind} {{\n")).unwrap();
        let lines = body.lines().take_while(|it| *it != "}");
        let fields = lines
            .filter(|it| !it.trim_start().starts_with("//"))
            .filter_map(|it| it.split_once(": ")?.0.split(' ').next_back());
        let mut most = 0;
        for field in fields {
            let writers = all.iter().filter(|(text, _)| {
                let has_self = text.contains(&format!("impl {kind} {{"));
                assigns(text, &names[..2 + usize::from(has_self)], field)
            });
            let writers = Vec::from_iter(writers.map(|it| &it.1));
            assert!(
                writers.len() <= WRITERS,
                "give {kind}::{field} a method that keeps its rule: {writers:?}"
            );
            most = most.max(writers.len());
        }
        assert!(most > 1, "the scan finds too little");
    }
}

#[test]
fn the_scans_find_what_they_look_for() {
    let text = "impl A {\n    pub(crate) fn a(\n        &self,\n    ) {\n        b();\n    }\n\n    fn c();\n}\n\nfn d() {\n}\n";
    assert_eq!(functions(text), [("a".into(), 5), ("d".into(), 2)]);
    let is_write = |text| assigns(text, &["sub", "subs"], "a");
    assert!(is_write("sub.a = 1") && is_write("self.subs[key].a += 1"));
    assert!(!is_write("sub.a == 1") && !is_write("sub.a <= 1") && !is_write("stub.a = 1"));
    let me = ["topic".to_owned(), "ack".to_owned()];
    let found = named(&me, "use super::{Topic, a::B}; use crate::keys::TopicKey;");
    let found: Vec<String> = found.iter().map(|path| path.join("::")).collect();
    assert_eq!(found, ["keys::TopicKey", "topic::Topic", "topic::a"]);
}

//! Checks the documentation against the code. Each row in the tables of limits names the constant
//! or setting that defines a limit, and states its value. `ARCHITECTURE.md` follows one message,
//! and names the functions that it passes through and their files.

use std::path::PathBuf;

use vela_config::{DEFINITIONS, Settings};

use super::crates::{crate_name, members};
use crate::repository;

/// The documentation pages that list user-visible limits and internal bounds.
const PAGES: [&str; 2] = ["docs/limits.md", "docs/internals/bounds.md"];

/// The text of both pages.
fn pages() -> String {
    let read = |page: &str| std::fs::read_to_string(repository().join(page)).unwrap();
    PAGES.map(read).concat()
}

/// A row of the table.
#[derive(Debug)]
struct Row<'a> {
    /// The description of the limited resource.
    what: &'a str,
    /// The documented limit, such as `1,000 per turn`, `64 KiB`, `none` or `auto`.
    bound: &'a str,
    /// The source of the limit: a file and constant such as `runtime/post.rs BATCHES`, or the name
    /// of a setting.
    set_by: &'a str,
}

/// Returns the rows of all tables on a page, excluding header rows.
fn rows(page: &str) -> Vec<Row<'_>> {
    page.lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix("| ")?.split(" | ");
            let (what, bound, set_by) = (cells.next()?, cells.next()?, cells.next()?);
            (what != "what is bounded").then(|| Row {
                what,
                bound,
                set_by: set_by
                    .trim_start_matches("fixed <!-- ")
                    .trim_end_matches(" -->")
                    .trim_matches('`'),
            })
        })
        .collect()
}

/// Returns the multiplier of a unit, such as 1024 for `KiB`.
fn unit(name: &str) -> u64 {
    match name {
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        _ => 1,
    }
}

/// Parses the number at the start of a documented limit. As in the settings, no limit is 0. Returns
/// `None` for a limit that the broker determines automatically.
fn said(bound: &str) -> Option<u64> {
    let words = bound.split(' ');
    let mut words = words.map(|word| word.trim_end_matches([',', ';']));
    match words.next()? {
        "none" => Some(0),
        "auto" => Some(u64::MAX),
        number => {
            let number: u64 = number.replace(',', "").parse().ok()?;
            Some(number * words.next().map_or(1, unit))
        }
    }
}

/// Evaluates a constant expression such as `4096`, `64 * 1024` or `1 << 20`. Parentheses are not
/// supported.
fn evaluate(text: &str) -> Option<u64> {
    if let Some((value, bits)) = text.split_once("<<") {
        return Some(evaluate(value)? << evaluate(bits)?);
    }
    let mut sum = 0;
    for part in text.split('+') {
        let mut product = 1;
        for factor in part.split('*') {
            product *= factor.trim().replace('_', "").parse::<u64>().ok()?;
        }
        sum += product;
    }
    Some(sum)
}

/// The value of `const NAME: type = value;`, or of a field's default, `name: value,`.
fn constant(source: &str, name: &str) -> Option<u64> {
    let (constant, field) = (format!("const {name}: "), format!("{name}: "));
    source.lines().find_map(|line| {
        let value = match line.split_once(&constant) {
            Some((_, behind)) => behind.split_once(" = ")?.1,
            None => {
                let behind = line.trim_start().strip_prefix(&field)?;
                behind.split_once(" = ").map_or(behind, |(_, value)| value)
            }
        };
        evaluate(value.trim_end_matches([';', ',']))
    })
}

/// Resolves a path used in the documentation. `engine/lib.rs` is in that crate's sources; other
/// paths are relative to `broker/src` or the repository.
fn find(path: &str) -> Option<PathBuf> {
    let (root, (package, rest)) = (repository(), path.split_once('/')?);
    let folder = members().into_iter().find(|it| crate_name(it) == package);
    let places = [
        root.join(folder.unwrap_or(package)).join("src").join(rest),
        root.join("broker/src").join(path),
        root.join(path),
    ];
    places.into_iter().find(|place| place.is_file())
}

/// The default of a setting.
fn setting(name: &str) -> Option<u64> {
    let known = DEFINITIONS.iter().find(|known| known.name == name)?;
    said(&format!(
        "{} {}",
        known.get(&Settings::default()),
        known.unit
    ))
}

/// Checks a table row against the code, and returns a description of the mismatch, if any.
fn wrong(row: &Row<'_>) -> Option<String> {
    let value = match row.set_by.split_once(' ') {
        Some((path, name)) => {
            let source = find(path).map(|path| std::fs::read_to_string(path).unwrap());
            source.and_then(|source| constant(&source, name))
        }
        None => setting(row.set_by),
    };
    let Row {
        what,
        bound,
        set_by,
    } = row;
    match value {
        None => Some(format!("{what}: there is no {set_by}")),
        value if value == said(bound) => None,
        Some(value) => Some(format!(
            "{what}: {bound} in the table, but {set_by} is {value}"
        )),
    }
}

#[test]
fn the_table_of_limits_says_what_the_code_does() {
    let page = pages();
    let rows = rows(&page);
    assert!(rows.len() > 80, "only {} rows were found", rows.len());
    let bad: Vec<String> = rows.iter().filter_map(wrong).collect();
    assert!(bad.is_empty(), "{PAGES:?}:\n{}", bad.join("\n"));
}

/// Words that indicate that a row's limit, when reached, gives up data or a guarantee.
const GIVES_UP: [&str; 5] = [
    "forgotten",
    "dropped",
    "discarded",
    "not deduplicated",
    "stays whole",
];
/// The limits that drop something when reached, but give up no guarantee and so need no lapse
/// counter.
const NO_LAPSE: [&str; 13] = [
    // These limits only affect caches and reports.
    "security/authentication/basic.rs REMEMBERED",
    "object-store/cache/ahead.rs STREAMS_MAX",
    "net/resolver.rs NAMES_MAX",
    "engine/access/refusals.rs REFUSALS_MAX",
    "engine/session/refusals.rs UNANSWERED_MAX",
    "engine/commit/recent_discards.rs DISCARDS_MAX",
    "http/diagnosis/events.rs EVENTS",
    "http/page/messages/scan.rs READ_AHEAD",
    // Non-persistent topics promise no delivery, and count what they drop.
    "maxConcurrentNonPersistentMessagePerConnection",
    "engine/subscription/consumers.rs WINDOW",
    // A forgotten entry matters only if it is resent, and the broker then cannot tell.
    "log/recent_sends.rs SENDS_MAX",
    "engine/commit/resends.rs BUDGET_MAX",
    // Reaching this limit only causes a message to be redelivered.
    "client/src/core/consumer/joined.rs MAX_ENDED_CHUNKS",
];

/// The names of all lapses. They are read from the source, so that these tests do not have to compile the engine.
fn lapses() -> Vec<String> {
    let source = std::fs::read_to_string(find("engine/base/lapses.rs").unwrap()).unwrap();
    let (_, arms) = source.split_once("fn texts(").unwrap();
    let (arms, _) = arms.split_once("\n    }\n").unwrap();
    let name = |arm: &str| arm.split('"').nth(1).unwrap().to_owned();
    arms.split(" => ").skip(1).map(name).collect()
}

#[test]
fn a_bound_that_gives_something_up_names_its_lapse() {
    let page = pages();
    let lapses = lapses();
    assert!(lapses.len() > 10, "only {lapses:?} were found");
    let names = |text: &str, lapse: &str| text.contains(&format!("lapse `{lapse}`"));
    for line in page.lines() {
        if let [row] = &rows(line)[..]
            && let Some((_, outcome)) = line.rsplit_once(" | ")
            && GIVES_UP.iter().any(|word| outcome.contains(word))
        {
            let is_reported = lapses.iter().any(|lapse| names(outcome, lapse));
            assert_ne!(is_reported, NO_LAPSE.contains(&row.set_by), "{line}");
        }
    }
    for lapse in &lapses {
        assert!(names(&page, lapse), "{lapse:?} has no row");
    }
}

#[test]
fn the_way_of_a_message_is_there_and_short() {
    let page = repository().join("ARCHITECTURE.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, way) = page.split_once("\n## The way of one message\n").unwrap();
    let way = way.split("\n## ").next().unwrap();
    let names: Vec<&str> = way.split('`').skip(1).step_by(2).collect();
    let paths = names.iter().filter(|name| name.ends_with(".rs"));
    let files: Vec<(&str, String)> = paths
        .map(|path| {
            let file = find(path).unwrap_or_else(|| panic!("there is no {path}"));
            (*path, std::fs::read_to_string(file).unwrap())
        })
        .collect();
    assert!(files.len() <= 35, "a message passes {} files", files.len());

    let functions: Vec<(&str, &str)> = names.iter().filter_map(|n| n.split_once("::")).collect();
    assert!(functions.len() >= files.len(), "{functions:?}");
    let stands_in = |(of, name): (&str, &str), (path, text): &(&str, String)| {
        let heads = [format!("fn {name}("), format!("fn {name}<")];
        (path.contains(of) || text.contains(of)) && heads.iter().any(|head| text.contains(head))
    };
    for function in &functions {
        let found = files.iter().any(|file| stands_in(*function, file));
        assert!(found, "{function:?} is in none of the files");
    }
    for file in &files {
        let found = functions.iter().any(|function| stands_in(*function, file));
        assert!(found, "no function of the way is in {}", file.0);
    }
}

#[test]
fn a_wrong_value_and_a_missing_name_are_found() {
    let page = "| what is bounded | bound | set by | what happens there |\n|---|---|---|---|\n\
        | mail | 256 | `runtime/post.rs BATCHES` | |\n\
        | mail | 257 | `runtime/post.rs BATCHES` | |\n\
        | mail | 256 | `runtime/post.rs PARCELS` | |\n\
        | mail | 256 | `runtime/parcels.rs BATCHES` | |\n\
        | log | 64 MiB | `logBufferMb` | |\n\
        | log | 65 MiB | `logBufferMb` | |\n\
        | log | 64 MiB | `logBuffer` | |\n";
    let found: Vec<bool> = rows(page).iter().map(|row| wrong(row).is_some()).collect();
    assert_eq!(found, [false, true, true, true, false, true, true]);
}

#[test]
fn numbers_are_read_as_sources_and_people_write_them() {
    let source = "pub(crate) const A: usize = 8 << 20;\n    b: u32,\n    b: 65_536,\nconst C: u64 = 2 * 60 + 1;\n";
    let values = ["A", "b", "C", "D"].map(|name| constant(source, name));
    assert_eq!(values, [Some(8 << 20), Some(65_536), Some(121), None]);
    let values = ["1,000 per turn", "64 KiB, and more", "none", "some"].map(said);
    assert_eq!(values, [Some(1000), Some(65_536), Some(0), None]);
}

//! Generates `docs/settings.md` from the definitions, and fails if the file differs.

#![allow(clippy::unwrap_used)]

use super::{Definition, GROUPS, Group, Settings};
use std::path::Path;

const UPDATE: &str = "VELA_UPDATE_DOCS=1 cargo test -p vela-config reference";

const INTRODUCTION: &str = "\
Each setting has a name, a flag and an environment variable. The variable is the long flag in capitals, with `VELA_` in
front: `maxMessageSize` is `--max-message-size` and `VELA_MAX_MESSAGE_SIZE`. A size or a time may have a unit (`512M`,
`30s`); a plain number counts in the unit of the table. A *dynamic* setting can be
[changed while the broker runs](configuring.md#changing-a-setting-while-the-broker-runs).
A *cluster-wide* setting should be the same on all brokers of a cluster; the others are local. A *guarded* setting
[cannot be weakened by mistake](configuring.md#guarded-settings). A negative number turns off a limit that 0 turns off.
[Configuring](configuring.md) explains where values come from.
";

/// Escapes text for a Markdown table cell.
fn cell(text: &str) -> String {
    text.trim().replace('|', "\\|").replace('*', "\\*")
}

fn row(definition: &Definition) -> String {
    let flags = std::iter::once(definition.flag())
        .chain(definition.aliases.iter().map(|alias| (*alias).to_owned()))
        .map(|flag| format!("`--{flag}`"));
    let default = match definition.get(&Settings::default()) {
        empty if empty.is_empty() => "empty".to_owned(),
        value => format!("`{}`", value.replace(',', "`, `")),
    };
    let allowed = cell(&(definition.allowed)(definition.range));
    let values = match definition.unit {
        _ if allowed.starts_with("any text") || allowed == "true or false" => String::new(),
        _ if definition.doc.contains(&allowed) => String::new(),
        "" => format!("<br>Values: {allowed}."),
        unit => format!("<br>Values: {allowed} ({unit})."),
    };
    let marks = [
        definition.dynamic.then_some(" *Dynamic.*"),
        definition.is_cluster_wide().then_some(" *Cluster-wide.*"),
        definition.is_guarded().then_some(" *Guarded.*"),
    ];
    let marks: String = marks.into_iter().flatten().collect();
    format!(
        "| `{}`<br>{} | {default} | {}{marks}{values} |\n",
        definition.name,
        flags.collect::<Vec<_>>().join(", "),
        cell(definition.doc),
    )
}

fn page() -> String {
    let has_settings = |group: &&Group| !group.settings().is_empty();
    let groups: Vec<&Group> = GROUPS.iter().filter(has_settings).collect();
    let mut page = format!(
        "# Settings\n\n<!-- Generated from broker/config/src. To renew it: {UPDATE} -->\n\n{INTRODUCTION}\n"
    );
    for Group { title, .. } in &groups {
        let anchor = title.to_lowercase().replace(' ', "-");
        page.push_str(&format!("- [{title}](#{anchor})\n"));
    }
    for group in groups {
        page.push_str(&format!(
            "\n## {}\n\n| name and flag | default | meaning |\n|---|---|---|\n",
            group.title
        ));
        page.extend(group.settings().into_iter().map(row));
    }
    page
}

#[test]
fn the_table_of_settings_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/settings.md");
    let page = page();
    if std::env::var_os("VELA_UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let current = std::fs::read_to_string(&path).unwrap() == page;
    assert!(current, "docs/settings.md is stale. Run: {UPDATE}");
}

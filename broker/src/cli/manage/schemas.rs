//! `vela schemas`: the versions of a topic's schema.

mod definition;

use std::io::{IsTerminal, stdout};

use clap::Subcommand;
use jiff::Timestamp;
use serde_json::{Value, json};

use self::definition::DefinitionArgs;
use super::change::{AdminResourceStateText, MessageLoss, PlannedAdminChange, report};
use super::names::{TopicArg, any_topic};
use super::output::{DisplayedFields, cell};
use super::topics::{members, number};
use super::{AdminCommandResult, CliAdminClient, CliOutput};
use crate::cli::why::printable;

const VERSIONS: DisplayedFields = &[
    ("version", "/version"),
    ("type", "/type"),
    ("added", "/added"),
];
const DIFFERENCES: DisplayedFields = &[
    ("field", "/field"),
    ("change", "/change"),
    ("before", "/before"),
    ("after", "/after"),
];

#[derive(Subcommand)]
pub(super) enum SchemasCommand {
    /// List the versions of a topic's schema
    List {
        #[arg(value_parser = any_topic)]
        topic: TopicArg,
    },
    /// Print the definition of a version
    Show {
        #[arg(value_parser = any_topic)]
        topic: TopicArg,
        /// The version. By default, the newest
        #[arg(value_name = "VERSION")]
        number: Option<u64>,
    },
    /// List the fields in which two versions differ
    Compare {
        #[arg(value_parser = any_topic)]
        topic: TopicArg,
        /// The first version. By default, the one before the newest
        from: Option<u64>,
        /// The second version. By default, the newest
        to: Option<u64>,
    },
    /// Check whether the topic would accept a definition, and exit with code 1 if not
    Check(DefinitionArgs),
    /// Add a definition as the topic's next version, unless the topic has it already
    Upload(DefinitionArgs),
    /// Delete all versions of a topic's schema, so that any definition may follow
    Delete {
        #[arg(value_parser = any_topic)]
        topic: TopicArg,
        /// Also erase the definitions that consumers need to decode the stored messages
        #[arg(long)]
        force: bool,
    },
}

/// The schema of one topic.
struct TopicSchema<'a> {
    admin: &'a CliAdminClient,
    topic: &'a TopicArg,
}

fn describe(version: &Value) -> String {
    let (number, kind) = (cell(version.get("version")), cell(version.get("type")));
    format!("version {number} ({kind})")
}

/// Removes the two definitions that the broker appends to a refusal.
fn reason(refusal: String) -> String {
    match refusal.split_once(" Existing schema: ") {
        Some((reason, _)) => reason.to_owned(),
        None => refusal,
    }
}

impl TopicSchema<'_> {
    fn path(&self, route: &str) -> String {
        format!("schemas/{}/{route}", self.topic.without_domain())
    }

    fn subject(&self) -> String {
        format!("Schema of {}", self.topic.name)
    }

    fn newest(&self) -> AdminCommandResult<Option<Value>> {
        self.admin.find(&self.path("schema"))
    }

    fn state(&self) -> AdminCommandResult<AdminResourceStateText> {
        Ok(self.newest()?.as_ref().map(describe))
    }

    fn versions(&self) -> AdminCommandResult<Vec<Value>> {
        let all = self.admin.get(&self.path("schemas"))?;
        let all = members(all.get("getSchemaResponses"));
        Ok(all.into_iter().cloned().collect())
    }

    fn list(&self) -> AdminCommandResult {
        let all = self.versions()?;
        if all.is_empty() {
            report(&format!("{} has no schema.", self.topic.name));
        }
        let row = |it: &Value| {
            let added = Timestamp::from_second(number(it, "timestamp").cast_signed() / 1000);
            let added = added.ok().map(|it| it.to_string());
            json!({ "version": it.get("version"), "type": it.get("type"), "added": added })
        };
        let lines = CliOutput::rows(&Vec::from_iter(all.iter().map(row)), VERSIONS);
        Ok(CliOutput::Table(all.into(), lines))
    }

    fn show(&self, number: Option<u64>) -> AdminCommandResult {
        let (route, missing) = match number {
            Some(number) => (
                format!("schema/{number}"),
                format!("schema version {number}"),
            ),
            None => ("schema".into(), "schema".into()),
        };
        let version = self.admin.find(&self.path(&route))?;
        let version = version.ok_or_else(|| format!("{} has no {missing}", self.topic.name))?;
        if self.admin.json {
            return Ok(CliOutput::Table(version, Vec::new()));
        }
        report(&format!("{}: {}", self.subject(), describe(&version)));
        let data = version.get("data").and_then(Value::as_str).unwrap_or("");
        if !stdout().is_terminal() {
            return Ok(CliOutput::Raw(data.into()));
        }
        // Clients send their definitions on one line.
        let indented = match serde_json::from_str::<Value>(data) {
            Ok(parsed) if !data.trim().contains('\n') => format!("{parsed:#}"),
            _ => data.to_owned(),
        };
        let lines = indented.lines().map(|line| printable(line) + "\n");
        Ok(CliOutput::Raw(String::from_iter(lines).into()))
    }

    fn compare(&self, from: Option<u64>, to: Option<u64>) -> AdminCommandResult {
        let all = self.versions()?;
        let mut numbers = all.iter().rev().map(|it| number(it, "version"));
        let (newest, previous) = (numbers.next(), numbers.next());
        let (from, to) = from
            .or(previous)
            .zip(to.or(newest))
            .ok_or_else(|| format!("{} has fewer than two schema versions", self.topic.name))?;
        let route = format!("differences?from={from}&to={to}");
        let answer = self.admin.get(&self.path(&route))?;
        let differences = answer.get("differences").and_then(Value::as_array);
        let differences = differences.ok_or("the broker's response is not a comparison")?;
        let row = |it: &Value| {
            let text = |name| it.get(name).and_then(Value::as_str);
            let change = match (text("before"), text("after")) {
                (None, _) => "added",
                (_, None) => "removed",
                _ => "changed",
            };
            let field = text("path")
                .filter(|it| !it.is_empty())
                .unwrap_or("(schema)");
            json!({ "field": field, "change": change, "before": text("before"), "after": text("after") })
        };
        let lines = match differences.is_empty() {
            true => vec![vec!["No field differs.".to_owned()]],
            false => CliOutput::rows(&Vec::from_iter(differences.iter().map(row)), DIFFERENCES),
        };
        report(&format!("{}: version {from} -> {to}", self.subject()));
        let json = json!({ "from": from, "to": to, "differences": differences });
        Ok(CliOutput::Table(json, lines))
    }

    /// Returns the version that equals `upload`, if there is one.
    fn version_of(&self, upload: &Value) -> AdminCommandResult<Option<u64>> {
        let found = self.admin.post(&self.path("version"), upload)?;
        Ok(found.get("version").and_then(Value::as_u64))
    }

    /// Returns the strategy under which `upload` may be the next version.
    fn strategy_accepting(&self, upload: &Value) -> AdminCommandResult<String> {
        let answer = self.admin.post(&self.path("compatibility"), upload);
        Ok(cell(
            answer.map_err(reason)?.get("schemaCompatibilityStrategy"),
        ))
    }

    fn check(&self, definition: &DefinitionArgs) -> AdminCommandResult {
        let newest = self.newest()?;
        let upload = definition.read(newest.as_ref())?;
        if let Some(version) = self.version_of(&upload)? {
            let json = json!({ "compatible": true, "version": version });
            let text = format!("The topic has this definition as version {version}.");
            return Ok(CliOutput::Table(json, vec![vec![text]]));
        }
        let strategy = self.strategy_accepting(&upload)?;
        let text = match &newest {
            Some(newest) => format!(
                "It may follow {} under the strategy {strategy}.",
                describe(newest)
            ),
            None => "It is valid, and the topic has no schema yet.".into(),
        };
        warn_of_unchecked_fields(newest.as_ref());
        let json = json!({ "compatible": true, "version": null, "strategy": strategy });
        Ok(CliOutput::Table(json, vec![vec![text]]))
    }

    fn upload(&self, definition: &DefinitionArgs) -> AdminCommandResult {
        let newest = self.newest()?;
        let upload = definition.read(newest.as_ref())?;
        if let Some(version) = self.version_of(&upload)? {
            let subject = self.subject();
            report(&format!(
                "{subject}: this is version {version}; nothing was changed."
            ));
            return Ok(CliOutput::Table(json!({ "version": version }), Vec::new()));
        }
        if self.admin.safeguards.dry_run {
            self.strategy_accepting(&upload)?;
        }
        let planned = format!("a new version ({})", cell(upload.get("type")));
        let mut added = Value::Null;
        let send = || {
            added = self
                .admin
                .post(&self.path("schema"), &upload)
                .map_err(reason)?;
            Ok(())
        };
        let before = Ok(newest.as_ref().map(describe));
        let output = PlannedAdminChange::new(self.subject(), before, Some(planned)).make(
            self.admin,
            send,
            || self.state().map(Into::into),
        )?;
        warn_of_unchecked_fields(newest.as_ref());
        Ok(output.with("version", added.pointer("/version/version").cloned().into()))
    }

    fn delete(&self, force: bool) -> AdminCommandResult {
        let (before, path) = (self.state(), self.path(&format!("schema?force={force}")));
        // The broker accepts the deletion of nothing. With `--force`, it still erases the versions
        // that an earlier deletion has hidden.
        let is_refused = before == Ok(None) && !force;
        let send = || match is_refused {
            true => Err(format!("{}: it does not exist", self.subject())),
            false => self.admin.send("DELETE", &path, None),
        };
        let loss = MessageLoss {
            text: "the definitions that consumers need to decode the stored messages".into(),
            count: None,
        };
        PlannedAdminChange::new(self.subject(), before, None)
            .refused_if(is_refused, "it does not exist")
            .discarding(force.then_some(loss))
            .make_exactly(self.admin, send, || self.state())
    }
}

fn warn_of_unchecked_fields(previous: Option<&Value>) {
    if cell(previous.and_then(|it| it.get("type"))).starts_with("PROTOBUF") {
        report(
            "The broker does not check the fields of Protobuf messages; `vela schemas compare` shows how versions differ.",
        );
    }
}

impl SchemasCommand {
    pub(super) fn run(self, admin: &CliAdminClient) -> AdminCommandResult {
        let of = |topic| TopicSchema { admin, topic };
        match &self {
            Self::List { topic } => of(topic).list(),
            Self::Show { topic, number } => of(topic).show(*number),
            Self::Compare { topic, from, to } => of(topic).compare(*from, *to),
            Self::Check(it) => of(&it.topic).check(it),
            Self::Upload(it) => of(&it.topic).upload(it),
            Self::Delete { topic, force } => of(topic).delete(*force),
        }
    }
}

//! `vela why`: asks a running broker why its clients are waiting, and prints the diagnosis.

use super::web_client::{BrokerHttpClient, encoded};
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::Value;
use std::io::{ErrorKind, Write};
use std::process::ExitCode;
use vela_engine::name::TopicName;

/// Ask a running broker or cluster why producers, consumers or subscriptions are waiting
#[derive(Args)]
struct DiagnoseCommandArgs {
    /// Show only this tenant. Defaults to the tenant that your role administers, or else to your
    /// role's own clients
    #[arg(long, value_name = "NAME", conflicts_with = "memory")]
    tenant: Option<String>,
    /// Show only this topic, or its partitions
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// Show only producers with this name
    #[arg(long, value_name = "NAME", conflicts_with_all = ["consumer", "subscription"])]
    producer: Option<String>,
    /// Show only consumers with this name
    #[arg(long, value_name = "NAME")]
    consumer: Option<String>,
    /// Show only subscriptions with this name
    #[arg(long, value_name = "NAME")]
    subscription: Option<String>,
    /// Also show what this broker uses its memory for
    #[arg(long)]
    memory: bool,
    /// Also show the largest topics, and why their messages are retained
    #[arg(long)]
    disk: bool,
    /// Print the broker's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Connection")]
    connection: BrokerHttpClient,
}

pub(super) fn command() -> Command {
    DiagnoseCommandArgs::augment_args(Command::new("why"))
}

/// Runs `vela why`. Succeeds whenever the broker returns a diagnosis, regardless of its findings.
#[must_use]
pub fn run(matches: &ArgMatches) -> ExitCode {
    let why = DiagnoseCommandArgs::from_arg_matches(matches).unwrap_or_else(|error| error.exit());
    let printed = why
        .ask()
        .and_then(|text| match writeln!(std::io::stdout(), "{text}") {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.to_string()),
            _ => Ok(()),
        });
    match printed {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("vela why: {}", printable(&error));
            ExitCode::FAILURE
        }
    }
}

impl DiagnoseCommandArgs {
    /// Returns the tenant to query if the role is not allowed to diagnose the whole broker.
    fn administered_tenant(&self) -> Result<Option<String>, String> {
        let access = self
            .connection
            .find("/admin/v2/brokers/access")?
            .unwrap_or_default();
        let tenants = access
            .get("tenants")
            .and_then(Value::as_array)
            .into_iter()
            .flatten();
        let tenants = Vec::from_iter(tenants.filter_map(Value::as_str));
        let topic = self
            .topic
            .as_deref()
            .and_then(|it| TopicName::parse(it).ok());
        match (tenants.as_slice(), topic) {
            ([], _) => Ok(None),
            (_, Some(topic)) => Ok(tenants
                .contains(&topic.tenant())
                .then(|| topic.tenant().to_owned())),
            ([only], None) => Ok(Some((*only).to_owned())),
            (_, None) => Err(format!(
                "the role administers several tenants: choose one of {} with --tenant",
                tenants.join(", ")
            )),
        }
    }

    fn diagnosis(&self, query: &[(&str, &str)]) -> Result<Value, String> {
        let tenant = match &self.tenant {
            Some(tenant) => tenant.clone(),
            // Try the broker-wide route first, because it works even when the metadata store is
            // unavailable.
            None => match self
                .connection
                .get_if_allowed("/admin/v2/brokers/why", query.iter().copied())?
            {
                Ok(answer) => return Ok(answer),
                Err(refusal) if self.memory => return Err(refusal),
                Err(refusal) => match self.administered_tenant()? {
                    Some(tenant) => tenant,
                    None if self.disk => return Err(refusal),
                    None => return self.of_own_clients(query),
                },
            },
        };
        self.connection.get(
            &format!("/admin/v2/tenants/{}/why", encoded(&tenant)),
            query.iter().copied(),
        )
    }

    fn of_own_clients(&self, query: &[(&str, &str)]) -> Result<Value, String> {
        let answer = (self.connection).get("/admin/v2/brokers/why/own", query.iter().copied());
        answer.inspect(|_| eprintln!("vela why: only the clients of your role are shown"))
    }

    fn ask(&self) -> Result<String, String> {
        let names = [
            ("topic", &self.topic),
            ("producer", &self.producer),
            ("consumer", &self.consumer),
            ("subscription", &self.subscription),
        ];
        let query = names
            .into_iter()
            .filter_map(|(key, name)| Some((key, name.as_deref()?)))
            .chain(self.memory.then_some(("memory", "true")))
            .chain(self.disk.then_some(("disk", "true")));
        let answer = self.diagnosis(&Vec::from_iter(query))?;
        let findings = answer.get("findings").and_then(Value::as_array);
        let findings = findings.ok_or(
            "the response is not a diagnosis: the server is not Vela, or is an older version",
        )?;
        if self.json {
            return Ok(format!("{answer:#}"));
        }
        let mut lines: Vec<String> = findings.iter().filter_map(line).collect();
        if lines.is_empty() {
            lines.push("No producer, consumer or subscription is waiting.".into());
        }
        if let Some(omitted @ 1..) = answer.get("omitted").and_then(Value::as_u64) {
            lines.push(format!(
                "{omitted} more are not shown: name a topic, a subscription or a client."
            ));
        }
        match answer.get("keepers").and_then(Value::as_array) {
            Some(keepers) if keepers.is_empty() => {
                lines.push("No topic stores 1 MiB or more.".into())
            }
            keepers => lines.extend(keepers.into_iter().flatten().filter_map(line)),
        }
        let brokers = answer.get("brokers").and_then(Value::as_array);
        if let Some(brokers) = brokers.filter(|_| names.iter().all(|(_, name)| name.is_none())) {
            let brokers: Vec<String> = brokers.iter().filter_map(broker).collect();
            lines.push(format!("Brokers of the cluster: {}.", brokers.join(", ")));
            let journals = answer.get("journals").and_then(Value::as_array);
            lines.extend(journals.into_iter().flatten().filter_map(journal));
        }
        let format = answer.pointer("/storageFormat/sentence");
        lines.extend(format.and_then(Value::as_str).map(printable));
        let memory = answer.pointer("/memory/sentence").and_then(Value::as_str);
        lines.extend(memory.map(printable));
        Ok(lines.join("\n"))
    }
}

/// Formats a diagnostic finding as a line. In a cluster, the broker's name is appended unless the
/// finding's subject already names a broker.
fn line(finding: &Value) -> Option<String> {
    let text = |name| finding.get(name).and_then(Value::as_str);
    let sentence = text("sentence")?;
    Some(printable(&match (text("broker"), text("subject")) {
        (Some(broker), None) => format!("{sentence} (Broker {broker})"),
        _ => sentence.to_owned(),
    }))
}

/// Formats one broker of a cluster, as in `a:8080 (shards: 22, leader)`.
fn broker(broker: &Value) -> Option<String> {
    let (name, shards) = (broker.get("name")?.as_str()?, broker.get("shards")?);
    let states = ["leader", "leaving", "suspect"].into_iter();
    let states = states.filter(|state| broker.get(state) == Some(&Value::Bool(true)));
    let states: String = states.flat_map(|state| [", ", state]).collect();
    Some(printable(&format!("{name} (shards: {shards}{states})")))
}

/// Formats where a broker with a `journalUrl` currently writes its write-ahead log. If the log has
/// fallen back to the object store, a separate diagnostic finding gives the reason.
fn journal(journal: &Value) -> Option<String> {
    let (broker, url) = (
        journal.get("broker")?.as_str()?,
        journal.get("url")?.as_str()?,
    );
    let place = match journal.get("inUse")?.as_bool()? {
        true => "in",
        false => "in the bucket, not in",
    };
    let mut notes = vec![format!("switches: {}", journal.get("switches")?)];
    if let Some(bytes) = journal.get("tableBytes").and_then(Value::as_f64) {
        notes.push(format!("table: {:.1} MiB", bytes / 1_048_576.0));
    }
    if journal.get("synchronousStandby") == Some(&Value::Bool(false)) {
        notes.push("no standby is synchronous".into());
    }
    let notes = notes.join(", ");
    Some(printable(&format!(
        "The journal of {broker} is {place} {url} ({notes})."
    )))
}

/// Replaces control characters, bidirectional overrides and line separators with spaces, so that
/// text from a server cannot control the terminal.
pub(super) fn printable(text: &str) -> String {
    let changes_layout = |it| matches!(it, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.replace(|it: char| it.is_control() || changes_layout(it), " ")
}

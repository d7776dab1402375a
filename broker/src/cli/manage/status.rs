//! `vela status`: prints the key figures from the web UI's overview.

use serde_json::Value;

use super::output::cell;
use super::{AdminCommandResult, CliAdminClient, CliOutput};

fn backlog(overview: &Value) -> String {
    let text = |it| cell(overview.pointer(it));
    let precision = match text("/totals/backlogPrecision").as_str() {
        "about" => "about ",
        "atLeast" => "at least ",
        _ => "",
    };
    format!("{precision}{} messages", text("/totals/backlogMessages"))
}

fn rates(overview: &Value) -> String {
    if overview.get("lacksRates") == Some(&Value::Bool(true)) {
        return "not measured yet; ask again in a few seconds".into();
    }
    let text = |it| cell(overview.pointer(it));
    let (inbound, outbound) = (text("/totals/msgRateIn"), text("/totals/msgRateOut"));
    format!("{inbound} in, {outbound} out")
}

pub(super) fn run(admin: &CliAdminClient) -> AdminCommandResult {
    let all = admin.get("broker-stats/overview?sort=backlogMessages")?;
    all.get("broker")
        .ok_or("the response is not an overview: the server is not Vela, or is an older version")?;
    let (text, number) = (
        |it| cell(all.pointer(it)),
        |it| all.pointer(it).and_then(Value::as_f64),
    );
    let mib = |it| number(it).map_or("?".into(), |it: f64| format!("{:.0} MiB", it / 1_048_576.0));
    let brokers = all
        .pointer("/broker/cluster/brokers")
        .and_then(Value::as_array);
    let mut lines = vec![
        (
            "version",
            format!(
                "{}, storage format {}",
                text("/broker/vitals/version"),
                text("/storageFormat/format")
            ),
        ),
        match brokers {
            Some(brokers) => (
                "brokers",
                Vec::from_iter(brokers.iter().map(|it| cell(it.get("name")))).join(", "),
            ),
            None => ("disk", format!("{} left", mib("/broker/disk/room"))),
        },
        (
            "memory",
            format!(
                "{} of {} on this broker",
                mib("/broker/account/used"),
                mib("/broker/account/limit")
            ),
        ),
        (
            "topics",
            format!(
                "{}, which store {}",
                text("/totals/topics"),
                mib("/totals/storageSize")
            ),
        ),
        ("producers", text("/totals/producers")),
        ("consumers", text("/totals/consumers")),
        ("messages/s", rates(&all)),
        ("backlog", backlog(&all)),
    ];
    if all.pointer("/broker/why/findings/0").is_some() {
        lines.push((
            "findings",
            format!("{}; `vela why` explains them", text("/broker/why/counts")),
        ));
    }
    if let Some(silent) = number("/silentBrokers").filter(|it| *it > 0.0) {
        lines.push((
            "missing",
            format!("the figures of {silent} brokers that do not answer"),
        ));
    }
    let lines = lines
        .into_iter()
        .map(|(title, text)| vec![title.into(), text])
        .collect();
    Ok(CliOutput::Table(all, lines))
}

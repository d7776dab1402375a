//! `vela topics compact`: compacts a topic, and reports the progress until it ends.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::change::report;
use super::names::TopicArg;
use super::topics::{BARE_STATS, number, of_each_partition};
use super::units::counted;
use super::{AdminCommandResult, CliAdminClient, CliOutput};

const POLL: Duration = Duration::from_millis(100);
const PROGRESS: Duration = Duration::from_secs(2);

/// The state of a topic's compaction, summed over its partitions.
#[derive(Default)]
struct CompactionProgress {
    /// Entries that the compacted view does not cover yet.
    left: u64,
    /// Messages that the last compaction left out of the view.
    removed: u64,
    /// Whether the topic has the subscription that retains messages until they are compacted.
    has_subscription: bool,
}

fn progress(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult<CompactionProgress> {
    let mut sum = CompactionProgress::default();
    for (partition, stats) in of_each_partition(admin, topic, BARE_STATS)? {
        let own = stats.pointer("/subscriptions/__compaction");
        sum.has_subscription |= own.is_some();
        sum.left += match own {
            Some(own) => number(own, "msgBacklog"),
            None => number(
                &admin.get(&format!("{partition}/internalStats"))?,
                "numberOfEntries",
            ),
        };
        let last = stats.get("compaction").unwrap_or(&Value::Null);
        sum.removed += number(last, "lastCompactionRemovedEventCount");
    }
    Ok(sum)
}

fn entries(count: u64) -> String {
    counted(count, "entry", "entries")
}

/// Waits until no compaction of the topic runs, and returns the broker's status.
fn wait(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult<Value> {
    let (started, mut next) = (Instant::now(), PROGRESS);
    loop {
        let status = admin.get(&format!("{topic}/compaction"))?;
        if status.get("status").and_then(Value::as_str) != Some("RUNNING") {
            return Ok(status);
        }
        if started.elapsed() >= next {
            let (left, seconds) = (progress(admin, topic)?.left, started.elapsed().as_secs());
            report(&format!(
                "Compacting for {seconds} s; {} left.",
                entries(left)
            ));
            next = started.elapsed() + PROGRESS;
        }
        std::thread::sleep(POLL);
    }
}

pub(super) fn compact(admin: &CliAdminClient, topic: &TopicArg) -> AdminCommandResult {
    let path = format!("{topic}/compaction");
    admin.get(&path)?;
    let (name, before) = (&topic.name, progress(admin, topic)?);
    let left = entries(before.left);
    if !before.has_subscription {
        report(
            "From its first compaction on, a topic keeps each message until the next compaction; the policy compactionThreshold repeats it.",
        );
    }
    let output = |removed: Option<u64>| {
        let dry_run = admin.safeguards.dry_run;
        let json = json!({ "topic": name, "entries": before.left, "removedMessages": removed, "dryRun": dry_run });
        Ok(CliOutput::Table(json, Vec::new()))
    };
    if admin.safeguards.dry_run {
        report(&format!(
            "This would compact {left} of {name}. How many messages the compacted view leaves out is unknown until then."
        ));
        report("Dry run: nothing was changed.");
        return output(None);
    }
    // A compaction that is already running does not cover the newest messages.
    wait(admin, topic)?;
    report(&format!("Compacting {left} of {name}."));
    admin.send("PUT", &path, None)?;
    let status = wait(admin, topic).map_err(|error| {
        format!("the compaction has started, but its outcome is unknown: {error}")
    })?;
    let text = |name| status.get(name).and_then(Value::as_str).unwrap_or_default();
    match text("status") {
        "SUCCESS" => {}
        "ERROR" => return Err(format!("the compaction has failed: {}", text("lastError"))),
        _ => {
            return Err(
                "the topic was unloaded or its broker restarted; run the command again".into(),
            );
        }
    }
    let removed = progress(admin, topic)?.removed;
    let messages = counted(removed, "message", "messages");
    report(&format!(
        "Compacted {name}: removed {messages} from the compacted view."
    ));
    output(Some(removed))
}

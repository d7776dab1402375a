//! The commands that read or move the start of a subscription's backlog: `peek`, `skip` and
//! `reset`.

use std::io::{IsTerminal, stdout};

use jiff::Timestamp;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::change::{PlannedAdminChange, report};
use super::names::TopicArg;
use super::subscriptions::{SubscriptionNameArgs, backlog_state, unacknowledged, unknown_loss};
use super::topics::{number, of_each_partition, partitions};
use super::{AdminCommandResult, CliAdminClient, CliOutput};
use crate::cli::why::printable;

/// Maximum number of entries that are skipped one at a time on a partitioned topic. Each entry
/// takes three requests.
const SINGLE_SKIPS_MAX: u32 = 1000;

/// How many entries to skip.
#[derive(Clone, Copy)]
pub(super) enum BacklogSkipCount {
    All,
    Oldest(u32),
}

pub(super) fn count(text: &str) -> Result<BacklogSkipCount, &'static str> {
    match text.parse() {
        Ok(count) => Ok(BacklogSkipCount::Oldest(count)),
        Err(_) if text == "all" => Ok(BacklogSkipCount::All),
        Err(_) => Err("write a whole number, or `all`"),
    }
}

pub(super) fn time(text: &str) -> Result<Timestamp, String> {
    const FORMS: &str =
        "write a duration such as 1h, a time such as 2030-05-17T12:00:00Z, or `earliest`";
    match text {
        "earliest" => return Ok(Timestamp::UNIX_EPOCH),
        // Reject a bare 0 as ambiguous: as a duration it would skip the backlog, whereas the admin
        // API treats 0 as the beginning.
        "0" => return Err(FORMS.into()),
        _ => {}
    }
    if let Ok(time) = text.parse() {
        return Ok(time);
    }
    if super::units::has_ambiguous_separator(text) {
        return Err(
            "the separator may mark thousands or a fraction; write the number without it".into(),
        );
    }
    match vela_input::duration(text) {
        Ok(ago) => Timestamp::now().checked_sub(ago).map_err(|_| FORMS.into()),
        // The two duration parsers differ only on ambiguous units, and this error names the unit.
        Err(error) if humantime::parse_duration(text).is_ok() => Err(error),
        Err(_) => Err(FORMS.into()),
    }
}

/// Returns the subscription on the topic or partition that holds its oldest backlog entry, or
/// `None` if there is no backlog.
fn oldest(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
) -> AdminCommandResult<Option<SubscriptionNameArgs>> {
    let route = "stats?getEarliestTimeInBacklog=true&excludePublishers=true&excludeConsumers=true";
    let waiting = |(topic, stats): (TopicArg, Value)| {
        let own = stats.get("subscriptions")?.get(it.name())?;
        let published = number(own, "earliestMsgPublishTimeInBacklog");
        (number(own, "msgBacklog") > 0).then_some((published, topic))
    };
    let all = of_each_partition(admin, &it.topic, route)?;
    let oldest = all.into_iter().filter_map(waiting).min_by_key(|it| it.0);
    Ok(oldest.map(|(_, topic)| it.on(topic)))
}

pub(super) fn peek(admin: &CliAdminClient, it: &SubscriptionNameArgs) -> AdminCommandResult {
    // Check that the subscription exists, because the peek route would create a missing
    // subscription.
    if it.backlog(admin)?.is_none() {
        return Err(format!("{}: it does not exist", it.subject()));
    }
    let found = oldest(admin, it)?.ok_or("the subscription has no backlog")?;
    report(&format!(
        "The oldest waiting entry of {}:",
        found.topic.name
    ));
    let path = format!("/admin/v2/{}", found.path("/position/1"));
    let payload = admin.connection.send("GET", &path, "")?;
    if !stdout().is_terminal() {
        return Ok(CliOutput::Raw(payload));
    }
    let text = String::from_utf8_lossy(&payload);
    let lines = text.lines().map(|line| printable(line) + "\n");
    Ok(CliOutput::Raw(String::from_iter(lines).into()))
}

/// Skips the `count` oldest entries of a partitioned topic one at a time, because the admin API can
/// skip by count only on a single partition.
fn skip_oldest(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    count: u32,
) -> AdminCommandResult<()> {
    for skipped in 0..count {
        let failed = |error| format!("{error}; {skipped} of {count} entries were skipped");
        let Some(partition) = oldest(admin, it).map_err(failed)? else {
            break;
        };
        admin
            .send("POST", &partition.path("/skip/1"), None)
            .map_err(failed)?;
    }
    Ok(())
}

pub(super) fn skip(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    count: BacklogSkipCount,
) -> AdminCommandResult {
    let before = it.backlog(admin);
    let single_skips = match count {
        BacklogSkipCount::Oldest(count) if partitions(admin, &it.topic)? > Some(0) => Some(count),
        _ => None,
    };
    if single_skips > Some(SINGLE_SKIPS_MAX) {
        return Err(format!(
            "a partitioned topic can skip at most {SINGLE_SKIPS_MAX} entries at once: name a partition, skip `all`, or use `reset`"
        ));
    }
    if single_skips.is_some() && before.clone()?.is_none() {
        return Err(format!("{}: it does not exist", it.subject()));
    }
    let backlog = before.clone().ok().flatten().unwrap_or(0);
    let (skipped, route) = match count {
        BacklogSkipCount::All => (backlog, "/skip_all".to_owned()),
        BacklogSkipCount::Oldest(count) => (backlog.min(count.into()), format!("/skip/{count}")),
    };
    let (planned, loss) = match before {
        Ok(_) => (backlog_state(backlog - skipped), unacknowledged(skipped)),
        Err(_) => ("a smaller backlog".into(), unknown_loss()),
    };
    let send = || match single_skips {
        Some(count) => skip_oldest(admin, it, count),
        None => admin.send("POST", &it.path(&route), None),
    };
    let before = before.map(|it| it.map(backlog_state));
    PlannedAdminChange::of_existing(it.subject(), before, Some(planned))
        .discarding(loss)
        .make(admin, send, || it.read_back(admin))
}

/// The predicted effect of resetting a subscription's cursor.
#[derive(Default)]
struct CursorResetPreview {
    /// Number of entries from the new position to the end of the topic.
    backlog: u64,
    /// Number of entries between the first unacknowledged entry and the new position.
    passed: u64,
    /// True if some of the skipped entries may already be acknowledged.
    has_holes: bool,
}

/// Returns the number of stored entries from the given position onward, according to
/// `internalStats`.
fn entries_from(stats: &Value, (ledger, entry): (i64, i64)) -> u64 {
    let ledgers = stats.get("ledgers").and_then(Value::as_array);
    let mut sum = 0_u64;
    for (age, each) in ledgers.into_iter().flatten().rev().enumerate() {
        // The ledger list reports the open ledger as empty, so use `currentLedgerEntries` for it.
        let entries = match age {
            0 => number(stats, "currentLedgerEntries"),
            _ => number(each, "entries"),
        };
        sum = sum.saturating_add(match each.get("ledgerId").and_then(Value::as_i64) {
            Some(id) if id > ledger => entries,
            Some(id) if id == ledger => entries.saturating_sub(entry.try_into().unwrap_or(0)),
            _ => 0,
        });
    }
    // Cap the sum, because the beginning of the first ledger may have been deleted.
    sum.min(number(stats, "numberOfEntries"))
}

/// Finds a subscription's cursor in `internalStats`, where cursor names are form-encoded.
fn cursor<'a>(stats: &'a Value, name: &str) -> Option<&'a Value> {
    let is_named = |key: &str| percent_decode_str(&key.replace('+', " ")).eq(name.bytes());
    let mut cursors = stats.get("cursors")?.as_object()?.iter();
    cursors.find(|(key, _)| is_named(key)).map(|it| it.1)
}

fn first_unacknowledged(cursor: &Value) -> Option<(i64, i64)> {
    let mark_delete = cursor.get("markDeletePosition")?.as_str()?;
    let (ledger, entry) = mark_delete.split_once(':')?;
    let entry = entry.parse::<i64>().ok()?.checked_add(1)?;
    Some((ledger.parse().ok()?, entry))
}

fn forecast(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    millis: i64,
) -> AdminCommandResult<CursorResetPreview> {
    let mut sum = CursorResetPreview::default();
    for (topic, stats) in of_each_partition(admin, &it.topic, "internalStats")? {
        // Skip a partition without the subscription. The broker would reject the reset there.
        let Some(cursor) = cursor(&stats, it.name()) else {
            continue;
        };
        // The `messageid` route uses the same search as a cursor reset, so the prediction is right
        // even if publish times are not monotonic.
        let id = admin.get(&format!("{topic}/messageid/{millis}"))?;
        let part = |name| id.get(name).and_then(Value::as_i64);
        let target = part("ledgerId").zip(part("entryId"));
        let (target, first) = target
            .zip(first_unacknowledged(cursor))
            .ok_or_else(|| format!("the broker reports no position in {}", topic.name))?;
        let backlog = entries_from(&stats, target);
        let passed = entries_from(&stats, first).saturating_sub(backlog);
        sum.backlog += backlog;
        sum.passed += passed;
        sum.has_holes |= passed > 0 && number(cursor, "totalNonContiguousDeletedMessagesRange") > 0;
    }
    Ok(sum)
}

pub(super) fn reset(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    time: Timestamp,
) -> AdminCommandResult {
    let millis = time.as_millisecond().max(0);
    let before = it.backlog(admin).map(|it| it.map(backlog_state));
    let (planned, loss) = match forecast(admin, it, millis) {
        Ok(found) => {
            let bound = if found.has_holes { "up to " } else { "" };
            let loss = unacknowledged(found.passed).map(|it| format!("{bound}{it}"));
            (backlog_state(found.backlog), loss)
        }
        Err(error) if admin.safeguards.dry_run => return Err(error),
        Err(error) => (
            format!("unknown ({error})"),
            unknown_loss().filter(|_| millis > 0),
        ),
    };
    let send = || admin.send("POST", &it.path(&format!("/resetcursor/{millis}")), None);
    PlannedAdminChange::of_existing(it.subject(), before, Some(planned))
        .discarding(loss)
        .make(admin, send, || it.read_back(admin))
}

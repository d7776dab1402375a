//! The commands that move the start of a subscription's backlog: `skip` and `reset`.

use jiff::Timestamp;
use serde_json::Value;

use super::change::{MessageLoss, PlannedAdminChange};
use super::count::{self, CountedChange, MessageCount};
use super::names::TopicArg;
use super::subscriptions::{SubscriptionNameArgs, backlog_state};
use super::topics::{BARE_STATS, number, of_each_partition, partitions};
use super::{AdminCommandResult, CliAdminClient};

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
pub(super) fn oldest(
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

/// Counts the messages that [`skip_oldest`] discards.
fn count_oldest(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    count: u32,
) -> AdminCommandResult<MessageCount> {
    let backlog = |(topic, stats): (TopicArg, Value)| {
        let own = stats.get("subscriptions")?.get(it.name())?;
        Some((it.on(topic), number(own, "msgBacklog")))
    };
    let all = of_each_partition(admin, &it.topic, BARE_STATS)?.into_iter();
    count::oldest(
        admin,
        &Vec::from_iter(all.filter_map(backlog)),
        count.into(),
    )
}

pub(super) fn skip(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    count: BacklogSkipCount,
) -> AdminCommandResult {
    let single_skips = match count {
        BacklogSkipCount::Oldest(count) if partitions(admin, &it.topic)? > Some(0) => Some(count),
        _ => None,
    };
    if single_skips > Some(SINGLE_SKIPS_MAX) {
        return Err(format!(
            "a partitioned topic can skip at most {SINGLE_SKIPS_MAX} entries at once: name a partition, skip `all`, or use `reset`"
        ));
    }
    let before = it.counted_backlog(admin);
    if single_skips.is_some() && before.clone()?.is_none() {
        return Err(format!("{}: it does not exist", it.subject()));
    }
    let (entries, backlog) = before.clone().ok().flatten().unwrap_or_default();
    let discarded = match (count, single_skips) {
        (BacklogSkipCount::Oldest(count), Some(_)) if entries > count.into() => {
            count_oldest(admin, it, count).unwrap_or(MessageCount::of_unread(count.into()))
        }
        (BacklogSkipCount::Oldest(count), None) if entries > count.into() => {
            count::discarded(admin, &it.path(""), &format!("skip={count}"), count.into())
        }
        _ => backlog,
    };
    let change = CountedChange {
        discarded,
        ..CountedChange::default()
    };
    let (planned, loss) = match (&before, count) {
        (Err(_), _) => ("a smaller backlog".into(), Some(MessageLoss::unknown())),
        (Ok(_), BacklogSkipCount::All) => (
            backlog_state(MessageCount::default()),
            MessageLoss::unacknowledged(discarded),
        ),
        (Ok(_), _) => (
            backlog_state(backlog.after(&change)),
            MessageLoss::unacknowledged(discarded),
        ),
    };
    let send = || match (count, single_skips) {
        (_, Some(count)) => skip_oldest(admin, it, count),
        (BacklogSkipCount::Oldest(count), _) => {
            admin.send("POST", &it.path(&format!("/skip/{count}")), None)
        }
        (BacklogSkipCount::All, _) => admin.send("POST", &it.path("/skip_all"), None),
    };
    let before = before.map(|it| it.map(|it| backlog_state(it.1)));
    PlannedAdminChange::of_existing(it.subject(), before, Some(planned))
        .discarding(loss)
        .make(admin, send, || it.read_back(admin))
}

pub(super) fn reset(
    admin: &CliAdminClient,
    it: &SubscriptionNameArgs,
    time: Timestamp,
) -> AdminCommandResult {
    let millis = time.as_millisecond().max(0);
    let before = it.counted_backlog(admin);
    let forecast = before.clone().and_then(|before| match before {
        Some((_, backlog)) => {
            let change = count::forecast(admin, &it.path(""), &format!("resetTime={millis}"))?;
            Ok((backlog, change))
        }
        None => Ok(Default::default()),
    });
    let (planned, loss, replayed) = match forecast {
        Ok((backlog, change)) => (
            backlog_state(backlog.after(&change)),
            MessageLoss::unacknowledged(change.discarded),
            Some(change.replayed),
        ),
        Err(error) if admin.safeguards.dry_run => return Err(error),
        Err(error) => (
            format!("unknown ({error})"),
            (millis > 0).then(MessageLoss::unknown),
            None,
        ),
    };
    let send = || admin.send("POST", &it.path(&format!("/resetcursor/{millis}")), None);
    let before = before.map(|it| it.map(|it| backlog_state(it.1)));
    let output = PlannedAdminChange::of_existing(it.subject(), before, Some(planned))
        .discarding(loss)
        .replaying(replayed)
        .make(admin, send, || it.read_back(admin))?;
    Ok(output.with("replayed", replayed.map(MessageCount::json).into()))
}

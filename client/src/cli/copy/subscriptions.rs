//! Copies the durable subscriptions of a topic and their acknowledgment state.

use super::CopyCommandContext;
use super::link::RawTopicConnection;
use super::plan::SourceAndTargetTopic;
use super::positions::{CopiedPositionMap, LedgerEntryPosition};
use super::stats::{TopicStatsSnapshot, is_replicated};
use crate::TopicName;
use crate::cli::cluster::CliClusterClient;
use crate::cli::fault::{ClusterOperationError, Result};
use crate::topic::percent_encode;
use serde::Deserialize;
use serde_json::json;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;
use vela_proto::{CommandSubscribe, ServerError};

/// The broker's own subscription on a compacted topic.
pub(super) const COMPACTION: &str = "__compaction";
/// Maximum number of entries in one ACK.
const ACK_ENTRIES: usize = 1000;
const UNLISTED: &str =
    "has more acknowledged ranges than the source lists: the others are delivered again";

/// A cursor as `internalStats` shows it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct InternalStatsCursorInfo {
    mark_delete_position: String,
    individually_deleted_messages: String,
}

impl InternalStatsCursorInfo {
    pub(super) fn mark(&self) -> Option<LedgerEntryPosition> {
        LedgerEntryPosition::parse(&self.mark_delete_position)
    }
}

/// Parses ranges such as `[(1:2..1:5],(1:7..2:3]]`, each with an exclusive start and an inclusive
/// end. Yields `None` for an item that is not a range.
pub(super) fn ranges(
    text: &str,
) -> impl Iterator<Item = Option<(LedgerEntryPosition, LedgerEntryPosition)>> {
    let items = text.trim_matches(['[', ']']).split_terminator(',');
    items.map(|item| {
        let (after, last) = item
            .trim()
            .strip_prefix('(')?
            .trim_end_matches(']')
            .split_once("..")?;
        LedgerEntryPosition::parse(after).zip(LedgerEntryPosition::parse(last))
    })
}

/// Returns the name of a subscription's cursor, which is the subscription name in HTML form
/// encoding.
pub(super) fn cursor_name(subscription: &str) -> String {
    percent_encode(subscription)
        .replace("%20", "+")
        .replace("%2A", "*")
        .replace('~', "%7E")
}

/// Returns the target position of the first copied entry that a source subscription has not
/// acknowledged.
pub(super) fn first_needed(
    source: &TopicStatsSnapshot,
    name: &str,
    positions: &CopiedPositionMap,
) -> Option<LedgerEntryPosition> {
    let cursor = source.internal.cursors.get(&cursor_name(name))?;
    let start = LedgerEntryPosition(source.internal.ledgers.first()?.ledger_id, -1);
    let mut done = cursor.mark()?.max(start);
    // Entries that are not copied, such as markers, may lie between the acknowledged ranges.
    for (after, last) in ranges(&cursor.individually_deleted_messages).flatten() {
        if positions.between(done, after).next().is_some() {
            break;
        }
        done = done.max(last);
    }
    positions.between(done, positions.last_source()).next()
}

/// Returns a subscription's admin API path. The name is encoded twice, because the admin API
/// decodes it twice.
fn path(topic: &TopicName, name: &str) -> String {
    format!(
        "{}/subscription/{}",
        topic.rest_path(),
        percent_encode(&cursor_name(name))
    )
}

/// Creates the source's subscriptions at the start of the target topic, unless they exist there.
pub(super) async fn create(
    job: &CopyCommandContext,
    pair: &SourceAndTargetTopic,
    source: &TopicStatsSnapshot,
    target: &TopicStatsSnapshot,
) -> Result<()> {
    for (name, stats) in &source.stats.subscriptions {
        let (path, replicated) = (path(&pair.to, name), is_replicated(stats));
        let Some(existing) = target.stats.subscriptions.get(name) else {
            let start = json!({ "ledgerId": -1, "entryId": -1, "properties": stats.get("subscriptionProperties") });
            job.target
                .create(&format!("{path}?replicated={replicated}"), &start)
                .await?;
            continue;
        };
        // The properties may have changed since an earlier run, and a selector is one of them.
        let [own, copied] = [stats, existing].map(|it| {
            let properties = it.get("subscriptionProperties").filter(|it| !it.is_null());
            properties.cloned().unwrap_or_else(|| json!({}))
        });
        if !job.appends && own != copied {
            job.target.put(&format!("{path}/properties"), &own).await?;
            job.report(
                &pair.to,
                &format!("subscription {name:?}: {copied} -> {own}"),
            );
        }
        // A consumer may have recreated a deleted subscription without the replication flag that an
        // operator had set, or the flag was set since an earlier run.
        if !pair.has_survived && replicated && !is_replicated(existing) {
            job.target
                .post(
                    &format!("{path}/replicatedSubscriptionStatus"),
                    &true.into(),
                )
                .await?;
            job.report(
                &pair.to,
                &format!("subscription {name:?}: not replicated -> replicated"),
            );
        }
    }
    Ok(())
}

/// Creates the compaction subscription on the target topic. Without it, the broker would delete a
/// key's last value once the other subscriptions have passed it.
pub(super) async fn keep_until_compacted(target: &CliClusterClient, to: &TopicName) -> Result<()> {
    let path = format!("{}/subscription/{COMPACTION}", to.rest_path());
    target
        .create(&path, &json!({ "ledgerId": -1, "entryId": -1 }))
        .await
}

/// Applies a source cursor's acknowledgments to the target topic's subscription, so the target's
/// cursor never moves back. Entries up to `deleted` are acknowledged too, because the source topic
/// can no longer deliver them even if its cursor is before them, as in a topic that was deleted and
/// recreated. Returns warnings.
pub(super) async fn acknowledge(
    target: &mut RawTopicConnection<'_>,
    to: &TopicName,
    name: &str,
    cursor: &InternalStatsCursorInfo,
    deleted: LedgerEntryPosition,
    positions: &CopiedPositionMap,
) -> Result<Vec<&'static str>> {
    let mark = &cursor.mark_delete_position;
    let mark = LedgerEntryPosition::parse(mark).ok_or_else(|| {
        ClusterOperationError::permanent(format!("source: {mark:?} is not a position"))
    })?;
    let subscribe = CommandSubscribe {
        subscription: name.to_owned(),
        ..Default::default()
    };
    let Some(kind) = target.subscribe(subscribe).await? else {
        return Ok(vec!["has consumers in the target, and was left as it is"]);
    };
    target.ask_last_message_id();
    let answer = target
        .answer(|command| command.get_last_message_id_response)
        .await?;
    let reached = answer
        .consumer_mark_delete_position
        .as_ref()
        .map(LedgerEntryPosition::of);
    let (mut warnings, mut is_marked) = (Vec::new(), kind == SubType::Exclusive);
    let through = positions.at_or_before(mark.max(deleted));
    if let Some(through) = through.filter(|through| Some(*through) > reached) {
        is_marked = is_marked && try_acknowledge(target, AckType::Cumulative, &[through]).await?;
        if Some(through) > positions.at_or_before(mark) {
            warnings.push(
                "skips messages of an earlier run that the source no longer has. If the topic was deleted and created \
                 again, readers in the target still see them: delete the topic there and copy again to remove them",
            );
        }
    }
    let (mut entries, mut warning) = (Vec::new(), None);
    let marked = (!is_marked).then_some(Some((LedgerEntryPosition::EARLIEST, mark.max(deleted))));
    for range in marked
        .into_iter()
        .chain(ranges(&cursor.individually_deleted_messages))
    {
        let Some((after, last)) = range else {
            warning = Some(UNLISTED);
            continue;
        };
        for entry in positions
            .between(after, last)
            .filter(|it| Some(*it) > reached)
        {
            entries.push(entry);
            if entries.len() == ACK_ENTRIES {
                acknowledge_each(target, to, name, &std::mem::take(&mut entries)).await?;
            }
        }
    }
    if !entries.is_empty() {
        acknowledge_each(target, to, name, &entries).await?;
    }
    target.close_consumer().await?;
    warnings.extend(warning);
    Ok(warnings)
}

/// Applies a source cursor's acknowledgments like [`acknowledge`], but to a target topic that is in
/// use. It skips messages by id through the admin API, so it displaces no consumer and affects no
/// other producer's messages. It covers the entries after the source position `done`.
pub(super) async fn skip(
    target: &CliClusterClient,
    to: &TopicName,
    name: &str,
    cursor: &InternalStatsCursorInfo,
    done: LedgerEntryPosition,
    positions: &CopiedPositionMap,
) -> Result<Vec<&'static str>> {
    let marked = cursor
        .mark()
        .map(|mark| (LedgerEntryPosition::EARLIEST, mark));
    let listed = Vec::from_iter(
        std::iter::once(marked).chain(ranges(&cursor.individually_deleted_messages)),
    );
    let mut ids = Vec::new();
    for (after, last) in listed.iter().flatten() {
        for entry in positions.between(done.max(*after), *last) {
            ids.push(entry);
            if ids.len() == ACK_ENTRIES {
                skip_each(target, to, name, &std::mem::take(&mut ids)).await?;
            }
        }
    }
    if !ids.is_empty() {
        skip_each(target, to, name, &ids).await?;
    }
    Ok(Vec::from_iter(listed.contains(&None).then_some(UNLISTED)))
}

async fn skip_each(
    target: &CliClusterClient,
    to: &TopicName,
    name: &str,
    entries: &[LedgerEntryPosition],
) -> Result<()> {
    let ids = entries
        .iter()
        .map(|LedgerEntryPosition(ledger, entry)| json!({ "ledgerId": ledger, "entryId": entry }));
    let path = format!("{}/skipByMessageIds", path(to, name));
    target.post(&path, &ids.collect()).await
}

/// Acknowledges entries individually, or skips them through the admin API if the target's selector
/// prevents that.
async fn acknowledge_each(
    target: &mut RawTopicConnection<'_>,
    to: &TopicName,
    name: &str,
    entries: &[LedgerEntryPosition],
) -> Result<()> {
    match try_acknowledge(target, AckType::Individual, entries).await? {
        true => Ok(()),
        false => skip_each(target.cluster, to, name, entries).await,
    }
}

/// Returns `false` on `UnknownError`. That is Vela's answer if the subscription has a selector, and
/// an entry was neither delivered nor is in the broker's cache.
async fn try_acknowledge(
    target: &mut RawTopicConnection<'_>,
    kind: AckType,
    entries: &[LedgerEntryPosition],
) -> Result<bool> {
    target.acknowledge(kind, entries);
    let answer = target.answer(|command| command.ack_response).await?;
    match answer.error.map(|_| answer.error()) {
        None => Ok(true),
        Some(ServerError::UnknownError) => Ok(false),
        Some(code) => Err(target.refused(code, answer.message())),
    }
}

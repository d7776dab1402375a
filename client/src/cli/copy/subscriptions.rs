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
use base64::prelude::{BASE64_STANDARD, Engine as _};
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Value, json};
use vela_proto::CommandSubscribe;
use vela_proto::command_ack::AckType;
use vela_proto::command_subscribe::SubType;

/// The broker's own subscription on a compacted topic.
pub(super) const COMPACTION: &str = "__compaction";
/// Maximum number of entries in one ACK.
const ACK_ENTRIES: usize = 1000;
const UNLISTED: &str =
    "has more acknowledged ranges than the source lists: the others are delivered again";

/// The entries after the first position, up to and including the second.
type PositionRange = (LedgerEntryPosition, LedgerEntryPosition);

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

    pub(super) fn clear_mark(&mut self) {
        self.mark_delete_position = LedgerEntryPosition::EARLIEST.to_string();
    }

    fn checked_mark(&self) -> Result<LedgerEntryPosition> {
        let mark = &self.mark_delete_position;
        self.mark().ok_or_else(|| {
            ClusterOperationError::permanent(format!("source: {mark:?} is not a position"))
        })
    }

    /// Returns the range of all entries through `mark`, followed by the individually acknowledged
    /// ranges. `None` stands for those that the broker does not list.
    fn acknowledged(&self, mark: LedgerEntryPosition) -> Vec<Option<PositionRange>> {
        let marked = Some((LedgerEntryPosition::EARLIEST, mark));
        Vec::from_iter(std::iter::once(marked).chain(ranges(&self.individually_deleted_messages)))
    }
}

/// Parses ranges such as `[(1:2..1:5],(1:7..2:3]]`, each with an exclusive start and an inclusive
/// end. Yields `None` for an item that is not a range.
pub(super) fn ranges(text: &str) -> impl Iterator<Item = Option<PositionRange>> {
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

/// Returns whether the `target` cursor has individually acknowledged a copied entry that the source
/// subscription still owes.
pub(super) fn has_acknowledged_owed(
    source: &TopicStatsSnapshot,
    name: &str,
    target: &InternalStatsCursorInfo,
    positions: &CopiedPositionMap,
) -> bool {
    let (Some(cursor), Some(needed)) = (
        source.internal.cursors.get(&cursor_name(name)),
        first_needed(source, name, positions),
    ) else {
        return false;
    };
    let listed = Vec::from_iter(ranges(&cursor.individually_deleted_messages));
    let (is_complete, listed) = (
        !listed.contains(&None),
        Vec::from_iter(listed.into_iter().flatten()),
    );
    let originals = positions.inverse();
    ranges(&target.individually_deleted_messages)
        .flatten()
        .flat_map(|(after, last)| {
            let before_needed = LedgerEntryPosition(needed.0, needed.1 - 1);
            originals.between(after.max(before_needed), last)
        })
        .any(|entry| {
            let next = listed.get(listed.partition_point(|(_, last)| *last < entry));
            next.map_or(is_complete, |(after, _)| entry <= *after)
        })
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
        } else if own != copied && !pair.has_survived {
            let text = format!(
                "subscription {name:?} keeps its properties {copied}; in the source it has {own}"
            );
            job.warn(&pair.to, &text);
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
    (name, stats): (&str, &Value),
    cursor: &InternalStatsCursorInfo,
    deleted: LedgerEntryPosition,
    positions: &CopiedPositionMap,
) -> Result<Vec<&'static str>> {
    let mark = cursor.checked_mark()?;
    // With a selector, Vela applies an ACK only to the matching messages of a batch, and refuses it
    // if the entry is not cached.
    let is_selecting = target.is_vela
        && stats
            .pointer("/subscriptionProperties/jms.filtering")
            .is_some();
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
    let (mut warnings, is_marked) = (Vec::new(), kind == SubType::Exclusive && !is_selecting);
    let through = positions.at_or_before(mark.max(deleted));
    if let Some(through) = through.filter(|through| Some(*through) > reached) {
        if is_marked {
            target
                .acknowledge_and_wait(AckType::Cumulative, &[through])
                .await?;
        }
        if Some(through) > positions.at_or_before(mark) {
            warnings.push(
                "skips messages of an earlier run that the source no longer has. If the topic was deleted and created \
                 again, readers in the target still see them: delete the topic there and copy again to remove them",
            );
        }
    }
    let ranges = cursor.acknowledged(mark.max(deleted));
    let entries = (ranges.iter().flatten().skip(is_marked.into()))
        .flat_map(|(after, last)| positions.between(*after, *last))
        .filter(|it| Some(*it) > reached);
    for entries in in_requests(entries) {
        match is_selecting {
            true => skip_each(target.cluster, to, name, &entries).await?,
            false => {
                target
                    .acknowledge_and_wait(AckType::Individual, &entries)
                    .await?
            }
        }
    }
    target.close_consumer().await?;
    warnings.extend(ranges.contains(&None).then_some(UNLISTED));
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
    let ranges = cursor.acknowledged(cursor.checked_mark()?);
    let entries = (ranges.iter().flatten())
        .flat_map(|(after, last)| positions.between(done.max(*after), *last));
    for entries in in_requests(entries) {
        skip_each(target, to, name, &entries).await?;
    }
    Ok(Vec::from_iter(ranges.contains(&None).then_some(UNLISTED)))
}

fn in_requests(
    mut entries: impl Iterator<Item = LedgerEntryPosition>,
) -> impl Iterator<Item = Vec<LedgerEntryPosition>> {
    std::iter::repeat_with(move || Vec::from_iter(entries.by_ref().take(ACK_ENTRIES)))
        .take_while(|it| !it.is_empty())
}

/// Skips exactly these entries. Each id names itself as its first chunk, or the broker would also
/// skip the other chunks of its message, which is still owed if the entry is a resent chunk.
async fn skip_each(
    target: &CliClusterClient,
    to: &TopicName,
    name: &str,
    entries: &[LedgerEntryPosition],
) -> Result<()> {
    let ids = entries.iter().map(|entry| {
        let mut id = entry.id();
        id.first_chunk_message_id = Some(Box::new(entry.id()));
        BASE64_STANDARD.encode(id.encode_to_vec())
    });
    let path = format!("{}/skipByMessageIds", path(to, name));
    target.post(&path, &ids.collect()).await
}

//! Selects the ledgers of a topic to offload from disk to object storage, by Pulsar's offload
//! policies or on request.

use vela_config::OffloadPolicy;
use vela_log::{LedgerInfo, Position};

use crate::admin::{AdminResponse, OffloadStatus};
use crate::base::time::Now;
use crate::commit::{CommitLog, ShardOffloadState};
use crate::context::EngineContext;
use crate::name::TopicName;
use crate::topic::Topic;

/// Returns the topic's effective offload thresholds.
pub(super) fn applied(cx: &EngineContext, name: &TopicName) -> OffloadPolicy {
    cx.policies(name).offload
}

fn closed(topic: &Topic) -> impl Iterator<Item = &LedgerInfo> {
    let ledgers = topic.state.ledgers.ledgers();
    let count = ledgers.len().saturating_sub(1);
    ledgers.take(count)
}

/// Asks the shard to offload the topic's ledgers up to the newest one that is due.
pub(crate) fn check(topic: &Topic, commits: &mut CommitLog, cx: &EngineContext, now: Now) {
    if commits.offload.state.is_none() || closed(topic).next().is_none() {
        return;
    }
    let (policy, mut bytes) = (applied(cx, &topic.name), topic.state.ledgers.bytes());
    let is_due = |ledger: &&LedgerInfo| {
        let age_ms = now.wall_ms.saturating_sub(ledger.closed_ms);
        let is_due = Some(ledger.id) < topic.offload_before || policy.offloads(age_ms, bytes);
        bytes -= ledger.kept_bytes();
        is_due
    };
    if let Some(last) = closed(topic).take_while(is_due).last() {
        commits.offload.want(last);
    }
}

/// Returns the refusal if an admin request cannot start to offload the topic now.
pub(crate) fn refusal(topic: &Topic, offload: &ShardOffloadState) -> Option<AdminResponse> {
    if offload.state.is_none() {
        return Some(AdminResponse::NotAllowed(
            "offloading needs a bucket: start the broker with --storage-url".into(),
        ));
    }
    matches!(status(topic, offload), OffloadStatus::Running)
        .then(|| AdminResponse::Conflict("Offload already in progress".into()))
}

/// Handles an admin request to offload the closed ledgers that precede the ledger of `before`.
pub(crate) fn request(
    topic: &mut Topic,
    commits: &mut CommitLog,
    cx: &EngineContext,
    now: Now,
    before: Position,
) -> AdminResponse {
    let current = topic.state.ledgers.current().map_or(0, |ledger| ledger.id);
    topic.offload_before = Some(before.ledger.min(current));
    check(topic, commits, cx, now);
    AdminResponse::Done
}

/// Returns the status of the last offload request.
pub(crate) fn status(topic: &Topic, offload: &ShardOffloadState) -> OffloadStatus {
    let Some(before) = topic.offload_before else {
        return OffloadStatus::NotRun;
    };
    match closed(topic).any(|ledger| ledger.id < before && !offload.has_left(ledger)) {
        true => OffloadStatus::Running,
        false => OffloadStatus::Succeeded(Position::new(before, 0)),
    }
}

/// Returns the total bytes of the topic's offloaded ledgers.
pub(crate) fn offloaded_bytes(topic: &Topic, offload: &ShardOffloadState) -> u64 {
    let ledgers = closed(topic).take_while(|ledger| offload.has_left(ledger));
    ledgers.map(LedgerInfo::kept_bytes).sum()
}

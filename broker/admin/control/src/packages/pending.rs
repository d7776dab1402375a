//! Cleans up after interrupted package uploads and deletions.

use super::{PackageFile, decode, get, put};
use crate::deletion::delete_topics;
use crate::{ControlPlane, Result, error};
use std::collections::BTreeMap;
use std::time::Duration;
use vela_engine::admin::{AdminResponse, TopicRequest};
use vela_engine::name::TopicName;
use vela_log::Position;
use vela_metadata::Table;

/// The interval between scans for interrupted package uploads and deletions, as a multiple of
/// `httpServerIdleTimeout`. An upload that stores no data during an interval is aborted.
const SCAN_TIMEOUTS: u64 = 4;

/// The size in bytes of each topic that holds an unfinished package upload or deletion, as of one
/// cleanup scan.
type UnfinishedPackageTopicSizes = BTreeMap<TopicName, u64>;

/// Returns the topic that a package version's key points to in `table` (complete or pending
/// packages).
pub(super) async fn topic_in(
    control: &ControlPlane,
    table: Table,
    path: &str,
) -> Result<Option<TopicName>> {
    let file = get::<PackageFile>(control, table.key(path)).await?;
    Ok(file.map(|it| it.topic))
}

/// Cleans up an unfinished package upload or deletion: deletes `topic` unless it holds the
/// completed package version, then deletes the key in [`Table::PendingPackage`]. The caller must
/// hold the metadata lock.
pub(super) async fn settle(control: &ControlPlane, path: &str, topic: &TopicName) -> Result<()> {
    let key = Table::PendingPackage.key(path);
    let pending = get::<PackageFile>(control, key.clone())
        .await?
        .filter(|it| it.topic == *topic);
    if topic_in(control, Table::Package, path).await?.as_ref() != Some(topic) {
        // An expired metadata lock stops only metadata writes, not the topic deletion. So write
        // first: the upload can then no longer finish, however late the deletion runs.
        if pending.as_ref().is_some_and(|it| it.bytes > 0) {
            mark_for_deletion(control, path, topic).await?;
        }
        delete_topics(control, std::slice::from_ref(topic)).await?;
    }
    if pending.is_some() {
        control.store.delete(key).await?;
    }
    Ok(())
}

/// Marks a package's topic as pending deletion, with no quota reserved. Deleting frees memory, so
/// the write is never rejected for lack of memory.
pub(super) async fn mark_for_deletion(
    control: &ControlPlane,
    path: &str,
    topic: &TopicName,
) -> Result<()> {
    let file = PackageFile {
        topic: topic.clone(),
        bytes: 0,
    };
    put(
        &control.store.without_memory_check(),
        Table::PendingPackage.key(path),
        &file,
    )
    .await
}

/// Periodically cleans up unfinished package uploads and deletions, until the broker stops.
pub(crate) async fn watch(control: ControlPlane) {
    let mut sizes = UnfinishedPackageTopicSizes::new();
    loop {
        let idle_ms = control.settings().http_server_idle_timeout;
        control
            .sleep(Duration::from_millis(idle_ms.saturating_mul(SCAN_TIMEOUTS)))
            .await;
        let before = std::mem::take(&mut sizes);
        if control.is_leader()
            && let Err(error) = scan(&control, &before, &mut sizes).await
        {
            tracing::warn!(%error, "cannot remove unfinished packages; the next scan will retry");
        }
    }
}

async fn scan(
    control: &ControlPlane,
    before: &UnfinishedPackageTopicSizes,
    sizes: &mut UnfinishedPackageTopicSizes,
) -> Result<()> {
    let table = Table::PendingPackage;
    for (key, stored) in control.store.list(table.all().into()).await? {
        let package = table.name(&key).unwrap_or_default();
        let check = async {
            let PackageFile { topic, .. } = decode(&key, &stored.value)?;
            let request = TopicRequest::BacklogSize(Position::EARLIEST);
            let size = match control.cores.ask(&topic, request).await? {
                AdminResponse::Size(bytes) => bytes,
                AdminResponse::NoTopic => 0,
                other => return Err(error::from_topic_answer(&topic, "", other)),
            };
            if before.get(&topic) == Some(&size) {
                let _changing = control.lock().await?;
                settle(control, package, &topic).await?;
                tracing::info!(
                    package,
                    "removed the rest of an unfinished upload or deletion"
                );
            }
            sizes.insert(topic, size);
            Ok(())
        };
        if let Err(error) = check.await {
            tracing::warn!(package, %error, "cannot remove an unfinished package; the next scan will retry");
        }
    }
    Ok(())
}

//! Decides to which of its geo-replication peers the target cluster replicates an entry that
//! `copy --append` adds.

use super::CopyCommandContext;
use super::plan::SourceAndTargetTopic;
use super::positions::LedgerEntryPosition;
use super::reader::StoredEntry;
use super::stats::{TopicStatsSnapshot, is_replicated};
use crate::cli::fault::{ClusterOperationError, Result};
use vela_codec::entry::{Entry, SOURCE_POSITION};

/// In `replicate_to`, this keeps a message in its cluster.
const NOWHERE: &str = "__local__";

pub(super) enum CopiedEntryReplicationTargets {
    /// No other cluster that the target replicates to has received the original messages.
    Unrelated,
    /// The target cluster's geo-replication peers still have the original entries that they
    /// received. Each needs only the entries after its replicator's position in the source topic.
    Kept(Vec<(String, LedgerEntryPosition)>),
    /// The target topic was never deleted, and is being refilled from a backup. Clearing a
    /// replicated subscription's backlog cleared it in all geo-replicated clusters, so they need
    /// the entries after that subscription's position, if a replicated subscription exists.
    Cleared(Option<LedgerEntryPosition>),
}

impl CopiedEntryReplicationTargets {
    pub(super) async fn of(
        job: &CopyCommandContext,
        pair: &SourceAndTargetTopic,
        source: &TopicStatsSnapshot,
    ) -> Result<Self> {
        let replicators = source.internal.replicators();
        let replicators = Vec::from_iter(replicators.map(|(name, at)| (name.to_owned(), at)));
        if !job.appends || pair.from != pair.to || replicators.is_empty() {
            return Ok(Self::Unrelated);
        }
        let path = format!("{}/replication?applied=true", pair.to.base().rest_path());
        let listed: Vec<String> = job.target.get(&path).await?.unwrap_or_default();
        // A topic that is not replicated now may be replicated to its earlier remote clusters
        // again.
        let has_other_regions =
            listed.len() > 1 && !replicators.iter().any(|it| listed.contains(&it.0));
        Ok(if has_other_regions {
            Self::Unrelated
        } else if pair.has_survived {
            Self::Cleared(source.slowest(is_replicated))
        } else {
            Self::Kept(replicators)
        })
    }

    /// Rewrites a copied entry as a message that originates in the target cluster, and sets the
    /// clusters to replicate it to. If it kept the original's source cluster and position,
    /// acknowledging either the copy or the original would acknowledge both.
    pub(super) fn address(&self, stored: &mut StoredEntry) -> Result<()> {
        let entry = Entry::parse(&stored.data).map_err(ClusterOperationError::permanent)?;
        let is_replica = entry
            .metadata_view()
            .is_some_and(|it| it.replicated_from.is_some());
        let only = match self {
            Self::Unrelated => None,
            Self::Cleared(Some(start)) if stored.position > *start => None,
            Self::Kept(replicators) if !is_replica => {
                let waiting = replicators
                    .iter()
                    .filter(|(name, sent)| stored.position > *sent && entry.is_for_cluster(name));
                Some(Vec::from_iter(waiting.map(|it| it.0.clone())))
            }
            Self::Kept(_) | Self::Cleared(_) => Some(Vec::new()),
        };
        if only.is_none() && !is_replica {
            return Ok(());
        }
        stored.rewrite(|metadata| {
            metadata.replicated_from = None;
            metadata.properties.retain(|it| it.key != SOURCE_POSITION);
            match only {
                Some(regions) if regions.is_empty() => {
                    metadata.replicate_to = vec![NOWHERE.to_owned()]
                }
                Some(regions) => metadata.replicate_to = regions,
                None => {}
            }
        })
    }
}

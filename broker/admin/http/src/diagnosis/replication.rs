//! Diagnostic findings about replicators, replication cluster lists, global topic policies and
//! migrations.

use super::cluster::finding;
use super::sentences::{entries, periodic_rate, printable, quoted, topic_path};
use crate::ApiState;
use crate::params::encode;
use serde_json::Value;
use vela_control::geo::InactiveReplicationClusterLists;
use vela_control::jobs::NamespaceFailureSummary;
use vela_engine::admin::diagnosis::{
    DiagnosisFinding, LimitUsage, ReplicatorWaitReason, WaitReason, WaitSeverity,
};
use vela_engine::admin::replication::ReplicationFailureStage;
use vela_engine::name::TopicDomain;
use vela_log::Position;

pub(super) fn reason(cause: &ReplicatorWaitReason) -> &'static str {
    match cause {
        ReplicatorWaitReason::Failed { step, .. } => match step {
            ReplicationFailureStage::Cluster => "replication-cluster",
            ReplicationFailureStage::Connection => "replication-connection",
            ReplicationFailureStage::Topic => "replication-topic",
            ReplicationFailureStage::Producer => "replication-producer",
            ReplicationFailureStage::Schema => "replication-schema",
            ReplicationFailureStage::Entry => "replication-entry",
            ReplicationFailureStage::Source => "replication-source",
        },
        ReplicatorWaitReason::Rate(_) => "replication-rate",
        ReplicatorWaitReason::Behind(_) => "replication-behind",
        ReplicatorWaitReason::Gap(..) | ReplicatorWaitReason::Unreturned(_) => "replication-gap",
        ReplicatorWaitReason::Unloaded => "replication-source",
    }
}

pub(super) fn cause(cause: &ReplicatorWaitReason, usage: Option<LimitUsage>) -> String {
    match cause {
        ReplicatorWaitReason::Failed { step, text, entry } => {
            format!("{} ({})", failure(*step, *entry), printable(text))
        }
        ReplicatorWaitReason::Unloaded => {
            "it has a backlog for another cluster and is not loaded".into()
        }
        ReplicatorWaitReason::Rate(period) => format!(
            "it is at its dispatch rate limit{}",
            periodic_rate(*period, usage)
        ),
        ReplicatorWaitReason::Unreturned(count) => format!(
            "the target may have lost its own messages among {} in a backlog on this cluster",
            entries(*count)
        ),
        ReplicatorWaitReason::Gap(first, count) => format!(
            "the target has lost what it had confirmed of {} from {first} on",
            entries(*count)
        ),
        ReplicatorWaitReason::Behind(count) => {
            format!("the target has yet to confirm {}", entries(*count))
        }
    }
}

fn failure(step: ReplicationFailureStage, entry: Option<Position>) -> String {
    let entry = entry.map_or_else(|| "an entry".to_owned(), |at| format!("entry {at}"));
    match step {
        ReplicationFailureStage::Cluster => {
            "the configuration of that cluster is not usable".into()
        }
        ReplicationFailureStage::Connection => "it has no connection to the target".into(),
        ReplicationFailureStage::Topic => "the check of the topic on the target has failed".into(),
        ReplicationFailureStage::Producer => "the target refuses its producer".into(),
        ReplicationFailureStage::Schema => format!("the target refuses the schema of {entry}"),
        ReplicationFailureStage::Entry => format!("the target refuses {entry}"),
        ReplicationFailureStage::Source => "this broker does not allow it to read the topic".into(),
    }
}

pub(super) fn remedy(cause: &ReplicatorWaitReason) -> &'static str {
    match cause {
        ReplicatorWaitReason::Failed { step, .. } => match step {
            ReplicationFailureStage::Cluster => {
                "correct it with `vela api POST clusters/CLUSTER -d RECORD`"
            }
            ReplicationFailureStage::Connection => {
                "check the target, the network, and the URLs and credentials in the cluster's configuration"
            }
            ReplicationFailureStage::Topic => {
                "check that the target's web port answers, that it has the namespace, and that the partitions agree"
            }
            ReplicationFailureStage::Producer => {
                "remove the cause on the target, such as a backlog quota, or a role that is not an admin of the tenant"
            }
            ReplicationFailureStage::Schema => {
                "change the schema or the compatibility strategy on the target"
            }
            ReplicationFailureStage::Entry => "remove the cause on the target",
            ReplicationFailureStage::Source => "see this broker's other findings and its log",
        },
        ReplicatorWaitReason::Unreturned(_) => {
            "they are not replicated back, so consume them on this cluster before consumers move to the target"
        }
        ReplicatorWaitReason::Gap(..) => "they can be sent again, after the newer entries",
        ReplicatorWaitReason::Unloaded => {
            "the broker loads it within seconds, unless memory is short"
        }
        ReplicatorWaitReason::Rate(_) => {
            "raise it with `vela policies set TOPIC replicatorDispatchRate`"
        }
        ReplicatorWaitReason::Behind(_) => {
            "if that number does not fall, check the bandwidth and what slows producers on the target"
        }
    }
}

/// Returns the position of the entry on which a replicator is blocked, if any.
pub(super) fn refused_entry(cause: &WaitReason) -> Option<Position> {
    match cause {
        WaitReason::Replicator(ReplicatorWaitReason::Failed { entry, .. }) => *entry,
        _ => None,
    }
}

/// Returns the command that skips a replication gap or a rejected entry, for the end of the remedy
/// text. The command names the entry, so a late or repeated call skips nothing else.
pub(super) fn skip_command(
    DiagnosisFinding { subject, wait }: &DiagnosisFinding,
) -> Option<String> {
    let gap = match wait.cause {
        WaitReason::Replicator(ReplicatorWaitReason::Gap(first, _)) => Some(first),
        _ => None,
    };
    let Position { ledger, entry } = gap.or(refused_entry(&wait.cause))?;
    let path = topic_path(
        subject
            .topic
            .as_ref()
            .filter(|it| it.domain() == TopicDomain::Persistent)?,
    );
    let cursor = encode(&encode(subject.subscription.as_deref()?));
    if gap.is_some() {
        return Some(format!(
            r#": send them with `POST {path}/subscription/{cursor}/resetcursor` and the body `{{"ledgerId":{ledger},"entryId":{entry}}}`, or accept the gap with `POST {path}/subscription/{cursor}/skip/0`"#
        ));
    }
    let body = format!(r#"[{{"ledgerId":{ledger},"entryId":{entry}}}]"#);
    Some(format!(
        ", or leave the entry out with `POST {path}/subscription/{cursor}/skipByMessageIds` and the body `{body}`"
    ))
}

/// Returns the diagnostic findings about background jobs, which only the leader broker reports.
pub(super) fn of_leader(api: &ApiState) -> impl Iterator<Item = Value> {
    let last = api.jobs.last();
    let findings = [
        failed(&last.migration, "migration-fails", "The migration"),
        failed(
            &last.exchange,
            "replication-policies",
            "The exchange of global topic policies",
        ),
        unconfirmed_lists(&last.unconfirmed),
    ];
    findings.into_iter().flatten()
}

fn failed(round: &NamespaceFailureSummary, reason: &'static str, task: &str) -> Option<Value> {
    let NamespaceFailureSummary { count, first } = round.clone();
    let (namespace, error) = first?;
    let mut subject = format!("{task} of {}", quoted(&namespace));
    if count > 1 {
        subject += &format!(" and {} more", count - 1);
    }
    let remedy = "remove the cause, and it continues automatically";
    let cause = format!("the last attempt has failed ({:.1024})", printable(&error));
    Some(finding(
        (reason, WaitSeverity::Stopped, remedy),
        &subject,
        &cause,
    ))
}

fn unconfirmed_lists(lists: &InactiveReplicationClusterLists) -> Option<Value> {
    if lists.count == 0 {
        return None;
    }
    let mut names = Vec::from_iter(lists.first.iter().map(|name| quoted(name))).join(", ");
    if lists.count > lists.first.len() {
        names += &format!(" and {} more", lists.count - lists.first.len());
    }
    let remedy = "set each list again with this cluster in it to start replication, or set it to this cluster alone";
    Some(finding(
        ("replication-unconfirmed", WaitSeverity::Waiting, remedy),
        "Replication",
        &format!("the stored lists of clusters have no effect for {names}"),
    ))
}

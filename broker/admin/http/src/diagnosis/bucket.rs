//! Diagnostic findings about the object store bucket, whose state the cores (engine threads) cannot
//! see, and the texts of those findings.

use super::sentences::amount;
use crate::wall_ms;
use vela_engine::admin::diagnosis::ObjectStoreProblemKind::{
    self, BackupBehind, BackupEnded, BackupFails, JournalBehind, ObjectsLost, Offloading,
    ReadFails, SweepFails,
};
use vela_engine::admin::diagnosis::{
    DiagnosisFinding, DiagnosisSubject, LimitUnit, WaitDiagnosis, WaitReason, WaitSeverity,
};
use vela_object_store::BucketStatus;

/// A backup is reported as behind when its lag exceeds this many backup intervals.
const LAG_INTERVALS: u64 = 3;
/// Time for which a failed read from the object store is reported, in milliseconds. A consumer that
/// is still waiting retries the read within that time.
const READ_FAILURE_MS: u64 = 10_000;

pub(super) fn findings(status: &BucketStatus) -> impl Iterator<Item = DiagnosisFinding> {
    let since_ms = wall_ms().saturating_sub(status.lag_ms());
    let backup = match &status.failure {
        Some(why) if status.has_ended => Some((BackupEnded(why.clone()), WaitSeverity::Stopped)),
        Some(why) => Some((BackupFails(why.clone()), WaitSeverity::Stopped)),
        None if !status.is_passive && status.lag_ms() > LAG_INTERVALS * status.interval_ms => {
            Some((BackupBehind(status.pending_bytes), WaitSeverity::Slowed))
        }
        None => None,
    };
    let read = status.read_failure.clone();
    let read = read.filter(|(at, _)| status.now_ms < at + READ_FAILURE_MS);
    let loss = match status.missing_objects {
        0 => WaitSeverity::Waiting,
        _ => WaitSeverity::Stopped,
    };
    let waits = [
        (status.loss.clone()).map(|what| (ObjectsLost(what), loss, 0)),
        backup.map(|(cause, severity)| (cause, severity, since_ms)),
        read.map(|(_, why)| (ReadFails(why), WaitSeverity::Stopped, 0)),
        (status.sweep_failure.clone()).map(|why| (SweepFails(why), WaitSeverity::Waiting, 0)),
    ];
    waits
        .into_iter()
        .flatten()
        .map(|(cause, severity, since_ms)| DiagnosisFinding {
            subject: DiagnosisSubject::default(),
            wait: WaitDiagnosis {
                cause: WaitReason::Bucket(cause),
                severity,
                since_ms,
                usage: None,
            },
        })
}

pub(super) fn reason(cause: &ObjectStoreProblemKind) -> &'static str {
    match cause {
        Offloading => "offloading",
        JournalBehind => "journal-slow",
        BackupFails(_) => "backup-fails",
        BackupEnded(_) => "backup-ended",
        BackupBehind(_) => "backup-behind",
        ReadFails(_) => "bucket-read-fails",
        SweepFails(_) => "sweep-fails",
        ObjectsLost(_) => "objects-lost",
    }
}

pub(super) fn subject(cause: &ObjectStoreProblemKind) -> &'static str {
    match cause {
        Offloading | JournalBehind => "Publishing",
        BackupFails(_) | BackupEnded(_) | BackupBehind(_) => "The backup to the bucket",
        ReadFails(_) => "Reading offloaded messages from the bucket",
        SweepFails(_) => "Deleting old backups from the bucket",
        ObjectsLost(_) => "Reading a part of the bucket",
    }
}

pub(super) fn cause(cause: &ObjectStoreProblemKind) -> String {
    match cause {
        Offloading => {
            "the disk is nearly full, and old messages are not offloaded fast enough".into()
        }
        JournalBehind => "the journal has not yet stored what was published".into(),
        BackupBehind(0) => "the bucket is slow to answer".into(),
        BackupBehind(bytes) => {
            format!("{} wait for their upload", amount(*bytes, LimitUnit::Bytes))
        }
        BackupFails(why) | BackupEnded(why) | ReadFails(why) | SweepFails(why) => why.clone(),
        ObjectsLost(what) => what.clone(),
    }
}

pub(super) fn remedy(cause: &ObjectStoreProblemKind) -> &'static str {
    match cause {
        JournalBehind => {
            "check the database or bucket that stores the journal, and the network connection to it, or publish less"
        }
        Offloading | BackupBehind(_) => {
            "check the bucket and the network connection to it, or publish less"
        }
        BackupFails(_) | ReadFails(_) | SweepFails(_) => {
            "it is retried automatically: check the bucket, its credentials and the network"
        }
        ObjectsLost(_) => {
            "put the objects back if the bucket keeps versions, and find what deletes them, such as a lifecycle rule"
        }
        BackupEnded(_) => {
            "stop this broker before its offloaded files expire, run `vela relocate --data-dir DIR --storage-url NEW`, and \
             start it with that prefix"
        }
    }
}

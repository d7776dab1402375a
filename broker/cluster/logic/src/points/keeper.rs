//! The leader's work on points: storing them, and deleting what they no longer need.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{join4, select};
use vela_object_store::{Bucket, Error, Status};

use super::journals::{Journals, Stores};
use super::losses::Losses;
use super::sweep::sweep;
use super::writer::{self, Writer};
use crate::host::Host;
use crate::node::{Node, note};
use crate::replica::Replica;

/// The least and the most time between two sweeps, milliseconds.
const SWEEP_MS_MIN: u64 = 1000;
const SWEEP_MS_MAX: u64 = 3_600_000;
/// The most time until the first sweep, and until one that has failed is tried again, milliseconds.
const SOON_MS: u64 = 30_000;
/// The most time until a point that could not be stored is tried again, milliseconds.
const RETRY_MS: u64 = 2000;

/// How often points are stored, and how long they are kept. Times are milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// Between two points, if something changes.
    pub interval_ms: u64,
    /// How far back a restore can go.
    pub retention_ms: u64,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            interval_ms: 10_000,
            retention_ms: 86_400_000,
        }
    }
}

impl Schedule {
    /// The time until the bucket is listed again. It is shorter unless the last look has found all well.
    pub(super) fn pause_ms(self, is_well: bool) -> u64 {
        let most = if is_well { SWEEP_MS_MAX } else { SOON_MS };
        (self.retention_ms / 4).clamp(SWEEP_MS_MIN, most)
    }
}

/// What a node knows of points.
#[derive(Default)]
pub(crate) struct Keeper {
    pub(crate) schedule: Cell<Schedule>,
    pub(super) writer: Writer,
    pub(super) losses: Losses,
    failures: RefCell<Failures>,
}

/// Why each part of deleting has last failed.
#[derive(Default)]
pub(super) struct Failures {
    journals: Option<String>,
    sweep: Option<String>,
    pub(super) audit: Option<String>,
}

pub(super) fn report<H: Host>(node: &Node<H>, change: impl FnOnce(&mut Status)) {
    node.bucket.0.change_status(change);
}

pub(super) fn report_failures<H: Host>(node: &Node<H>, change: impl FnOnce(&mut Failures)) {
    let mut all = node.points.failures.borrow_mut();
    change(&mut all);
    let first = [&all.journals, &all.sweep, &all.audit]
        .into_iter()
        .flatten()
        .next();
    report(node, |status| status.sweep_failure = first.cloned());
}

pub(super) fn failure<T>(outcome: &Result<T, Error>) -> Option<String> {
    outcome.as_ref().err().map(Error::to_string)
}

/// Keeps the points whenever this broker leads.
pub(crate) async fn keep<H: Host>(node: Rc<Node<H>>) {
    let leads = |it: &Replica| it.has_points() && it.leader() == Some(node.me.get());
    loop {
        report(&node, |it| (it.is_passive, it.failure) = (true, None));
        report_failures(&node, |it| (it.journals, it.sweep) = (None, None));
        node.points.losses.set_of_points(&node, None);
        node.until(leads).await;
        let now = node.now();
        report(&node, |it| (it.is_passive, it.backed_up_ms) = (false, now));
        let trim = |stores| Box::pin(trim_journals(&node, stores));
        let work = join4(
            store_points(&node),
            trim(Stores::Buckets),
            trim(Stores::Detours),
            sweeps(&node),
        );
        select(pin!(node.until(|it| !leads(it))), pin!(work)).await;
    }
}

async fn store_points<H: Host>(node: &Node<H>) {
    let (interval_ms, mut error) = (node.points.schedule.get().interval_ms, None);
    loop {
        let began = node.now();
        let outcome = writer::store(node).await;
        note(&mut error, "store a restore point", failure(&outcome));
        // Without etcd nothing seems to change, though rounds do not reach it.
        let is_current = outcome.is_ok() && node.etcd_error().is_none();
        report(node, |status| {
            status.failure.clone_from(&error);
            if is_current {
                status.backed_up_ms = began;
            }
        });
        let pause = match outcome {
            Ok(()) => (began + interval_ms).saturating_sub(node.now()),
            Err(_) => RETRY_MS.min(interval_ms),
        };
        node.sleep(pause).await;
    }
}

/// Deletes what the point before the newest one does not need of the journals.
async fn trim_journals<H: Host>(node: &Node<H>, stores: Stores) {
    let (schedule, mut journals, mut due) = (node.points.schedule.get(), Journals::new(stores), 0);
    let mut error = None;
    let base = || node.points.writer.last_two().map(|[before, _]| before);
    loop {
        let Some(written) = base() else {
            node.until(|_| base().is_some()).await;
            continue;
        };
        let lists = node.now() >= due;
        let outcome = journals.trim(node, &written.point, lists).await;
        match stores {
            Stores::Buckets => report_failures(node, |it| {
                note(&mut it.journals, "trim the journals", failure(&outcome))
            }),
            // A database that is away has an alert of its own.
            Stores::Detours => note(
                &mut error,
                "delete the rows of ended journals",
                failure(&outcome),
            ),
        }
        if lists || outcome.is_err() {
            due = node.now() + schedule.pause_ms(outcome.is_ok());
        }
        let has_next = |_: &Replica| base().is_some_and(|it| it.id != written.id);
        node.until_within(due.saturating_sub(node.now()), has_next)
            .await;
    }
}

async fn sweeps<H: Host>(node: &Node<H>) {
    let (schedule, mut is_well) = (node.points.schedule.get(), false);
    loop {
        node.sleep(schedule.pause_ms(is_well)).await;
        if let Some(own) = node.points.writer.last_two() {
            let outcome = sweep(node, own.map(|it| it.id)).await;
            is_well = outcome == Ok(true);
            report_failures(node, |it| {
                note(&mut it.sweep, "sweep the bucket", failure(&outcome))
            });
        }
    }
}

//! Uploads the journal's objects, and distinguishes a slow bucket from an unavailable one.
//!
//! Objects commit in order, so one slow write delays all send receipts. A write that takes several
//! times the normal latency is therefore hedged (*raced*) with a duplicate request, and the first
//! response wins.
//!
//! Sent bytes prove little, because network buffers accept megabytes even if the store is down.
//! While the oldest write is overdue, the broker therefore *pings* the bucket with small reads on
//! new connections. A ping response counts as progress. It also suggests that the write's own
//! connection is dead, so a duplicate is sent.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{Either, select};
use futures_util::{StreamExt, stream};
use vela_base::backoff::Backoff;
use vela_object_store::{Bucket, ObjectStoreError, object};

use super::times::WriteLatencySample;
use super::{OBJECT_BYTES_MAX, commit};
use crate::format::{CLUSTER, JournalObject, journal_name};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, ClusterNodeExitReason, record_retry_outcome};

/// Milliseconds after which a journal write attempt is overdue. Also the interval between the small
/// reads (pings) that test whether the bucket is reachable.
const OVERDUE_MS: u64 = 1000;
/// Maximum number of in-flight pings (small reads that test whether the bucket is reachable).
/// Further pings wait.
const PINGS_MAX: usize = 16;
/// After this many attempts to write one journal object have failed although the bucket answers
/// small test reads (pings), pings no longer count as progress.
const VAIN_ATTEMPTS: u32 = 2;
/// The backoff after the first failed write in milliseconds, and the maximum number of times that
/// it doubles.
const PAUSE_MS: u64 = 20;
const PAUSE_DOUBLINGS: u32 = 4;

/// The retry state of one write to the broker's write-ahead journal in the bucket.
pub(super) struct JournalWriteRetryState {
    /// The start time of the current attempt, or of the next attempt during a backoff.
    began_ms: u64,
    /// Whether the bucket has already answered a test read (ping) that was sent after this write
    /// attempt began.
    is_overtaken: bool,
    /// The number of write attempts that failed although the bucket answered a later test read
    /// (ping).
    vain: u32,
}

impl JournalWriteRetryState {
    pub(super) fn new(began_ms: u64) -> Self {
        Self {
            began_ms,
            is_overtaken: false,
            vain: 0,
        }
    }
}

/// Tests the bucket's reachability with small reads for as long as the oldest journal write is
/// overdue.
pub(super) async fn watch<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (node, journal) = (&*node, &node.journal);
    let oldest = || Some(journal.state.borrow().writes.front()?.attempts.began_ms);
    let times = stream::unfold(0, |last_ms: u64| async move {
        loop {
            journal.work.until(|| oldest().is_some()).await;
            match (last_ms.max(oldest()?) + OVERDUE_MS).saturating_sub(node.now()) {
                0 => return Some(((), node.now())),
                wait => node.sleep(wait).await,
            }
        }
    });
    times.for_each_concurrent(PINGS_MAX, |()| ping(node)).await;
}

async fn ping<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    let asked_ms = node.now();
    node.bucket.0.reconnect();
    if let Err(error) = node.bucket.0.get(CLUSTER, None).await {
        return tracing::debug!(%error, "the bucket does not answer a ping");
    }
    let mut state = node.journal.state.borrow_mut();
    for write in &mut state.writes {
        write.attempts.is_overtaken |= write.attempts.began_ms < asked_ms;
    }
    let oldest = state.writes.front().map(|write| &write.attempts);
    if oldest.is_some_and(|it| it.is_overtaken && it.vain < VAIN_ATTEMPTS) {
        state.progress_ms = node.now();
    }
    node.journal.progress.notify();
}

/// Creates an object. Returns `Ok(false)` if another writer has created it. An identical object
/// from an earlier attempt counts as success.
async fn create(
    bucket: &impl Bucket,
    name: &str,
    stored: &[Bytes],
) -> Result<bool, ObjectStoreError> {
    match bucket.put_pieces(name, stored, true).await {
        Err(ObjectStoreError::Exists(_)) => {}
        outcome => return outcome.map(|()| true),
    }
    let found = bucket.get(name, Some(0..OBJECT_BYTES_MAX)).await?;
    match found == stored.concat() {
        true => Ok(true),
        false => JournalObject::read(name, &found).map(|_| false),
    }
}

/// Runs `first`, and also starts `copy` once `due` completes. Returns the first success, and fails
/// only if all started requests fail.
async fn race<T>(
    first: impl Future<Output = Result<T, ObjectStoreError>>,
    due: impl Future<Output = ()>,
    copy: impl AsyncFnOnce() -> Result<T, ObjectStoreError>,
) -> Result<T, ObjectStoreError> {
    let mut first = pin!(first);
    if let Either::Left((outcome, _)) = select(&mut first, pin!(due)).await {
        return outcome;
    }
    match select(first, Box::pin(copy())).await {
        Either::Left((Err(_), copy)) => copy.await,
        Either::Right((Err(_), first)) => first.await,
        Either::Left((outcome, _)) | Either::Right((outcome, _)) => outcome,
    }
}

fn len(pieces: &[Bytes]) -> u64 {
    pieces.iter().map(|it| it.len() as u64).sum()
}

/// Runs [`create`] with hedging: sends a duplicate if the write is slow, and another on a new
/// connection if a later test read (ping) of the bucket completes first. To spare a slow link, only
/// the oldest write is duplicated, and after a ping only once it takes twice as long as the
/// previous write.
async fn attempt<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    number: u64,
    name: &str,
    stored: &[Bytes],
) -> Result<bool, ObjectStoreError> {
    let (journal, began_ms) = (&node.journal, node.now());
    let (bytes, is_raced) = (len(stored), &Cell::new(false));
    let send = || async move {
        let sent_ms = node.now();
        let is_ours = create(&node.bucket.0, name, stored).await?;
        journal.state.borrow_mut().times.note(WriteLatencySample {
            bytes,
            ms: node.now() - sent_ms,
            was_raced: is_raced.get(),
        });
        Ok(is_ours)
    };
    let slow_ms = journal.state.borrow().times.slow_ms(bytes);
    let slow = async {
        match slow_ms.filter(|ms| *ms < OVERDUE_MS) {
            Some(ms) => node.sleep(ms).await,
            None => pending().await,
        }
        let may_race = || {
            let state = journal.state.borrow();
            state.committed == number && state.times.allows_race()
        };
        journal.progress.until(may_race).await;
        is_raced.set(true);
    };
    let overtaken = journal.progress.until(|| {
        let state = journal.state.borrow();
        state.committed == number
            && state
                .writes
                .front()
                .is_some_and(|it| it.attempts.is_overtaken)
            && node.now() - began_ms > 2 * state.times.last_ms()
    });
    race(race(Box::pin(send()), slow, send), overtaken, send).await
}

/// Stores an object of the broker's write-ahead journal, retrying indefinitely, and then commits
/// all stored objects that have no gap before them.
pub(super) async fn put<H: ClusterNodeEnvironment>(
    node: Rc<ClusterNode<H>>,
    number: u64,
    content: Bytes,
) {
    let name = journal_name(node.me.get(), number);
    let stored = object::encode_pieces(&name, [content]);
    for failures in 0.. {
        let error = match attempt(&node, number, &name, &stored).await {
            Ok(true) => break,
            Ok(false) => {
                return node.end(ClusterNodeExitReason::Fenced(format!(
                    "another broker has fenced the journal at {name}"
                )));
            }
            Err(error) => error.to_string(),
        };
        // A single failed request is normal for a bucket, so only repeated failures are reported.
        if failures > 0 {
            record_retry_outcome(
                &mut node.status.borrow_mut().journal_error,
                "write the journal",
                Some(error),
            );
        }
        let pause_ms = Backoff::new(PAUSE_MS, PAUSE_MS << PAUSE_DOUBLINGS).delay_after(failures);
        if let Some(write) = node.journal.state.borrow_mut().write(number) {
            write.attempts = JournalWriteRetryState {
                vain: write.attempts.vain + u32::from(write.attempts.is_overtaken),
                ..JournalWriteRetryState::new(node.now() + pause_ms)
            };
        }
        node.sleep(pause_ms).await;
    }
    let mut status = node.status.borrow_mut();
    status.journal_objects += 1;
    status.journal_bytes += len(&stored);
    if commit(&node, number) {
        record_retry_outcome(&mut status.journal_error, "write the journal", None);
    }
}

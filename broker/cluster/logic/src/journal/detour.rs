//! Switches the journal between the bucket and a faster store such as PostgreSQL, where journal
//! objects are called *rows*. A period in the faster store is a *detour*.
//!
//! The bucket is authoritative. Rows are part of the journal only after a committed bucket object
//! has opened the [`LowLatencyJournalRange`](crate::format::LowLatencyJournalRange), and the object that closes the
//! detour records how many rows are valid. Readers fence the bucket first, so a broker that is
//! being taken over can neither open nor close a detour. A failed row write is never retried:
//! whatever its outcome, its payload is written to the bucket.

use std::cell::RefCell;
use std::ops::Range;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::{Either, join3, select};
use futures_util::stream::FuturesOrdered;
use prost::Message;
use vela_base::invariant::{broken, subtract};
use vela_object_store::{Bucket, JournalDatabaseFailureKind, ObjectStoreError, object};

use super::adoption::{self, Adoption};
use super::fitness::{JournalRateMeter, next_wait_ms};
use super::pace::{JournalWriteQueueStats, JournalWriteRateLimiter};
use super::{FOLLOW_MS, give_up, object_bytes};
use crate::format::{JournalObject, JournalObjectKind, journal_folder, journal_name};
use crate::host::ClusterNodeEnvironment;
use crate::node::{ClusterNode, record_retry_outcome};
use crate::tasks::with_timeout_ms;
use crate::{JournalFallbackReason, rounds, upgrade};

/// Approximate size in bytes of the log blocks in one write to the low-latency journal store, such
/// as PostgreSQL. Small enough that the maximum number of concurrent writes completes before the
/// write timeout.
const ROW_BYTES: u64 = 1 << 20;
/// Interval between the test writes that check the health of the journal's fast store (such as
/// PostgreSQL), in milliseconds.
const TEST_MS: u64 = 1000;
/// The timeout of a test write to the low-latency journal store (such as PostgreSQL), as a multiple
/// of the normal write timeout. It is longer because a test may have to connect first.
const TEST_TIMEOUTS: u64 = 10;
/// Idle time in milliseconds after which an empty row is written to the low-latency journal store,
/// such as PostgreSQL. Even an idle broker must notice an outage of that store and switch to the
/// bucket, or a takeover of its shards would wait for the store.
const IDLE_MS: u64 = 5000;
/// Maximum delay in milliseconds until an idle broker runs the upload of log segments anyway, so
/// that its empty rows in the low-latency journal store (such as PostgreSQL) can be deleted.
const IDLE_ROUND_MS: u64 = 3_600_000;
/// No new row is sent to the low-latency journal store while a row older than this many
/// milliseconds is not yet recorded in the bucket. This bounds the writes for which a broker can
/// send receipts while a network partition leaves it with a former PostgreSQL primary, and ensures
/// that the loss of any earlier row is detected.
const UNCOUNTED_MS: u64 = 2000;
/// Minimum interval between deletions of obsolete rows in the low-latency journal store (such as
/// PostgreSQL), in milliseconds. A shorter interval between log segment uploads takes precedence.
const TRIM_MS: u64 = 5000;
/// How long a stopping broker waits for the deletion of its rows in the low-latency journal store
/// (such as PostgreSQL), in milliseconds.
const LAST_TRIM_MS: u64 = 2000;

/// Configures a store with lower latency than the bucket, such as PostgreSQL, for a broker's
/// write-ahead journal, and when to use that store. All times are in milliseconds.
#[derive(Clone, Debug)]
pub struct LowLatencyStoreConfig {
    /// The store's URL for [`Bucket::open`]. It contains no password, because it is stored and
    /// displayed.
    pub url: String,
    /// The interval between writes to this low-latency store. See
    /// [`ClusterNodeConfig::beat_ms`](crate::ClusterNodeConfig::beat_ms).
    pub beat_ms: u64,
    /// Above this write rate, the broker writes its write-ahead journal to the bucket instead. 0
    /// means no limit.
    pub bytes_per_second_max: u64,
    /// The broker switches its write-ahead journal to the bucket when a write to this store gets no
    /// response within this time.
    pub timeout_ms: u64,
    /// The maximum backoff before the write-ahead journal returns from the bucket to this store.
    /// Throughout the backoff, test writes must succeed and the write rate must stay below its
    /// limit.
    pub return_ms: u64,
}

struct JournalStoreSwitcher<'a, H: ClusterNodeEnvironment> {
    node: &'a ClusterNode<H>,
    config: &'a LowLatencyStoreConfig,
    store: H::Bucket,
    meter: RefCell<JournalRateMeter>,
    adoption: Adoption,
}

/// Runs the task that keeps the broker's write-ahead journal in the low-latency store (such as
/// PostgreSQL) whenever that store is healthy, until the broker stops.
pub(crate) async fn run<H: ClusterNodeEnvironment>(node: Rc<ClusterNode<H>>) {
    let (node, journal) = (&*node, &node.journal);
    let Some(config) = node.detour.get() else {
        return adoption::forget(node).await;
    };
    let switch = match node.bucket.0.open(&config.url) {
        Ok(store) => JournalStoreSwitcher {
            node,
            config,
            store,
            meter: RefCell::default(),
            adoption: Adoption::default(),
        },
        Err(error) => return report(node, Some(failed(error))),
    };
    let work = async {
        let is_stopping =
            node.until(|_| node.lease.has_closed.get() || node.etcd.guard().has_gone_back());
        let record = switch.adoption.record(node, &config.url);
        select(
            pin!(is_stopping),
            pin!(join3(switch.alternate(), switch.trim(), record)),
        )
        .await;
        switch.leave(JournalFallbackReason::Stopping).await;
        let deleted = with_timeout_ms(node.clock(), LAST_TRIM_MS, switch.delete()).await;
        if !matches!(deleted, Some(Ok(_))) {
            tracing::warn!(
                url = config.url,
                "cannot delete the last rows of the journal"
            );
        }
    };
    journal.switch.run(1, work).await;
}

/// Waits until the broker has permanently switched its write-ahead journal to the bucket, and no
/// longer needs any row in the low-latency store.
pub(crate) async fn until_ended<H: ClusterNodeEnvironment>(node: &ClusterNode<H>) {
    node.changed.notify();
    node.journal.switch.run(1, async {}).await;
}

fn failed(error: ObjectStoreError) -> JournalFallbackReason {
    JournalFallbackReason::Failed(match error {
        ObjectStoreError::Database(JournalDatabaseFailureKind::LoginRefused, text) => {
            return JournalFallbackReason::LoginRefused(text);
        }
        ObjectStoreError::Failed(text) | ObjectStoreError::Database(_, text) => text,
        ObjectStoreError::Refused(text) => return JournalFallbackReason::Unfit(text),
        ObjectStoreError::Exists(name) => format!("{name} exists already"),
        error => error.to_string(),
    })
}

/// Records why the write-ahead journal is written to the bucket, or `None` if it uses the
/// low-latency store. Logs each change in the kind of reason.
fn report<H: ClusterNodeEnvironment>(
    node: &ClusterNode<H>,
    avoided: Option<JournalFallbackReason>,
) {
    let mut status = node.status.borrow_mut();
    let Some(status) = &mut status.detour else {
        return;
    };
    let url = &status.url;
    match &avoided {
        now if now.as_ref().map(JournalFallbackReason::label)
            == status.avoided.as_ref().map(JournalFallbackReason::label) => {}
        None => tracing::info!(url, "the journal is written to journalUrl"),
        Some(JournalFallbackReason::Stopping) => {}
        Some(reason) => tracing::warn!(
            url,
            "the journal is written to the bucket, because {reason}. Meanwhile {}",
            JournalFallbackReason::COST
        ),
    }
    status.switches += u64::from(avoided.is_some() != status.avoided.is_some());
    status.avoided = avoided;
}

impl<H: ClusterNodeEnvironment> JournalStoreSwitcher<'_, H> {
    async fn alternate(&self) {
        let (node, config, journal) = (self.node, self.config, &self.node.journal);
        upgrade::until_detours(node).await;
        let mut wait_ms = 0;
        loop {
            self.until_fit(wait_ms).await;
            let began_ms = node.now();
            journal.state.borrow_mut().rows.open(config.url.clone());
            journal.flush().await;
            report(node, None);
            node.host.beat_changed(config.beat_ms);
            let reason = select(pin!(self.write()), pin!(self.watch()))
                .await
                .factor_first()
                .0;
            wait_ms = next_wait_ms(wait_ms, node.now() - began_ms, config.return_ms);
            self.leave(reason).await;
        }
    }

    fn exceeds_rate(&self) -> bool {
        let total = self.node.journal.state.borrow().backlog.total();
        (self.meter.borrow_mut()).exceeds(self.node.now(), total, self.config.bytes_per_second_max)
    }

    /// Makes test writes to the low-latency journal store (such as PostgreSQL) until they have
    /// succeeded continuously for `ms` milliseconds. Returns right after a successful test write.
    async fn until_fit(&self, ms: u64) {
        let (node, mut good_since_ms) = (self.node, None);
        loop {
            let outcome = match self.exceeds_rate() {
                true => Err(JournalFallbackReason::Rate),
                false => self.test().await,
            };
            match outcome {
                Ok(())
                    if node
                        .now()
                        .saturating_sub(*good_since_ms.get_or_insert(node.now()))
                        >= ms =>
                {
                    return;
                }
                Ok(()) => {}
                Err(reason) => {
                    good_since_ms = None;
                    report(node, Some(reason));
                }
            }
            self.discard();
            node.sleep(TEST_MS).await;
        }
    }

    async fn test(&self) -> Result<(), JournalFallbackReason> {
        let (node, timeout_ms) = (self.node, self.config.timeout_ms);
        let initialized = self
            .adoption
            .initialize(node, &self.store, &self.config.url);
        initialized.await.map_err(failed)?;
        let began_ms = node.now();
        let number = node.journal.state.borrow_mut().rows.take_number();
        let empty = JournalObject {
            kind: JournalObjectKind::Data.into(),
            ..JournalObject::default()
        };
        let put = self.put(number, empty.encode_to_vec().into(), 0..0);
        let Some(outcome) = with_timeout_ms(node.clock(), TEST_TIMEOUTS * timeout_ms, put).await
        else {
            self.store.reconnect();
            return Err(JournalFallbackReason::Slow);
        };
        outcome.map_err(failed)?;
        (node.now() - began_ms < timeout_ms)
            .then_some(())
            .ok_or(JournalFallbackReason::Slow)
    }

    /// Writes a row to the low-latency journal store (such as PostgreSQL), provided that the store
    /// still has the rows `earlier`. Returns the stored size in bytes.
    async fn put(
        &self,
        number: u64,
        content: Bytes,
        earlier: Range<u64>,
    ) -> Result<u64, ObjectStoreError> {
        let name = journal_name(self.node.me.get(), number);
        let bytes = object::stored_len(content.len() as u64);
        let stored = object::encode_pieces(&name, [content]);
        let earlier = Vec::from_iter(earlier.map(|it| journal_name(self.node.me.get(), it)));
        self.store
            .append(&name, &stored, &earlier)
            .await
            .map(|()| bytes)
    }

    /// Writes the write-ahead journal to the low-latency store until a write fails, and returns the
    /// reason. If another broker has blocked the write with an end marker (fence), it has blocked
    /// writes to the bucket too.
    async fn write(&self) -> JournalFallbackReason {
        let (node, journal) = (self.node, &self.node.journal);
        let most = ROW_BYTES.min(object_bytes(&node.config));
        let demand = || {
            let state = journal.state.borrow();
            let bytes = state.admitted_bytes(&node.config);
            let is_counted = state
                .uncounted_since_ms()
                .is_none_or(|it| node.now() < it + UNCOUNTED_MS);
            JournalWriteQueueStats {
                has_work: is_counted && (bytes > 0 || state.backlog.tickets.wants_object()),
                is_urgent: bytes >= most,
                under_way: state.rows.under_way(),
            }
        };
        let (mut pace, mut puts) = (
            JournalWriteRateLimiter::new(self.config.beat_ms),
            FuturesOrdered::new(),
        );
        loop {
            let due = pin!(pace.next(node.clock(), &journal.row_work, &demand));
            match select(puts.next(), due).await {
                Either::Left((Some(Ok(bytes)), _)) => {
                    self.commit(bytes);
                    continue;
                }
                Either::Left((Some(Err(error)), _)) => return failed(error),
                Either::Left((None, due)) => due.await,
                Either::Right(_) => {}
            }
            let (number, content) = self.build(most);
            puts.push_back(self.put(number, content, journal.state.borrow().rows.unproven()));
        }
    }

    /// Returns when a write to the low-latency journal store times out or the write rate exceeds
    /// the limit. A single loop checks this, to avoid a timer per write.
    async fn watch(&self) -> JournalFallbackReason {
        let (node, config) = (self.node, self.config);
        let (mut known, mut idle_since_ms) = (0, 0);
        while !self.exceeds_rate() {
            let (now, oldest) = (
                node.now(),
                node.journal.state.borrow().rows.oldest_sent_ms(),
            );
            let committed = node.journal.state.borrow().rows.committed();
            if committed > known {
                (known, idle_since_ms) = (committed, now);
            } else if oldest.is_none() && now >= idle_since_ms + IDLE_MS {
                node.journal.note_manifests([]);
                rounds::request_upload_round(node, IDLE_ROUND_MS);
            }
            match (oldest.unwrap_or(now) + config.timeout_ms).saturating_sub(now) {
                0 => {
                    self.store.reconnect();
                    return JournalFallbackReason::Slow;
                }
                wait => node.sleep(wait).await,
            }
        }
        JournalFallbackReason::Rate
    }

    /// Builds the next row for the low-latency journal store, such as PostgreSQL. Returns its
    /// number and its content.
    fn build(&self, most: u64) -> (u64, Bytes) {
        let (node, now) = (self.node, self.node.now());
        let state = &mut *node.journal.state.borrow_mut();
        state.rows.metadata.follow(state.revision);
        let object = JournalObject {
            committed: state.rows.committed(),
            stamp: node.etcd.guard().stamp(),
            metadata: state.rows.metadata.take(&node.replica.borrow(), most),
            kind: JournalObjectKind::Data.into(),
            ..JournalObject::default()
        };
        let is_behind = !state.rows.metadata.is_empty();
        let mut load = state.take_load(node, if is_behind { 0 } else { most }, now);
        let content = load.encode(object);
        (state.rows.send(load, now), content)
    }

    /// Commits the oldest in-flight write to the low-latency journal store. This runs thousands of
    /// times per second, so it wakes only the tasks that have work to do.
    fn commit(&self, stored_bytes: u64) {
        let (node, journal) = (self.node, &self.node.journal);
        let mut state = journal.state.borrow_mut();
        let Some((sent_ms, load)) = state.rows.commit() else {
            broken!("a row of the journal is stored, and none is under way");
            return give_up(node);
        };
        let is_awaited = state.commit_load(&load, sent_ms);
        if is_awaited || state.is_large(&node.config) {
            journal.progress.notify();
        }
        if state.due_ms.is_none() && (load.bytes > 0 || state.rows.has_manifests()) {
            state.due_ms = Some(sent_ms + FOLLOW_MS);
            journal.work.notify();
        }
        let mut status = node.status.borrow_mut();
        status.journal_objects += 1;
        status.journal_bytes += stored_bytes;
        if let Some(status) = &mut status.detour {
            status.objects += 1;
            status.bytes += stored_bytes;
        }
    }

    /// Switches the write-ahead journal from the low-latency store back to the bucket immediately.
    /// Returns once an upload of log segments has made all rows in that store obsolete.
    async fn leave(&self, reason: JournalFallbackReason) {
        let (node, journal) = (self.node, &self.node.journal);
        report(node, Some(reason));
        if journal.state.borrow().rows.is_open() {
            {
                let mut state = journal.state.borrow_mut();
                for load in state.rows.close() {
                    subtract!(state.held, load.bytes, "bytes of the journal");
                    state.backlog.put_back(load);
                }
            }
            node.host.beat_changed(node.config.beat_ms);
            rounds::request_upload_round(node, 0);
            journal.flush().await;
        }
        let is_over = || !journal.state.borrow().rows.is_needed();
        journal.progress.until(is_over).await;
        self.discard();
    }

    fn discard(&self) {
        self.node.journal.state.borrow_mut().rows.discard();
        self.node.journal.progress.notify();
    }

    /// Deletes rows from the low-latency journal store (such as PostgreSQL) as they become
    /// obsolete. Restore points never need these rows, so deletion waits for neither restore points
    /// nor the metadata store.
    async fn trim(&self) {
        let (node, journal) = (self.node, &self.node.journal);
        let (mut deleted, mut failure) = (0, None);
        loop {
            let is_due = || journal.state.borrow().rows.needless() > deleted;
            journal.progress.until(is_due).await;
            let outcome = self.delete().await.map(|before| deleted = before);
            let error = outcome.err().map(|it| failed(it).to_string());
            record_retry_outcome(&mut failure, "delete rows of the journal", error);
            node.sleep(TRIM_MS.min(node.config.round_ms)).await;
        }
    }

    /// Deletes this broker's obsolete rows from the low-latency journal store, including abandoned
    /// writes that were stored late. Returns the number of the first row that is kept.
    async fn delete(&self) -> Result<u64, ObjectStoreError> {
        let (me, first) = (
            self.node.me.get(),
            self.node.journal.state.borrow().rows.needless(),
        );
        let (folder, before) = (journal_folder(me), journal_name(me, first));
        self.store
            .delete_range(&folder, &before)
            .await
            .map(|()| first)
    }
}

//! Crash-safe multi-step admin operations. A record of the operation (the intent) is stored before
//! the first step and deleted after the last. A leftover intent is executed again from the
//! beginning, so every step must be idempotent.

mod intent;
mod scope;

pub(crate) use self::intent::{AdminOperationResult, MultiStepAdminOperation};
pub use self::scope::AdminOperationScope;

use crate::forward::AdminOperationFencingToken;
use crate::host::OpaqueLockGuard;
use crate::signal::run_until;
use crate::{ControlPlane, ControlPlaneEnvironment, Result, error};
use futures_util::future::{BoxFuture, try_join3};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use vela_base::backoff::Backoff;
use vela_engine::cluster::ClusterTopologySnapshot;
use vela_engine::metadata::ClosedTopic;
use vela_engine::name::TopicName;
use vela_metadata::Table;
use vela_metadata::policy::namespace::applied;

/// Maximum number of unfinished multi-step operations. Further operations are rejected, and the
/// client must retry.
const INTENTS_MAX: usize = 256;
/// Calls on topics with more partitions do not share the metadata lock. A call checks for memory
/// only at its start, so many large ones at a time could exceed the limit.
const SHARED_PARTITIONS_MAX: u32 = 64;
/// Initial and maximum backoff between attempts to resume an interrupted admin operation. The
/// backoff leaves the metadata lock free for other changes.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// The stored record of an unfinished multi-step admin operation: the JSON value under a key of
/// [`Table::Intent`].
#[derive(Serialize, Deserialize)]
struct StoredIntent {
    call: MultiStepAdminOperation,
    closed: Option<ClosedTopic>,
}

fn read(key: &str, value: &[u8]) -> Result<MultiStepAdminOperation> {
    let stored = serde_json::from_slice::<StoredIntent>(value).map_err(|error| {
        error::unavailable(&format!(
            "This version of Vela cannot complete the admin call {key:?}: {error}"
        ))
    })?;
    Ok(stored.call)
}

/// Guard of the metadata lock, which also guarantees that no earlier operation on the scope (such
/// as a tenant, namespace or topic) is left unfinished.
pub(crate) struct ScopedMetadataLock {
    control: ControlPlane,
    scope: AdminOperationScope,
    _changing: OpaqueLockGuard,
}

impl ScopedMetadataLock {
    /// Acquires the metadata lock, and completes any unfinished operations on `scope` and its
    /// enclosing scopes.
    pub(crate) async fn take(control: &ControlPlane, scope: AdminOperationScope) -> Result<Self> {
        let turn = Self {
            _changing: control.lock().await?,
            control: control.clone(),
            scope,
        };
        turn.complete(|key| turn.scope.is_within(key)).await?;
        Ok(turn)
    }

    /// Like [`Self::take`] for a topic. Fails if the topic's namespace was deleted while the
    /// request waited for the lock.
    pub(crate) async fn of_topic(control: &ControlPlane, name: &TopicName) -> Result<Self> {
        let turn = Self::take(control, AdminOperationScope::topic(name)).await?;
        match control.store.namespace(name.namespace()).await? {
            Some(_) => Ok(turn),
            None => Err(error::not_found("Namespace not found")),
        }
    }

    /// Like [`Self::of_topic`], but shares the lock with calls on other topics where that is safe.
    /// The call must change only this topic, and give it at most `partitions` partitions.
    pub(crate) async fn shared(
        control: &ControlPlane,
        name: &TopicName,
        partitions: u32,
    ) -> Result<Self> {
        let scope = AdminOperationScope::topic(name);
        match share_lock(control, name, partitions).await? {
            Some(_changing) => Ok(Self {
                control: control.clone(),
                scope,
                _changing,
            }),
            None => Self::of_topic(control, name).await,
        }
    }

    /// Like [`Self::take`], but also completes the operations nested inside `scope`, which would
    /// otherwise outlive the scope's deletion.
    pub(crate) async fn for_deletion(
        control: &ControlPlane,
        scope: AdminOperationScope,
    ) -> Result<Self> {
        let turn = Self::take(control, scope).await?;
        turn.complete(|key| turn.scope.contains(key)).await?;
        Ok(turn)
    }

    async fn complete(&self, is_wanted: impl Fn(&str) -> bool) -> Result<()> {
        for (key, stored) in self.control.store.list(Table::Intent.all().into()).await? {
            if is_wanted(&key) {
                let intent = read(&key, &stored.value)?;
                let fence = AdminOperationFencingToken {
                    key: key.clone(),
                    version: stored.version,
                };
                let refusal = self
                    .finish(fence, &intent, true)
                    .await?
                    .err()
                    .map(|it| it.to_string());
                tracing::info!(intent = key, refusal, "completed an interrupted admin call");
            }
        }
        Ok(())
    }

    /// Stores an operation (as an intent) and executes it to completion, even if the client
    /// disconnects.
    pub(crate) async fn run(self, call: MultiStepAdminOperation) -> Result<()> {
        self.run_for_answer(call).await.map(drop)
    }

    pub(crate) async fn run_for_answer(
        self,
        call: MultiStepAdminOperation,
    ) -> AdminOperationResult {
        let control = self.control.clone();
        let work = async move {
            let outcome = self.store_and_finish(call).await;
            outcome.inspect_err(|_| {
                // A write may have an unknown outcome, which the next holder of the lock must see.
                self.control.change_lock.close_group();
                self.control.interrupted.raise();
            })?
        };
        control.detach(Box::pin(work)).await
    }

    async fn store_and_finish(
        &self,
        call: MultiStepAdminOperation,
    ) -> Result<AdminOperationResult> {
        let (store, key) = (&self.control.store, self.scope.key());
        if store.list(Table::Intent.all().into()).await?.len() >= INTENTS_MAX {
            return Err(error::unavailable(&format!(
                "Nothing was changed, because {INTENTS_MAX} interrupted admin calls are not completed yet; see `vela why`"
            )));
        }

        let closed = call.closed();
        let stored = StoredIntent { call, closed };
        let value =
            serde_json::to_vec(&stored).map_err(|error| error::internal(&error.to_string()))?;
        // The operation's record (intent) contains everything that the operation will store, so
        // this memory check covers the whole operation.
        if stored.call.adds_metadata() {
            store.admit(key, &value).await?;
        }
        let version = self
            .control
            .host
            .put(key.to_owned(), value.into(), Some(0))
            .await?;
        let (key, version) = (
            key.to_owned(),
            version.ok_or_else(error::concurrent_modification)?,
        );
        self.finish(
            AdminOperationFencingToken { key, version },
            &stored.call,
            false,
        )
        .await
    }

    /// Executes the operation's steps and then deletes its stored record (intent). After an error,
    /// the record stays stored. The future is boxed because every acquisition of a
    /// `ScopedMetadataLock` may need it.
    fn finish<'a>(
        &self,
        fence: AdminOperationFencingToken,
        intent: &'a MultiStepAdminOperation,
        is_resumed: bool,
    ) -> BoxFuture<'a, Result<AdminOperationResult>> {
        let (mut control, key) = (self.control.clone(), fence.key.clone());
        // Skip memory checks: a step that waited for memory would block the deletions that free
        // memory.
        (control.store, control.cores.fence) = (control.store.without_memory_check(), Some(fence));
        Box::pin(async move {
            let end = match intent.carry_out(&control, is_resumed).await {
                Err(error) if error.is_refusal() => Err(error),
                outcome => outcome?,
            };
            control.store.delete(key).await?;
            Ok(end)
        })
    }
}

/// Takes the metadata lock together with calls on other topics. Returns `None` if the call needs it
/// alone: to complete an unfinished operation, to count the namespace's topics, or for its size.
pub(crate) async fn share_lock(
    control: &ControlPlane,
    name: &TopicName,
    partitions: u32,
) -> Result<Option<OpaqueLockGuard>> {
    if partitions > SHARED_PARTITIONS_MAX || !is_independent(control, name).await? {
        return Ok(None);
    }
    let scope = AdminOperationScope::topic(name);
    let guard = control.change_lock.shared(&scope).await?;
    // Only this second answer is reliable. The first saves most other calls from waiting twice.
    Ok(is_independent(control, name).await?.then_some(guard))
}

async fn is_independent(control: &ControlPlane, name: &TopicName) -> Result<bool> {
    let (store, scope) = (&control.store, AdminOperationScope::topic(name));
    let (intents, namespace, stored) = try_join3(
        control.host.list(Table::Intent.all().into(), false),
        store.namespace(name.namespace()),
        store.partitions(name),
    )
    .await?;
    Ok(!intents.iter().any(|(key, _)| scope.is_within(key))
        && namespace.is_some_and(|it| applied(&it, &control.settings()).max_topics == 0)
        && stored.is_none_or(|it| it.topic.count <= SHARED_PARTITIONS_MAX))
}

/// Completes any unfinished multi-step admin operations that would later undo a change to `scope`
/// (a tenant, namespace, topic or cluster).
pub async fn complete_first(control: &ControlPlane, scope: AdminOperationScope) -> Result<()> {
    let pending = control.store.list(Table::Intent.all().into()).await?;
    if pending.iter().any(|(key, stored)| {
        scope.is_within(key) && !read(key, &stored.value).is_ok_and(|it| it.may_be_overtaken())
    }) {
        ScopedMetadataLock::take(control, scope).await?;
    }
    Ok(())
}

/// Resumes interrupted multi-step admin operations: at startup, after an operation has failed, and
/// when cluster membership changes.
///
/// Every broker tries once, because the leader may run a release that cannot resume operations.
/// Only the leader and the broker whose operation failed keep retrying, because each attempt holds
/// the metadata lock.
pub(crate) async fn watch(control: ControlPlane) {
    let (mut has_failed, mut backoff) = (false, Backoff::new(PAUSE, PAUSE_MAX));
    loop {
        let map = control.host.map();
        let is_done = complete_all(&control, has_failed).await;
        has_failed &= !is_done;
        let due = async {
            match !is_done && (has_failed || control.is_leader()) {
                true => control.sleep(backoff.delay()).await,
                false => std::future::pending().await,
            }
        };
        let news = run_until(
            members_changed(&*control.host, map),
            control.interrupted.raised(),
        );
        match run_until(due, news).await {
            None => backoff.increase(),
            Some(None) => backoff.reset(),
            Some(Some(())) => {
                has_failed = true;
                control.sleep(PAUSE).await;
                if is_done {
                    backoff.reset();
                }
            }
        }
    }
}

/// Waits until the set of brokers differs from the set in `map`.
async fn members_changed(
    host: &dyn ControlPlaneEnvironment,
    map: Option<Arc<ClusterTopologySnapshot>>,
) {
    let Some(mut map) = map else {
        return std::future::pending().await;
    };
    let ids =
        |map: &ClusterTopologySnapshot| Vec::from_iter(map.brokers.iter().map(|each| each.id));
    let members = ids(&map);
    while ids(&map) == members {
        host.map_changed(&map).await;
        map = host.map().unwrap_or_default();
    }
}

/// Tries once to complete each interrupted multi-step admin operation. Returns true if none
/// remains.
pub async fn complete_all(control: &ControlPlane, has_failed: bool) -> bool {
    let mut outcomes = vec![(
        None,
        crate::partition_steps::adopt_unfinished(control).await,
    )];
    match pending(control, has_failed).await {
        Err(error) => outcomes.push((None, Err(error))),
        Ok(scopes) => {
            for scope in scopes {
                let key = scope.key().to_owned();
                outcomes.push((
                    Some(key),
                    ScopedMetadataLock::take(control, scope).await.map(drop),
                ));
            }
        }
    }
    let is_done = outcomes.iter().all(|(_, outcome)| outcome.is_ok());
    for (intent, outcome) in outcomes {
        if let Err(error) = outcome {
            let error = error.to_string();
            tracing::warn!(intent, error, "cannot complete interrupted admin calls yet");
        }
    }
    is_done
}

async fn pending(control: &ControlPlane, has_failed: bool) -> Result<Vec<AdminOperationScope>> {
    if has_failed {
        // The write of the operation's record (intent) may have had an unknown outcome. Taking the
        // metadata lock brings this broker's copy of the cluster metadata up to date.
        control.lock().await?;
    }
    let found = control.store.list(Table::Intent.all().into()).await?;
    Ok(found
        .into_iter()
        .map(|(key, _)| AdminOperationScope::of_key(key))
        .collect())
}

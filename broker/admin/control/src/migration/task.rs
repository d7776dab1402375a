//! Reconciles each namespace's stored [`ClusterMigrationState`] state with the [`ClusterMigrationConfig`]. Every step is
//! idempotent, so the work simply restarts after a crash or on a new leader.

use crate::jobs::{BackgroundJobReport, NamespaceFailureSummary};
use crate::migration::ClusterMigrationConfig;
use crate::signal::run_until;
use crate::store::document;
use crate::{ControlPlane, Result, error};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use vela_base::backoff::Backoff;
use vela_engine::metadata::migration::{ClusterMigrationState, FIELD};
use vela_metadata::{JsonDocument, Table};

/// Interval of polling for new namespaces and for migration requests handled by other brokers.
/// Doubles after each failure.
const PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Runs the migration job until the broker stops.
pub(crate) async fn watch(control: ControlPlane) {
    let mut backoff = Backoff::new(PAUSE, LONGEST_PAUSE);
    loop {
        let outcome = pass(&control).await;
        let polls = control.host.map().is_some() || !matches!(outcome, Ok(None));
        if let Ok(failures) = &outcome {
            control.host.report(BackgroundJobReport::Migration(
                failures.clone().unwrap_or_default(),
            ));
        }
        match outcome {
            Ok(None | Some(NamespaceFailureSummary { count: 0, .. })) => backoff.reset(),
            _ => backoff.increase(),
        }
        if let Err(error) = outcome {
            // The metadata store reports its own failures.
            let error = error.to_string();
            tracing::debug!(error, "the state of migrations cannot be read");
        }
        let changed = control.migration_changed.raised();
        if !polls {
            changed.await;
        } else if run_until(control.sleep(backoff.delay()), changed)
            .await
            .is_some()
        {
            backoff.reset();
        }
    }
}

/// Advances the migration of every namespace once. Returns the namespaces that failed, or `None` if
/// this broker is not the leader or no migration is configured.
async fn pass(control: &ControlPlane) -> Result<Option<NamespaceFailureSummary>> {
    if !control.is_leader() {
        return Ok(None);
    }
    let Some(plan) = ClusterMigrationConfig::load(control, &control.cluster).await? else {
        return Ok(None);
    };
    let mut failures = NamespaceFailureSummary::default();
    for (key, stored) in control.store.list(Table::Namespace.all().into()).await? {
        let (name, policies) = (
            Table::Namespace.name(&key).unwrap_or_default(),
            document(&stored),
        );
        let state = ClusterMigrationState::read(policies.get(FIELD));
        let mut namespace = MigratingNamespace {
            control,
            plan: &plan,
            name,
            state,
        };
        if let Err(failure) = namespace.advance(&policies).await {
            let error = failure.to_string();
            tracing::warn!(
                namespace = name,
                error,
                "the migration cannot continue, will retry"
            );
            failures.add(name, error);
        }
    }
    Ok(Some(failures))
}

struct MigratingNamespace<'a> {
    control: &'a ControlPlane,
    plan: &'a ClusterMigrationConfig,
    name: &'a str,
    /// The namespace's migration state, as this task last read or stored it.
    state: Option<ClusterMigrationState>,
}

impl MigratingNamespace<'_> {
    async fn advance(&mut self, policies: &JsonDocument) -> Result<()> {
        if !self.plan.includes(self.name, policies) {
            return self.store(None).await;
        }
        let has_moved = matches!(self.state, Some(ClusterMigrationState::Moved(_)));
        if !has_moved && let Err(failure) = self.prepare(policies).await {
            self.store(Some(ClusterMigrationState::Failed(failure.to_string())))
                .await?;
            return Err(failure);
        }
        let to = Arc::new(self.plan.new_cluster());
        self.store(Some(ClusterMigrationState::Moved(to))).await
    }

    async fn prepare(&mut self, policies: &JsonDocument) -> Result<()> {
        self.check_wanted().await?;
        if !self
            .control
            .settings()
            .cluster_migration_auto_resource_creation
        {
            return Ok(());
        }
        let (control, plan, name) = (self.control, self.plan, self.name);
        // Copy the namespace before entering the `Copying` state, so that subscribers never wait
        // for an unavailable target cluster.
        control
            .host
            .copy_namespace(control, plan, name, policies)
            .await?;
        self.store(Some(ClusterMigrationState::Copying)).await?;
        control.host.copy_topics(control, plan, name).await?;
        self.check_wanted().await
    }

    /// Fails if the migration was changed or canceled in the meantime. Copying takes a long time,
    /// and redirected clients cannot be called back.
    async fn check_wanted(&self) -> Result<()> {
        let plan = ClusterMigrationConfig::load(self.control, &self.control.cluster).await?;
        let policies = self.control.store.namespace(self.name).await?;
        let is_wanted = policies.is_some_and(|it| self.plan.includes(self.name, &it));
        match is_wanted && plan.as_ref() == Some(self.plan) {
            true => Ok(()),
            false => Err(error::conflict("the migration was changed meanwhile")),
        }
    }

    /// Stores the next migration state, unless another leader has already changed the state.
    async fn store(&mut self, next: Option<ClusterMigrationState>) -> Result<()> {
        if self.state == next {
            return Ok(());
        }

        let change = |policies: &mut JsonDocument| {
            if ClusterMigrationState::read(policies.get(FIELD)) == self.state {
                match &next {
                    Some(next) => policies.insert(FIELD.into(), json!(next)),
                    None => policies.remove(FIELD),
                };
            }
        };
        // Skip the memory check, so that a tenant that is short of memory is not left half
        // migrated.
        let store = self.control.store.without_memory_check();
        store.change_policies(self.name, change).await?;
        let namespace = self.name;
        match &next {
            Some(ClusterMigrationState::Moved(to)) => tracing::info!(
                namespace,
                url = to.url(),
                "clients are sent to the new cluster"
            ),
            None => tracing::info!(namespace, "the migration was canceled"),
            Some(_) => {}
        }
        self.state = next;
        Ok(())
    }
}

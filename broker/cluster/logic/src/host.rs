//! The interface through which the cluster node calls the rest of its broker.

use bytes::Bytes;
use vela_object_store::Bucket;

use crate::metadata::PendingMetadataChangeGuard;
use crate::store::CoordinationStore;
use crate::{BrokerId, ClusterMembershipView, RecoveredTopicShard};

/// The broker that runs a cluster node: its callbacks and its store types.
pub trait ClusterNodeEnvironment: 'static {
    /// The bucket client, which also provides the clock.
    type Bucket: Bucket + 'static;
    /// The client of the metadata store (etcd or PostgreSQL).
    type CoordinationStore: CoordinationStore + 'static;

    /// Returns whether all core threads are making progress. The broker's lease is renewed only if
    /// they are.
    fn is_healthy(&self) -> bool;

    /// Called when the broker's write-ahead journal has switched between the bucket and the
    /// low-latency store (such as PostgreSQL), with the new write interval in milliseconds. See
    /// [`ClusterNodeConfig::beat_ms`].
    fn beat_changed(&self, _beat_ms: u64) {}

    /// Called after a successful call to another broker. See
    /// [`ClusterNodeHandle::note_called`](crate::ClusterNodeHandle::note_called).
    fn called(&self, _broker: BrokerId) {}

    /// Returns whether another broker has responded to a call from this broker at its advertised
    /// address.
    fn has_reached(&self, _broker: BrokerId) -> bool {
        true
    }

    /// Returns the memory limit of the whole broker in bytes. Shard loading uses a fraction of this
    /// limit.
    fn memory(&self) -> u64 {
        u64::MAX
    }

    /// Called when the cluster membership or the shard ownership has changed.
    fn view_changed(&self, view: ClusterMembershipView);

    /// Reports the shards that cannot be served until a missing object reappears or a repair has
    /// run. Requests should not wait for these shards.
    fn stuck_changed(&self, _shards: &[u32]) {}

    /// Called when a metadata key has changed or is seen for the first time. The implementation
    /// must drop `applied` once all core threads have applied the change.
    fn metadata_changed(
        &self,
        key: &str,
        value: Option<&Bytes>,
        applied: PendingMetadataChangeGuard,
    );

    /// Called once, when the broker knows the cluster's members, the shard owners and all metadata,
    /// and may start serving.
    fn joined(&self);

    /// Assigns a shard that was recovered from the bucket to a core thread.
    fn attach(&self, shard: RecoveredTopicShard);

    /// Asks the broker to stop accepting work for a shard, commit its pending writes and close its
    /// log. Called repeatedly until the log is closed.
    fn release(&self, shard: u32, to: Option<BrokerId>);

    /// Called when the log blocks that are kept in memory until their upload as log segments reach
    /// their limit, so that only a small reserve is left. Called again when there is capacity.
    fn journal_filled(&self, _is_full: bool) {}

    /// Reports the bytes of log blocks that the broker's write-ahead journal currently keeps in
    /// memory.
    fn holds(&self, bytes: u64);
}

// A method that is missing here would silently use the trait's default.
#[deny(clippy::missing_trait_methods)]
impl<H: ClusterNodeEnvironment + ?Sized> ClusterNodeEnvironment for Box<H> {
    type Bucket = H::Bucket;
    type CoordinationStore = H::CoordinationStore;

    fn is_healthy(&self) -> bool {
        (**self).is_healthy()
    }

    fn beat_changed(&self, beat_ms: u64) {
        (**self).beat_changed(beat_ms);
    }

    fn called(&self, broker: BrokerId) {
        (**self).called(broker);
    }

    fn has_reached(&self, broker: BrokerId) -> bool {
        (**self).has_reached(broker)
    }

    fn memory(&self) -> u64 {
        (**self).memory()
    }

    fn view_changed(&self, view: ClusterMembershipView) {
        (**self).view_changed(view);
    }

    fn stuck_changed(&self, shards: &[u32]) {
        (**self).stuck_changed(shards);
    }

    fn metadata_changed(
        &self,
        key: &str,
        value: Option<&Bytes>,
        applied: PendingMetadataChangeGuard,
    ) {
        (**self).metadata_changed(key, value, applied);
    }

    fn joined(&self) {
        (**self).joined();
    }

    fn attach(&self, shard: RecoveredTopicShard) {
        (**self).attach(shard);
    }

    fn release(&self, shard: u32, to: Option<BrokerId>) {
        (**self).release(shard, to);
    }

    fn journal_filled(&self, is_full: bool) {
        (**self).journal_filled(is_full);
    }

    fn holds(&self, bytes: u64) {
        (**self).holds(bytes);
    }
}

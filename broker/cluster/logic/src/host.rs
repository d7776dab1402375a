//! What a node needs from its broker.

use bytes::Bytes;
use vela_object_store::Bucket;

use crate::metadata::Applied;
use crate::store::CoordinationStore;
use crate::{BrokerId, Loaded, View};

/// The broker of a node, and the kinds of its stores.
pub trait Host: 'static {
    /// The way to the buckets, and the clock.
    type Bucket: Bucket + 'static;
    /// The way to etcd.
    type CoordinationStore: CoordinationStore + 'static;

    /// Whether all cores make progress. The lease is renewed only then.
    fn is_healthy(&self) -> bool;

    /// The journal has changed its store, and is written on this beat now. See [`Config::beat_ms`].
    fn beat_changed(&self, _beat_ms: u64) {}

    /// See [`Handle::note_called`](crate::Handle::note_called).
    fn called(&self, _broker: BrokerId) {}

    /// Whether another member has answered a call of this broker at its advertised address.
    fn has_reached(&self, _broker: BrokerId) -> bool {
        true
    }

    /// Bytes of memory that the whole broker should keep within. Loading shards takes a part of them.
    fn memory(&self) -> u64 {
        u64::MAX
    }

    /// The members or the owners have changed.
    fn view_changed(&self, view: View);

    /// These shards cannot be served until an object is back or a repair has run, so nobody should wait for them.
    fn stuck_changed(&self, _shards: &[u32]) {}

    /// A key of metadata has changed, or is seen for the first time. `applied` is to be dropped when all cores go by it.
    fn metadata_changed(&self, key: &str, value: Option<&Bytes>, applied: Applied);

    /// The broker has a view and all metadata, and may serve. Called once.
    fn joined(&self);

    /// Gives a shard to a core.
    fn attach(&self, shard: Loaded);

    /// Has a shard drained and its log closed. Repeated until that has happened.
    fn release(&self, shard: u32, to: Option<BrokerId>);

    /// The journal waits for a round and has only its reserve left, or has room again.
    fn journal_filled(&self, _is_full: bool) {}

    /// The journal has so many bytes in memory now.
    fn holds(&self, bytes: u64);
}

// A method that is missing here would silently use the trait's default.
#[deny(clippy::missing_trait_methods)]
impl<H: Host + ?Sized> Host for Box<H> {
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

    fn view_changed(&self, view: View) {
        (**self).view_changed(view);
    }

    fn stuck_changed(&self, shards: &[u32]) {
        (**self).stuck_changed(shards);
    }

    fn metadata_changed(&self, key: &str, value: Option<&Bytes>, applied: Applied) {
        (**self).metadata_changed(key, value, applied);
    }

    fn joined(&self) {
        (**self).joined();
    }

    fn attach(&self, shard: Loaded) {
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

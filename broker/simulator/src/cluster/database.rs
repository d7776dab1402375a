//! Simulates the separate stores named by `journalUrl`, and injects faults into the journal's
//! switch between such a store and the bucket.

use std::ops::{Range, RangeInclusive};
use std::rc::Rc;

use bytes::Bytes;
use prost::Message;
use vela_backup::{ObjectStoreError, object};
use vela_cluster::format::{JournalObject, parse_journal_name};

use super::{InjectedClusterFault, SimulatedBucketAndEtcd, SimulatedServerConnection};
use crate::bucket::SimulatedObjectStore;

/// The URL prefix of a simulated database. Any other URL names a bucket.
pub const DATABASE: &str = "database";

/// Sends a simulated broker's requests to a separate journal store instead of the main bucket.
pub(super) struct SimJournalStoreConnection<'a>(pub(super) &'a SimulatedServerConnection);

impl SimJournalStoreConnection<'_> {
    async fn ask<T: 'static>(
        &self,
        effect: impl FnOnce(
            &SimulatedBucketAndEtcd,
            &SimulatedObjectStore,
        ) -> Result<T, ObjectStoreError>
        + 'static,
    ) -> Result<T, ObjectStoreError> {
        let link = self.0;
        let store =
            (link.cuts.fork.borrow().clone()).unwrap_or_else(|| link.servers.store.open(&link.url));
        let (there, cut_until) = (Rc::clone(&store), || {
            link.cuts.database_until.get().max(store.away_until.get())
        });
        let answer = link.request(cut_until, move |servers| effect(servers, &there));
        (answer.await).unwrap_or_else(|| Err(ObjectStoreError::Failed("no answer".into())))
    }

    pub(super) async fn put(
        &self,
        name: String,
        data: Bytes,
        only_new: bool,
        earlier: Vec<String>,
    ) -> Result<(), ObjectStoreError> {
        let put = move |servers: &SimulatedBucketAndEtcd, store: &SimulatedObjectStore| {
            if only_new && store.objects.borrow().contains_key(&name) {
                return Err(ObjectStoreError::Exists(name));
            }
            if !earlier
                .iter()
                .all(|it| store.objects.borrow().contains_key(it))
            {
                return Err(ObjectStoreError::Refused("rows are lost".into()));
            }
            servers.note_row(&name, &data);
            store.objects.borrow_mut().insert(name, data);
            Ok(())
        };
        self.ask(put).await
    }

    pub(super) async fn get(
        &self,
        name: String,
        range: Option<Range<u64>>,
    ) -> Result<Bytes, ObjectStoreError> {
        self.ask(move |_, store| store.get(&name, range)).await
    }

    pub(super) async fn get_range(
        &self,
        names: RangeInclusive<String>,
        bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, ObjectStoreError> {
        let select = move |servers: &SimulatedBucketAndEtcd, store: &SimulatedObjectStore| {
            servers.count("ranges of rows");
            let (mut rows, mut bytes) = (Vec::new(), 0);
            for (name, data) in store.objects.borrow().range(names) {
                rows.push((name.clone(), data.clone()));
                bytes += data.len() as u64;
                if bytes >= bytes_max {
                    break;
                }
            }
            Ok(rows)
        };
        self.ask(select).await
    }

    pub(super) async fn names(&self, prefix: String) -> Result<Vec<String>, ObjectStoreError> {
        let list = move |_: &SimulatedBucketAndEtcd, store: &SimulatedObjectStore| {
            let objects = store.objects.borrow();
            Ok(objects
                .keys()
                .filter(|it| it.starts_with(&prefix))
                .cloned()
                .collect())
        };
        self.ask(list).await
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), ObjectStoreError> {
        let delete = move |servers: &SimulatedBucketAndEtcd, store: &SimulatedObjectStore| {
            (names.iter()).for_each(|it| drop(store.objects.borrow_mut().remove(it)));
            servers.note_deleted_rows(&names);
            Ok(())
        };
        self.ask(delete).await
    }
}

/// Injects the test's deliberate bug into a bucket write that switches the journal between the
/// bucket and the database. Returns `true` if the write must be reported as successful immediately.
pub(super) fn plant(servers: &Rc<SimulatedBucketAndEtcd>, name: &str, data: &mut Bytes) -> bool {
    if servers.planted == InjectedClusterFault::None || parse_journal_name(name).is_none() {
        return false;
    }
    let mut written = JournalObject::read(name, data).unwrap();
    match (servers.planted, written.detour.take()) {
        (InjectedClusterFault::UnguardedSwitch, Some(detour)) if !detour.is_open => {
            servers.store.objects.borrow().contains_key(name)
        }
        (InjectedClusterFault::SwitchWithoutUpload, Some(detour)) if !detour.is_open => {
            *data = object::encode(name, &written.encode_to_vec());
            false
        }
        (InjectedClusterFault::ReceiptBeforeSwitch, Some(detour))
            if detour.is_open && !servers.has_detour(name) =>
        {
            let (there, name, data) = (Rc::downgrade(servers), name.to_owned(), data.clone());
            let put = move || drop(there.upgrade().map(|it| it.put(name, data, true)));
            servers.store.at(servers.now() + servers.latency_ms, put);
            true
        }
        _ => false,
    }
}

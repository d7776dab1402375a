//! Shares the metadata store between the cores and the HTTP thread. Requests go to the metadata
//! thread, and changes are broadcast to all cores.

use super::dynamic::DynamicSettingsStore;
use super::meta_charges::MetadataMemoryCharges;
use super::meta_store::MetadataBackend;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::Notify;
use vela_base::invariant::broken;
use vela_driver::metadata::{
    IN_FLIGHT_MAX, MetadataStoreChange, MetadataStoreReply, MetadataStoreRequest, MetadataTransport,
};
use vela_engine::{MetadataRequest, MetadataWriteError, MetadataWriteRequester, ShardId};
use vela_log::wal::WalWaker;
use vela_log_io::meta::{
    LocalMetadataError, LocalMetadataRequest, LocalMetadataResponse, LocalMetadataResult,
};
use vela_metadata::Table;

/// Maximum number of metadata changes queued for a core. If a core lags further, the metadata
/// thread blocks.
const CHANGES: usize = 4096;

type MetadataResultCallback = Box<dyn FnOnce(LocalMetadataResult) + Send>;

/// A metadata change that is queued for one core.
struct MetadataChangeNotification {
    key: String,
    value: Option<Bytes>,
    /// Dropped when the core has applied the change, or has stopped.
    _completion: Option<Arc<dyn Send + Sync>>,
}

/// Calls the callback of a metadata write when the last core has dropped its notification of the
/// change.
struct MetadataWriteCallbackGuard(Mutex<Option<(MetadataResultCallback, LocalMetadataResult)>>);

impl Drop for MetadataWriteCallbackGuard {
    fn drop(&mut self) {
        let completion = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some((done, result)) = completion.take() {
            done(result);
        }
    }
}

/// The receiving ends of the metadata change queues, one per core.
pub(super) struct MetadataChangeReceivers(Vec<Receiver<MetadataChangeNotification>>);

/// The subscribers to metadata changes. The dynamic settings are notified first, and then every
/// core.
pub(super) struct MetadataChangeSubscribers {
    dynamic: Arc<DynamicSettingsStore>,
    pub(super) charges: MetadataMemoryCharges,
    clusters_changed: Arc<Notify>,
    cores: Vec<(Sender<MetadataChangeNotification>, WalWaker)>,
}

impl MetadataChangeSubscribers {
    /// Creates one subscriber per entry of `wakes`, which wakes that core. Also returns the cores'
    /// receiving ends.
    pub(super) fn new(
        dynamic: Arc<DynamicSettingsStore>,
        wakes: &[WalWaker],
    ) -> (Arc<Self>, MetadataChangeReceivers) {
        let channel = |wake| {
            let (sender, receiver) = bounded(CHANGES);
            ((sender, Arc::clone(wake)), receiver)
        };
        let (cores, receivers) = wakes.iter().map(channel).unzip();
        let charges = MetadataMemoryCharges::new(dynamic.account.clone(), &dynamic.settings());
        (
            Arc::new(Self {
                dynamic,
                charges,
                clusters_changed: Arc::default(),
                cores,
            }),
            MetadataChangeReceivers(receivers),
        )
    }

    /// Notifies all subscribers of a changed key. `completion` is dropped once all cores have
    /// applied the change.
    pub(super) fn notify(
        &self,
        key: &str,
        value: Option<&Bytes>,
        completion: Option<Arc<dyn Send + Sync>>,
    ) {
        self.dynamic.changed(key, value.map(AsRef::as_ref));
        self.charges.changed(key, value.map(Bytes::len));
        if Table::Cluster.has(key) {
            self.clusters_changed.notify_one();
        }
        for (sender, wake) in &self.cores {
            let notification = MetadataChangeNotification {
                key: key.to_owned(),
                value: value.cloned(),
                _completion: completion.clone(),
            };
            // Sending fails only if the core has stopped and dropped its receiver.
            if sender.send(notification).is_ok() {
                wake();
            }
        }
    }
}

/// The metadata store, which notifies all cores of each change in the same order.
pub(super) struct SharedMetadataStore {
    pub(super) service: MetadataBackend,
    subscribers: Arc<MetadataChangeSubscribers>,
}

impl SharedMetadataStore {
    /// Shares `service` between the subscribing cores.
    pub(super) fn share(
        service: MetadataBackend,
        (subscribers, MetadataChangeReceivers(receivers)): (
            Arc<MetadataChangeSubscribers>,
            MetadataChangeReceivers,
        ),
    ) -> (Arc<Self>, Vec<PerCoreMetadataChannel>) {
        let shared = Arc::new(Self {
            service,
            subscribers,
        });
        let wakes = shared.subscribers.cores.iter().map(|(_, wake)| wake);
        let channel = |(changes, wake): (_, &WalWaker)| {
            let (reply_sender, replies) = bounded(IN_FLIGHT_MAX);
            PerCoreMetadataChannel {
                shared: Arc::clone(&shared),
                changes,
                reply_sender,
                replies,
                wake: Arc::clone(wake),
            }
        };
        let channels = receivers.into_iter().zip(wakes).map(channel).collect();
        (shared, channels)
    }

    /// Returns a `Notify` that is signaled after any broker changes the metadata of a Pulsar
    /// cluster (`clusters` in the admin API).
    pub(super) fn clusters_changed(&self) -> Arc<Notify> {
        Arc::clone(&self.subscribers.clusters_changed)
    }

    /// Submits a metadata request. `done` gets a read's result or an error immediately, and a
    /// change's result once every core has applied the change.
    pub(super) fn request(&self, request: LocalMetadataRequest, done: MetadataResultCallback) {
        let change = match &request {
            LocalMetadataRequest::Put { key, value, .. } => {
                Some((key.clone(), Some(value.clone())))
            }
            LocalMetadataRequest::Delete { key, .. } => Some((key.clone(), None)),
            LocalMetadataRequest::Get { .. }
            | LocalMetadataRequest::List { .. }
            | LocalMetadataRequest::NewEpoch => None,
        };
        // Share the callback instead of moving it into the closure, because the service drops the
        // closure if it rejects the request.
        let done = Arc::new(Mutex::new(Some(done)));
        let take = |done: &Mutex<Option<MetadataResultCallback>>| {
            done.lock().unwrap_or_else(PoisonError::into_inner).take()
        };
        let (later, subscribers) = (Arc::clone(&done), Arc::clone(&self.subscribers));
        let announces = matches!(self.service, MetadataBackend::Local(_));
        let sent = self.service.request(request, move |result| {
            let Some(done) = take(&later) else { return };
            match change.filter(|_| result.is_ok() && announces) {
                Some((key, value)) => {
                    let completion = MetadataWriteCallbackGuard(Mutex::new(Some((done, result))));
                    subscribers.notify(&key, value.as_ref(), Some(Arc::new(completion)));
                }
                None => done(result),
            }
        });
        if let Err(error) = sent
            && let Some(done) = take(&done)
        {
            done(Err(error));
        }
    }
}

/// One core's connection to [`SharedMetadataStore`].
pub(super) struct PerCoreMetadataChannel {
    shared: Arc<SharedMetadataStore>,
    changes: Receiver<MetadataChangeNotification>,
    reply_sender: Sender<MetadataStoreReply>,
    replies: Receiver<MetadataStoreReply>,
    wake: WalWaker,
}

impl PerCoreMetadataChannel {
    /// Creates the callback that sends a request's result back to this core. `reply` runs on the
    /// metadata thread.
    fn callback(
        &self,
        reply: impl FnOnce(LocalMetadataResult) -> MetadataStoreReply + Send + 'static,
    ) -> MetadataResultCallback {
        let (core, wake) = (self.reply_sender.clone(), Arc::clone(&self.wake));
        Box::new(move |result| {
            // The channel is disconnected if the core has stopped, and then the reply is not needed.
            if let Err(TrySendError::Full(_)) = core.try_send(reply(result)) {
                broken!("a core has more than {IN_FLIGHT_MAX} metadata requests in flight");
            }
            wake();
        })
    }

    fn submit(
        &self,
        request: LocalMetadataRequest,
        reply: impl FnOnce(LocalMetadataResult) -> MetadataStoreReply + Send + 'static,
    ) -> Result<(), LocalMetadataError> {
        self.shared.service.request(request, self.callback(reply))
    }

    fn write(&self, request: MetadataRequest) -> Result<(), LocalMetadataError> {
        let announces = match (&self.shared.service, request.token, &request.value) {
            // A cluster stores ledger id reservations in the shard's manifest in the object store,
            // so that publishing does not depend on the metadata store.
            (
                MetadataBackend::Cluster(node),
                MetadataWriteRequester::LedgerIds(shard),
                Some(mark),
            ) => {
                let reply = MetadataStoreReply::Write(
                    request.token,
                    Ok(node.reserve_ledgers(shard, mark.clone())),
                );
                (self.wake)();
                return self
                    .reply_sender
                    .try_send(reply)
                    .map_err(|_| LocalMetadataError::Backpressure);
            }
            (store, ..) => matches!(store, MetadataBackend::Local(_)),
        };
        let (key, expected) = (request.key.clone(), request.expected);
        let change = match request.value.clone() {
            Some(value) => LocalMetadataRequest::Put {
                key,
                value,
                expected,
            },
            None => LocalMetadataRequest::Delete { key, expected },
        };
        if let token @ MetadataWriteRequester::Definition(..) = request.token {
            let reply = move |result| MetadataStoreReply::Write(token, written(result));
            self.shared.request(change, self.callback(reply));
            return Ok(());
        }
        let subscribers = Arc::clone(&self.shared.subscribers);
        self.submit(change, move |result| {
            if result.is_ok() && announces {
                subscribers.notify(&request.key, request.value.as_ref(), None);
            }
            MetadataStoreReply::Write(request.token, written(result))
        })
    }

    fn read(&self, token: u64, key: String) -> Result<(), LocalMetadataError> {
        self.submit(LocalMetadataRequest::Get { key }, move |result| {
            let result = match result {
                Ok(LocalMetadataResponse::Value(found)) => {
                    Ok(found.map(|found| (found.value, found.version)))
                }
                other => Err(error_text(other)),
            };
            MetadataStoreReply::Read(token, result)
        })
    }

    fn sync(&self) {
        let done = self.callback(|result| MetadataStoreReply::Sync(result.is_ok()));
        self.shared.service.sync(done);
    }

    fn list(&self, shard: ShardId, token: u64, prefix: String) -> Result<(), LocalMetadataError> {
        let done = self.callback(move |result| {
            let keys = match result {
                Ok(LocalMetadataResponse::List(found)) => {
                    Ok(found.into_iter().map(|(key, _)| key).collect())
                }
                other => Err(error_text(other)),
            };
            MetadataStoreReply::List(shard, token, keys)
        });
        self.shared.service.list_keys(prefix, done)
    }
}

fn written(result: LocalMetadataResult) -> Result<bool, MetadataWriteError> {
    match result {
        Ok(LocalMetadataResponse::Version(_) | LocalMetadataResponse::Deleted) => Ok(true),
        Err(LocalMetadataError::Conflict { .. } | LocalMetadataError::Absent(_)) => Ok(false),
        Err(error @ (LocalMetadataError::TooLarge { .. } | LocalMetadataError::Exhausted(_))) => {
            Err(MetadataWriteError::Refused(error.to_string()))
        }
        Err(error @ (LocalMetadataError::Full(_) | LocalMetadataError::Backpressure)) => {
            Err(MetadataWriteError::NotMade(error.to_string()))
        }
        other => Err(MetadataWriteError::Failed(error_text(other))),
    }
}

/// Returns the error message for a failed request, or for a reply of the wrong kind.
pub(super) fn error_text(result: LocalMetadataResult) -> String {
    match result {
        Err(error) => error.to_string(),
        Ok(reply) => {
            broken!("the metadata store answered {reply:?} to another kind of request");
            format!("unexpected answer {reply:?}")
        }
    }
}

impl MetadataTransport for PerCoreMetadataChannel {
    fn send(&mut self, request: MetadataStoreRequest) -> Result<(), String> {
        let sent = match request {
            MetadataStoreRequest::Write(request) => self.write(request),
            MetadataStoreRequest::Read(token, key) => self.read(token, key),
            MetadataStoreRequest::List(shard, token, prefix) => self.list(shard, token, prefix),
            MetadataStoreRequest::Sync => {
                self.sync();
                Ok(())
            }
        };
        sent.map_err(|error| error.to_string())
    }

    fn take_replies(&mut self, replies: &mut Vec<MetadataStoreReply>) {
        replies.extend(self.replies.try_iter());
    }

    fn take_changes(&mut self, mut apply: impl FnMut(MetadataStoreChange<'_>)) {
        // An empty queue is the common case, and checking for it is cheaper than a failed receive.
        if self.changes.is_empty() {
            return;
        }
        for change in self.changes.try_iter() {
            apply(match Table::DynamicSetting.has(&change.key) {
                // This passes the newest dynamic settings, so later queued changes may have no
                // further effect.
                true => MetadataStoreChange::Settings(self.shared.subscribers.dynamic.engine()),
                false => MetadataStoreChange::Key(&change.key, change.value.as_ref()),
            });
        }
    }
}

/// Drops the queued change notifications, so that no metadata writer waits for a core that has
/// stopped to apply them.
impl Drop for PerCoreMetadataChannel {
    fn drop(&mut self) {
        self.changes.try_iter().for_each(drop);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use super::*;
    use std::collections::BTreeMap;
    use std::time::Duration;
    use vela_engine::MetadataWriteRequester::Key;
    use vela_log_io::meta::{LocalMetadataService, MemoryMetadataStore};

    const LIMIT: Duration = Duration::from_secs(60);
    const KEY: &str = "config/maxConsumerMetadataSize";

    /// Returns a store, the channels of two cores, and a function that yields each core's number as
    /// it is woken.
    fn shared() -> (
        Arc<SharedMetadataStore>,
        Vec<PerCoreMetadataChannel>,
        impl Fn() -> u8,
    ) {
        let service =
            LocalMetadataService::spawn(Box::new(MemoryMetadataStore::default()), 16).unwrap();
        let dynamic = Arc::new(DynamicSettingsStore::new(
            vela_config::Settings::default(),
            BTreeMap::new(),
        ));
        let (sender, woken) = bounded(16);
        let wakes = [0, 1].map(|core| {
            let sender = sender.clone();
            Arc::new(move || sender.send(core).unwrap()) as WalWaker
        });
        let (shared, channels) = SharedMetadataStore::share(
            MetadataBackend::Local(Arc::new(service)),
            MetadataChangeSubscribers::new(dynamic, &wakes),
        );
        (shared, channels, move || woken.recv_timeout(LIMIT).unwrap())
    }

    #[test]
    fn every_core_gets_a_change_and_the_requester_its_reply() {
        let (_, mut cores, woken) = shared();
        // The second request fails, because the key exists by then.
        for token in [1, 2] {
            let request = MetadataRequest {
                token: Key(token),
                key: "partitioned/persistent/public/default/t".to_owned(),
                value: Some(Bytes::from_static(b"3")),
                expected: Some(0),
            };
            cores[0].send(MetadataStoreRequest::Write(request)).unwrap();
        }
        assert_eq!([woken(), woken(), woken(), woken()], [0, 1, 0, 0]);
        let mut replies = Vec::new();
        cores[0].take_replies(&mut replies);
        let reply = |token, done| MetadataStoreReply::Write(Key(token), Ok(done));
        assert_eq!(replies, [reply(1, true), reply(2, false)]);
        for core in &cores {
            let values: Vec<_> = core.changes.try_iter().map(|c| c.value).collect();
            assert_eq!(values, [Some(Bytes::from_static(b"3"))]);
        }
    }

    #[test]
    fn a_change_over_http_is_answered_when_every_core_has_applied_it() {
        let (shared, mut cores, woken) = shared();
        let size = || {
            shared
                .subscribers
                .dynamic
                .engine()
                .max_consumer_metadata_size
        };
        let (sender, results) = bounded(16);
        let request = |request| {
            let sender = sender.clone();
            shared.request(
                request,
                Box::new(move |result| sender.send(result).unwrap()),
            );
        };
        let put = |value: &'static str, expected| {
            request(LocalMetadataRequest::Put {
                key: KEY.to_owned(),
                value: value.into(),
                expected,
            });
        };
        let result = || results.recv_timeout(LIMIT).unwrap();
        put("7", None);
        assert_eq!(([woken(), woken()], size()), ([0, 1], 7));
        cores[0].take_changes(|change| assert!(matches!(change, MetadataStoreChange::Settings(_))));
        assert!(results.is_empty());
        cores[1].take_changes(|_| assert!(results.is_empty()));
        assert!(matches!(result(), Ok(LocalMetadataResponse::Version(_))));

        // The requester does not wait for a core that has stopped.
        put("8", None);
        assert_eq!([woken(), woken()], [0, 1]);
        cores[0].take_changes(|_| {});
        cores.pop();
        assert!(result().is_ok());

        // No core is notified of a failed change, or of a read.
        put("9", Some(0));
        assert!(matches!(result(), Err(LocalMetadataError::Conflict { .. })));
        request(LocalMetadataRequest::Get { key: KEY.into() });
        assert!(
            matches!(result(), Ok(LocalMetadataResponse::Value(Some(found))) if found.value == "8")
        );
        assert_eq!(size(), 8);
        assert!(cores[0].changes.is_empty());
    }
}

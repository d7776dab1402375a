//! One core's client of the metadata store. It limits the number of requests in flight, and passes
//! change notifications to the engine before the replies to requests.

use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use vela_base::invariant::subtract;
use vela_engine::{
    Engine, MetadataRequest, MetadataWriteError, MetadataWriteRequester, Now, Settings, ShardId,
};

/// Maximum number of metadata requests that one core may have in flight. Further requests fail
/// immediately.
pub const IN_FLIGHT_MAX: usize = 4096;

/// A request to the metadata store.
#[derive(Debug)]
pub enum MetadataStoreRequest {
    /// Sets or deletes a key.
    Write(MetadataRequest),
    /// Reads a key. Holds the engine's request token and the key.
    Read(u64, String),
    /// Lists keys. Holds the requesting shard, its request token and the key prefix.
    List(ShardId, u64, String),
    /// Waits until all cores have applied every change that is currently in the store.
    Sync,
}

/// The result of a [`MetadataStoreRequest`], or the store's error.
#[derive(Debug, PartialEq, Eq)]
pub enum MetadataStoreReply {
    /// The result of a write. `Ok(false)` means a version mismatch, or that there was nothing to
    /// delete.
    Write(MetadataWriteRequester, Result<bool, MetadataWriteError>),
    /// The key's value and version, if the key exists.
    Read(u64, Result<Option<(Bytes, u64)>, String>),
    /// The keys that match the requested prefix.
    List(ShardId, u64, Result<Vec<String>, String>),
    /// Whether all cores have caught up with the metadata store's changes. The store itself reports
    /// the cause of a failure.
    Sync(bool),
}

/// A change in the metadata store. All cores receive all changes, in the same order.
pub enum MetadataStoreChange<'a> {
    /// A key and its new value; `None` if the key was deleted.
    Key(&'a str, Option<&'a Bytes>),
    /// A dynamic setting changed: the resulting settings.
    Settings(Arc<Settings>),
}

/// How a core reaches the metadata store. The store must make a change available to
/// [`MetadataTransport::take_changes`] before the reply to any request that ran with or after that change.
pub trait MetadataTransport {
    /// Sends a request, which gets exactly one reply.
    ///
    /// # Errors
    /// Returns the reason if the store rejects the request. No reply follows in that case.
    fn send(&mut self, request: MetadataStoreRequest) -> Result<(), String>;
    /// Appends the replies that have arrived.
    fn take_replies(&mut self, replies: &mut Vec<MetadataStoreReply>);
    /// Calls `apply` with each change that has arrived.
    fn take_changes(&mut self, apply: impl FnMut(MetadataStoreChange<'_>));
}

/// Sends one core's requests to the metadata store, and counts the requests in flight.
pub struct PerCoreMetadataClient<T> {
    /// The connection to the store.
    pub transport: T,
    in_flight: usize,
}

impl<T: MetadataTransport> PerCoreMetadataClient<T> {
    pub(crate) fn new(transport: T) -> Self {
        Self {
            transport,
            in_flight: 0,
        }
    }

    pub(crate) fn carry_out(&mut self, engine: &mut Engine, now: Now) -> bool {
        let effects = engine.effects();
        if effects.metadata.is_empty()
            && effects.metadata_reads.is_empty()
            && effects.metadata_lists.is_empty()
            && !effects.metadata_sync
        {
            return false;
        }
        let wants_sync = take(&mut effects.metadata_sync);
        let reads = take(&mut effects.metadata_reads);
        let lists = take(&mut effects.metadata_lists);
        for request in take(&mut effects.metadata) {
            let token = request.token;
            if let Err(error) = self.send(MetadataStoreRequest::Write(request)) {
                engine.metadata_done(token, Err(MetadataWriteError::NotMade(error)), now);
            }
        }
        for (token, key) in reads {
            if let Err(error) = self.send(MetadataStoreRequest::Read(token, key)) {
                engine.metadata_read(token, Err(error), now);
            }
        }
        for (shard, token, prefix) in lists {
            if let Err(error) = self.send(MetadataStoreRequest::List(shard, token, prefix)) {
                engine.metadata_listed(shard, token, Err(error), now);
            }
        }
        if wants_sync && self.send(MetadataStoreRequest::Sync).is_err() {
            engine.metadata_synced(false);
        }
        true
    }

    fn send(&mut self, request: MetadataStoreRequest) -> Result<(), String> {
        if self.in_flight >= IN_FLIGHT_MAX {
            return Err("the metadata store has too many requests waiting".to_owned());
        }
        self.transport.send(request)?;
        self.in_flight += 1;
        Ok(())
    }

    /// Passes metadata changes and then replies to the engine, so a write is always visible by the
    /// time its reply is handled.
    pub(crate) fn poll(&mut self, engine: &mut Engine, now: Now) -> bool {
        // Take the replies first: this guarantees that the metadata change notifications preceding
        // them have also arrived.
        let mut replies = Vec::new();
        if self.in_flight > 0 {
            self.transport.take_replies(&mut replies);
        }
        let mut any = !replies.is_empty();
        self.transport.take_changes(|change| {
            any = true;
            match change {
                MetadataStoreChange::Key(key, value) => engine.metadata_changed(key, value),
                MetadataStoreChange::Settings(settings) => engine.configure(settings, now),
            }
        });
        for reply in replies {
            subtract!(self.in_flight, 1, "metadata requests in flight");
            match reply {
                MetadataStoreReply::Write(token, result) => {
                    engine.metadata_done(token, result, now)
                }
                MetadataStoreReply::Read(token, result) => engine.metadata_read(token, result, now),
                MetadataStoreReply::List(shard, token, keys) => {
                    engine.metadata_listed(shard, token, keys, now)
                }
                MetadataStoreReply::Sync(is_current) => engine.metadata_synced(is_current),
            }
        }
        any
    }

    /// Takes metadata change notifications without applying them, so that the metadata store does
    /// not wait for a core that is stopping.
    pub(crate) fn discard_changes(&mut self) {
        self.transport.take_changes(|_| {});
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.in_flight == 0
    }
}

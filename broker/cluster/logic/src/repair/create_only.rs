//! A create-only bucket wrapper, through which check and repair commands read and write a shard's
//! files.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use vela_object_store::{Bucket, BucketClient, Clock, ObjectStoreError};

use crate::files::BucketFileService;

/// Maximum size in bytes of the cache through which a shard is read.
const CACHE_BYTES: u64 = 64 << 20;

/// A bucket wrapper that never replaces or deletes an object. This is needed because a paused
/// repair may choose the same object names as a later repair.
pub(super) struct CreateOnlyBucket<B>(Rc<BucketClient<B>>);

/// Creates a file accessor with an empty cache, sized for a command with `memory` bytes of memory.
pub(super) fn files<B: Bucket + 'static>(
    storage: &Rc<BucketClient<B>>,
    memory: u64,
) -> Rc<BucketFileService<CreateOnlyBucket<B>>> {
    BucketFileService::new(
        CreateOnlyBucket(Rc::clone(storage)),
        CACHE_BYTES.min(memory / 8) as usize,
    )
}

impl<B: Clock> Clock for CreateOnlyBucket<B> {
    fn now_ms(&self) -> u64 {
        self.0.0.now_ms()
    }

    fn wall_ms(&self) -> u64 {
        self.0.0.wall_ms()
    }

    async fn sleep(&self, ms: u64) {
        self.0.0.sleep(ms).await;
    }
}

impl<B: Bucket> Bucket for CreateOnlyBucket<B> {
    async fn put(&self, name: &str, data: Bytes, _: bool) -> Result<(), ObjectStoreError> {
        let whole = Some(0..data.len() as u64 + 1);
        match self.0.0.put(name, data.clone(), true).await {
            // An identical object means that an earlier attempt succeeded and its response was
            // lost.
            Err(ObjectStoreError::Exists(_)) if self.0.get(name, whole).await? == data => Ok(()),
            outcome => outcome,
        }
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        self.0.0.get(name, range).await
    }

    async fn list(
        &self,
        folder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        self.0.0.list(folder, found).await
    }

    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        self.0.0.has(name).await
    }

    async fn delete(&self, _: &[String]) -> Result<(), ObjectStoreError> {
        Err(ObjectStoreError::Refused(
            "a repair deletes no file of a shard".into(),
        ))
    }
}

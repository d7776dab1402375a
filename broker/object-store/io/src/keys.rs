//! Cloud credentials that are renewed in the background.
//!
//! The `object_store` crate renews credentials inside a request, minutes before they expire, and
//! fails the request if the credential source fails. Here requests use the last good credentials
//! instead, and only the store decides whether those have expired.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::time::Duration;

use async_trait::async_trait;
use object_store::CredentialProvider;
use tokio::task::JoinHandle;

/// Interval for polling the `object_store` crate's credential provider, which contacts its source
/// only shortly before the credentials expire.
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// Timeout for one request to the credential source.
const RENEW_WAIT: Duration = Duration::from_secs(30);

pub(crate) type CloudCredentialProvider<T> = Arc<dyn CredentialProvider<Credential = T>>;

/// The last good credentials for one cloud provider, shared by all threads of the process.
pub(crate) struct CachedCredentials<T>(RwLock<Option<Arc<T>>>);

impl<T: Send + Sync> CachedCredentials<T> {
    pub(crate) const fn new() -> Self {
        Self(RwLock::new(None))
    }

    /// Returns a credential provider that renews from `source` in the background. Requests wait for
    /// `source` only while the process has no credentials at all.
    pub(crate) fn renewed_by(
        &'static self,
        source: &CloudCredentialProvider<T>,
    ) -> CloudCredentialProvider<T> {
        Arc::new(FallbackCredentialProvider {
            keys: self,
            source: Arc::clone(source),
            renewing: Mutex::default(),
        })
    }

    fn last(&self) -> Option<Arc<T>> {
        self.0
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    async fn fetch(&self, source: CloudCredentialProvider<T>) -> object_store::Result<Arc<T>> {
        let keys = source.get_credential().await?;
        *self.0.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&keys));
        Ok(keys)
    }

    /// Renews the credentials periodically until the store that owns `source` is dropped.
    async fn renew(&self, source: Weak<dyn CredentialProvider<Credential = T>>) {
        let mut has_failed = false;
        while let Some(source) = source.upgrade() {
            let error = match tokio::time::timeout(RENEW_WAIT, self.fetch(source)).await {
                Ok(outcome) => outcome.err().map(|error| crate::objects::describe(&error)),
                Err(_) => Some(format!("no answer within {RENEW_WAIT:?}")),
            };
            match (std::mem::replace(&mut has_failed, error.is_some()), error) {
                (false, Some(error)) => tracing::warn!(
                    "cannot renew the bucket's credentials, so the last ones stay in use: {error}"
                ),
                (true, None) => tracing::info!("can renew the bucket's credentials again"),
                _ => {}
            }
            tokio::time::sleep(RENEW_EVERY).await;
        }
    }
}

struct FallbackCredentialProvider<T: 'static> {
    keys: &'static CachedCredentials<T>,
    source: CloudCredentialProvider<T>,
    renewing: Mutex<Option<JoinHandle<()>>>,
}

impl<T> fmt::Debug for FallbackCredentialProvider<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LastGood").finish_non_exhaustive()
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for FallbackCredentialProvider<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let keys = match self.keys.last() {
            Some(keys) => keys,
            None => self.keys.fetch(Arc::clone(&self.source)).await?,
        };
        // Start the credential renewal task lazily, and restart it if it has ended: a task ends
        // with its Tokio runtime, but an object store client may be created before a runtime and
        // outlive it.
        let mut renewing = self.renewing.lock().unwrap_or_else(PoisonError::into_inner);
        if renewing.as_ref().is_none_or(JoinHandle::is_finished) {
            *renewing = Some(tokio::spawn(self.keys.renew(Arc::downgrade(&self.source))));
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Source(Option<u8>);

    #[async_trait]
    impl CredentialProvider for Source {
        type Credential = u8;

        async fn get_credential(&self) -> object_store::Result<Arc<u8>> {
            let (store, source) = ("test", "500".into());
            (self.0.map(Arc::new)).ok_or(object_store::Error::Generic { store, source })
        }
    }

    #[tokio::test]
    async fn requests_get_the_last_good_keys_until_a_renewal_succeeds() {
        static KEYS: CachedCredentials<u8> = CachedCredentials::new();
        for (given, before, after) in [
            (None, None, None),
            (Some(1), Some(1), Some(1)),
            (None, Some(1), Some(1)),
            (Some(2), Some(1), Some(2)),
        ] {
            let provider =
                KEYS.renewed_by(&(Arc::new(Source(given)) as CloudCredentialProvider<u8>));
            assert_eq!(provider.get_credential().await.ok(), before.map(Arc::new));
            tokio::task::yield_now().await;
            assert_eq!(provider.get_credential().await.ok(), after.map(Arc::new));
        }
    }

    #[test]
    fn a_store_that_outlives_a_runtime_renews_its_keys_in_the_next() {
        static KEYS: CachedCredentials<u8> = CachedCredentials::new();
        let provider = KEYS.renewed_by(&(Arc::new(Source(Some(2))) as CloudCredentialProvider<u8>));
        for _ in 0..2 {
            *KEYS.0.write().unwrap() = Some(Arc::new(1));
            let renewed = crate::run(async {
                provider.get_credential().await.unwrap();
                tokio::task::yield_now().await;
                Ok(*provider.get_credential().await.unwrap())
            });
            assert_eq!(renewed, Ok(2));
        }
    }
}

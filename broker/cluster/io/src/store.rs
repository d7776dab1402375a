//! A common handle for a bucket or a PostgreSQL database, which can also open the other stores that
//! a cluster's records name.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::{Rc, Weak};

use bytes::Bytes;
use ring::digest::{SHA256, digest};
use vela_config::{Settings, is_database_url};
use vela_object_store::{Bucket, BucketClient, BucketStatus, Clock, ObjectStoreError};
use vela_object_store_io::{BucketStatusHandle, ObjectStoreBucket};
use vela_postgres::{JournalDatabase, PostgresConnectOptions};

/// A bucket or database of a cluster, bound to the runtime of one thread.
pub struct BucketOrDatabaseClient {
    kind: BucketOrDatabaseBackend,
    shared: Rc<BucketOrDatabaseSharedState>,
}

enum BucketOrDatabaseBackend {
    Bucket(Rc<ObjectStoreBucket>),
    Database(Rc<JournalDatabase>),
}

/// State shared by a bucket or database handle and all handles that were opened through it.
struct BucketOrDatabaseSharedState {
    settings: Settings,
    /// The databases of `journalUrl` and `metadataStoreUrl`, with their passwords.
    own: Option<PostgresConnectOptions>,
    of_metadata: Option<PostgresConnectOptions>,
    /// Whether databases are opened for reading even if they cannot commit writes. See
    /// [`JournalDatabase::for_inspection`].
    only_inspects: Cell<bool>,
    report: BucketStatusHandle,
    /// The storage bucket's client. It is reused because creating a client takes milliseconds to
    /// read certificates.
    storage: Rc<ObjectStoreBucket>,
    /// The open databases by URL, so that all users of a database share its connections.
    databases: RefCell<BTreeMap<String, Weak<JournalDatabase>>>,
}

pub(crate) fn locate(setting: &str, url: &str) -> Result<PostgresConnectOptions, ObjectStoreError> {
    PostgresConnectOptions::parse(url, |name| std::env::var(name).ok())
        .map_err(|cause| ObjectStoreError::Refused(format!("{setting} cannot be used: {cause}")))
}

/// Returns `journalUrl` in the form that the cluster record stores if it is a bucket other than
/// `storageUrl`, and an empty string otherwise.
pub(crate) fn journal_bucket_url(settings: &Settings) -> Result<String, ObjectStoreError> {
    let url = |text| {
        vela_object_store_io::connect_journal(settings, text).map(|it| it.0.report().status().url)
    };
    match settings.journal_url.as_deref() {
        Some(text) if !is_database_url(text) => {
            let own = url(text)?;
            Ok(if own == url("")? { String::new() } else { own })
        }
        _ => Ok(String::new()),
    }
}

impl BucketOrDatabaseClient {
    /// Opens the bucket of `storageUrl`.
    pub(crate) fn connect(settings: &Settings) -> Result<BucketClient<Self>, ObjectStoreError> {
        Self::new(settings, vela_object_store_io::connect(settings)?.0).map(BucketClient)
    }

    /// Opens the bucket of `storageUrl`, and counts its requests in `report`.
    pub(crate) fn counted_in(
        settings: &Settings,
        report: BucketStatusHandle,
    ) -> Result<Self, ObjectStoreError> {
        Self::new(
            settings,
            vela_object_store_io::connect(settings)?
                .0
                .counted_in(report),
        )
    }

    fn new(settings: &Settings, storage: ObjectStoreBucket) -> Result<Self, ObjectStoreError> {
        let url = settings
            .journal_url
            .as_deref()
            .filter(|it| is_database_url(it));
        let shared = Rc::new(BucketOrDatabaseSharedState {
            settings: settings.clone(),
            of_metadata: (settings.metadata_store_url.database())
                .map(|it| locate("metadataStoreUrl", it))
                .transpose()?,
            own: url.map(|it| locate("journalUrl", it)).transpose()?,
            only_inspects: Cell::new(false),
            report: storage.report(),
            storage: Rc::new(storage),
            databases: RefCell::default(),
        });
        Ok(Self {
            kind: BucketOrDatabaseBackend::Bucket(Rc::clone(&shared.storage)),
            shared,
        })
    }

    /// Returns the `BucketStatusHandle` that counts the requests to all buckets. Its URL is that of the storage
    /// bucket.
    pub(crate) fn report(&self) -> BucketStatusHandle {
        self.shared.report.clone()
    }

    /// Allows databases that are opened from now on to be read even if they cannot commit writes.
    pub(crate) fn only_inspect(&self) {
        self.shared.only_inspects.set(true);
    }

    pub(crate) fn is_versioned(&self) -> bool {
        matches!(&self.kind, BucketOrDatabaseBackend::Bucket(it) if it.is_versioned())
    }

    /// Returns `journalUrl` in the form that the cluster with this id records, or an empty string
    /// if it equals `storageUrl`.
    pub(crate) fn journal_url(&self, id: u64) -> Result<String, ObjectStoreError> {
        let Some(own) = self.shared.own.clone() else {
            return journal_bucket_url(&self.shared.settings);
        };
        // Include the storage URL, because a cluster restored from a copy of the bucket may have
        // the same id as the original.
        let hash = digest(
            &SHA256,
            format!("{id} {}", self.report().status().url).as_bytes(),
        );
        let number = hash
            .as_ref()
            .iter()
            .take(7)
            .fold(0, |sum, it| sum << 8 | i64::from(*it));
        Ok(own.of_cluster(number).to_string())
    }

    /// Runs the database's background maintenance and reports its status until the future is
    /// dropped. Does nothing for a bucket.
    pub(crate) async fn keep_tending(self) {
        if let BucketOrDatabaseBackend::Database(database) = &self.kind {
            database
                .maintenance_loop(|status| self.change_status(|it| it.database = Some(status)))
                .await;
        }
    }
}

impl BucketOrDatabaseSharedState {
    /// Returns the address in the settings of a database that a broker's write-ahead journal
    /// records under a different `url`. See [`Bucket::relocated`].
    fn relocated(&self, url: &str) -> Option<String> {
        let own = self.own.as_ref().or(self.of_metadata.as_ref())?;
        // A parse error can be ignored here, because it is reported when the URL is opened.
        let recorded =
            PostgresConnectOptions::recorded(url, |name| std::env::var(name).ok()).ok()?;
        let moved = recorded.moved_to(own).to_string();
        (recorded.with_access_of(own).to_string() != moved).then_some(moved)
    }

    fn database(&self, url: &str) -> Result<Rc<JournalDatabase>, ObjectStoreError> {
        let recorded = PostgresConnectOptions::recorded(url, |name| std::env::var(name).ok())
            .map_err(|cause| {
                ObjectStoreError::Refused(format!("a journal's URL cannot be used: {cause}"))
            })?;
        let location = (self.of_metadata.iter().chain(&self.own))
            .fold(recorded, PostgresConnectOptions::with_access_of);
        let mut databases = self.databases.borrow_mut();
        databases.retain(|_, it| it.strong_count() > 0);
        let known = databases.entry(location.to_string()).or_default();
        let database = known.upgrade().unwrap_or_else(|| {
            let mut database = JournalDatabase::new(location);
            if self.settings.journal_database_storage_replicated {
                database = database.with_replicated_storage();
            }
            if self.only_inspects.get() {
                database = database.for_inspection();
            }
            Rc::new(database)
        });
        *known = Rc::downgrade(&database);
        Ok(database)
    }
}

/// Evaluates the same expression for a bucket or a database.
macro_rules! either {
    ($store:expr, $it:ident => $call:expr) => {
        match &$store.kind {
            BucketOrDatabaseBackend::Bucket($it) => $call,
            BucketOrDatabaseBackend::Database($it) => $call,
        }
    };
}

impl Clock for BucketOrDatabaseClient {
    fn now_ms(&self) -> u64 {
        self.shared.report.now_ms()
    }

    fn wall_ms(&self) -> u64 {
        either!(self, it => it.wall_ms())
    }

    async fn sleep(&self, ms: u64) {
        either!(self, it => it.sleep(ms).await);
    }
}

// A default method would silently override a store's better implementation. The futures are boxed
// because they are nested in many other futures.
#[deny(clippy::missing_trait_methods)]
impl Bucket for BucketOrDatabaseClient {
    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.put(name, data, only_new)).await)
    }

    async fn put_pieces(
        &self,
        name: &str,
        pieces: &[Bytes],
        only_new: bool,
    ) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.put_pieces(name, pieces, only_new)).await)
    }

    async fn append(
        &self,
        name: &str,
        pieces: &[Bytes],
        earlier: &[String],
    ) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.append(name, pieces, earlier)).await)
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, ObjectStoreError> {
        either!(self, it => Box::pin(it.get(name, range)).await)
    }

    async fn get_range(
        &self,
        first: &str,
        last: &str,
        bytes_max: u64,
    ) -> Result<Vec<(String, Bytes)>, ObjectStoreError> {
        either!(self, it => Box::pin(it.get_range(first, last, bytes_max)).await)
    }

    async fn list(
        &self,
        folder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.list(folder, found)).await)
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.list_after(folder, after, found)).await)
    }

    async fn has(&self, name: &str) -> Result<bool, ObjectStoreError> {
        either!(self, it => Box::pin(it.has(name)).await)
    }

    async fn delete(&self, names: &[String]) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.delete(names)).await)
    }

    async fn delete_range(&self, folder: &str, before: &str) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.delete_range(folder, before)).await)
    }

    fn open(&self, url: &str) -> Result<Self, ObjectStoreError> {
        let shared = Rc::clone(&self.shared);
        let kind = if url.is_empty() {
            BucketOrDatabaseBackend::Bucket(Rc::clone(&shared.storage))
        } else if is_database_url(url) {
            BucketOrDatabaseBackend::Database(shared.database(url)?)
        } else {
            let bucket = vela_object_store_io::connect_journal(&shared.settings, url)?;
            BucketOrDatabaseBackend::Bucket(bucket.0.counted_in(self.report()).into())
        };
        Ok(Self { kind, shared })
    }

    fn relocated(&self, url: &str) -> Option<String> {
        self.shared.relocated(url)
    }

    async fn initialize(&self) -> Result<(), ObjectStoreError> {
        either!(self, it => Box::pin(it.initialize()).await)
    }

    fn reconnect(&self) {
        either!(self, it => it.reconnect());
    }

    fn note_damage(&self) {
        self.change_status(|it| it.checksum_errors += 1);
    }

    fn change_status(&self, change: impl FnOnce(&mut BucketStatus)) {
        self.shared.report.change(change);
    }
}

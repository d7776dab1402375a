//! [`Bucket`] over `object_store`: single attempts, which are counted, and given up when they are silent.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, PutMode, PutPayload, PutResult};
use url::Url;
use vela_config::Settings;
use vela_object_store::{Bucket, Clock, Error, Requests, Status, WHOLE_MAX};

use crate::amazon::is_directory_bucket;
use crate::blocking;
use crate::transport::{Connector, unless_silent};

/// Seconds for which a request may neither send nor receive a byte.
const SILENCE_SECONDS: u64 = 10;
/// Further ones for each MiB that moves unseen: through the buffers of the network, or in a call of the file system.
const SECONDS_PER_MIB: u64 = 8;
/// Bytes for which such time is given.
const UNSEEN_MAX: u64 = 16 << 20;
/// The silence of a store that works through many names: for a deletion, and for a list after one has been given up.
const BUSY_SECONDS: u64 = 60;
/// Names in a page of a list, in S3 and Google Cloud Storage.
const PAGE_NAMES: u64 = 1000;
/// Characters of an error that are kept: a server may answer with a whole page.
const ERROR_CHARS: usize = 500;

/// The status that the bucket's thread keeps and others read, and its clock.
#[derive(Clone, Debug)]
pub struct Report {
    status: Arc<Mutex<Status>>,
    started: Instant,
    /// How often any client has given up its connections to a store. Each thread has a pool, and they die together.
    reconnects: Arc<Mutex<BTreeMap<Url, u64>>>,
}

impl Report {
    pub(crate) fn new(status: Status) -> Self {
        Self {
            status: Arc::new(Mutex::new(status)),
            started: Instant::now(),
            reconnects: Arc::default(),
        }
    }

    fn reconnects(&self) -> MutexGuard<'_, BTreeMap<Url, u64>> {
        (self.reconnects.lock()).unwrap_or_else(PoisonError::into_inner)
    }

    /// Monotonic milliseconds since it was made.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Changes the status.
    pub fn change<T>(&self, change: impl FnOnce(&mut Status) -> T) -> T {
        let mut status = self.status.lock().unwrap_or_else(PoisonError::into_inner);
        status.now_ms = self.now_ms();
        change(&mut status)
    }

    /// The status now.
    pub fn status(&self) -> Status {
        self.change(|status| status.clone())
    }
}

/// See the module.
#[derive(Debug)]
pub struct Objects {
    store: Box<dyn ObjectStore>,
    /// The same store, for uploads whose payload is not hashed for the signature.
    unsigned: Option<Box<dyn ObjectStore>>,
    refuses_unsigned: AtomicBool,
    connector: Connector,
    url: Url,
    report: Report,
    /// The report's count at the last request.
    reconnects_seen: AtomicU64,
    /// Each upload under way has a clone.
    uploads: Arc<()>,
    has_slow_lists: AtomicBool,
    is_versioned: AtomicBool,
    others: Option<Others>,
}

/// The settings by which the other buckets of a cluster are opened. They have secrets, so they are not shown.
struct Others(Box<Settings>);

impl std::fmt::Debug for Others {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Others").finish_non_exhaustive()
    }
}

type Kind = fn(&mut Status) -> &mut Requests;

fn failed(error: &dyn std::error::Error) -> Error {
    Error::Failed(describe(error))
}

/// One line with an error and its causes.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(it) = cause {
        let more = it.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = it.source();
    }
    // The reason of S3 and Azure is in a document at the end.
    let field = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        Some(rest.split_once('<')?.0.to_owned())
    };
    if let Some((code, message)) = field("Code").zip(field("Message")) {
        text = format!("the server answered {code}: {message}");
    }
    let words: Vec<_> = text.split_whitespace().collect();
    words.join(" ").chars().take(ERROR_CHARS).collect()
}

/// The silence that is allowed while so many bytes move unseen.
fn seconds_for(bytes: u64) -> u64 {
    SILENCE_SECONDS + ((SECONDS_PER_MIB * bytes.min(UNSEEN_MAX)) >> 20)
}

/// Adds the names of the files below `dir`, which is `folder` of the bucket. Names that are not UTF-8 are not ours.
fn walk(dir: &std::path::Path, folder: &str, names: &mut Vec<String>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        // `object_store` has a `#` in the name of a file that it is writing.
        if let Some(name) = entry.file_name().to_str().filter(|it| !it.contains('#')) {
            match entry.file_type()?.is_dir() {
                true => walk(&entry.path(), &format!("{folder}/{name}"), names)?,
                false => names.push(format!("{folder}/{name}")),
            }
        }
    }
    Ok(())
}

impl Objects {
    pub(crate) fn new(
        store: Box<dyn ObjectStore>,
        connector: Connector,
        url: Url,
        report: Report,
    ) -> Self {
        Self {
            store,
            unsigned: None,
            refuses_unsigned: AtomicBool::new(false),
            connector,
            url,
            report,
            reconnects_seen: AtomicU64::new(0),
            uploads: Arc::default(),
            has_slow_lists: AtomicBool::new(false),
            is_versioned: AtomicBool::new(false),
            others: None,
        }
    }

    /// Lets [`Bucket::open`] reach the other buckets of the cluster with these settings.
    pub(crate) fn opening_by(self, settings: &Settings) -> Self {
        let others = Some(Others(settings.clone().into()));
        Self { others, ..self }
    }

    pub(crate) fn with_unsigned(self, unsigned: Option<Box<dyn ObjectStore>>) -> Self {
        Self { unsigned, ..self }
    }

    /// A bucket's policy may demand signed payloads, which shows only in a refusal.
    async fn upload(
        &self,
        path: &Path,
        data: PutPayload,
        mode: PutMode,
    ) -> object_store::Result<PutResult> {
        let is_refused = self.refuses_unsigned.load(Ordering::Relaxed);
        let Some(unsigned) = self.unsigned.as_ref().filter(|_| !is_refused) else {
            return self.store.put_opts(path, data, mode.into()).await;
        };
        match unsigned
            .put_opts(path, data.clone(), mode.clone().into())
            .await
        {
            Err(object_store::Error::PermissionDenied { .. }) => {}
            outcome => return outcome,
        }
        self.report.change(|status| status.puts.made += 1);
        let stored = self.store.put_opts(path, data, mode.into()).await?;
        if !self.refuses_unsigned.swap(true, Ordering::Relaxed) {
            tracing::info!(
                "{} has refused an unsigned payload, so uploads are signed, which takes more CPU",
                self.url
            );
        }
        Ok(stored)
    }

    /// Whether a write has shown that the bucket keeps what is deleted.
    pub fn is_versioned(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }

    /// What counts its requests.
    pub fn report(&self) -> Report {
        self.report.clone()
    }

    /// Has its requests counted with those of another client. Clients of the same store then reconnect together.
    #[must_use]
    pub fn counted_in(self, report: Report) -> Self {
        Self { report, ..self }
    }

    /// The names in a folder of a `file://` bucket; `None` for any other bucket. The list of `object_store` ends at the
    /// first file whose name no object can have.
    async fn list_directory(&self, folder: &str) -> Option<Result<Vec<String>, Error>> {
        let root = self
            .url
            .to_file_path()
            .ok()
            .filter(|_| self.is_directory())?;
        let (dir, folder, mut names) = (root.join(folder), folder.to_owned(), Vec::new());
        let listed = blocking(move || walk(&dir, &folder, &mut names).map(|()| names));
        Some(listed.await.map_err(|error| failed(&error)))
    }

    fn is_directory(&self) -> bool {
        self.url.scheme() == "file"
    }

    /// Gives a request up after so many seconds of silence. Whatever has ended its connection may have ended all.
    async fn within<T>(
        &self,
        seconds: impl Fn() -> u64,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let reconnects = *self.report.reconnects().get(&self.url).unwrap_or(&0);
        if self.reconnects_seen.swap(reconnects, Ordering::Relaxed) != reconnects {
            self.connector.reconnect();
        }
        let outcome = unless_silent(|| Duration::from_secs(seconds()), request).await;
        outcome.unwrap_or_else(|silence| {
            self.reconnect();
            Err(Error::Failed(format!(
                "no answer within {} s",
                silence.as_secs()
            )))
        })
    }

    /// Lists a folder, or its names after one, until `found` has had `most` names.
    async fn list_some(
        &self,
        folder: &str,
        after: Option<&str>,
        most: u64,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        let prefix = Path::from(folder);
        let mut objects = match after {
            Some(after) => self.store.list_with_offset(Some(&prefix), &after.into()),
            None => self.store.list(Some(&prefix)),
        };
        let seconds = match self.has_slow_lists.swap(false, Ordering::Relaxed) {
            true => BUSY_SECONDS,
            false => SILENCE_SECONDS,
        };
        let list = async {
            for names in 1..=most {
                let next = self
                    .within(|| seconds, async { Ok(objects.next().await) })
                    .await;
                match next.inspect_err(|_| self.has_slow_lists.store(true, Ordering::Relaxed))? {
                    Some(Ok(object)) => found(object.location.as_ref()),
                    Some(Err(error @ object_store::Error::InvalidPath { .. })) => {
                        let names =
                            async { self.list_directory(folder).await.ok_or(failed(&error))? };
                        self.within(|| BUSY_SECONDS, names)
                            .await?
                            .iter()
                            .for_each(|name| found(name));
                        break;
                    }
                    Some(Err(error)) => return Err(failed(&error)),
                    None => break,
                }
                if names % PAGE_NAMES == 0 && names < most {
                    self.report.change(|status| status.lists.made += 1);
                }
            }
            Ok(())
        };
        self.count(|it| &mut it.lists, list.await)
    }

    fn count<T>(&self, kind: Kind, outcome: Result<T, Error>) -> Result<T, Error> {
        self.report.change(|status| {
            kind(status).made += 1;
            kind(status).failed += u64::from(matches!(outcome, Err(Error::Failed(_))));
        });
        outcome
    }
}

impl Clock for Objects {
    fn now_ms(&self) -> u64 {
        self.report.now_ms()
    }

    fn wall_ms(&self) -> u64 {
        vela_system::wall_ms()
    }

    async fn sleep(&self, ms: u64) {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

impl Bucket for Objects {
    async fn put(&self, name: &str, data: Bytes, only_new: bool) -> Result<(), Error> {
        self.put_pieces(name, &[data], only_new).await
    }

    async fn put_pieces(&self, name: &str, pieces: &[Bytes], only_new: bool) -> Result<(), Error> {
        let data = PutPayload::from_iter(pieces.iter().cloned());
        let (path, bytes) = (Path::from(name), data.content_length() as u64);
        let mode = match only_new {
            true => PutMode::Create,
            false => PutMode::Overwrite,
        };
        // Uploads share the link, so each drains more slowly among others.
        let upload = Arc::clone(&self.uploads);
        let seconds = || seconds_for(bytes * (Arc::strong_count(&upload) as u64 - 1));
        let put = async {
            let request = self.upload(&path, data, mode);
            match self.within(seconds, async { Ok(request.await) }).await? {
                Ok(stored) => Ok(stored.version),
                Err(object_store::Error::AlreadyExists { source, .. }) if only_new => {
                    // S3's 412 comes wrapped. Its 409 comes bare, and only says that another write is under way.
                    let is_sure = self.url.scheme() != "s3" || source.is::<object_store::Error>();
                    match is_sure || self.has(name).await? {
                        true => Err(Error::Exists(name.to_owned())),
                        false => Err(failed(&*source)),
                    }
                }
                Err(error) => Err(failed(&error)),
            }
        };
        let version = self.count(|it| &mut it.puts, put.await)?;
        // Google gives every object a version.
        if version.is_some_and(|it| !matches!(&*it, "" | "null")) && self.url.scheme() != "gs" {
            self.is_versioned.store(true, Ordering::Relaxed);
        }
        self.report.change(|status| status.uploaded_bytes += bytes);
        Ok(())
    }

    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        let most = range.as_ref().map_or(WHOLE_MAX, |it| it.end - it.start);
        let start = range.as_ref().map(|it| it.start);
        let options = GetOptions {
            range: range.map(Into::into),
            ..GetOptions::default()
        };
        let get = async {
            let path = Path::from(name);
            let request = async { Ok(self.store.get_opts(&path, options).await) };
            match self.within(|| SILENCE_SECONDS, request).await? {
                Ok(found) if found.range.end - found.range.start > most => {
                    Err(Error::Damaged(name.to_owned()))
                }
                Ok(found) => {
                    let unseen =
                        u64::from(self.is_directory()) * (found.range.end - found.range.start);
                    let body = async { found.bytes().await.map_err(|error| failed(&error)) };
                    self.within(|| seconds_for(unseen), body).await
                }
                Err(object_store::Error::NotFound { .. }) => Err(Error::Absent(name.to_owned())),
                // The library has no kind of error for a range beyond the end, and each store has its own words.
                Err(error)
                    if start.is_some() && error.to_string().to_lowercase().contains("range") =>
                {
                    let options = GetOptions {
                        head: true,
                        ..GetOptions::default()
                    };
                    let head = async { Ok(self.store.get_opts(&path, options).await) };
                    match self.within(|| SILENCE_SECONDS, head).await? {
                        Ok(found) if Some(found.meta.size) <= start => {
                            Err(Error::Damaged(name.to_owned()))
                        }
                        _ => Err(failed(&error)),
                    }
                }
                Err(error) => Err(failed(&error)),
            }
        };
        let bytes = self.count(|it| &mut it.gets, get.await)?;
        (self.report).change(|status| status.downloaded_bytes += bytes.len() as u64);
        Ok(bytes)
    }

    async fn list(&self, folder: &str, found: &mut dyn FnMut(&str)) -> Result<(), Error> {
        self.list_some(folder, None, u64::MAX, found).await
    }

    async fn list_after(
        &self,
        folder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), Error> {
        self.list_some(folder, Some(after), u64::MAX, found).await
    }

    async fn has(&self, name: &str) -> Result<bool, Error> {
        match name.rsplit_once('/') {
            // Nothing answers in the place of a file system.
            _ if self.is_directory() => match self.get(name, None).await {
                Ok(_) | Err(Error::Damaged(_)) => Ok(true),
                Err(Error::Absent(_)) => Ok(false),
                Err(error) => Err(error),
            },
            Some((folder, _)) => {
                let (mut has, just_before) = (false, name.strip_suffix(|_| true));
                let mut found = |it: &str| has |= it == name;
                // A directory bucket lists its names in no order.
                let most = match self.url.host_str().is_some_and(is_directory_bucket) {
                    true => u64::MAX,
                    false => PAGE_NAMES,
                };
                self.list_some(folder, just_before, most, &mut found)
                    .await?;
                Ok(has)
            }
            None => {
                let list = async {
                    match self.store.list_with_delimiter(None).await {
                        Ok(top) => Ok(top.objects.iter().any(|it| it.location.as_ref() == name)),
                        // The store has answered, with a foreign name that the library cannot take.
                        Err(object_store::Error::InvalidPath { .. }) => Ok(false),
                        Err(error) => Err(failed(&error)),
                    }
                };
                self.count(|it| &mut it.lists, self.within(|| BUSY_SECONDS, list).await)
            }
        }
    }

    async fn delete(&self, names: &[String]) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|it| Ok(Path::from(&**it))).collect();
        let mut outcomes = self.store.delete_stream(stream::iter(paths).boxed());
        loop {
            let next = async {
                match outcomes.next().await {
                    Some(Ok(_) | Err(object_store::Error::NotFound { .. })) => Ok(true),
                    Some(Err(error)) => Err(failed(&error)),
                    None => Ok(false),
                }
            };
            match self.within(|| BUSY_SECONDS, next).await {
                Ok(true) => {}
                end => return self.count(|it| &mut it.deletes, end.map(drop)),
            }
        }
    }

    fn open(&self, url: &str) -> Result<Self, Error> {
        let refused = || Error::Refused(format!("cannot open the store {url:?}"));
        let Others(settings) = self.others.as_ref().ok_or_else(refused)?;
        Ok(crate::connect_journal(settings, url)?
            .0
            .counted_in(self.report()))
    }

    fn reconnect(&self) {
        let mut reconnects = self.report.reconnects();
        *reconnects.entry(self.url.clone()).or_default() += 1;
    }

    fn change_status(&self, change: impl FnOnce(&mut Status)) {
        self.report.change(change);
    }

    fn note_damage(&self) {
        self.report.change(|status| status.checksum_errors += 1);
    }
}

#[cfg(test)]
mod tests;

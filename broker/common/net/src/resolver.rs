//! The process-wide DNS resolver. It caches the last successful result for each name, so a DNS
//! outage does not break access to known hosts.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Maximum number of cached names. A new name evicts the least recently looked up name, or fails if
/// all names have a lookup in progress. Each name has at most one lookup, and so one thread, at a
/// time.
const NAMES_MAX: usize = 1024;

/// Maximum number of addresses cached per name. Further addresses are ignored.
const ADDRESSES_MAX: usize = 32;

/// Minimum interval between lookups of a name that has cached addresses.
const FRESH: Duration = Duration::from_secs(1);

/// How long to wait for a lookup before falling back to cached addresses, so that a working DNS
/// server always takes precedence.
const GRACE: Duration = Duration::from_millis(50);

/// Resolves a host name or IP address to at least one address, in the system's order. Needs a Tokio
/// runtime with timers.
///
/// # Errors
/// Returns the system's error if the name has never been resolved since the process started.
pub async fn resolve(host: &str) -> io::Result<Vec<IpAddr>> {
    static RESOLVER: LazyLock<CachingDnsResolver> =
        LazyLock::new(|| CachingDnsResolver::new(ask_system));
    match host.trim_matches(['[', ']']).parse() {
        Ok(address) => Ok(vec![address]),
        Err(_) => RESOLVER.resolve(host).await,
    }
}

fn ask_system(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|it| it.ip()).collect())
}

type DnsLookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

struct CachingDnsResolver {
    lookup: Arc<DnsLookupFn>,
    names: Mutex<BTreeMap<String, watch::Sender<DnsCacheEntry>>>,
}

#[derive(Default)]
struct DnsCacheEntry {
    addresses: Vec<IpAddr>,
    /// When the last DNS lookup of this name began.
    asked: Option<Instant>,
    is_pending: bool,
    /// The error of the last completed lookup, if it returned no address.
    failure: Option<String>,
}

impl DnsCacheEntry {
    /// Marks a lookup as started if one is due. If this returns true, the caller must perform the
    /// lookup.
    fn begin(&mut self) -> bool {
        let is_recent = self.asked.is_some_and(|at| at.elapsed() < FRESH);
        if self.is_pending || (is_recent && !self.addresses.is_empty()) {
            return false;
        }
        (self.asked, self.is_pending) = (Some(Instant::now()), true);
        true
    }

    fn end(&mut self, host: &str, outcome: io::Result<Vec<IpAddr>>) {
        self.is_pending = false;
        let error = match outcome {
            Ok(found) if found.is_empty() => "it has no address".to_owned(),
            Ok(mut found) => {
                found.truncate(ADDRESSES_MAX);
                (self.addresses, self.failure) = (found, None);
                return;
            }
            Err(error) => error.to_string(),
        };
        if self.failure.is_none() && !self.addresses.is_empty() {
            tracing::warn!(host, %error, "cannot resolve a name; its last addresses stay in use");
        }
        self.failure = Some(error);
    }
}

impl CachingDnsResolver {
    fn new(lookup: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static) -> Self {
        Self {
            lookup: Arc::new(lookup),
            names: Mutex::default(),
        }
    }

    async fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        let name = self.entry(host)?;
        if name.send_if_modified(DnsCacheEntry::begin) {
            self.look_up(host, &name);
        }
        let limit = {
            let name = name.borrow();
            name.asked.filter(|_| !name.addresses.is_empty())
        };
        let mut changes = name.subscribe();
        // Both results can be ignored: `name` keeps the channel open, and after a timeout the
        // cached addresses are used.
        let ended = async { drop(changes.wait_for(|it| !it.is_pending).await) };
        match limit {
            Some(asked) => timeout_at(asked + GRACE, ended).await.unwrap_or(()),
            None => ended.await,
        }
        let found = name.borrow();
        if found.addresses.is_empty() {
            let cause = found.failure.as_deref().unwrap_or_default();
            return Err(io::Error::other(format!("cannot resolve {host}: {cause}")));
        }
        Ok(found.addresses.clone())
    }

    fn entry(&self, host: &str) -> io::Result<watch::Sender<DnsCacheEntry>> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(host) {
            let idle = names.iter().filter(|(_, name)| !name.borrow().is_pending);
            let oldest = idle.min_by_key(|(_, name)| name.borrow().asked);
            let Some(oldest) = oldest.map(|(host, _)| host.clone()) else {
                let text = format!("cannot resolve {host}: {NAMES_MAX} lookups have no answer yet");
                return Err(io::Error::other(text));
            };
            names.remove(&oldest);
        }
        Ok(names.entry(host.to_owned()).or_default().clone())
    }

    /// Starts a lookup on a dedicated thread. A Tokio blocking task would delay the runtime's
    /// shutdown.
    fn look_up(&self, host: &str, name: &watch::Sender<DnsCacheEntry>) {
        let work = {
            let (lookup, host, name) = (Arc::clone(&self.lookup), host.to_owned(), name.clone());
            move || {
                let outcome = lookup(&host);
                name.send_modify(|name| name.end(&host, outcome));
            }
        };
        let thread = std::thread::Builder::new().name("vela-dns".into());
        if let Err(error) = thread.spawn(work) {
            name.send_modify(|name| name.end(host, Err(error)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_good_addresses_serve_while_dns_is_silent_or_wrong() {
        let (dns, answers) = std::sync::mpsc::channel();
        let answers = Mutex::new(answers);
        let resolver =
            CachingDnsResolver::new(move |_| answers.lock().unwrap().recv().unwrap_or(Ok(vec![])));
        let [old, new] = [1, 2].map(|last| vec![IpAddr::from([127, 0, 0, last])]);
        let unknown = || Err(io::Error::other("unknown"));
        dns.send(unknown()).unwrap();
        let error = resolver.resolve("a").await.unwrap_err();
        assert_eq!(error.to_string(), "cannot resolve a: unknown");
        dns.send(Ok(old.clone())).unwrap();
        assert_eq!(resolver.resolve("a").await.unwrap(), old);
        let name = resolver.entry("a").unwrap();
        for answer in [unknown(), Ok(vec![]), Ok(new.clone())] {
            name.send_modify(|name| name.asked = None);
            assert_eq!(resolver.resolve("a").await.unwrap(), old);
            dns.send(answer).unwrap();
            name.subscribe()
                .wait_for(|it| !it.is_pending)
                .await
                .unwrap();
        }
        assert_eq!(resolver.resolve("a").await.unwrap(), new);
    }

    #[tokio::test]
    async fn a_full_table_forgets_the_name_that_was_looked_up_longest_ago() {
        let resolver = CachingDnsResolver::new(|_| Ok(vec![IpAddr::from([127, 0, 0, 1])]));
        for number in (0..=NAMES_MAX).rev() {
            resolver.resolve(&number.to_string()).await.unwrap();
        }
        let names = resolver.names.lock().unwrap();
        assert_eq!(names.len(), NAMES_MAX);
        assert!(!names.contains_key(&NAMES_MAX.to_string()));
    }
}

//! The basic authentication provider: user name and password.
//!
//! Password hashes are slow by design, and unauthenticated clients control how many are computed. A
//! single thread with a bounded queue therefore computes all hashes, and sleeps after each wrong
//! password. A correct password is cached together with the client's address, so that client no
//! longer needs the thread, and no other address can guess against the cache. A wrong password is cached
//! too, so that clients that keep retrying it do not delay other logins.

use super::htpasswd::HtpasswdFile;
use super::{AuthFailureReason, VerifiedIdentity, crypto, identity, lock, source};
use crate::unauthenticated::source_of;
use crossbeam_channel::{Receiver, Sender, bounded};
use ring::hmac;
use rustix::time::{ClockId, clock_gettime};
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::oneshot;
use vela_config::Settings;
use vela_system::stalls::{MonitoredTaskKind, STALLS};

/// Maximum number of queued password checks, in total and per address. Further clients are told to
/// retry.
const QUEUE: usize = 256;
pub(super) const QUEUE_PER_ADDRESS: usize = 16;
/// Maximum password length in bytes, the same as in `htpasswd`. The cost of SHA crypt grows with
/// the square of the length.
const PASSWORD_MAX: usize = 256;
/// Maximum number of successful logins, and of failed ones, that are cached to avoid hashing their
/// passwords again. At the limit, that cache is cleared.
const REMEMBERED: usize = 4096;
/// After a wrong password, the hashing thread sleeps for this multiple of the CPU time used, so
/// that guessing gets at most a quarter of one CPU.
const REST: u32 = 3;

pub(super) struct BasicAuthProvider {
    queue: Sender<PasswordCheckRequest>,
    state: Arc<Mutex<BasicAuthState>>,
    /// A random HMAC key for the digests (fingerprints) of cached logins, so that they are
    /// meaningless outside this process.
    fingerprint_key: hmac::Key,
}

#[derive(Default)]
struct BasicAuthState {
    waiting: HashMap<IpAddr, usize>,
    /// The fingerprints of verified logins, each covering the address, user and password.
    verified: HashSet<Vec<u8>>,
    /// The fingerprints of failed logins. They are kept apart, so that they evict no verified login.
    refused: HashSet<Vec<u8>>,
}

struct PasswordCheckRequest {
    user: Arc<str>,
    password: String,
    /// The client address whose limit on queued password checks this check counts toward. All
    /// addresses in an IPv6 /64 share one limit.
    peer: IpAddr,
    fingerprint: Vec<u8>,
    verdict: oneshot::Sender<bool>,
}

impl BasicAuthProvider {
    pub(super) fn new(settings: &Settings) -> Result<Self, String> {
        let conf = settings.basic_auth_conf.expose();
        let file =
            source::read(conf.ok_or("the basic provider needs basicAuthConf, an htpasswd file")?)
                .and_then(HtpasswdFile::parse)
                .map_err(|cause| format!("basicAuthConf: {cause}"))?;
        Self::start(move |user, password| file.verify(user, password.as_bytes()))
    }

    /// Starts the thread that checks passwords with `is_right`. The thread exits when the provider
    /// is dropped.
    pub(super) fn start(
        is_right: impl Fn(&str, &str) -> bool + Send + 'static,
    ) -> Result<Self, String> {
        let (queue, checks) = bounded(QUEUE);
        let state = Arc::new(Mutex::default());
        let shared = Arc::clone(&state);
        std::thread::Builder::new()
            .name("vela-passwords".to_owned())
            .spawn(move || check_all(&checks, &shared, is_right))
            .map_err(|error| format!("cannot start the thread that checks passwords: {error}"))?;
        let fingerprint_key = hmac::Key::new(hmac::HMAC_SHA256, &crypto::random(32)?);
        Ok(Self {
            queue,
            state,
            fingerprint_key,
        })
    }

    pub(super) async fn verify(
        &self,
        data: &[u8],
        peer: IpAddr,
    ) -> Result<VerifiedIdentity, AuthFailureReason> {
        let pair = str::from_utf8(data)
            .ok()
            .and_then(|text| text.split_once(':'));
        let (user, password) = pair
            .filter(|(_, password)| password.len() <= PASSWORD_MAX)
            .ok_or(AuthFailureReason::Malformed)?;
        let identity = identity(user, None)?;
        let fingerprint = hmac::sign(
            &self.fingerprint_key,
            format!("{peer} {user}:{password}").as_bytes(),
        );
        if let Some(is_right) = lock(&self.state).verdict(fingerprint.as_ref()) {
            return is_right
                .then_some(identity)
                .ok_or(AuthFailureReason::WrongPassword);
        }
        let (verdict, answer) = oneshot::channel();
        self.enqueue(PasswordCheckRequest {
            user: Arc::clone(&identity.role),
            password: password.to_owned(),
            peer: source_of(peer),
            fingerprint: fingerprint.as_ref().to_vec(),
            verdict,
        })?;
        match answer.await {
            Ok(true) => Ok(identity),
            _ => Err(AuthFailureReason::WrongPassword),
        }
    }

    fn enqueue(&self, check: PasswordCheckRequest) -> Result<(), AuthFailureReason> {
        let (peer, mut state) = (check.peer, lock(&self.state));
        let waiting = state.waiting.get(&peer).copied().unwrap_or(0);
        if waiting >= QUEUE_PER_ADDRESS || self.queue.try_send(check).is_err() {
            return Err(AuthFailureReason::Overloaded);
        }
        state.waiting.insert(peer, waiting + 1);
        Ok(())
    }
}

fn check_all(
    checks: &Receiver<PasswordCheckRequest>,
    state: &Mutex<BasicAuthState>,
    is_right: impl Fn(&str, &str) -> bool,
) {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    for check in checks {
        let _activity = STALLS.watch(MonitoredTaskKind::this_thread());
        let began = cpu_time();
        // While the check was queued, the same login may have been checked, or the client may have
        // disconnected.
        let known = lock(state).verdict(&check.fingerprint);
        let is_wanted = !check.verdict.is_closed();
        let verdict = known.or_else(|| is_wanted.then(|| is_right(&check.user, &check.password)));
        lock(state).finish(check.peer, check.fingerprint, verdict);
        let right = verdict == Some(true);
        let _ = check.verdict.send(right);
        if !right {
            std::thread::sleep(cpu_time().saturating_sub(began) * REST);
        }
    }
}

impl BasicAuthState {
    fn verdict(&self, fingerprint: &[u8]) -> Option<bool> {
        let is_right = self.verified.contains(fingerprint);
        (is_right || self.refused.contains(fingerprint)).then_some(is_right)
    }

    fn finish(&mut self, peer: IpAddr, fingerprint: Vec<u8>, verdict: Option<bool>) {
        if let Some(waiting @ 2..) = self.waiting.remove(&peer) {
            self.waiting.insert(peer, waiting - 1);
        }
        let cache = match verdict {
            Some(true) => &mut self.verified,
            Some(false) => &mut self.refused,
            None => return,
        };
        if cache.len() >= REMEMBERED {
            cache.clear();
        }
        cache.insert(fingerprint);
    }
}

//! Selects the etcd member and the connection for each request.
//!
//! Idempotent requests are hedged: a new attempt runs concurrently with the earlier ones, and the
//! first response wins. A dead connection therefore costs little time, and a slow connection can
//! still succeed.

use super::credentials::EtcdCredentials;
use super::link::{EtcdConnection, EtcdTimeouts};
use super::messages::EtcdRequest;
use futures_util::future::{Either, select};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper::http::Uri;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use vela_cluster::store::CoordinationStoreError;
use vela_net::TcpDialer;

/// If no response has arrived after this time, the request is also sent to the next etcd member and
/// on a new connection.
const PATIENCE: Duration = Duration::from_millis(400);

/// Upper bound for the delay before a duplicate request is sent. A slow etcd member gets twice its
/// last response time before a new connection is opened.
const PATIENCE_MAX: Duration = Duration::from_secs(2);

/// A response, and the connection on which it arrived.
type EtcdCallResult<C> =
    Result<(<C as EtcdRequest>::Response, Arc<EtcdConnection>), CoordinationStoreError>;

/// All etcd members. Each member has at most one connection that accepts new requests.
#[derive(Debug)]
pub(super) struct EtcdMemberPool {
    all: Vec<EtcdMember>,
    /// The index of the member to try first, which is the last member that responded.
    preferred: AtomicUsize,
}

impl EtcdMemberPool {
    pub(super) fn new(origins: &[Uri], credentials: &Arc<EtcdCredentials>) -> Self {
        let member = |origin: &Uri| {
            let (host, port) = (origin.host(), origin.port_u16());
            EtcdMember {
                origin: origin.clone(),
                credentials: Arc::clone(credentials),
                dialer: TcpDialer::new(host.unwrap_or_default(), port.unwrap_or_default()).into(),
                state: Mutex::default(),
            }
        };
        Self {
            all: origins.iter().map(member).collect(),
            preferred: AtomicUsize::new(0),
        }
    }

    /// Sends the request to one member after another until a member responds or rejects the
    /// request.
    pub(super) async fn ask<C: EtcdRequest + Clone>(
        &self,
        call: C,
        limits: EtcdTimeouts,
    ) -> EtcdCallResult<C> {
        let first = self.preferred.load(Ordering::Relaxed);
        let all = self.all.iter().enumerate().cycle();
        let mut unasked = all.skip(first).take(self.all.len());
        let (mut asked, mut failures) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some((index, member)) = unasked.next() {
                let attempt = member.ask(call.clone(), limits);
                asked.push(async move { (index, attempt.await) });
            }
            match timeout(PATIENCE, asked.next()).await {
                Ok(Some((_, Err(CoordinationStoreError::Unavailable(cause))))) => {
                    failures.push(cause)
                }
                Ok(Some((index, answer))) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return answer;
                }
                Ok(None) => return Err(CoordinationStoreError::Unavailable(failures.join("; "))),
                Err(_) => {}
            }
        }
    }

    /// Sends the request to all members concurrently.
    pub(super) fn ask_each<C: EtcdRequest + Clone>(
        &self,
        call: C,
        limits: EtcdTimeouts,
    ) -> FuturesUnordered<impl Future<Output = EtcdCallResult<C>>> {
        self.all
            .iter()
            .map(|member| member.ask(call.clone(), limits))
            .collect()
    }
}

/// One etcd endpoint URL. If its host name resolves to several servers, new connections rotate
/// through them.
#[derive(Debug)]
struct EtcdMember {
    origin: Uri,
    credentials: Arc<EtcdCredentials>,
    /// Locked while connecting, so that concurrent requests share the new connection.
    dialer: tokio::sync::Mutex<TcpDialer>,
    state: Mutex<EtcdMemberState>,
}

#[derive(Debug, Default)]
struct EtcdMemberState {
    link: Option<Arc<EtcdConnection>>,
    /// The latency of the last response.
    round_trip: Duration,
}

impl EtcdMember {
    fn state(&self) -> MutexGuard<'_, EtcdMemberState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the request on the current connection, and also on a second connection if the first
    /// attempt fails or is slow.
    async fn ask<C: EtcdRequest + Clone>(
        &self,
        call: C,
        limits: EtcdTimeouts,
    ) -> EtcdCallResult<C> {
        let link = self.link(None, limits).await?;
        let mut first = pin!(self.ask_on(Arc::clone(&link), call.clone(), limits));
        let second = pin!(async {
            let other = self.link(Some(&link), limits).await?;
            self.ask_on(other, call, limits).await
        });
        let patience = (2 * self.state().round_trip).clamp(PATIENCE, PATIENCE_MAX);
        let early = match limits.is_large {
            true => {
                link.progress()
                    .with_idle_timeout(patience, &mut first)
                    .await
            }
            false => timeout(patience, &mut first).await.ok(),
        };
        let (answer, other) = match early {
            Some(answer) => (answer, Either::Left(second)),
            None => select(first, second).await.factor_first(),
        };
        match answer {
            Err(CoordinationStoreError::Unavailable(_)) => other.await,
            answer => answer,
        }
    }

    async fn ask_on<C: EtcdRequest + Clone>(
        &self,
        link: Arc<EtcdConnection>,
        call: C,
        limits: EtcdTimeouts,
    ) -> EtcdCallResult<C> {
        let began = Instant::now();
        let response = link.ask(call, limits).await?;
        self.state().round_trip = began.elapsed();
        Ok((response, link))
    }

    /// Returns the current connection, or opens a new connection if the current one is broken or is
    /// `except`.
    async fn link(
        &self,
        except: Option<&Arc<EtcdConnection>>,
        limits: EtcdTimeouts,
    ) -> Result<Arc<EtcdConnection>, CoordinationStoreError> {
        let fits = |link: &Arc<EtcdConnection>| {
            link.is_usable() && except.is_none_or(|it| !Arc::ptr_eq(it, link))
        };
        let current = || self.state().link.clone().filter(fits);
        if let Some(link) = current() {
            return Ok(link);
        }
        let late = |_| {
            CoordinationStoreError::Unavailable(format!(
                "{}: the connection attempt timed out",
                self.origin
            ))
        };
        let mut dialer = timeout(limits.silence, self.dialer.lock())
            .await
            .map_err(late)?;
        if let Some(link) = current() {
            return Ok(link);
        }
        let link = Box::pin(EtcdConnection::connect(
            &mut dialer,
            &self.origin,
            &self.credentials,
        ));
        let link = Arc::new(link.await?);
        self.state().link = Some(Arc::clone(&link));
        Ok(link)
    }
}

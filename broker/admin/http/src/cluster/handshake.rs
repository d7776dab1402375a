//! Mutual authentication of brokers: an HTTP upgrade on the web port, in which both brokers prove
//! that they know the cluster secret.
//!
//! 1. The caller sends a nonce and a signature of that nonce.
//! 2. The called broker responds with 101 and its own nonce, and signs both nonces.
//! 3. The caller also signs both nonces, so a recorded request cannot be replayed.
//!
//! A signature is an HMAC that also covers the handshake step and the called broker's id, so it
//! cannot be relayed to another broker. The secret itself is never sent. The connection then
//! switches to HTTP/2, with routes that clients cannot reach.

use super::HttpServerClusterView;
use super::peers::PeerBrokerClient;
use crate::server::{ConnectionPermit, UnauthenticatedConnGuard};
use crate::{ApiState, response};
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::BoxFuture;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::error::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use vela_client::TlsOptions;
use vela_config::Settings;
use vela_engine::cluster::{BrokerId, ClusterBroker};
use vela_net::{LastReceiveTime, TcpDialer};
use vela_security::unauthenticated::TIMEOUT;

const PATH: &str = "/vela/peer";
const PROTOCOL: &str = "vela-peer/1";
/// The HTTP header that carries a nonce and a signature, in base64.
const PROOF: &str = "x-vela-peer-proof";
/// Length of a nonce, and of a signature, in bytes.
const SIZE: usize = 32;

pub(crate) type BoxedError = Box<dyn Error + Send + Sync>;
type HandshakeNonce = [u8; SIZE];

#[derive(Clone, Copy)]
enum PeerHandshakeStep {
    Call = 1,
    Accept = 2,
    Confirm = 3,
}

/// The handshake data that both brokers sign, with the signing key.
struct HandshakeTranscript {
    key: hmac::Key,
    called: BrokerId,
    nonces: Vec<u8>,
}

impl HandshakeTranscript {
    fn new(cluster: &HttpServerClusterView, called: BrokerId) -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &cluster.secret),
            called,
            nonces: Vec::new(),
        }
    }

    fn text(&self, step: PeerHandshakeStep) -> Vec<u8> {
        let called = self.called.to_be_bytes();
        [PROTOCOL.as_bytes(), &[step as u8], &called, &self.nonces].concat()
    }

    fn sign(&self, step: PeerHandshakeStep) -> hmac::Tag {
        hmac::sign(&self.key, &self.text(step))
    }

    /// Verifies a signature in constant time.
    fn is_signed(&self, step: PeerHandshakeStep, signature: &[u8]) -> bool {
        hmac::verify(&self.key, &self.text(step), signature).is_ok()
    }

    /// Adds a fresh nonce to the transcript, and returns the value for the [`PROOF`] header.
    fn prove(&mut self, step: PeerHandshakeStep) -> Result<String, BoxedError> {
        let mut nonce = HandshakeNonce::default();
        let drawn = SystemRandom::new().fill(&mut nonce);
        drawn.map_err(|_| "the operating system's random number generator failed")?;
        self.nonces.extend(nonce);
        Ok(BASE64_STANDARD.encode([&nonce, self.sign(step).as_ref()].concat()))
    }

    /// Adds the peer's nonce to the transcript, and verifies the peer's signature.
    fn is_proven(&mut self, step: PeerHandshakeStep, headers: &HeaderMap) -> bool {
        let proof = headers.get(PROOF);
        let proof = proof.and_then(|text| BASE64_STANDARD.decode(text).ok());
        let parts = proof.as_deref().and_then(|it| it.split_at_checked(SIZE));
        parts.is_some_and(|(nonce, signature)| {
            self.nonces.extend(nonce);
            self.is_signed(step, signature)
        })
    }
}

/// Connects to a peer's web port and performs the handshake. Uses TLS if the peer has a TLS port.
pub(super) async fn connect(
    cluster: &HttpServerClusterView,
    peer: &ClusterBroker,
    settings: &Settings,
    progress: &LastReceiveTime,
) -> Result<Upgraded, BoxedError> {
    let host = peer.service.advertised.as_deref().unwrap_or_default();
    let port = match peer.web_port_tls {
        0 => peer.web_port,
        port => port,
    };
    let socket = progress.track(TcpDialer::new(host, port).connect().await?);
    if peer.web_port_tls == 0 {
        return upgrade(cluster, peer, socket).await;
    }
    let tls = tls_options(settings).connector()?;
    let stream = tls.connect(socket, host).await.map_err(|error| {
        format!("{error}; its certificate must be for that name, and trusted by brokerClientTrustCertsFilePath")
    })?;
    upgrade(cluster, peer, stream).await
}

/// Returns TLS options with the CA certificates that the broker trusts as a client, and no client
/// certificate.
pub(crate) fn trusted(settings: &Settings) -> TlsOptions {
    let own = settings.broker_client_trust_certs_file_path.as_ref();
    match own.or(settings.tls_trust_certs_file_path.as_ref()) {
        Some(path) => TlsOptions::new().trust_certs_file(path),
        None => TlsOptions::new(),
    }
}

/// Returns the TLS options for connecting to a peer. The files are read for each connection, so
/// renewed certificates take effect.
fn tls_options(settings: &Settings) -> TlsOptions {
    let mut options = trusted(settings);
    if settings.tls_require_trusted_client_cert_on_connect
        && let Some(certificate) = &settings.tls_certificate_file_path
        && let Some(key) = &settings.tls_key_file_path
    {
        options = options.client_certificate(certificate, key);
    }
    options
}

async fn upgrade(
    cluster: &HttpServerClusterView,
    peer: &ClusterBroker,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<Upgraded, BoxedError> {
    let mut transcript = HandshakeTranscript::new(cluster, peer.id);
    let request = Request::get(PATH)
        .header(header::HOST, &peer.name)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, PROTOCOL)
        .header(PROOF, transcript.prove(PeerHandshakeStep::Call)?)
        .body(Body::empty())?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS
            || !transcript.is_proven(PeerHandshakeStep::Accept, response.headers())
        {
            return Err(
                format!("another process is using its port, and responds with {status}").into(),
            );
        }
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await?);
        stream
            .write_all(transcript.sign(PeerHandshakeStep::Confirm).as_ref())
            .await?;
        stream.flush().await?;
        Ok::<_, BoxedError>(stream.into_inner())
    };
    let driven = async { Ok(connection.with_upgrades().await?) };
    tokio::try_join!(exchange, driven).map(|(stream, ())| stream)
}

/// The function that serves an authenticated peer connection.
type PeerConnectionHandler = fn(ApiState, hyper::upgrade::Upgraded) -> BoxFuture<'static, ()>;

/// Handles handshake requests from peer brokers, and passes all other requests to `next`.
pub(super) async fn accept(
    api: ApiState,
    request: Request,
    next: Next,
    serve: PeerConnectionHandler,
) -> Response {
    let refuse = |status, text| {
        (
            [(header::CONNECTION, "close")],
            response::reason(status, text),
        )
            .into_response()
    };
    if let Some(peers) = api.peers.clone().filter(|_| request.uri().path() == PATH) {
        let text = "This path is for the brokers of the cluster";
        return admit(api, &peers, request, serve)
            .unwrap_or_else(|| refuse(StatusCode::FORBIDDEN, text));
    }
    next.run(request).await
}

fn admit(
    api: ApiState,
    peers: &PeerBrokerClient,
    mut request: Request,
    serve: PeerConnectionHandler,
) -> Option<Response> {
    let mut transcript = HandshakeTranscript::new(&peers.cluster, peers.cluster.current_map().me);
    if !transcript.is_proven(PeerHandshakeStep::Call, request.headers()) {
        return None;
    }
    let proof = match transcript.prove(PeerHandshakeStep::Accept) {
        Ok(proof) => proof,
        Err(error) => return Some(response::internal(&error.to_string())),
    };
    request
        .extensions()
        .get::<UnauthenticatedConnGuard>()?
        .complete();
    let permit = request.extensions().get::<ConnectionPermit>().cloned();
    let upgraded = hyper::upgrade::on(&mut request);
    let confirmed = async move {
        // Hold the connection permit only during the handshake. An authenticated peer does not
        // count toward the client connection limit.
        let _permit = permit;
        let (mut stream, mut signature) = (TokioIo::new(upgraded.await?), [0; SIZE]);
        stream.read_exact(&mut signature).await?;
        match transcript.is_signed(PeerHandshakeStep::Confirm, &signature) {
            true => Ok::<_, BoxedError>(stream.into_inner()),
            false => Err("the signature is wrong".into()),
        }
    };
    tokio::spawn(async move {
        let confirmed = tokio::time::timeout(TIMEOUT, confirmed).await;
        match confirmed.unwrap_or_else(|late| Err(late.into())) {
            Ok(stream) => serve(api, stream).await,
            Err(error) => tracing::debug!(%error, "the handshake of a peer has failed"),
        }
    });
    let headers = [
        ("connection", "upgrade"),
        ("upgrade", PROTOCOL),
        (PROOF, &proof),
    ];
    Some((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

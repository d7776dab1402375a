//! Authentication of one connection: from the accepted socket to CONNECTED, and the refresh of credentials that expire.
//!
//! While a CONNECT is being verified the session takes no frames and its socket is not read. A refresh does not hold
//! up traffic. Every state but [`SessionAuthStage::Valid`] has a deadline, at which the connection is closed.

use std::sync::Arc;

use vela_proto::{self as proto, BaseCommand, ServerError, base_command::Type};

use super::{ConnectionStage, PerCoreSessions, Session};
use crate::access::authentication::{AuthError, AuthRequest, Credentials, VerifiedIdentity};
use crate::admin::web_login;
use crate::base::error_code;
use crate::base::principal::{PeerCertificate, Principal};
use crate::base::time::Now;
use crate::context::{ConnId, EngineContext};
use crate::message::ClientSessionRef;
use crate::wire::reply;
use vela_base::invariant::broken;

/// Maximum time from accepting a connection to sending CONNECTED, in milliseconds. Slower
/// connections are closed.
const HANDSHAKE_MS: u64 = 10_000;
/// Maximum number of PINGs and PONGs before CONNECT. One more closes the connection, so that PONG
/// responses cannot pile up.
const PINGS: u8 = 8;
/// Maximum size of the credentials in one command, in bytes. Longer credentials are rejected
/// without verification.
const CREDENTIALS_MAX: usize = 32 << 10;
/// Time from the expiry of a token to sending AUTH_CHALLENGE, in milliseconds. OAuth2 clients count
/// a token's lifetime from when they received it, and would answer an immediate challenge with the
/// same token.
const CHALLENGE_DELAY_MS: u64 = 2000;
/// The placeholder original principal that Pulsar's WebSocket proxy sends. It means that the
/// connection acts on its own behalf.
const WEBSOCKET_PROXY: &str = "__websocket_dummy_original_principle";

enum SessionAuthStage {
    /// Waiting for CONNECT.
    Accepted {
        certificate: Option<PeerCertificate>,
        pings: u8,
    },
    /// The peer's own credentials are being verified.
    VerifyingPeer {
        original: Option<ProxiedClient>,
        claims_proxy: bool,
    },
    /// The credentials that a proxy has forwarded are being verified.
    VerifyingOriginal {
        proxy: VerifiedIdentity,
    },
    Valid,
    /// Waiting for AUTH_RESPONSE.
    Challenged,
    /// The AUTH_RESPONSE is being verified.
    Refreshing,
}

/// The client behind a proxy.
enum ProxiedClient {
    /// The proxy names the client's role, and is trusted.
    Named(Arc<str>),
    /// The proxy forwards the client's credentials, which decide the role.
    Forwarded(Credentials),
    /// Pulsar's WebSocket proxy names no client. Only its own role counts, whether or not that is one of `proxyRoles`.
    Itself,
}

/// The authentication state of a session, which exists only if authentication is enabled.
pub(super) struct SessionAuthState {
    state: SessionAuthStage,
    /// The deadline of the current authentication stage, or the time of the next check for
    /// credential expiry, in monotonic milliseconds.
    due: Option<u64>,
    /// Whether the client supports refreshing its credentials through AUTH_CHALLENGE.
    can_refresh: bool,
    principal: Option<Principal>,
    /// The identity whose credentials an AUTH_CHALLENGE refreshes: the peer's own, or that of the
    /// client whose credentials a proxy forwards.
    refreshable: Option<VerifiedIdentity>,
    /// Expiry of a proxy's own credentials. Pulsar's proxy passes challenges on, so these cannot be refreshed.
    proxy_expires_ms: Option<u64>,
}

impl SessionAuthState {
    /// Returns the time at which the client must be challenged for fresh credentials, in Unix
    /// milliseconds.
    fn challenge_ms(&self) -> Option<u64> {
        let expires = self.refreshable.as_ref()?.expires_ms?;
        Some(expires.saturating_add(CHALLENGE_DELAY_MS))
    }

    /// Enters [`SessionAuthStage::Valid`]. Expiry is checked when it is expected, and at intervals in case the wall clock jumps.
    fn watch_expiry(&mut self, cx: &EngineContext, now: Now) {
        let interval = cx.settings.authentication_refresh_check_ms;
        let first = self
            .challenge_ms()
            .into_iter()
            .chain(self.proxy_expires_ms)
            .min();
        self.state = SessionAuthStage::Valid;
        self.due = first
            .filter(|_| interval > 0)
            .map(|at| now.ms + at.saturating_sub(now.wall_ms).min(interval));
    }
}

impl Session {
    /// Returns the authenticated principal. On a connected session, `None` means that
    /// authentication is disabled.
    pub(super) fn principal(&self) -> Option<&Principal> {
        self.authentication.as_ref()?.principal.as_ref()
    }

    /// Counts a PING or PONG before CONNECT. True if there were too many.
    pub(super) fn pings_too_often(&mut self) -> bool {
        match self.authentication.as_mut().map(|auth| &mut auth.state) {
            Some(SessionAuthStage::Accepted { pings, .. }) => {
                *pings += 1;
                *pings > PINGS
            }
            _ => false,
        }
    }

    /// Starts the verification of a CONNECT's credentials, or answers it at once if authentication is off.
    pub(super) fn authenticate(&mut self, cx: &mut EngineContext, connect: &proto::CommandConnect) {
        let Some(auth) = &mut self.authentication else {
            return self.connected(cx);
        };
        let SessionAuthStage::Accepted { certificate, .. } = &mut auth.state else {
            broken!("a session takes a second CONNECT");
            return self.conn.close(cx);
        };
        if self.conn.local == web_login::LOCAL_ADDRESS {
            // On a connection from the broker's own HTTP server, that server has verified the
            // credentials, and ends the connection when they expire.
            let Some(principal) = web_login::decode(connect.auth_data()) else {
                broken!("the HTTP server connects without a principal");
                return self.conn.close(cx);
            };
            (auth.state, auth.due, auth.principal) =
                (SessionAuthStage::Valid, None, Some(principal));
            return self.connected(cx);
        }
        let named = connect.original_principal();
        let forwarded = connect.original_auth_data().as_bytes();
        if connect.auth_data().len() + named.len() + forwarded.len() > CREDENTIALS_MAX {
            return self.refuse_size(cx);
        }
        let credentials = Credentials {
            method: connect.auth_method_name().to_owned(),
            data: connect.auth_data().to_vec(),
            certificate: certificate.take(),
        };
        let original = if named.trim().is_empty() {
            None
        } else if named == WEBSOCKET_PROXY
            && forwarded.is_empty()
            && connect.proxy_version().is_empty()
        {
            // A client's role may have the placeholder's name. The proxy that forwards such a client
            // sends its credentials or a proxy version, and the WebSocket proxy sends neither.
            Some(ProxiedClient::Itself)
        } else if cx.settings.authenticate_original_auth_data {
            Some(ProxiedClient::Forwarded(Credentials {
                method: connect.original_auth_method().to_owned(),
                data: forwarded.to_vec(),
                // The connection's certificate is the proxy's, and proves nothing about its client.
                certificate: None,
            }))
        } else {
            Some(ProxiedClient::Named(named.into()))
        };
        let flags = connect.feature_flags.as_ref();
        auth.can_refresh = flags.is_some_and(|flags| flags.supports_auth_refresh());
        auth.state = SessionAuthStage::VerifyingPeer {
            original,
            claims_proxy: !connect.proxy_version().is_empty(),
        };
        self.conn.stage = ConnectionStage::Authenticating;
        self.verify(cx, credentials);
    }

    /// Handles an AUTH_RESPONSE command. An unsolicited response closes the connection.
    pub(super) fn auth_response(
        &mut self,
        cx: &mut EngineContext,
        answer: Option<proto::CommandAuthResponse>,
    ) {
        let Some(proto::AuthData {
            auth_method_name: Some(method),
            auth_data: Some(data),
        }) = answer.and_then(|answer| answer.response)
        else {
            return self.conn.protocol_error(cx);
        };
        let Some(state @ SessionAuthStage::Challenged) =
            self.authentication.as_mut().map(|auth| &mut auth.state)
        else {
            let text = "No authentication is in progress on this connection";
            let error = ServerError::AuthenticationError;
            self.conn.send_error(cx, reply::NO_REQUEST, error, text);
            return self.conn.protocol_error(cx);
        };
        if method.len() + data.len() > CREDENTIALS_MAX {
            return self.refuse_size(cx);
        }
        *state = SessionAuthStage::Refreshing;
        let credentials = Credentials {
            method,
            data: data.to_vec(),
            certificate: None,
        };
        self.verify(cx, credentials);
    }

    fn verify(&self, cx: &mut EngineContext, credentials: Credentials) {
        cx.effects.authentications.push(AuthRequest {
            session: self.conn.me,
            peer: self.conn.peer.address.ip(),
            credentials,
        });
    }

    /// Continues the handshake or refresh after the credentials were verified successfully.
    fn verified(&mut self, cx: &mut EngineContext, identity: VerifiedIdentity, now: Now) {
        let Some(auth) = &mut self.authentication else {
            broken!("credentials were verified although authentication is off");
            return self.conn.close(cx);
        };
        let proxies = &cx.settings.proxy_roles;
        let role = Arc::clone(&identity.role);
        auth.principal = match std::mem::replace(&mut auth.state, SessionAuthStage::Valid) {
            SessionAuthStage::VerifyingPeer {
                original: Some(ProxiedClient::Forwarded(credentials)),
                ..
            } => {
                auth.state = SessionAuthStage::VerifyingOriginal { proxy: identity };
                return self.verify(cx, credentials);
            }
            SessionAuthStage::VerifyingPeer {
                claims_proxy: true, ..
            } if !proxies.allows(&role) => {
                let text = "Must not set proxyVersion without connecting as a ProxyRole.";
                return self.refuse_connection(cx, ServerError::AuthorizationError, text);
            }
            SessionAuthStage::VerifyingPeer {
                original: Some(ProxiedClient::Named(original)),
                ..
            } => {
                auth.proxy_expires_ms = identity.expires_ms;
                proxies.principal(role, Some(original))
            }
            SessionAuthStage::VerifyingPeer {
                original: Some(ProxiedClient::Itself),
                ..
            } => {
                auth.refreshable = Some(identity);
                Some(Principal::new(role))
            }
            SessionAuthStage::VerifyingPeer { original: None, .. } => {
                auth.refreshable = Some(identity);
                proxies.principal(role, None)
            }
            SessionAuthStage::VerifyingOriginal { proxy } => {
                auth.proxy_expires_ms = proxy.expires_ms;
                auth.refreshable = Some(identity);
                proxies.principal(proxy.role, Some(role))
            }
            SessionAuthStage::Refreshing => {
                // Producers and consumers were authorized for the old role, so it must not change.
                return match auth.refreshable.replace(identity) {
                    Some(old) if old.role == role => auth.watch_expiry(cx, now),
                    _ => self.conn.close(cx),
                };
            }
            SessionAuthStage::Accepted { .. }
            | SessionAuthStage::Valid
            | SessionAuthStage::Challenged => {
                broken!("credentials were verified that the session has not handed out");
                return self.conn.close(cx);
            }
        };
        if auth.principal.is_none() {
            return self.refuse_connection(cx, ServerError::AuthorizationError, "Invalid roles.");
        }
        auth.watch_expiry(cx, now);
        self.holds.reading = true;
        self.connected(cx);
        // Report the connection as resumed even if it is throttled for another reason, so that the
        // runtime lifts its limits for unauthenticated clients.
        cx.effects.resumed.push(self.conn.id);
    }

    fn refuse_size(&mut self, cx: &mut EngineContext) {
        let text =
            format!("Failed to authenticate: credentials may have {CREDENTIALS_MAX} bytes at most");
        self.refuse_connection(cx, ServerError::AuthenticationError, &text);
    }

    pub(super) fn refuse_connection(
        &mut self,
        cx: &mut EngineContext,
        error: ServerError,
        text: &str,
    ) {
        super::refusals::of_connection(self, cx, (error, text));
        self.conn.send_error(cx, reply::NO_REQUEST, error, text);
        self.conn.close(cx);
    }

    /// Handles an authentication timeout or a credential expiry that is due. Returns the time of
    /// the next check, if one was scheduled.
    pub(super) fn check_authentication(&mut self, cx: &mut EngineContext, now: Now) -> Option<u64> {
        let auth = self
            .authentication
            .as_mut()
            .filter(|_| self.conn.stage != ConnectionStage::Closing)?;
        auth.due.take_if(|due| *due <= now.ms)?;
        let passed = |at: Option<u64>| at.is_some_and(|at| at <= now.wall_ms);
        let expired = passed(auth.challenge_ms());
        if !matches!(auth.state, SessionAuthStage::Valid)
            || passed(auth.proxy_expires_ms)
            || expired && !auth.can_refresh
        {
            self.conn.close(cx);
            return None;
        }
        if !expired {
            auth.watch_expiry(cx, now);
            return auth.due;
        }
        let deadline = now.ms + cx.settings.authentication_refresh_check_ms;
        (auth.state, auth.due) = (SessionAuthStage::Challenged, Some(deadline));
        self.conn.send(cx, &challenge(self.conn.peer.version));
        Some(deadline)
    }
}

/// The request for fresh credentials. Only tokens expire.
fn challenge(protocol_version: i32) -> BaseCommand {
    BaseCommand {
        auth_challenge: Some(proto::CommandAuthChallenge {
            server_version: None,
            challenge: Some(proto::AuthData {
                auth_method_name: Some("token".to_owned()),
                auth_data: Some("PulsarAuthRefresh".into()),
            }),
            protocol_version: Some(protocol_version),
        }),
        ..reply::base(Type::AuthChallenge)
    }
}

impl PerCoreSessions {
    /// Requires a session that was just accepted to authenticate.
    pub(crate) fn require_authentication(&mut self, conn_id: ConnId, now: Now) {
        let Some(session) = self.get(conn_id) else {
            return broken!("{conn_id:?} was just accepted and has no session");
        };
        let deadline = now.ms + HANDSHAKE_MS;
        session.authentication = Some(Box::new(SessionAuthState {
            state: SessionAuthStage::Accepted {
                certificate: None,
                pings: 0,
            },
            due: Some(deadline),
            can_refresh: false,
            principal: None,
            refreshable: None,
            proxy_expires_ms: None,
        }));
        self.timers.set(deadline, conn_id);
    }

    /// Keeps the peer's certificate until CONNECT, if authentication is on.
    pub(crate) fn peer_certificate(&mut self, conn_id: ConnId, shown: PeerCertificate) {
        if let Some(session) = self.get(conn_id)
            && let Some(auth) = &mut session.authentication
            && let SessionAuthStage::Accepted { certificate, .. } = &mut auth.state
        {
            *certificate = Some(shown);
        }
    }

    pub(crate) fn is_authenticated(&mut self, conn_id: ConnId) -> bool {
        self.get(conn_id).is_some_and(|session| {
            session.authentication.is_none() || session.principal().is_some()
        })
    }

    /// Handles the outcome of verifying a session's credentials. The client may have disconnected
    /// or timed out meanwhile.
    pub(super) fn authenticated(
        &mut self,
        cx: &mut EngineContext,
        target: ClientSessionRef,
        outcome: Result<VerifiedIdentity, AuthError>,
        now: Now,
    ) {
        let Some(session) = self
            .find(target)
            .filter(|session| session.conn.stage != ConnectionStage::Closing)
        else {
            return;
        };
        match outcome {
            Ok(identity) => session.verified(cx, identity, now),
            Err(AuthError::Refused) => {
                let text = "Failed to authenticate";
                session.refuse_connection(cx, ServerError::AuthenticationError, text);
            }
            Err(AuthError::Unavailable) => {
                let text = "Credentials cannot be verified at the moment; try again";
                session.refuse_connection(cx, error_code::TEMPORARY, text);
            }
        }
        if let Some(due) = session.authentication.as_ref().and_then(|auth| auth.due) {
            let conn_id = session.conn.id;
            self.timers.set(due, conn_id);
        }
    }
}

//! The thread that verifies the credentials of binary protocol connections, to keep that work off
//! the cores.

use super::error::StartError;
use super::post::CpuCoreMailboxes;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::Semaphore;
use vela_config::Settings;
use vela_engine::authentication::{AuthError, AuthRequest, VerifiedIdentity};
use vela_engine::message::ClientSessionRef;
use vela_engine::{CpuCoreMessage, Engine, EngineMessage, Now, PerCoreBrokerEngine};
use vela_security::authentication::Authenticator;

/// Maximum number of in-flight verifications across all cores. Further clients get
/// `ServiceNotReady`.
const IN_FLIGHT: usize = 2048;
/// Delay before retrying to send a result to a core whose mailbox was full.
pub(super) const RETRY: Duration = Duration::from_millis(5);

/// A core's handle to the credential verification thread.
#[derive(Clone)]
pub(super) struct CredentialVerifier {
    pub(super) authenticator: Arc<Authenticator>,
    runtime: Handle,
    in_flight: Arc<Semaphore>,
    post: Arc<CpuCoreMailboxes<EngineMessage>>,
}

impl CredentialVerifier {
    /// Loads the authentication providers and starts the thread, which runs until the process
    /// exits. Returns `None` if authentication is disabled.
    pub(super) fn start(
        settings: &Settings,
        post: &Arc<CpuCoreMailboxes<EngineMessage>>,
    ) -> Result<Option<Self>, StartError> {
        if !settings.authentication_enabled {
            return Ok(None);
        }
        let authenticator = Authenticator::new(settings).map_err(StartError::Authentication)?;
        let fail = |cause| StartError::System {
            what: "cannot start the authentication thread",
            cause,
        };
        let runtime = Builder::new_current_thread()
            .enable_time()
            .build()
            .map_err(fail)?;
        let verifier = Self {
            authenticator: Arc::new(authenticator),
            runtime: runtime.handle().clone(),
            in_flight: Arc::new(Semaphore::new(IN_FLIGHT)),
            post: Arc::clone(post),
        };
        std::thread::Builder::new()
            .name("vela-auth".to_owned())
            .spawn(move || {
                vela_system::lower_thread_priority(vela_system::ThreadNiceness::Unauthenticated);
                runtime.block_on(vela_system::stalls::heartbeat());
            })
            .map_err(fail)?;
        Ok(Some(verifier))
    }

    /// Submits an engine's pending authentication requests. Returns whether there were any.
    pub(super) fn carry_out(&self, engine: &mut Engine, now: Now) -> bool {
        let requests = std::mem::take(&mut engine.effects().authentications);
        let any = !requests.is_empty();
        for AuthRequest {
            session,
            peer,
            credentials,
        } in requests
        {
            let Ok(permit) = Arc::clone(&self.in_flight).try_acquire_owned() else {
                self.authenticator.count_overload();
                engine.mail(
                    session.core,
                    mail(session, Err(AuthError::Unavailable)),
                    now,
                );
                continue;
            };
            let (authenticator, post) = (Arc::clone(&self.authenticator), Arc::clone(&self.post));
            self.runtime.spawn(async move {
                let mut mail = mail(session, authenticator.verify(&[credentials], peer).await);
                while let Err(back) = post.send(session.core, session.core, mail) {
                    mail = back;
                    tokio::time::sleep(RETRY).await;
                }
                drop(permit);
            });
        }
        any
    }
}

fn mail(
    session: ClientSessionRef,
    outcome: Result<VerifiedIdentity, AuthError>,
) -> Vec<EngineMessage> {
    vec![CpuCoreMessage::Authenticated { session, outcome }.into()]
}

//! A simulated token provider. A token is `ROLE`, or `ROLE@EXPIRY` in milliseconds of the wall clock. The token `wrong`
//! is refused, and `unavailable` cannot be verified.

use vela_engine::authentication::{AuthError, Credentials, VerifiedIdentity};
use vela_engine::{CpuCoreMessage, PerCoreBrokerEngine as _};

use super::World;

impl World {
    /// Verifies all pending credentials and sends the results to their sessions.
    pub fn verify_credentials(&mut self) {
        for request in std::mem::take(&mut self.authentications) {
            let (session, outcome) = (
                request.session,
                verify(&request.credentials, self.now.wall_ms),
            );
            let core = &mut self.cores[usize::from(session.core)];
            let mail = vec![CpuCoreMessage::Authenticated { session, outcome }.into()];
            core.engine.mail(session.core, mail, self.now);
            core.awake = true;
        }
    }
}

fn verify(credentials: &Credentials, wall_ms: u64) -> Result<VerifiedIdentity, AuthError> {
    let token = String::from_utf8_lossy(&credentials.data);
    let (role, expiry) = token.split_once('@').unwrap_or((&token, ""));
    let expires_ms = expiry.parse().ok();
    match role {
        "unavailable" => Err(AuthError::Unavailable),
        "" | "wrong" => Err(AuthError::Refused),
        _ if credentials.method != "token" || expires_ms.is_some_and(|at| at <= wall_ms) => {
            Err(AuthError::Refused)
        }
        _ => Ok(VerifiedIdentity {
            role: role.into(),
            expires_ms,
        }),
    }
}

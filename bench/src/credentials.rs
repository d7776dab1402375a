//! The process-wide TLS configuration and authentication provider. Both are set once, before the
//! first connection.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::rustls::ClientConfig;
use vela_client::AuthProvider;
use vela_client::cli::Security;
use vela_codec::encode;
use vela_proto::base_command::Type;
use vela_proto::{AuthData, BaseCommand, CommandAuthResponse};

use crate::error::{BenchErrorContext as _, Result, fail};

static TLS: OnceLock<Arc<ClientConfig>> = OnceLock::new();
static AUTH: OnceLock<(Box<dyn AuthProvider>, Runtime)> = OnceLock::new();

/// Sets up TLS and authentication from the command-line flags, reading the files that they name.
pub(crate) fn install(flags: &Security) -> Result<()> {
    let connector = flags
        .tls()
        .connector()
        .context(|| "cannot set up TLS".into())?;
    TLS.get_or_init(|| connector.config());
    let doing = || "cannot set up authentication".into();
    if let Some(provider) = flags.auth().context(doing)? {
        let runtime = Builder::new_current_thread().build().context(doing)?;
        AUTH.get_or_init(|| (provider, runtime));
    }
    Ok(())
}

pub(crate) fn tls() -> Result<Arc<ClientConfig>> {
    TLS.get()
        .cloned()
        .map_or_else(|| fail("this command does not speak TLS"), Ok)
}

/// Returns the credentials for a CONNECT or a challenge, which are empty without authentication.
/// Blocks while a token is fetched.
pub(crate) fn auth_data(challenge: Option<Bytes>) -> Result<AuthData> {
    let Some((provider, runtime)) = AUTH.get() else {
        return Ok(AuthData::default());
    };
    let data = runtime.block_on(match challenge {
        Some(challenge) => provider.challenge(challenge),
        None => provider.data(),
    });
    Ok(AuthData {
        auth_method_name: Some(provider.method().to_owned()),
        auth_data: Some(data.context(|| "cannot get credentials".into())?),
    })
}

/// Answers an AUTH_CHALLENGE.
pub(crate) fn answer(command: BaseCommand, out: &mut BytesMut) -> Result<()> {
    let challenge = command
        .auth_challenge
        .and_then(|body| body.challenge?.auth_data);
    let response = BaseCommand {
        r#type: Type::AuthResponse as i32,
        auth_response: Some(CommandAuthResponse {
            response: Some(auth_data(Some(challenge.unwrap_or_default()))?),
            ..CommandAuthResponse::default()
        }),
        ..BaseCommand::default()
    };
    encode::command(&response, out);
    Ok(())
}

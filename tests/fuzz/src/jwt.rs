//! JSON Web Tokens. The input is presented as a token, and then signed as a header and claims with a line end between them, so that
//! the checks after the signature are reached.

use std::net::Ipv4Addr;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use ring::hmac;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use vela_config::{Settings, definition};
use vela_engine::authentication::{Credentials, VerifiedIdentity};
use vela_security::authentication::Authenticator;

const KEY: [u8; 32] = [1; 32];
const OTHER_KEY: [u8; 32] = [2; 32];
const AUDIENCE: &str = "vela";

static PROVIDER: LazyLock<(Authenticator, Runtime)> = LazyLock::new(|| {
    let key = format!("data:;base64,{}", BASE64_STANDARD.encode(KEY));
    let mut settings = Settings::default();
    for (name, value) in [
        ("authenticationProviders", "token"),
        ("tokenSecretKey", &key),
        ("tokenAudienceClaim", "aud"),
        ("tokenAudience", AUDIENCE),
    ] {
        assert!(definition(name).unwrap().set(&mut settings, value));
    }
    let runtime = Builder::new_current_thread().enable_time().build().unwrap();
    (Authenticator::new(&settings).unwrap(), runtime)
});

/// Only a token with the broker's signature is accepted, and only for the role and the audience that it names.
pub fn run(data: &[u8]) {
    assert!(verify(data).is_none());
    let mut parts = data.splitn(2, |byte| *byte == b'\n');
    let (Some(header), Some(claims)) = (parts.next(), parts.next()) else {
        return;
    };
    let Some(identity) = verify(&sign(header, claims, &KEY)) else {
        return;
    };
    assert!(verify(&sign(header, claims, &OTHER_KEY)).is_none());
    let field = |json: &[u8], name: &str| {
        let object: Value = serde_json::from_slice(json).unwrap();
        object.get(name).cloned().unwrap_or_default()
    };
    assert_eq!(field(header, "alg"), "HS256");
    assert_eq!(field(claims, "sub"), *identity.role);
    assert!(!identity.role.contains(char::is_control));
    assert_eq!(
        identity.expires_ms.is_none(),
        field(claims, "exp").is_null()
    );
    match field(claims, "aud") {
        Value::Array(audiences) => assert!(audiences.contains(&AUDIENCE.into())),
        audience => assert_eq!(audience, AUDIENCE),
    }
}

fn sign(header: &[u8], claims: &[u8], key: &[u8]) -> Vec<u8> {
    let encode = |part: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(part);
    let message = format!("{}.{}", encode(header), encode(claims));
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes());
    format!("{message}.{}", encode(signature.as_ref())).into_bytes()
}

fn verify(token: &[u8]) -> Option<VerifiedIdentity> {
    let (authenticator, runtime) = &*PROVIDER;
    let presented = [Credentials {
        method: "token".into(),
        data: token.to_vec(),
        certificate: None,
    }];
    let verified = authenticator.verify(&presented, Ipv4Addr::LOCALHOST.into());
    runtime.block_on(verified).ok()
}

//! Unit tests of the authentication providers. Signatures from other implementations, certificates
//! and OpenID are tested end to end in `tests/python`.

#![allow(clippy::unwrap_used, clippy::indexing_slicing)]

use super::algorithm::JwtAlgorithm;
use super::basic::{BasicAuthProvider, QUEUE_PER_ADDRESS};
use super::htpasswd::HtpasswdFile;
use super::keys::{SigningKey, VerifyingKey, generate_pair};
use super::token::TokenAuthProvider;
use super::*;
use base64::prelude::*;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};
use std::task::{Context, Poll, Waker};

const SECRET: [u8; 32] = [0xfb; 32];

fn provider(change: impl FnOnce(&mut Settings)) -> TokenAuthProvider {
    let mut settings = Settings {
        token_secret_key: BASE64_STANDARD.encode(SECRET).into(),
        ..Settings::default()
    };
    change(&mut settings);
    TokenAuthProvider::new(&settings).unwrap()
}

fn signed(claims: &Value) -> Vec<u8> {
    SigningKey::Secret(SECRET.into())
        .sign(None, claims)
        .unwrap()
        .into()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_token_proves_its_role_exactly_between_its_times(
        role in "\\PC{1,40}", from in 0..20u64, until in 0..20u64, skew in 0..3u64, second in 1..20u64, early in 0..2u64
    ) {
        let provider = provider(|settings| settings.token_allowed_clock_skew_seconds = skew);
        let token = signed(&json!({ "sub": role, "nbf": from, "exp": until }));
        let (now, end) = (second * 1000 - early, (until + skew) * 1000);
        let valid = (from.saturating_sub(skew) * 1000..end).contains(&now);
        let expected = valid.then(|| VerifiedIdentity { role: role.into(), expires_ms: Some(end) });
        prop_assert_eq!(provider.verify(&token, now).ok(), expected);
    }

    #[test]
    fn no_change_to_a_token_goes_unnoticed(role in "[a-z]{1,9}", at: Index, cut in 0..3usize, put in "[ -~]{0,2}") {
        let token = signed(&json!({ "sub": role }));
        let at = at.index(token.len() + 1);
        let changed = [&token[..at], put.as_bytes(), &token[token.len().min(at + cut)..]].concat();
        prop_assert_eq!(provider(|_| {}).verify(&changed, 0).is_ok(), changed == token);
    }

    #[test]
    fn arbitrary_bytes_are_no_token_key_or_certificate(bytes: Vec<u8>) {
        prop_assert!(provider(|_| ()).verify(&bytes, 0).is_err());
        prop_assert!(VerifyingKey::public(&bytes).is_err());
        let certificate = vela_engine::principal::PeerCertificate(bytes.into());
        prop_assert!(certificate::verify(Some(&certificate)).is_err());
    }
}

#[test]
fn claims_are_read_strictly() {
    let provider = provider(|settings| {
        settings.token_auth_claim = "roles".to_owned();
        settings.token_audience_claim = Some("aud".to_owned());
        settings.token_audience = Some("vela".to_owned());
    });
    for (claim, value, expected) in [
        ("roles", json!(["first", "second"]), Ok("first")),
        ("roles", json!([]), Err(AuthFailureReason::MissingClaim)),
        ("roles", json!(""), Err(AuthFailureReason::InvalidRole)),
        ("roles", json!(7), Err(AuthFailureReason::InvalidRole)),
        (
            "roles",
            json!("two\nlines"),
            Err(AuthFailureReason::InvalidRole),
        ),
        ("sub", json!(["list"]), Err(AuthFailureReason::Malformed)),
        ("aud", json!(["other", "vela"]), Ok("app")),
        ("aud", json!("other"), Err(AuthFailureReason::WrongAudience)),
        ("exp", json!("1"), Err(AuthFailureReason::Malformed)),
        ("exp", json!(-1), Err(AuthFailureReason::Expired)),
        ("exp", json!(u64::MAX), Ok("app")),
        ("nbf", json!("9"), Err(AuthFailureReason::Malformed)),
    ] {
        let mut claims = json!({ "roles": "app", "aud": "vela" });
        claims[claim] = value;
        let role = provider
            .verify(&signed(&claims), 5000)
            .map(|identity| identity.role);
        assert_eq!(role, expected.map(Into::into), "{claims}");
    }
}

#[test]
fn a_public_key_is_not_taken_for_a_secret() {
    for algorithm in [JwtAlgorithm::ES256, JwtAlgorithm::ES384] {
        let (private, public) = generate_pair(algorithm).unwrap();
        let key = VerifyingKey::public(&public).unwrap();
        let failure = |signer: SigningKey| {
            let token = signer.sign(None, &json!({})).unwrap();
            jwt::VerifiedClaims::verify(token.as_bytes(), &key, 0, 0).err()
        };
        assert_eq!(failure(SigningKey::Private(private)), None);
        assert_eq!(
            failure(SigningKey::Secret(public)),
            Some(AuthFailureReason::WrongAlgorithm)
        );
        let other = generate_pair(algorithm).unwrap().0;
        assert_eq!(
            failure(SigningKey::Private(other)),
            Some(AuthFailureReason::WrongSignature)
        );
    }
}

#[test]
fn a_published_key_verifies_tokens_only_if_its_operations_allow_it() {
    for (operations, usable) in [
        (json!(null), true),
        (json!(["verify"]), true),
        (json!(["encrypt", "verify"]), true),
        (json!(["encrypt"]), false),
        (json!([]), false),
        (json!("verify"), false),
    ] {
        let jwk = json!({ "kty": "RSA", "n": "AQAB", "e": "AQAB", "key_ops": operations });
        assert_eq!(VerifyingKey::jwk(&jwk).is_some(), usable, "{jwk}");
    }
}

#[test]
fn keys_are_read_in_all_of_pulsars_forms_but_not_guessed() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, SECRET).unwrap();
    let (path, base64) = (file.path().display(), BASE64_STANDARD.encode(SECRET));
    for form in [
        format!("file://{path}"),
        format!("file:{path}"),
        path.to_string(),
        format!("data:;base64,{base64}"),
        format!("data:application/octet-stream;base64,{base64}"),
        base64.clone(),
        BASE64_URL_SAFE_NO_PAD.encode(SECRET),
    ] {
        assert_eq!(source::read(&form).unwrap(), SECRET, "{form}");
    }
    for form in [
        format!("data:base64,{base64}"),
        format!("{base64}!"),
        "/not/here/at/all".repeat(3),
        "secrets/pulsar/production/tokens/signing/signkeyfile".to_owned(),
        "production-pulsar-token-signing-secret-key-v2026".to_owned(),
        "PRODUCTION_PULSAR_TOKEN_SIGNING_SECRET_KEY_V2026".to_owned(),
    ] {
        assert!(!source::read(&form).unwrap_err().contains(&base64));
    }
}

/// The hashes were made by `openssl passwd` and the C library's `crypt`.
#[test]
fn every_hash_of_htpasswd_is_checked() {
    let hashes = [
        "$apr1$r31$3Jr/OufxvCcjqHcgolB301",
        "abofVgkFPB1ls",
        "$2y$04$abcdefghijklmnopqrstuu7govE5p0NSk1WUEk5C2Qm3hpPC6VJ66",
        "$5$rounds=1000$salt$Q4e0e8u24siBwJvWNtfAdZNgmO74BrT.NuqSgsQVVN7",
        "$6$rounds=1000$salt$3vBeMoIBCZmJ4eCcMIwvPNc95YGEiwXRFVnraFjhWt/VML2.nZZw92Zhc3JUEybKd5kZ1u70KaxHApHj3Ghyd.",
    ];
    let long = (
        "$apr1$abcdefgh$EJvhw845MtIPi.xyhIm.Y/",
        "a password of more than sixteen bytes",
    );
    for (hash, password) in hashes
        .map(|hash| (hash, "pass:word"))
        .into_iter()
        .chain([long])
    {
        let file = HtpasswdFile::parse(format!("# users\r\n\r\nann:{hash}\r\n").into()).unwrap();
        assert!(file.verify("ann", password.as_bytes()), "{hash}");
        assert!(!file.verify("bob", password.as_bytes()), "{hash}");
        for wrong in ["", "\0", "Pass:word", &"ü".repeat(128)] {
            assert!(!file.verify("ann", wrong.as_bytes()), "{hash}");
        }
    }
    let error = HtpasswdFile::parse("\nann:in-the-clear".into())
        .err()
        .unwrap();
    assert!(
        error.contains("line 2") && !error.contains("clear"),
        "{error}"
    );
}

#[test]
fn wrong_passwords_from_one_address_lock_nobody_else_out() {
    let (_gate, closed) = crossbeam_channel::bounded::<()>(0);
    let basic =
        BasicAuthProvider::start(move |_, password| password == "right" || closed.recv().is_ok())
            .unwrap();
    let [here, beside, there] = ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"]
        .map(|text| text.parse::<IpAddr>().unwrap());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime.block_on(basic.verify(b"ann:right", here)).unwrap();

    let mut waiting = Vec::new();
    let mut attempt = |data: &'static [u8], peer| {
        let mut future = Box::pin(basic.verify(data, peer));
        let outcome = future
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()));
        waiting.push(future);
        outcome.map(Result::err)
    };
    for _ in 0..QUEUE_PER_ADDRESS {
        assert_eq!(attempt(b"ann:wrong", here), Poll::Pending);
    }
    assert_eq!(
        attempt(b"ann:wrong", beside),
        Poll::Ready(Some(AuthFailureReason::Overloaded))
    );
    assert_eq!(
        attempt(b"ann:right", here),
        Poll::Ready(None),
        "it is remembered"
    );
    assert_eq!(
        attempt(b"ann:right", there),
        Poll::Pending,
        "another address gets a place in the queue"
    );
}

#[test]
fn a_wrong_password_that_is_retried_is_hashed_once() {
    let (hashed, hashes) = crossbeam_channel::unbounded();
    let is_right = move |_: &str, password: &str| hashed.send(()).is_ok() && password == "right";
    let basic = BasicAuthProvider::start(is_right).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let login = |data| runtime.block_on(basic.verify(data, IpAddr::from([192, 0, 2, 1])));
    for _ in 0..10 {
        assert_eq!(
            login(b"ann:wrong").err(),
            Some(AuthFailureReason::WrongPassword)
        );
    }
    assert!(login(b"ann:right").is_ok());
    assert_eq!(hashes.len(), 2);
}

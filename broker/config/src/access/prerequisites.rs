//! What each security setting needs in order to take effect. An operator who gives such a setting
//! expects protection, so the broker does not start without that prerequisite.

use self::Prerequisite::{
    AudienceClaim, Authentication, Authorization, HttpsPort, Nothing, Provider, SoleKey, TlsPort,
};
use super::{binds, has_forgotten_port, has_provider, is_flag_or_variable, provider};
use crate::endpoints::{HTTPS, PULSAR_TLS};
use crate::groups::position;
use crate::{DEFINITIONS, Definition, Settings};

/// The only `authorizationProvider` that Vela has. Pulsar's stock files name it.
pub const AUTHORIZATION_PROVIDER: &str =
    "org.apache.pulsar.broker.authorization.PulsarAuthorizationProvider";

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Prerequisite {
    Nothing,
    Authentication,
    Authorization,
    /// An entry of `authenticationProviders`.
    Provider(&'static str),
    AudienceClaim,
    /// No `tokenSecretKey`, which would take precedence.
    SoleKey,
    TlsPort,
    HttpsPort,
}

/// The prerequisite of each security setting: that of the first row that names it. A name that ends
/// with `*` is a prefix.
const TABLE: &[(&str, Prerequisite)] = &[
    // `tlsTrustCertsFilePath` also verifies the servers that the broker calls. Pulsar's stock files
    // turn `authenticateOriginalAuthData` off, which promises no protection.
    (
        "authenticationEnabled authenticationBootstrap brokerServicePortTls webServicePortTls maxUnauthenticated* \
         httpAllowedOrigins allowAclChangesOnNonExistentTopics tlsTrustCertsFilePath authenticateOriginalAuthData",
        Nothing,
    ),
    (
        "authenticationProviders anonymousUserRole authenticationRefreshCheckSeconds authenticateMetricsEndpoint \
         strictAuthMethod authorizationEnabled",
        Authentication,
    ),
    (
        "superUserRoles readOnlyRoles proxyRoles authorizationAllowWildcardsMatching authorizationProvider",
        Authorization,
    ),
    ("tokenAudience", AudienceClaim),
    ("tokenPublicKey", SoleKey),
    ("token*", Provider("token")),
    ("basicAuthConf", Provider("basic")),
    ("openID*", Provider("openid")),
    ("tls*", TlsPort),
    ("webServiceTls*", HttpsPort),
];

impl Prerequisite {
    pub(super) fn of(definition: &Definition) -> Option<Self> {
        let mut rows = TABLE.iter();
        let row = rows.find(|(names, _)| position(names, definition).is_some());
        row.map(|(_, prerequisite)| *prerequisite)
    }

    /// Returns the most basic prerequisite that the settings lack: this one, or one that it builds
    /// on.
    fn missing(self, settings: &Settings) -> Option<Self> {
        let has_https = settings.web_service_port_tls.is_some() || binds(settings, HTTPS);
        let has_tls = settings.broker_service_port_tls.is_some() || binds(settings, PULSAR_TLS);
        let (base, is_met) = match self {
            Nothing => return None,
            Authentication => (Nothing, settings.authentication_enabled),
            Authorization => (Authentication, settings.authorization_enabled),
            Provider(name) => (Authentication, has_provider(settings, name)),
            AudienceClaim => (Provider("token"), settings.token_audience_claim.is_some()),
            SoleKey => (
                Provider("token"),
                settings.token_secret_key.expose().is_none(),
            ),
            TlsPort => (Nothing, has_tls || has_https),
            HttpsPort => (Nothing, has_https),
        };
        base.missing(settings).or((!is_met).then_some(self))
    }

    /// Returns the setting that turns this prerequisite on, and its flag.
    fn switch(self) -> Option<(&'static str, &'static str)> {
        match self {
            Authentication => Some(("authenticationEnabled", "--authentication-enabled")),
            Authorization => Some(("authorizationEnabled", "--authorization-enabled")),
            _ => None,
        }
    }

    /// Says what is missing, and how to provide it.
    fn explain(self) -> String {
        if let Some((name, flag)) = self.switch() {
            return format!(
                "{name} is not true. Set it to true, or confirm that it is off with {flag}=false or its environment variable"
            );
        }
        match self {
            Provider(name) => format!("authenticationProviders lacks {name}. Add it there"),
            AudienceClaim => "tokenAudienceClaim is empty. Set it, usually to aud".into(),
            SoleKey => "tokenSecretKey is set too. To accept both keys, give the public one as tokenAlternatePublicKey".into(),
            HttpsPort => "no port has HTTPS. Set webServicePortTls".into(),
            _ => "no port has TLS. Set brokerServicePortTls and webServicePortTls".into(),
        }
    }
}

/// Checks that every security setting that differs from its default takes effect.
///
/// An operator may turn authentication or authorization off with a flag or an environment variable,
/// and keep their settings. The names of those settings are returned.
///
/// # Errors
/// Returns a message for the operator that names the settings and what they lack.
pub fn check(settings: &Settings) -> Result<Vec<&'static str>, String> {
    if let Some(text) = contradiction(settings) {
        return Err(text.to_owned());
    }
    let (defaults, mut suspended) = (Settings::default(), Vec::new());
    let mut lacking: Vec<(Prerequisite, Vec<&str>)> = Vec::new();
    for definition in DEFINITIONS {
        let missing = Prerequisite::of(definition).and_then(|it| it.missing(settings));
        let Some(missing) = missing else { continue };
        let value = definition.get(settings);
        if value == definition.get(&defaults) || value == AUTHORIZATION_PROVIDER {
            continue;
        }
        if (missing.switch()).is_some_and(|(name, _)| is_flag_or_variable(settings, name)) {
            suspended.push(definition.name);
        } else if let Some((_, names)) = lacking.iter_mut().find(|(it, _)| *it == missing) {
            names.push(definition.name);
        } else {
            lacking.push((missing, vec![definition.name]));
        }
    }
    if lacking.is_empty() {
        return Ok(suspended);
    }
    let sentences = lacking.iter().map(|(missing, names)| {
        let (names, cause) = (names.join(", "), missing.explain());
        format!("{names} would have no effect, because {cause}")
    });
    let sentences = Vec::from_iter(sentences).join(". ");
    Err(format!("{sentences}. Otherwise remove what has no effect"))
}

/// Returns why a value cannot work, where a setting's prerequisite depends on its value.
fn contradiction(settings: &Settings) -> Option<&'static str> {
    let authenticates = settings.authentication_enabled;
    let has_tls = TlsPort.missing(settings).is_none();
    let mut providers = settings.authentication_providers.0.iter();
    if settings.authorization_enabled && !authenticates {
        Some(
            "authorizationEnabled is true, but without authenticationEnabled no client has a role: set both, or turn both off",
        )
    } else if authenticates
        && providers.any(|it| provider(it) == Some("tls"))
        && !(has_tls && settings.tls_trust_certs_file_path.is_some())
    {
        Some(
            "authenticationProviders names tls, but no client is asked for a certificate: set tlsTrustCertsFilePath and a \
             TLS port, or remove that provider",
        )
    } else if settings.tls_require_trusted_client_cert_on_connect
        && has_tls
        && !authenticates
        && has_forgotten_port(settings)
    {
        Some(
            "tlsRequireTrustedClientCertOnConnect would have no effect, because a default port without TLS admits anybody: \
             set brokerServicePort and webServicePort to off, or confirm each open port with --port or --web-port",
        )
    } else {
        None
    }
}

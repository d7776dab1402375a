//! Settings of authentication.

macro_rules! authentication { ($($before:tt)*) => { settings! { $($before)*
    /// Clients and HTTP requests must authenticate. Off: anyone who can reach a port may do
    /// anything.
    authentication_enabled: bool = false,
    "authenticationEnabled";

    /// Enable token authentication and authorization for a new data directory. Creates a key, and a
    /// token for the super user admin, in DATA_DIR/auth. A data directory that has already been
    /// used without them does not start until authenticationEnabled is true or false. Later starts
    /// with that directory do not need this setting.
    authentication_bootstrap: bool = false,
    "authenticationBootstrap";

    /// Authentication providers, in the order in which they are tried: token, tls, basic, openid,
    /// or their Pulsar class names.
    authentication_providers: CommaList = CommaList::default(),
    "authenticationProviders";

    /// Role given to clients that present no credentials. Empty: such clients are rejected.
    anonymous_user_role: Option<String> = None,
    "anonymousUserRole";

    /// Time that a client with an expired token has to present a new token. 0: connections stay
    /// open after their tokens expire.
    authentication_refresh_check_seconds: u64 = 60,
    "authenticationRefreshCheckSeconds" in 0..=2147483647 as "seconds";

    /// Refuse a scrape of /metrics without credentials. Off: such a scrape gets the broker's totals,
    /// but no names.
    authenticate_metrics_endpoint: bool = false,
    "authenticateMetricsEndpoint";

    /// Reject HTTP requests without the header X-Pulsar-Auth-Method-Name, except for /metrics.
    strict_auth_method: bool = false,
    "strictAuthMethod";

    /// Roles of proxies. A proxy must name the client that it acts for, and both roles need the
    /// permission.
    proxy_roles: CommaList = CommaList::default(),
    "proxyRoles";

    /// Verify the client credentials that a proxy forwards. Off: the client role that the proxy
    /// names is trusted.
    authenticate_original_auth_data: bool = true,
    "authenticateOriginalAuthData";

    /// Secret key for tokens signed with HMAC: file:///PATH or data:;base64,DATA. Set either this
    /// or tokenPublicKey.
    token_secret_key: Secret = Secret::default(),
    "tokenSecretKey";

    /// Public key for tokens signed with RSA or ECDSA, in DER or PEM: file:///PATH or
    /// data:;base64,DATA.
    token_public_key: Secret = Secret::default(),
    "tokenPublicKey";

    /// Additional HMAC key whose tokens are accepted, for key rotation. Guarded together with
    /// tokenSecretKey.
    token_alternate_secret_key: Secret = Secret::default(),
    "tokenAlternateSecretKey";

    /// Additional public key whose tokens are accepted, for key rotation. Guarded together with
    /// tokenPublicKey.
    token_alternate_public_key: Secret = Secret::default(),
    "tokenAlternatePublicKey";

    /// Token claim that holds the role. If the claim is a list, its first entry is used.
    token_auth_claim: String = "sub".to_owned(),
    "tokenAuthClaim";

    /// Token claim that must contain tokenAudience, usually aud. Empty: the audience is not
    /// checked.
    token_audience_claim: Option<String> = None,
    "tokenAudienceClaim";

    /// Audience value that identifies this broker in tokens.
    token_audience: Option<String> = None,
    "tokenAudience";

    /// Allowed clock skew: how long before its nbf claim and after its exp claim a token is
    /// accepted.
    token_allowed_clock_skew_seconds: u64 = 0,
    "tokenAllowedClockSkewSeconds" in 0..=2147483647 as "seconds";

    /// The htpasswd file for basic authentication: file:///PATH or data:;base64,DATA.
    basic_auth_conf: Secret = Secret::default(),
    "basicAuthConf";

    /// URLs of the OpenID issuers whose tokens are accepted, exactly as they appear in the iss
    /// claim.
    open_id_allowed_token_issuers: CommaList = CommaList::default(),
    "openIDAllowedTokenIssuers";

    /// Accepted audiences. An OpenID token must name at least one of them.
    open_id_allowed_audiences: CommaList = CommaList::default(),
    "openIDAllowedAudiences";

    /// OpenID token claim that holds the role. If the claim is a list, its first entry is used.
    open_id_role_claim: String = "sub".to_owned(),
    "openIDRoleClaim";

    /// Key set (JWKS) to use for all OpenID issuers: file:///PATH or an https URL. Empty: each
    /// issuer's key set is discovered.
    open_id_key_set_url: Option<String> = None,
    "openIDKeySetUrl";

    /// Fetch OpenID keys only over https.
    open_id_require_issuers_use_https: bool = true,
    "openIDRequireIssuersUseHttps";

    /// PEM file with the CAs of OpenID issuers. Empty: Mozilla's root certificates, which are built
    /// in.
    open_id_token_issuer_trust_certs_file_path: Option<String> = None,
    "openIDTokenIssuerTrustCertsFilePath";

    /// Allowed clock skew: how long before its nbf claim and after its exp claim an OpenID token is
    /// accepted.
    open_id_accepted_time_leeway_seconds: u64 = 0,
    "openIDAcceptedTimeLeewaySeconds" in 0..=2147483647 as "seconds";

    /// Age at which an OpenID issuer's cached keys are refreshed in the background.
    open_id_cache_refresh_after_write_seconds: u64 = 64_800,
    "openIDCacheRefreshAfterWriteSeconds" in 0..=2147483647 as "seconds";

    /// Age at which an OpenID issuer's cached keys expire and are no longer used.
    open_id_cache_expiration_seconds: u64 = 86_400,
    "openIDCacheExpirationSeconds" in 0..=2147483647 as "seconds";

    /// Minimum age of an OpenID issuer's cached keys before a token with an unknown key id triggers
    /// a refresh.
    open_id_key_id_cache_miss_refresh_seconds: u64 = 300,
    "openIDKeyIdCacheMissRefreshSeconds" in 0..=2147483647 as "seconds";

    /// Timeout for connecting to an OpenID issuer.
    open_id_http_connection_timeout_millis: u64 = 10_000,
    "openIDHttpConnectionTimeoutMillis" in 1..=2147483647 as "milliseconds";

    /// Time allowed for a whole request to an OpenID issuer, in addition to the connection timeout.
    open_id_http_read_timeout_millis: u64 = 10_000,
    "openIDHttpReadTimeoutMillis" in 1..=2147483647 as "milliseconds";
}}}

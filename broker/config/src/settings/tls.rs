//! Settings of TLS, and the limits on connections that have not authenticated.

macro_rules! tls { ($($before:tt)*) => { settings! { $($before)*
    /// Port of the binary protocol with TLS, usually 6651. 0 picks any free port. Empty or off:
    /// none.
    broker_service_port_tls: Option<u16> = None,
    "brokerServicePortTls" in 0..=65535 aka "port-tls";

    /// HTTPS port, usually 8443. 0 picks any free port. Empty or off: none.
    web_service_port_tls: Option<u16> = None,
    "webServicePortTls" in 0..=65535 aka "web-port-tls";

    /// Refuse to start unless a TLS port is configured. This setting does not open a port itself.
    tls_enabled: bool = false,
    "tlsEnabled";

    /// PEM file with the broker's certificate, followed by any intermediate CA certificates.
    tls_certificate_file_path: Option<String> = None,
    "tlsCertificateFilePath";

    /// PEM file with the unencrypted private key for tlsCertificateFilePath.
    tls_key_file_path: Option<String> = None,
    "tlsKeyFilePath";

    /// PEM file with the CA certificates that client certificates must chain to. Empty: clients are
    /// not asked for a certificate.
    tls_trust_certs_file_path: Option<String> = None,
    "tlsTrustCertsFilePath";

    /// Fail the TLS handshake of a client that presents no certificate.
    tls_require_trusted_client_cert_on_connect: bool = false,
    "tlsRequireTrustedClientCertOnConnect";

    /// How often the TLS certificate and key files are reloaded. 0: never.
    tls_cert_refresh_check_duration_sec: u64 = 300,
    "tlsCertRefreshCheckDurationSec" as "seconds";

    /// Allowed versions of TLS, separated by commas. Empty: TLSv1.3,TLSv1.2.
    tls_protocols: Option<String> = None,
    "tlsProtocols";

    /// Allowed cipher suites by their IANA names, separated by commas. Empty: all supported suites.
    tls_ciphers: Option<String> = None,
    "tlsCiphers";

    /// Allowed TLS versions for HTTPS. Empty: tlsProtocols.
    web_service_tls_protocols: Option<String> = None,
    "webServiceTlsProtocols";

    /// Allowed cipher suites for HTTPS. Empty: tlsCiphers.
    web_service_tls_ciphers: Option<String> = None,
    "webServiceTlsCiphers";

    /// Maximum number of connections that are in their TLS handshake or not yet authenticated. At
    /// the limit, a new connection closes the oldest such connection of the address that has the
    /// most.
    max_unauthenticated_connections: u32 = 2048,
    "maxUnauthenticatedConnections" in 1..=10000000 as "connections";

    /// Maximum number of unauthenticated connections from one IPv4 address or IPv6 /64. At the
    /// limit, a new connection closes that address's oldest.
    max_unauthenticated_connections_per_ip: u32 = 1024,
    "maxUnauthenticatedConnectionsPerIp" in 1..=10000000 as "connections";
}}}

//! Metrics of TLS handshakes, and of connections that have not authenticated.

use super::{BrokerMetricsSnapshot, float};
use metrics::{counter, describe_counter, describe_gauge, gauge};

/// Records the TLS and unauthenticated connection metrics in the current recorder.
pub(super) fn record(sample: &BrokerMetricsSnapshot) {
    let BrokerMetricsSnapshot {
        tls,
        unauthenticated,
        ..
    } = sample;
    for (name, help, value) in [
        (
            "vela_unauthenticated_connections",
            "Connections of the binary protocol that are in their TLS handshake or have not authenticated",
            unauthenticated.open,
        ),
        (
            "vela_tls_certificates_stale",
            "1 while the PEM files are unusable and those read earlier are served, else 0",
            tls.stale.into(),
        ),
        (
            "vela_tls_certificate_expiry_timestamp_seconds",
            "The earliest end of validity in the broker's certificate chain, as Unix time; 0 without TLS",
            tls.expiry,
        ),
    ] {
        describe_gauge!(name, help);
        gauge!(name).set(float(value));
    }
    for (name, help, value) in [
        (
            "vela_unauthenticated_evictions_total",
            "Unauthenticated connections closed to admit newer ones",
            unauthenticated.evicted,
        ),
        (
            "vela_unauthenticated_timeouts_total",
            "Connections closed because handshake and authentication took too long",
            unauthenticated.timed_out,
        ),
        (
            "vela_tls_handshakes_total",
            "TLS handshakes completed",
            tls.handshakes,
        ),
        (
            "vela_tls_handshake_failures_total",
            "TLS handshakes that either side refused",
            tls.failures,
        ),
    ] {
        describe_counter!(name, help);
        counter!(name).absolute(value);
    }
}

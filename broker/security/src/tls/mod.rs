//! TLS for the binary protocol and for HTTP: certificates, their renewal, and the record layer of a
//! connection.

mod config;
pub mod pem;
mod session;
mod signatures;
mod stream;
#[cfg(test)]
mod tests;
mod validity;
mod verifier;

pub use self::session::{MAX_WRITE, TlsScratchBuffer, TlsSession};
pub use self::signatures::provider;
pub use self::stream::TlsStream;
pub use vela_client::trust::{ClientIdentity, agent};

use self::config::{TlsPemFiles, TlsServerConfigs};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{CertificateError, Error, ServerConfig};
use vela_config::Settings;
use vela_system::RateLimitedWarning;

/// TLS counters since startup, over all ports.
#[derive(Debug, Clone, Copy, Default)]
pub struct TlsConnectionStats {
    /// Number of successful handshakes.
    pub handshakes: u64,
    /// Number of handshakes that either side rejected. A peer that just disconnects, as a health
    /// check does, is not counted.
    pub failures: u64,
    /// True if the certificate files were unusable at the last reload, so that older certificates
    /// are being served.
    pub stale: bool,
    /// The expiry time of the served certificate chain, in seconds since the Unix epoch. 0 without
    /// TLS.
    pub expiry: u64,
}

/// The broker's TLS certificates and configuration. Their lock is taken only for handshakes, never
/// by an engine thread.
pub struct ServerTlsContext {
    settings: Settings,
    state: Mutex<ServerTlsContextState>,
}

struct ServerTlsContextState {
    files: Arc<TlsPemFiles>,
    configs: TlsServerConfigs,
    counts: TlsConnectionStats,
    complaint: RateLimitedWarning,
}

impl ServerTlsContext {
    /// Loads the certificate files that the settings name.
    ///
    /// # Errors
    /// Returns a message for the operator that names the faulty setting.
    pub fn load(settings: &Settings) -> Result<Self, String> {
        let files = TlsPemFiles::read(settings)?;
        let state = ServerTlsContextState {
            configs: TlsServerConfigs::build(settings, &files)?,
            files: Arc::new(files),
            counts: TlsConnectionStats::default(),
            complaint: RateLimitedWarning::default(),
        };
        let tls = Self {
            settings: settings.clone(),
            state: Mutex::new(state),
        };
        tls.check_validity();
        Ok(tls)
    }

    /// Records the served chain's expiry time, and warns about each certificate in the chain that
    /// is invalid or expires soon.
    fn check_validity(&self) {
        let chain = self.state().configs.validity.clone();
        let ends = chain.iter().flatten().map(|validity| validity.not_after);
        self.state().counts.expiry = ends.min().unwrap_or(0);
        let path = self
            .settings
            .tls_certificate_file_path
            .as_deref()
            .unwrap_or_default();
        for (number, validity) in (1..).zip(chain) {
            let warning = match validity {
                Some(validity) => validity.warning(UnixTime::now().as_secs()),
                None => Some("has no readable validity period".to_owned()),
            };
            if let Some(warning) = warning {
                tracing::warn!("certificate {number} of tlsCertificateFilePath {path} {warning}");
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, ServerTlsContextState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the TLS configuration for a new binary protocol connection.
    pub fn binary(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.state().configs.binary)
    }

    /// Returns the TLS configuration for a new HTTPS connection.
    pub fn web(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.state().configs.web)
    }

    /// Returns the handshake and certificate counters, for metrics.
    pub fn counts(&self) -> TlsConnectionStats {
        self.state().counts
    }

    /// Returns the interval at which to call [`Self::refresh`], or `None` if reloading is disabled.
    pub fn refresh_interval(&self) -> Option<Duration> {
        let seconds = self.settings.tls_cert_refresh_check_duration_sec;
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    /// Reloads the certificate files, and uses them for new connections if they are valid. Blocks
    /// on the file system.
    pub fn refresh(&self) {
        let outcome = self.reload();
        self.state().counts.stale = outcome.is_err();
        if let Err(fault) = outcome {
            tracing::warn!("the TLS certificates read earlier stay in use: {fault}");
        }
        self.check_validity();
    }

    fn reload(&self) -> Result<(), String> {
        // Compare contents rather than modification times, because Kubernetes updates a secret by
        // swapping a symbolic link.
        let files = Arc::new(TlsPemFiles::read(&self.settings)?);
        let served = Arc::clone(&self.state().files);
        if files != served {
            let configs = TlsServerConfigs::build(&self.settings, &files)?;
            tracing::info!("the TLS certificates have changed; new connections use the new ones");
            let mut state = self.state();
            (state.files, state.configs) = (files, configs);
        }
        Ok(())
    }

    /// Counts the outcome of a handshake, and logs some of the failures.
    pub fn note_handshake(&self, peer: SocketAddr, error: Option<&io::Error>) {
        let mut state = self.state();
        match error {
            None => state.counts.handshakes += 1,
            Some(error) if error.kind() == io::ErrorKind::InvalidData => {
                state.counts.failures += 1;
                state
                    .complaint
                    .say(|| format!("TLS handshake with {peer} failed: {}", explain(error)));
            }
            Some(_) => {}
        }
    }
}

/// Describes the cause of a failed handshake, adding an explanation where rustls has only an error
/// code.
fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::Other(other)))
            if matches!(other.0.downcast_ref(), Some(webpki::Error::UnsupportedCertVersion)) =>
        {
            "the client's certificate has an old version of X.509, and must be issued again as version 3. OpenSSL \
             writes that if there is an extension, such as extendedKeyUsage=clientAuth in the file of -extfile"
                .to_owned()
        }
        _ => error.to_string(),
    }
}

//! TLS for the binary protocol and for HTTP: certificates, their renewal, and the record layer of a connection.

mod agent;
mod config;
pub mod pem;
mod session;
mod signatures;
mod stream;
#[cfg(test)]
mod tests;
mod validity;
mod verifier;

pub use self::agent::agent_builder;
pub use self::session::{MAX_WRITE, Scratch, TlsSession};
pub use self::signatures::provider;
pub use self::stream::TlsStream;

use self::config::{Configs, Files};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::{CertificateError, Error, ServerConfig};
use vela_config::Settings;
use vela_system::RateLimitedWarning;

/// What TLS has counted since the start, over all ports.
#[derive(Debug, Clone, Copy, Default)]
pub struct TlsCounts {
    /// Handshakes that succeeded.
    pub handshakes: u64,
    /// Handshakes that either side refused. A peer that just disconnects, as a health check does, is not counted.
    pub failures: u64,
    /// The files were unusable when last read, so older ones are being served.
    pub stale: bool,
    /// When the served chain expires, in seconds since the Unix epoch; 0 without TLS.
    pub expiry: u64,
}

/// The broker's certificates. The lock is taken for handshakes only, never by a core.
pub struct Tls {
    settings: Settings,
    state: Mutex<TlsState>,
}

struct TlsState {
    files: Arc<Files>,
    configs: Configs,
    counts: TlsCounts,
    complaint: RateLimitedWarning,
}

impl Tls {
    /// Reads the files that the settings name.
    ///
    /// # Errors
    /// A text for the operator that names the setting at fault.
    pub fn load(settings: &Settings) -> Result<Self, String> {
        let files = Files::read(settings)?;
        let state = TlsState {
            configs: Configs::build(settings, &files)?,
            files: Arc::new(files),
            counts: TlsCounts::default(),
            complaint: RateLimitedWarning::default(),
        };
        let tls = Self {
            settings: settings.clone(),
            state: Mutex::new(state),
        };
        tls.check_validity();
        Ok(tls)
    }

    /// Notes when the served chain expires, and warns of each certificate in it that is invalid or expires soon.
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

    fn state(&self) -> MutexGuard<'_, TlsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The configuration for a new connection of the binary protocol.
    pub fn binary(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.state().configs.binary)
    }

    /// The configuration for a new HTTPS connection.
    pub fn web(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.state().configs.web)
    }

    /// Handshakes and certificates, for metrics.
    pub fn counts(&self) -> TlsCounts {
        self.state().counts
    }

    /// How often [`Self::refresh`] is due, if ever.
    pub fn refresh_interval(&self) -> Option<Duration> {
        let seconds = self.settings.tls_cert_refresh_check_duration_sec;
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    /// Reads the files again, and serves them to new connections if they are usable. Blocks on the file system.
    pub fn refresh(&self) {
        let outcome = self.reload();
        self.state().counts.stale = outcome.is_err();
        if let Err(fault) = outcome {
            tracing::warn!("the TLS certificates read earlier stay in use: {fault}");
        }
        self.check_validity();
    }

    fn reload(&self) -> Result<(), String> {
        // Contents are compared, not times: a Kubernetes secret changes by swapping a symbolic link.
        let files = Arc::new(Files::read(&self.settings)?);
        let served = Arc::clone(&self.state().files);
        if files != served {
            let configs = Configs::build(&self.settings, &files)?;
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

/// The cause of a failed handshake, in words where rustls has only a code.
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

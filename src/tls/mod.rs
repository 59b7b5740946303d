//! TLS for the API and peer ports, with certificates that reload while the controller runs.
//!
//! The API port serves clients. The *peer* port serves the other members of the Raft group, and uses mutual TLS, in
//! which both sides present a certificate. Each port has its own [`ReloadableTls`], and `load` validates its files.

mod load;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};
use tracing::{error, info};

use self::load::{Credentials, PemFiles, check_key_permissions, check_peer_certificate};
pub use self::load::{TlsConfig, TlsError};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Performs TLS handshakes using the files named in a [`TlsConfig`]. If a reload fails, the previously loaded
/// certificate and key stay in use.
pub struct ReloadableTls {
    config: TlsConfig,
    current: ArcSwap<Credentials>,
}

impl ReloadableTls {
    /// Reads and validates the files.
    ///
    /// # Errors
    /// Returns [`TlsError`] if a file is unreadable or malformed, the key does not match, the certificate is outside
    /// its validity period, or a peer with the same settings would reject it.
    pub fn load(config: TlsConfig) -> Result<Arc<Self>, TlsError> {
        let current = ArcSwap::from_pointee(Credentials::new(&config, PemFiles::read(&config)?, 0)?);
        Ok(Arc::new(Self { config, current }))
    }

    /// Returns whether clients must present a peer certificate.
    pub const fn is_mutual(&self) -> bool {
        self.config.peer_ca_file.is_some()
    }

    /// Returns the earliest expiry time in the certificate chain, in Unix seconds.
    pub fn expires_at(&self) -> i64 {
        self.current.load().expires_at
    }

    /// Returns the earliest expiry time of the trusted peer CAs, in Unix seconds. `None` without mutual TLS.
    pub fn ca_expires_at(&self) -> Option<i64> {
        self.current.load().ca_expires_at
    }

    /// Returns the number of successful reloads.
    pub fn reloads(&self) -> u64 {
        self.current.load().reloads
    }

    /// Performs the server side of a handshake. The caller applies a timeout.
    ///
    /// # Errors
    /// Fails if the handshake fails or, with mutual TLS, the client is not a peer.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<server::TlsStream<TcpStream>> {
        let acceptor = TlsAcceptor::from(Arc::clone(&self.current.load().server));
        let stream = acceptor.accept(stream).await?;
        // rustls has verified that a peer CA issued the certificate. Also check that it was issued to a member.
        if self.is_mutual() {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let leaf = chain.first().ok_or_else(|| io::Error::other("the peer sent no certificate"))?;
            check_peer_certificate(leaf, &self.config.allowed_names).map_err(io::Error::other)?;
        }
        Ok(stream)
    }

    /// Performs the client side of a handshake with the peer at `host`, a name or IP address. The caller applies a
    /// timeout.
    ///
    /// # Errors
    /// Fails unless the peer's certificate is from a peer CA and valid for `host`.
    pub async fn connect(&self, host: &str, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(io::Error::other)?;
        let connector = TlsConnector::from(Arc::clone(&self.current.load().client));
        connector.connect(name, stream).await
    }

    /// Reloads the files whenever their contents change. Never returns.
    ///
    /// `peer_address` returns this member's own Raft address as `HOST:PORT`, if known. A new certificate is rejected
    /// unless it is valid for that host.
    pub async fn watch(self: Arc<Self>, peer_address: impl Fn() -> Option<String> + Send) {
        let mut last_error = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let tls = Arc::clone(&self);
            let address = peer_address();
            // Retry invalid files even if they are unchanged, because a certificate that is not valid yet can become
            // valid.
            let Ok(outcome) = tokio::task::spawn_blocking(move || tls.reload(address.as_deref())).await else {
                continue;
            };
            let error = outcome.err();
            // The same error recurs every second until the files are fixed, so log it only once.
            if error != last_error
                && let Some(error) = &error
            {
                error!(%error, "failed to reload TLS files; the previous certificate stays in use");
            }
            last_error = error;
        }
    }

    /// Reads the files, and uses them for new connections if they have changed and are valid.
    fn reload(&self, peer_address: Option<&str>) -> Result<(), TlsError> {
        // The next start would refuse such a key, so report it while the operator is still at work.
        check_key_permissions(&self.config.key_file)?;
        let files = PemFiles::read(&self.config)?;
        let current = self.current.load_full();
        if files != current.files {
            let next = Credentials::new(&self.config, files, current.reloads + 1)?;
            if let Some(address) = peer_address {
                next.check_address(&self.config.cert_file, address)?;
            }
            self.current.store(Arc::new(next));
            info!(file = %self.config.cert_file.display(), expires_at = self.expires_at(), "reloaded TLS files");
        }
        Ok(())
    }
}

/// Implemented by hand so that the private key is never printed.
impl std::fmt::Debug for ReloadableTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("config", &self.config).finish_non_exhaustive()
    }
}

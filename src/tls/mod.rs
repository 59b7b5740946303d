//! TLS for the API and peer ports, with certificates that reload while the controller runs.
//!
//! The API port serves clients. The *peer* port serves the other members of the Raft group, and uses mutual TLS, in
//! which both sides present a certificate. Each port has its own [`ReloadableTls`], and `load` validates its files.

mod load;

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};
use tracing::{error, info};

use self::load::{Credentials, PemFiles, check_key_permissions, check_peer_certificate};
pub use self::load::{TlsConfig, TlsError};

const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// A client that has waited this long for its signature is disconnected, because it is about to give up.
const SIGNATURE_WAIT_MAX: Duration = Duration::from_secs(3);

/// Performs TLS handshakes using the files named in a [`TlsConfig`]. If a reload fails, the previously loaded
/// certificate and key stay in use.
pub struct ReloadableTls {
    config: TlsConfig,
    current: ArcSwap<Credentials>,
    /// Limits the handshakes that compute their signature at the same time.
    signers: Arc<Semaphore>,
}

impl ReloadableTls {
    /// Reads and validates the files.
    ///
    /// # Errors
    /// Returns [`TlsError`] if a file is unreadable or malformed, the key does not match, the certificate is outside
    /// its validity period, or a peer with the same settings would reject it.
    pub fn load(config: TlsConfig) -> Result<Arc<Self>, TlsError> {
        let current = ArcSwap::from_pointee(Credentials::new(&config, PemFiles::read(&config)?, 0)?);
        let cores = available_parallelism().map_or(1, NonZero::get);
        let signers = Arc::new(Semaphore::new((cores / 2).max(1)));
        Ok(Arc::new(Self { config, current, signers }))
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
    /// Fails if the handshake fails, if it waits 3 s behind other handshakes or, with mutual TLS, if the client is not
    /// a peer.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<server::TlsStream<TcpStream>> {
        let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        // The reply to the client's hello has a signature, which takes about a millisecond with RSA. Thousands of them
        // would keep the heartbeats of Raft and of connected clients from being sent, so they queue for other threads.
        // The permit covers no network wait, which a slow client could prolong.
        let Ok(Ok(permit)) = timeout(SIGNATURE_WAIT_MAX, Arc::clone(&self.signers).acquire_owned()).await else {
            return Err(io::Error::other("too many handshakes are waiting"));
        };
        let config = Arc::clone(&self.current.load().server);
        let signing = spawn_blocking(move || {
            let _permit = permit;
            hello.into_stream(config)
        });
        let rest_of_handshake = signing.await?;
        let stream = rest_of_handshake.await?;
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

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;
    use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, crypto};

    use super::*;

    fn load_self_signed(dir: &std::path::Path) -> Arc<ReloadableTls> {
        let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let cert_file = dir.join("cert.pem");
        let key_file = dir.join("key.pem");
        std::fs::write(&cert_file, issued.cert.pem()).unwrap();
        std::fs::write(&key_file, issued.signing_key.serialize_pem()).unwrap();
        std::fs::set_permissions(&key_file, std::fs::Permissions::from_mode(0o600)).unwrap();
        ReloadableTls::load(TlsConfig { cert_file, key_file, peer_ca_file: None, allowed_names: Vec::new() }).unwrap()
    }

    /// Returns both ends of a connection whose client has sent its hello, and sends nothing more.
    async fn begin_handshake(listener: &TcpListener) -> (TcpStream, TcpStream) {
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap();
        let config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        let mut hello = Vec::new();
        let mut session = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
        session.write_tls(&mut hello).unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(&hello).await.unwrap();
        (client, listener.accept().await.unwrap().0)
    }

    #[tokio::test]
    async fn handshake_waits_for_a_signer_and_a_slow_client_keeps_none() {
        let dir = tempfile::tempdir().unwrap();
        let tls = load_self_signed(dir.path());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let signer_count = tls.signers.available_permits();

        let busy = tls.signers.acquire_many(signer_count.try_into().unwrap()).await.unwrap();
        let (client, server) = begin_handshake(&listener).await;
        assert!(tls.accept(server).await.is_err());
        assert_eq!(client.peek(&mut [0]).await.unwrap(), 0, "the server has signed a reply");
        drop(busy);

        let (client, server) = begin_handshake(&listener).await;
        let mut first_byte = [0];
        tokio::select! {
            result = tls.accept(server) => panic!("the handshake has ended: {:?}", result.err()),
            length = client.peek(&mut first_byte) => {
                assert_eq!(length.unwrap(), 1);
                assert_eq!(tls.signers.available_permits(), signer_count);
            }
        }
    }
}

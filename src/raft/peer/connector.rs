//! Opens connections to the other members of the Raft group: name resolution, TCP and, if configured, mutual TLS. The
//! HTTP client of `transport` calls [`Connector`] whenever its pool has no idle connection.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::http::Uri;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tower::{Service, ServiceExt as _};

use crate::tls::ReloadableTls;

const TCP_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// Total time limit for name resolution, the TCP connect and the TLS handshake.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// A TCP or TLS stream.
pub(super) trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for S {}

impl Connection for Box<dyn PeerStream> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A connection attempt that runs in its own task.
struct Attempt {
    started: Instant,
    outcome: oneshot::Receiver<io::Result<Box<dyn PeerStream>>>,
}

/// Opens connections to peers. It resolves the peer's host name each time, so the peer's IP address may change.
///
/// A DNS lookup and a TLS handshake can take longer than a heartbeat's timeout. If each request connected from scratch,
/// no heartbeat would ever be sent. A connection attempt therefore keeps running when its request is cancelled, and the
/// next request takes it over.
#[derive(Clone)]
pub(super) struct Connector {
    tls: Option<Arc<ReloadableTls>>,
    attempts: Arc<Mutex<HashMap<Uri, AttemptSlot>>>,
}

/// Holds the pending connection attempt to one peer. A request keeps the lock while it waits for that attempt.
type AttemptSlot = Arc<tokio::sync::Mutex<Option<Attempt>>>;

impl Connector {
    pub fn new(tls: Option<Arc<ReloadableTls>>) -> Self {
        Self { tls, attempts: Arc::default() }
    }

    async fn connect(self, uri: Uri) -> io::Result<Box<dyn PeerStream>> {
        let slot = Arc::clone(self.attempts.lock().entry(uri.clone()).or_default());
        // If another request is already waiting for the pending attempt, open a separate connection.
        let Ok(mut slot) = slot.try_lock() else { return open(self.tls, uri).await };
        // An old attempt has either timed out, or has a connection that was idle ever since. Start a new one.
        slot.take_if(|attempt| attempt.started.elapsed() > ATTEMPT_TIMEOUT);
        let attempt = slot.get_or_insert_with(|| {
            let (sender, outcome) = oneshot::channel();
            tokio::spawn(async move { drop(sender.send(open(self.tls, uri).await)) });
            Attempt { started: Instant::now(), outcome }
        });
        // If the request is cancelled here, the attempt stays in the slot for the next one.
        let outcome = (&mut attempt.outcome).await;
        *slot = None;
        outcome.map_err(io::Error::other)?
    }
}

async fn open(tls: Option<Arc<ReloadableTls>>, uri: Uri) -> io::Result<Box<dyn PeerStream>> {
    let mut connector = HttpConnector::new();
    connector.set_connect_timeout(Some(TCP_CONNECT_TIMEOUT));
    connector.set_nodelay(true);
    let connecting = async {
        let stream = connector.oneshot(uri.clone()).await.map_err(io::Error::other)?.into_inner();
        io::Result::<Box<dyn PeerStream>>::Ok(match tls {
            Some(tls) => Box::new(tls.connect(uri.host().unwrap_or_default(), stream).await?),
            None => Box::new(stream),
        })
    };
    tokio::time::timeout(ATTEMPT_TIMEOUT, connecting).await?
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn PeerStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect(uri).await.map(TokioIo::new) })
    }
}

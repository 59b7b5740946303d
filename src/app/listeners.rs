//! Binds and serves the two ports of a controller: the HTTP API, and the peer port for Raft traffic between members.
//!
//! `member` binds both ports early, so that a port in use fails the start before the Raft store is opened. It serves
//! them later, once the controller exists. Each port has its own connection limits and its own optional TLS settings.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use axum::Router;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::config::Config;
use super::descriptors::Capacity;
use crate::controller::Controller;
use crate::raft::OpenError;
use crate::server::listener::{self, ListenerLimits};
use crate::tls::{ReloadableTls, TlsConfig};

/// Grace period for in-flight peer requests at shutdown.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// The length of the queue of new connections. Linux limits it to `net.core.somaxconn`.
const BACKLOG: i32 = 4096;

/// A bound port that is not served yet.
pub(super) struct Listener {
    socket: TcpListener,
    limits: ListenerLimits,
    pub address: SocketAddr,
    pub tls: Option<Arc<ReloadableTls>>,
}

impl Listener {
    /// Binds the API port on the current runtime and the peer port, if there is one, on the `raft` runtime.
    pub async fn bind_all(config: &Config, capacity: Capacity, raft: &Runtime) -> anyhow::Result<(Self, Option<Self>)> {
        let defaults = ListenerLimits::default();
        let connections_max = capacity.connections;
        let api = Self::bind(config.listen, config.tls.clone(), ListenerLimits { connections_max, ..defaults }).await?;
        let Some(address) = config.peer_listen else { return Ok((api, None)) };
        let unauthenticated_max = capacity.unauthenticated_peers;
        let limits = ListenerLimits { drain: PEER_DRAIN_TIMEOUT, unauthenticated_max, ..defaults };
        Ok((api, Some(raft.spawn(Self::bind(address, config.peer_tls.clone(), limits)).await??)))
    }

    async fn bind(address: SocketAddr, tls: Option<TlsConfig>, limits: ListenerLimits) -> anyhow::Result<Self> {
        let tls = tls.map(ReloadableTls::load).transpose().map_err(|error| OpenError::Config(error.to_string()))?;
        let socket = TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address}"))?;
        // Lengthen the queue. The clients of a failed member all arrive at once, and each connection that does not fit
        // is retried only after a second.
        rustix::net::listen(&socket, BACKLOG).with_context(|| format!("cannot listen on {address}"))?;
        Ok(Self { address: socket.local_addr()?, socket, limits, tls })
    }

    /// Serves `router` until `stopping` becomes true. Meanwhile, reloads the TLS certificate whenever it changes.
    pub async fn serve(self, router: Router, controller: Controller, stopping: watch::Receiver<bool>) {
        let reloading = self.tls.clone().map(|tls| {
            // Only the peer port uses mutual TLS.
            let is_peer = tls.is_mutual();
            // The watcher rejects a new peer certificate unless it is valid for this member's peer address. Read that
            // address from the Raft membership, because `member set` changes it there but not in the configuration.
            tokio::spawn(tls.watch(move || {
                if !is_peer {
                    return None;
                }
                let status = controller.status();
                status.members.into_iter().find_map(|(id, address)| (id == status.id).then_some(address))
            }))
        });
        listener::serve_with_tls(self.socket, self.tls, router, self.limits, wait_for_stop(stopping)).await;
        if let Some(task) = reloading {
            task.abort();
        }
    }
}

/// Waits until `stopping` becomes true or its sender is dropped.
pub(super) async fn wait_for_stop(mut stopping: watch::Receiver<bool>) {
    _ = stopping.wait_for(|stop| *stop).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_peer_connections_close_before_the_server_timeout() {
        assert!(crate::raft::PEER_IDLE_MAX * 2 <= ListenerLimits::default().head_timeout);
    }
}

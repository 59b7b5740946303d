//! The connections of a process to the controllers and to the nodes.

use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Address, ClusterName, Version};
use slotkeeper_core::wire::Fence;
use tokio::time::timeout;

use super::message::{Message, Reply, Step};
use super::store::Error;
use crate::http::root_cause;
use crate::{CacheOptions, Client, Cluster, Routes, TopologyCache};

/// The path at which each server passes `POST` requests to [`super::Node::handle`].
pub const PATH: &str = "/slotkeeper";
const SECRET_BYTES_MIN: usize = 16;
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(10);

/// One process's access to a sharded service. Cheap to clone.
#[derive(Clone)]
pub struct Service {
    pub(super) cluster: Cluster,
    pub(super) cache: TopologyCache,
    http: reqwest::Client,
    scheme: &'static str,
    authorization: String,
}

impl Service {
    /// Reads the current topology. All nodes and movers of a cluster share `secret`, which gives access to all data.
    ///
    /// # Errors
    /// Fails if the secret has fewer than 16 bytes, or if the controllers have no leader or refuse the token.
    pub async fn connect(client: &Client, name: &ClusterName, secret: &str) -> Result<Self, Error> {
        if secret.len() < SECRET_BYTES_MIN || !secret.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(
                format!("the secret must consist of at least {SECRET_BYTES_MIN} visible ASCII characters").into()
            );
        }
        let service = Self {
            cluster: client.cluster(name),
            cache: TopologyCache::start(client, name, CacheOptions::default()),
            http: client.inner.http.clone(),
            scheme: "http",
            authorization: format!("Bearer {secret}"),
        };
        if !service.cluster.show().await?.driver.capabilities().external_movers {
            return Err(format!("cluster {name} does not use the manual driver").into());
        }
        // A node that restarts must not return to an older topology.
        service.catch_up().await?;
        Ok(service)
    }

    /// Connects to the nodes with HTTPS, and with the certificate authorities and the identity of the client.
    #[must_use]
    pub fn with_tls(self) -> Self {
        Self { scheme: "https", ..self }
    }

    pub(super) fn routes(&self) -> Arc<Routes> {
        self.cache.routes().expect("`connect` has waited for a topology")
    }

    pub(super) async fn catch_up(&self) -> Result<(), Error> {
        self.wait_for(self.cluster.topology_linearizable().await?.version).await
    }

    pub(super) async fn wait_for(&self, version: Version) -> Result<(), Error> {
        match timeout(TOPOLOGY_TIMEOUT, self.cache.watch().wait_for(|cached| *cached >= Some(version))).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(format!("topology {version} has not arrived from the controllers").into()),
        }
    }

    /// Compares hashes, so that the time reveals nothing about the secret.
    pub(super) fn accepts(&self, authorization: &[u8]) -> bool {
        Sha256::digest(authorization) == Sha256::digest(&self.authorization)
    }

    pub(super) async fn send(&self, to: &Address, fence: Version, step: Step, limit: Duration) -> Result<Reply, Error> {
        let request = self.http.post(format!("{}://{to}{PATH}", self.scheme)).timeout(limit);
        let message = Message { node: to.clone(), fence: Fence(fence), step };
        let request = request.header("authorization", &self.authorization).json(&message);
        let describe = |error: reqwest::Error| format!("the request to {to} failed: {}", root_cause(&error));
        let response = request.send().await.map_err(describe)?;
        let status = response.status();
        if !status.is_success() {
            return Err(format!("{to} answered {status}: {}", response.text().await.map_err(describe)?).into());
        }
        Ok(response.json().await.map_err(describe)?)
    }
}

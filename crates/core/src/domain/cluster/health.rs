//! The settings for health checks and failover, in clusters that cannot fail over automatically.
//!
//! Redis Cluster detects failures on its own. For every other driver, such as a fleet of caches, the leader sends each
//! node a probe at a fixed interval. A node that fails several in a row is unhealthy, and the leader fails it over.
//! [`HealthPolicy`] configures that for one cluster.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{DriverKind, Invalid, format_millis};

/// The request with which the leader checks a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum ProbeKind {
    /// Nodes are not checked.
    Off,
    /// A TCP connection.
    Tcp,
    /// The Redis `PING` command. A cache also gets a `DEL` of unused keys, which shows whether it accepts writes.
    Redis,
    /// The memcached `version` command.
    Memcached,
    /// A `GET` request that must return a 2xx status.
    Http,
    /// The same request over TLS.
    Https,
    /// A request without credentials, to which both memcached and Redis reply.
    Auto,
}

/// The health check and failover settings of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HealthPolicy {
    /// The kind of probe.
    pub probe: ProbeKind,
    /// The path of an HTTP probe.
    pub http_path: String,
    /// Time between the starts of two probes of a node.
    pub interval_ms: u64,
    /// Time after which a probe fails.
    pub timeout_ms: u64,
    /// Consecutive failed probes that make a node unhealthy.
    pub failures: u8,
    /// How long an unhealthy node must pass every probe to become healthy. Each further outage doubles this time, up to
    /// five times.
    pub recovery_ms: u64,
    /// Ejection is suspended while more than this percentage of the nodes fail at once, because the leader itself may
    /// be cut off. The default of 50 covers the loss of one of three zones, even if that has 2 of 4 nodes. If only one
    /// node is affected, failover proceeds regardless of the percentage.
    pub max_ejected_percent: u8,
    /// Whether the leader deletes all cached values on a recovered node before returning it to service after a
    /// failover.
    pub flush_on_return: bool,
    /// How long the new owner of a slot waits for a worker that replies, but does not release it.
    #[serde(default = "HealthPolicy::default_release_timeout_ms", skip_serializing_if = "is_default_release_timeout")]
    pub release_timeout_ms: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires this signature")]
const fn is_default_release_timeout(ms: &u64) -> bool {
    *ms == HealthPolicy::default_release_timeout_ms()
}

/// The conclusion from a node's recent probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum HealthStatus {
    /// The node passes its probes.
    Healthy,
    /// The node fails its probes.
    Unhealthy,
    /// The node passes its probes again, but has not done so for long enough to count as healthy.
    Recovering,
    /// The node was not probed yet, the controller's configuration prevents a probe, or the node runs but cannot serve
    /// in its role. An example is a Redis replica whose replication link is down.
    Unknown,
}

impl ProbeKind {
    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl HealthStatus {
    /// Returns whether the node has failed, and is not healthy again yet.
    #[must_use]
    pub const fn is_in_outage(self) -> bool {
        matches!(self, Self::Unhealthy | Self::Recovering)
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl Default for HealthPolicy {
    fn default() -> Self {
        Self {
            probe: ProbeKind::Off,
            http_path: "/".to_owned(),
            interval_ms: 1000,
            timeout_ms: 1000,
            failures: 3,
            recovery_ms: 10_000,
            max_ejected_percent: 50,
            flush_on_return: false,
            release_timeout_ms: Self::default_release_timeout_ms(),
        }
    }
}

impl HealthPolicy {
    /// Returns the settings of a new cluster. A cache is probed, because no other step of a rollout contacts its
    /// servers. A mistyped address would otherwise receive slots.
    #[must_use]
    pub fn default_for(driver: DriverKind) -> Self {
        match driver {
            DriverKind::Cache => Self { probe: ProbeKind::Auto, ..Self::default() },
            // With this driver, the nodes are workers that store no data. Each deployment restarts them, and an early
            // return loses nothing, so they recover quickly.
            DriverKind::None => Self { recovery_ms: 1000, ..Self::default() },
            DriverKind::Manual | DriverKind::Redis => Self::default(),
        }
    }

    /// Returns the default of [`Self::release_timeout_ms`].
    #[must_use]
    pub const fn default_release_timeout_ms() -> u64 {
        30_000
    }

    /// Whether the leader probes the nodes.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.probe != ProbeKind::Off
    }

    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn validate(&self) -> Result<(), Invalid> {
        for (what, ms) in [
            ("health.interval", self.interval_ms),
            ("health.timeout", self.timeout_ms),
            ("health.recovery", self.recovery_ms),
            ("health.release_timeout", self.release_timeout_ms),
        ] {
            if !(100..=600_000).contains(&ms) {
                return Err(Invalid::new(what, format!("{} is not between 100ms and 10m", format_millis(ms))));
            }
        }
        for (what, value) in
            [("health.failures", self.failures), ("health.max_ejected_percent", self.max_ejected_percent)]
        {
            if !(1..=99).contains(&value) {
                return Err(Invalid::new(what, format!("{value} is not in 1..=99")));
            }
        }
        let path = &self.http_path;
        if !path.starts_with('/') || path.len() > 256 || !path.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Invalid::new("health.http_path", "expected / followed by up to 255 visible ASCII characters"));
        }
        // The leader can flush a node only if the probe says which protocol it speaks.
        let probe_lacks_protocol =
            matches!(self.probe, ProbeKind::Tcp | ProbeKind::Http | ProbeKind::Https | ProbeKind::Auto);
        if self.flush_on_return && probe_lacks_protocol {
            return Err(Invalid::new("health.flush_on_return", "requires the redis or memcached probe"));
        }
        Ok(())
    }
}

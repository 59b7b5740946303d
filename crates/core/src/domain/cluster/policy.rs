//! The policy of a cluster: who must approve its plans, how fast they may run, and what the leader does by itself about
//! a problem such as a dead node. The cluster's driver determines the defaults.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{BackoffLimits, DriverKind, HealthPolicy, Invalid, Limits, ValueHandling, format_millis};

/// The approval rules and rollout limits of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct Policy {
    /// Approvals a plan needs, `0..=2`.
    pub approvals: u8,
    /// Whether the author's own approval counts.
    pub author_may_approve: bool,
    /// Whether an approval that is sent with an API token counts. If not, approvers must sign in with the identity
    /// provider.
    pub tokens_may_approve: bool,
    /// How long a proposal waits before it expires, 1 s ..= 30 days.
    pub ttl_ms: u64,
    /// Plans that move, repair, erase or put at risk at most this many slots need no approval.
    pub auto_approve_max_slots: Option<u32>,
    /// A plain list of this many workers needs no approval.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_approve_workers: Option<WorkerCount>,
    /// Upper limits for rollouts.
    pub limits: Limits,
    /// A rollout may combine several slot moves into one atomic slot migration of Redis or Valkey, up to this estimated
    /// size in bytes. Zero disables combining.
    pub max_transfer_bytes: u64,
    /// The node conditions that make a rollout wait.
    pub backoff: BackoffLimits,
    /// What the leader does about a problem.
    pub healing: HealingMode,
    /// Health checks and failover.
    #[serde(default, skip_serializing_if = "HealthPolicy::is_default")]
    pub health: HealthPolicy,
    /// Whether clients hash only the hash tag of a key. Only a cache cluster can turn this off.
    pub hash_tags: bool,
    /// Whether the clients of a cache store the key `user` as it is, for compatibility with other clients and proxies.
    /// By default they store it as `7:user`, where 7 is the slot's ownership number. Without that number, a slot that
    /// returns to a node exposes the node's old values.
    pub plain_keys: bool,
    /// With the `manual` driver, how long a mover's lease lasts unless the mover renews it, 1 s ..= 1 day.
    pub lease_timeout_ms: u64,
}

impl Policy {
    /// Returns the default policy: one approval by someone other than the author, a 24 h TTL and the driver's default
    /// limits and health checks.
    #[must_use]
    pub fn default_for(driver: DriverKind) -> Self {
        let mut policy = Self {
            approvals: 1,
            author_may_approve: false,
            tokens_may_approve: true,
            ttl_ms: 24 * 3600 * 1000,
            auto_approve_max_slots: None,
            auto_approve_workers: None,
            limits: driver.default_limits(),
            max_transfer_bytes: 1 << 30,
            backoff: BackoffLimits::NONE,
            healing: HealingMode::default_for(driver),
            health: HealthPolicy::default_for(driver),
            hash_tags: true,
            plain_keys: false,
            lease_timeout_ms: 10_000,
        };
        policy.limits = policy.default_limits(driver);
        policy
    }

    /// Returns the driver's default limits under this policy.
    ///
    /// If a cache's values stay behind, each moved slot causes misses, and `slots_per_second` spreads those over time.
    /// If the controller copies the values to the new owner, there are no such misses, and so there is no default rate
    /// limit.
    #[must_use]
    pub fn default_limits(&self, driver: DriverKind) -> Limits {
        let mut limits = driver.default_limits();
        let handling = ValueHandling::of(self.plain_keys, self.health.probe, self.limits.overlap_ms);
        if driver.capabilities().caches_values && handling == ValueHandling::Moved {
            limits.slots_per_second = None;
        }
        limits
    }

    /// Adapts the policy when the cluster's driver changes from `before` to `driver`. Settings that have the old
    /// driver's defaults get those of the new driver. Customized ones are kept.
    #[must_use]
    pub fn with_driver(mut self, before: DriverKind, driver: DriverKind) -> Self {
        let has_default_limits = self.limits == self.default_limits(before);
        if self.healing == HealingMode::default_for(before) {
            self.healing = HealingMode::default_for(driver);
        }
        if self.health == HealthPolicy::default_for(before) {
            self.health = HealthPolicy::default_for(driver);
        }
        if has_default_limits {
            // Both assignments are needed: `default_limits` reads `self.limits.overlap_ms`, which must already be that
            // of the new driver.
            self.limits = driver.default_limits();
            self.limits = self.default_limits(driver);
        }
        self
    }

    /// Returns whether a setting is in use that release 0.3.0 does not know.
    #[must_use]
    pub const fn has_hand_over_settings(&self) -> bool {
        self.auto_approve_workers.is_some()
            || self.health.release_timeout_ms != HealthPolicy::default_release_timeout_ms()
    }

    /// Checks the bounds of every field.
    ///
    /// # Errors
    /// Returns [`Invalid`] for the first field that is out of range.
    pub fn validate(&self) -> Result<(), Invalid> {
        if self.approvals > 2 {
            return Err(Invalid::new("approvals", format!("{} is not in 0..=2", self.approvals)));
        }
        if !(1000..=30 * 24 * 3600 * 1000).contains(&self.ttl_ms) {
            return Err(Invalid::new("ttl", format!("{} is not between 1s and 30d", format_millis(self.ttl_ms))));
        }
        if !(1000..=24 * 3600 * 1000).contains(&self.lease_timeout_ms) {
            let timeout = format_millis(self.lease_timeout_ms);
            return Err(Invalid::new("lease_timeout", format!("{timeout} is not between 1s and 1d")));
        }
        if let Some(count) = self.auto_approve_workers
            && !(1..=count.max).contains(&count.min)
        {
            return Err(Invalid::new("auto_approve_workers", format!("{count} needs a minimum from 1 to its maximum")));
        }
        self.backoff.validate()?;
        self.health.validate()?;
        self.limits.validate()
    }
}

/// A range of numbers of workers, with both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct WorkerCount {
    /// The fewest workers.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 65535))]
    pub min: u16,
    /// The most workers.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 65535))]
    pub max: u16,
}

impl std::fmt::Display for WorkerCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.min, self.max)
    }
}

/// What the leader does about a problem that a plan can resolve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum HealingMode {
    /// Only report the problem.
    Report,
    /// Also propose a plan, which starts once a reviewer has approved it.
    Propose,
    /// Also approve that plan, unless it needs the decision of a person.
    Automatic,
}

impl HealingMode {
    /// Returns the mode of a new cluster. Outside Redis Cluster, the plan for a dead node gives up that node's data, so
    /// users must turn such plans on.
    #[must_use]
    pub const fn default_for(driver: DriverKind) -> Self {
        match driver {
            DriverKind::Redis => Self::Propose,
            DriverKind::Cache | DriverKind::Manual | DriverKind::None => Self::Report,
        }
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

//! The bodies that show and change a cluster's policy.
//!
//! In a patch, a field of type `Option<Option<T>>` is `None` if it was omitted, and `Some(None)` if it was `null`.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::plan::LimitsView;
use super::problem::FieldError;
#[cfg(feature = "openapi")]
use super::schema;
use super::{HealthPolicyBody, HealthPolicyPatch};
use crate::domain::{
    BackoffLimits, DriverKind, HealingMode, Limits, Pace, Policy, RequestedLimits, Window, WorkerCount, double_option,
};

/// The review policy and rollout limits of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[expect(clippy::struct_excessive_bools, reason = "the settings are independent")]
pub struct PolicyBody {
    /// Number of approvals that a plan requires.
    #[cfg_attr(feature = "openapi", schema(maximum = 2))]
    pub approvals: u8,
    /// Whether the author's own approval counts.
    pub author_may_approve: bool,
    /// Whether the approval of a token counts. If not, approvers must sign in with the identity provider.
    pub tokens_may_approve: bool,
    /// Time until a proposed plan expires.
    #[serde(rename = "ttl", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub ttl_ms: u64,
    /// Plans that move or repair at most this many slots are approved automatically. With the `redis` driver, promoting
    /// a replica counts as zero slots; with other drivers, it always needs a review. A plan that adds a server is at
    /// least as large as the largest shard. A plan that removes a node or assigns it to another shard erases a copy, so
    /// the slots of the node's shard count too, and its size is never zero. `null` disables automatic approval.
    pub auto_approve_max_slots: Option<u32>,
    /// With the driver `none` and a probe, a list of this many workers is approved automatically, if it prunes, sets no
    /// weight, names no slot and adds no address outside `allow_networks`. `null` disables this.
    pub auto_approve_workers: Option<WorkerCount>,
    /// Rollout limits.
    pub limits: LimitsView,
    /// The `redis` driver can combine several slot moves into one atomic migration, up to this estimated total size in
    /// bytes. 0 disables combining.
    pub max_transfer_bytes: u64,
    /// Moves wait while their source or target primary takes longer than this to reply. The value can be at most `2s`.
    /// `null` disables the limit.
    #[serde(rename = "max_node_latency", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub max_node_latency_ms: Option<u64>,
    /// Moves wait while their target uses more than this percentage of its `maxmemory`, or of its host's memory if
    /// `maxmemory` is unset. `null` disables the limit.
    pub max_target_memory_percent: Option<u32>,
    /// Moves wait while a replica of their source or target is disconnected or lags its primary by more than this many
    /// bytes. `null` disables the limit.
    pub max_replica_lag_bytes: Option<u64>,
    /// What the leader does about a problem.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::Healing))]
    pub healing: HealingMode,
    /// Health checks and failover.
    pub health: HealthPolicyBody,
    /// Whether clients hash only the part of a key between `{` and `}`. Only a `cache` cluster can turn this off. A
    /// change empties the cache. With plain keys, flush the servers instead.
    pub hash_tags: bool,
    /// Whether the clients of a `cache` cluster store keys without ownership numbers, as other clients and proxies do.
    /// Plans then warn if slots can return to a node that has old values. Values that were stored under the other
    /// setting cannot be read. Flush the servers before you turn this on for a second time.
    pub plain_keys: bool,
    /// With the `manual` driver, how long a mover's lease on an action lasts unless the mover renews it, from one
    /// second to one day.
    #[serde(rename = "lease_timeout", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub lease_timeout_ms: u64,
}

/// Changes to rollout limits. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LimitsPatch {
    /// Maximum concurrent actions per source shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_source: Option<u32>,
    /// Maximum concurrent actions per target shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_target: Option<u32>,
    /// Maximum slots per action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub slots_per_move: Option<u32>,
    /// Slot rate limit across all actions. `null` removes the limit.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1, maximum = 1_000_000))]
    pub slots_per_second: Option<Option<u32>>,
    /// Byte rate limit across all actions. `null` removes the limit.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>, minimum = 1))]
    pub bytes_per_second: Option<Option<u64>>,
    /// With the `cache` driver, how long a slot range stays in the topology's `moving` list after its owner changes.
    /// During this time, clients can fetch missing values from the previous owner. At most `1d`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "overlap", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub overlap_ms: Option<u64>,
    /// The size of the batches of a classic migration. With `fast`, a failover of a target can lose keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = super::schema::pace))]
    pub pace: Option<Pace>,
    /// Replaces the weekly UTC time windows in which actions may start. An empty list allows any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<schema::WindowText>>, inline, max_items = 32))]
    pub windows: Option<Vec<Window>>,
}

/// Changes to a cluster policy. Omitted fields are unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PolicyPatch {
    /// Number of approvals that a plan requires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 2))]
    pub approvals: Option<u8>,
    /// Whether the author's own approval counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author_may_approve: Option<bool>,
    /// Whether the approval of a token counts. If not, approvers must sign in with the identity provider.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tokens_may_approve: Option<bool>,
    /// Time until a proposed plan expires, from one second to 30 days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "ttl", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub ttl_ms: Option<u64>,
    /// Plans that move or repair at most this many slots are approved automatically. With the `redis` driver, promoting
    /// a replica counts as zero slots; with other drivers, it always needs a review. A plan that adds a server is at
    /// least as large as the largest shard. A plan that removes a node or assigns it to another shard erases a copy, so
    /// the slots of the node's shard count too, and its size is never zero. `null` disables automatic approval.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>))]
    pub auto_approve_max_slots: Option<Option<u32>>,
    /// With the driver `none` and a probe, a list of this many workers is approved automatically, if it prunes, sets no
    /// weight, names no slot and adds no address outside `allow_networks`. `null` disables this.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<WorkerCount>))]
    pub auto_approve_workers: Option<Option<WorkerCount>>,
    /// Rollout limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<LimitsPatch>,
    /// The `redis` driver can combine several slot moves into one atomic migration, up to this estimated total size in
    /// bytes. 0 disables combining.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_transfer_bytes: Option<u64>,
    /// Moves wait while their source or target primary takes longer than this to reply. The value can be at most `2s`.
    /// `null` disables the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "max_node_latency", with = "crate::wire::duration::clearable")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub max_node_latency_ms: Option<Option<u64>>,
    /// Moves wait while their target uses more than this percentage of its `maxmemory`, or of its host's memory if
    /// `maxmemory` is unset. `null` disables the limit.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u32>, minimum = 1, maximum = 100))]
    pub max_target_memory_percent: Option<Option<u32>>,
    /// Moves wait while a replica of their source or target is disconnected or lags its primary by more than this many
    /// bytes. `null` disables the limit.
    #[serde(default, deserialize_with = "double_option::deserialize", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<u64>))]
    pub max_replica_lag_bytes: Option<Option<u64>>,
    /// What the leader does about a problem. The default is `propose` with the `redis` driver, and otherwise `report`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::Healing>))]
    pub healing: Option<HealingMode>,
    /// Health checks and failover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthPolicyPatch>,
    /// Whether clients hash only the part of a key between `{` and `}`. Only a `cache` cluster can turn this off. A
    /// change empties the cache. With plain keys, flush the servers instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash_tags: Option<bool>,
    /// Whether the clients of a `cache` cluster store keys without ownership numbers, as other clients and proxies do.
    /// Plans then warn if slots can return to a node that has old values. Values that were stored under the other
    /// setting cannot be read. Flush the servers before you turn this on for a second time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plain_keys: Option<bool>,
    /// With the `manual` driver, how long a mover's lease on an action lasts unless the mover renews it, from one
    /// second to one day.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lease_timeout", with = "crate::wire::duration::option")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::DurationText>))]
    pub lease_timeout_ms: Option<u64>,
}

impl From<RequestedLimits> for LimitsPatch {
    fn from(limits: RequestedLimits) -> Self {
        Self {
            moves_per_source: limits.moves_per_source,
            moves_per_target: limits.moves_per_target,
            slots_per_move: limits.slots_per_move,
            slots_per_second: limits.slots_per_second,
            bytes_per_second: limits.bytes_per_second,
            overlap_ms: limits.overlap_ms,
            pace: limits.pace,
            windows: limits.windows,
        }
    }
}

impl From<LimitsPatch> for RequestedLimits {
    fn from(patch: LimitsPatch) -> Self {
        Self {
            moves_per_source: patch.moves_per_source,
            moves_per_target: patch.moves_per_target,
            slots_per_move: patch.slots_per_move,
            slots_per_second: patch.slots_per_second,
            bytes_per_second: patch.bytes_per_second,
            overlap_ms: patch.overlap_ms,
            pace: patch.pace,
            windows: patch.windows,
        }
    }
}

impl LimitsPatch {
    /// Applies the patch to `base`. `path` locates the patch in the request, for error messages.
    ///
    /// # Errors
    /// Returns [`FieldError`] if a resulting value is invalid.
    pub fn apply(&self, path: &str, base: &Limits) -> Result<Limits, FieldError> {
        let limits = RequestedLimits::from(self.clone()).apply(base);
        limits.validate().map_err(|invalid| FieldError::in_field(format!("{path}.{}", invalid.what), &invalid))?;
        Ok(limits)
    }
}

impl PolicyPatch {
    /// Applies the patch to `base`, the policy of a cluster with `driver`. If `slots_per_second` had its default value
    /// and the patch does not set it, it gets the default of the new policy. `path` locates the patch in the request,
    /// for error messages.
    ///
    /// # Errors
    /// Returns [`FieldError`] if a resulting value is invalid.
    pub fn apply(&self, path: &str, driver: DriverKind, base: &Policy) -> Result<Policy, FieldError> {
        let limits = match &self.limits {
            Some(limits) => limits.apply(&format!("{path}.limits"), &base.limits)?,
            None => base.limits.clone(),
        };
        let mut policy = Policy {
            approvals: self.approvals.unwrap_or(base.approvals),
            author_may_approve: self.author_may_approve.unwrap_or(base.author_may_approve),
            tokens_may_approve: self.tokens_may_approve.unwrap_or(base.tokens_may_approve),
            ttl_ms: self.ttl_ms.unwrap_or(base.ttl_ms),
            auto_approve_max_slots: self.auto_approve_max_slots.unwrap_or(base.auto_approve_max_slots),
            auto_approve_workers: self.auto_approve_workers.unwrap_or(base.auto_approve_workers),
            limits,
            max_transfer_bytes: self.max_transfer_bytes.unwrap_or(base.max_transfer_bytes),
            backoff: BackoffLimits {
                node_latency_ms: self.max_node_latency_ms.unwrap_or(base.backoff.node_latency_ms),
                target_memory_percent: self.max_target_memory_percent.unwrap_or(base.backoff.target_memory_percent),
                replica_lag_bytes: self.max_replica_lag_bytes.unwrap_or(base.backoff.replica_lag_bytes),
            },
            healing: self.healing.unwrap_or(base.healing),
            health: self.health.clone().unwrap_or_default().apply(base.health.clone()),
            hash_tags: self.hash_tags.unwrap_or(base.hash_tags),
            plain_keys: self.plain_keys.unwrap_or(base.plain_keys),
            lease_timeout_ms: self.lease_timeout_ms.unwrap_or(base.lease_timeout_ms),
        };
        // The default rate depends on other settings. A cache is limited to 64 slots per second to spread its misses
        // over time, but has no limit if the controller copies its values. A patch can switch between the two, for
        // example by setting `plain_keys`. A rate that the operator has customized stays.
        let sets_rate = self.limits.as_ref().is_some_and(|limits| limits.slots_per_second.is_some());
        let had_default_rate = base.limits.slots_per_second == base.default_limits(driver).slots_per_second;
        if had_default_rate && !sets_rate {
            policy.limits.slots_per_second = policy.default_limits(driver).slots_per_second;
        }
        policy.validate().map_err(|invalid| FieldError::in_field(format!("{path}.{}", invalid.what), &invalid))?;
        Ok(policy)
    }
}

impl From<&Policy> for PolicyBody {
    fn from(policy: &Policy) -> Self {
        Self {
            approvals: policy.approvals,
            author_may_approve: policy.author_may_approve,
            tokens_may_approve: policy.tokens_may_approve,
            ttl_ms: policy.ttl_ms,
            auto_approve_max_slots: policy.auto_approve_max_slots,
            auto_approve_workers: policy.auto_approve_workers,
            limits: (&policy.limits).into(),
            max_transfer_bytes: policy.max_transfer_bytes,
            max_node_latency_ms: policy.backoff.node_latency_ms,
            max_target_memory_percent: policy.backoff.target_memory_percent,
            max_replica_lag_bytes: policy.backoff.replica_lag_bytes,
            healing: policy.healing,
            health: policy.health.clone().into(),
            hash_tags: policy.hash_tags,
            plain_keys: policy.plain_keys,
            lease_timeout_ms: policy.lease_timeout_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patch_keeps_omitted_fields_and_clears_null_limits() {
        let base = Policy::default_for(DriverKind::Cache);
        let patch: PolicyPatch =
            serde_json::from_str(r#"{"approvals":2,"limits":{"slots_per_second":null,"slots_per_move":8}}"#).unwrap();
        let policy = patch.apply("policy", DriverKind::Cache, &base).unwrap();
        assert_eq!((2, base.ttl_ms), (policy.approvals, policy.ttl_ms));
        assert_eq!((None, 8, 1024), {
            let limits = &policy.limits;
            (limits.slots_per_second, limits.slots_per_move, limits.moves_per_source)
        });
    }

    #[test]
    fn default_rate_limit_of_a_cache_applies_only_while_its_values_are_not_moved() {
        let mut policy = Policy::default_for(DriverKind::Cache);
        for (patch, expected) in [
            ("{}", None),
            (r#"{"plain_keys":true}"#, Some(64)),
            (r#"{"plain_keys":false}"#, None),
            (r#"{"health":{"probe":"tcp"},"limits":{"slots_per_second":null}}"#, None),
            (r#"{"approvals":2}"#, None),
            (r#"{"limits":{"slots_per_second":8}}"#, Some(8)),
            (r#"{"health":{"probe":"auto"}}"#, Some(8)),
        ] {
            policy = serde_json::from_str::<PolicyPatch>(patch).unwrap().apply("", DriverKind::Cache, &policy).unwrap();
            assert_eq!(policy.limits.slots_per_second, expected, "{patch}");
        }
    }

    #[test]
    fn invalid_patch_errors_name_the_field() {
        let base = Policy::default_for(DriverKind::Cache);
        let invalid_field = |json: &str| {
            let patch: PolicyPatch = serde_json::from_str(json).unwrap();
            patch.apply("policy", DriverKind::Cache, &base).unwrap_err().field
        };
        assert_eq!("policy.approvals", invalid_field(r#"{"approvals":3}"#));
        assert_eq!("policy.ttl", invalid_field(r#"{"ttl":"1ms"}"#));
        assert_eq!("policy.limits.slots_per_move", invalid_field(r#"{"limits":{"slots_per_move":0}}"#));
        assert!(serde_json::from_str::<PolicyPatch>(r#"{"approvals":1,"approvals":1}"#).is_err());
        assert!(serde_json::from_str::<PolicyPatch>(r#"{"aprovals":1}"#).is_err());
    }
}

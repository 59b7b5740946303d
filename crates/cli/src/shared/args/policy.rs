//! The flags that change the policy of a cluster.
//!
//! They become a *patch*, in which `None` keeps a setting. The flag value `none` becomes `Some(None)`, which removes a
//! limit.
//!
//! An *ownership number* is a counter of a slot or node that cache clients put in front of their keys, and that rises
//! to hide values which may be outdated.

use std::time::Duration;

use clap::Args;
use slotkeeper_core::domain::{HealingMode, ProbeKind};
use slotkeeper_core::wire::{HealthPolicyPatch, PolicyPatch};

use super::limits::{LimitArgs, limits_patch};
use super::values::{Bound, bytes_or_none, duration_ms, millis_or_none, number_or_none, variant};
use crate::settings::duration;

const SERVER_LOAD: &str = "Server load (redis driver)";

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Review policy")]
pub struct PolicyArgs {
    /// Number of approvals that a plan requires
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub approvals: Option<u8>,
    /// Whether the author's own approval counts
    #[arg(long, value_name = "BOOL")]
    pub author_may_approve: Option<bool>,
    /// Whether the approval of a token counts; false requires people who have signed in
    #[arg(long, value_name = "BOOL")]
    pub tokens_may_approve: Option<bool>,
    /// Time until a proposed plan expires, such as 24h
    #[arg(long = "plan-ttl", value_name = "DURATION", value_parser = duration)]
    pub ttl: Option<Duration>,
    /// Automatically approve plans that move or repair at most this many slots (a join counts as the largest shard; a
    /// removed or reassigned node counts as its shard; a promotion counts as 0 with the redis driver, and needs a
    /// review with the others); none disables this
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub auto_approve_max_slots: Option<Bound>,
    /// What the leader does about a problem: report, propose (a plan for review) or automatic
    #[arg(long, value_name = "MODE", value_parser = variant::<HealingMode>)]
    pub healing: Option<HealingMode>,
    /// Whether clients hash only the part of a key between { and } (drivers cache and none); a change
    /// moves keys to other slots
    #[arg(long, value_name = "BOOL")]
    pub hash_tags: Option<bool>,
    /// Whether keys are stored without ownership numbers, for proxies and other clients (cache driver); flush the
    /// servers before you turn this on again
    #[arg(long, value_name = "BOOL")]
    pub plain_keys: Option<bool>,
    /// How long a mover's claim on an action lasts unless the mover renews it (manual driver)
    #[arg(long = "claim-timeout", value_name = "DURATION", value_parser = duration_ms)]
    pub claim_timeout_ms: Option<u64>,
    #[command(flatten)]
    pub limits: LimitArgs,
    /// Wait while a source or target replies more slowly than this, such as 20ms
    #[arg(long, value_name = "DURATION|none", value_parser = millis_or_none, help_heading = SERVER_LOAD)]
    pub max_node_latency: Option<Bound<u64>>,
    /// Wait while a target uses a larger share of its maxmemory, or of its host's memory if that is unset
    #[arg(long, value_name = "N|none", value_parser = number_or_none, help_heading = SERVER_LOAD)]
    pub max_target_memory_percent: Option<Bound>,
    /// Wait while a replica of a source or target is further behind than this, such as 10MB
    #[arg(long, value_name = "SIZE|none", value_parser = bytes_or_none, help_heading = SERVER_LOAD)]
    pub max_replica_lag_bytes: Option<Bound<u64>>,
    #[command(flatten)]
    pub health: HealthArgs,
}

impl PolicyArgs {
    /// Converts the policy flags that the user passed to a partial policy update. Returns `None` if no flag was passed.
    #[must_use]
    pub fn patch(&self) -> Option<PolicyPatch> {
        let patch = PolicyPatch {
            approvals: self.approvals,
            author_may_approve: self.author_may_approve,
            tokens_may_approve: self.tokens_may_approve,
            ttl_ms: self.ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
            auto_approve_max_slots: self.auto_approve_max_slots.map(|bound| bound.0),
            limits: limits_patch(&self.limits),
            // This setting has no flag.
            max_transfer_bytes: None,
            max_node_latency_ms: self.max_node_latency.map(|bound| bound.0),
            max_target_memory_percent: self.max_target_memory_percent.map(|bound| bound.0),
            max_replica_lag_bytes: self.max_replica_lag_bytes.map(|bound| bound.0),
            healing: self.healing,
            health: self.health.patch(),
            hash_tags: self.hash_tags,
            plain_keys: self.plain_keys,
            claim_timeout_ms: self.claim_timeout_ms,
        };
        if patch == PolicyPatch::default() { None } else { Some(patch) }
    }
}

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Health checks (all drivers except redis)")]
pub struct HealthArgs {
    /// Kind of probe: auto, redis, memcached, http, https, tcp or off
    #[arg(long, value_name = "KIND", value_parser = variant::<ProbeKind>)]
    pub probe: Option<ProbeKind>,
    /// Path of the http or https probe
    #[arg(long = "probe-path", value_name = "PATH")]
    pub http_path: Option<String>,
    /// Time between two probes of a node
    #[arg(long = "probe-interval", value_name = "DURATION", value_parser = duration_ms)]
    pub interval_ms: Option<u64>,
    /// Time after which a probe fails
    #[arg(long = "probe-timeout", value_name = "DURATION", value_parser = duration_ms)]
    pub timeout_ms: Option<u64>,
    /// How long an unhealthy node must pass every probe; doubles with each repeated outage
    #[arg(long = "probe-recovery", value_name = "DURATION", value_parser = duration_ms)]
    pub recovery_ms: Option<u64>,
    /// Suspend failover while more than this share of the nodes fail at once
    #[arg(long, value_name = "N")]
    pub max_ejected_percent: Option<u8>,
    /// Delete all values on an ejected node when it recovers
    #[arg(long, value_name = "BOOL")]
    pub flush_on_return: Option<bool>,
}

impl HealthArgs {
    fn patch(&self) -> Option<HealthPolicyPatch> {
        let patch = HealthPolicyPatch {
            probe: self.probe,
            http_path: self.http_path.clone(),
            interval_ms: self.interval_ms,
            timeout_ms: self.timeout_ms,
            // This setting has no flag.
            failures: None,
            recovery_ms: self.recovery_ms,
            max_ejected_percent: self.max_ejected_percent,
            flush_on_return: self.flush_on_return,
        };
        (patch != HealthPolicyPatch::default()).then_some(patch)
    }
}

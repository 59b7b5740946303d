//! The arguments of `slotkeeper plan`. Their doc comments are the command's help text.

use clap::{Args, Subcommand};
use slotkeeper_core::domain::Ack;
use slotkeeper_core::wire::StateName;

use crate::shared::args::{LimitArgs, MoveArgs};
use crate::shared::rebalance::Measure;
use crate::shared::zones::ZoneArgs;

/// Flags of `plan create` that say what a new plan should achieve. They cannot be combined with `--revert`,
/// `--repair` or `--balance-primaries`, which determine the plan's actions themselves.
const GOAL_FLAGS: [&str; 8] =
    ["move_slots", "offline", "drain_shard", "weight", "tolerance", "max_moves", "rebalance", "stats"];

#[derive(Subcommand, Clone, Debug)]
pub enum PlanCommand {
    /// Propose a plan, or compute one offline from a file
    Create(Box<PlanCreateArgs>),
    /// List plans, newest first
    List(PlanListArgs),
    /// Show a plan for review
    Show(PlanShowArgs),
    /// Compare two plans
    Diff(DiffArgs),
    /// Approve a plan by its digest
    Approve(ApproveArgs),
    /// Reject a plan
    Reject(PlanEndArgs),
    /// Withdraw a plan
    Withdraw(PlanEndArgs),
    /// Recompute an open plan, or propose the rest of an aborted one
    Refresh(PlanArgs),
    /// Start the rollout of an approved plan
    Start(StartArgs),
}

#[derive(Args, Clone, Debug)]
pub struct PlanArgs {
    /// Plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
}

#[expect(clippy::struct_excessive_bools, reason = "one field per command line flag")]
#[derive(Args, Clone, Debug, Default)]
pub struct PlanCreateArgs {
    /// Plan without a controller from CLUSTER NODES output or topology JSON (- for stdin)
    #[arg(long, value_name = "FILE")]
    pub offline: Option<String>,
    /// Add a node: HOST[:PORT] or URL, then [,weight=W][,name=N][,zone=Z][,replica-of=S|HOST:PORT]; with --offline, a
    /// shard count or NAME=WEIGHT
    #[arg(long, value_name = "SPEC")]
    pub add: Vec<String>,
    /// Drain a node; no slots move if another node in its shard can take over
    #[arg(long, value_name = "NODE")]
    pub drain: Vec<String>,
    /// The drained nodes are gone for good: give up the keys that only they have
    #[arg(long, conflicts_with = "offline")]
    pub lost: bool,
    /// Keep the drained nodes in the cluster
    #[arg(long, conflicts_with = "offline")]
    pub keep: bool,
    /// Stop each server after its removal
    #[arg(long, conflicts_with_all = ["offline", "keep"])]
    pub shutdown: bool,
    /// Replace this open plan of yours
    #[arg(long, value_name = "PLAN", conflicts_with = "offline")]
    pub replaces: Option<String>,
    /// Drain a shard
    #[arg(long, value_name = "SHARD")]
    pub drain_shard: Vec<String>,
    /// Change a shard's weight, 0..=10000
    #[arg(long, value_name = "SHARD=W", conflicts_with = "move_slots")]
    pub weight: Vec<String>,
    #[command(flatten)]
    pub moves: MoveArgs,
    /// Even out all shards, by slots unless BY is given; the others need --stats, except with the redis driver
    #[arg(long, value_enum, value_name = "BY", num_args = 0..=1, require_equals = true, default_missing_value = "slots")]
    pub rebalance: Option<Measure>,
    /// Rebalance to within this percentage of each shard's share
    #[arg(long, value_name = "PCT", conflicts_with_all = ["max_moves", "move_slots"])]
    pub tolerance: Option<String>,
    /// Per-slot statistics (- for stdin): CSV with the columns slot and any of keys, bytes, ops; or JSON such as
    /// [{"slot":7,"keys":120}]
    #[arg(long, value_name = "FILE")]
    pub stats: Option<String>,
    /// Rebalance as far as this many slot moves allow
    #[arg(long, value_name = "K", value_parser = clap::value_parser!(u32).range(0..=16384))]
    #[arg(conflicts_with = "move_slots")]
    pub max_moves: Option<u32>,
    #[command(flatten)]
    pub zones: ZoneArgs,
    /// Propose a plan that reverts a completed or aborted rollout
    #[arg(long, value_name = "PLAN", conflicts_with_all = GOAL_FLAGS, conflicts_with_all = ["add", "drain"])]
    pub revert: Option<String>,
    /// Repair slots, keys, replicas and membership; with --add, take back a server that holds keys
    #[arg(long, conflicts_with_all = GOAL_FLAGS, conflicts_with = "revert")]
    pub repair: bool,
    /// Delete the keys that clients cannot read, instead of moving them to the owners of their slots
    #[arg(long, requires = "repair")]
    pub discard_stray_keys: bool,
    /// Spread the primaries evenly over zones and hosts, with the fewest switchovers
    #[arg(long, conflicts_with_all = GOAL_FLAGS, conflicts_with_all = ["add", "drain", "revert", "repair"])]
    pub balance_primaries: bool,
    /// Show the plan without storing it or changing the cluster
    #[arg(long, conflicts_with = "offline")]
    pub dry_run: bool,
    /// Reason, shown to reviewers and recorded in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// List every shard and range
    #[arg(long)]
    pub full: bool,
    /// Exit with 10 if the plan has actions
    #[arg(long)]
    pub detailed_exitcode: bool,
    #[command(flatten)]
    pub limits: LimitArgs,
}

#[derive(Args, Clone, Debug)]
pub struct PlanListArgs {
    /// Only plans in this state, such as stopped, or with this reason, such as paused
    #[arg(long, value_name = "STATE", value_parser = |text: &str| StateName::try_from(text.to_owned()))]
    pub state: Option<StateName>,
}

#[derive(Args, Clone, Debug)]
pub struct PlanShowArgs {
    /// Plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
    /// List every shard and range
    #[arg(long)]
    pub full: bool,
    /// Explain the decision for this slot
    #[arg(long, value_name = "SLOT", value_parser = clap::value_parser!(u16).range(0..16384))]
    pub slot: Option<u16>,
    /// Explain the decision for this shard and its nodes
    #[arg(long, value_name = "SHARD", conflicts_with = "slot")]
    pub shard: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub struct DiffArgs {
    /// First plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
    /// Second plan id
    #[arg(value_name = "OTHER")]
    pub other: String,
}

#[derive(Args, Clone, Debug)]
pub struct ApproveArgs {
    /// Plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
    /// Digest of the plan that you reviewed
    #[arg(long, value_name = "sha256:HEX")]
    pub digest: String,
    /// Acknowledge a warning by its name
    #[arg(long, value_name = "NAME")]
    pub ack: Vec<Ack>,
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub struct PlanEndArgs {
    /// Plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
    /// Reason, shown to the author and recorded in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

#[derive(Args, Clone, Debug)]
pub struct StartArgs {
    /// Plan id
    #[arg(value_name = "PLAN")]
    pub plan: String,
    /// Watch the rollout until it ends
    #[arg(long)]
    pub watch: bool,
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

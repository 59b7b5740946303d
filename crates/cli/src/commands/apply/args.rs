//! The arguments of `slotkeeper apply`, the command that plans a change to a cluster and runs it.
//!
//! [`ApplyArgs::request`] turns the flags into the request that the controller plans, such as "add this server" or
//! "make the cluster match this file". The doc comments of the fields are the command's help text.

use clap::{Args, ValueEnum as _};
use slotkeeper_core::domain::{Ack, Address, DriverKind, Invalid, Pace, is_redis_id};
use slotkeeper_core::wire::{DesiredState, NodeRef, NodeSpec, NodeView, PlanRequest, ShardRef};

use crate::error::CliError;
use crate::shared::args::{LimitArgs, MoveArgs, ReasonArgs, limits_patch};
use crate::shared::cluster_toml;
use crate::shared::node_spec::{AddArg, parse_additions};
use crate::shared::rebalance::Measure;
use crate::shared::session::ServerArgs;

#[expect(clippy::struct_excessive_bools, reason = "one field per command line flag")]
#[derive(Args, Clone, Debug)]
pub struct ApplyArgs {
    /// Add a server: HOST[:PORT] or URL, then [,replica-of=HOST:PORT][,weight=W][,zone=Z]
    #[arg(long, value_name = "SPEC", num_args = 1..)]
    add: Vec<String>,
    /// Drain and remove a node; a replica takes over if its shard has one
    #[arg(long, value_name = "HOST:PORT", num_args = 1.., value_parser = parse_node)]
    pub drain: Vec<NodeRef>,
    /// Drain and remove a primary and its replicas
    #[arg(long, value_name = "HOST:PORT", num_args = 1..)]
    drain_shard: Vec<Address>,
    /// Keep the drained nodes in the cluster
    #[arg(long, conflicts_with = "file")]
    keep: bool,
    /// Stop each server after its removal
    #[arg(long, conflicts_with = "keep")]
    shutdown: bool,
    /// The drained nodes are gone for good: give up the keys that only they have
    #[arg(long)]
    pub lost: bool,
    #[command(flatten)]
    moves: MoveArgs,
    /// Even out all shards, by slots unless BY is given
    #[arg(long, value_enum, value_name = "BY", num_args = 0..=1, require_equals = true, default_missing_value = "slots")]
    rebalance: Option<Measure>,
    /// Repair slots, keys, replicas and membership; with --add, take back a server that holds keys
    #[arg(long, conflicts_with_all = ["drain_shard", "rebalance", "file"])]
    pub repair: bool,
    /// Delete the keys that clients cannot read, instead of moving them to the owners of their slots
    #[arg(long, requires = "repair")]
    pub discard_stray_keys: bool,
    /// Spread the primaries evenly over zones and hosts, with the fewest switchovers
    #[arg(long, conflicts_with_all = ["add", "drain", "drain_shard", "lost", "rebalance", "file", "repair"])]
    balance_primaries: bool,
    /// Make the cluster match a file (- for stdin); `cluster export` writes one
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["add", "drain", "drain_shard", "move_slots"])]
    pub file: Option<String>,
    /// Drain and remove the nodes that the file does not list
    #[arg(long, requires = "file")]
    pub(super) prune: bool,
    /// Show the plan and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// List every shard, range and check
    #[arg(long)]
    pub full: bool,
    /// Acknowledge a warning by its name, and approve the plan
    #[arg(long, value_name = "NAME")]
    pub ack: Vec<Ack>,
    /// Abort the unfinished rollout, which keeps the moved slots, and do nothing else
    #[arg(long, conflicts_with = "dry_run")]
    pub abort: bool,
    /// Roll the unfinished rollout back, and do nothing else
    #[arg(long, conflicts_with_all = ["abort", "dry_run"])]
    pub rollback: bool,
    /// Serve the web console on this loopback port while the command runs [default: a free port]
    #[arg(long, value_name = "PORT", num_args = 0..=1, default_missing_value = "0", conflicts_with = "dry_run")]
    pub console: Option<u16>,
    /// Exit with 10 if the cluster was changed, or would be by a dry run
    #[arg(long)]
    pub detailed_exitcode: bool,
    #[command(flatten)]
    pub reason: ReasonArgs,
    #[command(flatten)]
    pub servers: ServerArgs,
    #[command(flatten)]
    limits: LimitArgs,
}

impl ApplyArgs {
    /// Reads the file, if there is one, and returns the plan request.
    pub fn request(&self) -> Result<PlanRequest, CliError> {
        let mut desired = self.read_file()?;
        let add = self.list_added_nodes()?;
        // The controller takes an empty request for a rebalance. An empty desired state asks for no change instead.
        if self.asks_for_nothing() {
            desired = Some(DesiredState::default());
        }
        self.validate_lost()?;
        Ok(PlanRequest {
            add,
            drain: self.drain.clone(),
            drain_shards: self.drain_shard.iter().cloned().map(ShardRef::Address).collect(),
            lost: self.lost,
            discard_stray_keys: self.discard_stray_keys,
            desired,
            balance_primaries: self.balance_primaries,
            repair: self.repair,
            rebalance: self.rebalance.map(|measure| measure.goal(None).into()),
            move_slots: self.moves.request()?,
            keep: self.keep,
            shutdown: self.shutdown,
            limits: limits_patch(&self.limits),
            reason: self.reason.text()?,
            ..PlanRequest::default()
        })
    }

    fn read_file(&self) -> Result<Option<DesiredState>, CliError> {
        let Some(path) = &self.file else { return Ok(None) };
        let mut desired = cluster_toml::read(path)?;
        desired.prune = self.prune;
        desired.validate().map_err(|error| CliError::invalid(error.reason))?;
        Ok(Some(desired))
    }

    pub fn additions(&self) -> Result<Vec<AddArg>, CliError> {
        parse_additions(&self.add)
    }

    fn list_added_nodes(&self) -> Result<Vec<NodeSpec>, CliError> {
        let mut add = Vec::new();
        for AddArg { spec, .. } in self.additions()? {
            // With `--repair`, the two flags can mean different servers: a lost node, and the one that has its address
            // now.
            if let Some(address) = &spec.address
                && self.drain.contains(&NodeRef::Address(address.clone()))
                && !self.repair
            {
                return Err(CliError::invalid(format!("--add: {address} cannot be both added and drained")));
            }
            add.push(spec);
        }
        Ok(add)
    }

    fn validate_lost(&self) -> Result<(), CliError> {
        let drains_nodes = self.prune || !self.drain.is_empty() || !self.drain_shard.is_empty();
        if self.lost && !drains_nodes {
            return Err(CliError::invalid("--lost needs --drain, --drain-shard or --prune"));
        }
        if self.repair && !self.drain.is_empty() && !self.lost {
            return Err(CliError::invalid("--repair drains only nodes that are --lost"));
        }
        Ok(())
    }

    /// Returns the addresses that `--drain` names.
    pub fn list_drained_addresses(&self) -> Vec<Address> {
        let mut addresses = Vec::new();
        for node in &self.drain {
            if let NodeRef::Address(address) = node {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Returns whether `--drain` names `node`.
    pub fn drains(&self, node: &NodeView) -> bool {
        self.drain.iter().any(|drained| match drained {
            NodeRef::Id(id) => *id == node.id,
            NodeRef::Address(address) => *address == node.address,
        })
    }

    /// Returns whether the command names no change. It then only finishes what an earlier one has left.
    pub fn asks_for_nothing(&self) -> bool {
        self.add.is_empty()
            && self.drain.is_empty()
            && self.drain_shard.is_empty()
            && self.file.is_none()
            && self.rebalance.is_none()
            && self.moves.flags().is_none()
            && !self.repair
            && !self.balance_primaries
    }

    /// Returns the flags that ask for the same change again, each after a space. Hints use them to suggest a command
    /// that continues an interrupted run.
    pub fn request_flags(&self) -> String {
        let additions = self.additions().unwrap_or_default();
        let mut flags: Vec<String> = additions.iter().map(|added| format!(" --add {}", added.text)).collect();
        flags.extend(self.drain.iter().map(|node| format!(" --drain {}", String::from(node.clone()))));
        flags.extend(self.drain_shard.iter().map(|address| format!(" --drain-shard {address}")));
        // The flags are pasted into a shell, so the path is quoted.
        if let Some(path) = &self.file
            && let Ok(path) = shlex::try_quote(path)
        {
            flags.push(format!(" -f {path}"));
        }
        flags.extend(self.moves.flags());
        if let Some(measure) = self.rebalance.and_then(|measure| measure.to_possible_value()) {
            flags.push(format!(" --rebalance={}", measure.get_name()));
        }
        let switches = [
            ("keep", self.keep),
            ("shutdown", self.shutdown),
            ("lost", self.lost),
            ("prune", self.prune),
            ("repair", self.repair),
            ("discard-stray-keys", self.discard_stray_keys),
            ("balance-primaries", self.balance_primaries),
            ("abort", self.abort),
            ("rollback", self.rollback),
        ];
        flags.extend(switches.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| format!(" --{name}")));
        flags.concat()
    }

    /// Returns the pace that the flags select.
    pub fn pace(&self) -> Pace {
        self.limits.pace.unwrap_or_default()
    }

    /// Returns how many moves one shard may receive at a time: the value of `--moves-per-target`, or else the pace's
    /// preset.
    pub fn moves_per_target(&self) -> u32 {
        self.limits.moves_per_target.unwrap_or_else(|| match self.pace() {
            Pace::Gentle => 1,
            Pace::Normal => DriverKind::Redis.default_limits().moves_per_target,
            Pace::Fast => 8,
        })
    }
}

/// Parses `HOST:PORT` or a Redis node ID. Hints use the ID for a node whose address the cluster has forgotten.
fn parse_node(text: &str) -> Result<NodeRef, Invalid> {
    if is_redis_id(text) {
        text.to_ascii_lowercase().parse().map(NodeRef::Id)
    } else {
        text.parse().map(NodeRef::Address)
    }
}

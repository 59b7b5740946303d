//! The operations of slotkeeper that a remedy can name.
//!
//! Where a remedy is an operation such as proposing a repair, it holds a [`RemedyStep`] instead of text. The CLI can
//! then show a command, the web console a button, and the API a request.
//!
//! Most CLI commands talk to a group, as in `slotkeeper plan create --repair`. The command `apply` needs no group, and
//! takes the same flags: `slotkeeper apply --repair`.

use std::fmt;

use crate::domain::{Ack, Address, NodeId, PlanId};

/// An operation that a [`Remedy`](super::Remedy) names. It becomes a command, a button or a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemedyStep {
    /// List the drift.
    Check,
    /// Propose a repair plan, which resolves drift such as a slot that is left in the migrating state.
    Repair,
    /// Propose a repair plan that deletes stray keys.
    DiscardStrayKeys,
    /// Propose a repair plan that gives up nodes.
    GiveUp {
        /// The nodes to give up.
        lost: Vec<Address>,
    },
    /// Propose a repair plan that adds a running server back to the cluster, such as a replica that the other nodes
    /// have forgotten. Only the operator knows its address, so the command has the placeholder `HOST:PORT`.
    TakeBack {
        /// The nodes to give up in the same plan.
        lost: Vec<Address>,
    },
    /// Propose a plan that adds a new server for each of these dead replicas, and gives them up.
    Replace {
        /// The replicas.
        lost: Vec<Address>,
    },
    /// Propose a plan that adds a new server to each of these shards.
    AddReplicas {
        /// The primaries of the shards.
        primaries: Vec<Address>,
    },
    /// Propose a plan that evens out the slots.
    Rebalance,
    /// Propose a plan that evens out the memory.
    RebalanceMemory,
    /// Propose a plan that promotes replicas, to spread the primaries evenly over zones and hosts.
    BalancePrimaries,
    /// Discard the recorded nodes and slot owners, and read them from the servers again. The CLI calls this `adopt`.
    Import {
        /// The server to ask first.
        seed: Address,
    },
    /// Remove a node that is not in use.
    Remove {
        /// The node.
        node: Address,
    },
    /// Make a draining or lost node active again.
    Undrain {
        /// The node.
        node: NodeId,
    },
    /// Record another address for a node.
    SetAddress {
        /// The recorded address.
        node: Address,
        /// The new address.
        to: Address,
    },
    /// List the actions of the rollout.
    ShowRollout,
    /// Resume a rollout that has stopped.
    Resume {
        /// The risk that the operator must acknowledge with `--ack` before the rollout continues, if any.
        ack: Option<Ack>,
    },
    /// Abort the rollout.
    Abort,
    /// Propose a new plan for what an aborted plan has left undone. The CLI calls this `refresh`.
    ProposeRest {
        /// The plan, if it is known.
        plan: Option<PlanId>,
    },
}

impl RemedyStep {
    /// Resumes the rollout without an acknowledgement.
    pub const RESUME: Self = Self::Resume { ack: None };

    /// Returns what to type after `slotkeeper` when a controller group runs, such as `plan create --repair`. Upper case
    /// marks what the operator must fill in.
    #[must_use]
    pub fn arguments(&self) -> String {
        match self {
            Self::Check => "check".to_owned(),
            Self::Rebalance
            | Self::RebalanceMemory
            | Self::Replace { .. }
            | Self::AddReplicas { .. }
            | Self::BalancePrimaries
            | Self::Repair
            | Self::DiscardStrayKeys
            | Self::GiveUp { .. }
            | Self::TakeBack { .. } => {
                format!("plan create{}", self.flags())
            }
            Self::Import { seed } => format!("cluster adopt --replace --seed {seed}"),
            Self::Remove { node } => format!("node remove {node}"),
            Self::Undrain { node } => format!("node undrain {node}"),
            Self::SetAddress { node, to } => format!("node set {node} --host {} --port {}", to.host, to.port),
            Self::ShowRollout => "rollout show".to_owned(),
            Self::Resume { .. } => format!("rollout resume{}", self.flags()),
            Self::Abort => "rollout abort".to_owned(),
            Self::ProposeRest { plan } => format!("plan refresh {}", plan.as_ref().map_or("PLAN", PlanId::as_str)),
        }
    }

    /// Returns the flags of [`Self::arguments`] that `apply` also takes, each after a space, or an empty string.
    #[must_use]
    pub fn flags(&self) -> String {
        match self {
            Self::Rebalance => " --rebalance".to_owned(),
            Self::RebalanceMemory => " --rebalance=memory".to_owned(),
            Self::Replace { lost } => format!("{}{}", format_additions(lost), format_losses(lost)),
            Self::AddReplicas { primaries } => format_additions(primaries),
            Self::BalancePrimaries => " --balance-primaries".to_owned(),
            Self::Repair => " --repair".to_owned(),
            Self::DiscardStrayKeys => " --repair --discard-stray-keys".to_owned(),
            Self::GiveUp { lost } => format!(" --repair{}", format_losses(lost)),
            Self::TakeBack { lost } => format!(" --repair --add HOST:PORT{}", format_losses(lost)),
            Self::Resume { ack: Some(ack) } => format!(" --ack {ack}"),
            _ => String::new(),
        }
    }
}

/// Formats the step as an instruction that names no command or button, such as "propose a repair".
impl fmt::Display for RemedyStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Check => f.write_str("check the cluster for drift"),
            Self::Repair => f.write_str("propose a repair"),
            Self::DiscardStrayKeys => f.write_str("propose a repair that discards stray keys"),
            Self::GiveUp { lost } => write!(f, "propose a repair that drains {} as lost", join(lost)),
            Self::TakeBack { lost } if lost.is_empty() => f.write_str("propose a repair that adds the server"),
            Self::TakeBack { lost } => {
                write!(f, "propose a repair that drains {} as lost and adds the running server", join(lost))
            }
            Self::Replace { lost } => {
                write!(f, "propose a plan that adds a new replica in place of {}, and drains that as lost", join(lost))
            }
            Self::AddReplicas { primaries } => write!(f, "propose a plan that adds a replica of {}", join(primaries)),
            Self::Rebalance => f.write_str("propose a rebalance"),
            Self::RebalanceMemory => f.write_str("propose a rebalance by memory"),
            Self::BalancePrimaries => f.write_str("propose a plan that balances the primaries"),
            Self::Import { seed } => write!(f, "adopt the cluster again from {seed} with the option `replace`"),
            Self::Remove { node } => write!(f, "drain {node}"),
            Self::Undrain { node } => write!(f, "undrain node {node}"),
            Self::SetAddress { node, to } => write!(f, "change the address of {node} to {to}"),
            Self::ShowRollout => f.write_str("list the actions of the rollout"),
            Self::Resume { ack: None } => f.write_str("resume the rollout"),
            Self::Resume { ack: Some(ack) } => write!(f, "resume the rollout and acknowledge `{ack}`"),
            Self::Abort => f.write_str("abort the rollout"),
            Self::ProposeRest { plan: Some(plan) } => write!(f, "refresh plan {plan}"),
            Self::ProposeRest { plan: None } => f.write_str("refresh the plan"),
        }
    }
}

fn join(nodes: &[Address]) -> String {
    let addresses: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    addresses.join(", ")
}

/// Returns the flags that add a replica to the shard of each of `members`.
fn format_additions(members: &[Address]) -> String {
    let additions: Vec<String> = members.iter().map(|node| format!(" --add HOST:PORT,replica-of={node}")).collect();
    additions.concat()
}

/// Returns the flags that drain `nodes` as lost.
fn format_losses(nodes: &[Address]) -> String {
    let drains: Vec<String> = nodes.iter().map(|node| format!(" --drain {node}")).collect();
    if drains.is_empty() { String::new() } else { format!(" --lost{}", drains.concat()) }
}

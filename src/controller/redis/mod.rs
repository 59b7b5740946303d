//! The parts of the controller that concern only Redis Cluster. Other kinds of cluster do not use them.
//!
//! `NodeQueries` queries the servers afresh for one request, on any member. [`Observer`] polls them on the leader, and
//! shows the results on every member.
//!
//! A node's *view* is the cluster as its `CLUSTER NODES` shows it. A *returning* server was a node of the cluster under
//! another ID, for example before it lost its `nodes.conf`. It joins again with its keys, and replaces its former node.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Read the servers for a check or a plan | `survey`, `slot_stats` |
//! | Check the servers that a request names | `node_ids`, `joins` |
//! | Ask whether the actions of a plan can run | `preflight` |
//! | Plan a repair | `repair_changes`, `repair_actions`, `interrupted_apply`, `rejoin` |
//! | Poll on the leader | `poll`, `status`, `expected_drift` |
//! | Share the leader's results | `shared_queries`, `leader_call` |
//! | Import a running cluster | `import` |
//! | Keep other slotkeepers from changing a cluster | `hold` |
//! | Move the leadership to a member that reaches the servers | `leader_transfer` |

pub(super) mod expected_drift;
pub(super) mod hold;
pub(super) mod import;
pub(super) mod interrupted_apply;
pub(super) mod joins;
pub(super) mod leader_call;
pub(super) mod leader_transfer;
pub(super) mod node_ids;
pub(super) mod poll;
pub(super) mod preflight;
mod rejoin;
pub(super) mod repair_actions;
mod repair_changes;
pub(super) mod shared_queries;
pub(super) mod slot_stats;
pub(super) mod status;
pub(super) mod survey;

use self::poll::Observed;
use self::shared_queries::Readings;
use super::Controller;

/// Polls the nodes on the leader, and shows the leader's observations on every member.
#[derive(Clone, Copy)]
pub struct Observer<'a> {
    pub(super) controller: &'a Controller,
    pub(super) observed: &'a Observed,
    pub(super) readings: &'a Readings,
}

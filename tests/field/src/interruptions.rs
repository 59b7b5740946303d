//! Interrupts a slow scale-out with the replacement of a dead replica, a switchover and a roll of all servers.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;
use serde_json::json;

use crate::deployment::Deployment;
use crate::draw::Random;
use crate::network::Host;
use crate::operator::rest::Group;
use crate::process::{log, run_script};
use crate::request::{Goal, Request};

/// At this rate, the scale-out outlasts all interruptions.
const SLOTS_PER_SECOND: usize = 16;

/// The shards that the interruptions concern. The last index is that of the new shard.
#[derive(Clone, Copy, Debug)]
pub struct Interruptions {
    replaced_replica: usize,
    switched_over: usize,
}

impl Interruptions {
    pub fn draw(random: &mut Random, shards: usize) -> Self {
        Self { replaced_replica: random.random_range(0..shards), switched_over: random.random_range(0..shards) }
    }

    /// Runs the scale-out that `request` asks for. Returns the shape that the cluster must have afterwards, and the
    /// longest time from the approval of an urgent plan to its start.
    pub fn run(
        self,
        deployment: &Deployment,
        group: &Group,
        request: &Request,
        spare: Host,
    ) -> Result<(Goal, Duration)> {
        let address = |host| deployment.address(host);
        let mut shards = request.goal.shards.clone();
        let scale_out = group.start_slowly(deployment, request, SLOTS_PER_SECOND)?;

        let shard = &mut shards[self.replaced_replica];
        let dead = shard.hosts[1];
        // The controller can resolve another address of a server only while that server is running.
        let dead_id = deployment.read_node_id(dead)?;
        log(format_args!("== The replica {dead} dies"));
        run_script(&format!("sh server stop {dead} KILL"))?;
        shard.hosts[1] = spare;
        let add = json!([{"address": address(spare), "replica_of": address(shard.primary())}]);
        let replacement = group.run_urgent(json!({"add": add, "drain": [dead_id], "lost": true}), &request.acks)?;
        group.wait_for_progress(&scale_out)?;

        log("== A switchover");
        let shard = address(shards[self.switched_over].primary());
        let switchover = group.run_urgent(json!({"switchover": {"shard": shard}}), &request.acks)?;
        group.wait_for_progress(&scale_out)?;

        log("== A roll");
        group.roll()?;
        group.wait_for_progress(&scale_out)?;

        let outcome = group.finish_quickly(&scale_out)?;
        let plan = &outcome["plan"];
        let has_one_review =
            plan["href"] == scale_out && plan["approvals"].as_array().is_some_and(|all| all.len() == 1);
        ensure!(outcome["state"] == "done" && has_one_review, "the scale-out has ended as {outcome}");
        Ok((Goal::keep(shards), replacement.max(switchover)))
    }
}

//! Compares the servers with the topology that the plans should have produced.

use std::time::{Duration, Instant};

use slotkeeper_core::domain::{DriftKind, HealthStatus, NodeId, SLOT_COUNT};
use slotkeeper_core::wire::{DesiredState, DriftItem, NodeView, PlanRequest};

use super::{Apply, find_node};
use crate::commands::check::Health;
use crate::error::{CliError, Exit};

/// How long a difference may last, because gossip or a failover can still resolve it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Apply<'_> {
    /// Returns the health of the cluster after its last rollout.
    ///
    /// # Errors
    /// Fails if the servers differ from the goal in a way that is not in `before`.
    pub(super) fn verify(&self, request: &PlanRequest, before: &[DriftItem]) -> Result<Health, CliError> {
        let started = Instant::now();
        loop {
            let health = Health::read(self.api)?;
            let differences = self.find_differences(request, before, health.items())?;
            let is_late = started.elapsed() >= SETTLE_TIMEOUT;
            if differences.is_empty() && (is_late || self.find_shortfall(request, &health)?.is_none()) {
                return Ok(health);
            }
            if is_late {
                let differences = health.name_servers(self.settings).describe(&differences.join("\n  "));
                let message = format!("the rollout has ended, but the cluster is not as planned:\n  {differences}");
                return Err(CliError::Exit(Exit::RolloutStopped, message));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until each node of a cache with a probe has a result. Until then, it is unknown whether the cache serves.
    pub(super) fn wait_for_probes(&self) -> Result<(), CliError> {
        let is_unprobed = |node: &NodeView| {
            node.health.as_ref().is_some_and(|health| health.status == HealthStatus::Unknown && health.error.is_none())
        };
        let started = Instant::now();
        while let Some(node) = self.api.call(self.api.cluster.nodes())?.into_iter().find(is_unprobed) {
            if started.elapsed() >= PROBE_TIMEOUT {
                let address = node.address();
                let message = format!("cannot tell whether the cluster serves: {address} has no probe result yet");
                return Err(CliError::conflict(message));
            }
            self.print_notes(vec!["waiting for the first results of the health probe".to_owned()])?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns why the command must not report success: the cluster does not serve, or a requested server is down.
    pub(super) fn find_shortfall(&self, request: &PlanRequest, health: &Health) -> Result<Option<String>, CliError> {
        use DriftKind::{ClusterDown, OtherNode, Uncovered, Unreachable};
        let Self { api, .. } = *self;
        if health.is_ok() {
            return Ok(None);
        }
        let nodes = api.call(api.cluster.nodes())?;
        let shards = api.call(api.cluster.shards())?;
        let is_down = |node: &&NodeView| {
            let mut items = health.items().iter().filter(|item| item.node.as_ref() == Some(&node.id));
            items.any(|item| matches!(item.kind, Unreachable | OtherNode))
                || node.health.as_ref().is_some_and(|health| health.status == HealthStatus::Unhealthy)
        };
        let serves = |node: &NodeView| shards.iter().any(|shard| shard.slots > 0 && shard.primary == node.id);
        if shards.iter().map(|shard| shard.slots as usize).sum::<usize>() < SLOT_COUNT
            || health.items().iter().any(|item| matches!(item.kind, ClusterDown | Uncovered))
            || nodes.iter().filter(is_down).any(serves)
        {
            return Ok(Some("the cluster does not serve all of its slots".to_owned()));
        }
        let wanted =
            request.desired.iter().flat_map(|desired| desired.listed().filter(|at| !desired.drain.contains(at)));
        let down = wanted.filter_map(|address| find_node(self.session, &nodes, address)).find(is_down);
        Ok(down.map(|node| format!("the request lists {}, but that node is down", node.address())))
    }

    /// Describes the new drift that changes who is a member, in which shard, or who owns a slot.
    fn find_differences(
        &self,
        request: &PlanRequest,
        before: &[DriftItem],
        after: &[DriftItem],
    ) -> Result<Vec<String>, CliError> {
        use DriftKind::{OtherNode, ReplicaElsewhere};
        if after.is_empty() {
            return Ok(Vec::new());
        }
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let shards = self.api.call(self.api.cluster.shards())?;
        let listed = request.desired.iter().flat_map(DesiredState::listed);
        let listed: Vec<&NodeId> =
            listed.filter_map(|address| Some(&find_node(self.session, &nodes, address)?.id)).collect();
        let has_left =
            |id: &NodeId| after.iter().any(|item| item.kind == ReplicaElsewhere && item.node.as_ref() == Some(id));
        // By default, the servers move spare replicas and the nodes of an emptied shard.
        let is_needed = |id: &NodeId| {
            let shard = shards.iter().find(|shard| shard.slots > 0 && shard.replicas.contains(id));
            shard.is_some_and(|shard| listed.contains(&id) || shard.replicas.iter().all(has_left))
        };
        let breaks_goal = |item: &&DriftItem| match item.kind {
            ReplicaElsewhere => item.node.as_ref().is_some_and(is_needed),
            kind => kind.affects_ownership() || kind == OtherNode,
        };
        let is_new = |item: &&DriftItem| !before.iter().any(|old| old.kind == item.kind && old.node == item.node);
        Ok(after.iter().filter(is_new).filter(breaks_goal).map(|item| item.message.clone()).collect())
    }
}

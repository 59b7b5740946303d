//! Claims the actions of a rollout, and sends their steps to the nodes. A mover keeps no state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{ActionId, Address, NodeId, RolloutState, ShardId, SlotRange};
use slotkeeper_core::wire::plan::ActionKindView as Kind;
use slotkeeper_core::wire::{ActionStatus, DoneRequest, FailedRequest, Fence, RenewRequest, RolloutAction, Text};
use tokio::time::sleep;
use tracing::{info, warn};

use super::message::{Reply, Step};
use super::peers::Service;
use super::store::Error;
use crate::PlanHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A reset deletes all records of a node, and no client waits for it.
const RESET_TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
const RENEW_INTERVAL_MAX: Duration = Duration::from_secs(2);
const CONCURRENT_ACTIONS_MAX: usize = 8;
const ERROR_CHARS_MAX: usize = 250;

struct Claim<'a> {
    service: &'a Service,
    fence: Fence,
    /// What was copied since the last report.
    keys: AtomicU32,
    bytes: AtomicU64,
}

impl Service {
    /// Executes the rollouts of the cluster until the future is dropped. Any number of movers can run, with the same
    /// token of the role `mover`. A mover retries a failed action until an operator stops the rollout, whose `cause`
    /// shows the error.
    pub async fn run_mover(self) {
        loop {
            match self.run_round().await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => warn!(%error, "cannot read the rollout"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the actions that can begin. Returns whether one has succeeded.
    async fn run_round(&self) -> Result<bool, Error> {
        let cluster = self.cluster.show().await?;
        let Some((plan, rollout)) = cluster.active_plan.zip(cluster.rollout) else { return Ok(false) };
        let state = match rollout.state {
            RolloutState::Running => ActionStatus::Pending,
            RolloutState::RollingBack => ActionStatus::Done,
            _ => return Ok(false),
        };
        let plan = self.cluster.plan(&plan);
        let interval = Duration::from_millis(cluster.policy.claim_timeout_ms / 3).min(RENEW_INTERVAL_MAX);
        let mut lanes: BTreeMap<String, Vec<ActionId>> = BTreeMap::new();
        for RolloutAction { action, .. } in plan.rollout_in_full().await?.actions.iter().filter(|a| a.state == state) {
            let lane = match &action.kind {
                Kind::MoveSlots { from, to, .. } => format!("{from} {to}"),
                Kind::AssignSlots { to, .. } => format!(" {to}"),
                _ => action.id.0.to_string(),
            };
            lanes.entry(lane).or_default().push(action.id.0);
        }
        let runs: Vec<_> = lanes.into_values().map(|lane| self.run_lane(&plan, lane, interval)).collect();
        Ok(stream::iter(runs).buffer_unordered(CONCURRENT_ACTIONS_MAX).collect::<Vec<_>>().await.contains(&true))
    }

    /// Runs actions between the same shards until one does not succeed. Returns whether the first did.
    async fn run_lane(&self, plan: &PlanHandle, lane: Vec<ActionId>, interval: Duration) -> bool {
        for (index, action) in lane.into_iter().enumerate() {
            match self.run_action(plan, action, interval).await {
                Ok(true) => info!(%action, "completed the action"),
                Ok(false) => return index > 0,
                Err(error) => {
                    warn!(%action, %error, "cannot complete the action");
                    sleep(RETRY_DELAY).await;
                    return index > 0;
                }
            }
        }
        true
    }

    /// Returns `false` if the action cannot be claimed now.
    async fn run_action(&self, plan: &PlanHandle, id: ActionId, interval: Duration) -> Result<bool, Error> {
        let action = match plan.begin_action(id).await {
            Err(error) if error.status() == Some(409) => return Ok(false),
            response => response?.rollout.actions.pop().ok_or("the response lacks the action")?,
        };
        let Some(fence) = action.fence else { return Ok(true) };
        let claim = Claim { service: self, fence, keys: AtomicU32::new(0), bytes: AtomicU64::new(0) };
        let result = tokio::select! {
            result = claim.execute(&action) => result,
            error = claim.keep(plan, id, interval) => return Err(error),
        };
        if let Err(error) = result {
            let text: String =
                error.to_string().chars().filter(|c| (' '..='~').contains(c)).take(ERROR_CHARS_MAX).collect();
            // If this report is lost, the claim expires with the same effect.
            _ = plan
                .fail_action(id, &FailedRequest { fence: Some(fence), retry: true, error: Text::new(&text)? })
                .await;
            return Err(error);
        }
        let RenewRequest { keys, bytes, .. } = claim.take_report();
        plan.finish_action(id, &DoneRequest { fence: Some(fence), keys, bytes, ..DoneRequest::default() }).await?;
        Ok(true)
    }
}

impl Claim<'_> {
    fn take_report(&self) -> RenewRequest {
        RenewRequest { fence: self.fence, keys: self.keys.swap(0, Relaxed), bytes: self.bytes.swap(0, Relaxed) }
    }

    /// Renews the claim until it has ended.
    async fn keep(&self, plan: &PlanHandle, action: ActionId, interval: Duration) -> Error {
        loop {
            sleep(interval).await;
            match plan.renew_action(action, &self.take_report()).await {
                Err(error) if error.status() == Some(409) => return error.into(),
                Err(error) => warn!(%action, %error, "cannot renew the claim"),
                Ok(_) => {}
            }
        }
    }

    async fn execute(&self, action: &RolloutAction) -> Result<(), Error> {
        self.service.wait_for(self.fence.0).await?;
        match (&action.action.kind, action.state == ActionStatus::Reverting) {
            (Kind::MoveSlots { from, to, ranges }, false) | (Kind::MoveSlots { from: to, to: from, ranges }, true) => {
                self.move_slots(from, to, ranges).await
            }
            (Kind::AssignSlots { to, ranges, .. }, false) => {
                self.send(&self.find_primary(to)?, Step::Assign { ranges: ranges.clone() }).await.map(drop)
            }
            (Kind::Join { node, replica_of: Some(shard) } | Kind::SetReplicaOf { node, shard }, false) => {
                self.join(node, shard).await
            }
            (Kind::SetReplicaOf { node, .. }, true) => {
                self.join(node, action.came_from.as_ref().ok_or("the action lacks the former shard")?).await
            }
            (Kind::Promote { to: node, .. }, false) | (Kind::Promote { from: node, .. }, true) => {
                let address = self.service.cluster.node(node).await?.address();
                self.send(&address, Step::Ready).await.map(drop)
            }
            (Kind::Join { .. }, true) => Ok(()),
            _ => Err("this mover does not support the action".into()),
        }
    }

    async fn move_slots(&self, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) -> Result<(), Error> {
        let (source, target) = (self.find_primary(from)?, self.find_primary(to)?);
        let held = self.send(&target, Step::Inspect { ranges: ranges.to_vec() }).await?.held;
        self.send(&source, Step::Export { ranges: ranges.to_vec(), to: to.clone(), held }).await?;
        loop {
            let reply = self.send(&source, Step::Read).await?;
            self.send(&target, Step::Write { page: reply.page.ok_or("the reply lacks its page")? }).await?;
            if reply.last {
                return Ok(());
            }
        }
    }

    async fn join(&self, node: &NodeId, shard: &ShardId) -> Result<(), Error> {
        let (primary, to) = (self.find_primary(shard)?, self.service.cluster.node(node).await?.address());
        // If the primary has lost its data, the old records of the joining node are all that is left.
        self.send(&primary, Step::Ready).await?;
        self.send(&to, Step::Reset).await?;
        while !self.send(&primary, Step::Copy { to: to.clone() }).await?.last {}
        Ok(())
    }

    fn find_primary(&self, id: &ShardId) -> Result<Address, Error> {
        let routes = self.service.routes();
        let shard = routes.topology().shards.iter().find(|shard| shard.id == *id);
        Ok(Address::from(&shard.ok_or_else(|| format!("shard {id} is not in the topology"))?.primary))
    }

    async fn send(&self, to: &Address, step: Step) -> Result<Reply, Error> {
        let limit = if matches!(step, Step::Reset) { RESET_TIMEOUT } else { STEP_TIMEOUT };
        let reply = self.service.send(to, self.fence.0, step, limit).await?;
        self.keys.fetch_add(reply.keys, Relaxed);
        self.bytes.fetch_add(reply.bytes, Relaxed);
        Ok(reply)
    }
}

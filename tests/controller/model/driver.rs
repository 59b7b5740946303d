//! The actions of the Redis driver, performed on the model.
//!
//! Each action waits and fails for the same reasons as its real counterpart in `crates/driver/src/redis/actions/`, and
//! with the same kind of error, because the executor's reaction depends on that. A move takes effect in one step.

use std::time::Duration;

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{
    Ack, ActionId, ActionKind, Address, Arrival, Checkpoint, DriverKind, Durability, Node, NodeId, NodeRepair,
    NodeState, Operation, Remedy, Risk, Sample, ShardId, SlotRange, SlotSet, Topology, TopologyShard,
};
use slotkeeper_driver::drift::{self, ExpectedChanges};
use slotkeeper_driver::memory::{Effort, Memory};
use slotkeeper_driver::nodes::{Depth, NodesError};
use slotkeeper_driver::{Direction, Driver, DriverError, Job, Loss, NodeAdmin, Reason, ShardQuery, ShardReport};
use tokio::time::{Instant, sleep};

use super::{CopySpeed, Deed, DeedKind, Link, Model, Server, Servers, number_of};

const ACTION_TIME: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REPORT_AFTER: Duration = Duration::from_secs(2);
const STALL_TIMEOUT: Duration = Duration::from_secs(25);
const JOIN_ATTEMPTS: u32 = 3;

/// Why an action is not complete yet.
enum Obstacle {
    /// The action stalls if this lasts.
    Waiting(Reason),
    /// A replica receives a full copy, which has no time limit unless the rollout is ending.
    Copying {
        since: Instant,
        speed: CopySpeed,
    },
    Error(DriverError),
}

impl From<NodesError> for Obstacle {
    fn from(error: NodesError) -> Self {
        Self::Error(error.into())
    }
}

fn fail(message: String) -> Obstacle {
    Obstacle::Error(DriverError::Failed(message.into()))
}

fn wait(message: String) -> Obstacle {
    Obstacle::Waiting(message.into())
}

fn find_shard<'a>(topology: &'a Topology, id: &ShardId) -> Result<&'a TopologyShard, Obstacle> {
    topology.shards.iter().find(|shard| shard.id == *id).ok_or_else(|| fail(format!("the cluster has no shard {id}")))
}

fn find_node<'a>(topology: &'a Topology, id: &NodeId) -> Result<&'a Node, Obstacle> {
    topology.nodes().find(|node| node.id == *id).ok_or_else(|| fail(format!("the cluster has no node {id}")))
}

fn collect_slots(ranges: &[SlotRange]) -> SlotSet {
    SlotSet::from_ranges(ranges.iter().copied()).expect("the ranges are disjoint")
}

fn is_given_up(job: &Job, node: &Node) -> bool {
    node.state == NodeState::Lost || job.acks.contains(&Ack::LostNode(node.id.clone()))
}

impl Model {
    /// Returns the node that runs as the primary of `shard`. It need not be the recorded one.
    fn find_shard_primary(&self, shard: &TopologyShard) -> Result<&Server, String> {
        for node in shard.nodes() {
            if let Some(server) = self.find_running(&node.id)
                && let Some(entry) = self.entries.get(&node.id)
                && entry.primary.is_none()
                && (node.id == shard.primary.id || !entry.slots.is_empty())
            {
                return Ok(server);
            }
        }
        Err(format!("the primary {} is unreachable", shard.primary))
    }

    fn require_primary(&self, topology: &Topology, shard: &ShardId) -> Result<NodeId, Obstacle> {
        let primary = self.find_shard_primary(find_shard(topology, shard)?);
        Ok(primary.map_err(wait)?.id.clone())
    }

    /// Takes the action as far as it can go now.
    fn advance(&mut self, job: &Job) -> Result<(), Obstacle> {
        let is_rollback = job.direction == Direction::Back;
        match &job.action.kind {
            ActionKind::MoveSlots { from, to, ranges } if is_rollback => self.move_slots(job, to, from, ranges),
            ActionKind::MoveSlots { from, to, ranges } => self.move_slots(job, from, to, ranges),
            ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } | ActionKind::Remove { .. }
                if is_rollback =>
            {
                Ok(())
            }
            ActionKind::AssignSlots { .. } if is_rollback => Err(fail("an assignment is final".to_owned())),
            ActionKind::AssignSlots { from, to, ranges } => self.assign_slots(job, from.as_ref(), to, ranges),
            ActionKind::Join { .. } if is_rollback => self.undo_join(job),
            ActionKind::Join { node, replica_of } => self.join(job, node, replica_of.as_ref()),
            ActionKind::Remove { node } => {
                self.require_other_copy(job, node)?;
                self.remove(job, &job.topology, node)
            }
            ActionKind::Promote { shard, from, .. } if is_rollback => self.switch_over(job, shard, from),
            ActionKind::Promote { shard, to, .. } => self.switch_over(job, shard, to),
            ActionKind::SetReplicaOf { node, shard } => {
                if !is_rollback {
                    self.require_other_copy(job, node)?;
                }
                let shard = job.came_from.as_ref().filter(|_| is_rollback).unwrap_or(shard);
                self.attach(&job.topology, node, shard)
            }
            ActionKind::RepairSlot { slot, owner } => {
                let owner = self.require_primary(&job.topology, owner)?;
                let is_given_up =
                    |id: &NodeId| job.topology.nodes().any(|node| node.id == *id && node.state == NodeState::Lost);
                if self
                    .find_owner(*slot)
                    .is_some_and(|holder| self.find_running(holder).is_none() && !is_given_up(holder))
                {
                    return Err(wait(format!("the owner of slot {slot} is unreachable")));
                }
                self.transfer(&SlotSet::from_iter([*slot]), &owner);
                Ok(())
            }
            ActionKind::RepairNode { node, repair } => self.repair_node(job, node, *repair),
        }
    }

    fn move_slots(&mut self, job: &Job, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) -> Result<(), Obstacle> {
        let slots = collect_slots(ranges);
        let source = self.require_primary(&job.topology, from);
        let target = self.require_primary(&job.topology, to);
        let has_arrived = target.as_ref().is_ok_and(|target| slots.is_subset(&self.entries[target].slots));
        if !has_arrived {
            if job.stop.is_requested() {
                job.progress.record_unmoved(job.action.id, slots);
                return Ok(());
            }
            if !slots.is_subset(&self.entries[&source?].slots) {
                return Err(fail("the source does not own the slots".to_owned()));
            }
        }
        let target = target?;
        self.require_confirmation(job, find_shard(&job.topology, to)?, &target)?;
        self.transfer(&slots, &target);
        job.progress.record_arrival(job.action.id, self.describe_arrival(to, &target));
        Ok(())
    }

    /// The executor has only the slots of an arrival checked for lost keys. The model needs none of its figures.
    fn describe_arrival(&self, shard: &ShardId, primary: &NodeId) -> Arrival {
        let server = self.server(number_of(primary));
        let checkpoint = Checkpoint {
            node: primary.clone(),
            run_id: self.name_process(server),
            replication_id: server.history.to_string(),
            offset: 1,
            fork: None,
            durability: Durability::Snapshots,
            uptime_ms: 0,
            evicted_keys: None,
        };
        Arrival { shard: shard.clone(), checkpoint, keys: Vec::new() }
    }

    /// Requires a replica that can confirm the moved keys, unless the target has none.
    fn require_confirmation(&self, job: &Job, shard: &TopologyShard, primary: &NodeId) -> Result<(), Obstacle> {
        let mut obstacle = None;
        for node in shard.nodes().filter(|node| node.id != *primary && !is_given_up(job, node)) {
            match self.find_running(&node.id).map(|server| server.link) {
                Some(Link::Up) => return Ok(()),
                Some(Link::Copying { since, speed }) => obstacle = Some(Obstacle::Copying { since, speed }),
                _ if job.accepts(&Risk::UnreachableReplica(node.id.clone())) => {}
                _ => {
                    let remedy = Remedy::StartReplica(node.to_string()).or(Remedy::SkipReplica(node.id.clone()));
                    obstacle.get_or_insert(Obstacle::Waiting(Reason::new(
                        format!("the replica {node} does not confirm"),
                        remedy,
                    )));
                }
            }
        }
        obstacle.map_or(Ok(()), Err)
    }

    fn assign_slots(
        &mut self,
        job: &Job,
        from: Option<&ShardId>,
        to: &ShardId,
        ranges: &[SlotRange],
    ) -> Result<(), Obstacle> {
        if let Some(from) = from
            && let Ok(returned) = self.find_shard_primary(find_shard(&job.topology, from)?)
        {
            let message = format!("{} was declared lost but is running again", returned.address);
            let reason = Reason::new(message, Remedy::Undrain(returned.id.clone()));
            return Err(Obstacle::Error(DriverError::Abort(reason)));
        }
        let target = self.require_primary(&job.topology, to)?;
        self.transfer(&collect_slots(ranges), &target);
        Ok(())
    }

    fn join(&mut self, job: &Job, id: &NodeId, replica_of: Option<&ShardId>) -> Result<(), Obstacle> {
        let node = find_node(&job.planned, id)?;
        let is_returning = job.checks.iter().any(|check| check.risks.contains(&Risk::NewIdentity(id.clone())));
        if !self.entries.contains_key(id) {
            if job.has_joined(id) {
                return Err(wait(format!("{node} does not know its primary")));
            } else if !is_returning {
                self.check_join(&job.topology, &job.planned, node)?;
            } else if self.query(&node.into())?.own_id() != Some(id) {
                return Err(fail(format!("{node} cannot join: it has changed since the plan")));
            }
            self.admit(job, id);
        }
        match replica_of {
            Some(_) if job.has_joined(id) && !self.entries[id].slots.is_empty() => Ok(()),
            Some(shard) if !is_returning => self.attach(&job.planned, id, shard),
            _ => Ok(()),
        }
    }

    fn admit(&mut self, job: &Job, id: &NodeId) {
        self.meet(number_of(id));
        self.deeds.push(Deed { plan: job.plan.to_string(), server: number_of(id), kind: DeedKind::Joined });
    }

    fn undo_join(&mut self, job: &Job) -> Result<(), Obstacle> {
        let mut topology = Topology::clone(&job.topology);
        for node in job.list_leaving_nodes() {
            match self.remove(job, &topology, node) {
                Err(Obstacle::Error(error)) => {
                    return Err(Obstacle::Error(error.to_failed_undo(Remedy::AbortKeepingServer)));
                }
                result => result?,
            }
            topology = topology.without(|id| id == node);
        }
        Ok(())
    }

    /// Makes a node a replica of `shard`, and requires its link to be up.
    fn attach(&mut self, topology: &Topology, id: &NodeId, shard: &ShardId) -> Result<(), Obstacle> {
        let primary = self.require_primary(topology, shard)?;
        if primary == *id {
            return Err(fail(format!("{id} is the primary of shard {shard}")));
        }
        let Some(server) = self.find_running(id).filter(|_| self.entries.contains_key(id)) else {
            return Err(wait(format!("{id} is unreachable")));
        };
        let entry = &self.entries[id];
        if entry.primary.as_ref() == Some(&primary) {
            return match server.link {
                Link::Up => Ok(()),
                Link::Copying { since, speed } => Err(Obstacle::Copying { since, speed }),
                Link::Down => Err(wait(format!("the replication link of {id} is down"))),
            };
        }
        if entry.primary.is_none() && (!entry.slots.is_empty() || !server.keys.is_empty()) {
            return Err(fail(format!("making {id} a replica would delete its keys")));
        }
        self.entries.get_mut(id).expect("the node is a member").primary = Some(primary);
        self.settle();
        self.attach(topology, id, shard)
    }

    /// Keeps the only linked replica of a shard while the replicas that stay reply, and have no link.
    fn require_other_copy(&self, job: &Job, leaving: &NodeId) -> Result<(), Obstacle> {
        let mut shards = job.topology.shards.iter().filter(|shard| job.topology.table.count_of(&shard.id) > 0);
        let Some(shard) = shards.find(|shard| shard.replicas.iter().any(|node| node.id == *leaving)) else {
            return Ok(());
        };
        let read_link = |node: &Node| self.find_running(&node.id).map(|server| server.link);
        let staying = shard.replicas.iter().filter(|node| node.state == NodeState::Active && node.id != *leaving);
        let staying: Vec<_> = staying.filter(|node| !is_given_up(job, node)).map(read_link).collect();
        let is_only_copy = read_link(find_node(&job.topology, leaving)?) == Some(Link::Up)
            && staying.iter().all(|link| link.is_some_and(|link| link != Link::Up));
        match staying.first() {
            None => Ok(()),
            _ if !is_only_copy => Ok(()),
            _ if job.is_ending() || job.must_make_way() => {
                Err(fail(format!("{leaving} is the only synchronized replica of its shard")))
            }
            Some(Some(Link::Copying { since, speed })) => Err(Obstacle::Copying { since: *since, speed: *speed }),
            Some(_) => {
                Err(Obstacle::Copying { since: self.server(number_of(leaving)).power_since, speed: CopySpeed::Failing })
            }
        }
    }

    fn remove(&mut self, job: &Job, topology: &Topology, id: &NodeId) -> Result<(), Obstacle> {
        let mut topology = topology.clone();
        for shard in &mut topology.shards {
            for node in shard.replicas.iter_mut().chain([&mut shard.primary]) {
                if is_given_up(job, node) && self.find_running(&node.id).is_none() {
                    node.state = NodeState::Lost;
                }
            }
        }
        let node = find_node(&topology, id)?;
        // No one finds a server that has moved after its peers have forgotten it.
        let is_found = |server: &Server| server.address == Address::from(node) || self.entries.contains_key(id);
        if node.state == NodeState::Lost && self.find_running(id).is_some_and(is_found) {
            return Err(fail(format!("{node} is marked as lost but is running")));
        }
        if let Some(peer) = self.find_silent_peer(&topology, &[id]) {
            let reason =
                Reason::new(format!("{peer} could not forget {node}"), Remedy::SkipOrStartNode(peer.clone().into()));
            return Err(Obstacle::Error(DriverError::Retry(reason)));
        }
        self.check_unneeded(&topology, &[id])?;
        if self.find_member(node).is_some() {
            self.erase(job, id);
        }
        self.forget(id);
        Ok(())
    }

    fn erase(&mut self, job: &Job, id: &NodeId) {
        let number = number_of(id);
        if let Some(primary) = self.find_primary(id) {
            let has_slots = self.entries.get(primary).is_some_and(|entry| !entry.slots.is_empty());
            let replicas = self.entries.values().filter(|entry| entry.primary.as_ref() == Some(primary));
            if has_slots && replicas.count() == 1 && job.direction == Direction::Forward && !job.is_ending() {
                self.deeds.push(Deed { plan: job.plan.to_string(), server: number, kind: DeedKind::ErasedLastReplica });
            }
        }
        self.servers[number - 1].id = self.draw_id(number);
        self.flush(number);
    }

    fn forget(&mut self, id: &NodeId) {
        self.entries.remove(id);
        for entry in self.entries.values_mut() {
            entry.primary.take_if(|primary| primary == id);
            entry.open.take_if(|(_, target)| target == id);
        }
    }

    fn switch_over(&mut self, job: &Job, shard: &ShardId, to: &NodeId) -> Result<(), Obstacle> {
        let shard = find_shard(&job.topology, shard)?;
        // The last running server has no peer to meet.
        let is_alone = self.entries.keys().all(|id| self.find_running(id).is_none());
        if is_alone && self.find_running(to).is_some() {
            self.meet(number_of(to));
        }
        let Some(successor) = self.find_running(to).filter(|_| self.entries.contains_key(to)) else {
            return Err(wait(format!("{to} is unreachable")));
        };
        let former = match self.find_primary(to) {
            Some(former) => former.clone(),
            None if job.accepts(&Risk::DetachedReplica(to.clone())) && shard.primary.id != *to => {
                shard.primary.id.clone()
            }
            None => return Ok(()),
        };
        let may_promote = if self.find_running(&former).is_some() {
            successor.link == Link::Up
        } else {
            let needs_no_votes = job.accepts(&Risk::Takeover(to.clone())) || self.find_primary(to).is_none();
            let is_gone = self.is_suspected(&former) || self.entries[&former].address.is_none();
            is_gone && (self.has_majority() || needs_no_votes)
        };
        if !may_promote {
            return Err(wait(format!("{to} cannot take over from {former} yet")));
        }
        self.promote(&former, to);
        Ok(())
    }

    fn repair_node(&mut self, job: &Job, id: &NodeId, repair: NodeRepair) -> Result<(), Obstacle> {
        match repair {
            NodeRepair::Meet if self.find_running(id).is_none() => return Err(fail(format!("{id} is unreachable"))),
            NodeRepair::Meet if !self.entries.contains_key(id) => self.admit(job, id),
            NodeRepair::Forget => self.forget(id),
            NodeRepair::Reattach => {
                let mut shards = job.topology.shards.iter();
                let shard = shards.find(|shard| shard.nodes().any(|node| node.id == *id));
                let shard = shard.ok_or_else(|| fail(format!("the cluster has no node {id}")))?;
                self.attach(&job.topology, id, &shard.id)?;
            }
            // The model has no stray keys.
            NodeRepair::Meet | NodeRepair::CollectKeys | NodeRepair::DiscardKeys => {}
        }
        Ok(())
    }

    /// Ends an action that has stalled.
    fn give_up(&mut self, job: &Job, reason: Reason) -> Result<(), DriverError> {
        if !job.ending && !job.is_ending() && !job.must_make_way() {
            return Err(DriverError::Incomplete(reason));
        }
        if let ActionKind::Join { node, replica_of } = &job.action.kind {
            let members = Topology::clone(&job.planned);
            let members = members.without(|id| id != node && job.topology.nodes().all(|member| member.id != *id));
            match self.remove(job, &members, node) {
                Ok(()) => {}
                Err(Obstacle::Error(DriverError::Retry(_)))
                    if replica_of.is_some() && self.entries.contains_key(node) =>
                {
                    job.progress.record_unmoved(job.action.id, SlotSet::new());
                    return Ok(());
                }
                Err(_) => job.warn(&format!("the other nodes still know node {node}")),
            }
            self.settle();
        }
        Err(DriverError::Failed(reason))
    }
}

impl Servers {
    async fn perform(&self, job: &Job) -> Result<(), DriverError> {
        sleep(ACTION_TIME).await;
        let started = Instant::now();
        let mut stalled_since = started;
        let mut attempts = 0;
        loop {
            job.lease.held().await;
            let step = self.read().advance(job);
            let (reason, progressed_at) = match step {
                Ok(()) => return self.change(|_| Ok(())),
                Err(Obstacle::Error(DriverError::Retry(reason)))
                    if matches!(job.action.kind, ActionKind::Join { .. }) && attempts + 1 < JOIN_ATTEMPTS =>
                {
                    attempts += 1;
                    (reason, started)
                }
                Err(Obstacle::Error(error)) => return Err(error),
                Err(Obstacle::Waiting(reason)) => (reason, stalled_since),
                Err(Obstacle::Copying { since, speed }) => {
                    if !job.is_ending() {
                        stalled_since = Instant::now();
                    }
                    let progressed_at = if speed == CopySpeed::Failing { since } else { Instant::now() };
                    (Reason::new("a replica is receiving a full copy", Remedy::AwaitSync), progressed_at)
                }
            };
            let has_stalled = stalled_since.elapsed() > STALL_TIMEOUT;
            if let ActionKind::Join { node, replica_of: Some(_) } = &job.action.kind
                && self.read().entries.contains_key(node)
                && (job.must_make_way() || (has_stalled && job.is_ending() && job.has_joined(node)))
            {
                job.progress.record_unmoved(job.action.id, SlotSet::new());
                return Ok(());
            }
            if has_stalled || job.must_make_way() {
                return self.read().give_up(job, reason);
            }
            if started.elapsed() >= REPORT_AFTER {
                job.progress.set_waiting_since(job.action.id, reason, progressed_at);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Driver for Servers {
    fn kind(&self) -> DriverKind {
        DriverKind::Redis
    }

    fn execute<'a>(&'a self, job: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            let result = self.perform(job).await;
            job.progress.set_waiting(job.action.id, None);
            result
        })
    }

    fn nodes(&self) -> Option<&dyn NodeAdmin> {
        Some(self)
    }

    fn read_memory<'a>(&'a self, shard: &'a TopologyShard) -> BoxFuture<'a, Result<Option<Memory>, NodesError>> {
        let model = self.read();
        let memory = model.find_shard_primary(shard).map(|server| Memory {
            address: server.address.clone(),
            run_id: model.name_process(server),
            facts: model.describe_memory(server),
        });
        Box::pin(ready(memory.map(Some).map_err(NodesError::Unavailable)))
    }

    fn measure_slots<'a>(
        &'a self,
        address: &'a Address,
        slots: &'a SlotSet,
        _: Effort,
    ) -> BoxFuture<'a, Result<Sample, NodesError>> {
        Box::pin(async move {
            self.query(address).await?;
            let model = self.read();
            let mut sample = Sample::default();
            model.measure(model.find_at(address).expect("the server has replied"), slots, &mut sample);
            Ok(sample)
        })
    }

    fn find_outage<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Option<Reason>> {
        let model = self.read();
        let mut primaries = topology.shards.iter().map(|shard| &shard.primary);
        let dead = primaries.find(|node| {
            let has_slots = model.entries.get(&node.id).is_some_and(|entry| !entry.slots.is_empty());
            has_slots && model.is_suspected(&node.id) && node.state != NodeState::Lost
        });
        Box::pin(ready(dead.map(|node| format!("the primary {node} is unreachable").into())))
    }

    fn check_shards<'a>(&'a self, query: &'a ShardQuery<'a>) -> BoxFuture<'a, ShardReport> {
        let model = self.read();
        let mut report = ShardReport::default();
        for shard in &query.topology.shards {
            let finished = query.finished.get(&shard.id);
            if finished.is_none() && !query.sources.contains(&shard.id) && !query.targets.contains(&shard.id) {
                continue;
            }
            let finished = finished.cloned().unwrap_or_default();
            if let Err(message) = model.find_shard_primary(shard) {
                report.unchecked.insert_all(&finished);
                report.outage = Some(message.into());
                continue;
            }
            let missing = model.moved_keys.intersection(&model.list_missing_keys());
            for (loss, slots) in [(Loss::Shown, &missing), (Loss::Possible, &model.unproven_keys)] {
                let mut slots = slots.intersection(&finished);
                slots.remove_all(&query.reported);
                if !slots.is_empty() {
                    let message = format!("{} has restarted since keys were moved to it", shard.primary);
                    query.progress.report_data_loss(ActionId(1), Direction::Forward, loss, &slots, &message);
                }
            }
        }
        Box::pin(ready(report))
    }

    fn verify<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
        Box::pin(async move {
            let survey = self.survey(topology, Depth::Views).await;
            let found = drift::drift(topology, &survey, &ExpectedChanges::default());
            match found.iter().find(|finding| finding.blocks(Operation::Completion(topology))) {
                Some(finding) => Err(DriverError::Retry(finding.to_string().into())),
                None => Ok(()),
            }
        })
    }
}

//! The queries of the Redis driver, answered by the model.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use slotkeeper_core::domain::{
    ActionKind, Address, ClusterId, MethodChoice, MigrationMethod, Node, NodeId, NodeState, Route, RouteMethods,
    Sample, ShardId, SlotSet, Timing, Topology,
};
use slotkeeper_driver::hold::Holder;
use slotkeeper_driver::nodes::{Candidate, Depth, Discovery, NodesError, OtherMigrations, Resize, Survey};
use slotkeeper_driver::reading::Reading;
use slotkeeper_driver::{LeaseGuard, NodeAdmin};

use super::{Model, Power, Server, Servers};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(2);
/// How long the real driver waits for a silent address.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1500);

impl Servers {
    /// Waits for as long as queries to `addresses` take. Returns false if they have all timed out.
    async fn dial(&self, addresses: Vec<Address>) -> bool {
        let is_silent = |address| self.read().find_at(address).is_none_or(|server| server.power == Power::Silent);
        let has_silent = addresses.iter().filter(|address| !address.is_placeholder()).any(is_silent);
        self.await_reply(if has_silent { QUERY_TIMEOUT } else { ROUND_TRIP }).await
    }

    pub(super) async fn query(&self, address: &Address) -> Result<Reading, NodesError> {
        if !self.dial(vec![address.clone()]).await {
            return Err(time_out(address));
        }
        self.read().query(address)
    }
}

fn time_out(address: &Address) -> NodesError {
    NodesError::Unavailable(format!("{address} has not replied in time"))
}

impl Model {
    /// Checks that the server at `address` is empty and new, and returns its ID.
    fn check_candidate(&mut self, topology: &Topology, address: &Address) -> Result<NodeId, NodesError> {
        let reading = self.query(address)?;
        let id = reading.own_id().expect("a server knows itself");
        if topology.nodes().any(|node| node.id == *id) {
            return Err(NodesError::Refused(format!("{address} cannot join: it is already in the cluster")));
        }
        let has_own_keys = reading.followed_primary().is_none() && !reading.facts.is_empty();
        if has_own_keys || reading.owned().next().is_some() {
            return Err(NodesError::Refused(format!("{address} cannot join: it has keys or slots")));
        }
        Ok(id.clone())
    }

    /// Checks that `node` can join now. Every primary must learn of it.
    pub(super) fn check_join(
        &mut self,
        topology: &Topology,
        planned: &Topology,
        node: &Node,
    ) -> Result<(), NodesError> {
        // The real driver asks a replica's primary whether the two are compatible.
        if let Some(shard) = planned.shards.iter().find(|shard| shard.replicas.contains(node)) {
            self.query(&Address::from(&shard.primary))?;
        }
        if self.check_candidate(topology, &node.into())? != node.id {
            return Err(NodesError::Refused(format!("{node} cannot join: it reports another node ID")));
        }
        for primary in topology.shards.iter().map(|shard| &shard.primary) {
            if primary.state != NodeState::Lost && self.find_member(primary).is_none() {
                return Err(NodesError::Unavailable(format!("cannot use the primary {primary}")));
            }
        }
        Ok(())
    }

    /// Returns a node that stays, is not given up, and does not reply. It could not forget a node.
    pub(super) fn find_silent_peer<'a>(&self, topology: &'a Topology, leaving: &[&NodeId]) -> Option<&'a Node> {
        let mut peers = topology.nodes().filter(|node| node.state != NodeState::Lost && !leaving.contains(&&node.id));
        peers.find(|node| self.find_at(&Address::from(*node)).is_none_or(|server| server.power != Power::Running))
    }

    /// Checks that no slot and no replica depends on the last node of `leaving`.
    pub(super) fn check_unneeded(&self, topology: &Topology, leaving: &[&NodeId]) -> Result<(), NodesError> {
        let id = *leaving.last().expect("a node leaves");
        let Some(entry) = self.entries.get(id) else { return Ok(()) };
        if !entry.slots.is_empty() {
            return Err(NodesError::Refused(format!("{id} still owns slots")));
        }
        if let Some(primary) = &entry.primary
            && self.find_running(primary).is_none()
            && self.entries.get(primary).is_some_and(|primary| !primary.slots.is_empty())
            && self.find_running(id).is_some_and(|server| !server.keys.is_empty())
        {
            return Err(NodesError::Refused(format!("{id} may have the last copy of its shard")));
        }
        for node in topology.nodes().filter(|node| node.state != NodeState::Lost && !leaving.contains(&&node.id)) {
            if self.find_primary(&node.id) == Some(id) {
                return Err(NodesError::Refused(format!("{node} still replicates {id}")));
            }
        }
        Ok(())
    }

    /// Returns the server of `node`, if it runs at the recorded address as a member of the cluster.
    pub(super) fn find_member(&self, node: &Node) -> Option<&Server> {
        let server = self.find_running(&node.id).filter(|server| server.address == Address::from(node))?;
        self.entries.contains_key(&server.id).then_some(server)
    }

    /// Adds the keys that `server` has in `slots` to `sample`.
    pub(super) fn measure(&self, server: &Server, slots: &SlotSet, sample: &mut Sample) {
        for slot in slots.iter() {
            let has_key = server.keys.contains(slot);
            sample.keys.insert(slot.get(), u64::from(has_key));
            sample.slot_bytes.insert(slot.get(), if has_key { self.key_bytes[&slot] } else { 0 });
            sample.measured += u64::from(has_key);
        }
    }
}

impl NodeAdmin for Servers {
    fn big_key_bytes(&self) -> u64 {
        64 << 20
    }

    fn sends_credentials_to(&self, _: &Address) -> bool {
        false
    }

    fn discover<'a>(&'a self, seed: &'a Address, _: &'a [Address]) -> BoxFuture<'a, Result<Discovery, NodesError>> {
        Box::pin(async move {
            self.query(seed).await?;
            let model = self.read();
            let text = model.print_nodes(model.find_at(seed).expect("the seed has replied"));
            let imported = slotkeeper_cluster_nodes::adopt_running(text.as_bytes(), None, &[], &[]);
            let imported = imported.map_err(|error| NodesError::Refused(error.to_string()))?;
            let running = model.entries.keys().filter(|id| model.find_running(id).is_some()).cloned().collect();
            Ok(Discovery { imported, keys: model.key_bytes.len() as u64, running, displaced: BTreeSet::new() })
        })
    }

    fn resolve<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Vec<Address>, NodesError>> {
        Box::pin(ready(Ok(vec![address.clone()])))
    }

    fn identify<'a>(&'a self, _: &'a Topology, address: &'a Address) -> BoxFuture<'a, Result<NodeId, NodesError>> {
        Box::pin(async move { Ok(self.query(address).await?.own_id().expect("a server knows itself").clone()) })
    }

    fn read_view<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Reading, NodesError>> {
        Box::pin(self.query(address))
    }

    fn check_unused<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(async move {
            let reading = self.query(address).await?;
            if reading.followed_primary().is_some() || !reading.facts.is_empty() {
                return Err(NodesError::Refused(format!("cannot drain {address}: it is in use")));
            }
            Ok(())
        })
    }

    fn read_resizes<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a [ShardId],
    ) -> BoxFuture<'a, Result<BTreeMap<ShardId, Resize>, NodesError>> {
        Box::pin(ready(Ok(BTreeMap::new())))
    }

    fn mark_resizes<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a BTreeMap<ShardId, Option<Resize>>,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(ready(Ok(())))
    }

    fn find_other_migrations<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, OtherMigrations> {
        Box::pin(ready(OtherMigrations::default()))
    }

    fn find_holder<'a>(&'a self, _: Option<&'a ClusterId>, _: &'a Address) -> BoxFuture<'a, Option<Holder>> {
        Box::pin(ready(None))
    }

    fn survey<'a>(&'a self, topology: &'a Topology, _: Depth) -> BoxFuture<'a, Survey> {
        Box::pin(async move {
            // The running servers reply at once, so their replies are old when a silent address has timed out.
            let mut survey = self.read().survey(topology);
            if !self.dial(topology.nodes().map(Address::from).collect()).await {
                survey.nodes.values_mut().for_each(|node| node.report = Err(time_out(&node.address)));
            }
            survey
        })
    }

    fn sample<'a>(&'a self, topology: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        let model = self.read();
        let mut sample = Sample::default();
        for shard in &topology.shards {
            let owned = SlotSet::from_ranges(topology.table.ranges_of(&shard.id)).expect("the ranges are disjoint");
            let wanted = owned.intersection(slots);
            match model.find_member(&shard.primary) {
                Some(server) => model.measure(server, &wanted, &mut sample),
                None if wanted.is_empty() => {}
                None => sample.errors.push(format!("cannot connect to {}", shard.primary)),
            }
        }
        Box::pin(ready(sample))
    }

    fn read_busy_us<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, BTreeMap<u16, u64>> {
        Box::pin(ready(BTreeMap::new()))
    }

    fn select_methods<'a>(&'a self, _: &'a Topology, routes: &'a BTreeSet<Route>) -> BoxFuture<'a, RouteMethods> {
        let choice = MethodChoice { method: MigrationMethod::Classic, reason: "Redis 7.4".to_owned(), verified: true };
        Box::pin(ready(routes.iter().map(|route| (route.clone(), Ok(choice.clone()))).collect()))
    }

    fn measure_timing<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<ShardId>) -> BoxFuture<'a, Timing> {
        Box::pin(ready(Timing::default()))
    }

    fn rehearse<'a>(&'a self, _: &'a Topology, _: &'a BTreeSet<Route>, _: &'a Sample) -> BoxFuture<'a, Vec<String>> {
        Box::pin(ready(Vec::new()))
    }

    fn check_repair<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a BTreeSet<ShardId>,
        _: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(ready(Vec::new()))
    }

    fn inspect<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
        _: &'a [Address],
    ) -> BoxFuture<'a, Result<Candidate, NodesError>> {
        Box::pin(async move {
            self.query(address).await?;
            let id = self.read().check_candidate(topology, address)?;
            Ok(Candidate { id, address: address.clone(), notes: Vec::new() })
        })
    }

    fn check_membership<'a>(
        &'a self,
        topology: &'a Topology,
        planned: &'a Topology,
        _: &'a Survey,
        actions: &'a [ActionKind],
    ) -> BoxFuture<'a, Vec<NodesError>> {
        let mut model = self.read();
        let mut errors = Vec::new();
        let mut leaving = Vec::new();
        let mut changes_roles_or_slots = false;
        for action in actions {
            match action {
                ActionKind::Join { node, .. } => {
                    let node = planned.nodes().find(|planned| planned.id == *node).expect("the plan adds the node");
                    errors.extend(model.check_join(topology, planned, node).err());
                }
                ActionKind::Remove { node } => {
                    leaving.push(node);
                    if let Some(peer) = model.find_silent_peer(topology, &leaving) {
                        errors.push(NodesError::Unavailable(format!("{peer} could not forget node {node}")));
                    } else if !changes_roles_or_slots {
                        errors.extend(model.check_unneeded(topology, &leaving).err());
                    }
                }
                _ => changes_roles_or_slots = true,
            }
        }
        errors.dedup();
        Box::pin(ready(errors))
    }

    fn check_returning<'a>(
        &'a self,
        _: &'a Topology,
        _: &'a Topology,
        _: &'a Survey,
        _: &'a NodeId,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        // All servers of the model are compatible.
        Box::pin(ready(Ok(())))
    }

    fn introduce<'a>(
        &'a self,
        _: &'a LeaseGuard,
        _: &'a Survey,
        _: &'a NodeId,
        _: &'a [&'a NodeId],
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        // The members share one view, so none has an outdated address.
        Box::pin(ready(Ok(())))
    }
}

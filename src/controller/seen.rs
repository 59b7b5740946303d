//! What the nodes themselves say, where the cluster's driver can ask them: for the checks of a plan, for drift, and for the
//! slots that a repair is about.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use tokio::time::{self, sleep};

use super::{Caller, Change, Choice, Cluster, ControlError, Controller, Op, Propose, Receipt, draft, migration};
use crate::domain::{
    Action, ActionKind, ClusterName, DriverKind, Goal, Instant, LoadMetric, NodeId, NodeState, PlanId, Rejection,
    Rollout, ShardId, Slot, SlotSet, Statistics, Topology, Version,
};
use crate::driver::drift::{self, Drift, DriftKind, Settled};
use crate::driver::nodes::{Depth, Durability, Sample, Survey, Surveyed, missed_s};
use crate::driver::{Driver, Nodes};
use crate::plan::{self, DriftFact, Facts, NodeFacts, SampleFacts};
use crate::raft::off_thread;

/// What is only gossip on its way is looked at again after such a pause, until so much time is over: a look takes long where nodes
/// are silent.
const GOSSIP_TIME: Duration = Duration::from_secs(2);
const GOSSIP_PAUSE: Duration = Duration::from_millis(250);

/// The drivers of this controller by kind.
pub type Drivers = BTreeMap<DriverKind, Arc<dyn Driver>>;

/// A cluster's driver, which can ask the nodes.
pub(super) struct Eyes(Arc<dyn Driver>);

impl Eyes {
    pub fn driver(&self) -> &dyn Driver {
        &*self.0
    }

    pub fn nodes(&self) -> &dyn Nodes {
        self.0.nodes().expect("looked at when it was made")
    }
}

/// What was seen for a plan.
#[derive(Debug, Default)]
pub(super) struct Seen {
    pub facts: Facts,
    /// The slots that a repair is about, with their owners by the table.
    pub repairs: BTreeMap<Slot, ShardId>,
}

/// Where nodes and table disagree, as of a version.
#[derive(Clone, Debug)]
pub struct DriftReport {
    /// The version of the table that the nodes were compared with.
    pub version: Version,
    /// Nodes that were asked, and of those the ones that answered.
    pub nodes: (usize, usize),
    /// The differences, the most urgent first.
    pub drift: Vec<Drift>,
}

impl Controller {
    /// Gives this member the drivers that ask the nodes; once, before anybody is served.
    pub fn set_drivers(&self, drivers: Drivers) {
        // A second set would only replace the same drivers: the first one stays.
        drop(self.inner.drivers.set(drivers));
        self.run_errands();
    }

    /// The driver of a kind, where it can ask its nodes.
    pub(super) fn eyes(&self, driver: DriverKind) -> Option<Eyes> {
        let driver = self.inner.drivers.get()?.get(&driver)?;
        driver.nodes().map(|_| Eyes(Arc::clone(driver)))
    }

    /// The same, or why there is none.
    pub(super) fn eyes_of(&self, cluster: &Cluster) -> Result<Eyes, ControlError> {
        self.eyes(cluster.driver).ok_or_else(|| {
            let (name, driver) = (&cluster.name, cluster.driver.as_str());
            Rejection::conflict(format!("cluster {name} has driver {driver}, which does not ask its nodes")).into()
        })
    }

    /// Asks every node of a cluster, and tells where they are not as the table has it.
    ///
    /// # Errors
    /// [`ControlError`], also where the cluster's driver asks no nodes.
    pub async fn drift(&self, cluster: &ClusterName) -> Result<DriftReport, ControlError> {
        let before = self.cluster(cluster)?;
        let eyes = self.eyes_of(&before)?;
        let survey = eyes.nodes().survey(&before.topology(), Depth::Views).await;
        let after = self.cluster(cluster)?;
        let (topology, settled) = (after.topology(), settled_between(&before, &after));
        let nodes = (survey.nodes.len(), survey.answers().count());
        let drift = compared(move || drift::drift(&topology, &survey, &settled)).await;
        Ok(DriftReport { version: after.version(), nodes, drift })
    }

    /// Starts an approved plan, unless what the nodes say now stands against it.
    ///
    /// # Errors
    /// [`Rejection::ChecksFailed`] naming the checks, and what committing gives.
    pub async fn start(&self, caller: &Caller, cluster: &ClusterName, id: &PlanId) -> Result<Receipt, ControlError> {
        let op = Op::Start { cluster: cluster.clone(), plan: id.clone() };
        // A member that lags behind must not take a plan for one without checks.
        if self.cluster(cluster).map_or(true, |now| self.eyes(now.driver).is_some()) {
            self.linearize().await?;
        }
        let now = self.cluster(cluster)?;
        if let (Some(eyes), Some(record)) = (self.eyes(now.driver), now.plans.get(id)) {
            // What is refused anyway is refused for its own reason.
            if self.remembered(caller)?.is_none() && self.try_out(caller, op.clone()).is_ok() {
                let body = &record.plan.body;
                let mut seen = look(&eyes, &now, &body.moved_slots(), false).await;
                migration::probe_plan(eyes.nodes(), &now, body, &mut seen.facts).await;
                let shards: Vec<_> = now.shards.values().map(|shard| shard.value.clone()).collect();
                let mut failed = plan::obstacles(body, &shards, &seen.facts);
                failed.extend(plan::unacknowledged(body, &shards, &seen.facts, &record.acknowledged()));
                if !failed.is_empty() {
                    return Err(Rejection::ChecksFailed { plan: id.to_string(), failed }.into());
                }
            }
        }
        self.submit(caller, op).await
    }

    /// The proposal with statistics that the nodes tell, where it needs some and brings none: keys are counted, bytes
    /// estimated by a sample. What they do not tell stays missing, and the planner says so.
    pub(super) async fn measured(&self, cluster: &Cluster, propose: Propose) -> Propose {
        let needed = match propose.goal {
            Goal::BalanceLoad { metric, .. } => metric != LoadMetric::Ops,
            _ => propose.choice.objective.is_some(),
        };
        let needed = needed && propose.choice.statistics.is_none();
        let Some(eyes) = self.eyes(cluster.driver).filter(|_| needed) else { return propose };
        let owned: SlotSet = Slot::all().filter(|slot| cluster.table.owner(*slot).is_some()).collect();
        let sample = eyes.nodes().sample(&cluster.topology(), &owned).await;
        let statistics = statistics(&sample, self.now()).map(Arc::new);
        Propose { choice: Choice { statistics, ..propose.choice }, ..propose }
    }

    /// What the nodes say for a plan that is to be made; none where nobody can ask them.
    pub(super) async fn seen(
        &self,
        caller: &Caller,
        before: &Cluster,
        changes: &[Change],
        propose: &Propose,
    ) -> Option<Seen> {
        let eyes = self.eyes(before.driver)?;
        // What cannot be is refused by the planning proper.
        let mut changes = changes.to_vec();
        if let Some(reverts) = &propose.reverts {
            changes.extend(draft::undrains(before, reverts).ok()?);
        }
        let after = before.with_changes(&changes).ok()?;
        let first = draft::draft(&after, &changes, propose, caller, self.now(), &*self.inner.random, None);
        let first = first.ok().and_then(|draft| draft.plan);
        let moved = first.as_ref().map(|plan| plan.body.moved_slots());
        let mut seen = look(&eyes, &after, &moved.unwrap_or_default(), propose.repair).await;
        if let Some(plan) = &first {
            migration::probe_plan(eyes.nodes(), &after, &plan.body, &mut seen.facts).await;
        }
        migration::probe_repairs(eyes.nodes(), &after, &seen.repairs, &mut seen.facts).await;
        // A server that comes with the plan is met before that is stored; for a dry run it is not.
        let is_new = |fact: &DriftFact| fact.node.as_ref().is_some_and(|node| !before.nodes.contains_key(node));
        seen.facts.drift.retain(|fact| fact.kind != DriftKind::MissingNode.as_str() || !is_new(fact));
        Some(seen)
    }
}

/// Surveys a cluster, and samples the slots that are to move. `repairs`: whether it is asked what is to be repaired.
async fn look(eyes: &Eyes, cluster: &Cluster, slots: &SlotSet, repairs: bool) -> Seen {
    let (topology, settled) = (Arc::new(cluster.topology()), Arc::new(settled(cluster)));
    let sampled =
        async { if slots.is_empty() { Sample::default() } else { eyes.nodes().sample(&topology, slots).await } };
    // Both wait for nodes that are silent.
    let ((survey, drift), sample) = join(survey(eyes, &topology, &settled), sampled).await;
    let cluster = cluster.clone();
    let (nodes, repairs) = compared(move || {
        let runs = drift::runs(&topology, &survey);
        let facts = |(id, node): (&NodeId, &Surveyed)| (id.clone(), node_facts(&cluster, id, node, &runs));
        let repairs = if repairs { drift::repairs(&topology, &survey, &settled) } else { BTreeMap::new() };
        (survey.nodes.iter().map(facts).collect(), repairs)
    })
    .await;
    let drift = drift.iter().map(drift_fact).collect();
    let (big_key_bytes, fenced) = (eyes.nodes().big_key_bytes(), eyes.nodes().are_fenced());
    Seen {
        facts: Facts { nodes, drift, sample: sample_facts(sample), big_key_bytes, fenced, ..Facts::default() },
        repairs,
    }
}

/// What the nodes say and where that differs from the table, as soon as none of it may be news on its way, or when it stays.
async fn survey(eyes: &Eyes, topology: &Arc<Topology>, settled: &Arc<Settled>) -> (Survey, Vec<Drift>) {
    let begun = time::Instant::now();
    loop {
        let survey = eyes.nodes().survey(topology, Depth::Whole).await;
        let (topology, settled) = (Arc::clone(topology), Arc::clone(settled));
        let (survey, drift) = compared(move || {
            let drift = drift::drift(&topology, &survey, &settled);
            (survey, drift)
        })
        .await;
        if begun.elapsed() >= GOSSIP_TIME || !drift.iter().any(|drift| passes(drift.kind)) {
            return (survey, drift);
        }
        sleep(GOSSIP_PAUSE).await;
    }
}

/// Compares nodes with a table away from the threads that answer: a thousand of them tell a million lines.
async fn compared<T: Send + 'static>(compare: impl FnOnce() -> T + Send + 'static) -> T {
    off_thread(compare).await.expect("comparing does not fail")
}

/// Whether it may be news on its way.
const fn passes(kind: DriftKind) -> bool {
    matches!(kind, DriftKind::Disagreement | DriftKind::Failover | DriftKind::ClusterDown | DriftKind::MarkedFailed)
}

/// What is under way in a cluster, or was settled before.
fn settled(cluster: &Cluster) -> Settled {
    Settled {
        busy: busy(cluster),
        removed: cluster.removed.iter().cloned().collect(),
        roles: in_flight(cluster).flat_map(|action| action.kind.nodes()).cloned().collect(),
    }
}

/// The same where the cluster went on while the nodes were asked: an action that ended meanwhile is not held against them.
pub(super) fn settled_between(before: &Cluster, after: &Cluster) -> Settled {
    let mut settled = settled(after);
    for (slot, ends) in busy(before) {
        settled.busy.entry(slot).or_default().extend(ends);
    }
    for slot in before.table.differing_slots(&after.table) {
        let owners = [before, after].into_iter().filter_map(|cluster| cluster.table.owner(slot).cloned());
        settled.busy.entry(slot).or_default().extend(owners);
    }
    settled.roles.extend(in_flight(before).flat_map(|action| action.kind.nodes()).cloned());
    let was = places(before);
    let changed = places(after).into_iter().filter(|(node, place)| was.get(node).is_some_and(|was| was != place));
    settled.roles.extend(changed.map(|(node, _)| node.clone()));
    settled
}

/// The shard of each node, and whether it is its primary.
fn places(cluster: &Cluster) -> BTreeMap<&NodeId, (&ShardId, bool)> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    shards.flat_map(|shard| shard.nodes().map(move |node| (node, (&shard.id, shard.primary == *node)))).collect()
}

/// The actions in flight.
fn in_flight(cluster: &Cluster) -> impl Iterator<Item = &Action> {
    cluster.active_plan().into_iter().flat_map(|record| {
        let ids = record.rollout.iter().flat_map(Rollout::in_flight);
        ids.filter_map(move |id| record.plan.body.action(id))
    })
}

/// The slots of actions in flight, with the shards between which each is.
fn busy(cluster: &Cluster) -> BTreeMap<Slot, BTreeSet<ShardId>> {
    let mut busy = BTreeMap::new();
    for action in in_flight(cluster) {
        let ends: BTreeSet<ShardId> = action.kind.source().into_iter().chain(action.kind.target()).cloned().collect();
        for slot in action.kind.ranges().iter().flat_map(|range| range.slots()) {
            busy.insert(slot, ends.clone());
        }
        if let ActionKind::RepairSlot { slot, .. } = &action.kind {
            // Whoever has it: the repair is about that.
            busy.insert(*slot, cluster.shards.keys().cloned().collect());
        }
    }
    busy
}

/// Keys and bytes of each slot; none when a server could not be sampled.
fn statistics(sample: &Sample, now: Instant) -> Option<Statistics> {
    let mut statistics = Statistics::new(&[LoadMetric::Keys, LoadMetric::Bytes], Some(now)).ok()?;
    for (number, keys) in sample.keys.iter().filter(|_| sample.faults.is_empty()) {
        let bytes = sample.slot_bytes.get(number)?;
        statistics.add(Slot::at(usize::from(*number)), &[*keys, *bytes]).ok()?;
    }
    (!statistics.listed().is_empty()).then_some(statistics)
}

fn node_facts(cluster: &Cluster, id: &NodeId, node: &Surveyed, runs: impl Fn(&NodeId) -> bool) -> NodeFacts {
    let lost = cluster.nodes.get(id).is_some_and(|node| node.value.state == NodeState::Lost);
    let alive = lost && runs(id);
    let address = node.address.to_string();
    let (view, facts) = match &node.answer {
        Ok(answer) => (&answer.view, &answer.facts),
        Err(why) => return NodeFacts { address, silent: Some(why.clone()), lost, alive, ..NodeFacts::default() },
    };
    let copied = cluster.shards.values().map(|shard| &shard.value).find(|shard| shard.replicas.contains(id));
    NodeFacts {
        address,
        silent: facts.loading.then(|| "it is still loading its data".to_owned()),
        lost,
        alive,
        server: facts.server.clone(),
        version: facts.version.clone(),
        lossy: (facts.durability != Durability::Always).then(|| facts.durability.as_str().to_owned()),
        used_bytes: facts.used_bytes,
        max_bytes: facts.max_bytes,
        host_bytes: facts.host_bytes,
        evicts: facts.evicts,
        offset: facts.offset,
        link_up: facts.link_up,
        missed_s: copied.and_then(|shard| missed_s(view, &shard.primary, facts.link_lost_ms)),
        replica_migration: facts.replica_migration,
        node_timeout_ms: facts.node_timeout_ms,
        user: facts.user.clone(),
        denied: facts.denied.clone(),
        acl_hidden: facts.acl_hidden,
        unknown: facts.unknown.clone(),
    }
}

fn drift_fact(drift: &Drift) -> DriftFact {
    DriftFact {
        kind: drift.kind.as_str().to_owned(),
        what: drift.what.clone(),
        node: drift.node.clone(),
        slots: drift.slots.iter().collect(),
    }
}

fn sample_facts(sample: Sample) -> SampleFacts {
    let slot = |number: u16| Slot::at(usize::from(number));
    SampleFacts {
        keys: sample.keys.into_iter().map(|(number, keys)| (slot(number), keys)).collect(),
        measured: (sample.measured, sample.bytes),
        largest: sample.largest.into_iter().map(|key| (slot(key.slot), key.name, key.bytes)).collect(),
        faults: sample.faults,
    }
}

#[cfg(test)]
mod tests;

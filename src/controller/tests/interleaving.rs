//! A property test that interleaves the requests, reviews and starts of three users with failovers.
//!
//! The oracle follows the log and the topology that clients see. It does not read the approvals, authors, fingerprints
//! or staleness that the state machine records.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use slotkeeper_core::domain::{ActionKind, Plan, PrincipalId, Topology};
use slotkeeper_test_support::cases;

use super::requests::{add_replica, user};
use super::*;

const STEPS: usize = 120;
const SHARDS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// What a rollout does to a cluster.
#[derive(Default, PartialEq)]
struct Effect {
    /// The old and the new owner of each slot that moves.
    moves: BTreeMap<Slot, (Option<ShardId>, Option<ShardId>)>,
    joined: BTreeSet<(NodeId, ShardId, Address)>,
    removed: BTreeSet<NodeId>,
    promoted: BTreeSet<NodeId>,
}

impl Effect {
    /// Returns what a reviewer reads in `plan`.
    fn announced_by(plan: &Plan) -> Self {
        let mut effect = Self::default();
        for kind in plan.body.actions.iter().map(|action| &action.kind) {
            match kind {
                ActionKind::MoveSlots { from, to, ranges } => {
                    let slots = ranges.iter().flat_map(|range| range.slots());
                    effect.moves.extend(slots.map(|slot| (slot, (Some(from.clone()), Some(to.clone())))));
                }
                ActionKind::Join { node, .. } => {
                    for (shard, nodes) in &plan.nodes {
                        let listed = nodes.iter().find(|listed| listed.id == *node);
                        effect.joined.extend(listed.map(|new| (node.clone(), shard.clone(), new.address.clone())));
                    }
                }
                ActionKind::SetReplicaOf { node, shard } => {
                    let moved = plan.nodes.values().flatten().find(|listed| listed.id == *node).unwrap();
                    effect.removed.insert(node.clone());
                    effect.joined.insert((node.clone(), shard.clone(), moved.address.clone()));
                }
                ActionKind::Remove { node } => _ = effect.removed.insert(node.clone()),
                ActionKind::Promote { to, .. } => _ = effect.promoted.insert(to.clone()),
                other => panic!("no request asks for {other:?}"),
            }
        }
        effect
    }

    /// Adds what one log entry has done.
    fn record(&mut self, before: &Topology, after: &Topology) {
        if before == after {
            return;
        }
        for slot in Slot::all().filter(|slot| before.table.owner(*slot) != after.table.owner(*slot)) {
            self.moves.insert(slot, (before.table.owner(slot).cloned(), after.table.owner(slot).cloned()));
        }
        let (old, new) = (list_members(before), list_members(after));
        self.joined.extend(new.difference(&old).cloned());
        self.removed.extend(old.difference(&new).map(|(node, ..)| node.clone()));
        let replicas = before.shards.iter().flat_map(|shard| &shard.replicas);
        let promoted = replicas.filter(|node| after.shards.iter().any(|shard| shard.primary.id == node.id));
        self.promoted.extend(promoted.map(|node| node.id.clone()));
    }
}

fn list_members(topology: &Topology) -> BTreeSet<(NodeId, ShardId, Address)> {
    let shards = topology.shards.iter();
    shards.flat_map(|shard| shard.nodes().map(|node| (node.id.clone(), shard.id.clone(), node.into()))).collect()
}

/// What the oracle knows about a plan.
struct Proposal {
    plan: Arc<Plan>,
    basis: Topology,
    /// The user who sent the request.
    author: PrincipalId,
    /// The plans of this request that another user has approved.
    approved: Vec<Arc<Plan>>,
}

impl Proposal {
    fn assert_basis_holds(&self, now: &Topology) {
        assert_eq!(list_members(now), list_members(&self.basis));
        let moves = Effect::announced_by(&self.plan).moves;
        for (shard, planned) in now.shards.iter().zip(&self.basis.shards) {
            assert_eq!((&shard.primary, shard.weight, shard.state), (&planned.primary, planned.weight, planned.state));
        }
        assert!(moves.is_empty() || now.table.counts() == self.basis.table.counts());
        assert!(moves.iter().all(|(slot, (from, _))| now.table.owner(*slot) == from.as_ref()));
    }

    fn is_approved(&self, effect: &Effect) -> bool {
        self.approved.iter().any(|seen| seen.limits == self.plan.limits && Effect::announced_by(seen) == *effect)
    }
}

#[derive(Default)]
struct Oracle {
    state: State,
    proposals: BTreeMap<PlanId, Proposal>,
    /// What the running plan has done so far.
    rollout: Option<Effect>,
    events: BTreeSet<&'static str>,
}

impl Oracle {
    fn check(&mut self, command: &Command) {
        let before = self.state.clusters[&main()].topology();
        let outcome = self.state.apply(command).outcome;
        let after = self.state.clusters[&main()].topology();
        match (&command.op, outcome) {
            (Op::Observe { .. }, Ok(_)) => self.note("failover during a rollout", self.rollout.is_some()),
            (Op::Start { plan, .. }, Ok(_)) => {
                self.check_start(plan, &before);
                self.rollout.insert(Effect::default()).record(&before, &after);
            }
            (Op::Begin { .. } | Op::Finish { .. }, Ok(_)) => self.rollout.as_mut().unwrap().record(&before, &after),
            (Op::Complete { plan, .. }, Ok(_)) => {
                let mut effect = self.rollout.take().unwrap();
                effect.record(&before, &after);
                assert!(self.proposals[plan].is_approved(&effect), "nobody has approved what {plan} did");
                self.note("slots moved", !effect.moves.is_empty());
                self.note("node joined", !effect.joined.is_empty());
                self.note("node removed", !effect.removed.is_empty());
                self.note("node promoted", !effect.promoted.is_empty());
            }
            (op, outcome) => {
                assert!(before == after, "{} changed the topology", op.name());
                let is_start = matches!(op, Op::Start { .. });
                match outcome {
                    Ok(_) => self.record_review(command, before),
                    Err(Rejection::PlanStale { .. }) => self.note("stale start refused", is_start),
                    Err(Rejection::PlanState { .. }) => self.note("unapproved start refused", is_start),
                    Err(other) => self.note("self-approval refused", matches!(other, Rejection::SelfApproval { .. })),
                }
            }
        }
    }

    fn check_start(&mut self, plan: &PlanId, topology: &Topology) {
        assert!(self.rollout.is_none(), "two plans run");
        let proposal = &self.proposals[plan];
        proposal.assert_basis_holds(topology);
        assert!(proposal.is_approved(&Effect::announced_by(&proposal.plan)), "nobody has approved {plan}");
        let is_carried_over = proposal.approved.iter().all(|seen| seen.id != *plan);
        self.note("start on an earlier approval", is_carried_over);
    }

    fn record_review(&mut self, command: &Command, basis: Topology) {
        match &command.op {
            Op::Propose { derivation, plan, .. } => {
                let previous = &derivation.previous;
                let mut new =
                    Proposal { plan: Arc::clone(plan), basis, author: command.by.principal.id(), approved: Vec::new() };
                if let Some(Previous::Refreshed(id)) = previous {
                    let old = self.proposals.remove(id).unwrap();
                    let is_leader = command.by.role == Role::System;
                    self.note("refresh by the leader", is_leader);
                    self.note("refresh by a colleague", !is_leader && old.author != new.author);
                    new = Proposal { author: old.author, approved: old.approved, ..new };
                    let is_outdated = !new.approved.is_empty() && !new.is_approved(&Effect::announced_by(plan));
                    self.note("approval outdated", is_outdated);
                } else if let Some(Previous::Amended(id)) = previous {
                    let old = self.proposals.remove(id).unwrap();
                    assert_eq!(old.author, new.author);
                    self.note("approved plan amended", !old.approved.is_empty());
                }
                self.proposals.insert(plan.id.clone(), new);
            }
            Op::Approve { plan, .. } => {
                let proposal = self.proposals.get_mut(plan).unwrap();
                assert_ne!(proposal.author, command.by.principal.id());
                proposal.approved.push(Arc::clone(&proposal.plan));
            }
            Op::Reject { plan, .. } | Op::Withdraw { plan, .. } => _ = self.proposals.remove(plan),
            _ => {}
        }
    }

    fn note(&mut self, event: &'static str, has_occurred: bool) {
        self.events.extend(has_occurred.then_some(event));
    }
}

/// Chooses among few requests, so that they often repeat or contradict each other.
fn choose_request(cluster: &Cluster, rng: &mut StdRng) -> Submission {
    let shard = SHARDS.choose(rng).unwrap();
    let port: u16 = rng.random_range(7300..7306);
    let nodes: Vec<NodeId> = cluster.nodes.keys().cloned().collect();
    let change = match rng.random_range(0..7) {
        0 | 1 => add(SHARDS[3..].choose(rng).unwrap(), port),
        2 | 3 => add_replica(&format!("node-{port}"), port, shard),
        4 | 5 => Change::DrainNode { node: nodes.choose(rng).unwrap().clone(), lost: false },
        _ => Change::DrainShard { shard: id(shard) },
    };
    let start = if rng.random() { StartMode::OnApproval } else { StartMode::Manual };
    Submission { start, ..ask_for(&[change]) }
}

/// Takes a random step, which the controller may refuse.
async fn take_step(fixture: &Fixture, rng: &mut StdRng) -> Result<(), ControlError> {
    let (controller, cluster, name) = (&fixture.controller, fixture.cluster(), main());
    let caller = user(["ann", "bob", "cy"].choose(rng).unwrap());
    let mut request = choose_request(&cluster, rng);
    let mut open: Vec<_> = cluster.open_plans().collect();
    open.sort_by_key(|record| record.sequence);
    // Without servers, nothing can resolve a failover to a node that the running plan takes out of its shard.
    let may_fail_over =
        cluster.active_plan().is_none_or(|record| Effect::announced_by(&record.plan).removed.is_empty());
    match (rng.random_range(0..24), open.choose(rng).map(|record| (record, record.plan.id.clone()))) {
        _ if cluster.active.is_some() && rng.random_ratio(1, 3) => fixture.finish_rollout().await,
        (0..3, _) if may_fail_over => fixture.fail_over(SHARDS.choose(rng).unwrap()).await,
        (3..5, _) => fixture.run_queue().await,
        (5..11, Some((record, _))) => _ = fixture.approve(&caller, record).await?,
        (11..14, Some((_, plan))) => _ = controller.rollouts().start(&caller, &name, &plan).await?,
        (14..17, Some((_, plan))) => _ = controller.requests().refresh(&caller, &name, &plan, false).await?,
        (17, Some((_, plan))) => _ = controller.submit(&caller, Op::Reject { cluster: name, plan }).await?,
        (18..20, Some((_, plan))) => {
            request.previous = Some(Previous::Amended(plan));
            controller.requests().plan(&caller, &name, &request, false).await?;
        }
        _ => _ = controller.requests().plan(&caller, &name, &request, false).await?,
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn only_approved_and_fresh_plans_change_the_topology() {
    let mut events = BTreeSet::new();
    for seed in 0..cases(24).max(24) {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed.into());
        let fixture = Fixture::replicated().await;
        let mut oracle = Oracle { state: fixture.controller.read(State::clone), ..Oracle::default() };
        let setup_entries = fixture.group.log().len();
        for _ in 0..STEPS {
            fixture.advance_ms(1000);
            let result = Box::pin(take_step(&fixture, &mut rng)).await;
            assert!(matches!(result, Ok(()) | Err(ControlError::Rejected(_))), "{result:?}");
        }
        for command in &fixture.group.log()[setup_entries..] {
            oracle.check(command);
        }
        events.extend(oracle.events);
    }
    let expected = [
        "approval outdated",
        "approved plan amended",
        "failover during a rollout",
        "node joined",
        "node promoted",
        "node removed",
        "refresh by a colleague",
        "refresh by the leader",
        "self-approval refused",
        "slots moved",
        "stale start refused",
        "start on an earlier approval",
        "unapproved start refused",
    ];
    assert_eq!(events, BTreeSet::from(expected));
}

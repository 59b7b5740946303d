//! A property test that interleaves the requests, reviews and starts of three users with rollouts, pauses, aborts,
//! rollbacks, failovers, lost nodes and leader changes.
//!
//! The oracle follows the log and the topology that clients see. It does not read the approvals, authors, fingerprints
//! or staleness that the state machine records.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use slotkeeper_core::domain::{ActionId, ActionKind, Activity, Plan, PlanState, PrincipalId, Topology, WaitKind};

use super::requests::{add_replica, user};
use super::*;
use crate::controller::request::queue::queue_loop;

const STEPS: usize = 200;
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
                ActionKind::AssignSlots { from, to, ranges } => {
                    let slots = ranges.iter().flat_map(|range| range.slots());
                    effect.moves.extend(slots.map(|slot| (slot, (from.clone(), Some(to.clone())))));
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

    fn is_part_of(&self, whole: &Self) -> bool {
        self.moves.iter().all(|(slot, route)| whole.moves.get(slot) == Some(route))
            && self.joined.is_subset(&whole.joined)
            && self.removed.is_subset(&whole.removed)
            && self.promoted.is_subset(&whole.promoted)
    }

    /// Returns whether a rollback of `plan` may have this effect on the topology `before`.
    fn undoes_part_of(&self, plan: &Plan, before: &Topology) -> bool {
        let whole = Self::announced_by(plan);
        // Decision 0029: a shard that the plan has added leaves with whichever nodes it has by then.
        let is_founded = |shard: &ShardId| {
            let mut kinds = plan.body.actions.iter().map(|action| &action.kind);
            let primary = plan.nodes.get(shard).map(|nodes| &nodes[0].id);
            kinds.any(|kind| matches!(kind, ActionKind::Join { node, replica_of: None } if Some(node) == primary))
        };
        let mut removed = self.removed.clone();
        for (node, ..) in list_members(before).iter().filter(|(_, shard, _)| is_founded(shard)) {
            removed.remove(node);
        }
        let has_action_for = |node: &NodeId| plan.body.actions.iter().any(|action| action.kind.nodes().contains(&node));
        let mut nodes = self.joined.iter().map(|(node, ..)| node).chain(&removed).chain(&self.promoted);
        self.moves.iter().all(|(slot, (from, to))| whole.moves.get(slot) == Some(&(to.clone(), from.clone())))
            && nodes.all(has_action_for)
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
    /// The topology at the proposal, unless a rollout was unfinished then.
    basis: Option<Topology>,
    /// The user who sent the request.
    author: PrincipalId,
    /// The plans of this request that another user has approved.
    approved: Vec<Arc<Plan>>,
}

impl Proposal {
    fn assert_basis_holds(&self, now: &Topology) {
        let moves = Effect::announced_by(&self.plan).moves;
        assert!(moves.iter().all(|(slot, (from, _))| now.table.owner(*slot) == from.as_ref()));
        for shard in &now.shards {
            assert_eq!(shard.primary.id, self.plan.nodes[&shard.id][0].id);
            assert!(shard.nodes().all(|node| self.plan.nodes[&shard.id].iter().any(|listed| listed.id == node.id)));
        }
        let Some(basis) = &self.basis else { return };
        assert_eq!(list_members(now), list_members(basis));
        assert!(!self.plan.body.has_moves() || now.table.counts() == basis.table.counts());
    }

    /// Returns whether a reviewer has approved a plan that does the same. Of the slots of lost shards, a reviewer
    /// approves only that the remaining shards inherit them.
    fn is_approved(&self) -> bool {
        let own = Effect::announced_by(&self.plan);
        // A plan that only waits in the queue needs no review.
        own == Effect::default()
            || self.approved.iter().filter(|seen| seen.limits == self.plan.limits).any(|seen| {
                let reviewed = Effect::announced_by(seen);
                if !self.plan.body.has_assignments() || self.plan.body.has_moves() {
                    return own.is_part_of(&reviewed);
                }
                let lost: BTreeSet<_> = reviewed.moves.values().map(|(from, _)| from).collect();
                let remains =
                    |to: &Option<ShardId>| !lost.contains(to) && seen.nodes.contains_key(to.as_ref().unwrap());
                own.moves.iter().all(|(slot, (_, to))| reviewed.moves.contains_key(slot) && remains(to))
                    && Effect { moves: BTreeMap::new(), ..Effect::announced_by(&self.plan) }.is_part_of(&reviewed)
            })
    }
}

/// What the oracle knows about a rollout that has not ended.
#[derive(Default)]
struct Run {
    effect: Effect,
    in_flight: BTreeSet<ActionId>,
    last_verb: Option<SteerVerb>,
    has_rolled_back: bool,
    was_interrupted: bool,
}

#[derive(Default)]
struct Oracle {
    state: State,
    proposals: BTreeMap<PlanId, Proposal>,
    runs: BTreeMap<PlanId, Run>,
    events: BTreeSet<&'static str>,
}

impl Oracle {
    fn check(&mut self, command: &Command) {
        let before = self.state.clusters[&main()].topology();
        let outcome = self.state.apply(command).outcome;
        let after = self.state.clusters[&main()].topology();
        let mut effect = Effect::default();
        effect.record(&before, &after);
        match (&command.op, outcome) {
            (Op::Observe { .. }, Ok(_)) => self.note("failover during a rollout", !self.runs.is_empty()),
            (Op::Lead { .. }, Ok(_)) => self.note("leader change during an interruption", self.runs.len() > 1),
            (Op::Start { plan, .. }, Ok(_)) => {
                assert!(effect == Effect::default(), "the start of {plan} has changed the members or the slots");
                // A plan can be queued behind others instead, and one without actions ends at once.
                let record = Arc::clone(&self.state.clusters[&main()].plans[plan]);
                if record.rollout.is_some() {
                    self.check_start(plan, &before);
                }
                if record.plan.body.actions.is_empty() {
                    self.runs.remove(plan);
                }
            }
            (Op::Begin { plan, actions, .. }, Ok(_)) => {
                self.assert_alone(plan);
                let run = self.runs.get_mut(plan).unwrap();
                assert!(!matches!(run.last_verb, Some(SteerVerb::Pause | SteerVerb::Abort)), "{plan} was stopped");
                run.in_flight.extend(actions);
                self.check_effect(plan, &effect, &before);
            }
            (Op::Finish { plan, actions, .. }, Ok(_)) => {
                let run = self.runs.get_mut(plan).unwrap();
                run.in_flight.retain(|action| !actions.contains(action));
                run.effect.record(&before, &after);
                self.check_effect(plan, &effect, &before);
            }
            (Op::Complete { plan, .. }, Ok(_)) => {
                self.assert_alone(plan);
                self.check_effect(plan, &effect, &before);
                self.check_end(plan);
            }
            (Op::Steer { plan, verb, .. }, Ok(_)) => {
                assert!(before == after, "{verb:?} changed the topology");
                let run = self.runs.get_mut(plan).unwrap();
                run.last_verb = Some(*verb);
                run.has_rolled_back |= *verb == SteerVerb::RollBack;
            }
            (Op::Change { .. }, Ok(_)) => assert!(effect == Effect::default(), "a change without a plan has acted"),
            (op, outcome) => {
                assert!(before == after, "{} changed the topology", op.name());
                let is_start = matches!(op, Op::Start { .. });
                match outcome {
                    Ok(_) => self.record_review(command, before),
                    Err(Rejection::PlanStale { .. }) => self.note("stale start refused", is_start),
                    Err(Rejection::PlanState { .. }) => self.note("unapproved start refused", is_start),
                    Err(Rejection::RolloutActive { .. }) => self.note("start out of order refused", is_start),
                    Err(other) => self.note("self-approval refused", matches!(other, Rejection::SelfApproval { .. })),
                }
            }
        }
    }

    fn assert_alone(&self, plan: &PlanId) {
        for (other, run) in &self.runs {
            assert!(other == plan || run.in_flight.is_empty(), "{plan} and {other} act at once");
        }
    }

    fn check_start(&mut self, plan: &PlanId, topology: &Topology) {
        self.assert_alone(plan);
        let proposal = &self.proposals[plan];
        proposal.assert_basis_holds(topology);
        assert!(proposal.is_approved(), "nobody has approved {plan}");
        let body = &proposal.plan.body;
        assert!(self.runs.is_empty() || body.has_assignments() || !body.has_moves(), "{plan} is not urgent");
        let is_carried_over = proposal.approved.iter().all(|seen| seen.id != *plan);
        let has_waited = proposal.basis.is_none() && body.has_moves();
        self.note("start on an earlier approval", is_carried_over);
        self.note("start of a plan for the end of a rollout", has_waited);
        for run in self.runs.values_mut() {
            run.was_interrupted = true;
        }
        self.runs.insert(plan.clone(), Run::default());
    }

    fn check_effect(&self, id: &PlanId, effect: &Effect, before: &Topology) {
        let plan = &self.proposals[id].plan;
        let is_undone = self.runs[id].has_rolled_back && effect.undoes_part_of(plan, before);
        assert!(effect.is_part_of(&Effect::announced_by(plan)) || is_undone, "nobody has approved what {id} did");
    }

    fn check_end(&mut self, plan: &PlanId) {
        let Run { effect, last_verb, has_rolled_back, was_interrupted, .. } = self.runs.remove(plan).unwrap();
        let is_stopped = has_rolled_back || last_verb == Some(SteerVerb::Abort);
        let is_whole = effect == Effect::announced_by(&self.proposals[plan].plan);
        assert!(is_whole || is_stopped || was_interrupted, "{plan} has left out some of its actions");
        self.note("slots moved", !effect.moves.is_empty());
        self.note("node joined", !effect.joined.is_empty());
        self.note("node removed", !effect.removed.is_empty());
        self.note("node promoted", !effect.promoted.is_empty());
        self.note("interrupted rollout completed", was_interrupted && is_whole);
        self.note("interrupted rollout skipped actions", was_interrupted && !is_whole && !is_stopped);
        self.note("interrupted rollout stopped", was_interrupted && is_stopped);
    }

    fn record_review(&mut self, command: &Command, topology: Topology) {
        match &command.op {
            Op::Propose { derivation, plan, .. } => {
                let basis = self.runs.is_empty().then_some(topology);
                let mut new =
                    Proposal { plan: Arc::clone(plan), basis, author: command.by.principal.id(), approved: Vec::new() };
                match &derivation.previous {
                    Some(Previous::Refreshed(id)) => {
                        let old = self.proposals.remove(id).unwrap();
                        let is_leader = command.by.role == Role::System;
                        self.note("refresh by the leader", is_leader);
                        self.note("refresh by a colleague", !is_leader && old.author != new.author);
                        new = Proposal { author: old.author, approved: old.approved, ..new };
                        self.note("approval outdated", !new.approved.is_empty() && !new.is_approved());
                    }
                    Some(Previous::Amended(id)) => {
                        let old = self.proposals.remove(id).unwrap();
                        assert_eq!(old.author, new.author);
                        self.note("approved plan amended", !old.approved.is_empty());
                    }
                    // No approval of the finished plan counts for its follow-up.
                    Some(Previous::Finished(id)) => new.author = self.proposals[id].author.clone(),
                    None => {}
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
    let node = nodes.choose(rng).unwrap().clone();
    let mut request = match rng.random_range(0..11) {
        0..3 => ask_for(&[add(SHARDS[3..].choose(rng).unwrap(), port)]),
        3 | 4 => ask_for(&[add_replica(&format!("node-{port}"), port, shard)]),
        5 | 6 => ask_for(&[Change::DrainNode { node, lost: false }]),
        7 => ask_for(&[Change::DrainShard { shard: id(shard) }]),
        8 => submit(RequestKind::Switchover(Switchover::Shards(vec![(id(shard), None)]))),
        9 => ask_for(&[Change::DrainNode { node, lost: true }]),
        _ => submit(RequestKind::Change(Patch { drain_shards: vec![id(shard)], lost: true, ..Patch::default() })),
    };
    if rng.random_ratio(2, 3) {
        request.start = StartMode::OnApproval;
    }
    request
}

/// Returns whether a failover can happen now. Without servers, nothing resolves one that contradicts a rollout.
fn may_fail_over(cluster: &Cluster) -> bool {
    cluster.list_rollouts().all(|record| {
        let effect = Effect::announced_by(&record.plan);
        effect.removed.is_empty() && effect.promoted.is_empty()
    })
}

/// Ends the leader's work at a random point, and lets another term begin.
async fn change_leader(fixture: &Fixture, rng: &mut StdRng) -> Result<(), ControlError> {
    let tenure = Duration::from_millis(rng.random_range(0..120));
    tokio::time::timeout(tenure, queue_loop(&fixture.controller)).await.unwrap_err();
    let term = fixture.controller.read(|state| state.executor_term) + 1;
    fixture.controller.submit(&Caller::system("executor"), Op::Lead { term }).await.map(drop)
}

/// Takes a random step, which the controller may refuse.
async fn take_step(fixture: &Fixture, rng: &mut StdRng) -> Result<(), ControlError> {
    let (controller, cluster, name) = (&fixture.controller, fixture.cluster(), main());
    let caller = user(["ann", "bob", "cy"].choose(rng).unwrap());
    let mut request = choose_request(&cluster, rng);
    let mut open: Vec<_> = cluster.open_plans().collect();
    open.sort_by_key(|record| record.sequence);
    let running: Vec<_> = cluster.list_rollouts().map(|record| record.plan.id.clone()).collect();
    match (rng.random_range(0..32), open.choose(rng).map(|record| (record, record.plan.id.clone()))) {
        _ if cluster.active.is_some() && rng.random_ratio(1, 3) => _ = fixture.step_rollout().await?,
        (0..2, _) if may_fail_over(&cluster) => fixture.fail_over(SHARDS.choose(rng).unwrap()).await,
        (2..5, _) => fixture.run_queue().await,
        (5..13, Some((record, _))) => _ = fixture.approve(&caller, record).await?,
        (13..16, Some((_, plan))) => _ = controller.rollouts().start(&caller, &name, &plan).await?,
        (16..19, Some((_, plan))) => _ = controller.requests().refresh(&caller, &name, &plan, false).await?,
        (19..21, Some((_, plan))) => _ = controller.submit(&caller, Op::Reject { cluster: name, plan }).await?,
        (21..23, Some((_, plan))) => {
            request.previous = Some(Previous::Amended(plan));
            controller.requests().plan(&caller, &name, &request, false).await?;
        }
        (23..25, _) if !running.is_empty() => {
            use SteerVerb::{Abort, Pause, Resume, RollBack};
            let verb = *[Pause, Resume, Resume, Abort, RollBack].choose(rng).unwrap();
            let plan = running.choose(rng).unwrap().clone();
            controller.submit(&caller, Op::Steer { cluster: name, plan, verb, acks: [].into() }).await?;
        }
        (25..27, _) => change_leader(fixture, rng).await?,
        _ => _ = controller.requests().plan(&caller, &name, &request, false).await?,
    }
    Ok(())
}

/// Does what each request says that it needs from a person, until all have ended. Nothing else may be necessary.
async fn finish_requests(fixture: &Fixture) {
    const ROUNDS_MAX: usize = 600;
    let name = main();
    for _ in 0..ROUNDS_MAX {
        fixture.run_queue().await;
        let cluster = fixture.cluster();
        let now = fixture.controller.now();
        let needs_person = |record: &&Arc<PlanRecord>| cluster.find_course(record, now).needs_person();
        if let Some(active) = cluster.active_plan().filter(|active| !needs_person(active)) {
            if let Err(error) = fixture.step_rollout().await {
                // A failover can make a rollback impossible. An abort is the way on then.
                assert_eq!(active.state(), PlanState::Running(Activity::RollingBack), "{error}");
                let plan = active.plan.id.clone();
                fixture
                    .submit(Op::Steer { cluster: main(), plan, verb: SteerVerb::Abort, acks: [].into() })
                    .await
                    .unwrap();
            }
            continue;
        }
        let Some(record) = cluster.plans.values().filter(needs_person).min_by_key(|record| record.sequence) else {
            if cluster.plans.values().all(|record| record.state().is_final()) {
                return;
            }
            continue;
        };
        let plan = record.plan.id.clone();
        let result = match (cluster.find_wait(record, now).map(|wait| wait.kind), record.state()) {
            (Some(WaitKind::Review), _) => fixture.approve(&admin(), record).await.map(drop),
            (Some(WaitKind::Start), _) => {
                fixture.controller.rollouts().start_once_approved(&admin(), &name, record).await.map(drop)
            }
            (_, state) if state.is_rolling_out() => {
                let acks = match record.effective_cause().and_then(|cause| cause.remedy) {
                    Some(slotkeeper_core::domain::Remedy::AcceptRisk(ack)) => [ack].into(),
                    _ => BTreeSet::new(),
                };
                fixture.submit(Op::Steer { cluster: main(), plan, verb: SteerVerb::Resume, acks }).await.map(drop)
            }
            _ => fixture.submit(Op::Withdraw { cluster: main(), plan }).await.map(drop),
        };
        result.unwrap();
    }
    let cluster = fixture.cluster();
    for record in cluster.plans.values().filter(|record| !record.state().is_final()) {
        let wait = cluster.find_wait(record, fixture.controller.now());
        let stale = cluster.stale_reasons(record);
        println!("{} is {:?}: {:?},  {wait:?}, {stale:?}", record.plan.id, record.state(), record.request);
    }
    panic!("some requests never end");
}

/// Runs and checks the first `count` seeds, and returns the kinds of events that have occurred in them.
async fn run_seeds(count: u32) -> BTreeSet<&'static str> {
    let mut events = BTreeSet::new();
    for seed in 0..count {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed.into());
        let fixture = Fixture::replicated().await;
        let mut oracle = Oracle { state: fixture.controller.read(State::clone), ..Oracle::default() };
        let setup_entries = fixture.group.log().len();
        for _ in 0..STEPS {
            fixture.advance_ms(1000);
            let result = Box::pin(take_step(&fixture, &mut rng)).await;
            assert!(
                matches!(result, Ok(()) | Err(ControlError::Rejected(_) | ControlError::Planning(_))),
                "{result:?}"
            );
        }
        Box::pin(finish_requests(&fixture)).await;
        for command in &fixture.group.log()[setup_entries..] {
            oracle.check(command);
        }
        assert!(oracle.runs.is_empty());
        events.extend(oracle.events);
    }
    events
}

#[tokio::test(start_paused = true)]
async fn only_approved_and_fresh_plans_change_the_topology() {
    let events = run_seeds(3).await;
    assert!(events.contains("slots moved"), "{events:?}");
}

/// Takes about five minutes of one core, so `scripts/run-tests` leaves it out of `make test`.
#[tokio::test(start_paused = true)]
async fn many_seeds_reach_every_kind_of_event() {
    let events = run_seeds(30).await;
    let expected = [
        "approval outdated",
        "approved plan amended",
        "failover during a rollout",
        "interrupted rollout completed",
        "interrupted rollout skipped actions",
        "interrupted rollout stopped",
        "leader change during an interruption",
        "node joined",
        "node promoted",
        "node removed",
        "refresh by a colleague",
        "refresh by the leader",
        "self-approval refused",
        "slots moved",
        "stale start refused",
        "start of a plan for the end of a rollout",
        "start on an earlier approval",
        "start out of order refused",
        "unapproved start refused",
    ];
    assert_eq!(events, BTreeSet::from(expected));
}

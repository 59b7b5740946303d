//! Requests during a rollout: the urgent ones interrupt it, and the others wait in the queue.

use slotkeeper_core::domain::{
    ActionKind, Activity, Closure, MaintenanceKey, MaintenanceTarget, PlanState, ShortfallCode, StopReason, WaitKind,
};

use super::requests::{add_replica, scheduled, user};
use super::*;
use crate::state::MaintenanceStep;

impl Fixture {
    /// Takes the next step of the active rollout as the executor would, from the replicated state alone. Returns
    /// whether there was one.
    pub(super) async fn step_rollout(&self) -> Result<bool, ControlError> {
        let cluster = self.cluster();
        let Some(record) = cluster.active_plan() else { return Ok(false) };
        let rollout = record.rollout.as_ref().unwrap();
        let plan = record.plan.id.clone();
        let mut queued: Vec<_> = record.plan.body.waves.iter().flatten().copied().collect();
        queued.retain(|action| rollout.is_queued(*action));
        let next = match record.state() {
            PlanState::Running(Activity::Moving) => queued.first(),
            PlanState::Running(Activity::RollingBack) => queued.last(),
            _ => None,
        };
        let op = if let Some(action) = rollout.in_flight().next() {
            Op::Finish { cluster: main(), plan, actions: vec![action], undone: None, arrivals: Vec::new() }
        } else if let Some(action) = next {
            Op::Begin { cluster: main(), plan, actions: vec![*action] }
        } else if matches!(record.state(), PlanState::Stopped(StopReason::Paused | StopReason::Blocked)) {
            return Ok(false);
        } else {
            Op::Complete { cluster: main(), plan }
        };
        self.controller.submit(&Caller::system("executor"), op).await.map(|_| true)
    }

    /// Lets the leader work until nothing is left that needs no person.
    async fn settle(&self) {
        loop {
            self.run_queue().await;
            if !self.step_rollout().await.unwrap() {
                return;
            }
        }
    }

    /// Starts the rollout for `change`, finishes its first two actions and begins the third.
    async fn start_slow(&self, change: Change) -> PlanId {
        let plan = self.ask_and_approve("ann", scheduled(change)).await;
        self.run_queue().await;
        for _ in 0..5 {
            assert!(self.step_rollout().await.unwrap());
        }
        plan
    }

    async fn steer(&self, plan: &PlanId, verb: SteerVerb) {
        self.submit(Op::Steer { cluster: main(), plan: plan.clone(), verb, acks: [].into() }).await.unwrap();
    }

    fn wait_of(&self, plan: &PlanId) -> Option<(WaitKind, Option<PlanId>)> {
        let wait = self.cluster().find_wait(&self.latest(plan), self.controller.now())?;
        Some((wait.kind, wait.plan))
    }

    fn replicas_of(&self, shard: &str) -> Vec<String> {
        self.cluster().shards[&id::<ShardId>(shard)].value.replicas.iter().map(ToString::to_string).collect()
    }
}

fn on_approval(changes: &[Change]) -> Submission {
    Submission { start: StartMode::OnApproval, ..ask_for(changes) }
}

fn lose(node: &str) -> Change {
    Change::DrainNode { node: id(node), lost: true }
}

fn replace_replica_of_b() -> Submission {
    on_approval(&[add_replica("spare", 7400, "b"), lose("replica-b")])
}

#[tokio::test(start_paused = true)]
async fn new_replica_interrupts_a_scale_out_which_needs_no_second_review() {
    let fixture = Fixture::replicated().await;
    let long = fixture.start_slow(add("d", 7300)).await;
    let urgent = fixture.ask("bob", replace_replica_of_b()).await;
    assert!(fixture.latest(&urgent).is_urgent && !fixture.latest(&urgent).plan.body.has_moves());

    // Nobody has approved the urgent plan, so the slots keep moving, and that does not make it stale.
    for _ in 0..2 {
        assert!(fixture.step_rollout().await.unwrap());
    }
    assert_eq!((fixture.wait_of(&long), fixture.wait_of(&urgent)), (None, Some((WaitKind::Review, None))));
    fixture.approve(&admin(), &fixture.latest(&urgent)).await.unwrap();
    fixture.run_queue().await;
    assert_eq!(fixture.cluster().active, Some(long.clone()), "an action is still in flight");
    assert_eq!(fixture.wait_of(&urgent), Some((WaitKind::Request, Some(long.clone()))));

    fixture.step_rollout().await.unwrap();
    fixture.run_queue().await;
    assert_eq!(fixture.cluster().active, Some(urgent.clone()));
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Request, Some(urgent.clone()))));
    assert_eq!((fixture.state(&long), fixture.need(&long)), (PlanState::Stopped(StopReason::Interrupted), None));

    fixture.settle().await;
    assert_eq!((fixture.state(&long), fixture.state(&urgent)), (PlanState::Done, PlanState::Done));
    assert_eq!((fixture.latest(&long).plan.id.clone(), fixture.replicas_of("b")), (long, vec!["spare".to_owned()]));
    assert_eq!(fixture.cluster().table.counts(), [4096; 4]);
}

#[tokio::test(start_paused = true)]
async fn paused_rollout_stays_paused_and_its_rollback_spares_the_urgent_work() {
    let fixture = Fixture::replicated().await;
    let before = fixture.cluster().table.clone();
    let long = fixture.start_slow(add("d", 7300)).await;
    fixture.steer(&long, SteerVerb::Pause).await;
    let urgent = fixture.ask_and_approve("bob", replace_replica_of_b()).await;
    fixture.settle().await;
    assert_eq!(fixture.state(&urgent), PlanState::Done);
    assert_eq!(fixture.latest(&long).state(), PlanState::Stopped(StopReason::Paused));
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Operator, None)));

    fixture.steer(&long, SteerVerb::RollBack).await;
    fixture.settle().await;
    assert_eq!(fixture.latest(&long).state(), PlanState::RolledBack);
    assert_eq!((&fixture.cluster().table, fixture.replicas_of("b")), (&before, vec!["spare".to_owned()]));
}

#[tokio::test(start_paused = true)]
async fn other_requests_are_planned_for_the_end_of_the_rollout_and_run_in_order() {
    let fixture = Fixture::replicated().await;
    // This plan is older than the rollout, so the leader must refresh it before anyone can approve it.
    let second = fixture.ask("bob", scheduled(add("e", 7301))).await;
    let first = fixture.start_slow(add("d", 7300)).await;
    fixture.run_queue().await;
    let waiting = fixture.latest(&second);
    let counts_before: Vec<_> = waiting.plan.body.shards.iter().map(|shard| shard.before).collect();
    assert_eq!((counts_before, waiting.is_urgent), (vec![4096, 4096, 4096, 4096, 0], false));

    fixture.step_rollout().await.unwrap();
    fixture.approve(&admin(), &waiting).await.unwrap();
    assert_eq!(fixture.wait_of(&second), Some((WaitKind::Request, Some(first.clone()))));
    assert_eq!(fixture.wait_of(&first), None);
    fixture.settle().await;
    assert_eq!((fixture.state(&first), fixture.state(&second)), (PlanState::Done, PlanState::Done));
    assert_eq!(fixture.latest(&second).plan.id, waiting.plan.id, "the reviewed plan itself must run");
}

#[tokio::test(start_paused = true)]
async fn newer_list_replaces_one_that_still_waits() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let existing: Vec<Address> = fixture.cluster().nodes.values().map(|node| (&node.value).into()).collect();
    let list = |added: u16| {
        let mut nodes = existing.clone();
        nodes.extend((0..added).map(|number| Address::from(&node("new", 7300 + number))));
        let members = DesiredNodes::Pool { nodes, replicas: 0 };
        let layout = Some(Layout { members, zones: std::collections::BTreeMap::new(), prune: true });
        Submission { start: StartMode::OnApproval, ..submit(RequestKind::Change(Patch { layout, ..Patch::default() })) }
    };
    let four = fixture.ask_and_approve("scaler", list(1)).await;
    fixture.run_queue().await;
    let five = fixture.ask_and_approve("scaler", list(2)).await;
    let other = fixture.ask("bob", list(4)).await;
    let six = fixture.ask("scaler", list(3)).await;
    let state = |plan: &PlanId| fixture.cluster().plans[plan].state();
    assert_eq!(
        [&five, &other, &six].map(state),
        [PlanState::Closed(Closure::Superseded), PlanState::Proposed, PlanState::Proposed]
    );

    // The author returns to the list that is running.
    assert_eq!(fixture.ask("scaler", list(1)).await, four);
    assert_eq!(
        [&four, &other, &six].map(state),
        [PlanState::Running(Activity::Moving), PlanState::Proposed, PlanState::Closed(Closure::Withdrawn)]
    );
}

#[tokio::test(start_paused = true)]
async fn drain_skips_the_moves_to_a_lost_shard_and_a_follow_up_does_the_rest() {
    let fixture = Fixture::replicated().await;
    let drain = fixture.ask_and_approve("ann", scheduled(Change::DrainShard { shard: id("c") })).await;
    fixture.run_queue().await;
    fixture.step_rollout().await.unwrap();
    let urgent = fixture.ask("bob", on_approval(&[lose("replica-b"), lose("node-b")])).await;

    // More slots reach the dead shard during the review. The approval does not cover their loss, and the rollout
    // waits for the second review, so that it needs no third.
    while fixture.cluster().table.count_of(&id("b")) == 5462 {
        fixture.step_rollout().await.unwrap();
    }
    fixture.approve(&admin(), &fixture.latest(&urgent)).await.unwrap();
    fixture.settle().await;
    assert_eq!(fixture.latest(&urgent).excess, Some((urgent.clone(), crate::state::Excess::Loss)));
    assert_eq!(fixture.wait_of(&drain), Some((WaitKind::Request, Some(fixture.latest(&urgent).plan.id.clone()))));
    fixture.approve(&admin(), &fixture.latest(&urgent)).await.unwrap();
    fixture.settle().await;
    assert_eq!(fixture.state(&urgent), PlanState::Done);

    // The reviewer of the drain has not seen where the slots for the lost shard go.
    assert_eq!(fixture.need(&drain), Some(WaitKind::Review));
    assert_eq!(fixture.replicas_of("c"), ["replica-c"], "a shard with slots must keep its replica");
    fixture.approve(&admin(), &fixture.latest(&drain)).await.unwrap();
    fixture.settle().await;
    assert_eq!((fixture.state(&drain), fixture.cluster().table.counts()), (PlanState::Done, vec![16384]));
}

#[tokio::test(start_paused = true)]
async fn rollout_continues_after_an_urgent_plan_that_blocks_and_is_aborted() {
    use slotkeeper_core::domain::{Cause, CauseCode};
    let fixture = Fixture::replicated().await;
    let long = fixture.start_slow(add("d", 7300)).await;
    let blocked = fixture.ask_and_approve("bob", scheduled(add_replica("dud", 7400, "a"))).await;
    fixture.step_rollout().await.unwrap();
    fixture.run_queue().await;
    let cause = Cause::new(CauseCode::TargetFull, "the replica is too small");
    fixture.submit_as_leader(Op::Block { cluster: main(), plan: blocked.clone(), cause }).await;

    // A blocked plan stands in the way of no other urgent plan.
    let other = fixture.ask_and_approve("cy", scheduled(add_replica("spare", 7401, "b"))).await;
    fixture.settle().await;
    assert_eq!(
        [&other, &blocked].map(|plan| fixture.state(plan)),
        [PlanState::Done, PlanState::Stopped(StopReason::Blocked)]
    );
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Request, Some(blocked.clone()))));

    fixture.steer(&blocked, SteerVerb::Abort).await;
    fixture.settle().await;
    assert_eq!([&blocked, &long].map(|plan| fixture.state(plan)), [PlanState::Aborted, PlanState::Done]);
    assert_eq!(fixture.cluster().table.counts(), [4096; 4]);
}

#[tokio::test(start_paused = true)]
async fn new_leader_takes_over_between_the_two_rollouts() {
    let fixture = Fixture::replicated().await;
    let long = fixture.start_slow(add("d", 7300)).await;
    let urgent = fixture.ask_and_approve("bob", replace_replica_of_b()).await;
    fixture.step_rollout().await.unwrap();
    assert!(fixture.cluster().active.is_none() && fixture.cluster().is_interrupted(&long));

    // All that the next leader has is a snapshot.
    let snapshot = fixture.controller.read(|state| serde_json::to_vec(state).unwrap());
    let restored: State = serde_json::from_slice(&snapshot).unwrap();
    assert_eq!((restored.invariant_violation(), &restored), (None, &fixture.controller.read(State::clone)));
    // The former leader may still send the next action of the interrupted rollout.
    let actions = vec![*fixture.latest(&long).plan.body.waves.last().unwrap().last().unwrap()];
    let late = Op::Begin { cluster: main(), plan: long.clone(), actions };
    let refusal = fixture.controller.submit(&Caller::system("executor"), late).await;
    assert!(matches!(refusal, Err(ControlError::Rejected(Rejection::ActionRefused { .. }))), "{refusal:?}");

    fixture.settle().await;
    assert_eq!([&long, &urgent].map(|plan| fixture.state(plan)), [PlanState::Done; 2]);
}

#[tokio::test(start_paused = true)]
async fn maintenance_holds_the_rollout_for_an_hour_unless_it_concerns_another_shard() {
    let fixture = Fixture::replicated().await;
    let ranges = vec!["0-4095".parse().unwrap()];
    let kind = RequestKind::MoveSlots { patch: Patch::default(), ranges, to: id::<ShardId>("b").into() };
    let long = fixture.ask_and_approve("ann", Submission { start: StartMode::OnApproval, ..submit(kind) }).await;
    fixture.run_queue().await;
    let base = fixture.cluster().version();
    for _ in 0..3 {
        fixture.step_rollout().await.unwrap();
    }
    let maintain = async |node: &str, step| {
        let key = MaintenanceKey { target: MaintenanceTarget::Node(id(node)), by: admin().actor.principal.id() };
        fixture.submit(Op::Maintain { cluster: main(), key, step }).await.unwrap();
    };
    // Slots have moved since the nodes were checked at `base`.
    maintain("replica-c", MaintenanceStep::Begin { base, duration_ms: None, proposal: None }).await;
    assert_eq!(fixture.wait_of(&long), None);
    maintain("replica-b", MaintenanceStep::Begin { base, duration_ms: None, proposal: None }).await;
    fixture.settle().await;
    fixture.advance_ms(3_600_000);
    fixture.settle().await;
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Maintenance, None)));
    assert_eq!(fixture.cluster().table.count_of(&id("b")), 5462 + 2 * 1024);

    maintain("replica-b", MaintenanceStep::End { proposal: None, forced: false }).await;
    fixture.settle().await;
    assert_eq!(fixture.state(&long), PlanState::Done);
}

#[tokio::test(start_paused = true)]
async fn rollout_outlasts_more_urgent_plans_than_the_cluster_keeps() {
    let fixture = Fixture::replicated().await;
    let long = fixture.start_slow(add("d", 7300)).await;
    let next = fixture.ask_and_approve("cy", scheduled(add("e", 7301))).await;
    for _ in 0..=crate::state::FINISHED_PLANS_MAX {
        let switchover = submit(RequestKind::Switchover(Switchover::Shards(vec![(id("a"), None)])));
        let urgent = fixture.ask_and_approve("bob", Submission { start: StartMode::OnApproval, ..switchover }).await;
        while fixture.state(&urgent) != PlanState::Done {
            fixture.step_rollout().await.unwrap();
            fixture.run_queue().await;
        }
        assert_eq!(fixture.cluster().active, Some(long.clone()), "the rollout must run in between");
    }
    fixture.advance_ms(1000);
    fixture.settle().await;
    assert_eq!([&long, &next].map(|plan| fixture.state(plan)), [PlanState::Done; 2]);
}

#[tokio::test(start_paused = true)]
async fn closed_window_holds_a_scale_out_but_not_the_end_of_an_outage() {
    let fixture = Fixture::replicated().await;
    // The clock of the fixture starts on a Thursday.
    let mut policy = fixture.cluster().policy.clone();
    policy.limits.windows = vec!["mon 02:00-04:00".parse().unwrap()];
    policy.limits.slots_per_second = Some(100);
    let configure = Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) };
    fixture.submit(configure).await.unwrap();
    let long = fixture.ask_and_approve("ann", scheduled(add("d", 7300))).await;
    fixture.run_queue().await;
    fixture.step_rollout().await.unwrap_err();
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Window, None)));
    let (earliest_s, _) =
        fixture.controller.rollouts().estimate_remaining_seconds(&fixture.cluster(), &fixture.latest(&long)).unwrap();
    assert!(earliest_s > 4 * 24 * 3600, "{earliest_s}");

    let request = on_approval(&[lose("replica-c"), lose("node-c")]);
    let urgent =
        fixture.controller.requests().plan(&user("bob"), &main(), &request, false).await.unwrap().plan.unwrap();
    let joins = urgent.plan.body.actions.iter().filter(|action| matches!(action.kind, ActionKind::Join { .. }));
    assert_eq!(joins.count(), 0, "the new shard belongs to the other plan");
    fixture.approve(&admin(), &urgent).await.unwrap();
    while fixture.state(&urgent.plan.id) != PlanState::Done {
        fixture.run_queue().await;
        if fixture.cluster().active.as_ref() == Some(&urgent.plan.id) {
            fixture.step_rollout().await.unwrap();
        }
    }
    assert_eq!(fixture.cluster().table.counts(), [8192, 8192, 0]);
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Window, None)));

    // The rollout follows the policy when its windows change, and when they are removed.
    fixture.configure(|policy| policy.limits.windows.push("tue 02:00-04:00".parse().unwrap())).await.unwrap();
    assert_eq!(fixture.wait_of(&long), Some((WaitKind::Window, None)));
    fixture.configure(|policy| policy.limits.windows.clear()).await.unwrap();
    assert_eq!(fixture.wait_of(&long), None);
    fixture.step_rollout().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn follow_up_does_not_add_the_node_that_was_given_up() {
    let fixture = Fixture::replicated().await;
    let long = fixture.start_slow(add("d", 7300)).await;
    let urgent = fixture.ask_and_approve("bob", on_approval(&[lose("node-d")])).await;
    fixture.settle().await;
    // The move in flight has brought further slots to the dead shard.
    fixture.approve(&admin(), &fixture.latest(&urgent)).await.unwrap();
    fixture.settle().await;
    assert_eq!(fixture.state(&long), PlanState::Failed(ShortfallCode::NodeDown));
    assert_eq!(fixture.cluster().open_plans().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn rebalance_has_nothing_to_do_after_a_rollout_that_evens_out_the_shards() {
    let fixture = Fixture::replicated().await;
    fixture.start_slow(add("d", 7300)).await;
    let request = rebalance(Goal::EXACT_BALANCE);
    let result = fixture.controller.requests().plan(&user("bob"), &main(), &request, false).await.unwrap();
    assert!(result.plan.is_none() && result.receipt.is_none());
}

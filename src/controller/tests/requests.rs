//! The requests of several users: what a refresh carries over, and how the leader works through its queue.

use std::time::Duration;

use slotkeeper_core::domain::{ActionKind, Activity, Closure, PlanState, WaitKind};

use super::*;
use crate::controller::request::queue::queue_loop;
use crate::state::fixture::{import, policy};

pub(super) fn user(name: &str) -> Caller {
    Caller { actor: actor(name, Role::Admin), ..admin() }
}

pub(super) fn add_replica(name: &str, port: u16, shard: &str) -> Change {
    Change::AddNode { node: node(name, port), place: Place::ReplicaOf { shard: id(shard) } }
}

fn unscheduled(change: Change) -> Submission {
    ask_for(&[change])
}

pub(super) fn scheduled(change: Change) -> Submission {
    Submission { start: StartMode::OnApproval, ..unscheduled(change) }
}

impl Cluster {
    pub(super) fn find_wait(&self, record: &PlanRecord, now: Instant) -> Option<slotkeeper_core::domain::Wait> {
        self.describe_wait(record, &self.find_course(record, now), now)
    }
}

impl Fixture {
    /// Creates a Redis cluster of three shards with one replica each. Authors may not approve their plans.
    pub(super) async fn replicated() -> Self {
        let fixture = Self::empty();
        let driver = DriverKind::Redis;
        let mut policy = Policy { approvals: 1, author_may_approve: false, ..policy(driver) };
        policy.limits.slots_per_move = 1024;
        fixture.submit(Op::CreateCluster { name: main(), id: id("id-main"), driver, policy }).await.unwrap();
        let mut changes = import("main", &THIRDS).changes().to_vec();
        let Change::Import { nodes, shards, .. } = &mut changes[0] else { unreachable!() };
        for (shard, port) in shards.iter_mut().zip(7100..) {
            let replica = node(&format!("replica-{}", shard.id), port);
            shard.replicas.push(replica.id.clone());
            nodes.push(replica);
        }
        fixture.submit(Op::Change { cluster: main(), changes }).await.unwrap();
        fixture
    }

    pub(super) async fn ask(&self, name: &str, request: Submission) -> PlanId {
        self.advance_ms(1000);
        let changed = self.controller.requests().plan(&user(name), &main(), &request, false).await.unwrap();
        changed.plan.unwrap().plan.id.clone()
    }

    pub(super) async fn ask_and_approve(&self, name: &str, request: Submission) -> PlanId {
        let plan = self.ask(name, request).await;
        self.approve(&admin(), &self.latest(&plan)).await.unwrap();
        plan
    }

    pub(super) async fn approve(&self, caller: &Caller, record: &PlanRecord) -> Result<CommandReceipt, ControlError> {
        let (plan, acks) = (record.plan.id.clone(), record.plan.required_acks().collect());
        self.controller.submit(caller, Op::Approve { cluster: main(), plan, digest: record.digest, acks }).await
    }

    pub(super) fn latest(&self, plan: &PlanId) -> Arc<PlanRecord> {
        Arc::clone(self.cluster().find_latest(plan).unwrap())
    }

    pub(super) fn state(&self, plan: &PlanId) -> PlanState {
        self.latest(plan).state()
    }

    /// Returns what the request of `plan` waits for, if it needs a person.
    pub(super) fn need(&self, plan: &PlanId) -> Option<WaitKind> {
        let (cluster, record, now) = (self.cluster(), self.latest(plan), self.controller.now());
        cluster.find_course(&record, now).needs_person().then(|| cluster.find_wait(&record, now).unwrap().kind)
    }

    pub(super) async fn submit_as_leader(&self, op: Op) {
        self.controller.submit(&Caller::system("executor"), op).await.unwrap();
    }

    /// Records a failover to the first replica of `shard`, if it has one.
    pub(super) async fn fail_over(&self, shard: &str) {
        let topology = self.cluster().topology();
        let Some(shard) = topology.shards.iter().find(|known| known.id.as_str() == shard) else { return };
        let Some(replica) = shard.replicas.first() else { return };
        let failover = Failover { shard: shard.id.clone(), from: shard.primary.id.clone(), to: replica.id.clone() };
        self.submit_as_leader(Op::Observe { cluster: main(), failovers: vec![failover] }).await;
    }

    /// Lets the leader take all steps that are due, with all their retries. Tokio's clock must be paused.
    pub(super) async fn run_queue(&self) {
        tokio::time::timeout(Duration::from_secs(240), queue_loop(&self.controller)).await.unwrap_err();
    }

    /// Completes the active rollout as the executor would.
    pub(super) async fn finish_rollout(&self) {
        let record = Arc::clone(self.cluster().active_plan().unwrap());
        let plan = || record.plan.id.clone();
        for action in record.plan.body.waves.iter().flatten() {
            let actions = vec![*action];
            self.submit_as_leader(Op::Begin { cluster: main(), plan: plan(), actions: actions.clone() }).await;
            let finish = Op::Finish { cluster: main(), plan: plan(), actions, undone: None, arrivals: Vec::new() };
            self.submit_as_leader(finish).await;
        }
        self.submit_as_leader(Op::Complete { cluster: main(), plan: plan() }).await;
    }
}

#[tokio::test(start_paused = true)]
async fn approval_survives_a_failover_but_is_not_prolonged() {
    let fixture = Fixture::replicated().await;
    let plan = fixture.ask_and_approve("ann", unscheduled(add("d", 7300))).await;
    let old = fixture.latest(&plan);
    fixture.advance_ms(60_000);
    fixture.fail_over("a").await;
    fixture.run_queue().await;
    assert_eq!(fixture.need(&plan), Some(WaitKind::Operator));
    let new = fixture.refresh(&plan).await;
    assert_eq!((new.state(), &new.approvals), (PlanState::Approved, &old.approvals));
    assert_eq!((new.plan.author.to_string().as_str(), new.plan.expires_at), ("ann", old.plan.expires_at));
    fixture.controller.rollouts().start(&admin(), &main(), &new.plan.id).await.unwrap();
}

#[tokio::test]
async fn drain_of_a_replica_needs_a_new_review_after_its_promotion() {
    let fixture = Fixture::replicated().await;
    let drain = Change::DrainNode { node: id("replica-a"), lost: false };
    let plan = fixture.ask_and_approve("ann", unscheduled(drain)).await;
    fixture.fail_over("a").await;
    let new = fixture.refresh(&plan).await;
    assert!(matches!(new.plan.body.actions[0].kind, ActionKind::Promote { .. }));
    assert_eq!((new.state(), new.approvals.len()), (PlanState::Proposed, 0));
}

#[tokio::test]
async fn repeated_request_refreshes_its_stale_plan() {
    let fixture = Fixture::replicated().await;
    let old = fixture.ask_and_approve("ann", unscheduled(add("d", 7300))).await;
    fixture.fail_over("a").await;
    let new = fixture.latest(&fixture.ask("ann", unscheduled(add("d", 7300))).await);
    assert_eq!((new.state(), new.plan.supersedes.as_ref()), (PlanState::Approved, Some(&old)));
    assert_eq!(fixture.cluster().open_plans().count(), 1);
}

#[tokio::test(start_paused = true)]
async fn leader_starts_repairs_first_and_then_the_oldest_request() {
    let fixture = Fixture::replicated().await;
    let unapproved = fixture.ask("ann", scheduled(add_replica("r0", 7400, "a"))).await;
    let older = fixture.ask("ann", scheduled(add_replica("r1", 7401, "a"))).await;
    let newer = fixture.ask_and_approve("bob", scheduled(add_replica("r2", 7402, "b"))).await;
    fixture.approve(&admin(), &fixture.latest(&older)).await.unwrap();
    // No repair can be planned without servers, so this one borrows the plan of another request.
    let other = unscheduled(add_replica("r3", 7403, "c"));
    fixture.advance_ms(1000);
    let record = fixture.controller.requests().plan(&user("cy"), &main(), &other, true).await.unwrap().plan.unwrap();
    let PlanRecord { plan, derivation, .. } = PlanRecord::clone(&record);
    let propose = Op::Propose { cluster: main(), request: Arc::new(repair().request), derivation, plan };
    let repair = fixture.controller.submit(&user("cy"), propose).await.unwrap().plan.unwrap();
    fixture.controller.rollouts().start_once_approved(&user("cy"), &main(), &record).await.unwrap();
    fixture.approve(&admin(), &record).await.unwrap();
    fixture.run_queue().await;
    for (plan, author) in [(repair, "cy"), (older, "ann"), (newer, "bob")] {
        let record = fixture.latest(&plan);
        assert_eq!(fixture.cluster().active.as_ref(), Some(&record.plan.id), "{author}");
        assert_eq!(record.rollout.as_ref().unwrap().started_by.to_string(), author);
        fixture.finish_rollout().await;
        assert_eq!(fixture.state(&plan), PlanState::Running(Activity::Verifying));
        fixture.run_queue().await;
        assert_eq!(fixture.state(&plan), PlanState::Done);
    }
    assert_eq!(fixture.need(&unapproved), Some(WaitKind::Review));
}

#[tokio::test(start_paused = true)]
async fn queued_plan_needs_a_new_review_if_other_slots_move() {
    let fixture = Fixture::replicated().await;
    fixture.ask_and_approve("ann", scheduled(add("d", 7300))).await;
    let plan = fixture.ask_and_approve("bob", scheduled(add("e", 7301))).await;
    fixture.run_queue().await;
    fixture.finish_rollout().await;
    fixture.run_queue().await;
    let new = fixture.latest(&plan);
    assert_eq!((new.state(), new.plan.body.summary.slots), (PlanState::Proposed, 16384 / 5));
    let refused = fixture.approve(&user("bob"), &new).await;
    assert!(matches!(refused, Err(ControlError::Rejected(Rejection::SelfApproval { .. }))), "{refused:?}");
    fixture.approve(&user("ann"), &new).await.unwrap();
    fixture.run_queue().await;
    assert_eq!(fixture.cluster().active.as_ref(), Some(&new.plan.id));
}

#[tokio::test(start_paused = true)]
async fn request_is_done_once_a_colleague_has_fulfilled_it() {
    let drain = Change::DrainNode { node: id("replica-a"), lost: false };
    for change in [add("d", 7300), add_replica("r1", 7401, "a"), drain, Change::DrainShard { shard: id("a") }] {
        let fixture = Fixture::replicated().await;
        // In an uneven cluster, a request without any remaining change must not turn into a rebalance.
        let (shard, weight) = (id("b"), Some(Weight::new(3).unwrap()));
        let heavier =
            Change::SetShard { shard, if_match: None, weight, min_slots: None, max_slots: None, pinned: None };
        fixture.submit(Op::Change { cluster: main(), changes: vec![heavier] }).await.unwrap();
        let plan = fixture.ask("bob", scheduled(change.clone())).await;
        fixture.ask_and_approve("ann", scheduled(change.clone())).await;
        fixture.run_queue().await;
        fixture.finish_rollout().await;
        fixture.run_queue().await;
        assert_eq!(fixture.state(&plan), PlanState::Done, "{change:?}");
        assert!(fixture.latest(&plan).rollout.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_cannot_be_planned_again_does_not_hold_up_the_queue() {
    let fixture = Fixture::replicated().await;
    fixture.ask_and_approve("ann", scheduled(Change::DrainShard { shard: id("a") })).await;
    let (shard, weight) = (id("a"), Some(Weight::new(3).unwrap()));
    let heavier = Change::SetShard { shard, if_match: None, weight, min_slots: None, max_slots: None, pinned: None };
    let orphan = fixture.ask_and_approve("bob", scheduled(heavier)).await;
    let next = fixture.ask_and_approve("cy", scheduled(Change::DrainNode { node: id("replica-b"), lost: false })).await;
    fixture.run_queue().await;
    fixture.finish_rollout().await;
    fixture.run_queue().await;
    assert_eq!(fixture.state(&orphan), PlanState::Closed(Closure::Withdrawn));
    assert_eq!(fixture.latest(&next).state(), PlanState::Running(Activity::Moving));
}

#[tokio::test(start_paused = true)]
async fn leader_refreshes_a_request_a_limited_number_of_times() {
    let fixture = Fixture::replicated().await;
    let plan = fixture.ask("ann", scheduled(add("d", 7300))).await;
    for _ in 0..=32 {
        assert_eq!(fixture.need(&plan), Some(WaitKind::Review));
        fixture.fail_over("a").await;
        fixture.run_queue().await;
    }
    assert_eq!(fixture.need(&plan), Some(WaitKind::Operator));
    assert!(!fixture.latest(&plan).starts_on_approval());
}

#[tokio::test(start_paused = true)]
async fn revocation_cancels_the_start_of_a_refreshed_plan() {
    let fixture = Fixture::replicated().await;
    let token: TokenId = id("t-ann");
    let create = Op::CreateToken {
        id: token.clone(),
        name: id("ann"),
        role: Role::Admin,
        clusters: ClusterScope::ALL,
        secret_sha256: "ab".repeat(32),
        expires_at: None,
    };
    fixture.submit(create).await.unwrap();
    let mut ann = user("ann");
    ann.actor.token = Some(token.clone());
    let changed = fixture.controller.requests().plan(&ann, &main(), &scheduled(add("d", 7300)), false).await.unwrap();
    let plan = changed.plan.unwrap().plan.id.clone();
    fixture.fail_over("a").await;
    fixture.run_queue().await;
    let refreshed = fixture.latest(&plan);
    assert!(refreshed.plan.id != plan && refreshed.starts_on_approval());
    fixture.submit(Op::RevokeToken { id: token, may_be_last: true }).await.unwrap();
    fixture.approve(&admin(), &refreshed).await.unwrap();
    fixture.run_queue().await;
    assert_eq!(fixture.need(&plan), Some(WaitKind::Operator));
    fixture.refresh(&refreshed.plan.id).await;
    fixture.run_queue().await;
    assert_eq!(fixture.need(&plan), Some(WaitKind::Start));
}

#[tokio::test(start_paused = true)]
async fn refresh_compares_the_desired_state_with_the_cluster_again() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let nodes = fixture.cluster().nodes.values().take(2).map(|node| (&node.value).into()).collect();
    let layout = Some(Layout { members: DesiredNodes::Pool { nodes, replicas: 0 }, zones: [].into(), prune: true });
    let plan = fixture.ask("ann", submit(RequestKind::Change(Patch { layout, ..Patch::default() }))).await;
    fixture.execute(&fixture.latest(&fixture.ask("bob", unscheduled(add("d", 7300))).await)).await;
    fixture.controller.requests().refresh(&user("bob"), &main(), &plan, false).await.unwrap();
    let refreshed = &fixture.latest(&plan).plan;
    assert_eq!((&refreshed.intent.drain, refreshed.author.to_string().as_str()), (&vec![id("c"), id("d")], "ann"));
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_apply_the_rest_of_a_plan_without_its_review() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let drain = || Change::DrainNode { node: id("node-a"), lost: false };
    let removal = fixture.ask("ann", scheduled(drain())).await;
    let kept = fixture
        .ask("bob", submit(RequestKind::Change(Patch { departure: Departure::Keep, ..Patch::of(&[drain()]) })))
        .await;
    fixture.execute(&fixture.latest(&kept)).await;
    fixture.run_queue().await;
    assert_eq!((fixture.need(&removal), fixture.cluster().nodes.len()), (Some(WaitKind::Operator), 3));
    fixture.controller.requests().refresh(&user("ann"), &main(), &removal, false).await.unwrap();
    assert_eq!((fixture.state(&removal), fixture.cluster().nodes.len()), (PlanState::Done, 2));
}

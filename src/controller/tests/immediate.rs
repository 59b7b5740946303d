//! Requests that need no action: which of them get a review, and what their retries find.

use slotkeeper_core::domain::{FindingCode, NodeState, PlanState};

use super::requests::add_replica;
use super::*;
use crate::state::fixture::{import, policy};

/// Creates three shards, of which `a` has the replicas `r1` and `r2`, and `b` has `r3`. Plans need one approval.
async fn create_replicated(driver: DriverKind) -> Fixture {
    let fixture = Fixture::empty();
    let policy = Policy { approvals: 1, author_may_approve: true, ..policy(driver) };
    fixture.submit(Op::CreateCluster { name: main(), id: id("id-main"), driver, policy }).await.unwrap();
    let mut changes = import("main", &THIRDS).changes().to_vec();
    let Change::Import { nodes, shards, .. } = &mut changes[0] else { unreachable!() };
    for (name, port, shard) in [("r1", 7101, 0), ("r2", 7102, 0), ("r3", 7103, 1)] {
        nodes.push(node(name, port));
        shards[shard].replicas.push(id(name));
    }
    fixture.submit(Op::Change { cluster: main(), changes }).await.unwrap();
    fixture
}

fn drain(name: &str, lost: bool, departure: Departure) -> Submission {
    let patch = Patch { drain: vec![id(name)], lost, departure, ..Patch::default() };
    Submission { start: StartMode::OnApproval, ..submit(RequestKind::Change(patch)) }
}

pub(super) fn with_key(key: &str) -> Caller {
    Caller { idempotency: Some(Idempotency { key: key.to_owned(), request: key.to_owned() }), ..admin() }
}

impl Fixture {
    async fn send(&self, caller: &Caller, submission: &Submission) -> ChangeResult {
        self.controller.requests().plan(caller, &main(), submission, false).await.unwrap()
    }
}

#[tokio::test]
async fn replica_with_data_is_given_up_only_after_a_review() {
    for driver in [DriverKind::Cache, DriverKind::Manual] {
        for (name, is_last) in [("r1", false), ("r3", true)] {
            for (lost, departure) in
                [false, true].into_iter().flat_map(|lost| [(lost, Departure::Remove), (lost, Departure::Keep)])
            {
                let fixture = create_replicated(driver).await;
                let before = fixture.cluster().topology();
                let record = fixture.send(&admin(), &drain(name, lost, departure)).await.plan.unwrap();
                assert_eq!((record.state(), fixture.cluster().topology()), (PlanState::Proposed, before));
                assert_eq!(record.plan.has_check(FindingCode::SingleNodeShard), is_last, "{driver:?} {name}");
                let title = slotkeeper_render::html::stored_plan_title(&record.plan);
                assert_eq!(title.starts_with("Remove node "), departure == Departure::Remove, "{title}");

                fixture.begin(&record, 0).await;
                let cluster = fixture.cluster();
                assert_eq!(cluster.plans[&record.plan.id].state(), PlanState::Done);
                let state = cluster.nodes.get(&id::<NodeId>(name)).map(|node| node.value.state);
                let kept = if lost { NodeState::Lost } else { NodeState::Draining };
                assert_eq!(state, (departure == Departure::Keep).then_some(kept));
            }
        }
    }
}

#[tokio::test]
async fn replica_that_was_drained_earlier_still_needs_the_review() {
    let fixture = create_replicated(DriverKind::Cache).await;
    fixture.begin(&fixture.send(&admin(), &drain("r3", false, Departure::Keep)).await.plan.unwrap(), 0).await;
    let record = fixture.send(&admin(), &drain("r3", false, Departure::Remove)).await.plan.unwrap();
    assert_eq!(record.state(), PlanState::Proposed);
}

#[tokio::test]
async fn abandoned_replica_counts_against_automatic_approval() {
    // Shard `b` has 5,462 slots.
    for (slots_max, expected) in [(5461, PlanState::Proposed), (5462, PlanState::Done)] {
        let fixture = create_replicated(DriverKind::Cache).await;
        fixture.configure(|policy| policy.auto_approve_max_slots = Some(slots_max)).await.unwrap();
        let record = fixture.send(&admin(), &drain("r3", false, Departure::Remove)).await.plan.unwrap();
        assert_eq!(record.state(), expected);
    }
}

#[tokio::test]
async fn replica_leaves_at_once_without_reviews_or_without_data() {
    for (driver, approvals) in [(DriverKind::Cache, 0), (DriverKind::Manual, 0), (DriverKind::None, 1)] {
        let fixture = create_replicated(driver).await;
        fixture.configure(|policy| policy.approvals = approvals).await.unwrap();
        assert!(fixture.send(&admin(), &drain("r3", false, Departure::Remove)).await.plan.is_none());
        assert!(!fixture.cluster().nodes.contains_key(&id::<NodeId>("r3")));
    }
}

#[tokio::test]
async fn only_a_lost_replica_interrupts_a_rollout() {
    for lost in [false, true] {
        let fixture = create_replicated(DriverKind::Manual).await;
        let running = fixture.change(vec![add("d", 9001)], balance()).await.unwrap().plan.unwrap();
        fixture.begin(&running, 0).await;
        let record = fixture.send(&admin(), &drain("r1", lost, Departure::Remove)).await.plan.unwrap();
        assert_eq!((record.state(), record.is_urgent), (PlanState::Proposed, lost));
        if lost {
            fixture.begin(&record, 0).await;
            let cluster = fixture.cluster();
            assert!(!cluster.nodes.contains_key(&id::<NodeId>("r1")));
            assert_eq!(cluster.active.as_ref(), Some(&running.plan.id));
        }
    }
}

#[tokio::test]
async fn request_without_a_plan_is_one_entry_that_its_retry_finds() {
    let fixture = create_replicated(DriverKind::None).await;
    let mistake = fixture.send(&admin(), &ask_for(&[add("d", 9001)])).await.plan.unwrap().plan.id.clone();
    // This changes the state of a node, removes it, and withdraws a plan.
    let correction =
        Submission { previous: Some(Previous::Amended(mistake.clone())), ..drain("r3", false, Departure::Remove) };
    let entries = fixture.group.log().len();
    for _ in 0..2 {
        let result = fixture.send(&with_key("k"), &correction).await;
        assert!(result.plan.is_none() && result.shortfalls.is_empty(), "{:?}", result.shortfalls);
        let cluster = fixture.cluster();
        assert_eq!(fixture.group.log().len(), entries + 1);
        assert!(!cluster.nodes.contains_key(&id::<NodeId>("r3")) && !cluster.plans[&mistake].is_open());
    }
}

#[tokio::test]
async fn request_whose_last_part_fails_changes_nothing() {
    let fixture = create_replicated(DriverKind::None).await;
    let before = fixture.cluster();
    let changes = vec![Change::DrainNode { node: id("r3"), lost: false }];
    let closing = Some(crate::state::Closing::Withdraw(id("p-unknown")));
    let op = Op::Settle { cluster: main(), changes, removals: vec![id("r3")], closing };
    let error = fixture.submit(op).await.unwrap_err();
    assert!(matches!(error, ControlError::Rejected(Rejection::NotFound { .. })), "{error}");
    assert_eq!(fixture.cluster(), before);
}

#[tokio::test]
async fn retry_finds_its_request_after_a_refresh_and_after_its_end() {
    let fixture = create_replicated(DriverKind::Cache).await;
    let request = Submission { start: StartMode::OnApproval, ..ask_for(&[add("d", 9001)]) };
    let first = fixture.send(&with_key("k"), &request).await.plan.unwrap();
    fixture.join(vec![add_replica("r4", 7104, "c")]).await;
    let refreshed = fixture.refresh(&first.plan.id).await.plan.id.clone();
    assert_ne!(refreshed, first.plan.id);

    let retried = fixture.send(&with_key("k"), &request).await.plan.unwrap();
    assert_eq!((&retried.plan.id, retried.starts_on_approval()), (&refreshed, true));

    fixture.submit(Op::Reject { cluster: main(), plan: refreshed.clone() }).await.unwrap();
    let retried = fixture.send(&with_key("k"), &request).await.plan.unwrap();
    assert_eq!((&retried.plan.id, retried.is_open()), (&refreshed, false));
}

#[tokio::test]
async fn refresh_that_ends_a_request_can_be_retried() {
    let fixture = create_replicated(DriverKind::Cache).await;
    let request = ask_for(&[add_replica("r4", 7104, "c")]);
    let open = fixture.send(&super::requests::user("ann"), &request).await.plan.unwrap().plan.id.clone();
    fixture.join(vec![add_replica("r4", 7104, "c")]).await;
    for _ in 0..2 {
        let result = fixture.controller.requests().refresh(&with_key("k"), &main(), &open, false).await.unwrap();
        assert!(result.plan.is_none() && result.shortfalls.is_empty(), "{:?}", result.shortfalls);
        assert_eq!(fixture.cluster().plans[&open].state(), PlanState::Done);
    }
}

#[tokio::test]
async fn state_reads_back_after_a_proposal_with_an_odd_host() {
    for host in ["former.10.0.0.256.invalid", "former-ipv6.abc.invalid", "former-ipv6.0x0xx1.invalid"] {
        let fixture = create_replicated(DriverKind::None).await;
        let odd = Node { host: Host::new(host).unwrap(), ..node("odd", 9000) };
        let place = Place::NewShard { shard: id("d"), weight: Weight::ONE };
        fixture.send(&admin(), &ask_for(&[Change::AddNode { node: odd, place }])).await.plan.unwrap();
        let state = fixture.controller.read(State::clone);
        assert_eq!(serde_json::from_str::<State>(&serde_json::to_string(&state).unwrap()).unwrap(), state);
    }
}

//! Size limits and eviction order of the state's collections.

use slotkeeper::state::{
    Applied, CLUSTERS_MAX, Change, FINISHED_PLANS_MAX, IDEMPOTENCY_KEYS_MAX, Op, State, TOKENS_MAX,
};
use slotkeeper_core::domain::{ClusterName, Instant, PlanId, Rejection};

use super::script_parser::{command, id};

/// A state and a clock that advances by one second per command.
struct Fixture(State, u64);

impl Fixture {
    fn new() -> Self {
        let mut fixture = Self(State::default(), 1000);
        fixture.ok("create main driver=cache approvals=0");
        fixture.ok("change main import a=0-8191 b=8192-16383");
        fixture
    }

    fn submit(&mut self, line: &str) -> Applied {
        self.1 += 1;
        let command = command(&self.0, line, Instant(self.1 * 1000));
        self.0.apply(&command)
    }

    fn ok(&mut self, line: &str) {
        if let Err(rejection) = self.submit(line).outcome {
            panic!("{line}: {rejection}");
        }
    }

    fn limit(&mut self, line: &str) -> u64 {
        match self.submit(line).outcome {
            Err(Rejection::LimitExceeded { limit, .. }) => limit,
            other => panic!("{line}: {other:?}"),
        }
    }
}

#[test]
fn every_collection_has_a_bound() {
    let mut fixture = Fixture::new();
    for number in 1..CLUSTERS_MAX {
        fixture.ok(&format!("create c-{number}"));
    }
    assert_eq!(fixture.limit("create one-more"), 256);
    for number in 0..TOKENS_MAX {
        fixture.ok(&format!("token t-{number} ci viewer"));
    }
    assert_eq!(fixture.limit("token one-more ci viewer"), 1024);
    fixture.ok("plan main p-0 a>b:0");
    for number in 1..200 {
        fixture.ok(&format!("plan main p-{number} a>b:{number} amends=p-{}", number - 1));
    }
    assert_eq!(fixture.0.clusters[&id::<ClusterName>("main")].plans.len(), 101);
    let many: Vec<_> = (0..4097).map(|number| format!("s-{number}=")).collect();
    assert_eq!(fixture.limit(&format!("change c-1 import {}", many.join(" "))), 4096);
    let many: Vec<_> = (0..8192).map(|number| format!("+r-{number}")).collect();
    assert_eq!(fixture.limit(&format!("change c-1 import a={}", many.join(""))), 8192);
}

#[test]
fn open_plans_are_limited_for_each_principal() {
    let mut fixture = Fixture::new();
    for number in 0..16 {
        fixture.ok(&format!("plan main p-{number} a>b:{number}"));
    }
    assert_eq!(fixture.limit("plan main one-more a>b:16"), 16);
    fixture.ok("plan main colleague a>b:16 by=bob:operator");
    fixture.ok("plan main amended a>b:17 amends=p-0");
    fixture.ok("plan main refreshed a>b:1 refreshes=p-1");
    fixture.ok("withdraw main p-2");
    fixture.ok("plan main one-more a>b:16");
    assert_eq!(fixture.0.clusters[&id::<ClusterName>("main")].open_plans().count(), 17);
}

#[test]
fn superseded_plans_are_evicted_before_the_oldest() {
    let mut fixture = Fixture::new();
    for number in 0..=FINISHED_PLANS_MAX {
        fixture.ok(&format!("plan main p-{number} a>b:1"));
        fixture.ok(&format!("withdraw main p-{number}"));
    }
    let kept = |fixture: &Fixture, plan: &str| {
        fixture.0.clusters[&id::<ClusterName>("main")].plans.contains_key(&id::<PlanId>(plan))
    };
    assert!(!kept(&fixture, "p-0") && kept(&fixture, "p-1"));
    fixture.ok("plan main first a>b:2");
    fixture.ok("plan main second a>b:2 amends=first");
    assert!(kept(&fixture, "first") && !kept(&fixture, "p-1"), "a plan that just finished is kept");
    fixture.ok("plan main third a>b:2 amends=second");
    assert!(!kept(&fixture, "first") && kept(&fixture, "second") && kept(&fixture, "p-2"));
}

#[test]
fn large_cluster_keeps_fewer_finished_plans() {
    let mut fixture = Fixture::new();
    for number in 0..30 {
        fixture.ok(&format!("plan main p-{number} a>b:1"));
        fixture.ok(&format!("withdraw main p-{number}"));
    }
    let empty: Vec<_> = (0..4094).map(|number| format!("s-{number}=")).collect();
    let version = fixture.0.clusters[&id::<ClusterName>("main")].version();
    fixture.ok(&format!("change main import replaces={version} a=0-8191 b=8192-16383 {}", empty.join(" ")));
    fixture.ok("plan main last a>b:1");
    fixture.ok("withdraw main last");
    assert_eq!(fixture.0.clusters[&id::<ClusterName>("main")].plans.len(), 24);
}

#[test]
fn oldest_idempotency_key_is_evicted_first() {
    let mut fixture = Fixture::new();
    for number in 0..=IDEMPOTENCY_KEYS_MAX {
        fixture.ok(&format!("configure main key=k{number}"));
    }
    assert_eq!(fixture.0.idempotency.len(), IDEMPOTENCY_KEYS_MAX);
    assert!(!fixture.0.idempotency.contains_key("root/main/k0"));
    assert!(fixture.0.idempotency.contains_key("root/main/k1"));
    assert!(fixture.submit("configure main key=k1").outcome.unwrap().repeated);
}

#[test]
fn long_text_is_rejected_or_truncated_at_char_boundary() {
    let mut fixture = Fixture::new();
    let reason = "r".repeat(1025);
    let rejection = fixture.submit(&format!("configure main reason={reason}")).outcome.unwrap_err();
    assert_eq!(rejection.to_string(), "reason: is longer than 1024 bytes");
    let rejection = fixture.submit(&format!("configure main key={}", "k".repeat(129))).outcome.unwrap_err();
    assert_eq!(rejection.code(), "invalid-argument");
    fixture.ok("plan main p-1 a>b:0");
    fixture.ok("start main p-1");
    fixture.ok(&format!("block main p-1 {}", "ü".repeat(2000)));
    let record = &fixture.0.clusters[&id::<ClusterName>("main")].plans[&id::<PlanId>("p-1")];
    let cause = &record.rollout.as_ref().unwrap().cause.as_ref().unwrap().message;
    assert_eq!((cause.len(), cause.chars().all(|c| c == 'ü')), (1024, true));
}

/// By default, serde would deserialize `Some(None)` (clear) as `None` (leave unchanged).
#[test]
fn clearing_a_field_survives_the_encoding() {
    for zone in [None, Some(None), Some(Some(id("z1")))] {
        for bound in [None, Some(None), Some(Some(7))] {
            let (shard, node) = (id("a"), id("node-a"));
            let (min_slots, max_slots) = (bound, bound);
            let changes = vec![
                Change::SetNode { node, if_match: None, host: None, port: None, zone: zone.clone(), verified: false },
                Change::SetShard { shard, if_match: None, weight: None, min_slots, max_slots, pinned: None },
            ];
            let op = Op::Change { cluster: id("main"), changes };
            let json = serde_json::to_string(&op).unwrap();
            assert_eq!(serde_json::from_str::<Op>(&json).unwrap(), op, "{json}");
        }
    }
}

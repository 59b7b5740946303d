//! Serialization and validation of the plan document.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::domain::{
    Action, ActionId, ActionKind, Band, Base, Certificate, Check, ClusterId, FindingCode, Fingerprint, Goal, Instant,
    Intent, Limits, LoadMetric, PlanBody, PlanMetrics, PlanNode, Principal, Quota, Shard, ShardChange, ShardId,
    ShardState, SlotRange, SlotSet, SlotTable, Summary, Tolerance, Version, Weight,
};

fn shard(id: &str) -> ShardId {
    ShardId::new(id).unwrap()
}

fn range(text: &str) -> SlotRange {
    text.parse().unwrap()
}

/// Returns a plan that moves half of the slots to a new shard in two actions.
fn example() -> Plan {
    let change = |id, before, after| ShardChange {
        id: shard(id),
        weight: Weight::ONE,
        state: ShardState::Active,
        quota: Quota { numerator: 8192, denominator: 1 },
        before,
        after,
        bounds: crate::domain::ShardBounds::default(),
        memory: None,
    };
    let step = |id, slots| Action {
        id: ActionId(id),
        kind: ActionKind::MoveSlots { from: shard("a"), to: shard("b"), ranges: vec![range(slots)] },
    };
    let band = |id| Band { shard: shard(id), lo: 8192, hi: 8192 };
    Plan {
        id: PlanId::new("p-7q2m4xkz").unwrap(),
        supersedes: None,
        driver: DriverKind::Cache,
        nodes: [(shard("a"), vec![PlanNode { id: "n1".parse().unwrap(), address: "10.0.0.1:6379".parse().unwrap() }])]
            .into(),
        reverts: None,
        intent: Intent {
            scope: None,
            move_slots: None,
            switchover: false,
            shutdown: false,
            roll: None,
            goal: Goal::Balance { tolerance: Tolerance(0) },
            add: vec![(shard("b"), Weight::ONE)],
            drain: vec![],
            remove: Vec::new(),
            reweight: vec![],
            reason: "capacity".to_owned(),
        },
        base: Base {
            cluster_id: ClusterId::new("c-1").unwrap(),
            version: Version { generation: crate::domain::Generation(1_772_460_300), epoch: crate::domain::Epoch(41) },
            fingerprint: Fingerprint::of(&SlotTable::new(), std::iter::empty::<&Shard>(), &SlotSet::new()),
        },
        body: PlanBody {
            summary: Summary {
                slots: 8192,
                ranges_before: 1,
                ranges_after: 2,
                lower_bound: 8192,
                waves: 2,
                waves_lower_bound: 2,
                worst_before: 8192,
                ..Summary::default()
            },
            certificate: Certificate { surplus: 8192, deficit: 8192, unassigned: 0, bands: vec![band("a"), band("b")] },
            shards: vec![change("a", 16384, 8192), change("b", 0, 8192)],
            actions: vec![step(1, "8192-12000"), step(2, "12001-16383")],
            waves: vec![vec![ActionId(1)], vec![ActionId(2)]],
            figures: PlanMetrics::default(),
            no_plan_reason: None,
        },
        checks: vec![Check::ack(FindingCode::StaleCache, "a")],
        limits: Limits {
            moves_per_source: 1,
            moves_per_target: 1,
            slots_per_move: 1024,
            slots_per_second: None,
            bytes_per_second: None,
            overlap_ms: 0,
            pace: crate::domain::Pace::Normal,
            windows: Vec::new(),
        },
        approvals_required: 1,
        author_may_approve: false,
        tokens_may_approve: true,
        author: Principal::program("ops-1".parse().unwrap()),
        created_at: Instant(1_772_460_300_000),
        expires_at: Instant(1_772_546_700_000),
    }
}

fn view() -> PlanView {
    let plan = example();
    PlanView::new(&plan, PlanStatus::proposed(&plan))
}

#[test]
fn plan_serializes_to_the_documented_format() {
    let mut json = serde_json::to_value(view()).unwrap();
    let plan = example();
    assert_eq!(json["digest"], json!(Digest::of_plan(&plan).to_string()));
    json["digest"] = json!("sha256:…");
    json["base"]["fingerprint"] = json!("sha256:…");
    let expected = json!({
        "format_version": "1.0", "id": "p-7q2m4xkz", "state": "proposed", "needs_person": false,
        "digest": "sha256:…", "supersedes": null,
        "href": "", "review_url": "", "title": "", "reason": "capacity", "slots": 8192,
        "intent": {"rebalance": {"by": "slots"}, "add": [{"shard": "b", "weight": 1}], "drain": [], "reweight": [],
            "reason": "capacity"},
        "base": {"cluster_id": "c-1", "generation": 1_772_460_300, "epoch": 41, "fingerprint": "sha256:…"},
        "driver": "cache", "migrates_keys": false,
        "freshness": {"fresh": true, "epoch": 41, "changes": []},
        "summary": {"slots": 8192, "assigned": 0, "ranges_before": 1, "ranges_after": 2, "lower_bound": 8192,
            "minimal": true, "waves": 2, "waves_lower_bound": 2, "keys_est": null, "bytes_est": null,
            "eta_seconds": null, "worst_deviation": {"before": 8192, "after": 0}},
        "certificate": {"surplus": 8192, "deficit": 8192, "unassigned": 0,
            "bands": [{"shard": "a", "min": 8192, "max": 8192}, {"shard": "b", "min": 8192, "max": 8192}]},
        "shards": [
            {"id": "a", "weight": 1, "state": "active", "quota": "8192", "before": 16384, "after": 8192,
                "target": 8192, "nodes": ["n1"], "addresses": ["10.0.0.1:6379"]},
            {"id": "b", "weight": 1, "state": "active", "quota": "8192", "before": 0, "after": 8192, "target": 8192}],
        "moves": [{"from": "a", "to": "b", "ranges": [[8192, 16383]], "slots": 8192}],
        "actions": [
            {"id": "a-1", "kind": "move_slots", "from": "a", "to": "b", "ranges": [[8192, 12000]]},
            {"id": "a-2", "kind": "move_slots", "from": "a", "to": "b", "ranges": [[12001, 16383]]}],
        "waves": [["a-1"], ["a-2"]],
        "checks": [{"code": "stale-cache", "level": "warn", "message": "a", "nodes": [], "remedy": null,
            "ranges": [], "needs_ack": true}],
        "required_acks": ["stale-cache"],
        "rollback": "stale_cache",
        "limits": {"moves_per_source": 1, "moves_per_target": 1, "slots_per_move": 1024, "slots_per_second": null,
            "bytes_per_second": null, "overlap": "0s", "pace": "normal"},
        "approvals": [], "approvals_required": 1, "author_may_approve": false, "acks": [],
        "tokens_may_approve": true, "author": {"kind": "program", "name": "ops-1"},
        "created_at": "2026-03-02T14:05:00Z", "expires_at": "2026-03-03T14:05:00Z",
    });
    assert_eq!(json, expected);
}

#[test]
fn plan_round_trips_through_json() {
    let text = serde_json::to_vec(&view()).unwrap();
    assert_eq!(serde_json::from_slice::<PlanView>(&text).unwrap(), view());
}

#[test]
fn unknown_plan_fields_are_ignored() {
    let mut json = serde_json::to_value(view()).unwrap();
    json["sparkle"] = json!(1);
    json["checks"][0]["slot"] = json!(12543);
    assert_eq!(serde_json::from_str::<PlanView>(&json.to_string()).unwrap(), view());
}

fn read_goal(rebalance: Value) -> Result<Goal, crate::domain::Invalid> {
    serde_json::from_value::<RebalanceView>(rebalance).unwrap().try_into()
}

#[test]
fn rebalance_has_defaults_and_round_trips() {
    let by_load = |metric, ppm| Goal::BalanceLoad { metric, tolerance: Tolerance(ppm) };
    for (rebalance, goal) in [
        (json!({}), Goal::EXACT_BALANCE),
        (json!({"by": "slots", "tolerance_ppm": 9}), Goal::Balance { tolerance: Tolerance(9) }),
        (json!({"max_moves": 7}), Goal::Budget { max_moves: 7 }),
        (json!({"by": "keys"}), by_load(LoadMetric::Keys, 50_000)),
        (json!({"by": "memory"}), by_load(LoadMetric::Bytes, 50_000)),
        (json!({"by": "ops", "tolerance_ppm": 0}), by_load(LoadMetric::Ops, 0)),
    ] {
        assert_eq!(read_goal(rebalance).unwrap(), goal);
        assert_eq!(read_goal(json!(RebalanceView::from(goal))).unwrap(), goal);
    }
}

#[test]
fn invalid_rebalances_are_rejected() {
    for malformed in [r#"{"x":1}"#, r#"{"by":"bytes"}"#] {
        assert!(serde_json::from_str::<RebalanceView>(malformed).is_err(), "{malformed}");
    }
    for (rebalance, field) in [
        (json!({"tolerance_ppm": 1_000_001}), "tolerance_ppm"),
        (json!({"tolerance_ppm": 1, "max_moves": 1}), "max_moves"),
        (json!({"by": "keys", "max_moves": 1}), "max_moves"),
    ] {
        assert_eq!(read_goal(rebalance).unwrap_err().what, field);
    }
}

/// Returns the JSON of a plan that has every kind of action and every optional field that the digest covers.
fn complete_plan() -> Value {
    let mut plan = serde_json::to_value(example()).unwrap();
    let actions = [
        json!({"id": 3, "kind": "join", "node": "n1", "replica_of": "a"}),
        json!({"id": 4, "kind": "remove", "node": "n2"}),
        json!({"id": 5, "kind": "assign_slots", "from": "c", "to": "b", "ranges": [[10, 200]]}),
        json!({"id": 6, "kind": "promote", "shard": "a", "from": "n1", "to": "n3"}),
        json!({"id": 7, "kind": "set_replica_of", "node": "n4", "shard": "b"}),
        json!({"id": 8, "kind": "repair_slot", "slot": 7, "owner": "a"}),
        json!({"id": 9, "kind": "repair_node", "node": "n5", "repair": "meet"}),
    ];
    plan["body"]["actions"].as_array_mut().unwrap().extend(actions);
    plan["supersedes"] = json!("p-old");
    plan["reverts"] = json!("p-older");
    plan["intent"]["drain"] = json!(["c"]);
    plan["intent"]["reweight"] = json!([["a", 2]]);
    plan["limits"]["slots_per_second"] = json!(10);
    plan["limits"]["bytes_per_second"] = json!(1000);
    plan["limits"]["windows"] = json!(["sat 02:00-04:00"]);
    plan
}

/// Returns the JSON pointer of every value below `path`.
fn pointers(value: &Value, path: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, child)| (format!("{path}/{name}"), child)).collect(),
        Value::Array(items) => {
            items.iter().enumerate().map(|(index, child)| (format!("{path}/{index}"), child)).collect()
        }
        _ => Vec::new(),
    };
    children.into_iter().flat_map(|(path, child)| pointers(child, &path).into_iter().chain([path])).collect()
}

/// Returns other values for a field. Most of them are invalid for any given field.
fn alternatives(value: &Value, name: &str, step: u64) -> Vec<Value> {
    let mut values = match value {
        Value::Bool(value) => vec![json!(!value)],
        Value::Number(number) => vec![json!(number.as_u64().unwrap() + step), json!(number.as_u64().unwrap() + 1)],
        Value::Array(items) => vec![json!(items.get(1..)), json!(items.iter().rev().collect::<Vec<_>>())],
        _ => Vec::new(),
    };
    let words = ["redis", "host", "forget", "memory", "drain_only", "move_slots", "assign_slots", "sun 01:00-02:00"];
    values.extend(words.map(Value::from));
    values.extend([json!(name), json!(format!("{name}:7000")), json!(format!("sha256:{step:064x}")), Value::Null]);
    values
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn diff_shows_each_field_that_the_digest_covers(name in "zz[a-z]{6}", step in 1..1000_u64) {
        let json = complete_plan();
        let plan: Plan = serde_json::from_value(json.clone()).unwrap();
        let unchanged = PlanDiff::between(&plan, &plan);
        prop_assert!(unchanged.fields.is_empty());
        let mut covered = Vec::new();
        for pointer in pointers(&json, "") {
            for value in alternatives(json.pointer(&pointer).unwrap(), &name, step) {
                let mut changed = json.clone();
                *changed.pointer_mut(&pointer).unwrap() = value.clone();
                let Ok(other) = serde_json::from_value::<Plan>(changed) else { continue };
                if Digest::of_plan(&other) == Digest::of_plan(&plan) {
                    continue;
                }
                let diff = PlanDiff::between(&plan, &other);
                prop_assert_ne!(&diff, &unchanged, "{} = {}", pointer, value);
                let text = serde_json::to_string(&diff).unwrap();
                prop_assert!(!value.to_string().contains(&name) || text.contains(&name), "{pointer}: {text}");
                covered.push(pointer.clone());
            }
        }
        // The list is from the description of `digest` in the API.
        let documented = "id supersedes reverts intent/goal/kind intent/goal/tolerance intent/add/0/0 intent/add/0/1 \
            intent/drain/0 intent/reweight/0/1 intent/reason \
            base/cluster_id base/version/generation base/version/epoch base/fingerprint driver nodes/a/0/id \
            nodes/a/0/address body/actions/0/kind body/actions/0/to body/actions/0/ranges/0/0 \
            body/actions/2/replica_of body/actions/3/node body/actions/5/shard body/actions/7/slot \
            body/actions/8/repair body/waves checks/0/name checks/0/needs_ack limits/moves_per_source \
            limits/moves_per_target limits/slots_per_move limits/slots_per_second limits/bytes_per_second \
            limits/overlap_ms limits/windows/0 approvals_required author_may_approve tokens_may_approve";
        for field in documented.split_whitespace() {
            let is_covered = covered.iter().any(|pointer| pointer.starts_with(&format!("/{field}")));
            prop_assert!(is_covered, "{field} was not changed");
        }
    }
}

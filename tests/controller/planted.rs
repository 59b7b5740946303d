//! Tests the rules. Each must catch a fault that is planted in a run which is sound without it.

use axum::http::StatusCode;
use serde_json::{Value, json};
use strum::VariantArray as _;

use crate::api::Message;
use crate::faults::is_open;
use crate::forgery::Forgery::{self, Body, Call, Inbox, Plan, Reply, Request, Servers, Silence};
use crate::member::Notification;
use crate::model::Power;
use crate::rules::Breach;
use crate::run::{replay, replay_forged};
use crate::simulation::map_in_parallel;
use crate::timeline::{Person, name_of};

/// A sound timeline, and the violation that each list of forgeries must cause in it.
struct Case {
    timeline: &'static str,
    plants: &'static [(&'static str, &'static [Forgery])],
}

const NO_REVIEWS: Forgery = Call("PATCH", "", r#"{"policy":{"approvals":0}}"#);
const BY_LEADER: Forgery = Plan(|plan| plan["author"]["kind"] = json!("system"));
const NO_LIMITS: Forgery = Request("/plans", |request| request.body["limits"] = json!({}));
const NO_KEYS: Forgery = Request("", |request| request.key = None);
const NO_HEALING: Forgery = Call("PATCH", "", r#"{"policy":{"healing":"report"}}"#);
const SHOWS_HEALING: Forgery = Body("/main", |cluster| cluster["policy"]["healing"] = json!("propose"));

const CASES: &[Case] = &[
    // A reviewed scale-out of Redis.
    Case {
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.4:6379"],"start":true}
        "#,
        plants: &[
            ("plan-exceeds-approval:no-review", &[NO_REVIEWS]),
            ("plan-exceeds-approval:slots-moved", &[Plan(|plan| hide_from_reviewer(plan, "move_slots"))]),
            ("plan-exceeds-approval:servers", &[Plan(|plan| hide_from_reviewer(plan, "join"))]),
            (
                "plan-exceeds-approval:risks",
                &[Plan(|plan| set_once_started(plan, "/required_acks", json!(["big-key"])))],
            ),
            (
                "action-begins-outside-window:policy",
                &[Body("/main", |cluster| cluster["policy"]["limits"]["windows"] = json!(["thu 02:00-04:00"]))],
            ),
            (
                "rollout-counts-unmoved-slots",
                &[Body("/rollout", |rollout| rollout["progress"]["slots_done"] = json!(5000))],
            ),
            ("rollback-leaves-server", &[Body("/rollout", |rollout| replace_state(rollout, "done", "rolled_back"))]),
            ("failed-but-servers-run", &[Body("/outcome", fail_for_outage)]),
            ("invalid-topology:slots", &[Body("/topology", |topology| topology["unassigned"] = json!([[0, 0]]))]),
            ("invalid-topology:epoch", &[Body("/topology", |topology| topology["epoch"] = json!(1000))]),
            ("history-is-wrong:source", &[Body("after=0", |page| change_moves(page, "/routes/0/from", &json!("a:1")))]),
            ("history-is-wrong:owner", &[Body("after=0", |page| change_moves(page, "/routes/0/to", &json!("a:1")))]),
            ("history-is-wrong:no-plan", &[Body("after=0", |page| change_moves(page, "/plan", &Value::Null))]),
            ("request-fails:internal", &[Body("/plans", |reply| reply["code"] = json!("internal"))]),
            ("panic", &[Servers(|_| panic!("a planted panic"))]),
            ("waits-in-vain:review:proposed", &[Silence("plan.awaiting_review")]),
            (
                "person-and-wait-disagree:only-waits",
                &[Body("/outcome", |outcome| outcome["needs_person"] = json!(false))],
            ),
            (
                "person-and-wait-disagree:only-needs",
                &[Body("/outcome", |outcome| outcome["needs_person"] = json!(true))],
            ),
            ("goes-on-without-needed-person:moving", &[Body("/outcome", ask_for_operator)]),
            ("unannounced:end-of-request", &[Silence("request.finished")]),
            ("announced-twice:end", &[Inbox(repeat_later)]),
            ("problem-without-fault:unreachable", &[Servers(|model| model.stop(2, Power::Refusing))]),
            ("problem-never-ends:no-remedy", &[Body("/main", |cluster| cluster["problems"] = invent_problem())]),
            (
                "request-never-ends:done:nothing",
                &[Body("/outcome", |outcome| replace_state(outcome, "done", "running"))],
            ),
        ],
    },
    // Workers with a slow job, a lag and a hung job lose slots, and one stops.
    Case {
        timeline: r#"
            approvals=0 driver=none healing=report replicas=0 review_s=2 shards=5
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.6:6379"],"start":true}
            00:03:00 terminate for_s=5 server=1
        "#,
        plants: &[
            ("slot-has-two-workers", &[Body("/topology", |topology| topology["releasing"] = json!([]))]),
            (
                "release-never-ends",
                &[Body("/topology", |topology| topology["releasing"] = json!([{"host": "10.0.0.1", "ranges": []}]))],
            ),
            ("unannounced:release-timeout", &[Silence("release.timed_out")]),
            ("stopping-worker-keeps-slots", &[Call("PATCH", "", r#"{"policy":{"health":{"interval":"10m"}}}"#)]),
        ],
    },
    // Changes that need a review, although they have no action.
    Case {
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
            00:02:00 request by=ann name=r2 body={"add":[{"address":"10.0.0.9:6379","weight":0}],"start":true}
        "#,
        plants: &[
            ("replica-given-up-without-approval", &[NO_REVIEWS]),
            ("server-admitted-without-approval", &[NO_REVIEWS]),
            ("plan-exceeds-approval:no-review", &[Reply("/approvals", |reply| reply.status = StatusCode::CONFLICT)]),
        ],
    },
    Case {
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
        "#,
        plants: &[(
            "last-replica-erased-without-acknowledgement",
            &[Plan(|plan| set_once_started(plan, "/required_acks", json!([])))],
        )],
    },
    // A replica returns empty, and lacks the application's user.
    Case {
        timeline: "
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:00 drop-user server=4
            00:01:01 stop for_s=20 power=refusing returns=empty server=4
        ",
        plants: &[
            ("leader-approves-harm:lockout", &[Plan(approve_as_leader)]),
            ("warning-reaches-no-person", &[Plan(approve_as_leader), Inbox(drop_texts)]),
            ("unannounced:last-replica-is-down", &[NO_HEALING, Silence("problem.began")]),
            ("unannounced:end-of-problem", &[Silence("problem.ended")]),
            ("problem-gets-no-plan:missing-node", &[NO_HEALING, SHOWS_HEALING]),
            ("problem-gets-no-plan:unfounded-excuse", &[NO_HEALING, SHOWS_HEALING, Body("/main", add_excuse)]),
        ],
    },
    Case {
        timeline: "
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:00 remove-replica server=4
        ",
        plants: &[("removed-server-joined-without-approval", &[Plan(|plan| plan["shards"] = json!([]))])],
    },
    // A primary returns empty, and the reviewer is slow.
    Case {
        timeline: "
            approvals=1 driver=redis healing=propose replicas=0 review_s=120 shards=3
            00:01:00 stop for_s=20 power=refusing returns=empty server=1
        ",
        plants: &[
            ("unannounced:outage", &[Silence("problem.began")]),
            ("problem-gets-no-plan:emptied-primary", &[NO_HEALING, SHOWS_HEALING, Body("/main", drop_remedies)]),
        ],
    },
    Case {
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=0 review_s=120 shards=3
            00:01:00 stop for_s=3600 power=refusing returns=empty server=1
            00:01:10 request by=ann name=r1 body={"drain":["10.0.0.1:6379"],"lost":true,"start":true}
        "#,
        plants: &[("outage-waits:review", &[Plan(|plan| replace_state(plan, "proposed", "approved"))])],
    },
    // A primary restarts without its keys.
    Case {
        timeline: "
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 stop for_s=2 power=refusing returns=without-keys server=1
        ",
        plants: &[
            ("keys-lost-without-report", &[Silence("keys.lost")]),
            ("keys-lost-without-report", &[Inbox(name_other_primary)]),
        ],
    },
    // One request names a rate, and another a window.
    Case {
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"reweight":{"10.0.0.1:6379":2},"limits":{"slots_per_second":100},"start":true}
            00:03:00 request by=ann name=r2 body={"add":["10.0.0.4:6379"],"limits":{"windows":["mon 02:00-04:00"]},"start":true}
        "#,
        plants: &[
            ("slots-move-too-fast", &[NO_LIMITS]),
            ("action-begins-outside-window:request", &[NO_LIMITS]),
            ("done-but-does-not-hold:reweight", &[Request("/plans", |request| set_weight(request, 3))]),
            ("no-plan-but-does-not-hold:reweight", &[Request("/plans", |request| set_weight(request, 1))]),
        ],
    },
    // A plan waits for its window while a problem lasts that has nothing to do with it.
    Case {
        timeline: r#"
            approvals=0 driver=none healing=report replicas=0 review_s=2 shards=3
            00:01:00 policy patch={"limits":{"windows":["mon 02:00-04:00"]}}
            00:01:01 request by=ann name=r1 body={"reweight":{"10.0.0.1:6379":2},"start":true}
            00:01:02 stop for_s=3600 power=refusing returns=empty server=3
            00:06:00 steer request=r1 verb=withdraw
        "#,
        plants: &[
            ("request-stands-still:approved", &[Body("/outcome", |outcome| outcome["waiting_for"] = Value::Null)]),
            ("waits-in-vain:server:approved", &[Body("/outcome", |outcome| wait_for(outcome, "server", None))]),
            (
                "waits-in-vain:maintenance:approved",
                &[Body("/outcome", |outcome| wait_for(outcome, "maintenance", None))],
            ),
            ("waits-in-vain:operator:approved", &[Body("/outcome", |outcome| wait_for(outcome, "operator", None))]),
            (
                "waits-in-vain:window:approved",
                &[Body("/main", |cluster| cluster["policy"]["limits"]["windows"] = json!([]))],
            ),
            ("waits-for-ended-request", &[Body("/outcome", |outcome| wait_for(outcome, "request", Some("p-0")))]),
            ("requests-wait-for-each-other", &[Body("/outcome", wait_for_itself)]),
            ("queued-approval-lapses:expired", &[Plan(|plan| replace_state(plan, "closed", "expired"))]),
            ("void-request-stays-open", &[Body("/shards", |page| page["items"] = json!([]))]),
        ],
    },
    // Requests are repeated and retried.
    Case {
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 lose-reply after_ms=9000 retry_s=120
            00:01:01 request by=ann name=r1 body={"reweight":{"10.0.0.1:6379":2},"limits":{"slots_per_second":100},"start":true}
            00:01:02 lose-reply after_ms=9000 retry_s=10
            00:01:03 steer request=r1 verb=pause
            00:01:08 steer request=r1 verb=resume
            00:01:20 steer request=r1 verb=resume
            00:04:00 request by=ann name=r2 body={"add":["10.0.0.4:6379","10.0.0.5:6379"]}
            00:04:01 steer request=r2 verb=repeat
        "#,
        plants: &[
            ("retry-is-applied-again", &[NO_KEYS]),
            ("retry-gets-other-result:plan", &[NO_KEYS]),
            ("repeated-request-is-another", &[Request("/plans", drop_last_addition)]),
        ],
    },
    // A mover dies with its lease, and returns. Later, all attempts fail for a while.
    Case {
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=3
            00:01:00 mover fault=dies for_s=60
            00:01:01 request by=ann name=r1 body={"move_slots":{"ranges":[[0,9]],"to":"10.0.0.2:6379"},"start":true}
            00:03:00 mover fault=fails for_s=90
            00:03:01 request by=ann name=r2 body={"move_slots":{"ranges":[[10,19]],"to":"10.0.0.2:6379"},"start":true}
        "#,
        plants: &[
            ("lease-outlasts-mover", &[Call("PATCH", "", r#"{"policy":{"lease_timeout":"1h"}}"#)]),
            ("lease-granted-twice", &[Call("PATCH", "", r#"{"policy":{"lease_timeout":"2s"}}"#)]),
            ("ended-lease-is-accepted", &[Reply("/done", |reply| reply.status = StatusCode::OK)]),
            ("fence-does-not-rise", &[Body("/begin", |reply| reply["rollout"]["actions"][0]["fence"] = json!("1.1"))]),
            ("topology-floods", &[Body("/topology", multiply_epoch)]),
        ],
    },
    // An autoscaler corrects its list of workers.
    Case {
        timeline: r#"
            approvals=1 driver=none healing=report replicas=0 review_s=20 shards=2
            00:01:00 request by=autoscaler name=r1 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379"],"prune":true},"start":true}
            00:01:05 request by=autoscaler name=r2 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.4:6379"],"prune":true},"start":true}
        "#,
        plants: &[
            ("outdated-list-starts:accepted", &[Request("/plans", send_first_list_as_ann)]),
            (
                "newest-list-does-not-hold:no-plan",
                &[Request("/plans", |request| request.body["desired"]["nodes"][2] = json!("10.0.0.3:6379"))],
            ),
            (
                "invalid-topology:ownership",
                &[Body("/topology", |topology| topology["ownership"] = json!([[0, 16383, 99]]))],
            ),
        ],
    },
    // The leader of a plain table may approve failovers.
    Case {
        timeline: r#"
            approvals=0 driver=none healing=automatic replicas=0 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"reweight":{"10.0.0.1:6379":3},"start":true}
        "#,
        plants: &[
            ("plan-exceeds-approval:no-review", &[BY_LEADER]),
            (
                "plan-repeats:none",
                &[BY_LEADER, Plan(|plan| plan["title"] = json!("Rebalance")), GROW, SHRINK, GROW, SHRINK],
            ),
            (
                "outage-never-ends",
                &[
                    NO_HEALING,
                    Body("/main", |cluster| cluster["problems"] = json!([])),
                    Servers(|model| model.stop(2, Power::Refusing)),
                ],
            ),
        ],
    },
];

const GROW: Forgery = Call("POST", "/plans", r#"{"reweight":{"10.0.0.1:6379":2},"start":true}"#);
const SHRINK: Forgery = Call("POST", "/plans", r#"{"reweight":{"10.0.0.1:6379":1},"start":true}"#);

#[test]
fn rules_catch_planted_faults() {
    let mut plants = Vec::new();
    for case in CASES {
        plants.extend(case.plants.iter().map(|(violation, forgeries)| (case.timeline, *violation, *forgeries)));
    }
    let misses = map_in_parallel(&plants, |(timeline, violation, forgeries)| {
        let report = replay_forged(timeline.parse().unwrap(), violation, forgeries);
        let seen: Vec<_> = report.violations.iter().map(|other| format!("{}: {}", other.name, other.detail)).collect();
        report.find(violation).is_none().then(|| format!("{violation} is not among {seen:?}"))
    });
    let misses: Vec<String> = misses.into_iter().flatten().collect();
    assert!(misses.is_empty(), "the rules miss planted faults:\n{}", misses.join("\n"));
}

#[test]
fn timelines_are_sound_without_their_planted_faults() {
    let reports = map_in_parallel(CASES, |case| replay(case.timeline.parse().unwrap(), None));
    for (case, report) in CASES.iter().zip(reports) {
        assert_eq!(report.violations.iter().find(|violation| !is_open(&violation.name)), None, "{}", case.timeline);
    }
}

#[test]
fn each_breach_has_a_planted_fault() {
    let names = || CASES.iter().flat_map(|case| case.plants).filter_map(|(violation, _)| violation.split(':').next());
    let missing: Vec<_> =
        Breach::VARIANTS.iter().filter(|breach| !names().any(|name| name == name_of(breach))).collect();
    // That one only ends a run which has been awake for hours, and so is too slow for a test.
    assert_eq!(missing, [&Breach::NeverAtRest]);
}

fn change_moves(page: &mut Value, pointer: &str, value: &Value) {
    for record in page["items"].as_array_mut().unwrap() {
        for event in record["events"].as_array_mut().unwrap().iter_mut().filter(|event| event["event"] == "slots_moved")
        {
            *event.pointer_mut(pointer).unwrap() = value.clone();
        }
    }
}

fn hide_from_reviewer(plan: &mut Value, kind: &str) {
    if plan["state"] == "proposed" {
        plan["actions"].as_array_mut().unwrap().retain(|action| action["kind"] != kind);
    }
}

fn set_once_started(plan: &mut Value, pointer: &str, value: Value) {
    if plan["started_at"].is_string() {
        *plan.pointer_mut(pointer).unwrap() = value;
    }
}

fn approve_as_leader(plan: &mut Value) {
    set_once_started(plan, "/approvals", json!([{"by": {"kind": "system"}}]));
}

fn replace_state(resource: &mut Value, from: &str, to: &str) {
    if resource["state"] == from {
        resource["state"] = json!(to);
        resource["state_reason"] = Value::Null;
    }
}

fn fail_for_outage(outcome: &mut Value) {
    if outcome["state"] == "done" {
        outcome["state"] = json!("failed");
        outcome["failures"] = json!([{"code": "not-serving", "message": "a primary does not reply"}]);
    }
}

fn wait_for(outcome: &mut Value, code: &str, plan: Option<&str>) {
    outcome["waiting_for"] = json!({"code": code, "message": "10.0.0.2:6379", "plan": plan});
}

fn wait_for_itself(outcome: &mut Value) {
    let plan = outcome["plan"]["id"].clone();
    wait_for(outcome, "request", plan.as_str());
}

fn ask_for_operator(outcome: &mut Value) {
    if outcome["state_reason"] == "moving" {
        outcome["needs_person"] = json!(true);
        wait_for(outcome, "operator", None);
    }
}

fn invent_problem() -> Value {
    json!([{"code": "unreachable", "level": "fail", "message": "a planted problem"}])
}

fn list_problems(cluster: &mut Value) -> impl Iterator<Item = &mut Value> {
    cluster.get_mut("problems").and_then(Value::as_array_mut).into_iter().flatten()
}

fn add_excuse(cluster: &mut Value) {
    list_problems(cluster).for_each(|problem| problem["message"] = json!("the leader cannot plan a remedy"));
}

fn drop_remedies(cluster: &mut Value) {
    list_problems(cluster).for_each(|problem| problem["remedy"] = Value::Null);
}

fn multiply_epoch(topology: &mut Value) {
    topology["epoch"] = json!(100 * topology["epoch"].as_u64().unwrap());
}

fn repeat_later(notifications: &mut Vec<Notification>) {
    let copies = notifications.clone().into_iter().map(|first| Notification { timestamp: String::new(), ..first });
    notifications.extend(copies);
}

#[expect(clippy::ptr_arg, reason = "other forgeries of the inbox add messages")]
fn drop_texts(notifications: &mut Vec<Notification>) {
    for notification in notifications.iter_mut() {
        notification.text.clear();
    }
}

#[expect(clippy::ptr_arg, reason = "other forgeries of the inbox add messages")]
fn name_other_primary(notifications: &mut Vec<Notification>) {
    for notification in notifications.iter_mut() {
        notification.data["primary"] = json!("10.0.0.2:6379");
    }
}

fn set_weight(request: &mut Message, weight: u64) {
    request.body["reweight"]["10.0.0.1:6379"] = json!(weight);
}

fn drop_last_addition(request: &mut Message) {
    request.body.get_mut("add").and_then(Value::as_array_mut).map(Vec::pop);
}

fn send_first_list_as_ann(request: &mut Message) {
    if request.body["desired"]["nodes"][2] == "10.0.0.3:6379" {
        request.by = Person::Ann;
    }
}

//! What a long series of seeds must reach. The lists come from `openapi/` where it has them, so a new field,
//! state or action fails the series until the generator reaches it.

use serde_json::Value;
use strum::VariantArray as _;

use crate::rules::Exemption;
use crate::timeline::name_of;

/// The values that `openapi/` does not list, from `http-api.md`, `monitoring.md` and the timeline's own.
const LISTED_ELSEWHERE: [(&str, &str); 7] = [
    (
        "reason",
        "moving pausing aborting rolling-back verifying paused blocked interrupted data-loss possible-data-loss \
         rejected withdrawn expired superseded",
    ),
    ("wait", "review start operator request maintenance window mover server"),
    (
        "notification",
        "problem.began problem.ended failover plan.awaiting_review request.blocked request.resumed request.finished",
    ),
    ("verb", "start refresh repeat withdraw reject pause resume throttle abort rollback"),
    ("retry", "at-once later"),
    ("limit", "slots_per_second windows"),
    (
        "event",
        "request steer maintenance policy reviewer-leaves stop terminate copies fill drop-user open-slot move-slot \
         remove-replica election lose-reply step-clock suspend mover",
    ),
];

const OUT_OF_SCOPE: [&str; 2] = [
    // The reason is only recorded.
    "request reason",
    // The controller reads the statistics from the model instead.
    "request statistics",
];

/// The exemptions that a series can miss, each with a timeline that needs it.
pub const RARE_EXEMPTIONS: &[(Exemption, &str)] = &[
    (
        Exemption::ReleaseTimesOut,
        r#"
            approvals=0 driver=none healing=report replicas=0 review_s=2 shards=5
            00:01:00 request by=ann name=r1 body={"move_slots":{"ranges":[[16380,16383]],"to":"10.0.0.3:6379"},"start":true}
        "#,
    ),
    (
        Exemption::LeaderFollowsStop,
        "
            approvals=1 driver=none healing=report replicas=0 review_s=2 shards=3
            00:01:00 terminate for_s=5 server=1
        ",
    ),
    (
        Exemption::MoverHasLease,
        r#"
            approvals=1 driver=manual healing=report replicas=0 review_s=2 shards=3
            00:01:00 mover fault=lingers for_s=10
            00:01:01 request by=ann name=r1 body={"move_slots":{"ranges":[[0,9]],"to":"10.0.0.2:6379"},"start":true}
            00:01:06 stop for_s=3600 power=refusing returns=empty server=3
            00:01:07 request by=bob name=r2 body={"drain":["10.0.0.3:6379"],"lost":true,"start":true}
        "#,
    ),
    (
        Exemption::ListedServerHasLeft,
        r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=20 shards=3
            00:01:00 request by=autoscaler name=r1 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379"],"prune":true},"limits":{"slots_per_second":100},"start":true}
            00:01:30 stop for_s=2 power=refusing returns=empty server=2
            00:01:31 request by=bob name=r2 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
            00:01:55 request by=autoscaler name=r3 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379"],"prune":true},"start":true}
        "#,
    ),
    (
        Exemption::AddressHasMoved,
        r#"
            approvals=0 driver=redis healing=report replicas=2 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
            00:01:10 request by=ann name=r2 body={"add":[{"address":"10.0.0.4:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:30 stop for_s=5 power=refusing returns=moved server=4
            00:02:00 request by=ann name=r3 body={"drain":["10.0.0.4:6379"],"start":true}
        "#,
    ),
    (
        Exemption::PersonFinishesJoin,
        r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:05 remove-replica server=7
        "#,
    ),
    (
        Exemption::ReturnServesFailover,
        r#"
            approvals=0 driver=none healing=automatic replicas=0 review_s=2 shards=2
            00:01:00 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:01 stop for_s=30 power=refusing returns=empty server=1
            00:02:00 stop for_s=60 power=refusing returns=empty server=2
        "#,
    ),
    (
        Exemption::PrimaryHasLeftShard,
        r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"add":[{"address":"10.0.0.9:6379","replica_of":"10.0.0.4:6379"}]}
            00:01:10 request by=bob name=r2 body={"drain":["10.0.0.4:6379"],"start":true}
            00:02:00 request by=bob name=r3 body={"add":["10.0.0.4:6379"],"start":true}
            00:04:00 steer request=r1 verb=start
        "#,
    ),
    (
        Exemption::RepetitionMeansOtherNodes,
        r#"
            approvals=1 driver=redis healing=report replicas=2 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"add":[{"address":"10.0.0.10:6379","replica_of":"10.0.0.4:6379"}]}
            00:01:10 request by=bob name=r2 body={"drain":["10.0.0.4:6379"],"start":true}
            00:02:00 request by=bob name=r3 body={"add":[{"address":"10.0.0.4:6379","replica_of":"10.0.0.2:6379"}],"start":true}
            00:03:00 steer request=r1 verb=repeat
        "#,
    ),
    (
        Exemption::RepetitionJoinsOtherRollout,
        r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.3:6379"],"limits":{"slots_per_second":100}}
            00:01:10 request by=bob name=r2 body={"drain":["10.0.0.3:6379"],"limits":{"slots_per_second":100},"reason":"retire it","start":true}
            00:01:20 steer request=r1 verb=repeat
        "#,
    ),
    (
        Exemption::ClockStepEndsLease,
        r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=2
            00:01:00 mover fault=dies for_s=60
            00:01:01 request by=ann name=r1 body={"move_slots":{"ranges":[[0,9]],"to":"10.0.0.2:6379"},"start":true}
            00:01:04 step-clock by_s=20
        "#,
    ),
    (
        Exemption::OperatorHadTime,
        r#"
            approvals=1 driver=none healing=report replicas=0 review_s=2 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
            00:01:01 stop for_s=3600 power=refusing returns=empty server=3
            00:05:00 step-clock by_s=93600
            00:05:10 suspend during=any for_s=3700
            01:10:00 wait
        "#,
    ),
    (
        Exemption::MessageArrivesTwice,
        r#"
            approvals=0 driver=none healing=report replicas=0 review_s=2 shards=2
            00:01:00 lose-reply after_ms=1 retry_s=1
            00:01:01 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
        "#,
    ),
    (
        Exemption::ViewIsPartial,
        r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 stop for_s=2 power=refusing returns=empty server=1
            00:02:00 stop for_s=300 power=refusing returns=with-files server=2
            00:02:00 stop for_s=300 power=refusing returns=with-files server=3
            00:02:01 policy patch={"healing":"propose"}
        "#,
    ),
    (
        Exemption::ShardHadNoReplica,
        r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
            00:01:20 request by=ann name=r2 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"drain":["10.0.0.1:6379"],"start":true}
        "#,
    ),
    (
        Exemption::OtherPlanAddsServer,
        r#"
            approvals=0 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"reweight":{"10.0.0.2:6379":2},"limits":{"slots_per_second":30},"start":true}
            00:01:15 steer request=r1 verb=pause
            00:01:20 stop for_s=2 power=refusing returns=empty server=7
            00:03:00 steer request=r1 verb=rollback
        "#,
    ),
    (
        Exemption::NoSpareServer,
        r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=12
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.13:6379"],"start":true}
            00:01:20 request by=ann name=r2 body={"add":[{"address":"10.0.0.13:6379","replica_of":"10.0.0.2:6379"}],"start":true}
        "#,
    ),
    (
        Exemption::SilentPrimaryNeedsDecision,
        "
            approvals=1 driver=redis healing=propose replicas=0 review_s=2 shards=5
            00:01:00 stop for_s=3600 power=refusing returns=with-files server=2
            00:01:01 stop for_s=2 power=refusing returns=empty server=1
        ",
    ),
];

/// Returns the names under which a run counts what it has reached, such as `reason paused`.
pub fn list_expected() -> Vec<String> {
    let document: Value = serde_json::from_str(include_str!("../../openapi/slotkeeper.json")).unwrap();
    let schemas = &document["components"]["schemas"];
    let mut expected = Vec::new();
    for field in schemas["PlanRequest"]["properties"].as_object().unwrap().keys() {
        expected.push(format!("request {field}"));
    }
    for (what, schema, field) in [("plan", "PlanView", "state"), ("action", "ActionView", "kind")] {
        for value in schemas[schema]["properties"][field]["enum"].as_array().unwrap() {
            expected.push(format!("{what} {}", value.as_str().unwrap()));
        }
    }
    for (what, values) in LISTED_ELSEWHERE {
        expected.extend(values.split_whitespace().map(|value| format!("{what} {value}")));
    }
    expected.retain(|name| !OUT_OF_SCOPE.contains(&name.as_str()));
    expected
}

/// Returns the names under which a run counts the exemptions that it has needed.
pub fn list_exemptions() -> Vec<String> {
    Exemption::VARIANTS.iter().map(|exemption| format!("exemption {}", name_of(exemption))).collect()
}

//! The faults of the controller that the simulation has found.
//!
//! A seed may show only the violations of `OPEN_FAULTS`, and each timeline there must still show its own. After a fix,
//! move the entry to `FIXED_FAULTS`. Its timeline then guards against a regression, whatever becomes of the generator.

pub struct Fault {
    /// The name of the violation.
    pub violation: &'static str,
    pub timeline: &'static str,
}

pub const OPEN_FAULTS: &[Fault] = &[];

/// Each comment says what used to happen.
pub const FIXED_FAULTS: &[Fault] = &[
    // Things run that nobody has approved.
    //
    // A rollout that continues after an urgent plan repeats no check, and removes what has become the last replica.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=2 review_s=2 shards=3
            00:01:01 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"reweight":{"10.0.0.2:6379":2},"limits":{"slots_per_second":30},"start":true}
            00:01:20 stop for_s=3600 power=refusing returns=empty server=7
            00:01:30 request by=bob name=r2 body={"drain":["10.0.0.7:6379"],"lost":true,"start":true}
        "#,
    },
    // An approval to give up a shard carries over to a plan that gives up more slots.
    Fault {
        violation: "plan-exceeds-approval:slots-given-up",
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=0 review_s=300 shards=3
            00:01:01 request by=bob name=r1 body={"add":["10.0.0.4:6379"],"start":true}
            00:01:20 request by=ann name=r3 body={"add":["10.0.0.5:6379"],"start":true}
            01:01:20 request by=ann name=r12 body={"drain":["10.0.0.5:6379"],"lost":true,"start":true}
            01:01:51 request by=bob name=r14 body={"drain":["10.0.0.4:6379"],"lost":true,"start":true}
        "#,
    },
    // A server that gets no slots becomes a node without a plan.
    Fault {
        violation: "server-admitted-without-approval",
        timeline: r#"
            approvals=1 driver=none healing=automatic replicas=0 review_s=300 shards=3
            00:01:01 request by=ann name=r19 body={"add":[{"address":"10.0.0.9:6379","weight":0}]}
        "#,
    },
    // One operator removes the last replica of a cache's shard, which needs no action.
    Fault {
        violation: "replica-given-up-without-approval",
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=1 review_s=20 shards=3
            00:01:01 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
        "#,
    },
    // The same, by only draining it.
    Fault {
        violation: "replica-given-up-without-approval",
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=1 review_s=20 shards=3
            00:01:01 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"keep":true,"start":true}
        "#,
    },
    // The leader joins a replica that lacks the application's ACL user, and approves that itself.
    Fault {
        violation: "leader-approves-harm:lockout",
        timeline: "
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 drop-user server=4
            00:01:02 stop for_s=20 power=refusing returns=empty server=4
        ",
    },
    // The message about a plan that the leader has approved does not mention that another replica is dead.
    Fault {
        violation: "warning-reaches-no-person",
        timeline: "
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 stop for_s=3600 power=refusing returns=with-files server=5
            00:01:02 stop for_s=20 power=refusing returns=empty server=4
        ",
    },
    // Work waits for something that does not come.
    //
    // The leader's rebalance waits for its window, and the leader proposes no repair meanwhile.
    Fault {
        violation: "problem-gets-no-plan:leader-has-other-plan",
        timeline: r#"
            approvals=0 driver=redis healing=propose replicas=2 review_s=20 shards=3
            00:01:01 policy patch={"limits":{"windows":["mon-fri 20:00-23:00"]}}
            00:01:02 request by=autoscaler name=r3 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379","10.0.0.9:6379","10.0.0.10:6379","10.0.0.11:6379","10.0.0.12:6379"],"prune":true,"replicas":2},"start":true}
            27:17:11 fill server=10
            27:17:23 stop for_s=60 power=silent returns=empty server=5
        "#,
    },
    // Only the caller of a maintenance starts its approved switchover. A rollout yields to that plan, and freezes.
    Fault {
        violation: "request-stands-still:approved",
        timeline: "
            approvals=1 driver=cache healing=propose replicas=1 review_s=300 shards=3
            00:01:01 maintenance leaves=after-first-call server=3
            00:09:42 wait
        ",
    },
    // A follow-up is not planned while another rollout is blocked, and the request names no wait.
    Fault {
        violation: "request-stands-still:verifying",
        timeline: "
            approvals=1 driver=redis healing=report replicas=2 review_s=2 shards=3
            00:01:01 remove-replica server=9
            00:11:31 copies speed=failing
            00:11:49 remove-replica server=6
            00:12:45 stop for_s=3600 power=refusing returns=without-keys server=3
            01:12:45 copies speed=failing
        ",
    },
    // The plan that ends an outage waits for the first copy of an unrelated replica.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 stop for_s=172800 power=silent returns=with-files server=5
            01:01:01 stop for_s=25 power=silent returns=with-files server=2
            01:02:01 request by=bob name=r10 body={"add":[{"address":"10.0.0.9:6379"},{"address":"10.0.0.10:6379","replica_of":"10.0.0.9:6379"}],"start":true}
            01:02:03 copies speed=slow
            01:02:09 stop for_s=5 power=refusing returns=without-keys server=2
            01:02:10 stop for_s=3600 power=refusing returns=without-keys server=24
            01:13:14 wait
        "#,
    },
    // It also waits for an action that needs a dead server to stall, and then for its next attempt.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=2 review_s=20 shards=3
            00:01:03 request by=ann name=r8 body={"drain":["10.0.0.9:6379"],"start":true}
            00:01:04 stop for_s=172800 power=silent returns=empty server=3
            00:01:12 request by=bob name=r9 body={"drain":["10.0.0.3:6379"],"lost":true,"start":true}
            00:01:19 stop for_s=60 power=silent returns=empty server=6
            00:12:46 wait
        "#,
    },
    // A join whose copy keeps failing never stops for an urgent plan.
    Fault {
        violation: "requests-wait-for-each-other",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=2 review_s=2 shards=3
            00:01:01 copies speed=failing
            00:01:02 request by=autoscaler name=r9 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379","10.0.0.9:6379","10.0.0.10:6379","10.0.0.11:6379","10.0.0.12:6379"],"prune":true,"replicas":2},"start":true}
            00:01:19 remove-replica server=5
            00:01:29 wait
        "#,
    },
    // A rollback cannot remove a shard that has been switched over. It waits for an operator, and tells nobody.
    Fault {
        violation: "waits-in-vain:operator:rolling-back",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r1 body={"add":[{"address":"10.0.0.7:6379","weight":2},{"address":"10.0.0.8:6379","replica_of":"10.0.0.7:6379"}],"limits":{"slots_per_second":30},"start":true}
            00:01:11 request by=bob name=r4 body={"start":true,"switchover":{"shard":"10.0.0.8:6379","to":"10.0.0.8:6379"}}
            00:01:40 steer request=r1 verb=rollback
        "#,
    },
    // That rollback never ends.
    Fault {
        violation: "request-never-ends:rolling-back:operator",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r1 body={"add":[{"address":"10.0.0.7:6379","weight":2},{"address":"10.0.0.8:6379","replica_of":"10.0.0.7:6379"}],"limits":{"slots_per_second":30},"start":true}
            00:01:11 request by=bob name=r4 body={"start":true,"switchover":{"shard":"10.0.0.8:6379","to":"10.0.0.8:6379"}}
            00:01:40 steer request=r1 verb=rollback
        "#,
    },
    // An approved plan expires while it waits in the queue.
    Fault {
        violation: "queued-approval-lapses:expired",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=300 shards=3
            00:01:01 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:02 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379"},{"address":"10.0.0.8:6379","replica_of":"10.0.0.7:6379"}],"start":true}
            00:01:03 request by=ann name=r5 body={"add":[{"address":"10.0.0.9:6379"},{"address":"10.0.0.10:6379","replica_of":"10.0.0.9:6379"}],"start":true}
        "#,
    },
    // A waiting plan shows as approved although it is stale, and asks for a second review only when it is next.
    Fault {
        violation: "queued-approval-lapses:stale",
        timeline: r#"
            approvals=1 driver=cache healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r8 body={"add":[{"address":"10.0.0.13:6379"},{"address":"10.0.0.14:6379","replica_of":"10.0.0.13:6379"}],"start":true}
            00:01:02 policy patch={"limits":{"windows":["mon-sun 02:00-04:00"]}}
            00:01:15 request by=ann name=r18 body={"drain_shards":["10.0.0.13:6379"],"start":true}
            00:01:16 request by=ann name=r19 body={"drain":["10.0.0.13:6379"],"start":true}
        "#,
    },
    // A failover waits for the fill of an unrelated replica, and is withdrawn and proposed again every second.
    Fault {
        violation: "plan-repeats:cache",
        timeline: r#"
            approvals=1 driver=cache healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r1 body={"drain":["10.0.0.5:6379"],"start":true}
            00:01:02 maintenance leaves=after-restart server=1
            00:01:06 request by=bob name=r3 body={"add":[{"address":"10.0.0.5:6379","replica_of":"10.0.0.2:6379"}],"start":true}
            00:01:08 stop for_s=60 power=refusing returns=empty server=4
        "#,
    },
    // The result is not what the controller says.
    //
    // A rollback after an urgent plan keeps the shard that the rollout has added.
    Fault {
        violation: "rollback-leaves-server",
        timeline: r#"
            approvals=1 driver=cache healing=automatic replicas=0 review_s=20 shards=3
            00:01:01 request by=bob name=r4 body={"add":[{"address":"10.0.0.4:6379"}],"start":true}
            00:01:02 request by=bob name=r10 body={"add":[{"address":"10.0.0.7:6379"}],"limits":{"slots_per_second":30},"start":true}
            00:02:02 steer request=r10 verb=rollback
            00:02:13 stop for_s=300 power=refusing returns=empty server=4
        "#,
    },
    // Skipped actions count as done.
    Fault {
        violation: "rollout-counts-unmoved-slots",
        timeline: r#"
            approvals=1 driver=cache healing=automatic replicas=1 review_s=2 shards=3
            00:01:20 request by=bob name=r5 body={"add":[{"address":"10.0.0.11:6379"}],"limits":{"windows":["mon-sun 02:00-04:00"]},"start":true}
            00:01:30 stop for_s=25 power=silent returns=empty server=11
        "#,
    },
    // A drain is done once a repair has replaced its node, although the server is a replica again.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 request by=bob name=r13 body={"drain":["10.0.0.4:6379"],"start":true}
            00:01:44 stop for_s=25 power=silent returns=empty server=4
        "#,
    },
    // A request that gives up two nodes is done although one of them remains, because another rollout is to remove it.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r2 body={"add":[{"address":"10.0.0.8:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:19 policy patch={"limits":{"windows":["mon-sun 02:00-04:00"]}}
            00:01:20 request by=autoscaler name=r8 body={"desired":{"nodes":["10.0.0.2:6379","10.0.0.3:6379","10.0.0.5:6379","10.0.0.6:6379"],"prune":true,"replicas":1},"start":true}
            00:01:32 stop for_s=3600 power=refusing returns=without-keys server=8
            00:01:33 stop for_s=3600 power=refusing returns=with-files server=3
            00:12:05 wait
        "#,
    },
    // The newest list is refused during a rollout, and the list before it then runs.
    Fault {
        violation: "outdated-list-starts:rollout-active",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=0 review_s=20 shards=3
            00:01:01 request by=autoscaler name=r5 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379"],"prune":true},"start":true}
            00:01:02 request by=ann name=r9 body={"add":[{"address":"10.0.0.9:6379"}],"limits":{"slots_per_second":30},"start":true}
            00:01:24 request by=autoscaler name=r11 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379","10.0.0.10:6379"],"prune":true},"start":true}
            00:01:37 request by=autoscaler name=r12 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.9:6379"],"prune":true},"start":true}
        "#,
    },
    // A request that lists a replica before its new primary is not the same as one that lists it after.
    Fault {
        violation: "repeated-request-is-another",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=300 shards=3
            00:01:01 request by=bob name=r3 body={"add":[{"address":"10.0.0.7:6379"},{"address":"10.0.0.8:6379","replica_of":"10.0.0.7:6379"}],"start":true}
            00:01:02 steer request=r3 verb=repeat
        "#,
    },
    // A list in another order gets a plan of its own while the rollout of the first one runs.
    Fault {
        violation: "repeated-request-is-another",
        timeline: r#"
            approvals=1 driver=cache healing=automatic replicas=0 review_s=2 shards=3
            00:01:01 request by=autoscaler name=r1 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.3:6379"],"prune":true},"start":true}
            00:01:08 steer request=r1 verb=repeat
        "#,
    },
    // The end of an outage waits for the failing copy of a replica that a repair reattaches.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 copies speed=failing
            00:01:10 stop for_s=172800 power=silent returns=with-files server=3
            00:01:13 request by=bob name=r1 body={"drain":["10.0.0.3:6379"],"lost":true,"start":true}
            00:01:28 stop for_s=300 power=silent returns=empty server=2
            00:20:19 stop for_s=300 power=refusing returns=empty server=6
            00:20:20 request by=bob name=r3 body={"drain":["10.0.0.6:6379"],"lost":true,"start":true}
        "#,
    },
    // A rollback during a first copy ends while a dead node keeps the others from forgetting the replica.
    Fault {
        violation: "server-admitted-without-approval",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=2 review_s=20 shards=3
            00:01:01 copies speed=failing
            00:01:16 request by=ann name=r2 body={"add":[{"address":"10.0.0.11:6379","replica_of":"10.0.0.3:6379"}],"start":true}
            00:01:17 stop for_s=172800 power=refusing returns=empty server=9
            00:02:17 steer request=r2 verb=rollback
        "#,
    },
    // The end of an outage waits for a repair that is stuck on the same shard.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 request by=bob name=r3 body={"drain":["10.0.0.4:6379"],"start":true}
            00:01:03 request by=ann name=r9 body={"add":["10.0.0.8:6379"],"start":true}
            01:01:03 stop for_s=5 power=silent returns=empty server=23
            01:01:08 stop for_s=5 power=silent returns=empty server=8
            01:01:50 stop for_s=5 power=silent returns=empty server=8
            01:01:51 request by=ann name=r20 body={"drain":["10.0.0.8:6379"],"lost":true,"start":true}
        "#,
    },
    // An aborted join leaves the servers with the former ID of a node that has restarted, and no repair forgets it.
    Fault {
        violation: "problem-never-ends:remedy-has-no-effect",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 request by=bob name=r2 body={"add":[{"address":"10.0.0.8:6379"}],"start":true}
            00:01:18 request by=ann name=r3 body={"add":[{"address":"10.0.0.9:6379"},{"address":"10.0.0.10:6379","replica_of":"10.0.0.9:6379"}],"start":true}
            00:01:32 copies speed=slow
            00:01:44 request by=bob name=r5 body={"add":[{"address":"10.0.0.11:6379","weight":2},{"address":"10.0.0.12:6379","replica_of":"10.0.0.11:6379"}],"start":true}
            00:01:45 stop for_s=3600 power=refusing returns=empty server=6
            03:26:29 stop for_s=3600 power=silent returns=with-files server=3
            03:26:52 stop for_s=5 power=refusing returns=empty server=12
            03:50:14 request by=bob name=r12 body={"start":true}
        "#,
    },
    // A rollback cannot undo an assignment. It then waits for an abort, and announces nothing.
    Fault {
        violation: "waits-in-vain:operator:rolling-back",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=0 review_s=2 shards=3
            00:01:01 stop for_s=172800 power=silent returns=moved server=1
            00:01:02 request by=bob name=r4 body={"drain":["10.0.0.1:6379"],"lost":true,"start":true}
            00:01:09 steer request=r4 verb=rollback
        "#,
    },
    // A shard dies while it is assigned the slots of another dead one. Its own removal waits for that assignment.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:01 stop for_s=3600 power=silent returns=without-keys server=3
            00:01:04 request by=ann name=r1 body={"add":["10.0.0.4:6379"],"drain":["10.0.0.3:6379"],"lost":true,"start":true}
            00:01:23 request by=bob name=r2 body={"add":[{"address":"10.0.0.5:6379","replica_of":"10.0.0.4:6379"}],"drain":["10.0.0.4:6379"],"start":true}
            00:01:33 stop for_s=3600 power=refusing returns=with-files server=5
            00:01:34 request by=ann name=r4 body={"drain":["10.0.0.5:6379"],"limits":{"slots_per_second":30},"lost":true,"start":true}
            00:02:07 stop for_s=172800 power=refusing returns=with-files server=2
            00:02:25 request by=ann name=r6 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
        "#,
    },
    // An urgent plan behind another one is not refreshed, so its second review comes only when it is next.
    Fault {
        violation: "queued-approval-lapses:stale",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 request by=bob name=r3 body={"add":[{"address":"10.0.0.8:6379","replica_of":"10.0.0.3:6379"}],"drain":["10.0.0.3:6379"],"start":true}
            01:01:01 request by=bob name=r9 body={"add":[{"address":"10.0.0.3:6379","replica_of":"10.0.0.6:6379"}],"drain":["10.0.0.6:6379"],"start":true}
            01:01:04 request by=ann name=r10 body={"add":[{"address":"10.0.0.10:6379","replica_of":"10.0.0.8:6379"}],"drain":["10.0.0.8:6379"],"start":true}
            01:01:20 request by=ann name=r11 body={"bounds":{"10.0.0.6:6379":{"max_slots":6000}},"start":true}
            01:02:31 copies speed=slow
        "#,
    },
    // A request with limits of its own becomes another one when the policy's other limits change.
    Fault {
        violation: "repeated-request-is-another",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=2 review_s=2 shards=3
            00:01:02 request by=bob name=r8 body={"limits":{"slots_per_second":100},"reweight":{"10.0.0.2:6379":2},"start":true}
            00:01:03 policy patch={"limits":{"windows":["mon-fri 20:00-23:00"]}}
            00:01:04 steer request=r8 verb=repeat
        "#,
    },
    // A switchover passes a removal whose start is refused, and then stops for it. Neither goes on.
    Fault {
        violation: "requests-wait-for-each-other",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 request by=autoscaler name=r6 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.5:6379"],"prune":true,"replicas":1},"start":true}
            01:01:01 stop for_s=3600 power=silent returns=moved server=3
            01:01:02 reviewer-leaves for_s=172800
            15:09:56 request by=ann name=r13 body={"start":true,"switchover":{"shard":"10.0.0.1:6379","to":"10.0.0.1:6379"}}
        "#,
    },
    // The replacement of two replicas is done, although the node that one of them has replaced gets its address back.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: "
            approvals=0 driver=redis healing=propose replicas=2 review_s=300 shards=3
            00:01:01 stop for_s=300 power=refusing returns=empty server=6
            00:01:09 stop for_s=172800 power=refusing returns=without-keys server=1
            00:18:54 stop for_s=3600 power=silent returns=with-files server=6
            00:29:59 wait
        ",
    },
    // A refresh that has begun before an abort takes the result of the whole rollout for granted.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=2 review_s=20 shards=3
            00:01:01 request by=bob name=r2 body={"drain":["10.0.0.8:6379"],"start":true}
            00:01:31 request by=bob name=r4 body={"drain":["10.0.0.2:6379"],"start":true}
            01:01:31 request by=ann name=r8 body={"add":[{"address":"10.0.0.12:6379","replica_of":"10.0.0.5:6379"}],"drain_shards":["10.0.0.3:6379"],"limits":{"slots_per_second":30},"start":true}
            01:01:32 request by=bob name=r12 body={"drain":["10.0.0.3:6379"]}
            01:01:48 steer request=r12 verb=start
            01:02:05 request by=bob name=r14 body={"drain":["10.0.0.5:6379"],"start":true}
            01:02:50 stop for_s=60 power=silent returns=moved server=12
            01:03:09 steer request=r8 verb=abort
        "#,
    },
    // A drain of a cache server is done, although a switchover has made that server a primary again.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: r#"
            approvals=0 driver=cache healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 request by=bob name=r1 body={"drain":["10.0.0.1:6379"],"drain_shards":["10.0.0.3:6379"],"start":true}
            00:01:11 request by=bob name=r2 body={"start":true,"switchover":{"shard":"10.0.0.1:6379","to":"10.0.0.1:6379"}}
        "#,
    },
    // A stale plan is not refreshed while the plan before it waits for the servers.
    Fault {
        violation: "queued-approval-lapses:stale",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 fill server=3
            00:01:03 stop for_s=172800 power=silent returns=empty server=6
            00:01:17 copies speed=failing
            00:01:25 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.6:6379"}],"drain":["10.0.0.6:6379"],"lost":true,"start":true}
            01:01:25 request by=bob name=r5 body={"drain":["10.0.0.7:6379"],"lost":true,"start":true}
            01:01:30 stop for_s=172800 power=refusing returns=moved server=2
            01:01:40 copies speed=quick
            01:16:05 wait
        "#,
    },
    // A plan that waits for a maintenance says that it waits for the servers.
    Fault {
        violation: "waits-in-vain:server:approved",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=2 review_s=2 shards=3
            00:01:01 request by=bob name=r1 body={"drain":["10.0.0.6:6379"],"start":true}
            00:01:37 copies speed=slow
            00:01:38 request by=bob name=r2 body={"add":[{"address":"10.0.0.6:6379"},{"address":"10.0.0.11:6379","replica_of":"10.0.0.6:6379"},{"address":"10.0.0.12:6379","replica_of":"10.0.0.6:6379"}],"start":true}
            13:07:30 request by=ann name=r4 body={"add":[{"address":"10.0.0.16:6379","replica_of":"10.0.0.4:6379"}],"start":true}
            13:07:39 request by=ann name=r5 body={"move_slots":{"ranges":[[10707,12707]],"to":"10.0.0.1:6379"},"start":true}
            13:07:49 maintenance leaves=after-restart server=6
            13:07:50 steer request=r4 verb=rollback
        "#,
    },
    // A list that drops a primary which a waiting rollout has yet to join counts as urgent, and joins that server.
    Fault {
        violation: "server-admitted-without-approval",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:01 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:02 request by=autoscaler name=r9 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379"],"prune":true,"replicas":1},"start":true}
            00:01:12 request by=autoscaler name=r10 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.8:6379","10.0.0.24:6379","10.0.0.9:6379"],"prune":true,"replicas":1},"start":true}
        "#,
    },
    // A rollback keeps a replica whose join has failed after an interruption.
    Fault {
        violation: "rollback-leaves-server",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 stop for_s=3600 power=refusing returns=moved server=6
            00:01:18 request by=bob name=r3 body={"add":[{"address":"10.0.0.8:6379","replica_of":"10.0.0.6:6379"}],"drain":["10.0.0.6:6379"],"lost":true,"start":true}
            00:01:20 copies speed=failing
            01:01:20 request by=bob name=r4 body={"drain":["10.0.0.24:6379"],"lost":true,"start":true}
            01:01:27 request by=ann name=r5 body={"add":[{"address":"10.0.0.9:6379","replica_of":"10.0.0.2:6379"}],"start":true}
            01:01:50 stop for_s=300 power=silent returns=moved server=24
            01:02:50 remove-replica server=9
            01:02:51 steer request=r5 verb=rollback
        "#,
    },
    // A request is done although a node that it drains is still there.
    Fault {
        violation: "done-but-does-not-hold:drain",
        timeline: r#"
            approvals=0 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 stop for_s=172800 power=refusing returns=with-files server=4
            00:01:02 request by=autoscaler name=r3 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379"],"prune":true,"replicas":1},"start":true}
            00:01:06 stop for_s=172800 power=silent returns=with-files server=7
            00:01:47 remove-replica server=8
            00:01:48 stop for_s=300 power=refusing returns=empty server=3
            00:33:51 wait
        "#,
    },
    // A stale plan is not refreshed while another plan is being judged.
    Fault {
        violation: "queued-approval-lapses:stale",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=0 review_s=300 shards=3
            00:01:01 stop for_s=300 power=silent returns=moved server=2
            00:01:07 request by=bob name=r6 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
            00:01:08 request by=ann name=r7 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
            00:01:50 stop for_s=3600 power=silent returns=moved server=1
            00:47:36 request by=autoscaler name=r10 body={"desired":{"nodes":["10.0.1.2:6379"],"prune":true},"start":true}
            00:48:13 request by=bob name=r12 body={"add":[{"address":"10.0.0.5:6379"}],"limits":{"slots_per_second":100},"start":true}
            00:49:10 request by=bob name=r13 body={"reweight":{"10.0.0.5:6379":1},"start":true}
            00:49:24 open-slot server=5 to=2
            00:50:09 steer request=r12 verb=rollback
            00:50:20 stop for_s=172800 power=silent returns=empty server=2
        "#,
    },
    // The same for a rebalance by memory.
    Fault {
        violation: "queued-approval-lapses:stale",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=0 review_s=2 shards=3
            00:01:01 request by=bob name=r1 body={"limits":{"slots_per_second":100},"move_slots":{"ranges":[[12636,14636]],"to":"10.0.0.1:6379"},"start":true}
            00:01:06 request by=bob name=r2 body={"rebalance":{"by":"memory"},"start":true}
            00:01:18 stop for_s=25 power=refusing returns=empty server=1
            00:01:20 request by=bob name=r3 body={"add":["10.0.0.4:6379"],"drain":["10.0.0.1:6379"],"lost":true,"start":true}
        "#,
    },
    // A queued plan whose refresh keeps failing waits for the servers without end.
    Fault {
        violation: "waits-in-vain:server:approved",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 request by=ann name=r2 body={"limits":{"slots_per_second":30,"windows":["mon-sun 02:00-04:00"]},"reweight":{"10.0.0.1:6379":2}}
            00:01:30 move-slot server=3 to=1
            00:01:31 steer request=r2 verb=start
            00:01:32 request by=bob name=r8 body={"add":[{"address":"10.0.0.10:6379","weight":0},{"address":"10.0.0.11:6379","replica_of":"10.0.0.10:6379"}],"limits":{"windows":["mon-fri 20:00-23:00"]},"start":true}
            01:01:32 request by=bob name=r18 body={"drain":["10.0.0.10:6379"],"lost":true,"start":true}
        "#,
    },
    // The automation is silent, or does not help.
    //
    // The leader joins a replica again that a person has removed.
    Fault {
        violation: "removed-server-joined-without-approval",
        timeline: "
            approvals=1 driver=redis healing=automatic replicas=2 review_s=2 shards=3
            00:01:01 remove-replica server=7
        ",
    },
    // One primary is silent and the others return empty. The leader says that it plans a remedy, and proposes none.
    Fault {
        violation: "problem-gets-no-plan:other-node",
        timeline: "
            approvals=1 driver=redis healing=automatic replicas=0 review_s=2 shards=3
            00:01:01 stop for_s=3600 power=silent returns=with-files server=1
            00:01:13 stop for_s=300 power=refusing returns=empty server=2
            00:03:52 stop for_s=5 power=silent returns=empty server=3
            00:04:52 stop for_s=2 power=silent returns=without-keys server=3
        ",
    },
    // A primary returns empty, and its replica copies that. No message says that keys are gone.
    Fault {
        violation: "keys-lost-without-report",
        timeline: r#"
            approvals=0 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 request by=ann name=r5 body={"add":[{"address":"10.0.0.7:6379"},{"address":"10.0.0.8:6379","replica_of":"10.0.0.7:6379"}],"start":true}
            00:01:11 stop for_s=5 power=refusing returns=empty server=7
        "#,
    },
    // A replica whose copy keeps failing is no problem.
    Fault {
        violation: "unannounced:last-replica-cannot-synchronize",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:01 request by=ann name=r7 body={"add":[{"address":"10.0.0.12:6379"},{"address":"10.0.0.13:6379","replica_of":"10.0.0.12:6379"}],"start":true}
            00:01:11 copies speed=failing
            00:01:22 stop for_s=5 power=refusing returns=without-keys server=13
        "#,
    },
    // Nor is a last replica that needs an hour for its copy.
    Fault {
        violation: "unannounced:last-replica-synchronizes",
        timeline: "
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 copies speed=slow
            00:01:02 stop for_s=25 power=silent returns=without-keys server=3
        ",
    },
    // While the leader misses half of the primaries now and then, no finding lasts long enough to become a problem.
    Fault {
        violation: "unannounced:view-changes",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 stop for_s=25 power=refusing returns=empty server=1
            00:01:02 stop for_s=3600 power=refusing returns=without-keys server=6
            01:01:02 request by=autoscaler name=r4 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.4:6379","10.0.0.6:6379"],"prune":true,"replicas":1},"start":true}
            01:02:07 stop for_s=3600 power=refusing returns=moved server=6
            01:02:36 stop for_s=25 power=silent returns=with-files server=4
            01:03:06 stop for_s=172800 power=silent returns=moved server=4
        "#,
    },
    // A waiting plan is replaced by an equal one, and the reviewer is asked again.
    Fault {
        violation: "announced-twice:review",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=20 shards=3
            00:01:01 stop for_s=5 power=silent returns=empty server=4
            00:01:20 request by=bob name=r9 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"start":true}
        "#,
    },
    // A lost node that an abort has left behind runs empty again. The remedy is to wait, which never helps.
    Fault {
        violation: "problem-never-ends:no-remedy",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=300 shards=3
            00:01:01 stop for_s=3600 power=silent returns=empty server=5
            00:01:02 request by=bob name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.5:6379"}],"start":true}
            00:01:12 stop for_s=3600 power=silent returns=without-keys server=4
            01:01:12 copies speed=failing
            01:01:13 stop for_s=3600 power=refusing returns=without-keys server=2
            02:01:13 stop for_s=3600 power=silent returns=moved server=22
            03:01:13 request by=ann name=r12 body={"start":true}
        "#,
    },
    // The remedy for a shard without a replica is refused, because an abort has left its nodes draining.
    Fault {
        violation: "problem-never-ends:remedy-is-refused",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 request by=autoscaler name=r4 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.4:6379","10.0.0.6:6379"],"prune":true,"replicas":1},"start":true}
            00:02:01 request by=bob name=r6 body={"add":[{"address":"10.0.0.5:6379","replica_of":"10.0.0.1:6379"}],"drain":["10.0.0.1:6379"],"start":true}
            00:02:24 stop for_s=3600 power=refusing returns=moved server=6
            00:03:23 stop for_s=172800 power=silent returns=moved server=4
            01:03:23 stop for_s=3600 power=refusing returns=without-keys server=5
            02:03:23 request by=ann name=r9 body={"add":[{"address":"10.0.1.3:6379","replica_of":"10.0.0.2:6379"}],"start":true}
        "#,
    },
    // Another tool has moved a slot to a node that is then lost. The repair that the remedy names fails its own check
    // for drift.
    Fault {
        violation: "problem-never-ends:remedy-is-refused",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=2 shards=3
            00:01:45 stop for_s=172800 power=refusing returns=moved server=3
            00:01:55 request by=bob name=r4 body={"drain":["10.0.0.3:6379"],"lost":true,"start":true}
            00:02:05 stop for_s=60 power=silent returns=with-files server=6
            00:02:10 request by=ann name=r9 body={"add":["10.0.0.7:6379"],"drain":["10.0.0.6:6379"],"lost":true,"start":true}
            00:02:20 move-slot server=1 to=7
            00:02:34 stop for_s=300 power=refusing returns=empty server=7
            00:03:02 request by=bob name=r11 body={"add":["10.0.0.8:6379"],"drain":["10.0.0.7:6379"],"lost":true,"start":true}
            00:04:02 stop for_s=60 power=silent returns=empty server=8
        "#,
    },
    // The leader proposes no repair for a server with a new ID, and does not say why.
    Fault {
        violation: "problem-gets-no-plan:missing-node",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=1 review_s=20 shards=3
            00:01:01 request by=ann name=r5 body={"drain":["10.0.0.5:6379"],"start":true}
            01:01:01 maintenance leaves=after-first-call server=24
            01:01:54 stop for_s=25 power=silent returns=empty server=2
            01:02:54 wait
        "#,
    },
    // A list with a new address counts as done, because the servers need no action to reconnect.
    Fault {
        violation: "done-but-does-not-hold:list",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 policy patch={"limits":{"windows":["mon-fri 20:00-23:00"]}}
            00:01:10 fill server=3
            00:02:10 request by=autoscaler name=r4 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379"],"prune":true,"replicas":1},"start":true}
            00:02:39 stop for_s=60 power=refusing returns=moved server=4
            01:02:39 request by=ann name=r6 body={"add":[{"address":"10.0.0.9:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            01:02:54 stop for_s=60 power=refusing returns=moved server=4
        "#,
    },
    // A running rollout erases a replica although the shard's other one has left meanwhile.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=0 driver=redis healing=propose replicas=1 review_s=2 shards=3
            00:01:01 request by=ann name=r5 body={"drain":["10.0.0.1:6379"],"keep":true,"start":true}
            00:01:02 copies speed=failing
            00:01:40 request by=bob name=r19 body={"add":[{"address":"10.0.0.14:6379","replica_of":"10.0.0.4:6379"}],"drain":["10.0.0.4:6379"],"start":true}
            00:01:54 remove-replica server=1
        "#,
    },
    // The leader leaves an outage to an unrelated urgent plan, which cannot start because of that outage.
    Fault {
        violation: "problem-gets-no-plan:other-node",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=0 review_s=20 shards=3
            00:01:01 request by=bob name=r1 body={"add":[{"address":"10.0.0.5:6379","replica_of":"10.0.0.2:6379"}],"start":true}
            00:01:10 stop for_s=2 power=refusing returns=empty server=3
            00:12:00 wait
        "#,
    },
    // A request that is repeated during the verification of its plan gets another plan.
    Fault {
        violation: "repeated-request-is-another",
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=1 review_s=2 shards=3
            00:01:01 stop for_s=172800 power=refusing returns=empty server=1
            00:01:02 request by=autoscaler name=r3 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379"],"prune":true,"replicas":1},"start":true}
            00:01:09 request by=autoscaler name=r9 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.5:6379","10.0.0.6:6379","10.0.0.7:6379","10.0.0.8:6379","10.0.0.9:6379"],"prune":true,"replicas":1},"start":true}
            00:01:21 steer request=r9 verb=repeat
        "#,
    },
    // An outage waits for an action that waits for its retry.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=0 review_s=2 shards=3
            00:01:02 request by=bob name=r6 body={"add":[{"address":"10.0.0.5:6379","replica_of":"10.0.0.2:6379"}],"start":true}
            00:01:12 stop for_s=2 power=silent returns=empty server=5
            00:01:35 request by=ann name=r11 body={"drain_shards":["10.0.0.2:6379"],"limits":{"slots_per_second":30},"start":true}
            00:01:49 stop for_s=172800 power=refusing returns=with-files server=2
            00:02:06 request by=bob name=r12 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
        "#,
    },
    // The remedy of a departed node aborts the rollout that would remove it.
    Fault {
        violation: "problem-never-ends:remedy-has-no-effect",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=2 review_s=2 shards=3
            00:01:01 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:02 request by=bob name=r3 body={"drain":["10.0.0.7:6379"],"start":true}
            00:01:10 maintenance leaves=after-first-call server=6
            00:01:11 policy patch={"healing":"report"}
            00:01:12 policy patch={"limits":{"windows":[]}}
            00:02:11 request by=ann name=r11 body={"drain":["10.0.0.2:6379"],"limits":{"slots_per_second":100},"start":true}
            00:02:12 stop for_s=3600 power=silent returns=empty server=2
            00:02:58 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
        "#,
    },
    // A plan that has waited for its window expires when its start is refused.
    Fault {
        violation: "queued-approval-lapses:expired",
        timeline: r#"
            approvals=1 driver=none healing=report replicas=0 review_s=2 shards=2
            00:01:00 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:01 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
            73:59:00 stop for_s=300 power=refusing returns=empty server=3
            74:06:00 wait
        "#,
    },
    // A rollout ignores a window that was removed and set again.
    Fault {
        violation: "action-begins-outside-window:policy",
        timeline: r#"
            approvals=0 driver=cache healing=report replicas=0 review_s=2 shards=2
            00:01:00 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:01:01 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"limits":{"slots_per_second":30},"start":true}
            00:01:10 policy patch={"limits":{"windows":[]}}
            00:01:20 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
        "#,
    },
    // An urgent plan ignores the window that its request names.
    Fault {
        violation: "action-begins-outside-window:urgent-request",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"switchover":{"shard":"10.0.0.4:6379","to":"10.0.0.4:6379"},"limits":{"windows":["thu 02:00-04:00"]},"start":true}
        "#,
    },
    // An approved reweight of a shard that another plan has removed stays open.
    Fault {
        violation: "void-request-stays-open",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"reweight":{"10.0.0.3:6379":2}}
            00:01:01 request by=bob name=r2 body={"drain":["10.0.0.3:6379"],"start":true}
            00:01:05 steer request=r1 verb=start
            00:02:00 wait
        "#,
    },
    // A rollout that resumes when its target returns says that it needs a person.
    Fault {
        violation: "goes-on-without-needed-person:blocked",
        timeline: r#"
            approvals=0 driver=cache healing=report replicas=0 review_s=2 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"limits":{"slots_per_second":100},"start":true}
            00:01:05 stop for_s=200 power=refusing returns=empty server=3
        "#,
    },
    // A stale plan waits for a review, and yet needs no person.
    Fault {
        violation: "person-and-wait-disagree:only-waits",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=20 shards=3
            00:01:00 request by=bob name=r1 body={"drain":["10.0.0.3:6379"],"start":true}
            00:01:01 request by=ann name=r2 body={"reweight":{"10.0.0.3:6379":2},"start":true}
            00:08:00 wait
        "#,
    },
    // Each attempt of a failing mover makes two topologies, without a delay.
    Fault {
        violation: "topology-floods",
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=2
            00:01:00 stop for_s=120 power=refusing returns=empty server=3
            00:01:01 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
        "#,
    },
    // A query that times out because the controller was paused fails a good plan.
    Fault {
        violation: "failed-but-servers-run",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 suspend during=verification for_s=40
            00:01:01 request by=ann name=r1 body={"move_slots":{"ranges":[[0,3]],"to":"10.0.0.2:6379"},"start":true}
        "#,
    },
    // After a step of the clock, the previous owners of a cache count as restarted, and their values stay behind.
    Fault {
        violation: "problem-without-fault:values-left",
        timeline: r#"
            approvals=0 driver=cache healing=report replicas=0 review_s=2 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
            00:01:05 step-clock by_s=3600
        "#,
    },
    // A corrected clock prolongs the lease of a dead mover.
    Fault {
        violation: "lease-outlasts-mover:after-clock-step",
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=2
            00:01:00 mover fault=dies for_s=3600
            00:01:01 request by=ann name=r1 body={"move_slots":{"ranges":[[0,9]],"to":"10.0.0.2:6379"},"start":true}
            00:01:05 step-clock by_s=-3600
        "#,
    },
    // An assignment ignores the rate that its request names.
    Fault {
        violation: "slots-move-too-fast:urgent",
        timeline: r#"
            approvals=1 driver=cache healing=report replicas=0 review_s=2 shards=3
            00:01:00 stop for_s=3600 power=refusing returns=empty server=3
            00:01:20 request by=ann name=r1 body={"drain":["10.0.0.3:6379"],"limits":{"slots_per_second":30},"lost":true,"start":true}
        "#,
    },
    // Movers get leases at any rate, although the request names one.
    Fault {
        violation: "slots-move-too-fast:movers",
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"limits":{"slots_per_second":30},"start":true}
        "#,
    },
    // A draining primary that returns empty gets no repair.
    Fault {
        violation: "problem-gets-no-plan:emptied-primary",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=0 review_s=2 shards=4
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"limits":{"slots_per_second":30},"start":true}
            00:01:20 stop for_s=2 power=refusing returns=empty server=4
        "#,
    },
    // The last replica is erased without an acknowledgement if the survey for its plan has timed out.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=0 driver=redis healing=propose replicas=2 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
            00:02:00 suspend during=any for_s=40
            00:02:00 request by=bob name=r2 body={"drain":["10.0.0.7:6379"],"start":true}
        "#,
    },
    // A new replica returns empty during its first copy. The rollout waits for that node for ever, and asks no person.
    Fault {
        violation: "request-never-ends:blocked:server",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 copies speed=slow
            00:01:01 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:10 stop for_s=2 power=refusing returns=empty server=7
        "#,
    },
    // A plan whose expiry is held after a jump of the clock names no wait, and needs no person.
    Fault {
        violation: "request-stands-still:approved",
        timeline: r#"
            approvals=1 driver=none healing=report replicas=0 review_s=2 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"]}
            00:02:00 step-clock by_s=93600
            00:08:00 wait
        "#,
    },
    // A rollback that waits for a server to forget a node says that it needs a person, and goes on without one.
    Fault {
        violation: "goes-on-without-needed-person:rolling-back",
        timeline: r#"
            approvals=1 driver=redis healing=automatic replicas=2 review_s=20 shards=3
            00:01:01 copies speed=failing
            00:01:16 request by=ann name=r2 body={"add":[{"address":"10.0.0.11:6379","replica_of":"10.0.0.3:6379"}],"start":true}
            00:01:17 stop for_s=172800 power=refusing returns=empty server=9
            00:02:17 steer request=r2 verb=rollback
        "#,
    },
    // An urgent plan erases the last replica of a shard whose drain it has interrupted.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:28 request by=ann name=r3 body={"drain_shards":["10.0.0.1:6379"],"start":true}
            00:01:34 remove-replica server=5
            00:01:35 request by=ann name=r16 body={"add":[{"address":"10.0.0.11:6379","replica_of":"10.0.0.2:6379"}],"drain":["10.0.0.4:6379"],"start":true}
        "#,
    },
    // A plan erases the last replicas of two shards, and asks for no acknowledgement because the rest have none.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:01 request by=autoscaler name=r6 body={"desired":{"nodes":["10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.23:6379","10.0.0.24:6379","10.0.0.5:6379"],"prune":true},"start":true}
            00:01:02 policy patch={"limits":{"windows":["mon-sun 02:00-04:00"]}}
            20:59:37 request by=ann name=r12 body={"add":[{"address":"10.0.0.1:6379","replica_of":"10.0.0.4:6379"}],"start":true}
            20:59:44 request by=autoscaler name=r13 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379","10.0.0.5:6379","10.0.0.23:6379","10.0.0.24:6379","10.0.0.6:6379"],"prune":true},"start":true}
            21:59:44 request by=autoscaler name=r14 body={"start":true}
        "#,
    },
    // No message says that a plan needs an operator because a jump of the clock has taken it past its deadline.
    Fault {
        violation: "waits-in-vain:operator:proposed",
        timeline: r#"
            approvals=1 driver=none healing=report replicas=0 review_s=300 shards=2
            00:01:00 request by=ann name=r1 body={"add":["10.0.0.3:6379"],"start":true}
            00:01:04 step-clock by_s=93600
            00:08:00 wait
        "#,
    },
    // A second pause meets the look that follows the deadline of a verification, and a good plan fails.
    Fault {
        violation: "failed-but-servers-run",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 suspend during=verification for_s=40
            00:01:01 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:30 suspend during=any for_s=5
        "#,
    },
    // A plan erases the last replica of a shard whose other replica no longer knows the cluster.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=1 auto_approve_max_slots=3000 driver=redis healing=automatic replicas=2 review_s=300 shards=3
            00:01:01 remove-replica server=9
            00:01:02 stop for_s=172800 power=silent returns=moved server=6
            00:01:42 request by=bob name=r11 body={"repair":true,"start":true}
            00:02:03 stop for_s=3600 power=refusing returns=with-files server=4
            00:02:09 suspend during=verification for_s=40
            00:02:16 suspend during=verification for_s=600
            01:02:16 request by=bob name=r15 body={"add":[{"address":"10.0.0.4:6379","replica_of":"10.0.0.3:6379"}],"drain":["10.0.0.3:6379"],"start":true}
            01:02:32 remove-replica server=9
            01:02:36 steer request=r15 verb=repeat
            01:07:43 wait
        "#,
    },
    // Each attempt to undo a join makes a waiting plan stale, so the leader replaces that plan twice a minute.
    Fault {
        violation: "never-at-rest",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 copies speed=failing
            00:01:01 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.1:6379"}],"start":true}
            00:01:20 reviewer-leaves for_s=172800
            00:01:21 request by=bob name=r2 body={"reweight":{"10.0.0.1:6379":2},"start":true}
            00:01:30 stop for_s=172800 power=refusing returns=with-files server=6
            00:01:31 steer request=r1 verb=rollback
            09:00:00 wait
        "#,
    },
    // At the limit of interruptions, the end of an outage waits for a rollout that has no mover.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=3
            00:01:00 mover fault=fails for_s=3600
            00:01:01 stop for_s=3600 power=refusing returns=empty server=1
            00:01:02 request by=ann name=r1 body={"drain":["10.0.0.1:6379"],"lost":true,"start":true}
            00:02:00 request by=ann name=r2 body={"add":["10.0.0.4:6379"],"start":true}
            00:03:00 request by=ann name=r3 body={"add":["10.0.0.5:6379"],"start":true}
            00:04:00 request by=ann name=r4 body={"add":["10.0.0.6:6379"],"start":true}
            00:05:00 request by=ann name=r5 body={"add":["10.0.0.7:6379"],"start":true}
            00:06:00 request by=ann name=r6 body={"add":["10.0.0.8:6379"],"start":true}
            00:07:00 request by=ann name=r7 body={"add":["10.0.0.9:6379"],"start":true}
            00:08:00 request by=ann name=r8 body={"add":["10.0.0.10:6379"],"start":true}
            00:09:00 request by=ann name=r9 body={"add":["10.0.0.11:6379"],"start":true}
            00:09:03 mover fault=dies for_s=3600
            00:09:30 mover fault=dies for_s=3600
            00:11:00 request by=ann name=r10 body={"add":["10.0.0.12:6379"],"start":true}
        "#,
    },
    // A repair joins a server that has lost its ID once more, and so does every later repair.
    Fault {
        violation: "problem-never-ends:remedy-is-refused",
        timeline: "
            approvals=1 driver=redis healing=propose replicas=0 review_s=2 shards=3
            00:01:00 stop for_s=2 power=refusing returns=empty server=3
            00:01:01 reviewer-leaves for_s=119
            00:02:59 stop for_s=4 power=refusing returns=empty server=3
        ",
    },
    // A replica is down when its removal is planned, and is erased without a question once it is back.
    Fault {
        violation: "last-replica-erased-without-acknowledgement",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=20 shards=3
            00:01:00 stop for_s=15 power=refusing returns=with-files server=4
            00:01:02 request by=ann name=r1 body={"drain":["10.0.0.4:6379"],"start":true}
        "#,
    },
    // A rollout says that it waits for a mover, although its window has closed.
    Fault {
        violation: "waits-in-vain:mover:moving",
        timeline: r#"
            approvals=0 driver=manual healing=report replicas=0 review_s=2 shards=3
            00:01:00 mover fault=fails for_s=10
            00:01:01 request by=bob name=r1 body={"reweight":{"10.0.0.2:6379":2},"start":true}
            00:01:04 policy patch={"limits":{"windows":["thu 02:00-04:00"]}}
            00:06:00 wait
        "#,
    },
    // Two pauses of the controller make the servers seem down for a whole grace period.
    Fault {
        violation: "problem-without-fault:unreachable",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 suspend during=any for_s=600
            00:01:10 suspend during=any for_s=40
            00:01:11 request by=ann name=r1 body={"add":[{"address":"10.0.0.7:6379","replica_of":"10.0.0.3:6379"}],"start":true}
        "#,
    },
    // The end of an outage is not tried while an earlier plan for it cannot start.
    Fault {
        violation: "outage-waits:request",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=20 shards=3
            00:01:00 stop for_s=3600 power=refusing returns=with-files server=1
            00:01:30 request by=ann name=r1 body={"drain":["10.0.0.1:6379"],"lost":true,"start":true}
            00:01:32 request by=bob name=r2 body={"add":["10.0.0.4:6379"],"drain":["10.0.0.1:6379"],"lost":true,"start":true}
            00:01:40 stop for_s=3600 power=refusing returns=with-files server=2
        "#,
    },
    // No repair works once a returning server has lost its ID between the start of a repair and its join.
    Fault {
        violation: "problem-never-ends:remedy-is-refused",
        timeline: "
            approvals=1 driver=redis healing=propose replicas=0 review_s=2 shards=3
            00:01:00 stop for_s=2 power=refusing returns=empty server=3
            00:01:01 reviewer-leaves for_s=119
            00:02:59 stop for_s=2 power=silent returns=with-files server=2
            00:03:00 election
            00:03:04 stop for_s=2 power=refusing returns=empty server=3
        ",
    },
    // An urgent plan is never refreshed, because the rollout that has yielded to it has an equal request.
    Fault {
        violation: "request-stands-still:approved",
        timeline: r#"
            approvals=1 driver=manual healing=report replicas=0 review_s=20 shards=3
            00:01:00 mover fault=fails for_s=3600
            00:01:00 reviewer-leaves for_s=30
            00:01:01 stop for_s=3600 power=refusing returns=empty server=2
            00:01:02 request by=ann name=r1 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
            00:01:03 request by=bob name=r2 body={"drain":["10.0.0.2:6379"],"lost":true,"start":true}
            00:06:00 wait
        "#,
    },
    // The refresh of an urgent plan that no longer applies is tried for ever, while a rollout waits for that plan.
    Fault {
        violation: "request-stands-still:approved",
        timeline: r#"
            approvals=1 driver=cache healing=propose replicas=1 review_s=20 shards=3
            00:01:01 stop for_s=172800 power=silent returns=empty server=6
            00:01:28 request by=ann name=r9 body={"add":[{"address":"10.0.0.15:6379","replica_of":"10.0.0.4:6379"}],"start":true}
            00:01:34 request by=ann name=r12 body={"add":[{"address":"10.0.0.9:6379","replica_of":"10.0.0.3:6379"}],"start":true}
            00:01:35 stop for_s=3600 power=silent returns=empty server=3
        "#,
    },
    // Two lists that arrive at the same time both get a plan, and the older one drains a server of the newer.
    Fault {
        violation: "outdated-list-starts:accepted",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=2 shards=3
            00:01:00 request by=autoscaler name=r1 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.4:6379"],"prune":true},"start":true}
            00:01:00 request by=autoscaler name=r2 body={"desired":{"nodes":["10.0.0.1:6379","10.0.0.2:6379","10.0.0.3:6379","10.0.0.4:6379"],"prune":true},"start":true}
        "#,
    },
    // The leader leaves an outage to a switchover that cannot start, because its primary has returned empty.
    Fault {
        violation: "problem-gets-no-plan:other-node",
        timeline: r#"
            approvals=1 driver=redis healing=propose replicas=2 review_s=20 shards=3
            00:01:00 request by=ann name=r1 body={"start":true,"switchover":{"shard":"10.0.0.9:6379","to":"10.0.0.9:6379"}}
            00:01:17 stop for_s=2 power=refusing returns=empty server=3
        "#,
    },
    // The retry of a request starts its plan again, after the leader has given up on that.
    Fault {
        violation: "retry-is-applied-again",
        timeline: r#"
            approvals=1 driver=redis healing=report replicas=0 review_s=20 shards=3
            00:01:00 lose-reply after_ms=9000 retry_s=400
            00:01:01 request by=ann name=r1 body={"reweight":{"10.0.0.2:6379":2},"start":true}
            00:01:05 stop for_s=3600 power=refusing returns=with-files server=2
            00:08:00 wait
        "#,
    },
    // A blocked rollout keeps naming a server that is back, although another one holds it up now.
    Fault {
        violation: "waits-in-vain:server:blocked",
        timeline: r#"
            approvals=0 driver=redis healing=report replicas=1 review_s=2 shards=3
            00:01:00 request by=ann name=r1 body={"move_slots":{"ranges":[[0,2000]],"to":"10.0.0.2:6379"},"limits":{"slots_per_second":100},"start":true}
            00:01:05 stop for_s=3600 power=refusing returns=with-files server=5
            00:01:50 stop for_s=100 power=refusing returns=with-files server=1
            00:08:00 wait
        "#,
    },
    // The leader withdraws its repair during a switchover, and asks for the same review again.
    Fault {
        violation: "announced-twice:review",
        timeline: "
            approvals=0 driver=redis healing=propose replicas=2 review_s=300 shards=3
            00:01:00 remove-replica server=5
            00:01:51 maintenance leaves=after-first-call server=2
        ",
    },
];

pub fn is_open(violation: &str) -> bool {
    OPEN_FAULTS.iter().any(|fault| fault.violation == violation)
}

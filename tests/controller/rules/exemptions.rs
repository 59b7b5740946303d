//! The cases in which a rule lets pass what it would otherwise report.
//!
//! A rule asks [`World::exempts`](crate::world::World::exempts) only once it has found something to report, so the
//! count of an exemption says how many runs rely on it. One that no run needs only weakens its rule.

use serde::Serialize;
use strum::VariantArray;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, VariantArray)]
#[serde(rename_all = "kebab-case")]
pub enum Exemption {
    // Rule 1.
    /// `maintenance.md`: the policy asks for no review.
    PolicyNeedsNoReview,
    /// `guarantees.md`: the plan is within `auto_approve_max_slots`.
    PlanIsSmall,
    /// `concepts.md`: a plan without actions, risks and new servers needs a review only for the replicas that it gives
    /// up, which `copies` judges.
    PlanOnlyEditsRecords,
    /// `on-call.md`: with `automatic`, the leader approves a remedy that gives up no data.
    LeaderHealsRedis,
    /// `cache-fleet.md`: with `automatic`, the leader ejects the servers that have failed, and lets them return.
    LeaderEjectsOrReturns,
    /// `workers.md`: under any policy, the leader takes the slots from a stopping worker, and lets it return.
    LeaderFollowsStop,
    /// A person's plan may finish a join that someone has disturbed.
    PersonFinishesJoin,
    /// `findings.md`: to remove the last replica needs no acknowledgement if no other shard has one.
    NoOtherShardHasReplica,
    /// `findings.md`: a plan that replaces the only node of a shard does not cause its lack of a replica.
    ShardHadNoReplica,
    /// A replica that has failed cannot take over, so it is no copy to give up.
    ReplicaHasFailed,

    // Rule 2.
    /// `control-rollout.md`: an urgent plan does not wait for the windows of the policy.
    UrgentPlanIgnoresPolicyWindow,
    /// `workers.md`: a return does not wait for the window while another worker with slots is unhealthy.
    ReturnServesFailover,

    // Rule 3.
    /// A request means the shard that an address was in when it was sent.
    PrimaryHasLeftShard,
    /// Another plan can undo a part of a request before its verdict.
    RequestHasHeldEarlier,
    /// An address that a server has left can mean a former node.
    AddressHasMoved,
    /// A shard stays if failovers have left no other one to take its slots.
    RollbackKeepsOnlyShard,
    /// Another plan has made the new replica the primary of its shard.
    RollbackKeepsPromotedReplica,
    /// A later plan has joined the server again.
    OtherPlanAddsServer,
    /// A request fails if another plan has removed a server that it lists.
    ListedServerHasLeft,

    // Rule 5.
    /// The nodes have changed between a request and its repetition, or another node has an address that it names.
    RepetitionMeansOtherNodes,
    /// Another person's rollout has begun to do the same since.
    RepetitionJoinsOtherRollout,
    /// `consistency.md`: a request that wrote nothing is evaluated again.
    FirstAttemptWroteNothing,

    // Rule 6.
    /// `cache-protocol.md`: a slot that returns during its overlap can get its former number again.
    SlotReturnsInOverlap,
    /// `consistency.md`: expiry follows a jump of the clocks.
    ClockStepEndsLease,
    /// `worker-protocol.md`: the new owner starts after the release timeout.
    ReleaseTimesOut,

    // Rule 7.
    /// The rollout of a cache waits for the end of its overlap.
    OverlapLasts,
    /// A person who has paused a rollout, or has not asked for a start, needs no message.
    PersonKnowsOfWait,
    /// The plan could not start anyway, and keeps its place.
    QueueIsHeld,
    /// The servers run, but another tool has opened or moved a slot, or one is full.
    ServersHaveDrifted,
    /// Another plan has removed the obstacle for which a rollout needed a person.
    OtherPlanRemovesObstacle,
    /// No operator has removed the obstacle of a refused start within the plan's time to live.
    OperatorHadTime,

    // Rule 8.
    /// `monitoring.md`: a notification can arrive twice.
    MessageArrivesTwice,
    /// A reviewer can accept a shard without a replica, and a person can leave a node drained.
    ShardLacksReplicaByChoice,
    /// A new fault can keep a plan from starting for a while, and a person can decline or replace it.
    ReviewIsDisturbed,
    /// `on-call.md`: a problem of the whole cluster stands for those of its nodes.
    ClusterProblemCoversShard,
    /// `on-call.md`: the leader leaves nodes in maintenance alone.
    ReplicaIsInMaintenance,
    /// A person has taken the replica out of service.
    ReplicaIsOutOfService,
    /// The rollout that adds a replica shows its first copy.
    RolloutShowsFirstCopy,
    /// Decision 0021: the controller does not watch the servers of a user's own service.
    ServersAreNotProbed,

    // Rule 9.
    /// `on-call.md`: with `report`, the leader proposes nothing.
    HealingOnlyReports,
    /// `on-call.md`: the leader does not propose again what a person has declined.
    PersonHasDeclined,
    /// `on-call.md`: a leader that reaches at most half of the primaries only reports that.
    ViewIsPartial,
    /// Decision 0027: a repair must not include a node in maintenance.
    MaintenanceRestrainsRepair,
    /// Decision 0027: a repair must not undo the work of another tool.
    OtherToolHasMovedSlots,
    /// Decision 0027: while a node is silent, the servers cannot forget one that was replaced.
    SilentNodeDelaysRemoval,
    /// `drift.md`: no repair can be planned until a person has started or given up another primary that is down.
    SilentPrimaryNeedsDecision,
    /// `on-call.md`: the leader has told a person that it cannot plan a remedy, and a server is indeed in trouble.
    ObstacleIsAnnounced,
    /// `on-call.md`: once a repair has been tried, the leader backs off for up to half an hour.
    RepairHasBeenTried,
    /// A plan that ends an outage says that it waits for a server or an operator, which rule 7 judges.
    OutagePlanHasObstacle,
    /// Decision 0026: a plan that ends an outage does not yield while it makes progress.
    OtherOutageEndsFirst,
    /// A rollout cannot stop while a mover has a lease, whose end rule 7 judges.
    MoverHasLease,

    // Rule 10.
    /// The author has been told that the newest list cannot be fulfilled.
    NewestListIsRefused,
    /// The follow-up of a list that has run finishes its work.
    FollowUpFinishesList,
    /// No operator can add a replica once the model has run out of servers.
    NoSpareServer,
}

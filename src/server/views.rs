//! From the controller's records to the public JSON.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::controller::{AuditRecord, Cluster, Member, Membership, PlanRecord, Receipt, Revised, Status, Token};
use crate::domain::{
    ClusterName, Instant, Moving, Node, NodeId, Rollout, RolloutState, Shard, ShardId, Slot, SlotRange, Version,
    opens_at,
};
use crate::wire::plan::{ApprovalView, EndedView, FreshnessView, PlanLife};
use crate::wire::{
    AuditView, CauseView, ClusterView, DataLossView, MemberStanding, MemberView, MovingBody, NodeAddress, NodeRole,
    NodeView, NodesBrief, PlanItem, PlanRef, PlanView, ProgressBody, Revision, RolloutAction, RolloutBrief,
    RolloutView, ShardView, SlotView, TokenView,
};

/// A cluster.
pub fn cluster(cluster: &Cluster) -> ClusterView {
    let rollout = cluster.active_plan().and_then(|record| record.rollout.as_ref());
    ClusterView {
        name: cluster.name.clone(),
        id: cluster.id.clone(),
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        revision: Revision(cluster.revision),
        created_at: cluster.created_at.into(),
        driver: cluster.driver,
        policy: (&cluster.policy).into(),
        nodes: count(cluster.nodes.len()),
        shards: count(cluster.shards.len()),
        unassigned: count(cluster.table.unassigned_count()),
        active_plan: cluster.active.clone(),
        rollout: rollout.map(|rollout| RolloutBrief {
            state: rollout.state,
            cause: CauseView::of_rollout(rollout),
            reason: rollout.reason.clone(),
        }),
    }
}

/// The version after a write; that of the cluster where nothing was committed.
pub fn version_after(receipt: Option<&Receipt>, cluster: &Cluster) -> Version {
    receipt.and_then(|receipt| receipt.version).unwrap_or_else(|| cluster.version())
}

/// A node of a cluster; none when it is not there.
pub fn node(cluster: &Cluster, id: &NodeId) -> Option<NodeView> {
    let Revised { revision, value } = &**cluster.nodes.get(id)?;
    let Node { id, host, port, zone, state } = value.clone();
    let shard = &cluster.shard_of(&id).expect("every node belongs to a shard").value;
    let role = if shard.primary == id { NodeRole::Primary } else { NodeRole::Replica };
    Some(NodeView { id, host, port, zone, state, shard: shard.id.clone(), role, revision: Revision(*revision) })
}

/// A shard of a cluster; none when it is not there.
pub fn shard(cluster: &Cluster, id: &ShardId) -> Option<ShardView> {
    let Revised { revision, value } = &**cluster.shards.get(id)?;
    Some(ShardView::new(value, *revision, &cluster.table))
}

/// A plan with its life.
pub fn plan(cluster: &Cluster, record: &PlanRecord) -> PlanView {
    let approval =
        |a: &crate::controller::Approval| ApprovalView { by: a.by.name.clone(), at: a.at.into(), digest: a.digest };
    let (intent, actions) = (&record.plan.intent, &record.plan.body.actions);
    // A node that is drained gives way to a replica, and its shard stays.
    let promotes = actions.iter().any(|action| matches!(action.kind, crate::domain::ActionKind::Promote { .. }));
    let asks = promotes
        || !record.brought.is_empty()
        || !(intent.add.is_empty() && intent.drain.is_empty() && intent.reweight.is_empty());
    let ended = record.ended.as_ref().map(|ended| EndedView {
        by: ended.by.name.clone(),
        at: ended.at.into(),
        reason: ended.reason.clone(),
        reverted: ended.reverted.clone(),
        kept: ended.kept.clone(),
        // One that was rolled back is ended only to take that back.
        still_desired: asks && record.rollout.is_none() && ended.reverted.is_empty() && ended.kept.is_empty(),
    });
    // A plan that is under way or over stands on nothing any more.
    let waits = matches!(record.state, crate::domain::PlanState::Proposed | crate::domain::PlanState::Approved);
    let changes = if waits { cluster.stale_because(&record.plan) } else { Vec::new() };
    let members = |change: &crate::domain::ShardChange| {
        let shard = cluster.shards.get(&change.id)?;
        Some((change.id.clone(), shard.value.nodes().cloned().collect()))
    };
    let life = PlanLife {
        state: record.state,
        digest: record.digest,
        freshness: FreshnessView { fresh: changes.is_empty(), epoch: cluster.epoch.0, changes },
        approvals: record.approvals.iter().map(approval).collect(),
        acks: record.acks.iter().cloned().collect(),
        ended,
        still_wanted: cluster.still_wanted(record),
        superseded_by: record.superseded_by.clone(),
        rollout_state: record.rollout.as_ref().map(|rollout| rollout.state),
        revision: Some(record.revision),
        members: record.plan.body.shards.iter().filter_map(members).collect(),
    };
    let mut view = PlanView::new(&record.plan, life);
    for shard in &mut view.shards {
        let address = |id: &NodeId| {
            let node = cluster.nodes.get(id).expect("a shard has nodes of its cluster");
            crate::domain::Address::from(&node.value)
        };
        shard.addresses = shard.nodes.iter().map(address).collect();
    }
    view
}

/// A plan in a list.
pub fn plan_item(record: &PlanRecord) -> PlanItem {
    let plan = &record.plan;
    PlanItem {
        id: plan.id.clone(),
        state: record.state,
        digest: record.digest,
        goal: plan.intent.goal.into(),
        reason: plan.intent.reason.clone(),
        slots: plan.body.summary.slots,
        minimal: plan.body.summary.slots == plan.body.summary.lower_bound,
        base_epoch: plan.base.version.epoch.0,
        approvals: count(record.approvals.len()),
        approvals_required: plan.approvals_required,
        author: plan.author.name.clone(),
        created_at: plan.created_at.into(),
        expires_at: plan.expires_at.into(),
        rollout_state: record.rollout.as_ref().map(|rollout| rollout.state),
        revision: Revision(record.revision),
    }
}

/// A plan, briefly.
pub fn plan_ref(cluster: &ClusterName, record: &PlanRecord) -> PlanRef {
    PlanRef {
        id: record.plan.id.clone(),
        digest: record.digest,
        href: format!("/v1/clusters/{cluster}/plans/{}", record.plan.id),
        slots: record.plan.body.summary.slots,
    }
}

/// Milliseconds for the slots that remain, at the pace and at that of the whole estimate, in seconds: the longer.
fn eta_ms(remaining: u32, total: u32, pace: Option<u32>, whole: Option<u64>) -> Option<u64> {
    let remaining_ms = 1000 * u64::from(remaining);
    let by_slots = pace.map(|pace| remaining_ms / u64::from(pace.max(1)));
    let by_bytes = whole.map(|whole| remaining_ms * whole / u64::from(total.max(1)));
    by_slots.max(by_bytes).filter(|_| remaining > 0)
}

/// A rollout, with those of its actions that `shown` picks.
pub fn rollout(
    record: &PlanRecord,
    rollout: &Rollout,
    now: Instant,
    shown: impl Fn(&RolloutAction) -> bool,
) -> RolloutView {
    let plan = &record.plan;
    let progress = ProgressBody::new(&plan.body, rollout);
    let pace = rollout.slots_per_second.or(plan.limits.slots_per_second);
    let remaining = match rollout.state {
        _ if rollout.restored => 0,
        RolloutState::Running => progress.slots_total - progress.slots_done,
        RolloutState::RollingBack => progress.slots_done + progress.slots_in_flight,
        _ => 0,
    };
    // What the bytes take is in the estimate of the whole plan.
    let whole = plan.body.summary.eta_seconds.filter(|_| plan.limits.bytes_per_second.is_some());
    let eta_ms = eta_ms(remaining, progress.slots_total, pace, whole.map(|(shortest, _)| shortest));
    let begun = progress.actions_done + progress.actions_in_flight + progress.actions_failed;
    let waits = rollout.state == RolloutState::Running && progress.actions_total > begun;
    let waits_until = opens_at(&plan.limits.windows, now).filter(|_| waits).map(Into::into);
    let actions = plan.body.actions.iter().map(|action| RolloutAction::new(action, rollout)).filter(shown).collect();
    RolloutView {
        plan: plan.id.clone(),
        state: rollout.state,
        cause: CauseView::of_rollout(rollout),
        reason: rollout.reason.clone(),
        data_loss: DataLossView::list(&rollout.data_loss),
        required_ack: rollout.data_loss.required_ack().filter(|_| !rollout.state.is_final()),
        warnings: rollout.warnings.iter().map(Into::into).collect(),
        started_by: (&rollout.started_by).into(),
        started_at: rollout.started_at.into(),
        ended_at: rollout.ended_at.map(Into::into),
        slots_per_second: rollout.slots_per_second,
        slots_per_second_max: plan.limits.slots_per_second,
        eta_ms,
        waits_until,
        progress,
        actions,
    }
}

/// One slot of a cluster.
pub fn slot(cluster: &Cluster, slot: Slot) -> SlotView {
    let shard = cluster.table.owner(slot).cloned();
    let primary = shard.as_ref().and_then(|id| cluster.shards.get(id)).map(|shard: &Arc<Revised<Shard>>| {
        let node = cluster.nodes.get(&shard.value.primary).expect("a primary is a node of its cluster");
        NodeAddress::from(&node.value)
    });
    let covers = |moving: &&Moving| SlotRange::contains(moving.range, slot);
    SlotView {
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        slot,
        shard,
        primary,
        moving: cluster.moving.iter().find(covers).map(MovingBody::from),
    }
}

/// A token.
pub fn token(token: &Token) -> TokenView {
    TokenView {
        id: token.id.clone(),
        name: token.name.clone(),
        role: token.role,
        created_at: token.created_at.into(),
        expires_at: token.expires_at.map(Into::into),
    }
}

/// An audit record.
pub fn audit(record: AuditRecord) -> AuditView {
    AuditView {
        seq: record.seq,
        at: record.at.into(),
        by: (&record.by).into(),
        action: record.action,
        cluster: record.cluster,
        subject: record.subject,
        summary: record.summary,
        reason: record.reason,
        generation: record.version.map(|version| version.generation.0),
        epoch: record.version.map(|version| version.epoch.0),
        previous: record.previous,
        hash: record.hash,
    }
}

/// The members as the answering one knows them by itself.
pub fn known_members(status: &Status) -> Vec<MemberView> {
    let member = |(id, address): &(u64, String)| MemberView {
        id: *id,
        peer_address: address.clone(),
        leader: status.leader == Some(*id),
        standing: if status.voters.contains(id) { MemberStanding::Voter } else { MemberStanding::Learner },
        matched: None,
        lag: None,
        last_contact_ms: None,
    };
    status.members.iter().map(member).collect()
}

/// A member.
pub fn member(member: Member) -> MemberView {
    MemberView {
        id: member.id,
        peer_address: member.address,
        leader: member.leader,
        standing: match member.standing {
            Membership::Voter => MemberStanding::Voter,
            Membership::Learner => MemberStanding::Learner,
            Membership::Invited => MemberStanding::Invited,
        },
        matched: member.matched,
        lag: member.lag,
        last_contact_ms: member.last_contact_ms,
    }
}

/// Clusters whose nodes are not as the table has them, by what the leader counted of each kind; `size`: how many nodes a cluster has.
pub fn nodes(
    observed: BTreeMap<(ClusterName, &'static str), u64>,
    size: impl Fn(&ClusterName) -> Option<usize>,
) -> Vec<NodesBrief> {
    let mut clusters = BTreeMap::<ClusterName, (u64, Vec<&str>)>::new();
    for ((cluster, kind), count) in observed {
        let (silent, others) = clusters.entry(cluster).or_default();
        if kind == "unreachable" {
            *silent = count;
        } else {
            others.push(kind);
        }
    }
    let brief = |(cluster, (silent, others)): (ClusterName, (u64, Vec<&str>))| {
        let size = size(&cluster)?;
        // They are silent, load, or do not let the controller in: `cluster check` tells which.
        let silence = (silent > 0).then(|| format!("{silent} of {size} nodes cannot be asked"));
        let differ = || format!("nodes are not as the table has them: {}", others.join(", "));
        let causes: Vec<String> = silence.into_iter().chain((!others.is_empty()).then(differ)).collect();
        let advice = "cluster check names them, and what to do about each".to_owned();
        Some(NodesBrief { cluster, cause: causes.join("; "), advice })
    };
    clusters.into_iter().filter_map(brief).collect()
}

/// A number of things that are bounded far below 2^32.
pub fn count(number: usize) -> u32 {
    u32::try_from(number).expect("bounded by the state machine")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{eta_ms, nodes};
    use crate::domain::ClusterName;

    #[test]
    fn clusters_say_how_many_of_their_nodes_cannot_be_asked() {
        let seen = [
            ("east", "unreachable", 2),
            ("gone", "unreachable", 1),
            ("north", "open-slot", 7),
            ("west", "cluster-down", 1),
            ("west", "unreachable", 1),
            ("west", "unknown-node", 3),
        ];
        let name = |text: &str| ClusterName::new(text).unwrap();
        let observed: BTreeMap<_, _> = seen.into_iter().map(|(of, kind, count)| ((name(of), kind), count)).collect();
        let told = nodes(observed, |cluster| (cluster.as_str() != "gone").then_some(4));
        let told: Vec<(&str, &str)> = told.iter().map(|brief| (brief.cluster.as_str(), brief.cause.as_str())).collect();
        let expected = [
            ("east", "2 of 4 nodes cannot be asked"),
            ("north", "nodes are not as the table has them: open-slot"),
            ("west", "1 of 4 nodes cannot be asked; nodes are not as the table has them: cluster-down, unknown-node"),
        ];
        assert_eq!(told, expected);
        assert_eq!(nodes(BTreeMap::new(), |_| None), []);
    }

    #[test]
    fn a_rollout_takes_as_long_as_the_slower_of_its_paces() {
        // A quarter of 4096 slots: 16 s at 64 a second; 150 s where the bytes of all take 600.
        assert_eq!(eta_ms(1024, 4096, Some(64), None), Some(16_000));
        assert_eq!(eta_ms(1024, 4096, Some(64), Some(600)), Some(150_000));
        assert_eq!(eta_ms(1024, 4096, None, Some(600)), Some(150_000));
        assert_eq!(eta_ms(1024, 4096, Some(1), Some(600)), Some(1_024_000), "throttled");
        assert_eq!((eta_ms(0, 4096, Some(64), Some(600)), eta_ms(9, 9, None, None)), (None, None));
    }
}

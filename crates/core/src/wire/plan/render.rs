//! Converts the parts of a stored plan to the sections of the JSON plan document.
//!
//! The domain types are stored in the Raft log, and the `View` types are the public API. They are separate so that
//! either can change without the other. The conversions mostly copy field by field, and `parts.rs` describes each
//! field. The sections are:
//!
//! - The *intent*: what the plan is meant to achieve, such as adding or emptying shards.
//! - The *summary*: its main figures. A *wave* is a group of actions that may run concurrently.
//! - The *certificate*: the numbers that prove how many slots any plan must move. A *band* is the least and the most
//!   slots that a shard may have.
//! - The change of each shard, whose *quota* is its ideal slot count.
//! - The moves between each pair of shards, the single actions, and the limits on their speed.

use super::parts::{
    ActionKindView, ActionName, ActionView, BandView, CertificateView, DeviationView, IntentView, LimitsView, MoveView,
    ShardChangeView, ShardMemoryView, ShardWeight, SlotMoveView, SummaryView,
};
use crate::domain::{
    Action, ActionKind, Band, Certificate, Goal, Intent, Limits, PairMove, PlanBody, ShardChange, ShardMemory, SlotMove,
};

impl From<&Intent> for IntentView {
    fn from(intent: &Intent) -> Self {
        let weights = |list: &[(crate::domain::ShardId, crate::domain::Weight)]| {
            list.iter().map(|(shard, weight)| ShardWeight { shard: shard.clone(), weight: *weight }).collect()
        };
        // Every intent has a `goal`, but the API shows it only for a plan that evens out all shards. A plan with a
        // `scope` resizes just the shards in it, a switchover only changes primaries, and `DrainOnly` only empties
        // shards.
        let is_rebalance = intent.scope.is_none() && !intent.switchover && intent.goal != Goal::DrainOnly;
        Self {
            rebalance: is_rebalance.then(|| intent.goal.into()),
            scope: intent.scope.clone(),
            move_slots: intent.move_slots.clone().map(|SlotMove { ranges, to }| SlotMoveView { ranges, to }),
            add: weights(&intent.add),
            drain: intent.drain.clone(),
            remove: intent.remove.clone(),
            reweight: weights(&intent.reweight),
            reason: intent.reason.clone(),
            switchover: intent.switchover,
            shutdown: intent.shutdown,
            roll: intent.roll.clone(),
        }
    }
}

impl From<&PlanBody> for SummaryView {
    fn from(body: &PlanBody) -> Self {
        let summary = &body.summary;
        Self {
            slots: summary.slots,
            assigned: summary.assigned,
            ranges_before: summary.ranges_before,
            ranges_after: summary.ranges_after,
            lower_bound: summary.lower_bound,
            minimal: body.is_minimal(),
            waves: summary.waves,
            waves_lower_bound: summary.waves_lower_bound,
            keys_est: summary.keys_est,
            bytes_est: summary.bytes_est,
            eta_seconds: summary.eta_seconds,
            worst_deviation: DeviationView { before: summary.worst_before, after: summary.worst_after },
        }
    }
}

impl From<&Certificate> for CertificateView {
    fn from(certificate: &Certificate) -> Self {
        let band = |band: &Band| BandView { shard: band.shard.clone(), min: band.lo, max: band.hi };
        Self {
            surplus: certificate.surplus,
            deficit: certificate.deficit,
            unassigned: certificate.unassigned,
            bands: certificate.bands.iter().map(band).collect(),
        }
    }
}

impl From<&ShardChange> for ShardChangeView {
    fn from(shard: &ShardChange) -> Self {
        Self {
            id: shard.id.clone(),
            weight: shard.weight,
            state: shard.state,
            quota: shard.quota.to_string(),
            before: shard.before,
            after: shard.after,
            // The API defines `target` to be equal to `after`.
            target: shard.after,
            min_slots: shard.bounds.min_slots,
            max_slots: shard.bounds.max_slots,
            pinned: shard.bounds.pinned.clone(),
            // A `ShardChange` has no nodes. The caller fills these two lists from the plan.
            nodes: Vec::new(),
            addresses: Vec::new(),
            memory: shard.memory.map(|ShardMemory { before_bytes, after_bytes, max_bytes }| ShardMemoryView {
                before_bytes,
                after_bytes,
                max_bytes,
            }),
        }
    }
}

impl From<PairMove> for MoveView {
    fn from(pair: PairMove) -> Self {
        let slots = u32::try_from(pair.slots.len()).expect("a slot count fits in u32: it is at most 16384");
        Self { from: pair.from, to: pair.to, ranges: pair.slots.ranges(), slots }
    }
}

impl From<&Action> for ActionView {
    fn from(action: &Action) -> Self {
        let kind = match action.kind.clone() {
            ActionKind::Join { node, replica_of } => ActionKindView::Join { node, replica_of },
            ActionKind::Remove { node } => ActionKindView::Remove { node },
            ActionKind::MoveSlots { from, to, ranges } => ActionKindView::MoveSlots { from, to, ranges },
            ActionKind::AssignSlots { from, to, ranges } => ActionKindView::AssignSlots { from, to, ranges },
            ActionKind::Promote { shard, from, to } => ActionKindView::Promote { shard, from, to },
            ActionKind::SetReplicaOf { node, shard } => ActionKindView::SetReplicaOf { node, shard },
            ActionKind::RepairNode { node, repair } => ActionKindView::RepairNode { node, repair },
            ActionKind::RepairSlot { slot, owner } => ActionKindView::RepairSlot { slot, owner },
        };
        Self { id: ActionName(action.id), kind }
    }
}

impl From<&Limits> for LimitsView {
    fn from(limits: &Limits) -> Self {
        Self {
            moves_per_source: limits.moves_per_source,
            moves_per_target: limits.moves_per_target,
            slots_per_move: limits.slots_per_move,
            slots_per_second: limits.slots_per_second,
            bytes_per_second: limits.bytes_per_second,
            overlap_ms: limits.overlap_ms,
            pace: limits.pace,
            windows: limits.windows.clone(),
        }
    }
}

//! Explains in sentences why a plan moves or keeps a slot, and what it does with a shard.
//!
//! `plan show --slot`, `plan show --shard` and the API's `explain` endpoint show these sentences. Nothing is planned
//! again: they are built from the numbers that the planner has recorded in the plan to prove its lower bound on moves.

use slotkeeper_core::domain::{
    Action, ActionKind, Band, Goal, HotSlot, LoadReport, Plan, ShardChange, ShardId, ShardLoad, Slot,
};

mod bound;
mod shard;
mod slot;

/// A slot's ownership at the time the plan was created.
#[derive(Clone, Copy, Debug)]
pub struct SlotHistory<'a> {
    /// The owner, or `None` if the slot was unassigned.
    pub owner: Option<&'a ShardId>,
    /// The owner before the slot's last recorded move.
    pub previous_owner: Option<&'a ShardId>,
}

/// Explains why the plan does or does not move `slot`. Returns one sentence per entry.
#[must_use]
pub fn explain_slot(plan: &Plan, history: &SlotHistory<'_>, slot: Slot) -> Vec<String> {
    let explainer = Explainer::of(plan);
    if let Some(action) = plan.body.actions.iter().find(|action| action.kind.affects_slot(slot)) {
        return explainer.explain_move(history, slot, action);
    }
    let Some(owner) = history.owner else {
        let reason = if plan.intent.goal == Goal::DrainOnly { ": a failover does not assign slots" } else { "" };
        return vec![format!("slot {slot} remains unassigned{reason}")];
    };
    explainer.explain_stay(slot, owner)
}

/// Explains the plan's effect on `shard`. Returns `None` if the shard is not in the plan.
#[must_use]
pub fn explain_shard(plan: &Plan, shard: &ShardId) -> Option<Vec<String>> {
    let explainer = Explainer::of(plan);
    let change = explainer.shard(shard)?;
    let mut lines = vec![explainer.describe_share(change), explainer.describe_counts(change)];
    lines.extend(explainer.describe_hot_slots(shard));
    lines.extend(explainer.describe_partners(shard));
    lines.extend(explainer.explain_extra_moves(change));
    lines.extend(explainer.describe_roles(shard));
    lines.push(explainer.describe_bound());
    Some(lines)
}

/// The number of slots that one shard gives and receives.
struct Transfers {
    gives: u32,
    takes: u32,
}

struct Explainer<'a> {
    plan: &'a Plan,
}

impl<'a> Explainer<'a> {
    const fn of(plan: &'a Plan) -> Self {
        Self { plan }
    }

    fn shard(&self, shard: &ShardId) -> Option<&'a ShardChange> {
        self.plan.body.shards.iter().find(|change| change.id == *shard)
    }

    fn band(&self, shard: &ShardId) -> Option<&'a Band> {
        self.plan.body.certificate.bands.iter().find(|band| band.shard == *shard)
    }

    fn transfers(&self, shard: &ShardId) -> Transfers {
        let mut gives = 0;
        let mut takes = 0;
        for kind in self.plan.body.actions.iter().map(|action| &action.kind) {
            let slots = u32::try_from(kind.slots()).expect("a slot count is at most 16384");
            gives += if kind.source() == Some(shard) { slots } else { 0 };
            takes += if kind.target() == Some(shard) { slots } else { 0 };
        }
        Transfers { gives, takes }
    }

    /// Returns the plan's load report and its entry for `shard`, or `None` if the plan does not balance load.
    fn load(&self, shard: &ShardId) -> Option<(&'a LoadReport, &'a ShardLoad)> {
        let figures = self.plan.body.figures.load.as_ref()?;
        Some((figures, figures.shards.iter().find(|load| load.shard == *shard)?))
    }

    /// Whether the plan treats `shard` as lost. Only lost shards appear as the source of `AssignSlots`.
    fn is_lost(&self, shard: &ShardId) -> bool {
        let from =
            |action: &Action| matches!(&action.kind, ActionKind::AssignSlots { from: Some(from), .. } if from == shard);
        self.plan.body.actions.iter().any(from)
    }

    fn count_repairs(&self) -> usize {
        self.plan.body.repaired_slots().len()
    }

    /// Returns the hot slots, whose load alone exceeds what any shard may hold, each with a phrase that describes its
    /// load.
    fn hot_slots(&self) -> impl Iterator<Item = (&'a HotSlot, String)> {
        self.plan.body.figures.load.iter().flat_map(|load| {
            let metric = load.metric.unit();
            let tolerance = load.requested.percent();
            let description = move |hot: &HotSlot| {
                format!("{} {metric}, which exceeds every shard's band at {tolerance} % tolerance", hot.load)
            };
            load.hot.iter().map(move |hot| (hot, description(hot)))
        })
    }
}

pub(super) fn no_load_message(load: &LoadReport) -> String {
    format!("the statistics report 0 {} for every slot", load.metric.unit())
}

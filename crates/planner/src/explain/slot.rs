//! The sentences that explain why a plan moves or keeps one slot.
//!
//! Three kinds of plan ignore balance, and get shorter explanations: a revert of another plan, a repair, and a move of
//! the slots that the request names.

use slotkeeper_core::domain::{Action, ActionKind, ShardId, ShardState, Slot};

use super::{Explainer, SlotHistory, Transfers};

impl Explainer<'_> {
    pub(super) fn explain_move(&self, history: &SlotHistory<'_>, slot: Slot, action: &Action) -> Vec<String> {
        let body = &self.plan.body;
        let wave = body.waves.iter().position(|wave| wave.contains(&action.id)).map_or(0, |wave| wave + 1);
        let when = format!("in action {} (wave {wave} of {})", action.id, body.waves.len());
        if let ActionKind::RepairSlot { owner, .. } = &action.kind {
            let reason = match history.owner {
                Some(_) => "the nodes disagreed with the slot table",
                None => "the nodes report this owner, but the slot table had none",
            };
            return vec![format!("slot {slot} is repaired with owner {owner} {when}: {reason}"), self.describe_bound()];
        }
        let from = action.kind.source();
        let to = action.kind.target();
        let to_name = to.map_or("", ShardId::as_str);
        let mut lines = vec![match (&action.kind, from) {
            (ActionKind::MoveSlots { .. }, Some(from)) => format!("slot {slot} moves from {from} to {to_name} {when}"),
            (_, Some(from)) => format!(
                "slot {slot} is reassigned from {from} to {to_name} {when}: {from} is lost, so the slot's keys cannot \
                 be recovered"
            ),
            (_, None) => {
                format!("slot {slot} is unassigned and is assigned to {to_name} {when}; this does not count as a move")
            }
        }];
        if let Some(reverted) = &self.plan.reverts {
            lines.push(format!("this plan reverts plan {reverted}, which moved the slot from {to_name}"));
            return lines;
        }
        if self.plan.intent.move_slots.is_some() {
            lines.push(self.describe_bound());
            return lines;
        }
        for shard in from.into_iter().chain(to) {
            lines.extend(self.shard(shard).map(|change| self.describe_counts(change)));
        }
        lines.push(self.slot_reason(history, slot, from, to));
        lines.push(self.describe_bound());
        lines
    }

    /// Explains why this slot was selected or, if all of the source's slots move, how its target was selected.
    fn slot_reason(
        &self,
        history: &SlotHistory<'_>,
        slot: Slot,
        from: Option<&ShardId>,
        to: Option<&ShardId>,
    ) -> String {
        let previous = history.previous_owner.filter(|previous_owner| Some(*previous_owner) == to);
        let Some(from) = from else {
            let previous =
                previous.map_or_else(String::new, |previous| format!(", and {previous} previously owned this slot"));
            return format!("the goal assigns every slot{previous}");
        };
        if let Some(all) = self.all_slots_of(from) {
            let pairs = self.plan.body.moves();
            return match (previous, to) {
                (Some(previous), _) => format!("{all} move, and {previous} previously owned this slot"),
                (None, Some(to)) if pairs.iter().all(|pair| pair.from.as_ref() != Some(from) || pair.to == *to) => {
                    format!("{all} move to {to}")
                }
                _ => format!("{all} move; their targets are {}", self.describe_choice()),
            };
        }
        if let Some(previous) = previous {
            return format!(
                "this slot was selected because {previous} previously owned it and returning it adds no move"
            );
        }
        match self.hot_slots().find(|(hot, _)| hot.slot == slot) {
            Some((_, description)) => format!("this slot of {from} was selected because it alone has {description}"),
            None => format!("this slot of {from} was {}", self.describe_choice()),
        }
    }

    /// If the plan empties `shard`, returns a phrase such as "all slots of shard-1". Otherwise returns `None`.
    fn all_slots_of(&self, shard: &ShardId) -> Option<String> {
        let change = self.shard(shard)?;
        let has_no_share = change.weight.get() == 0 && change.bounds.min_slots.is_none();
        let emptied = change.state == ShardState::Draining || has_no_share;
        // The share (`quota`) of such a shard is exactly its number of pinned slots. If it ends there, all others move.
        let at_quota = change.quota.denominator == 1 && change.quota.numerator == u64::from(change.after);
        match change.after {
            0 => Some(format!("all slots of {shard}")),
            _ if emptied && at_quota => Some(format!("all slots of {shard} that are not pinned")),
            _ => None,
        }
    }

    pub(super) fn explain_stay(&self, slot: Slot, owner: &ShardId) -> Vec<String> {
        let Some(change) = self.shard(owner) else {
            return vec![format!("slot {slot} belongs to {owner}, which is not in the plan")];
        };
        let mut lines = vec![format!("slot {slot} stays with {owner}")];
        if let Some(reverted) = &self.plan.reverts {
            lines.push(format!("this plan reverts plan {reverted}, which did not move the slot to {owner}"));
            return lines;
        }
        if self.count_repairs() > 0 || self.plan.intent.move_slots.is_some() {
            lines.push(self.describe_bound());
            return lines;
        }
        let pinned = change.bounds.pinned.iter().any(|range| range.contains(slot));
        let hot = self.hot_slots().find(|(hot, _)| hot.slot == slot);
        let Transfers { gives, takes } = self.transfers(owner);
        if pinned {
            lines.push(format!("the slot is pinned to {owner}, so plans do not move it"));
        } else if let Some((_, description)) = hot {
            lines.push(format!("the slot alone has {description}: no shard has capacity for it"));
        } else if gives > 0 {
            let before = change.before;
            let after = change.after;
            lines.push(self.describe_counts(change));
            lines.push(format!(
                "{owner} keeps {after} of its {before} slots; the slots to move are {}",
                self.describe_choice()
            ));
        } else {
            lines.push(self.describe_counts(change));
            // The next statement holds only when balancing slot counts. When balancing load, a shard may both give and
            // receive slots.
            if takes > 0 && self.plan.body.figures.load.is_none() {
                lines.push("in a minimal plan, no shard both gives and receives slots".to_owned());
            }
        }
        lines.extend(self.describe_roles(owner));
        lines.push(self.describe_bound());
        lines
    }

    /// Returns a phrase that says how the planner chose which slots to move, such as "selected to minimize ranges".
    fn describe_choice(&self) -> String {
        let figures = &self.plan.body.figures;
        let summary = &self.plan.body.summary;
        match &figures.load {
            Some(load) => format!("selected by {}", load.metric.as_str()),
            None => {
                format!(
                    "selected to minimize ranges ({} before, {} after)",
                    summary.ranges_before, summary.ranges_after
                )
            }
        }
    }
}

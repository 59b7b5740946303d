//! The last sentence of an explanation, which compares the plan with the fewest moves that any plan needs.

use slotkeeper_core::domain::{Goal, Tolerance, inflect, plural};

use super::{Explainer, no_load_message};

impl Explainer<'_> {
    /// Returns a sentence that compares the plan's total slot moves with the lower bound for its goal. For a revert or
    /// a repair, the sentence says that the plan ignores balance.
    pub(super) fn describe_bound(&self) -> String {
        let summary = &self.plan.body.summary;
        let certificate = &self.plan.body.certificate;
        if let Some(reverted) = &self.plan.reverts {
            return format!(
                "the plan reverts {reverted}: {} back, regardless of balance",
                inflect(summary.slots, "slot moves", "slots move")
            );
        }
        if self.count_repairs() > 0 {
            let changes = match summary.assigned {
                0 => "changes no owner".to_owned(),
                adopted => format!("assigns {adopted} previously unassigned"),
            };
            return format!(
                "the plan repairs {} and {changes}, regardless of balance",
                plural(self.count_repairs(), "slot")
            );
        }
        if self.plan.intent.move_slots.is_some() {
            return "the plan moves the slots that the request names, regardless of balance".to_owned();
        }
        // A plan with a `scope` does not rebalance: it moves only what its request needs, such as the slots for a new
        // shard. `worst_after` is the largest distance of a shard from its share afterwards. If the shards stay uneven,
        // the lower bound holds only for the counts that the plan has chosen.
        let goal = if self.plan.intent.scope.is_some() && summary.worst_after != 0 {
            "these counts (the most even that the fewest moves for the request reach)".to_owned()
        } else {
            describe_goal(self.plan.intent.goal)
        };
        if let Some(load) = &self.plan.body.figures.load {
            let slots = summary.slots;
            let bound = summary.lower_bound;
            let none = if load.total == 0 { no_load_message(load) + "; " } else { String::new() };
            let qualifier = if load.hot.is_empty() { "" } else { " with the same hot slot placement" };
            return format!(
                "{none}{} in total; no plan for {goal}{qualifier} moves fewer than {bound}",
                inflect(slots, "slot moves", "slots move")
            );
        }
        format!(
            "{} in total; no plan for {goal} moves fewer than {} (surplus {}, deficit {}, unassigned {})",
            inflect(summary.slots, "slot moves", "slots move"),
            summary.lower_bound,
            certificate.surplus,
            certificate.deficit,
            certificate.unassigned
        )
    }
}

fn describe_goal(goal: Goal) -> String {
    match goal {
        Goal::Balance { tolerance: Tolerance(0) } => "exact balance".to_owned(),
        Goal::Balance { tolerance } => format!("balance within {} %", tolerance.percent()),
        Goal::DrainOnly => "a failover".to_owned(),
        Goal::Budget { max_moves } => format!("these counts (the best reachable in {})", plural(max_moves, "move")),
        Goal::BalanceLoad { metric, tolerance } => {
            format!("balance of {} within {} %", metric.as_str(), tolerance.percent())
        }
    }
}

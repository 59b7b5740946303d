//! Explains in sentences why a plan moves or keeps a slot, and what it does with a shard.
//!
//! `plan show --slot`, `plan show --shard` and the API's `explain` endpoint show these sentences. Nothing is planned
//! again: they are built from the numbers that the planner has recorded in the plan to prove its lower bound on moves.
//!
//! Three kinds of plan ignore balance, and get shorter explanations: a revert of another plan, a repair, and a move of
//! the slots that the request names.

use slotkeeper_core::domain::{
    Action, ActionKind, Band, Goal, HotSlot, LoadReport, Plan, ShardChange, ShardId, ShardLoad, ShardState, Slot,
    SlotSet, Tolerance, inflect, plural,
};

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

/// The sentences about one slot.
impl Explainer<'_> {
    fn explain_move(&self, history: &SlotHistory<'_>, slot: Slot, action: &Action) -> Vec<String> {
        let body = &self.plan.body;
        let wave = body.waves.iter().position(|wave| wave.contains(&action.id)).map_or(0, |wave| wave + 1);
        let when = if self.plan.driver.capabilities().runs_at_once {
            "when the plan starts".to_owned()
        } else {
            format!("in action {} (wave {wave} of {})", action.id, body.waves.len())
        };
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
            (_, Some(from)) if self.plan.driver.capabilities().runs_at_once => {
                format!("slot {slot} is reassigned from {from} to {to_name} {when}")
            }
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

    fn explain_stay(&self, slot: Slot, owner: &ShardId) -> Vec<String> {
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

/// The sentences about one shard.
impl Explainer<'_> {
    /// Describes the shard's weight, its fair share, its allowed range of slots or load, and its `min_slots`,
    /// `max_slots` and pinned slots.
    fn describe_share(&self, change: &ShardChange) -> String {
        let id = &change.id;
        let quota = change.quota;
        if let Some((figures, load)) = self.load(id) {
            let metric = figures.metric.unit();
            let total = figures.total;
            let lo = load.lo;
            let hi = load.hi;
            let weight = change.weight.get();
            return format!(
                "{id} has weight {weight}: its band is {lo}..={hi} of {total} {metric}{}",
                describe_constraints(change)
            );
        }
        let band = self.band(id).map_or_else(String::new, |band| format!(", its band {}..={}", band.lo, band.hi));
        let mut text = match change.state {
            ShardState::Active => {
                format!("{id} has weight {}: its share is {quota} of 16384 slots{band}", change.weight.get())
            }
            ShardState::Draining => format!("{id} is draining: its share is {quota} slots{band}"),
        };
        text.push_str(&describe_constraints(change));
        text
    }

    /// Describes how far the shard starts outside its allowed range of slots or load, and how many slots it gives or
    /// receives.
    fn describe_counts(&self, change: &ShardChange) -> String {
        let id = &change.id;
        let before = change.before;
        let Transfers { gives, takes } = self.transfers(id);
        let activity = match (gives, takes) {
            (0, 0) => "and is unchanged".to_owned(),
            (gives, 0) => format!("and gives {gives}"),
            (0, takes) => format!("and receives {takes}"),
            (gives, takes) => format!("gives {gives} and receives {takes}"),
        };
        if self.is_lost(id) {
            let keys = if self.plan.driver.capabilities().runs_at_once { "" } else { " without their keys" };
            return format!("{id} is lost: all of its {before} slots are reassigned{keys}");
        }
        if let Some((figures, load)) = self.load(id) {
            let metric = figures.metric.unit();
            let before = load.before;
            let lo = load.lo;
            let hi = load.hi;
            let place = describe_position(before, lo, hi);
            let slots = if gives + takes > 0 { " slots" } else { "" };
            return format!("{id} has {before} {metric}, {place} its band {lo}..={hi}, {activity}{slots}");
        }
        let Some(band) = self.band(id) else { return format!("{id} owns {before} slots, {activity}") };
        let lo = band.lo;
        let hi = band.hi;
        let place = describe_position(before.into(), lo.into(), hi.into());
        format!("{id} owns {before} slots, {place} its band {lo}..={hi}, {activity}")
    }

    /// Returns one sentence for each hot slot (a slot with more load than any shard may hold) that `shard` ends up with
    /// or gives away.
    fn describe_hot_slots(&self, shard: &ShardId) -> Vec<String> {
        let source = |slot| self.plan.body.actions.iter().find(|action| action.kind.affects_slot(slot))?.kind.source();
        let mut lines = Vec::new();
        for (HotSlot { slot, shard: to, .. }, description) in self.hot_slots() {
            if to == shard {
                lines.push(format!("its slot {slot} alone has {description}: the shard keeps little other load"));
            } else if source(*slot) == Some(shard) {
                lines.push(format!("its slot {slot} alone has {description}: the slot moves to {to}"));
            }
        }
        lines
    }

    /// Lists the three shards that `shard` gives the most slots to, and the three that it receives the most from.
    fn describe_partners(&self, shard: &ShardId) -> Vec<String> {
        const SHOWN: usize = 3;
        let moves = self.plan.body.moves();
        let named = |other: Option<&ShardId>, slots: &SlotSet| {
            format!("{} {}", other.map_or("unassigned", ShardId::as_str), slots.len())
        };
        let given = moves.iter().filter(|pair| pair.from.as_ref() == Some(shard));
        let given: Vec<String> = given.map(|pair| named(Some(&pair.to), &pair.slots)).collect();
        let taken = moves.iter().filter(|pair| pair.to == *shard);
        let taken: Vec<String> = taken.map(|pair| named(pair.from.as_ref(), &pair.slots)).collect();
        let mut lines = Vec::new();
        for (activity, others) in [("gives to", given), ("receives from", taken)] {
            if others.is_empty() {
                continue;
            }
            let (shown, rest) = others.split_at(others.len().min(SHOWN));
            let more = match rest.len() {
                0 => String::new(),
                1 => " and another shard".to_owned(),
                more => format!(" and {}", plural(more, "other shard")),
            };
            lines.push(format!("it {activity}: {}{more}", shown.join(", ")));
        }
        lines
    }

    /// Explains why a shard gives or receives more slots than it needs to reach its own allowed range.
    fn explain_extra_moves(&self, change: &ShardChange) -> Option<String> {
        if self.plan.reverts.is_some() {
            return None;
        }
        if let Some((_, load)) = self.load(&change.id) {
            return self.explain_extra_load_moves(change, load);
        }
        let band = self.band(&change.id)?;
        let Transfers { gives, takes } = self.transfers(&change.id);
        let surplus = change.before.saturating_sub(band.hi);
        let deficit = band.lo.saturating_sub(change.before);
        let total_surplus = self.plan.body.certificate.surplus;
        let total_deficit = self.plan.body.certificate.deficit;
        let unowned = match self.plan.body.summary.assigned {
            0 => String::new(),
            slots => format!(" plus {slots} unassigned"),
        };
        if gives > surplus {
            let more = gives - surplus;
            Some(format!(
                "it gives {more} more than its surplus: the total deficit of {total_deficit} exceeds the total \
                 surplus of {total_surplus}{unowned}"
            ))
        } else if takes > deficit {
            let more = takes - deficit;
            Some(format!(
                "it receives {more} more than its deficit: the total surplus of {total_surplus}{unowned} exceeds the \
                 total deficit of {total_deficit}"
            ))
        } else {
            None
        }
    }

    /// Explains why a shard gives or receives slots although its load is already within its allowed range.
    fn explain_extra_load_moves(&self, change: &ShardChange, load: &ShardLoad) -> Option<String> {
        let Transfers { gives, takes } = self.transfers(&change.id);
        if gives + takes == 0 || !(load.lo..=load.hi).contains(&load.before) {
            return None;
        }
        let unowned = |action: &&Action| action.kind.source().is_none() && action.kind.target() == Some(&change.id);
        let unowned: usize = self.plan.body.actions.iter().filter(unowned).map(|action| action.kind.slots()).sum();
        if gives == 0 && takes as usize == unowned {
            return Some("it is within its band and receives only unassigned slots".to_owned());
        }
        // Name up to three shards that the plan takes exactly to their `min_slots` or `max_slots`.
        let ends_at_a_bound = |other: &&ShardChange| {
            let least = other.bounds.min_slots;
            let most = other.bounds.max_slots;
            other.after != other.before && [least, most].into_iter().flatten().any(|b| u32::from(b) == other.after)
        };
        let bound: Vec<String> =
            self.plan.body.shards.iter().filter(ends_at_a_bound).take(3).map(|s| s.id.to_string()).collect();
        Some(if bound.is_empty() {
            "it is within its band, but offsets the excess or deficit of other shards".to_owned()
        } else {
            format!("it is within its band, but compensates for the min_slots or max_slots of {}", bound.join(", "))
        })
    }

    /// Describes the shard's promotions and replica changes.
    fn describe_roles(&self, shard: &ShardId) -> Vec<String> {
        let body = &self.plan.body;
        let mut lines = Vec::new();
        for action in &body.actions {
            match &action.kind {
                ActionKind::Promote { shard: of, from, to } if of == shard => lines.push(format!(
                    "{to} becomes the primary of {shard} in place of {from} in action {}; this moves no slots",
                    action.id
                )),
                ActionKind::SetReplicaOf { node, shard: of } if of == shard => {
                    lines.push(format!("{node} becomes a replica of {shard} in action {}", action.id));
                }
                _ => {}
            }
        }
        lines
    }
}

fn describe_constraints(change: &ShardChange) -> String {
    let bounds = &change.bounds;
    let pinned: usize = bounds.pinned.iter().map(|range| range.count()).sum();
    let limits = [
        bounds.min_slots.map(|least| format!("min_slots {least}")),
        bounds.max_slots.map(|most| format!("max_slots {most}")),
        (pinned > 0).then(|| format!("{pinned} pinned slots")),
    ];
    let limits: Vec<String> = limits.into_iter().flatten().collect();
    if limits.is_empty() { String::new() } else { format!("; it is constrained by {}", limits.join(", ")) }
}

/// Says where `value` lies relative to the band `lo..=hi`, such as "5 above".
fn describe_position(value: u64, lo: u64, hi: u64) -> String {
    if value > hi {
        format!("{} above", value - hi)
    } else if value < lo {
        format!("{} below", lo - value)
    } else {
        "within".to_owned()
    }
}

/// The last sentence of an explanation.
impl Explainer<'_> {
    /// Returns a sentence that compares the plan's total slot moves with the lower bound for its goal. For a revert or
    /// a repair, the sentence says that the plan ignores balance.
    fn describe_bound(&self) -> String {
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

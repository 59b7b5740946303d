//! The sentences that explain what a plan does with one shard.
//!
//! A shard's *share* is its ideal slot count by weight, and its *band* is the range of slot counts, or of load, that
//! the goal allows it. Its *surplus* or *deficit* is how far it starts above or below that band.

use slotkeeper_core::domain::{
    Action, ActionKind, HotSlot, ShardChange, ShardId, ShardLoad, ShardState, SlotSet, plural,
};

use super::{Explainer, Transfers};

impl Explainer<'_> {
    /// Describes the shard's weight, its fair share, its allowed range of slots or load, and its `min_slots`,
    /// `max_slots` and pinned slots.
    pub(super) fn describe_share(&self, change: &ShardChange) -> String {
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
    pub(super) fn describe_counts(&self, change: &ShardChange) -> String {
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
            return format!("{id} is lost: all of its {before} slots are reassigned without their keys");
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
    pub(super) fn describe_hot_slots(&self, shard: &ShardId) -> Vec<String> {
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
    pub(super) fn describe_partners(&self, shard: &ShardId) -> Vec<String> {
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
    pub(super) fn explain_extra_moves(&self, change: &ShardChange) -> Option<String> {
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
    pub(super) fn describe_roles(&self, shard: &ShardId) -> Vec<String> {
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

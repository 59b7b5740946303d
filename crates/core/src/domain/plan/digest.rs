//! Computes the *digest* of a plan: a SHA-256 hash of everything that determines what the plan does.
//!
//! An approval names the digest, so what runs is what the reviewer saw. The plan is written field by field into a fixed
//! byte encoding, in which each list starts with its length. That encoding must not change between releases, or stored
//! approvals would no longer match their plans.

use std::collections::BTreeSet;

use crate::domain::digest::Encoder;
use crate::domain::{ActionKind, Digest, Goal, Intent, LoadMetric, Pace, Plan, SlotRange};

impl Digest {
    /// Hashes these parts of the plan:
    ///
    /// - its ID, and those of the plans that it replaces (`supersedes`) or undoes (`reverts`),
    /// - the `intent`, which is what the user asked for,
    /// - the `base`, which identifies the cluster state from which the plan was computed,
    /// - the driver and the node addresses,
    /// - the actions, and their `waves`, which are the groups that may run concurrently,
    /// - the names of the risks that a reviewer must acknowledge, the limits and the approval policy.
    ///
    /// Estimates, author and timestamps are excluded. `PlanDiff`, which shows a reviewer how two plans differ, must
    /// show every field that is hashed.
    #[must_use]
    pub fn of_plan(plan: &Plan) -> Self {
        let mut bytes = Encoder::new("slotkeeper.plan");
        bytes.text(plan.id.as_str());
        bytes.text(plan.supersedes.as_ref().map_or("", |id| id.as_str()));
        bytes.text(plan.reverts.as_ref().map_or("", |id| id.as_str()));
        bytes.goal(plan.intent.goal);
        for list in [&plan.intent.add, &plan.intent.reweight] {
            bytes.number(list.len());
            for (shard, weight) in list {
                bytes.text(shard.as_str());
                bytes.number(weight.get());
            }
        }
        bytes.number(plan.intent.drain.len());
        plan.intent.drain.iter().for_each(|shard| bytes.text(shard.as_str()));
        bytes.text(&plan.intent.reason);
        bytes.text(plan.base.cluster_id.as_str());
        bytes.number(plan.base.version.generation.0);
        bytes.number(plan.base.version.epoch.0);
        bytes.raw(&plan.base.fingerprint.0);
        bytes.text(plan.driver.as_str());
        bytes.number(plan.nodes.len());
        for (shard, nodes) in &plan.nodes {
            bytes.text(shard.as_str());
            bytes.number(nodes.len());
            for node in nodes {
                bytes.text(node.id.as_str());
                bytes.text(&node.address.to_string());
            }
        }
        bytes.number(plan.body.actions.len());
        for action in &plan.body.actions {
            bytes.number(action.id.0);
            bytes.action(&action.kind);
        }
        bytes.number(plan.body.waves.len());
        for wave in &plan.body.waves {
            bytes.number(wave.len());
            for id in wave {
                bytes.number(id.0);
            }
        }
        let acks = plan.checks.iter().filter(|check| check.needs_ack);
        let acks: BTreeSet<&str> = acks.map(|check| check.name.as_str()).collect();
        bytes.number(acks.len());
        for name in acks {
            bytes.text(name);
        }
        let limits = &plan.limits;
        bytes.number(limits.moves_per_source);
        bytes.number(limits.moves_per_target);
        bytes.number(limits.slots_per_move);
        bytes.optional(limits.slots_per_second.map(u64::from));
        bytes.optional(limits.bytes_per_second);
        bytes.number(limits.overlap_ms);
        bytes.number(plan.approvals_required);
        bytes.number(u8::from(plan.author_may_approve));
        // Optional fields come last and are omitted when empty, so they do not affect the digest of a plan that does
        // not use them. A new field must be added in the same way, after a label of its own.
        if !limits.windows.is_empty() {
            bytes.text("windows");
            bytes.number(limits.windows.len());
            limits.windows.iter().for_each(|window| bytes.text(&window.to_string()));
        }
        if limits.pace != Pace::Normal {
            bytes.text("pace");
            bytes.text(limits.pace.as_str());
        }
        if !plan.tokens_may_approve {
            bytes.text("approval by people");
        }
        bytes.optional_intent(&plan.intent);
        Self(bytes.finish())
    }
}

impl Encoder {
    /// Writes the parts of the request that most plans lack. Each is omitted if unset, and otherwise follows its name.
    fn optional_intent(&mut self, intent: &Intent) {
        if intent.shutdown {
            self.text("shutdown");
        }
        if intent.switchover {
            self.text("switchover");
        }
        if let Some(roll) = &intent.roll {
            self.text("roll");
            self.text(roll);
        }
        if let Some(scope) = &intent.scope {
            self.text("scope");
            self.number(scope.len());
            for (shard, resize) in scope {
                self.text(shard.as_str());
                self.text(resize.as_str());
            }
        }
        if let Some(named) = &intent.move_slots {
            self.text("move_slots");
            self.text(named.to.as_str());
            self.ranges(&named.ranges);
        }
        if !intent.remove.is_empty() {
            self.text("remove");
            self.number(intent.remove.len());
            intent.remove.iter().for_each(|node| self.text(node.as_str()));
        }
    }

    fn optional(&mut self, number: Option<u64>) {
        self.number(u8::from(number.is_some()));
        self.number(number.unwrap_or(0));
    }

    fn ranges(&mut self, ranges: &[SlotRange]) {
        self.number(ranges.len());
        for range in ranges {
            self.number(range.first().get());
            self.number(range.last().get());
        }
    }

    /// Writes every goal as three numbers: a tag for its kind, its parameter and its tolerance, with 0 where it has
    /// none.
    fn goal(&mut self, goal: Goal) {
        let (kind, value, tolerance) = match goal {
            Goal::Balance { tolerance } => (1_u8, 0, tolerance.0),
            Goal::DrainOnly => (2, 0, 0),
            Goal::Budget { max_moves } => (3, max_moves, 0),
            Goal::BalanceLoad { metric, tolerance } => {
                let metric = match metric {
                    LoadMetric::Keys => 1,
                    LoadMetric::Bytes => 2,
                    LoadMetric::Ops => 3,
                };
                (4, metric, tolerance.0)
            }
        };
        self.number(kind);
        self.number(value);
        self.number(tolerance);
    }

    /// Writes every action as a tag for its kind, two names and its slot ranges, with empty values where it has none.
    /// Two kinds have one more field.
    fn action(&mut self, kind: &ActionKind) {
        let (tag, from, to) = match kind {
            ActionKind::MoveSlots { from, to, .. } => (1_u8, from.as_str(), to.as_str()),
            ActionKind::AssignSlots { from, to, .. } => (2, from.as_ref().map_or("", |f| f.as_str()), to.as_str()),
            ActionKind::Promote { from, to, .. } => (3, from.as_str(), to.as_str()),
            ActionKind::SetReplicaOf { node, shard } => (4, node.as_str(), shard.as_str()),
            ActionKind::RepairSlot { owner, .. } => (5, "", owner.as_str()),
            ActionKind::RepairNode { node, repair } => (6, node.as_str(), repair.as_str()),
            ActionKind::Join { node, replica_of } => (7, node.as_str(), replica_of.as_ref().map_or("", |s| s.as_str())),
            ActionKind::Remove { node } => (8, node.as_str(), ""),
        };
        self.number(tag);
        self.text(from);
        self.text(to);
        self.ranges(kind.ranges());
        match kind {
            ActionKind::Promote { shard, .. } => self.text(shard.as_str()),
            ActionKind::RepairSlot { slot, .. } => self.number(slot.get()),
            _ => {}
        }
    }
}

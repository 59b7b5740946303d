//! Computes the digest of a plan: a SHA-256 hash of everything that determines what the plan does.
//!
//! An approval names the digest, so what runs is what the reviewer saw. The plan is written field by field into a fixed
//! byte encoding, in which each list starts with its length. That encoding must not change between releases, or stored
//! approvals would no longer match their plans.

use std::collections::BTreeSet;

use crate::domain::digest::Encoder;
use crate::domain::{ActionKind, Base, Digest, Goal, Intent, Limits, LoadMetric, Pace, Plan, PlanBody, SlotRange};

impl Digest {
    /// Hashes everything that determines what the plan does, and who must approve it.
    ///
    /// Estimates, author and timestamps are excluded. `PlanDiff`, which shows a reviewer how two plans differ, must
    /// show every field that is hashed.
    #[must_use]
    pub fn of_plan(plan: &Plan) -> Self {
        let mut bytes = Encoder::new("slotkeeper.plan");
        bytes.text(plan.id.as_str());
        bytes.text(plan.supersedes.as_ref().map_or("", |id| id.as_str()));
        bytes.text(plan.reverts.as_ref().map_or("", |id| id.as_str()));
        bytes.intent(&plan.intent);
        bytes.base(&plan.base);
        bytes.text(plan.driver.as_str());
        bytes.nodes(plan);
        bytes.actions_and_waves(&plan.body);
        bytes.required_acks(plan);
        bytes.limits(&plan.limits);
        bytes.number(plan.approvals_required);
        bytes.number(u8::from(plan.author_may_approve));
        // Optional fields come last and are omitted when empty, so they do not affect the digest of a plan that does
        // not use them. A new field must be added in the same way, after a label of its own.
        bytes.optional_limits(&plan.limits);
        if !plan.tokens_may_approve {
            bytes.text("approval by people");
        }
        bytes.optional_intent(&plan.intent);
        Self(bytes.finish())
    }
}

impl Encoder {
    fn intent(&mut self, intent: &Intent) {
        self.goal(intent.goal);
        for list in [&intent.add, &intent.reweight] {
            self.number(list.len());
            for (shard, weight) in list {
                self.text(shard.as_str());
                self.number(weight.get());
            }
        }
        self.number(intent.drain.len());
        intent.drain.iter().for_each(|shard| self.text(shard.as_str()));
        self.text(&intent.reason);
    }

    fn base(&mut self, base: &Base) {
        self.text(base.cluster_id.as_str());
        self.number(base.version.generation.0);
        self.number(base.version.epoch.0);
        self.raw(&base.fingerprint.0);
    }

    fn nodes(&mut self, plan: &Plan) {
        self.number(plan.nodes.len());
        for (shard, nodes) in &plan.nodes {
            self.text(shard.as_str());
            self.number(nodes.len());
            for node in nodes {
                self.text(node.id.as_str());
                self.text(&node.address.to_string());
            }
        }
    }

    fn actions_and_waves(&mut self, body: &PlanBody) {
        self.number(body.actions.len());
        for action in &body.actions {
            self.number(action.id.0);
            self.action(&action.kind);
        }
        self.number(body.waves.len());
        for wave in &body.waves {
            self.number(wave.len());
            for id in wave {
                self.number(id.0);
            }
        }
    }

    fn required_acks(&mut self, plan: &Plan) {
        let acks = plan.checks.iter().filter(|check| check.needs_ack);
        let acks: BTreeSet<&str> = acks.map(|check| check.name.as_str()).collect();
        self.number(acks.len());
        for name in acks {
            self.text(name);
        }
    }

    fn limits(&mut self, limits: &Limits) {
        self.number(limits.moves_per_source);
        self.number(limits.moves_per_target);
        self.number(limits.slots_per_move);
        self.optional(limits.slots_per_second.map(u64::from));
        self.optional(limits.bytes_per_second);
        self.number(limits.overlap_ms);
    }

    fn optional_limits(&mut self, limits: &Limits) {
        if !limits.windows.is_empty() {
            self.text("windows");
            self.number(limits.windows.len());
            limits.windows.iter().for_each(|window| self.text(&window.to_string()));
        }
        if limits.pace != Pace::Normal {
            self.text("pace");
            self.text(limits.pace.as_str());
        }
    }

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

//! Compares two plans, so that a reviewer who knows one need only read what differs in the other.
//!
//! Slot moves are compared slot by slot, and everything else as named fields with text values, such as `pace: gentle`.
//! The result must show every difference that changes a plan's digest.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use serde::{Deserialize, Serialize};

use super::MoveView;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{
    ActionKind, Base, CheckLevel, Goal, Intent, Limits, NodeId, PairMove, Plan, PlanBody, PlanId, ShardId, ShardState,
    SlotSet, Weight, format_millis, is_generated_id, is_redis_id, plural,
};

/// The name of the field that says which earlier plan a plan replaces.
const SUPERSEDES: &str = "supersedes";

/// A property in which two plans differ, other than their slot moves. The wording may change between versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FieldDiff {
    /// The property, such as `windows` or `nodes of shard a`.
    pub field: String,
    /// Its value in the first plan, or `null` if it has none there.
    pub first: Option<String>,
    /// Its value in the second plan, or `null` if it has none there.
    pub second: Option<String>,
}

/// A shard's final slot count under each plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardCount {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub shard: ShardId,
    /// Slot count after the first plan, or `null` if that plan does not include the shard.
    pub first: Option<u32>,
    /// Slot count after the second plan, or `null` if that plan does not include the shard.
    pub second: Option<u32>,
}

/// The differences between two plans. They include everything that the digest covers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlanDiff {
    /// The first plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub first: PlanId,
    /// The second plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::NameSchema))]
    pub second: PlanId,
    /// Differences in addresses, limits, time windows, checks, actions on nodes and all other properties.
    pub fields: Vec<FieldDiff>,
    /// Moves that only the first plan contains.
    pub only_in_first: Vec<MoveView>,
    /// Moves that only the second plan contains.
    pub only_in_second: Vec<MoveView>,
    /// Shards whose final slot counts differ.
    pub shards: Vec<ShardCount>,
}

impl PlanDiff {
    /// Compares two plans.
    #[must_use]
    pub fn between(first: &Plan, second: &Plan) -> Self {
        let only_in_first = only_in(first, second);
        let only_in_second = only_in(second, first);
        let mut fields = compare_fields(first, second);
        // Plans with the same moves can still run them in another order. If the moves differ, so does the order, and
        // reporting that would add nothing.
        if only_in_first.is_empty() && only_in_second.is_empty() {
            fields.extend(compare_schedules(&first.body, &second.body));
        }
        Self {
            first: first.id.clone(),
            second: second.id.clone(),
            fields,
            only_in_first,
            only_in_second,
            shards: compare_slot_counts(&first.body, &second.body),
        }
    }
}

/// Returns the moves in `plan` that are not in `other`, compared by source, target and slot.
fn only_in(plan: &Plan, other: &Plan) -> Vec<MoveView> {
    let other_moves = other.body.moves();
    let mut moves = Vec::new();
    for pair in plan.body.moves() {
        let same = other_moves.iter().find(|other| (&other.from, &other.to) == (&pair.from, &pair.to));
        let slots: SlotSet =
            pair.slots.iter().filter(|&slot| same.is_none_or(|other| !other.slots.contains(slot))).collect();
        if !slots.is_empty() {
            moves.push(MoveView::from(PairMove { slots, ..pair }));
        }
    }
    moves
}

fn compare_fields(first: &Plan, second: &Plan) -> Vec<FieldDiff> {
    let [old, new] = [first, second].map(Fields::of);
    // If the second plan replaces the first, that is why they are compared, and no difference worth showing.
    let is_successor = second.supersedes.as_ref() == Some(&first.id);
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let mut differences = Vec::new();
    for key in keys {
        let diff = FieldDiff { field: key.name.clone(), first: old.get(key), second: new.get(key) };
        let is_expected = is_successor && key.name == SUPERSEDES;
        if diff.first != diff.second && !is_expected {
            differences.push(diff);
        }
    }
    differences
}

fn compare_slot_counts(first: &PlanBody, second: &PlanBody) -> Vec<ShardCount> {
    let mut counts: BTreeMap<&ShardId, ShardCount> = BTreeMap::new();
    let absent = |shard: &ShardId| ShardCount { shard: shard.clone(), first: None, second: None };
    for shard in &first.shards {
        counts.entry(&shard.id).or_insert_with(|| absent(&shard.id)).first = Some(shard.after);
    }
    for shard in &second.shards {
        counts.entry(&shard.id).or_insert_with(|| absent(&shard.id)).second = Some(shard.after);
    }
    counts.into_values().filter(|count| count.first != count.second).collect()
}

/// Returns the first action or wave in which two plans with the same moves differ.
fn compare_schedules(first: &PlanBody, second: &PlanBody) -> Option<FieldDiff> {
    let actions = find_difference(&first.actions, &second.actions).map(|index| {
        let [first, second] = [first, second].map(|body| {
            let action = body.actions.get(index)?;
            Some(format!("{}: {}", action.id, action.kind))
        });
        FieldDiff { field: "first different action".to_owned(), first, second }
    });
    actions.or_else(|| {
        let index = find_difference(&first.waves, &second.waves)?;
        let [first, second] = [first, second].map(|body| {
            let ids: Vec<String> = body.waves.get(index)?.iter().map(ToString::to_string).collect();
            Some(format!("wave {}: {}", index + 1, ids.join(", ")))
        });
        Some(FieldDiff { field: "first different wave".to_owned(), first, second })
    })
}

fn find_difference<T: PartialEq>(first: &[T], second: &[T]) -> Option<usize> {
    (0..first.len().max(second.len())).find(|&index| first.get(index) != second.get(index))
}

/// The groups of fields, in the order in which a diff lists them. `Intent` is what the user has asked for, `Checks` are
/// the safety checks, `Review` has the rules for approval, and `Base` is the cluster state that the plan was made for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Group {
    Nodes,
    Actions,
    Intent,
    Limits,
    Checks,
    Review,
    Base,
}

/// Identifies a field. Keys sort in the order in which a diff lists them.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FieldKey {
    group: Group,
    pub(super) name: String,
}

/// The properties of one plan, by group and name. Each has a list of values, and an empty list counts as no value.
#[derive(Default)]
pub(super) struct Fields(BTreeMap<FieldKey, Vec<String>>);

impl Fields {
    pub(super) fn of(plan: &Plan) -> Self {
        // The patterns list every field, so that the compiler asks about each new one. The digest does not cover the
        // author and the times, and `PlanDiff` has fields of its own for the IDs.
        let Plan {
            id: _,
            supersedes,
            reverts,
            intent,
            base: Base { cluster_id, version, fingerprint },
            driver,
            nodes,
            body,
            checks,
            limits,
            approvals_required,
            author_may_approve,
            tokens_may_approve,
            author: _,
            created_at: _,
            expires_at: _,
        } = plan;
        let mut fields = Self::default();
        for (shard, nodes) in nodes {
            // Another Redis ID at the same address is another server, but the number in `node-N` means nothing.
            let nodes = nodes.iter().map(|node| match node.id.as_str() {
                id if is_generated_id(id) && !is_redis_id(id) => node.address.to_string(),
                id => format!("{id} at {}", node.address),
            });
            fields.add(Group::Nodes, format_args!("nodes of shard {shard}"), nodes);
        }
        fields.add_shards(body);
        fields.add_actions(plan);
        fields.add_intent(intent);
        fields.add(Group::Intent, "reverts", reverts);
        fields.add(Group::Intent, "driver", [driver.as_str()]);
        fields.add_limits(limits);
        for check in checks.iter().filter(|check| check.needs_ack || check.level != CheckLevel::Ok) {
            let level = if check.level == CheckLevel::Fail { "fails" } else { "warns" };
            let ack = if check.needs_ack { ", needs an acknowledgement" } else { "" };
            fields.add(Group::Checks, format_args!("check {}", check.name), [format!("{level}{ack}: {}", check.text)]);
        }
        fields.add(Group::Review, "approvals required", [approvals_required]);
        fields.add(Group::Review, "author may approve", [if *author_may_approve { "yes" } else { "no" }]);
        fields.add(Group::Review, "tokens may approve", [if *tokens_may_approve { "yes" } else { "no" }]);
        fields.add(Group::Base, SUPERSEDES, supersedes);
        fields.add(Group::Base, "base cluster", [cluster_id]);
        fields.add(Group::Base, "base generation", [version.generation]);
        fields.add(Group::Base, "base epoch", [version.epoch]);
        fields.add(Group::Base, "base fingerprint", [fingerprint]);
        fields
    }

    fn add(&mut self, group: Group, field: impl Display, values: impl IntoIterator<Item = impl Display>) {
        let values = values.into_iter().map(|value| value.to_string());
        self.0.entry(FieldKey { group, name: field.to_string() }).or_default().extend(values);
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &FieldKey> {
        self.0.keys()
    }

    pub(super) fn get(&self, key: &FieldKey) -> Option<String> {
        self.0.get(key).filter(|values| !values.is_empty()).map(|values| values.join(", "))
    }

    /// Adds the shard settings that differ from their defaults.
    fn add_shards(&mut self, body: &PlanBody) {
        for shard in &body.shards {
            let bounds = &shard.bounds;
            let settings = [
                (shard.weight != Weight::ONE).then(|| format!("weight {}", shard.weight.get())),
                (shard.state == ShardState::Draining).then(|| "draining".to_owned()),
                bounds.min_slots.map(|slots| format!("at least {}", plural(slots, "slot"))),
                bounds.max_slots.map(|slots| format!("at most {}", plural(slots, "slot"))),
            ];
            let pinned = bounds.pinned.iter().map(|range| format!("pinned {range}"));
            let settings = settings.into_iter().flatten().chain(pinned);
            self.add(Group::Intent, format_args!("settings of shard {}", shard.id), settings);
        }
    }

    /// Adds the actions other than slot moves.
    fn add_actions(&mut self, plan: &Plan) {
        let addresses: BTreeMap<_, _> = plan.nodes.values().flatten().map(|node| (&node.id, &node.address)).collect();
        let name = |node: &NodeId| addresses.get(node).map_or_else(|| node.to_string(), ToString::to_string);
        let mut assigned = SlotSet::new();
        for action in &plan.body.actions {
            let (field, value) = match &action.kind {
                ActionKind::MoveSlots { .. } => continue,
                ActionKind::AssignSlots { ranges, .. } => {
                    for range in ranges {
                        assigned.insert_range(*range);
                    }
                    continue;
                }
                ActionKind::Join { node, replica_of: None } => ("join", name(node)),
                ActionKind::Join { node, replica_of: Some(shard) } => {
                    ("join", format!("{} as a replica of shard {shard}", name(node)))
                }
                ActionKind::Remove { node } => ("remove", name(node)),
                ActionKind::Promote { from, to, .. } => ("promote", format!("{} in place of {}", name(to), name(from))),
                ActionKind::SetReplicaOf { node, shard } => {
                    ("move replica", format!("{} to shard {shard}", name(node)))
                }
                ActionKind::RepairNode { node, repair } => (repair.as_str(), name(node)),
                ActionKind::RepairSlot { slot, owner } => ("repair slot", format!("{slot} at shard {owner}")),
            };
            self.add(Group::Actions, field, [value]);
        }
        self.add(Group::Actions, "assign without keys", assigned.ranges());
    }

    fn add_intent(&mut self, intent: &Intent) {
        let Intent { goal, scope, move_slots, add, drain, remove, shutdown, reweight, reason, switchover, roll } =
            intent;
        let goal = match *goal {
            // A `scope` is set if the user has asked for no rebalance. It lists the shards that grow or shrink, and the
            // plan balances only those.
            Goal::EXACT_BALANCE if scope.is_some() => "move only what the changes need".to_owned(),
            Goal::Balance { tolerance } => format!("balance slots within {}%", tolerance.percent()),
            Goal::DrainOnly => "only empty the draining shards".to_owned(),
            Goal::Budget { max_moves } => format!("balance slots with {}", plural(max_moves, "move")),
            Goal::BalanceLoad { metric, tolerance } => {
                format!("balance {} within {}%", metric.as_str(), tolerance.percent())
            }
        };
        let weighted = |(shard, weight): &(ShardId, Weight)| format!("{shard}={}", weight.get());
        self.add(Group::Intent, "goal", [goal]);
        self.add(Group::Intent, "add", add.iter().map(weighted));
        self.add(Group::Intent, "drain", drain);
        self.add(Group::Intent, "remove from the topology", remove);
        let resizes = scope.iter().flatten().map(|(shard, resize)| format!("{shard} {}", resize.as_str()));
        self.add(Group::Intent, "scope", resizes);
        if let Some(named) = move_slots {
            self.add(Group::Intent, format_args!("slots named for shard {}", named.to), &named.ranges);
        }
        self.add(Group::Intent, "reweight", reweight.iter().map(weighted));
        self.add(Group::Intent, "reason", Some(reason).filter(|reason| !reason.is_empty()));
        self.add(Group::Intent, "switchover", switchover.then_some("only promotes replicas"));
        self.add(Group::Intent, "shutdown", shutdown.then_some("stops the removed servers"));
        // This names the roll for which the plan changes primaries.
        self.add(Group::Intent, "roll", roll);
    }

    fn add_limits(&mut self, limits: &Limits) {
        let Limits {
            moves_per_source,
            moves_per_target,
            slots_per_move,
            slots_per_second,
            bytes_per_second,
            overlap_ms,
            pace,
            windows,
        } = limits;
        self.add(Group::Limits, "moves per source", [moves_per_source]);
        self.add(Group::Limits, "moves per target", [moves_per_target]);
        self.add(Group::Limits, "slots per move", [slots_per_move]);
        self.add(Group::Limits, "slots per second", slots_per_second);
        self.add(Group::Limits, "bytes per second", bytes_per_second);
        self.add(Group::Limits, "overlap", [format_millis(*overlap_ms)]);
        self.add(Group::Limits, "pace", [pace.as_str()]);
        self.add(Group::Limits, "windows", windows);
    }
}

//! The JSON form of a finding: a check of a plan, drift, or a risk that the cluster has without any plan.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::RemedyView;
#[cfg(feature = "openapi")]
use super::schema;
use crate::domain::{Address, Check, CheckLevel, Condition, FindingCode, NodeId, Plan, Remedy, ShardId, SlotRange};

/// A check of a plan, a difference between the data nodes and the slot table, or a standing risk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FindingView {
    /// A stable code, such as `open-slot`. Approvers acknowledge a warning by its code. Later releases may add codes.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub code: FindingCode,
    /// Severity. Drift has the level `fail`.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::check_level))]
    pub level: CheckLevel,
    /// What was found. The wording may change between versions.
    #[serde(default)]
    pub message: String,
    /// IDs of the affected nodes. A finding about a shard has its primary.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::NameSchema>))]
    pub nodes: Vec<NodeId>,
    /// What resolves the finding, or `null` if nothing is needed or known.
    pub remedy: Option<RemedyView>,
    /// The first node's condition, for the codes `unreachable`, `other-node` and `unhealthy-node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::condition))]
    pub condition: Option<Condition>,
    /// For drift, the first node's shard, or the shard that should own the slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<schema::NameSchema>))]
    pub shard: Option<ShardId>,
    /// For drift, the affected slots.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::SlotPairSchema>))]
    pub ranges: Vec<SlotRange>,
    /// Opaque identifiers of the causes and nodes that an acknowledgement covers. Another one prevents the start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub risks: Vec<String>,
    /// Whether an approver must acknowledge the finding.
    #[serde(default)]
    pub needs_ack: bool,
}

impl FindingView {
    /// Creates a finding without details.
    #[must_use]
    pub const fn new(code: FindingCode, level: CheckLevel, message: String) -> Self {
        Self {
            code,
            level,
            message,
            nodes: Vec::new(),
            remedy: None,
            condition: None,
            shard: None,
            ranges: Vec::new(),
            risks: Vec::new(),
            needs_ack: false,
        }
    }

    /// Converts a check. Its remedy has no choices, because those are requests to a controller.
    #[must_use]
    pub fn of_check(check: &Check, names: &NodeNames) -> Self {
        Self {
            nodes: names.resolve(&check.nodes),
            remedy: check.remedy.as_deref().map(RemedyView::without_choices),
            risks: check.risks.iter().map(ToString::to_string).collect(),
            needs_ack: check.needs_ack,
            ..Self::new(check.name, check.level, check.text.clone())
        }
    }

    /// Converts the checks of a plan.
    #[must_use]
    pub fn list(plan: &Plan) -> Vec<Self> {
        let mut names = NodeNames::default();
        if plan.checks.iter().any(|check| !check.nodes.is_empty()) {
            names.add_plan(plan);
        }
        plan.checks.iter().map(|check| Self::of_check(check, &names)).collect()
    }

    /// Returns what the operator can do, if that is known. If this release cannot parse the remedy of a newer one, the
    /// result is `Remedy::Newer`, which has only the hint.
    #[must_use]
    pub fn remedy(&self) -> Option<Remedy> {
        let remedy = self.remedy.as_ref()?;
        Some(remedy.data.clone().unwrap_or_else(|| Remedy::Newer(remedy.hint.clone())))
    }

    /// Returns the most specific name of the problem: the node's condition if there is one, or else the code.
    #[must_use]
    pub fn label(&self) -> &str {
        self.condition.map_or(self.code.as_str(), |condition| condition.as_str())
    }
}

/// The IDs of nodes by the names that findings have for them. A check names a node by its ID, its address or its
/// shard's ID.
#[derive(Debug, Default)]
pub struct NodeNames {
    by_node: BTreeMap<String, NodeId>,
    by_shard: BTreeMap<String, NodeId>,
}

impl NodeNames {
    /// Adds a node, which replaces any other at its address.
    pub fn add_node(&mut self, id: &NodeId, address: &Address) {
        self.by_node.insert(id.to_string(), id.clone());
        self.by_node.insert(address.to_string(), id.clone());
    }

    /// Adds a shard, which stands for its primary.
    pub fn add_shard(&mut self, id: &ShardId, primary: &NodeId) {
        self.by_shard.insert(id.to_string(), primary.clone());
    }

    /// Adds the nodes and shards of a plan, as they were when it was proposed.
    pub fn add_plan(&mut self, plan: &Plan) {
        for (shard, nodes) in &plan.nodes {
            for node in nodes {
                self.add_node(&node.id, &node.address);
            }
            if let Some(primary) = nodes.first() {
                self.add_shard(shard, &primary.id);
            }
        }
    }

    /// Returns each named node once. Keeps the ID of an unknown node, but leaves out an unknown address.
    #[must_use]
    pub fn resolve(&self, names: &[String]) -> Vec<NodeId> {
        let mut seen = BTreeSet::new();
        let mut ids = Vec::new();
        for name in names {
            let known = self.by_node.get(name).or_else(|| self.by_shard.get(name));
            let Some(id) = known.cloned().or_else(|| name.parse().ok()) else { continue };
            if seen.insert(id.clone()) {
                ids.push(id);
            }
        }
        ids
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::domain::Finding;

    #[test]
    fn check_has_its_code_nodes_and_remedy() {
        let mut names = NodeNames::default();
        names.add_node(&"a".parse().unwrap(), &"h:1".parse().unwrap());
        names.add_shard(&"s".parse().unwrap(), &"b".parse().unwrap());
        let view = |finding: Finding| json!(FindingView::of_check(&finding.into(), &names));

        let volatile = view(Finding::Volatile(["h:1", "s", "a", "gone:1"].map(str::to_owned).into()));
        assert_eq!(volatile["code"], "durability");
        assert_eq!(volatile["nodes"], json!(["a", "b"]));
        assert!(volatile["remedy"].is_null());
        assert_eq!(view(Finding::ShareMissed { slots: 9, is_above: true })["remedy"]["kind"], "rebalance");
    }
}

//! The acknowledgements for what a repair does with keys that clients cannot read.

use slotkeeper_core::domain::{Check, CheckName, NodeRepair, PlanBody, Risk, plural};

use super::facts::Facts;
use super::format_list;

pub(super) fn findings(body: &PlanBody, facts: &Facts) -> impl Iterator<Item = Check> {
    [new_identities(facts), stray_keys(body, facts)].into_iter().flatten()
}

fn new_identities(facts: &Facts) -> Option<Check> {
    let servers = facts.returning.iter().filter_map(|id| facts.nodes.get(id));
    let names: Vec<String> = servers.map(|node| format!("{} ({})", node.address, plural(node.keys, "key"))).collect();
    let text = format!(
        "the plan takes in {} as a node that has lost its ID or its peers; make sure that the server and its keys belong \
         to this cluster",
        format_list(names.iter().map(String::as_str))
    );
    let risks = facts.returning.iter().cloned().map(Risk::NewIdentity);
    (!names.is_empty()).then(|| Check::ack(CheckName::NewIdentity, text).with_risks(risks))
}

fn stray_keys(body: &PlanBody, facts: &Facts) -> Option<Check> {
    let repairs = body.node_repairs().filter(|(repair, _)| repair.clears_keys());
    let holders: Vec<_> = repairs.filter_map(|(repair, id)| Some((repair, id, facts.nodes.get(id)?))).collect();
    let names: Vec<String> =
        holders.iter().map(|(.., node)| format!("{} on {}", plural(node.stray_keys, "key"), node.address)).collect();
    let names = format_list(names.iter().map(String::as_str));
    if holders.first()?.0 == NodeRepair::DiscardKeys {
        let text = format!("the plan deletes {names}, which clients cannot read and which may be the only copies");
        let risks = holders.iter().map(|(_, id, node)| Risk::DiscardedKeys((*id).clone(), node.foreign_slots.ranges()));
        return Some(Check::ack(CheckName::DiscardKeys, text).with_risks(risks));
    }
    let text = format!(
        "clients cannot read {names}; the plan moves such keys to the owners of their slots, which brings back any that \
         clients have deleted there; a repair with --discard-stray-keys deletes them instead"
    );
    let risks = holders.iter().map(|(_, id, _)| Risk::CollectedKeys((*id).clone()));
    Some(Check::ack(CheckName::StrayKeys, text).with_risks(risks))
}

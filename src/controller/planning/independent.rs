//! Decides how a repair or a switchover relates to the cluster's open plans.

use slotkeeper_core::domain::{Plan, PlanId, PrincipalName};

use crate::controller::{Cluster, ControlError, Propose};

/// Returns whether the plan for `propose` waits and runs beside the other plans. The other drivers have no repair and
/// no maintenance, and a cache failover must be able to replace the only unfinished plan.
pub const fn is_independent(cluster: &Cluster, propose: &Propose) -> bool {
    is_repair_or_switchover(propose) && cluster.driver.capabilities().observes_nodes
}

const fn is_repair_or_switchover(propose: &Propose) -> bool {
    propose.repair || propose.switchover.is_some()
}

/// Returns the plan that the plan for `propose` supersedes. Unless the request names one, an independent plan
/// supersedes only its author's earlier plan of the same kind.
///
/// # Errors
/// Fails if a switchover would have to supersede the plan of another principal.
pub fn find_superseded(
    cluster: &Cluster,
    propose: &Propose,
    author: &PrincipalName,
) -> Result<Option<PlanId>, ControlError> {
    if propose.supersedes.is_some() {
        return Ok(propose.supersedes.clone());
    }
    if is_independent(cluster, propose) {
        let is_same_kind = |plan: &Plan| if propose.repair { plan.body.is_repair() } else { plan.intent.switchover };
        let mut own = cluster.open_plans().map(|open| &open.plan).filter(|plan| plan.author.name == *author);
        let earlier = own.find(|plan| is_same_kind(plan) && !is_for_maintenance(cluster, plan));
        return Ok(earlier.map(|plan| plan.id.clone()));
    }
    let Some(open) = cluster.open_plan().map(|open| &open.plan) else { return Ok(None) };
    if is_repair_or_switchover(propose) && open.author.name != *author {
        return Err(refuse(open, &format!("the {} driver allows one open plan", cluster.driver.as_str())));
    }
    Ok(Some(open.id.clone()))
}

fn is_for_maintenance(cluster: &Cluster, plan: &Plan) -> bool {
    cluster.maintenance.iter().any(|maintenance| maintenance.plan.as_ref() == Some(&plan.id))
}

fn refuse(open: &Plan, cause: &str) -> ControlError {
    let Plan { id, author, .. } = open;
    let reason = format!("plan {id} of {} is open, and {cause}: run or withdraw it first", author.name);
    ControlError::PlanOpen { plan: Some(id.clone()), reason }
}

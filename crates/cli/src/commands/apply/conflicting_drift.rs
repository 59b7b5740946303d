//! Checks whether an interrupted *rollout* (the execution of a plan) still fits the servers, before `slotkeeper apply`
//! continues it. The evidence is *drift*: the differences between the servers and the recorded topology.

use slotkeeper_client::PlanHandle;
use slotkeeper_core::domain::{FindingCode, NodeState, SlotSet};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, FindingView, NodeView, RolloutAction};

use super::Apply;
use crate::error::CliError;

impl Apply<'_> {
    /// Returns the first drift that keeps the rollout from finishing. That is a change to the slots that the rollout
    /// has not made, or with `--lost`, a dead node that the rollout still counts on.
    pub(super) fn find_conflicting_drift(&self, handle: &PlanHandle) -> Result<Option<FindingView>, CliError> {
        let drift = self.api.call_while("checking the nodes", self.api.cluster.drift())?.drift;
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let actions = self.api.call(handle.rollout_in_full())?.actions;
        let repaired_slots = list_repaired_slots(&actions);
        for finding in drift {
            let node = nodes.iter().find(|node| finding.nodes.first() == Some(&node.id));
            let is_conflict = match finding.code {
                // An unreachable node may come back, unless the user says that it is lost.
                FindingCode::Unreachable => {
                    let is_already_lost = node.is_some_and(|node| node.state == NodeState::Lost);
                    self.args.lost && !is_already_lost
                }
                // A move that failed while its target was down has left its slots `IMPORTING` there. The rollout
                // retries that move.
                FindingCode::OpenSlot if is_within(&finding, &list_incoming_slots(&actions, node)) => false,
                // Ownership is affected if a slot has no owner, two owners or the wrong one, or is open.
                _ => finding.code.affects_ownership() && !is_within(&finding, &repaired_slots),
            };
            if is_conflict {
                return Ok(Some(finding));
            }
        }
        Ok(None)
    }
}

/// Returns the slots that `actions` repair. Drift in these slots is the reason for the rollout, not an obstacle.
fn list_repaired_slots(actions: &[RolloutAction]) -> SlotSet {
    let slots = actions.iter().filter_map(|action| match action.action.kind {
        ActionKindView::RepairSlot { slot, .. } => Some(slot),
        _ => None,
    });
    slots.collect()
}

/// Returns the slots that the unfinished ones of `actions` move to the shard of `node`.
fn list_incoming_slots(actions: &[RolloutAction], node: Option<&NodeView>) -> SlotSet {
    let shard = node.map(|node| &node.shard);
    let remaining = actions.iter().filter(|action| action.state != ActionStatus::Done);
    let incoming = remaining.filter_map(|action| match &action.action.kind {
        ActionKindView::MoveSlots { to, ranges, .. } if Some(to) == shard => Some(ranges),
        _ => None,
    });
    incoming.flatten().flat_map(|range| range.slots()).collect()
}

/// Returns whether every slot that `finding` is about is one of `slots`.
fn is_within(finding: &FindingView, slots: &SlotSet) -> bool {
    finding.ranges.iter().flat_map(|range| range.slots()).all(|slot| slots.contains(slot))
}

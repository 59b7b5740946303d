//! Checks that all primaries know the new owner of slots, and tells those that gossip has not reached.

use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{NodeId, Slot};
use tokio::time::Instant;

use super::{NOTIFY_MAX, SlotAssignment};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::setslot::{SetSlot, set_slot};

/// How long to wait for gossip to spread a slot's new owner before sending `CLUSTER SETSLOT NODE` to the other nodes.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);

impl SlotAssignment<'_> {
    /// Checks that the primaries in `others` see `target` as the owner of `slots` and no longer flag them as migrating
    /// or importing. The flags are not checked for the slots of a lost shard, because later `RepairSlot` actions of the
    /// plan clear them.
    ///
    /// After [`GOSSIP_TIMEOUT`], sends `SETSLOT NODE` to the primaries that have the wrong owner. If it were sent
    /// sooner, old gossip messages still in transit could undo it.
    pub(super) async fn check_propagated(
        &self,
        target: &NodeProbe,
        slots: &[Slot],
        others: Vec<NodeProbe>,
    ) -> Result<(), NodeError> {
        let mut lagging = Vec::new();
        for probe in others {
            let stale = |slot: &&Slot| probe.slot_state(**slot).owner.as_ref() != Some(&target.id);
            let stale: Vec<Slot> = slots.iter().filter(stale).take(NOTIFY_MAX).copied().collect();
            if !stale.is_empty() {
                lagging.push((probe, stale));
            } else if self.lost.is_none()
                && let Some((slot, flag)) = slots.iter().find_map(|slot| Some((slot, probe.slot_state(*slot).flag?)))
            {
                return Err(NodeError::Transient(format!("{} has slot {slot} open: {flag}", probe.node).into()));
            }
        }
        let Some((probe, stale)) = lagging.first() else { return Ok(()) };
        let reason = format!("{} has not learned that {} owns slot {}", probe.node, target.node, stale[0]);
        if self.propagation_started.get_or_init(Instant::now).elapsed() > GOSSIP_TIMEOUT {
            join_all(lagging.iter().map(|(probe, stale)| self.notify_owner(probe, &target.id, stale))).await;
        }
        Err(NodeError::Transient(reason.into()))
    }

    /// Notifies a primary of the owner of `slots`.
    pub(super) async fn notify_owner(
        &self,
        server: &NodeProbe,
        owner: &NodeId,
        slots: &[Slot],
    ) -> Result<(), NodeError> {
        self.execute(server, slots.iter().map(|slot| set_slot(*slot, SetSlot::Node(owner))).collect()).await
    }
}

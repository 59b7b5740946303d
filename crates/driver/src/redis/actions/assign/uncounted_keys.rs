//! Finds keys that a node has in a slot although it reports a count of zero.
//!
//! Redis 8.4 and later count keys only in slots that they own or import. Keys can remain in other slots after a
//! failover during a migration, or after `SETSLOT STABLE` was sent manually. Such a slot must be set to `IMPORTING` to
//! be counted.

use futures::future::join_all;
use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::Slot;

use super::SlotAssignment;
use crate::redis::probe::{NodeError, NodeProbe, has_keys};
use crate::redis::setslot::{SetSlot, set_slot};

impl SlotAssignment<'_> {
    /// Returns one of `others` that has such keys in one of `slots`, and leaves that slot `IMPORTING` there. `target`
    /// is the primary that is to own the slots.
    pub(super) async fn find_uncounted_keys<'s>(
        &self,
        others: &'s [NodeProbe],
        slots: &[Slot],
        target: &NodeProbe,
    ) -> Result<Option<(&'s NodeProbe, Slot)>, NodeError> {
        let found = join_all(others.iter().map(|other| self.open_and_count(other, slots, target))).await;
        for (other, found) in others.iter().zip(found) {
            if let Some(slot) = found? {
                return Ok(Some((other, slot)));
            }
        }
        Ok(None)
    }

    /// Marks `slots` as `IMPORTING` on `server` so that it reports their key counts, then clears the mark on the empty
    /// ones. Returns the first slot that has keys.
    async fn open_and_count(
        &self,
        server: &NodeProbe,
        slots: &[Slot],
        target: &NodeProbe,
    ) -> Result<Option<Slot>, NodeError> {
        let needs_check = |slot: &&Slot| {
            let state = server.slot_state(**slot);
            // A slot that already has a flag is left alone, with one exception. An interrupted call of this function
            // can leave a slot `IMPORTING` from the target, and this call then finishes the check. That does not apply
            // if the target sends clients away with `ASK`, because closing the slot could then turn them away.
            let is_left_behind = |flag| flag == Flag::Importing(target.id.clone()) && !target.redirects(**slot);
            !state.is_owner() && state.flag.is_none_or(is_left_behind)
        };
        let unchecked: Vec<Slot> = slots.iter().filter(needs_check).copied().collect();
        if !server.hides_unowned_keys() || unchecked.is_empty() {
            return Ok(None);
        }
        let conn = self.pool.shared(&self.job.cluster, &server.node).await?;
        // Skip a server that has no keys at all. Each `SETSLOT` rewrites `nodes.conf`, so opening every slot of a new
        // cluster would take too long.
        if !server.imports() && !has_keys(&conn).await? {
            return Ok(None);
        }
        self.execute(server, unchecked.iter().map(|slot| set_slot(*slot, SetSlot::Importing(&target.id))).collect())
            .await?;
        let open = NodeProbe::fetch(&conn, &server.node, &unchecked).await?;
        let (found, empty): (Vec<Slot>, Vec<Slot>) =
            unchecked.into_iter().partition(|slot| open.slot_state(*slot).keys > 0);
        self.execute(&open, empty.iter().map(|slot| set_slot(*slot, SetSlot::Stable)).collect()).await?;
        Ok(found.first().copied())
    }
}

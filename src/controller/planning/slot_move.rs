//! A request to move named slots.

use slotkeeper_core::domain::{Plan, Rejection, SlotMove};

use crate::controller::{Cluster, RequestedMove};

impl RequestedMove {
    /// Finds the shard in `cluster`, to which the request's changes must already be applied.
    pub(in crate::controller) fn resolve(&self, cluster: &Cluster) -> Result<SlotMove, Rejection> {
        match self {
            Self::ToShard(named) if cluster.shards.contains_key(&named.to) => Ok(named.clone()),
            Self::ToShard(named) => Err(Rejection::not_found("shard", &named.to)),
            Self::ToNewServer(ranges, address) => {
                let shard = cluster.find_at(address).and_then(|node| cluster.shards.containing(node));
                let to = shard.ok_or_else(|| Rejection::not_found("shard", address))?.clone();
                Ok(SlotMove { ranges: ranges.clone(), to })
            }
        }
    }

    /// Returns whether the shard already owns the slots.
    pub(in crate::controller) fn is_done(&self, cluster: &Cluster) -> bool {
        let Self::ToShard(SlotMove { ranges, to }) = self else { return false };
        ranges.iter().flat_map(|range| range.slots()).all(|slot| cluster.table.owner(slot) == Some(to))
    }

    /// Returns whether a request and a plan name the same move, or both name none.
    pub(in crate::controller) fn matches(requested: Option<&Self>, plan: &Plan) -> bool {
        match (requested, &plan.intent.move_slots) {
            (Some(Self::ToShard(named)), Some(planned)) => named == planned,
            (requested, planned) => requested.is_none() && planned.is_none(),
        }
    }
}

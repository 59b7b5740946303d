//! Names shards and nodes in the text form of a plan.
//!
//! A server with a generated ID is shown by its address alone. One with a name that a user has chosen is shown by both, as
//! in `cache-1 10.0.0.1:11211`, if there is room.

use slotkeeper_core::domain::{NodeId, ShardId};
use slotkeeper_core::wire::plan::PlanView;

use super::ShortIds;
use crate::addresses::Addresses;

/// The labels for one plan. `names` turns a Redis ID into an address or a short prefix, and leaves other IDs unchanged.
pub(super) struct Labels<'a> {
    names: &'a ShortIds,
    addresses: Addresses,
}

impl<'a> Labels<'a> {
    pub(super) fn of(plan: &PlanView, names: &'a ShortIds) -> Self {
        Self { names, addresses: Addresses::of_plan(plan) }
    }

    /// Labels a shard with its primary's address. See [`label`].
    pub(super) fn shard(&self, id: &ShardId, max_width: usize) -> String {
        label(self.names.shard(id.as_str()), self.addresses.shard(id.as_str()), max_width)
    }

    pub(super) fn node(&self, id: &NodeId, max_width: usize) -> String {
        label(self.names.node(id.as_str()), self.addresses.node(id.as_str()), max_width)
    }
}

/// Returns `name`, followed by the address if that differs and both fit in `max_width`.
fn label(name: &str, address: Option<&str>, max_width: usize) -> String {
    if let Some(address) = address
        && address != name
    {
        let both = format!("{name} {address}");
        if both.chars().count() <= max_width {
            return both;
        }
    }
    name.to_owned()
}

/// Truncates a name to `max_width`. Keeps an address whole, because a truncated one could name several servers.
pub(super) fn fit_name(name: &str, max_width: usize) -> String {
    if name.contains(':') { name.to_owned() } else { super::fit(name, max_width) }
}

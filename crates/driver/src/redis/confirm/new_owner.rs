//! Confirms that the cluster would still know the target as the owner of its new slots after a failover.
//!
//! A promoted replica claims the slots that it believes its primary had. So the replicas of the target must know of the
//! new slots. A replica of the source that has missed the move would claim them too, but primaries that know the new
//! owner do not vote for it. So a majority of the primaries must know.

use futures::future::try_join_all;
use slotkeeper_core::domain::{Node, Slot};

use super::quorum::gather_quorum;
use super::{Lag, Replicas};
use crate::reading::Reading;
use crate::redis::conn::reply::bytes;
use crate::redis::ownership::{find_node, is_loss_acknowledged};
use crate::redis::probe::NodeError;

impl Replicas<'_> {
    /// Checks that every electable replica and a majority of the primaries attribute `slots` to the primary.
    ///
    /// # Errors
    /// Returns a transient error that names a node which does not.
    pub(crate) async fn confirm_ownership(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let mut replicas = Vec::new();
        for node in &self.nodes {
            replicas.push(async move {
                if let Err(lag) = self.check_view(node, slots).await
                    && self.is_electable(node).await != Ok(false)
                {
                    return Err(self.lag_error(node, "has not confirmed the new slots of", &lag));
                }
                Ok(())
            });
        }
        futures::try_join!(try_join_all(replicas), self.confirm_majority(slots)).map(drop)
    }

    /// Asks the primaries that own slots, which are those that vote in a failover, until a majority has confirmed.
    async fn confirm_majority(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let voters =
            self.primary.slot_owners().filter(|entry| !entry.myself && !is_loss_acknowledged(self.job, &entry.id));
        let mut voters: Vec<_> = voters.collect();
        // The target's own view counts too. With 4 other voters, it and 2 of them are a majority of 5.
        let needed = voters.len().div_ceil(2);
        // Ask healthy nodes first.
        voters.sort_by_key(|entry| !entry.is_healthy());
        let mut queries = Vec::new();
        for node in voters.into_iter().filter_map(|entry| find_node(self.job, &entry.id)) {
            queries.push(async move { self.check_view(node, slots).await.map_err(|lag| format!("{node}: {lag}")) });
        }
        let Err(mut refusals) = gather_quorum(queries, needed).await else { return Ok(()) };
        let status = refusals.pop().unwrap_or_else(|| "most of them are not in the topology".into());
        let reason = format!("no majority of the primaries confirms the new slots of {}: {status}", self.primary.node);
        Err(NodeError::Transient(reason.into()))
    }

    /// Checks that `node` attributes `slots` to the primary. The error says why it does not.
    async fn check_view(&self, node: &Node, slots: &[Slot]) -> Result<(), Lag> {
        let reply = self.query(node, &["CLUSTER", "NODES"]).await.map_err(Lag::Unknown)?;
        let reading = Reading::parse(bytes(&reply).unwrap_or_default(), &node.host);
        let reading = reading.map_err(|error| Lag::Behind(format!("invalid CLUSTER NODES reply: {error}")))?;
        let unknown = slots.iter().find(|slot| !reading.sees_as_owner(&self.primary.id, **slot));
        unknown.map_or(Ok(()), |slot| Err(Lag::Behind(format!("it has not learned the owner of slot {slot}"))))
    }
}

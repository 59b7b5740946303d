//! Notices that a shard which an operator has declared lost is running again, before its slots go to another shard.

use futures::future::join_all;
use slotkeeper_core::domain::{Node, NodeId};
use tokio::time::timeout;

use super::SlotAssignment;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::{command, text};
use crate::redis::probe::{LOST_NODE_TIMEOUT, members, probe_primary};

impl SlotAssignment<'_> {
    /// Checks whether a node of the shard that was declared lost is running again, and returns its address if so.
    /// Claiming the slots would make that node delete its keys. Also looks in the target's `CLUSTER NODES` output, in
    /// case the node has a new address.
    pub(super) async fn find_returned_node(&self) -> Option<(NodeId, String)> {
        let lost = self.lost?;
        let is_running = join_all(members(lost).map(|node| timeout(LOST_NODE_TIMEOUT, self.is_running(node)))).await;
        if let Some((node, _)) = members(lost).zip(is_running).find(|(_, is_running)| matches!(is_running, Ok(true))) {
            return Some((node.id.clone(), node.to_string()));
        }
        let target = probe_primary(self.pool, self.job.into(), self.to, &self.to.primary.id, &[]).await.ok()?;
        let find_entry = |node: &Node| target.entry(&node.id).filter(|entry| target.is_in_contact(entry));
        let (node, entry) = members(lost).find_map(|node| Some((node, find_entry(node)?)))?;
        let address = entry.host.as_ref().map_or_else(|| node.to_string(), |host| format!("{host}:{}", entry.port));
        Some((node.id.clone(), address))
    }

    /// Returns whether the node replies with its registered id, or a server at its address refuses to tell.
    async fn is_running(&self, node: &Node) -> bool {
        // Open a new connection, because a pooled one is dead if the node has restarted.
        let conn = match self.pool.connect(&self.job.cluster, node).await {
            Ok(conn) => conn,
            // A server that is loading or denies access may be that node, and so counts as running.
            Err(ConnectionError::Server { reply, .. }) => return reply.is_transient(),
            Err(error) => return matches!(error, ConnectionError::Denied { .. }),
        };
        match conn.request(&command(&["CLUSTER", "MYID"]), LOST_NODE_TIMEOUT).await {
            Ok(Ok(id)) => text(&id) == Some(node.id.as_str()),
            Ok(Err(error_reply)) => error_reply.is_transient() || error_reply.is_denied(),
            Err(_) => false,
        }
    }
}

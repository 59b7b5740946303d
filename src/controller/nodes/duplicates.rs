//! Refuses changes that would put one server on record twice. `spellings` has the rule.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Address, NodeState, Rejection};

use super::spellings::{Question, Standing};
use crate::controller::{Caller, Change, Cluster, ControlError, NodeQueries};

impl NodeQueries<'_> {
    /// Refuses `changes` that would add a second address of a server to the cluster `before`. A Redis Cluster is not
    /// checked here, because its driver compares node IDs instead.
    pub(in crate::controller) async fn refuse_duplicate_servers(
        self,
        caller: &Caller,
        before: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        if before.driver.capabilities().observes_nodes {
            return Ok(());
        }
        self.refuse_second_spellings(caller, before, changes).await
    }

    /// Like [`Self::refuse_duplicate_servers`], for any driver.
    pub(in crate::controller) async fn refuse_second_spellings(
        self,
        caller: &Caller,
        before: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        if changes.is_empty() {
            return Ok(());
        }
        let after = before.with_changes(changes)?;
        let adds_nodes = changes.iter().any(|change| matches!(change, Change::AddNode { .. }));
        let mut question = Question { new: Vec::new(), known: BTreeMap::new() };
        for node in after.nodes.values().map(|node| &node.value) {
            // A new server may have the IP address of a node that hands no data to it. `request::respell` has ruled out
            // that it is that node.
            let is_replaceable = match node.state {
                NodeState::Active => false,
                NodeState::Draining => before.driver.capabilities().fences_owners,
                NodeState::Lost => true,
            };
            if before.nodes.at(&node.host, node.port).is_none() {
                question.new.push(Address::from(node));
            } else if !(adds_nodes && is_replaceable) {
                question.known.insert(Address::from(node), Standing::Stays);
            }
        }
        match Box::pin(self.match_spellings(Some(caller), before, question)).await?.first() {
            Some(found) => Err(Rejection::conflict(found.to_string()).into()),
            None => Ok(()),
        }
    }
}

//! Handles the commands that create and delete a cluster.
//!
//! A new cluster must not be mistaken for a deleted one of the same name. Its generation and its revisions therefore
//! start above `State::generation_high` and `State::revision_high`.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, ClusterId, ClusterName, DriverKind, Epoch, Generation, Policy, Rejection, SharedMap, SlotTable,
};

use super::settings::validate_policy;
use super::{Context, Outcome, check_revision};
use crate::state::cluster::CLUSTERS_MAX;
use crate::state::{AuditEvent, Cluster, CommandReceipt, Event, Nodes, Ownership, Shards, State, UndoLog, invariants};

impl State {
    pub(super) fn create_cluster(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        id: &ClusterId,
        driver: DriverKind,
        policy: &Policy,
    ) -> Result<Outcome, Rejection> {
        if self.clusters.contains_key(name) {
            return Err(Rejection::Exists { what: "cluster".to_owned(), id: name.to_string() });
        }
        if self.clusters.values().any(|cluster| cluster.id == *id) {
            return Err(Rejection::Exists { what: "cluster id".to_owned(), id: id.to_string() });
        }
        if self.clusters.len() >= CLUSTERS_MAX {
            return Err(Rejection::LimitExceeded { what: "clusters".to_owned(), limit: CLUSTERS_MAX as u64 });
        }
        validate_policy(policy, driver)?;
        // The generation exceeds that of every earlier cluster, so clients that remember a deleted cluster of this name
        // accept the new topology.
        let generation = Generation((self.generation_high.0 + 1).max(context.now.unix_seconds()));
        let mut cluster = Cluster {
            id: id.clone(),
            name: name.clone(),
            generation,
            epoch: Epoch(1),
            members_epoch: Epoch(1),
            revision: self.revision_high + 1,
            revision_high: self.revision_high,
            created_at: context.now,
            driver,
            policy: policy.clone(),
            nodes: Nodes::default(),
            shards: Shards::default(),
            table: SlotTable::new(),
            moving: Vec::new(),
            ownership: Ownership::default(),
            plans: SharedMap::new(),
            plans_proposed: 0,
            active: None,
            interrupted: Vec::new(),
            undo: UndoLog::default(),
            unjoined: SharedMap::new(),
            removed: Vec::new(),
            health: SharedMap::new(),
            maintenance: Vec::new(),
            departed: Vec::new(),
            rolls: SharedMap::default(),
            problems: Vec::new(),
            key_counts: SharedMap::new(),
            key_losses: 0,
            releases: Vec::new(),
            release_timeouts: 0,
        };
        // This gives the slots of a `cache` or `none` cluster their first ownership numbers.
        cluster.update_ownership(&cluster.clone());
        invariants::assert_cluster(&cluster);
        self.generation_high = generation;
        let version = cluster.version();
        let revision = Some(cluster.revision);
        self.clusters.insert(name.clone(), Arc::new(cluster));
        Ok(Outcome {
            cluster: Some(name.clone()),
            audit: vec![AuditEvent::ClusterCreated { driver, generation }],
            receipt: CommandReceipt { version: Some(version), revision, ..CommandReceipt::default() },
            events: vec![Event::TopologyChanged { cluster: name.clone(), version }],
            ..Outcome::default()
        })
    }

    pub(super) fn delete_cluster(&mut self, name: &ClusterName, if_match: Option<u64>) -> Result<Outcome, Rejection> {
        let cluster = self.clusters.get(name).ok_or_else(|| Rejection::not_found("cluster", name))?;
        check_revision("cluster", name, cluster.revision, if_match)?;
        cluster.ensure_no_rollout()?;
        let audit = vec![AuditEvent::ClusterDeleted { shards: cluster.shards.len(), epoch: cluster.epoch }];
        let receipt = CommandReceipt { version: Some(cluster.version()), ..CommandReceipt::default() };
        self.revision_high = self.revision_high.max(cluster.revision).max(cluster.highest_revision());
        // Cache clients put ownership numbers into their keys, and those of a new cluster start at its generation. If
        // it used the same servers and repeated a number, its clients would find this cluster's values.
        self.generation_high = self.generation_high.max(Generation(cluster.ownership.latest));
        self.clusters.remove(name);
        let events = vec![Event::ClusterDeleted { cluster: name.clone() }];
        Ok(Outcome { cluster: Some(name.clone()), audit, receipt, events, ..Outcome::default() })
    }
}

/// Audits that the controller is about to send its Redis credentials to a server outside the cluster.
pub(super) fn note_authentication(address: &Address) -> Outcome {
    let audit = vec![AuditEvent::AuthenticationAllowed { address: address.clone() }];
    Outcome { subject: Some(address.to_string()), audit, ..Outcome::default() }
}

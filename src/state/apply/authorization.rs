//! Decides whether the submitter of a command may do what it asks for, and in which role. Keeps a scoped token away
//! from the clusters outside its scope.
//!
//! It is not enough to compare the cluster's name. The controller uses the same Redis credentials for all clusters. A
//! user of the cluster `shop` could enter the address of a server of `billing`, and make the controller change or erase
//! it. A scoped token is therefore also refused if it tries to:
//!
//! - Add a server that belongs to a Redis cluster outside its scope.
//! - Give a Redis node an *unverified* address, which is one at which the controller has not found the same server.
//! - Adopt existing servers or a whole topology, or select the `redis` driver.
//! - Turn on the health probe `redis`, which sends the credentials to each node of a cache.
//! - Turn on `flush_on_return`, which erases a cache node when it recovers, or choose addresses while that is on.

use slotkeeper_core::domain::{Actor, Grant, Policy, ProbeKind, Rejection, Role};

use super::change::unverified_move;
use crate::state::{Change, Cluster, Op, State};

impl State {
    /// Repeats the API's authorization, because the token may have been revoked after the command was submitted.
    /// Returns the most powerful role whose grant permits all of `op`. The API knows only the route.
    pub(super) fn authorize(&self, by: &Actor, op: &Op) -> Result<Role, Rejection> {
        let forbidden = |action: String| Rejection::Forbidden { role: by.role.to_string(), action };
        // A user can ask for a plan to start as soon as it is approved, and so does a maintainer's switchover. The
        // start is then submitted in that principal's name, possibly after their token has expired.
        if self.is_scheduled_start(by, op) {
            return Ok(by.role);
        }
        if !is_permitted(by, by.role, op) {
            return Err(forbidden(op.name().to_owned()));
        }
        // An actor without a token, such as the controller itself, has nothing that could have been revoked.
        let Some(id) = &by.token else { return Ok(by.role) };
        let Some(token) = self.tokens.get(id).filter(|token| token.is_valid_for(by, self.now)) else {
            return Err(forbidden(format!("{}: token {id} is revoked or expired", op.name())));
        };
        // A grant is a role for a set of clusters. Each is checked alone, because the role of one grant combined with
        // the clusters of another would permit what neither does.
        let mut first_refusal = None;
        for grant in token.grants.as_slice() {
            if grant.role > by.role || !is_permitted(by, grant.role, op) {
                continue;
            }
            match self.check_scope(grant, op) {
                Ok(()) => return Ok(grant.role),
                Err(rejection) => first_refusal = first_refusal.or(Some(rejection)),
            }
        }
        Err(first_refusal.unwrap_or_else(|| forbidden(op.name().to_owned())))
    }

    /// Returns whether `op` starts a plan that `by` has earlier set to start on approval. That request was authorized
    /// then, and revoking the token would have cancelled it.
    fn is_scheduled_start(&self, by: &Actor, op: &Op) -> bool {
        let Op::Start { cluster, plan } = op else { return false };
        let record = self.clusters.get(cluster).and_then(|cluster| cluster.plans.get(plan));
        record.is_some_and(|record| record.starter() == Some(by))
    }
}

/// Returns whether `by` may submit `op` when acting in `role`.
fn is_permitted(by: &Actor, role: Role, op: &Op) -> bool {
    match op.permission() {
        Some(permission) => role.may(permission),
        // Only the controller itself may submit such an operation.
        None => by.principal.is_system(),
    }
}

impl State {
    /// Rejects an operation that affects the whole controller group, a cluster outside the scope of `grant`, or the
    /// servers of such a cluster.
    ///
    /// `State::authorize` calls this for each command of a token. The capability `observes_nodes` identifies a Redis
    /// Cluster.
    fn check_scope(&self, grant: &Grant, op: &Op) -> Result<(), Rejection> {
        let Grant { role, clusters: scope } = grant;
        let forbidden = |action: &str| {
            let action = format!("{action}: the role is limited to clusters {scope}");
            Err(Rejection::Forbidden { role: role.to_string(), action })
        };
        // `op.cluster()` is `None` for an operation on the controllers themselves, such as the creation of a token.
        // Only the scope of all clusters allows that.
        if !scope.allows_resource(op.cluster()) {
            return forbidden(op.name());
        }
        if !scope.is_all()
            && let Some(action) = self.find_unverified_servers(op)
        {
            return forbidden(action);
        }
        for other in self.clusters.values() {
            let is_foreign_redis_cluster = !scope.allows(&other.name) && other.driver.capabilities().observes_nodes;
            if !is_foreign_redis_cluster {
                continue;
            }
            for node in op.changes().iter().flat_map(Change::new_nodes) {
                if other.nodes.contains_key(&node.id) || other.nodes.at(&node.host, node.port).is_some() {
                    return forbidden(&format!("add server {node}, which belongs to another cluster"));
                }
            }
        }
        Ok(())
    }

    /// Returns the part of `op` that would make the controller connect to servers that it has not verified, in words
    /// for the error message. Returns `None` if there is no such part.
    fn find_unverified_servers(&self, op: &Op) -> Option<&'static str> {
        let existing = self.clusters.get(op.cluster()?);
        if let Op::CreateCluster { policy, .. } | Op::ConfigureCluster { policy: Some(policy), .. } = op
            && widens_server_access(existing.map(|cluster| &cluster.policy), policy)
        {
            return Some("enable the redis probe or flush_on_return");
        }
        // With `flush_on_return`, the leader erases a cache node's data when the node recovers. A cache server has no
        // identity to verify, so anyone who can choose an address could have an unrelated server erased.
        if let Some(cluster) = existing
            && cluster.policy.health.flush_on_return
            && op.changes().iter().any(|change| chooses_address(cluster, change))
        {
            return Some("choose node addresses while flush_on_return is enabled");
        }
        if matches!(op, Op::ImportTopology { .. }) {
            return Some("adopt the topology of another group");
        }
        if let Some(cluster) = existing
            && cluster.driver.capabilities().observes_nodes
        {
            return op.changes().iter().find_map(|change| match change {
                Change::Import { .. } => Some("adopt Redis servers"),
                _ => unverified_move(cluster, change).map(|_| "set an address that the driver could not verify"),
            });
        }
        // Drivers other than `redis` accept nodes without verifying them. After a switch to `redis`, the controller
        // would connect to those unverified servers.
        if let Op::CreateCluster { driver, .. } | Op::ConfigureCluster { driver: Some(driver), .. } = op
            && driver.capabilities().observes_nodes
        {
            return Some("select the redis driver");
        }
        None
    }
}

/// Returns whether the `new` policy makes the leader send its credentials to the nodes or erase them, and `old` did
/// not.
fn widens_server_access(old: Option<&Policy>, new: &Policy) -> bool {
    let sent_credentials = old.is_some_and(|old| old.health.probe == ProbeKind::Redis);
    let erased_nodes = old.is_some_and(|old| old.health.flush_on_return);
    (new.health.probe == ProbeKind::Redis && !sent_credentials) || (new.health.flush_on_return && !erased_nodes)
}

/// Returns whether `change` adds a node, or gives one an unverified address.
fn chooses_address(cluster: &Cluster, change: &Change) -> bool {
    !change.new_nodes().is_empty() || unverified_move(cluster, change).is_some()
}

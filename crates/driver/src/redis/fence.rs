//! Fences former leaders with ACL users.
//!
//! The leader of each Raft term creates its own ACL user on every server and deletes the users of earlier terms. The
//! servers then close the connections of former leaders and reject their further commands.

use futures::future::{BoxFuture, join_all};
use slotkeeper_core::domain::{ClusterName, NodeState, Topology};
use tracing::warn;

use super::conn::acl::install_user;
use super::conn::error::ConnectionError;
use super::conn::pool::ConnectionPool;
use super::probe::members;
use crate::{DriverError, Hint, Lease, Reason};

/// Creates this term's user on every node and deletes the users of earlier terms.
///
/// Nodes that are unreachable now are fenced when the driver first connects to them. The same applies to nodes that
/// were declared lost, whose address may now belong to another server.
pub(crate) async fn fence(
    pool: &ConnectionPool,
    cluster: &ClusterName,
    topology: &Topology,
    lease: &Lease,
) -> Result<(), DriverError> {
    if !pool.settings().fence_with_acl {
        return Ok(());
    }
    lease.held().await;
    // All rollouts and node operations of a term use the same ACL user and password, so that they do not lock each
    // other out.
    let user = pool.term_user(cluster, lease.term());
    let nodes: Vec<_> = topology.shards.iter().flat_map(members).collect();
    let mut pending: Vec<BoxFuture<'_, Result<(), ConnectionError>>> = Vec::new();
    for node in nodes.iter().copied() {
        let user = user.clone();
        pending.push(Box::pin(async move {
            install_user(&pool.dial_as_configured(&node.host, node.port).await?, &user).await
        }));
    }
    for (node, result) in nodes.into_iter().zip(join_all(pending).await) {
        match result {
            Ok(()) => {}
            Err(error)
                if matches!(error, ConnectionError::Unreachable { .. })
                    || node.state == NodeState::Lost && lease.holds() =>
            {
                warn!(%cluster, term = lease.term(), %error, "could not fence node; deferring until it is reachable");
            }
            Err(ConnectionError::SteppedDown) if lease.holds() => {
                let reason = format!("{node} has an ACL user from a later term than {}", lease.term());
                let hint = format!(
                    "if no other controller group manages {cluster}, remove the users of later terms on that node \
                     with ACL DELUSER, then run `rollout resume`"
                );
                return Err(DriverError::Retry(Reason::new(reason, Hint::alternative(hint))));
            }
            Err(error) if error.is_transient() || error == ConnectionError::SteppedDown => {
                return Err(DriverError::Retry(error.to_string().into()));
            }
            Err(error) => {
                let reason = format!("cannot create the ACL user for this term: {error}");
                let section = pool.settings().table(&node.host, node.port);
                let hint = format!(
                    "grant +acl to the user of {section}, or set fence_with_acl = false on all members; then run \
                     `rollout resume`"
                );
                return Err(DriverError::Pause(Reason::new(reason, Hint::alternative(hint))));
            }
        }
    }
    pool.switch_user(cluster, user);
    Ok(())
}

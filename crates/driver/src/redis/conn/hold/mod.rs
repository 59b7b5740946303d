//! Takes and keeps the *hold*: the right of one slotkeeper to change a cluster.
//!
//! Two slotkeepers that move slots at once delete each other's keys. Each is a controller group or a CLI process such
//! as `slotkeeper apply` (a *command*), and they share nothing but the servers. A lock in a key would not do, because
//! its slot can move or be down, and a failover can lose it. The hold therefore consists of one named connection to
//! each server, called a *link*, which any other slotkeeper (a *rival*) sees in `CLIENT LIST`.
//!
//! 1. A *bidder* sends `CLIENT SETNAME slotkeeper-bid:...` and then `CLIENT LIST`, so of two bidders at least one sees
//!    the other. A bidder that sees a rival withdraws and tries again after a random delay.
//! 2. The winner renames its connections to `slotkeeper-hold:...`. It then *fences* all other slotkeepers, which means
//!    that it closes their connections with `CLIENT KILL`.
//! 3. The holder sends a heartbeat on each link every second. Rivals ignore a holder that is silent for more than
//!    `SILENCE_MAX_S` (10 s).
//!
//! Suppose that holder A stalls for a minute, and B takes over and closes all of A's connections. When A wakes up, it
//! must not simply reconnect and send its next `MIGRATE`. It therefore uses a new connection only after one of its old
//! links has replied. None does, so A stops, without reliance on a clock. One link is enough, and no majority is
//! needed, because a repair may have to work while most servers are down.
//!
//! The connection pool calls [`Holds`], which runs one `Keeper` task per cluster. `name` has the format of the names.

mod keeper;
pub(crate) mod name;

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterId, ClusterName};
use tokio::sync::watch;

use self::keeper::Keeper;
use self::name::{HolderIdentity, name_process};
use super::connection::Connection;
use super::error::ConnectionError;
use crate::hold::{Hold, HoldRequest, HoldState};
use crate::redis::config::RedisSettings;

/// The holds of one process.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// The name of this process, if it is a command and not a member of a group.
    process: Option<String>,
    keepers: Arc<Mutex<BTreeMap<ClusterName, Arc<Keeper>>>>,
}

impl Holds {
    pub(super) fn for_command(description: &str) -> Self {
        Self { process: Some(name_process(description)), keepers: Arc::default() }
    }

    /// Returns what tells this process's connections from those of rivals.
    pub(crate) fn identity<'a>(&'a self, cluster: Option<&'a ClusterId>) -> HolderIdentity<'a> {
        HolderIdentity { cluster, process: self.process.as_deref() }
    }

    /// Begins to hold `cluster`, or updates the hold that exists.
    ///
    /// This returns at once, and the `Hold` reports whether the bid has succeeded. Keep it for as long as the cluster
    /// is being changed: a group releases the cluster when its last `Hold` is dropped. A command never releases it
    /// before it exits.
    pub(super) fn request(
        &self,
        settings: &Arc<ArcSwap<RedisSettings>>,
        cluster: &ClusterName,
        request: HoldRequest,
    ) -> Hold {
        let mut keepers = self.keepers.lock();
        if let Some(keeper) = keepers.get(cluster) {
            // Store the new request, and wake the keeper only if it differs.
            keeper.request.send_if_modified(|known| std::mem::replace(known, request) != *known);
            return Hold::new(keeper.state.subscribe());
        }
        let (state, receiver) = watch::channel(HoldState::Pending);
        let keeper = Arc::new(Keeper::new(Arc::clone(settings), self.process.clone(), request, state));
        keepers.insert(cluster.clone(), Arc::clone(&keeper));
        let keepers = Arc::clone(&self.keepers);
        let cluster = cluster.clone();
        // A command holds the cluster between its plans too.
        let is_group = self.process.is_none();
        tokio::spawn(async move {
            tokio::select! {
                () = remove_when_released(&keepers, &cluster, &keeper), if is_group => {}
                () = keeper.run() => {}
            }
        });
        Hold::new(receiver)
    }

    /// Returns whether this process has asked for the hold of `cluster` and does not have it. This sends a fresh
    /// heartbeat, first to the server at `address`, so it also finds a loss that the keeper has not noticed yet.
    pub(crate) async fn is_lost(&self, cluster: &ClusterId, address: &str) -> bool {
        let keeper = self.keepers.lock().values().find(|keeper| keeper.request.borrow().cluster == *cluster).cloned();
        match keeper {
            Some(keeper) => !keeper.has_live_link(address).await,
            None => false,
        }
    }

    /// The pool calls this before it uses a new connection. Fails if a rival holds that server, or if none of our links
    /// replies. Passes if no hold is requested. `clients` is the reply to `CLIENT LIST` on `conn`, after it was named.
    pub(super) async fn admit(
        &self,
        cluster: &ClusterName,
        conn: &Connection,
        clients: &str,
    ) -> Result<(), ConnectionError> {
        let Some(keeper) = self.keepers.lock().get(cluster).cloned() else { return Ok(()) };
        let has_rival = keeper.with_identity(|identity| identity.find_holder(clients)).is_some();
        if has_rival || !keeper.has_live_link(conn.address()).await {
            return Err(ConnectionError::NotHeld { address: conn.address().to_owned() });
        }
        Ok(())
    }
}

/// Waits until the last `Hold` of `cluster` has been dropped, and removes its keeper. Dropping that closes its links.
async fn remove_when_released(
    keepers: &Mutex<BTreeMap<ClusterName, Arc<Keeper>>>,
    cluster: &ClusterName,
    keeper: &Keeper,
) {
    loop {
        keeper.state.closed().await;
        // A new request can have come in before this task has the lock.
        let mut keepers = keepers.lock();
        if keeper.state.is_closed() {
            keepers.remove(cluster);
            return;
        }
    }
}

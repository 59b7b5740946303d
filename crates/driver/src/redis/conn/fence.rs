//! Fences former leaders by closing their connections.
//!
//! A leader names each connection after its term, and checks its lease only after that. A command can therefore be sent
//! only on a connection that was named before the next leader was elected. The next leader closes those connections
//! before it uses a server, which also discards the commands that the server has not read yet.
//!
//! The name is `slotkeeper:CLUSTER_ID:TERM`, and others see it in `CLIENT LIST`. The pool calls [`Fence::apply`] on
//! each new connection. This fences only the leaders of one Raft group. The `hold` module keeps separate slotkeeper
//! installations from changing the same cluster.

use std::time::Duration;

use slotkeeper_core::domain::ClusterId;

use super::connection::Connection;
use super::error::ConnectionError;
use super::reply::{client_field, command, text};
use crate::Lease;

const NAME_PREFIX: &str = "slotkeeper:";

/// Returns the cluster ID in a connection name, if a leader has set that name.
pub(crate) fn parse_cluster_id(name: &str) -> Option<&str> {
    let (cluster, term) = name.strip_prefix(NAME_PREFIX)?.rsplit_once(':')?;
    term.parse::<u64>().is_ok().then_some(cluster)
}

/// The right of one leader to send commands to the servers of one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Fence {
    /// The connection name without the term.
    prefix: String,
    lease: Lease,
}

impl Fence {
    pub(crate) fn new(cluster: &ClusterId, lease: &Lease) -> Self {
        Self { prefix: format!("{NAME_PREFIX}{cluster}:"), lease: lease.clone() }
    }

    /// Returns the name of this leader's connections.
    pub(crate) fn name(&self) -> String {
        format!("{}{}", self.prefix, self.lease.term())
    }

    /// Names a new connection and closes those of earlier terms. `time_limit` applies to the server's first reply.
    /// Returns the `CLIENT LIST` reply from before those connections were closed.
    ///
    /// # Errors
    /// Returns [`ConnectionError::SteppedDown`] if the lease has expired, and [`ConnectionError::LaterTerm`] if a later
    /// leader is connected. The second test does not depend on clocks.
    pub(crate) async fn apply(&self, conn: &Connection, time_limit: Duration) -> Result<String, ConnectionError> {
        let clients = name_and_list(conn, &self.name(), time_limit).await?;
        let mut kills = Vec::new();
        for (id, term) in clients.lines().filter_map(|line| self.parse_client(line)) {
            if term > self.lease.term() {
                return Err(ConnectionError::LaterTerm { address: conn.address().to_owned(), term });
            }
            if term < self.lease.term() {
                kills.push(id);
            }
        }
        kill_clients(conn, &kills).await?;
        // This check must follow the naming. If the lease is still valid, any later leader will find the name.
        if self.lease.holds() { Ok(clients) } else { Err(ConnectionError::SteppedDown) }
    }

    /// Returns the client ID and the term if a `CLIENT LIST` line belongs to a leader of this cluster.
    fn parse_client<'a>(&self, line: &'a str) -> Option<(&'a str, u64)> {
        let term = client_field(line, "name")?.strip_prefix(&self.prefix)?.parse().ok()?;
        Some((client_field(line, "id")?, term))
    }
}

/// Names a connection, and then returns the reply to `CLIENT LIST`. `time_limit` applies to the first reply.
pub(super) async fn name_and_list(
    conn: &Connection,
    name: &str,
    time_limit: Duration,
) -> Result<String, ConnectionError> {
    let named = conn.request(&command(&["CLIENT", "SETNAME", name]), time_limit).await?;
    named.map_err(|reply| conn.reply_error(reply))?;
    let clients = conn.call(&command(&["CLIENT", "LIST"])).await?;
    text(&clients).map(str::to_owned).ok_or_else(|| conn.unexpected("list of clients"))
}

/// Closes the connections with these client IDs.
pub(super) async fn kill_clients(conn: &Connection, ids: &[&str]) -> Result<(), ConnectionError> {
    let kills = ids.iter().map(|id| command(&["CLIENT", "KILL", "ID", id])).collect();
    for reply in conn.pipeline(kills, conn.timeout()).await? {
        reply.map_err(|reply| conn.reply_error(reply))?;
    }
    Ok(())
}

//! Administrative queries and commands for one Redis or Valkey server, addressed by host and port.
//!
//! This file has the connection of a [`NodeClient`] and its simple queries. `report` reads a server's whole state, and
//! `commands` changes it. Errors become a [`NodesError`], whose variant tells the caller whether a retry can help.

mod commands;
mod report;

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_core::domain::{Address, Condition, NodeId};

use crate::nodes::NodesError;
use crate::reading::Reading;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, client_field, command, field, list, text};
use crate::redis::wait::Interval;

/// The default reply timeout.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(50));

/// A client for the server at one address.
pub(super) struct NodeClient<'a> {
    links: &'a ConnectionPool,
    address: &'a Address,
    timeout: Duration,
}

impl<'a> NodeClient<'a> {
    pub const fn new(links: &'a ConnectionPool, address: &'a Address) -> Self {
        Self { links, address, timeout: REPLY_TIMEOUT }
    }

    /// Sets the reply timeout for queries. Prefer this to an outer timeout that drops the future, which would leave the
    /// unresponsive connection in the pool.
    pub const fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the shared connection to the server.
    pub async fn link(&self) -> Result<Arc<Connection>, NodesError> {
        let link = self.links.shared_at(None, &self.address.host, self.address.port).await;
        link.map_err(|error| to_nodes_error(&error))
    }

    /// Opens a private connection to the server and selects `database` on it. It is for queries only, because the next
    /// leader does not close it.
    pub async fn connect_to_database(&self, database: u32) -> Result<Connection, NodesError> {
        let link = self.links.dial_unfenced(&self.address.host, self.address.port).await;
        let link = link.map_err(|error| to_nodes_error(&error))?;
        let args = ["SELECT", &database.to_string()];
        self.check_reply(link.request(&command(&args), self.timeout).await, &args)?;
        Ok(link)
    }

    /// Returns the value of a reply to the command `args`. Any error reply becomes [`NodesError::Refused`].
    pub fn check_reply(&self, reply: Result<Reply, ConnectionError>, args: &[&str]) -> Result<Value, NodesError> {
        reply.map_err(|error| to_nodes_error(&error))?.map_err(|refusal| {
            NodesError::Refused(format!("{} rejected {}: {refusal}", self.address, command_name(args)))
        })
    }

    /// Sends queries. Retries once if the pooled connection turns out to be closed: a host that has restarted reveals
    /// that only when it receives data.
    pub async fn pipeline(&self, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        let link = self.link().await?;
        let was_open = link.has_replied();
        match self.pipeline_on(&link, commands.clone()).await {
            Err(NodesError::Unavailable(_)) if was_open => self.pipeline_on(&*self.link().await?, commands).await,
            result => result,
        }
    }

    /// Sends `commands` on a specific connection to the server.
    pub async fn pipeline_on(&self, link: &Connection, commands: Vec<Cmd>) -> Result<Vec<Reply>, NodesError> {
        link.pipeline(commands, self.timeout).await.map_err(|error| {
            // Report the server as unresponsive if any call on this shared connection timed out, even another caller's.
            if link.has_timed_out() { NodesError::Unresponsive(error.to_string()) } else { to_nodes_error(&error) }
        })
    }

    /// Returns the raw `CLUSTER NODES` output.
    pub async fn raw_nodes(&self) -> Result<Vec<u8>, NodesError> {
        let reply = self.pipeline(vec![command(&["CLUSTER", "NODES"])]).await?.remove(0);
        self.cluster_reply(reply, &["CLUSTER", "NODES"])
    }

    /// Returns the parsed `CLUSTER NODES` output, without facts.
    pub async fn read(&self) -> Result<Reading, NodesError> {
        let text = self.raw_nodes().await?;
        self.parse_view(&text)
    }

    /// Returns whether the server knows `node`, as a replica of `primary` if that is set.
    ///
    /// This asks `CLUSTER SLAVES`, whose reply does not grow with the cluster as that of `CLUSTER NODES` does. Without
    /// a `primary`, it asks for the replicas of `node` itself, only to see whether the server rejects the ID as
    /// unknown.
    pub async fn knows(&self, node: &NodeId, primary: Option<&NodeId>) -> Result<bool, NodesError> {
        let query = command(&["CLUSTER", "SLAVES", primary.unwrap_or(node).as_str()]);
        match self.pipeline(vec![query]).await?.remove(0) {
            Ok(replicas) => {
                let mut lines = list(&replicas).into_iter().flatten().filter_map(text);
                Ok(primary.is_none() || lines.any(|line| line.starts_with(node.as_str())))
            }
            Err(refusal) if refusal.text().contains("Unknown node") => Ok(false),
            // The command is denied, or the server lists the ID as a replica. The full output can still answer.
            Err(_) => {
                let reading = self.read().await?;
                Ok(reading.entry(node).is_some_and(|entry| primary.is_none_or(|primary| entry.follows(primary))))
            }
        }
    }

    /// Returns whether `cluster_state` is `ok`, if known.
    pub async fn serves(&self) -> Result<Option<bool>, NodesError> {
        let replies = self.pipeline(vec![command(&["CLUSTER", "INFO"])]).await?;
        Ok(replies.into_iter().next().and_then(parse_is_serving))
    }

    /// Returns whether a client reads keys from this replica, if the server tells.
    pub async fn has_readers(&self) -> Option<bool> {
        // Some libraries send `READONLY` on every connection, even on one that only watches the topology.
        const KEYLESS_COMMANDS: [&str; 8] =
            ["client", "cluster", "command", "dbsize", "hello", "info", "ping", "readonly"];
        let reply = self.pipeline(vec![command(&["CLIENT", "LIST"])]).await.ok()?.remove(0).ok()?;
        Some(text(&reply)?.lines().any(|line| {
            let field = |name| client_field(line, name).unwrap_or_default();
            let last_command = field("cmd").split('|').next().unwrap_or_default();
            // The flag `r` marks a client in `READONLY` mode, and `P` a pub/sub subscriber.
            field("flags").contains('r') && !field("flags").contains('P') && !KEYLESS_COMMANDS.contains(&last_command)
        }))
    }

    /// Returns whether this connection's user may run a command, if the server tells.
    pub async fn may_run(&self, words: &[&str]) -> Option<bool> {
        let user = self.pipeline(vec![command(&["ACL", "WHOAMI"])]).await.ok()?.remove(0).ok()?;
        let dry_run = command(&[&["ACL", "DRYRUN", text(&user)?], words].concat());
        let reply = self.pipeline(vec![dry_run]).await.ok()?.remove(0).ok()?;
        // `ACL DRYRUN` replies with `OK`, or with a sentence that explains the denial.
        Some(bytes(&reply).is_none_or(|result| result == b"OK"))
    }

    pub fn parse_view(&self, text: &[u8]) -> Result<Reading, NodesError> {
        Reading::parse(text, &self.address.host)
            .map_err(|error| NodesError::Refused(format!("invalid CLUSTER NODES reply from {}: {error}", self.address)))
    }

    fn info_reply(&self, reply: Reply) -> Result<String, NodesError> {
        let info =
            reply.map_err(|refusal| NodesError::Refused(format!("{} rejected INFO: {refusal}", self.address)))?;
        text(&info).map(str::to_owned).ok_or_else(|| self.unexpected_reply("INFO"))
    }

    /// Returns the text of the reply to the cluster command `args`.
    fn cluster_reply(&self, reply: Reply, args: &[&str]) -> Result<Vec<u8>, NodesError> {
        match reply {
            Ok(value) => bytes(&value).map(<[u8]>::to_vec).ok_or_else(|| self.unexpected_reply(&command_name(args))),
            Err(refusal) if refusal.text().contains("cluster support disabled") => {
                Err(NodesError::Refused(format!("{} is not in cluster mode (cluster-enabled no)", self.address)))
            }
            Err(refusal) if refusal.code() == "NOAUTH" => {
                let reason = "the server requires a password, but none is configured";
                Err(NodesError::Denied(format!("{}: {reason} ({refusal})", self.address)))
            }
            Err(refusal) if refusal.is_loading() => {
                Err(NodesError::Loading(format!("{} is still loading its data ({refusal})", self.address)))
            }
            Err(refusal) => {
                Err(classify(&refusal)(format!("{} rejected {}: {refusal}", self.address, command_name(args))))
            }
        }
    }

    fn unexpected_reply(&self, command: &str) -> NodesError {
        NodesError::Refused(format!("{} returned a non-text reply to {command}: is it a Redis server?", self.address))
    }
}

/// Parses `cluster_state` from a `CLUSTER INFO` reply.
fn parse_is_serving(reply: Reply) -> Option<bool> {
    Some(field(text(&reply.ok()?)?, "cluster_state")? == "ok")
}

fn command_name(args: &[&str]) -> String {
    args.iter().take(2).copied().collect::<Vec<_>>().join(" ")
}

/// Returns the variant of [`NodesError`] for an error reply.
fn classify(reply: &ErrorReply) -> fn(String) -> NodesError {
    match reply.condition() {
        Condition::Loading => NodesError::Loading,
        Condition::Busy => NodesError::Unresponsive,
        Condition::RefusingConnections => NodesError::Closed,
        Condition::AuthenticationFailed => NodesError::Denied,
        _ if reply.is_transient() => NodesError::Unavailable,
        _ => NodesError::Refused,
    }
}

/// Converts a connection error. `SteppedDown`, which means that this controller is no longer the leader, counts as
/// transient.
pub(super) fn to_nodes_error(error: &ConnectionError) -> NodesError {
    match error {
        ConnectionError::Timeout { .. } => NodesError::Unresponsive(error.to_string()),
        ConnectionError::Server { reply, .. } => classify(reply)(error.to_string()),
        other if other.is_transient() || *other == ConnectionError::SteppedDown => {
            NodesError::Unavailable(error.to_string())
        }
        ConnectionError::Denied { .. } => NodesError::Denied(error.to_string()),
        _ => NodesError::Refused(error.to_string()),
    }
}

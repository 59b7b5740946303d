//! Moves the clients off a node that is being removed from the cluster. `membership` calls this during a `Remove`
//! action.
//!
//! The removal ends with `CLUSTER RESET` on the node. Some client libraries reload their slot map only after `MOVED` or
//! an outage. A reset server causes neither: it replies `CLUSTERDOWN` for good, so its clients are *stranded*. The
//! removal therefore has these steps:
//!
//! 1. Before the reset, [`wait_for_departure`] gives the node time to redirect its clients with `MOVED`.
//! 2. After the reset, [`shut_down`] stops the server if the user has asked for that.
//! 3. Otherwise [`report_stranded`] warns of the clients that remain, and [`imitate_outage`] disconnects them for a few
//!    seconds, which makes some libraries reload their map.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_core::domain::{Cause, CauseCode, Node, Remedy, plural};
use tokio::time::Instant;
use tracing::info;

use crate::reading::Reading;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::fence::parse_cluster_id;
use crate::redis::conn::hold::Entry;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, client_field, command, text};
use crate::redis::nodes::marks;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(500));
/// By default, node-redis 6 reloads its slot map after it has failed to reconnect for 5 s.
const OUTAGE_DURATION: Duration = Duration::from_secs(6);
/// The most client hosts that one message lists.
const HOSTS_NAMED_MAX: usize = 10;
/// A connection whose last command was one of these belongs to a controller, a monitoring agent or another server.
const ADMINISTRATIVE_COMMANDS: [&str; 15] = [
    "acl",
    "bgrewriteaof",
    "bgsave",
    "cluster",
    "config",
    "function",
    "info",
    "latency",
    "memory",
    "replconf",
    "restore-asking",
    "role",
    "save",
    "script",
    "slowlog",
];

/// Waits until no application is connected to `node`, or until the redirect timeout after `redirecting_since`.
///
/// # Errors
/// Fails if the rollout is aborted meanwhile. The node then stays in the cluster.
pub(super) async fn wait_for_departure(
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
    redirecting_since: Instant,
) -> Result<(), DriverError> {
    let time_limit = pool.settings().action_timeouts.redirect;
    let mut timer = PollTimer::start_at(redirecting_since, POLL_INTERVAL);
    loop {
        let listing = async { list_application_hosts(&*pool.shared(&job.cluster, node).await?).await };
        let hosts = match listing.await {
            Ok(hosts) if hosts.is_empty() => break,
            Ok(hosts) => hosts,
            // The node is down or was already reset, so it redirects nobody.
            Err(ConnectionError::Unreachable { .. } | ConnectionError::OtherNode { .. }) => break,
            Err(error) if error.is_transient() && !job.is_ending() && !timer.has_lasted(time_limit) => {
                timer.pause().await;
                continue;
            }
            // Stop waiting. If the error persists, the next step of the removal meets it too, and reports it.
            Err(_) => break,
        };
        let connections = describe_connections(&hosts);
        if timer.has_lasted(time_limit) {
            break;
        }
        if job.is_ending() {
            return Err(DriverError::Failed(format!("{node} was not removed: it still has {connections}").into()));
        }
        let limit_s = pool.settings().action_timeouts.redirect.as_secs();
        let reason = format!("{node} redirects its clients for up to {limit_s} s before its removal: {connections}");
        job.progress.set_waiting(job.action.id, Some(reason.into()));
        timer.pause().await;
    }
    job.progress.set_waiting(job.action.id, None);
    Ok(())
}

/// Warns if the server at the address of `node` was reset and still has applications, and returns a connection to it
/// for [`imitate_outage`]. Returns `None` if it has none, was not reset or cannot be queried.
///
/// This relies only on what the server reports, so it also works when a new leader repeats an interrupted removal.
pub(super) async fn report_stranded(pool: &ConnectionPool, job: &Job, node: &Node) -> Option<Connection> {
    let conn = pool.connect(&job.cluster, node).await.ok()?;
    let hosts = list_application_hosts(&conn).await.ok()?;
    if hosts.is_empty() || !is_reset(&conn, node).await.ok()? {
        return None;
    }
    let message = format!("{node} still had clients at its removal: {}", describe_connections(&hosts));
    job.warn_of(Cause::new(CauseCode::ClientsRemain, message).with_remedy(Remedy::StopRemovedServer));
    Some(conn)
}

/// Returns whether the server knows no other node and owns no slots, as after `CLUSTER RESET`.
async fn is_reset(conn: &Connection, node: &Node) -> Result<bool, ConnectionError> {
    let nodes = conn.call(&command(&["CLUSTER", "NODES"])).await?;
    let reading = bytes(&nodes).and_then(|nodes| Reading::parse(nodes, &node.host).ok());
    Ok(reading.is_some_and(|reading| reading.node_count() == 1 && reading.slot_owners().next().is_none()))
}

/// Closes the connections that [`report_stranded`] has found, and lets the attempts to reconnect fail for
/// [`OUTAGE_DURATION`]. The server ends the outage by itself, even if the controller stops.
pub(super) async fn imitate_outage(job: &Job, stranded: Option<Connection>) {
    let Some(conn) = stranded else { return };
    // Blocked and monitoring clients count as normal ones.
    let close = ["normal", "pubsub"].map(|kind| command(&["CLIENT", "KILL", "TYPE", kind]));
    let pause = [command(&["CLIENT", "PAUSE", &OUTAGE_DURATION.as_millis().to_string()])];
    // Close the connections, pause the server, and close them again. The second `CLIENT KILL` is the first command that
    // the pause delays. It therefore closes the connections that were opened meanwhile before any gets a reply.
    let commands = [&close[..], &pause, &close].concat();
    job.lease.held().await;
    // A failure is only logged, because `report_stranded` has already asked the operator to stop the server.
    let error = match conn.pipeline(commands, OUTAGE_DURATION + conn.timeout()).await {
        Ok(replies) => replies.into_iter().find_map(Result::err).map(|reply| conn.reply_error(reply)),
        Err(error) => Some(error),
    };
    if let Some(error) = error {
        info!(%error, "could not disconnect the clients of a removed server");
    }
}

/// Stops the server that was `node`. The removal is final, so a failure is only a warning.
pub(super) async fn shut_down(pool: &ConnectionPool, job: &Job, node: &Node) {
    let reason = match try_shut_down(pool, job, node).await {
        Ok(true) => return,
        // This action has run before (`resumed`), so assume that the earlier attempt has stopped the server.
        Err(ConnectionError::Unreachable { .. }) if job.resumed => return,
        Ok(false) => "the server at that address is in use, or is not known to be the one that was reset".to_owned(),
        Err(error) => error.to_string(),
    };
    job.warn_of(Cause::new(CauseCode::ShutdownFailed, format!("{node} was not stopped: {reason}")));
    imitate_outage(job, report_stranded(pool, job, node).await).await;
}

/// Sends `SHUTDOWN`, or returns `false` if the server must keep running.
///
/// Another server may have taken the address. The removal has therefore marked the process that it reset, by loading a
/// script that is specific to the node ID into its script cache. Only a process that has this script, and has not
/// joined a cluster since, is stopped. The checks share the connection of `SHUTDOWN`, so they apply to the same
/// process.
async fn try_shut_down(pool: &ConnectionPool, job: &Job, node: &Node) -> Result<bool, ConnectionError> {
    let conn = pool.connect(&job.cluster, node).await?;
    if !marks::has_removal(&conn, &node.id).await? || !is_reset(&conn, node).await? {
        return Ok(false);
    }
    job.lease.held().await;
    // The server is empty, and a full disk would make it refuse to stop with a save.
    match conn.call(&command(&["SHUTDOWN", "NOSAVE"])).await {
        // A successful `SHUTDOWN` closes the connection without a reply.
        Ok(_) | Err(ConnectionError::Lost { .. }) => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the client's host for each connection of an application.
async fn list_application_hosts(conn: &Connection) -> Result<Vec<String>, ConnectionError> {
    let reply = conn.call(&command(&["CLIENT", "LIST"])).await?;
    let clients = text(&reply).ok_or_else(|| conn.unexpected("list of clients"))?;
    let addresses = clients.lines().filter(|line| is_application(line)).filter_map(|line| client_field(line, "addr"));
    Ok(addresses.map(|address| address.rsplit_once(':').map_or(address, |(host, _)| host).to_owned()).collect())
}

/// Returns whether a line of `CLIENT LIST` may belong to an application.
fn is_application(line: &str) -> bool {
    let field = |name| client_field(line, name).unwrap_or_default();
    let is_replication_link = field("flags").contains(['M', 'S']);
    // A slotkeeper process has two kinds of connection names: one with the cluster's ID for its commands, and one
    // (`Entry`) for its lock on the cluster. `client|list` is this very query.
    let is_controller =
        parse_cluster_id(field("name")).is_some() || Entry::parse(line).is_some() || field("cmd") == "client|list";
    let last_command = field("cmd").split('|').next().unwrap_or_default();
    !is_replication_link && !is_controller && !ADMINISTRATIVE_COMMANDS.contains(&last_command)
}

fn describe_connections(hosts: &[String]) -> String {
    let distinct: BTreeSet<&str> = hosts.iter().map(String::as_str).collect();
    let more = if distinct.len() > HOSTS_NAMED_MAX { " and others" } else { "" };
    let named: Vec<&str> = distinct.into_iter().take(HOSTS_NAMED_MAX).collect();
    format!("{} from {}{more}", plural(hosts.len(), "connection"), named.join(", "))
}

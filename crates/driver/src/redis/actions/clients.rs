//! Moves the clients off a node that is being removed.
//!
//! Some client libraries reload their slot map only after `MOVED` or an outage. A reset server causes neither: it
//! replies `CLUSTERDOWN` for good. The node therefore redirects before the reset, and imitates an outage after it.

use std::collections::BTreeSet;
use std::time::Duration;

use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_core::domain::{Node, plural};
use tokio::time::Instant;
use tracing::info;

use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::fence::parse_cluster_id;
use crate::redis::conn::hold::name::Entry;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, client_field, command, text};
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(500));
/// By default, node-redis 6 reloads its slot map after it has failed to reconnect for 5 s.
const OUTAGE_DURATION: Duration = Duration::from_secs(6);
const HOSTS_NAMED_MAX: usize = 3;
/// A connection whose last command was one of these belongs to a controller, a monitoring agent or another server.
const ADMINISTRATIVE_COMMANDS: [&str; 12] = [
    "acl",
    "cluster",
    "config",
    "function",
    "info",
    "latency",
    "memory",
    "replconf",
    "restore-asking",
    "role",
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
            // The removal reports why the node cannot be used.
            Err(_) => break,
        };
        let connections = describe_connections(&hosts);
        if timer.has_lasted(time_limit) {
            info!(cluster = %job.cluster, %node, connections, "removing a node that still has clients");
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

/// Returns a connection to the server at the address of `node` if it was reset and still has applications. The server
/// itself is the evidence, so the retry of an interrupted removal finds them too.
pub(super) async fn find_stranded(pool: &ConnectionPool, job: &Job, node: &Node) -> Option<Connection> {
    let conn = pool.connect(&job.cluster, node).await.ok()?;
    let nodes = conn.call(&command(&["CLUSTER", "NODES"])).await.ok()?;
    let view = cluster_nodes::view(bytes(&nodes)?, Some(&node.host)).ok()?;
    let is_reset = matches!(view.nodes.as_slice(), [me] if me.ranges.is_empty());
    if !is_reset || list_application_hosts(&conn).await.ok()?.is_empty() {
        return None;
    }
    Some(conn)
}

/// Closes the connections of a server that was reset, and lets the attempts to reconnect fail for [`OUTAGE_DURATION`].
/// The server ends the outage by itself, even if the controller stops.
///
/// # Errors
/// Fails if the server is unreachable or denies a command.
pub(super) async fn imitate_outage(job: &Job, conn: Connection) -> Result<(), ConnectionError> {
    let close = command(&["CLIENT", "KILL", "TYPE", "normal"]);
    let pause = command(&["CLIENT", "PAUSE", &OUTAGE_DURATION.as_millis().to_string()]);
    job.lease.held().await;
    // The last command is the first that the pause delays, so it runs before any new connection gets a reply.
    for reply in conn.pipeline(vec![close.clone(), pause, close], OUTAGE_DURATION + conn.timeout()).await? {
        reply.map_err(|reply| conn.reply_error(reply))?;
    }
    Ok(())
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

//! Detects slot migrations that another tool or controller has in progress. A plan is refused while there is one,
//! because two migrations could take slots from each other and lose keys.
//!
//! A `MIGRATING` flag does not show whether a tool is still moving the slot, and no slot has the flag between two
//! moves. The evidence is therefore one of these:
//!
//! - another slotkeeper that has the hold;
//! - a client that keeps sending migration commands, such as `redis-cli --cluster reshard`;
//! - an atomic migration task that has not ended.
//!
//! The parameter `cluster` is the ID under which this controller manages the cluster, and by which it recognizes its
//! own connections in `CLIENT LIST`. It is `None` while a cluster is being discovered and has no ID yet.

use std::fmt::Display;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, ClusterId};

use super::survey::SLOW_NODE_GRACE;
use super::{CONCURRENCY, Servers};
use crate::hold::{Holder, PATIENCE};
use crate::nodes::OtherMigrations;
use crate::redis::conn::fence::parse_cluster_id;
use crate::redis::conn::reply::{client_field, command, text};
use crate::redis::tasks::list_running_tasks;
use crate::redis::wait::{Interval, PollTimer};

/// The commands that only a migration sends, as `CLIENT LIST` names them.
const MIGRATION_COMMANDS: [&str; 2] = ["migrate", "cluster|setslot"];
/// A client that has been idle for longer has stopped.
const IDLE_MAX_S: u64 = 3;
/// `CLIENT LIST` counts whole seconds, so only after this time does `idle=0` prove a command since the first query.
const IDLE_RESOLUTION: Duration = Duration::from_millis(1_200);
/// How long to watch for another migration command. A client that sends none has passed `IDLE_MAX_S` by then.
const OBSERVATION_MAX: Duration = Duration::from_secs(IDLE_MAX_S + 2);
const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(200));
/// A plan is refused if a server does not reply, so a slow server gets several seconds.
const REPLY_TIMEOUT: Duration = SLOW_NODE_GRACE;

/// The description of a migration, if there is one. The error says why that is unknown.
type Evidence = Result<Option<String>, String>;

/// A client that has recently taken part in a migration.
#[derive(Debug, PartialEq, Eq)]
struct Migrator {
    description: String,
    idle_s: u64,
}

/// Looks for other migrations on `primaries`. The result describes each one that is running, and lists the servers that
/// could not be checked.
///
/// The connections of this controller group do not count, even those of a former Raft leader. The present leader closes
/// those before it uses a server.
pub(super) async fn find(servers: &Servers, cluster: Option<&ClusterId>, primaries: &[Address]) -> OtherMigrations {
    let queries: Vec<_> = primaries.iter().map(|address| find_on(servers, cluster, address)).collect();
    let results: Vec<Evidence> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    let mut found = OtherMigrations::default();
    for (address, result) in primaries.iter().zip(results) {
        match result {
            Ok(evidence) => found.running.extend(evidence),
            Err(message) => _ = found.unknown.insert(address.clone(), message),
        }
    }
    found
}

/// Returns the other slotkeeper whose named connection is in the `CLIENT LIST` of the server at `address`. Returns
/// `None` if there is none, and also if the list cannot be read. That is safe, because this is only an early check. The
/// controller looks again when it reserves the cluster itself.
///
/// A holder counts only if it is still listed after [`PATIENCE`], a short wait, because it may be about to disconnect.
pub(super) async fn find_holder(servers: &Servers, cluster: Option<&ClusterId>, address: &Address) -> Option<Holder> {
    let mut timer = PollTimer::start(POLL_INTERVAL);
    loop {
        let clients = list_clients(servers, address).await.ok()?;
        let holder = servers.links.holds.identity(cluster).find_holder(&clients)?;
        if timer.has_lasted(PATIENCE) {
            return Some(holder);
        }
        timer.pause().await;
    }
}

async fn list_clients(servers: &Servers, address: &Address) -> Result<String, String> {
    let link = servers.client(address).link().await.map_err(|error| describe_unknown(address, &error))?;
    // The outer error is a failed connection, and the inner one is an error reply of the server.
    let reply = link.request(&command(&["CLIENT", "LIST"]), REPLY_TIMEOUT).await;
    let reply = reply.map_err(|error| describe_unknown(address, &error))?;
    let reply = reply.map_err(|error| describe_unknown(address, &error))?;
    text(&reply).map(str::to_owned).ok_or_else(|| describe_unknown(address, &"its list of clients is malformed"))
}

fn describe_unknown(address: &Address, reason: &dyn Display) -> String {
    format!("cannot tell whether {address} is migrating slots: {reason}")
}

/// Looks for all kinds of evidence on one server. A holder takes precedence over the others.
async fn find_on(servers: &Servers, cluster: Option<&ClusterId>, address: &Address) -> Evidence {
    let (holder, migration) =
        futures::join!(find_holder(servers, cluster, address), find_migration(servers, cluster, address));
    holder.map_or(migration, |holder| Ok(Some(holder.to_string())))
}

/// Looks for an atomic migration that the server at `address` drives.
pub(super) async fn find_task(servers: &Servers, address: &Address) -> Evidence {
    let link = servers.client(address).link().await.map_err(|error| describe_unknown(address, &error))?;
    let tasks = list_running_tasks(&link, REPLY_TIMEOUT).await;
    let tasks = tasks.map_err(|error| describe_unknown(address, &error.reason().message))?;
    Ok(tasks
        .first()
        .map(|task| format!("{address} runs an atomic migration of slots {} (task {})", task.slots, task.id)))
}

/// Looks for an atomic migration, and then for a client that keeps sending migration commands.
///
/// `CLIENT LIST` shows only the last command of a client, so a tool that has just finished looks like one that is
/// running. A client therefore counts only if it sends another command during the observation. The observation ends
/// early once no such client has been active within [`IDLE_MAX_S`].
async fn find_migration(servers: &Servers, cluster: Option<&ClusterId>, address: &Address) -> Evidence {
    if let Some(task) = find_task(servers, address).await? {
        return Ok(Some(task));
    }
    let mut timer = PollTimer::start(POLL_INTERVAL);
    loop {
        // Before this time, `idle=0` can stem from a command that was sent before the observation began.
        let is_conclusive = timer.has_lasted(IDLE_RESOLUTION);
        let clients = list_clients(servers, address).await?;
        let migrators = clients.lines().filter_map(|line| parse_migrator(line, cluster));
        let Some(latest) = migrators.min_by_key(|migrator| migrator.idle_s) else { break };
        if is_conclusive && latest.idle_s == 0 {
            return Ok(Some(format!("{} is migrating slots on {address}", latest.description)));
        }
        if timer.has_lasted(OBSERVATION_MAX) {
            break;
        }
        timer.pause().await;
    }
    Ok(None)
}

/// Parses a line of `CLIENT LIST`. Returns `None` unless the client's last command was a recent migration command, and
/// the client is not a leader of `cluster`.
fn parse_migrator(line: &str, cluster: Option<&ClusterId>) -> Option<Migrator> {
    let idle_s = client_field(line, "idle")?.parse().ok().filter(|idle_s| *idle_s <= IDLE_MAX_S)?;
    let owner = client_field(line, "name").and_then(parse_cluster_id);
    let is_own = cluster.is_some_and(|cluster| owner == Some(cluster.as_str()));
    if is_own || !MIGRATION_COMMANDS.contains(&client_field(line, "cmd")?) {
        return None;
    }
    let kind = if owner.is_some() { "another slotkeeper" } else { "a client" };
    Some(Migrator { description: format!("{kind} at {}", client_field(line, "addr")?), idle_s })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_migration_commands_of_others_count() {
        let cluster = ClusterId::new("c-own").unwrap();
        let parse = |name: &str, idle_s: u64, command: &str| {
            let line = format!("id=7 addr=10.0.0.9:50412 laddr=10.0.0.1:6379 name={name} idle={idle_s} cmd={command}");
            parse_migrator(&line, Some(&cluster)).map(|migrator| migrator.description)
        };
        assert_eq!(parse("", 0, "migrate").unwrap(), "a client at 10.0.0.9:50412");
        assert_eq!(parse("app", 3, "cluster|setslot").unwrap(), "a client at 10.0.0.9:50412");
        assert_eq!(parse("slotkeeper:c-other:2", 1, "migrate").unwrap(), "another slotkeeper at 10.0.0.9:50412");
        assert_eq!(parse("slotkeeper:c-other:2", 1, "info"), None);
        assert_eq!(parse("slotkeeper:c-own:2", 0, "migrate"), None);
        assert_eq!(parse("", 4, "migrate"), None);
        assert_eq!(parse("", 0, "get"), None);
    }
}

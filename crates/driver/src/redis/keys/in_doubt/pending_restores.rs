//! Keeps the target of a timed-out `MIGRATE` from storing its keys later.
//!
//! `MIGRATE` sends the keys as `RESTORE-ASKING` commands, on a connection from the source to the target. After a
//! timeout, those can still wait there unread. `CLIENT KILL` on the target discards them.

use redis::Cmd;

use crate::Job;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{client_field, command, number, text};
use crate::redis::probe::{NodeError, NodeProbe};

/// How many times to search the target's `CLIENT LIST` for `MIGRATE` connections. A new connection is recognizable only
/// after the server has read from it, which has happened by the second scan.
const CLIENT_SCANS: usize = 2;

/// Ensures that the target executes no further commands from earlier `MIGRATE` calls.
pub(super) async fn discard_pending_restores(
    pool: &ConnectionPool,
    job: &Job,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    // Servers accept connections in order. Once this new connection works, the target has also accepted the source's
    // earlier `MIGRATE` connection.
    let conn = pool.connect(&job.cluster, &target.node).await?;
    let source_ip = pool.shared(&job.cluster, &source.node).await.ok().map(|conn| conn.ip().to_string());
    for _ in 0..CLIENT_SCANS {
        kill_restore_clients(&conn, source_ip.as_deref()).await?;
    }
    Ok(())
}

/// Kills the incoming `MIGRATE` connections that are older than `conn`, which discards their unread commands. Kills
/// only those from `source_ip`. If there are none, kills those from every address, because the
/// source may connect from another one. Sources reconnect automatically.
async fn kill_restore_clients(conn: &Connection, source_ip: Option<&str>) -> Result<(), NodeError> {
    // Clients with a lower ID connected before `conn`. If `CLIENT ID` is denied, all clients count as older.
    let own_id = conn.request(&command(&["CLIENT", "ID"]), conn.timeout()).await?.ok().and_then(|id| number(&id));
    let clients = conn.call(&command(&["CLIENT", "LIST"])).await?;
    let clients = text(&clients).ok_or_else(|| conn.unexpected("list of clients"))?;
    let is_older = |line: &&str| {
        let id = client_field(line, "id").and_then(|id| id.parse::<u64>().ok());
        own_id.is_none_or(|own_id| id.is_some_and(|id| id < own_id))
    };
    let is_from_source = |line: &&str| {
        client_field(line, "addr").and_then(|address| address.rsplit_once(':')).map(|(ip, _)| ip) == source_ip
    };
    let restoring: Vec<&str> = clients.lines().filter(|line| is_restore_client(line)).filter(is_older).collect();
    let has_found_source = restoring.iter().any(is_from_source);
    let kills: Vec<Cmd> = restoring
        .into_iter()
        .filter(|line| !has_found_source || is_from_source(line))
        .filter_map(|line| client_field(line, "id"))
        .map(|id| command(&["CLIENT", "KILL", "ID", id]))
        .collect();
    for reply in conn.pipeline(kills, conn.timeout()).await? {
        // Fail only on a permission error. Any other error means that the client has already disconnected.
        if let Err(error_reply) = reply
            && error_reply.is_denied()
        {
            return Err(conn.reply_error(error_reply).into());
        }
    }
    Ok(())
}

/// Returns whether a `CLIENT LIST` line belongs to a `MIGRATE` connection. Either its last command was a restore, or it
/// has buffered input and has run nothing except `AUTH` and `SELECT`.
fn is_restore_client(line: &str) -> bool {
    let last = client_field(line, "cmd").unwrap_or_default().to_lowercase();
    let is_starting = ["null", "auth", "select"].contains(&last.as_str());
    last == "restore-asking" || is_starting && client_field(line, "qbuf").is_some_and(|bytes| bytes != "0")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_connections_are_distinguished_from_clients() {
        let line = |last: &str, buffered: u32| {
            format!("id=9 addr=10.0.0.1:5 name=cmd=get idle=0 qbuf={buffered} cmd={last} user=default")
        };
        for (last, buffered, expected) in [
            ("restore-asking", 0, true),
            ("RESTORE-ASKING", 9, true),
            ("NULL", 70_000, true),
            ("auth", 70_000, true),
            ("NULL", 0, false),
            ("select", 0, false),
            ("get", 70_000, false),
            ("client|list", 26, false),
        ] {
            assert_eq!(is_restore_client(&line(last, buffered)), expected, "{last} {buffered}");
        }
    }
}

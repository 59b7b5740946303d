//! Tests whether a server accepts writes, without writing anything.

use slotkeeper_core::domain::Node;

use super::probe::{optional_setting, query};
use crate::redis::capabilities::Capabilities;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::{command, field, text};

/// Tests whether the server accepts writes, and sets `server.write_error` if not. `MIGRATE` without keys passes the
/// same checks as any write and then does nothing. It blocks while writes are paused, so `conn` must not be shared.
///
/// `replicas` are those that the server will have when slots move. A new primary with `min-replicas-to-write` rejects
/// writes until they have joined. That is no error if the plan adds enough of them.
pub(super) async fn probe_writes(
    conn: &Connection,
    server: &mut Capabilities,
    replicas: &[Node],
) -> Result<(), ConnectionError> {
    let mut reply = query(conn, &["MIGRATE", "127.0.0.1", "0", "", "0", "1", "KEYS"]).await?;
    if reply.as_ref().is_err_and(|error| error.is_denied() || error.text().contains("unknown command")) {
        server.disabled_commands.insert("migrate");
    }
    let rejects_writes = |code: &str| matches!(code, "NOREPLICAS" | "MISCONF");
    if reply.as_ref().is_err_and(|error| !rejects_writes(error.code())) {
        // The `MIGRATE` probe was inconclusive, for example because Redis 8 redirects it to the owner of slot 0. Try a
        // script instead: without the `no-writes` flag, the server treats it as a write.
        reply = query(conn, &["EVAL", "#!lua flags=allow-oom\nreturn 0", "0"]).await?;
    }
    // The server tests its disk (`MISCONF`) before it counts its replicas (`NOREPLICAS`). So unless the error is
    // `MISCONF`, missing replicas may be the only obstacle.
    let may_lack_replicas =
        server.requires_replicas == Some(true) && reply.as_ref().is_err_and(|error| error.code() != "MISCONF");
    if may_lack_replicas && will_have_enough_replicas(conn, replicas).await? {
        return Ok(());
    }
    server.write_error = match reply {
        Err(error) if rejects_writes(error.code()) => Some(error.to_string()),
        // Neither probe could run, and `min-replicas-to-write` may be in effect, so assume the worst. `READONLY` only
        // shows that the server is a replica at present.
        Err(error) if server.requires_replicas != Some(false) && error.code() != "READONLY" => {
            Some(format!("assumed, because the EVAL probe failed with {}", error.code()))
        }
        _ => None,
    };
    Ok(())
}

/// Returns whether a primary will meet `min-replicas-to-write` once the new ones among `replicas` have joined. A
/// replica is new if `CLUSTER NODES` does not list it. Returns `false` if the setting cannot be read.
async fn will_have_enough_replicas(conn: &Connection, replicas: &[Node]) -> Result<bool, ConnectionError> {
    let required = optional_setting(conn, "min-slaves-to-write").await.ok().flatten();
    let Some(required) = required.and_then(|count| count.parse::<usize>().ok()) else { return Ok(false) };
    let info = conn.call(&command(&["INFO", "replication"])).await?;
    let good = text(&info).and_then(|info| field(info, "min_slaves_good_slaves")?.parse::<usize>().ok()).unwrap_or(0);
    let nodes = conn.call(&command(&["CLUSTER", "NODES"])).await?;
    let nodes = text(&nodes).ok_or_else(|| conn.unexpected("CLUSTER NODES"))?;
    let joining = replicas.iter().filter(|replica| !nodes.contains(replica.id.as_str())).count();
    Ok(good.saturating_add(joining) >= required)
}

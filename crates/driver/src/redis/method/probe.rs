//! Asks a server what it can do in a slot migration: its data format, its commands and its databases. `select` compares
//! the resulting [`Capabilities`] of two servers. Further queries test whether a server accepts writes, and whether a
//! new replica could log in to its primary. No query changes data or configuration.
//!
//! Operators can deny, rename or disable almost any command. Several facts therefore have a second, indirect query, and
//! a fact that neither reveals stays unknown (`None`).
//!
//! In an atomic migration, the source streams whole slots to the target as write commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use redis::Value;
use slotkeeper_core::domain::{Address, Node, RdbVersion, ServerVersion};
use tokio::sync::watch;

use super::select::{CLASSIC_SOURCE_COMMANDS, CLASSIC_TARGET_COMMANDS, GENERATED_COMMANDS};
use crate::redis::capabilities::{Capabilities, CapabilityCache};
use crate::redis::config::{Credentials, RedisSettings, Secret};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::reply::{bytes, command, field, list, text};
use crate::redis::info::{Info, modules};
use crate::redis::protocol::atomic::Dialect;

/// Write commands that an atomic migration never sends to the target. They are not checked, because operators often
/// disable or rename them.
const NEVER_IMPORTED: [&str; 6] = ["flushall", "flushdb", "swapdb", "migrate", "restore-asking", "pfdebug"];

/// Sends one command. The outer error means that the connection failed. An error reply, such as `NOPERM`, is inside the
/// `Reply`, so `query(..).await?.ok()` turns it into `None`. In contrast, `conn.call` fails on both.
async fn query(conn: &Connection, words: &[&str]) -> Result<Reply, ConnectionError> {
    conn.request(&command(words), conn.timeout()).await
}

/// Reads all capabilities except those that need `probe_writes`.
pub(super) async fn capabilities(conn: &Connection, cache: &CapabilityCache) -> Result<Capabilities, ConnectionError> {
    let info = conn.call(&command(&["INFO"])).await?;
    let info = text(&info).ok_or_else(|| conn.unexpected("INFO"))?;
    let fields = Info::parse(info);
    let is_valkey = fields.product().0 == "valkey";
    let mut server = Capabilities {
        address: conn.address().to_owned(),
        version: fields.release(),
        dialect: query(conn, &["CLUSTER", "HELP"]).await?.ok().as_ref().and_then(parse_dialect),
        databases: if is_valkey { count_databases(conn).await? } else { Some(1) },
        // `INFO` has `min_slaves_good_slaves` exactly when `min-replicas-to-write` is in effect, so `CONFIG GET` is not
        // needed.
        requires_replicas: field(info, "connected_slaves").map(|_| field(info, "min_slaves_good_slaves").is_some()),
        modules: modules(info),
        ..Capabilities::default()
    };
    // The remaining facts are expensive to read. They change only with a restart, which changes the run ID, or with the
    // modules.
    let run_id = field(info, "run_id").ok_or_else(|| conn.unexpected("run_id"))?;
    if let Some(cached) = cache.get(run_id).filter(|cached| cached.modules == server.modules) {
        let Capabilities { rdb_version, import_commands, disabled_commands, .. } = cached;
        return Ok(Capabilities { rdb_version, import_commands, disabled_commands, ..server });
    }
    // `FUNCTION DUMP` shows the RDB version without a key. If it is unavailable, the release implies the version.
    let dump = query(conn, &["FUNCTION", "DUMP"]).await?.ok();
    server.rdb_version = dump.as_ref().and_then(parse_rdb_version).or_else(|| server.version?.rdb_version());
    server.disabled_commands = disabled_commands(conn).await?;
    if server.dialect.is_some() {
        server.import_commands = import_commands(conn).await?.map(Arc::new);
    }
    // Cache only a complete result, so that a permission which is granted later takes effect.
    if server.rdb_version.is_some() && server.import_commands.is_some() {
        cache.insert(run_id, server.clone());
    }
    Ok(server)
}

/// Detects the atomic migration protocol in the reply to `CLUSTER HELP`.
pub(crate) fn parse_dialect(help: &Value) -> Option<Dialect> {
    list(help)?.iter().filter_map(text).find_map(|line| match line.split_whitespace().next()? {
        "MIGRATESLOTS" => Some(Dialect::Valkey),
        "MIGRATION" => Some(Dialect::Redis),
        _ => None,
    })
}

/// Reads the RDB version from a dump payload, which ends with a two-byte version and an eight-byte checksum.
fn parse_rdb_version(dump: &Value) -> Option<RdbVersion> {
    let [low, high, ..] = *bytes(dump)?.last_chunk::<10>()?;
    Some(RdbVersion(u16::from_le_bytes([low, high])))
}

/// Returns whether each command in `names` is available under that name, or `None` if `COMMAND` is unavailable.
async fn look_up(conn: &Connection, names: &[&str]) -> Result<Option<Vec<bool>>, ConnectionError> {
    let reply = query(conn, &[&["COMMAND", "INFO"], names].concat()).await?.ok();
    let entries = reply.as_ref().and_then(list).filter(|entries| entries.len() == names.len());
    let resolves = |(entry, name): (&Value, &&str)| {
        list(entry).and_then(|fields| text(fields.first()?)).is_some_and(|found| found.eq_ignore_ascii_case(name))
    };
    Ok(entries.map(|entries| entries.iter().zip(names).map(resolves).collect()))
}

/// Lists the commands that an atomic migration may replay on a target, each with whether this server has it under its
/// standard name. Returns `None` if `COMMAND` is unavailable. Subcommands, whose names contain `|`, are left out.
async fn import_commands(conn: &Connection) -> Result<Option<BTreeMap<String, bool>>, ConnectionError> {
    // `COMMAND LIST` shows a renamed command under its original name, so also check each name with `COMMAND INFO`.
    let reply = query(conn, &["COMMAND", "LIST", "FILTERBY", "ACLCAT", "write"]).await?.ok();
    let Some(writes) = reply.as_ref().and_then(list) else { return Ok(None) };
    let writes = writes.iter().filter_map(text).filter(|name| !name.contains('|') && !NEVER_IMPORTED.contains(name));
    // `GENERATED_COMMANDS` adds those that the source itself puts into the stream, such as `SELECT` and `MULTI`.
    let names: Vec<&str> = writes.chain(GENERATED_COMMANDS.split(' ')).collect();
    let available = look_up(conn, &names).await?;
    Ok(available.map(|available| names.iter().map(|name| name.to_lowercase()).zip(available).collect()))
}

/// Returns the commands of classic migration that the server lacks under their standard names.
async fn disabled_commands(conn: &Connection) -> Result<BTreeSet<&'static str>, ConnectionError> {
    let names = [&CLASSIC_SOURCE_COMMANDS[..], &CLASSIC_TARGET_COMMANDS[..]].concat();
    let available = if let Some(available) = look_up(conn, &names).await? {
        available
    } else {
        // Call each command with the wrong number of arguments. Nothing is executed, and the error shows whether the
        // server knows the command.
        let calls = names.iter().map(|name| command(&[name, "0", "0"])).collect();
        let replies = conn.pipeline(calls, conn.timeout()).await?;
        replies.into_iter().map(|reply| reply.is_err_and(|error| error.text().contains("wrong number"))).collect()
    };
    Ok(names.into_iter().zip(available).filter(|(_, available)| !available).map(|(name, _)| name).collect())
}

/// Returns the number of databases of a Valkey server, or `None` if neither `CONFIG GET` nor `SELECT` reveals it.
pub(crate) async fn count_databases(conn: &Connection) -> Result<Option<u32>, ConnectionError> {
    match query(conn, &["CONFIG", "GET", "cluster-databases"]).await?.ok().as_ref().and_then(list) {
        // Before Valkey 9, the setting does not exist and a cluster node has exactly one database.
        Some([]) => return Ok(Some(1)),
        Some([_, count]) => return Ok(text(count).and_then(|count| count.parse().ok())),
        _ => {}
    }
    // `CONFIG GET` is denied, so search for the first database that `SELECT` rejects. The index doubles until one is
    // rejected, and the interval is then halved.
    let mut valid = 0_u32;
    let mut invalid = i32::MAX.unsigned_abs();
    while valid + 1 < invalid {
        let index = (2 * valid + 1).min(valid.midpoint(invalid));
        // Send both `SELECT` commands in one pipeline, so that other users of a shared connection always find database
        // 0 selected.
        let selects = vec![command(&["SELECT", &index.to_string()]), command(&["SELECT", "0"])];
        match conn.pipeline(selects, conn.timeout()).await?.remove(0) {
            Ok(_) => valid = index,
            Err(error) if ["out of range", "in cluster mode"].iter().any(|part| error.text().contains(part)) => {
                invalid = index;
            }
            Err(error) if error.is_transient() => return Err(conn.reply_error(error)),
            Err(_) => return Ok(None),
        }
    }
    Ok(Some(invalid))
}

/// Reads a setting with `CONFIG GET`. Returns `None` if it is empty or the server's version does not have it.
async fn optional_setting(conn: &Connection, name: &str) -> Result<Option<String>, ConnectionError> {
    let reply = conn.call(&command(&["CONFIG", "GET", name])).await?;
    let value = match list(&reply) {
        Some([] | [_, Value::Nil]) => Some(""),
        Some([_, value]) => text(value),
        _ => None,
    };
    let value = value.ok_or_else(|| conn.unexpected(name))?;
    Ok((!value.is_empty()).then(|| value.to_owned()))
}

/// Returns why `primary` would not let `replica` replicate, or `None` if no reason is known.
///
/// This reads `masteruser` and `masterauth` through `conn`, which is a connection to `replica`, and tries them on
/// `primary`. If a step cannot run, the result is `None`.
pub(super) async fn find_login_error(
    settings: &RedisSettings,
    conn: &Connection,
    replica: &Address,
    primary: &Address,
) -> Option<String> {
    let credentials = replication_credentials(conn).await.ok()?;
    let (controller_on_primary, _) = settings.access(&primary.host, primary.port);
    let (controller_on_replica, _) = settings.access(&replica.host, replica.port);
    // This check sends the replication password of `replica` to `primary`. That leaks nothing only if the controller
    // uses the same credentials for both, because `primary` could then already use them to read that password.
    if credentials.is_some() && controller_on_primary != controller_on_replica {
        return None;
    }
    // A connection closes once this sender is dropped.
    let (_keep_open, closed) = watch::channel(false);
    let endpoint = (&primary.host, primary.port);
    let accepted = match Connection::dial(settings, credentials.as_ref(), endpoint, closed.clone()).await {
        Ok(session) => !query(&session, &["PING"]).await.ok()?.is_err_and(|error| error.code() == "NOAUTH"),
        Err(ConnectionError::Denied { .. }) => false,
        Err(_) => return None,
    };
    if !accepted {
        return Some(format!(
            "{primary} rejects the replication credentials of {replica}: check primaryauth (masterauth on Redis)"
        ));
    }
    // The login works. Now ask the primary whether that user may also run `PSYNC`.
    let user = credentials.as_ref().and_then(|credentials| credentials.username.as_deref()).unwrap_or("default");
    let admin = Connection::dial(settings, controller_on_primary, endpoint, closed).await.ok()?;
    let info = admin.call(&command(&["INFO", "server"])).await.ok()?;
    if ServerVersion::parse("redis", field(text(&info)?, "redis_version")?)?.lacks_acl_dry_run() {
        return None;
    }
    let verdict = query(&admin, &["ACL", "DRYRUN", user, "PSYNC", "?", "-1"]).await.ok()?.ok()?;
    let denial = text(&verdict).filter(|verdict| *verdict != "OK")?;
    Some(format!("{primary} denies a command to the replication user: {denial:?}"))
}

/// Returns the user and password with which the server would log in to its primary, if it has a password for that.
async fn replication_credentials(conn: &Connection) -> Result<Option<Credentials>, ConnectionError> {
    let Some(password) = optional_setting(conn, "masterauth").await? else { return Ok(None) };
    Ok(Some(Credentials { username: optional_setting(conn, "masteruser").await?, password: Secret::new(&password) }))
}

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

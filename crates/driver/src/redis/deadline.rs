//! Server-side deadlines for commands.
//!
//! Closing a connection does not cancel commands that the server has already received. A stalled primary can therefore
//! claim slots after its replica was promoted. Their config epochs then collide, and if the old primary wins, all
//! writes since the failover are lost. See `clusterBumpConfigEpochWithoutConsensus` and
//! `clusterHandleConfigEpochCollision` in Redis 7.0.
//!
//! Each command therefore runs in a Lua script that returns `TRYAGAIN` if it starts too late. No deadline applies if
//! the server rejects scripts or does not report its clock, or to `SETSLOT` on Valkey.
//!
//! A deadline is a time on the server's own clock. It is derived from a recent probe of that server, which includes its
//! clock, so the controller's clock need not agree.

use std::time::Duration;

use redis::{Arg, Cmd};

use super::conn::connection::Connection;
use super::conn::error::{ConnectionError, ErrorReply, Reply};
use super::conn::pool::ConnectionPool;
use super::conn::reply::command;
use super::probe::{NodeError, NodeProbe};
use crate::Job;

/// The maximum delay between sending a command and the server starting it. A failover takes far longer than this.
const MAX_START_DELAY: Duration = Duration::from_millis(400);

/// Expands to Lua that fails if the server's clock is past the given `ARGV` element, in Unix milliseconds.
macro_rules! deadline_check {
    ($argument:literal) => {
        concat!(
            "local now = redis.pcall('TIME')\n",
            "if now[1] and now[1] * 1000 + now[2] / 1000 > tonumber(ARGV[",
            $argument,
            "]) then\n  return redis.error_reply('TRYAGAIN command arrived too late')\nend\n"
        )
    };
}
pub(crate) use deadline_check;

/// Returns whether the reply reports a missed deadline.
pub(super) fn is_late(error_reply: &ErrorReply) -> bool {
    error_reply.code() == "TRYAGAIN"
}

/// A Lua script that runs a command unless its deadline has passed. `ARGV` holds the deadline, followed by the command.
const SCRIPT: &str = concat!(deadline_check!("1"), "return redis.pcall(unpack(ARGV, 2))");

/// Like [`SCRIPT`], but the server does not pass the command to its replicas or write it to its append-only file.
const UNREPLICATED_SCRIPT: &str =
    concat!(deadline_check!("1"), "redis.set_repl(redis.REPL_NONE)\n", "return redis.pcall(unpack(ARGV, 2))");

/// Returns the deadline for a command sent now, in Unix milliseconds on the server's clock. A server that does not
/// report its clock gets no deadline.
pub(super) fn deadline_ms(server: &NodeProbe) -> u64 {
    deadline_after_ms(server, MAX_START_DELAY)
}

/// Like [`deadline_ms`], for a command that may start `delay` late.
pub(super) fn deadline_after_ms(server: &NodeProbe, delay: Duration) -> u64 {
    let offset_ms = u64::try_from((server.probed_at.elapsed() + delay).as_millis()).unwrap_or(u64::MAX);
    server.clock_ms.map_or(u64::MAX, |probed_ms| probed_ms.saturating_add(offset_ms))
}

/// Sends cluster commands that must start by `deadline_ms`. Lua limits each to a few thousand arguments.
pub(super) async fn pipeline_with_deadline(
    conn: &Connection,
    server: &NodeProbe,
    deadline_ms: u64,
    commands: Vec<Cmd>,
) -> Result<Vec<Reply>, ConnectionError> {
    // Send the commands to Valkey without a deadline. Its `SETSLOT` blocks until replicas acknowledge it, which is not
    // allowed in the Lua script that checks the deadline.
    if server.is_valkey() {
        return conn.pipeline(commands, conn.timeout()).await;
    }
    pipeline_in_scripts(conn, deadline_ms, commands).await
}

/// Sends cluster commands with a deadline. First waits for the leader's lease. An error reply is transient, because the
/// server's view of the cluster can lag.
pub(super) async fn send_all(
    pool: &ConnectionPool,
    job: &Job,
    server: &NodeProbe,
    commands: Vec<Cmd>,
) -> Result<(), NodeError> {
    if commands.is_empty() {
        return Ok(());
    }
    let conn = pool.shared(&job.cluster, &server.node).await?;
    job.lease.held().await;
    for reply in pipeline_with_deadline(&conn, server, deadline_ms(server), commands).await? {
        reply.map_err(|error| NodeError::Transient(conn.reply_error(error).to_string().into()))?;
    }
    Ok(())
}

/// Sends one cluster command with a deadline and fails on an error reply.
pub(super) async fn exec_with_deadline(
    conn: &Connection,
    server: &NodeProbe,
    command: Cmd,
) -> Result<(), ConnectionError> {
    for reply in pipeline_with_deadline(conn, server, deadline_ms(server), vec![command]).await? {
        reply.map_err(|error_reply| conn.reply_error(error_reply))?;
    }
    Ok(())
}

/// Like [`exec_with_deadline`], for a command that must run only on this server. Replicas still receive the deletions
/// that the command causes. This function fails if the server rejects scripts.
pub(super) async fn exec_unreplicated(
    conn: &Connection,
    server: &NodeProbe,
    command: &Cmd,
) -> Result<(), ConnectionError> {
    conn.call(&wrap(UNREPLICATED_SCRIPT, command, deadline_ms(server))).await?;
    Ok(())
}

/// Like [`pipeline_with_deadline`], for commands that Valkey also allows in scripts. A server that has paused writes
/// delays scripts until the pause ends.
pub(super) async fn pipeline_in_scripts(
    conn: &Connection,
    deadline_ms: u64,
    commands: Vec<Cmd>,
) -> Result<Vec<Reply>, ConnectionError> {
    send(conn, deadline_ms, commands, Prefix::None).await
}

/// Like [`pipeline_in_scripts`], with `ASKING` before each command so that it can access an importing slot.
pub(super) async fn pipeline_asking(
    conn: &Connection,
    deadline_ms: u64,
    commands: Vec<Cmd>,
) -> Result<Vec<Reply>, ConnectionError> {
    send(conn, deadline_ms, commands, Prefix::Asking).await
}

/// What is sent before each command.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Prefix {
    None,
    Asking,
}

/// Sends each command in its own deadline script, and returns one reply per command. If the server refuses any script,
/// all commands are sent again without a deadline, so they must be safe to repeat.
async fn send(
    conn: &Connection,
    deadline_ms: u64,
    commands: Vec<Cmd>,
    prefix: Prefix,
) -> Result<Vec<Reply>, ConnectionError> {
    let wrapped = commands.iter().map(|command| wrap(SCRIPT, command, deadline_ms)).collect();
    let replies = pipeline(conn, wrapped, prefix).await?;
    // Resend the plain commands if the server rejects the scripts. This includes `MASTERDOWN`, which a replica before
    // Redis 7 returns for every script once it has lost its primary.
    let needs_fallback =
        |error_reply: &ErrorReply| error_reply.is_script_rejection() || error_reply.code() == "MASTERDOWN";
    let is_rejected = |reply: &Reply| reply.as_ref().is_err_and(needs_fallback);
    if !replies.iter().any(is_rejected) {
        return Ok(replies);
    }
    pipeline(conn, commands, prefix).await
}

/// Sends `commands`, each after `prefix`. The replies to the prefix are dropped.
async fn pipeline(conn: &Connection, commands: Vec<Cmd>, prefix: Prefix) -> Result<Vec<Reply>, ConnectionError> {
    if prefix == Prefix::None {
        return conn.pipeline(commands, conn.timeout()).await;
    }
    let with_asking = commands.into_iter().flat_map(|inner| [command(&["ASKING"]), inner]).collect();
    Ok(conn.pipeline(with_asking, conn.timeout()).await?.into_iter().skip(1).step_by(2).collect())
}

/// Builds the `EVAL` that passes the deadline and the words of `inner` to `script`.
fn wrap(script: &str, inner: &Cmd, deadline_ms: u64) -> Cmd {
    let mut eval = command(&["EVAL", script, "0"]);
    eval.arg(deadline_ms);
    for word in inner.args_iter() {
        if let Arg::Simple(word) = word {
            eval.arg(word);
        }
    }
    eval
}

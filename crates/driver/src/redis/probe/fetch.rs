//! Sends the commands of a probe in one pipeline, and parses the replies.

use std::collections::BTreeMap;
use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_core::domain::{Checkpoint, Fork, Node, NodeFacts, Slot};
use tokio::time::Instant;

use super::{NodeError, NodeProbe};
use crate::reading::Reading;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{bytes, command, list, number, text};
use crate::redis::facts;
use crate::redis::info::Info;

/// A node that replies more slowly than this cannot take part in a migration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The commands of a probe, before its key counts. Before Redis 7, `INFO` accepts only one section.
const QUERIES: [&[&str]; 8] = [
    &["CLUSTER", "NODES"],
    &["ROLE"],
    &["INFO", "server"],
    &["INFO", "replication"],
    &["INFO", "persistence"],
    &["CONFIG", "GET", "appendfsync"],
    &["CONFIG", "GET", "tls-cluster"],
    &["INFO", "memory"],
];

impl NodeProbe {
    /// Probes a node and counts its keys in `slots`.
    ///
    /// # Errors
    /// Fails if the node is unreachable, rejects a command or sends a malformed reply.
    pub async fn fetch(conn: &Connection, node: &Node, slots: &[Slot]) -> Result<Self, NodeError> {
        let mut commands: Vec<Cmd> = QUERIES.into_iter().map(command).collect();
        for slot in slots {
            let mut count = command(&["CLUSTER", "COUNTKEYSINSLOT"]);
            count.arg(slot.get());
            commands.push(count);
        }
        let probed_at = Instant::now();
        let replies = conn.pipeline(commands, PROBE_TIMEOUT).await?;
        Self::parse(conn, node, slots, &replies, probed_at)
    }

    /// Builds a probe from the `replies` to [`QUERIES`] and to the key counts of `slots`.
    fn parse(
        conn: &Connection,
        node: &Node,
        slots: &[Slot],
        replies: &[Reply],
        probed_at: Instant,
    ) -> Result<Self, NodeError> {
        let malformed = |expected: &str| NodeError::from(conn.unexpected(expected));
        let [nodes, role, server, replication, persistence, appendfsync, tls_cluster, memory, counts @ ..] = replies
        else {
            return Err(malformed("CLUSTER NODES"));
        };
        let nodes = bytes(require_value(conn, nodes)?).ok_or_else(|| malformed("CLUSTER NODES"))?;
        // Treat a parse error as transient, because a node that is joining or leaving can briefly return invalid
        // `CLUSTER NODES` output.
        let reading = Reading::parse(nodes, &node.host).map_err(|error| {
            NodeError::Transient(format!("invalid CLUSTER NODES reply from {}: {error}", conn.address()).into())
        })?;
        let myself = reading.own_entry().ok_or_else(|| malformed("a node flagged myself"))?;
        let role =
            list(require_value(conn, role)?).and_then(|parts| text(parts.first()?)).ok_or_else(|| malformed("role"))?;

        let sections = [
            require_info(conn, server)?,
            require_info(conn, replication)?,
            // A probe can do without these two.
            require_info(conn, persistence).unwrap_or_default(),
            require_info(conn, memory).unwrap_or_default(),
        ];
        let sections = sections.join("\r\n");
        let info = Info::parse(&sections);
        let mut settings = BTreeMap::new();
        if let Some(value) = parse_setting(appendfsync) {
            settings.insert("appendfsync", value.to_owned());
        }
        let facts = NodeFacts { id: Some(myself.id.clone()), ..facts::of(&info, &settings) };
        let run_id = facts.run_id.as_ref().ok_or_else(|| malformed("run_id"))?;
        let history = format!("{run_id} {}", info.get("second_repl_offset").unwrap_or_default());
        let checkpoint = build_checkpoint(&facts, &info).ok_or_else(|| malformed("a replication ID and offset"))?;

        let mut keys = BTreeMap::new();
        for (index, slot) in slots.iter().enumerate() {
            let count = counts.get(index).ok_or_else(|| malformed("COUNTKEYSINSLOT"))?;
            keys.insert(*slot, number(require_value(conn, count)?).ok_or_else(|| malformed("a key count"))?);
        }
        Ok(Self {
            node: node.clone(),
            id: myself.id.clone(),
            is_primary: role == "master" && myself.is_primary(),
            history,
            checkpoint,
            has_tls_bus: parse_setting(tls_cluster).map(|value| value == "yes"),
            reading: Box::new(reading.with_facts(facts)),
            probed_at,
            clock_ms: info.number("server_time_usec").map(|time_us| time_us / 1000),
            keys,
        })
    }
}

/// Returns the server's replication position, from its parsed `INFO` reply. Returns `None` if a required field is
/// missing.
fn build_checkpoint(facts: &NodeFacts, info: &Info<'_>) -> Option<Checkpoint> {
    // A promoted replica begins a new replication stream. The *fork* says how much it has of its former primary's
    // stream, `master_replid2`. `second_repl_offset` is the first byte that it lacks, or -1 without a fork, which
    // `number` reads as `None`.
    let fork = info.get("master_replid2").zip(info.number("second_repl_offset"));
    Some(Checkpoint {
        node: facts.id.clone()?,
        run_id: facts.run_id.clone()?,
        replication_id: facts.replication_id.clone()?,
        offset: info.number("master_repl_offset")?,
        fork: fork.map(|(id, next)| Fork { replication_id: id.to_owned(), offset: next.saturating_sub(1) }),
        durability: facts.durability,
        uptime_ms: facts.uptime_s.unwrap_or(0).saturating_mul(1000),
        evicted_keys: None,
    })
}

fn require_value<'r>(conn: &Connection, reply: &'r Reply) -> Result<&'r Value, NodeError> {
    reply.as_ref().map_err(|error_reply| conn.reply_error(error_reply.clone()).into())
}

fn require_info<'r>(conn: &Connection, reply: &'r Reply) -> Result<&'r str, NodeError> {
    text(require_value(conn, reply)?).ok_or_else(|| conn.unexpected("INFO").into())
}

/// Returns the value in a reply to `CONFIG GET`, or `None` if the server does not tell.
fn parse_setting(reply: &Reply) -> Option<&str> {
    text(list(reply.as_ref().ok()?)?.get(1)?)
}

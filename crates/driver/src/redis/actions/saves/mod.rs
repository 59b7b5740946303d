//! Brings the keys of a rollout's targets to disk. The executor calls [`save_keys`] until no target is left.
//!
//! A moved key was in its source's file, which a reset or the source's next snapshot replaces. A target with the
//! default settings can take an hour to write its own. Each call reads the targets once, lets `proof` judge the
//! readings, and asks the servers to save that need it. It never waits for a background save.
//!
//! A save changes no key, so it needs neither the lease nor a fenced connection. An abort, which has neither, can
//! therefore save too.

mod proof;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{Condition, Node, NodeState, Remedy, ShardId, Topology, TopologyShard};

pub(crate) use self::proof::SaveProof;
use self::proof::{Obstacle, Request, Settings, Verdict, has_child};
use crate::Reason;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::ErrorReply;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, list, text};
use crate::redis::info::Info;
use crate::redis::keys::listing::safe_key_bytes;
use crate::redis::memory::parse_data_bytes;
use crate::redis::probe::{NodeError, members, probe_primary};
use crate::saves::{SaveLog, SaveState, UnsavedTarget};

/// The reply to a request follows the fork, which can take seconds on a large server, or the whole of a `SAVE`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The progress of a snapshot is shown in steps of this many percent, because each new message is a Raft entry.
const PERCENT_STEP: u64 = 10;

/// What one server has said about its persistence.
struct DiskReading {
    node: Node,
    conn: Arc<Connection>,
    info: String,
    /// The fields of [`Settings`], in their order.
    settings: [Option<String>; 3],
}

/// Takes one step towards having all present keys of `shards` on disk. Returns the targets that do not have them there
/// yet.
pub(in crate::redis) async fn save_keys(
    pool: &ConnectionPool,
    topology: &Topology,
    shards: &BTreeSet<ShardId>,
    log: &mut SaveLog,
) -> Vec<UnsavedTarget> {
    let shards = topology.shards.iter().filter(|shard| shards.contains(&shard.id));
    let mut unsaved = Vec::new();
    let mut pending = Vec::new();
    for readings in join_all(shards.map(|shard| read_shard(pool, topology, shard))).await {
        match readings {
            Ok(readings) => pending.extend(readings.into_iter().map(|reading| (reading.judge(log), reading))),
            Err(error) => unsaved.push(UnsavedTarget { state: SaveState::Unreachable, reason: error.reason().clone() }),
        }
    }
    pending.retain(|(verdict, _)| !matches!(verdict, Verdict::Saved | Verdict::Volatile));

    // A fork can double a server's memory, so the targets on one host take turns.
    let forked = pending.iter().filter(|(_, reading)| has_child(&Info::parse(&reading.info)));
    let mut busy_hosts: BTreeSet<_> = forked.map(|(_, reading)| &reading.node.host).collect();
    let mut requests = Vec::new();
    for (verdict, reading) in &pending {
        if let Verdict::Request(request) = verdict
            && busy_hosts.insert(&reading.node.host)
        {
            requests.push(async move { (&reading.node.id, reading.send(pool, *request).await) });
        }
    }
    for (node, answer) in join_all(requests).await {
        if let Some(answer) = answer {
            log.0.entry(node.clone()).or_default().record_answer(answer);
        }
    }
    for (verdict, reading) in &pending {
        unsaved.push(reading.describe(*verdict, log.0.get(&reading.node.id).and_then(SaveProof::obstacle)));
    }
    unsaved
}

/// Reads the servers that keep a shard's keys on disk. That is its present primary, from whose file the shard restarts.
/// If the primary leaves persistence to its replicas, it is those of them that are connected.
async fn read_shard(
    pool: &ConnectionPool,
    topology: &Topology,
    shard: &TopologyShard,
) -> Result<Vec<DiskReading>, NodeError> {
    let probe = probe_primary(pool, topology.into(), shard, &shard.primary.id, &[]).await?;
    let primary = DiskReading::fetch(pool, &probe.node).await?;
    if primary.judge(&mut SaveLog::default()) != Verdict::Volatile {
        return Ok(vec![primary]);
    }
    let is_replica = |node: &&Node| node.id != probe.id && node.state == NodeState::Active;
    let replicas = members(shard).filter(is_replica).filter(|node| probe.sees_as_running(&node.id));
    let readings = join_all(replicas.map(|node| DiskReading::fetch(pool, node))).await;
    let is_linked = |reading: &DiskReading| Info::parse(&reading.info).get("master_link_status") == Some("up");
    Ok(readings.into_iter().flatten().filter(is_linked).collect())
}

impl DiskReading {
    async fn fetch(pool: &ConnectionPool, node: &Node) -> Result<Self, NodeError> {
        let conn = pool.shared_at(None, &node.host, node.port).await?;
        let mut commands = vec![command(&["INFO"])];
        for name in ["appendfsync", "save", "no-appendfsync-on-rewrite"] {
            commands.push(command(&["CONFIG", "GET", name]));
        }
        let mut replies = conn.pipeline(commands, conn.timeout()).await?.into_iter();
        let info = replies.next().ok_or_else(|| conn.unexpected("INFO"))?.map_err(|reply| conn.reply_error(reply))?;
        let info = text(&info).ok_or_else(|| conn.unexpected("INFO"))?.to_owned();
        let mut settings = [None, None, None];
        for (setting, reply) in settings.iter_mut().zip(replies) {
            match reply {
                Ok(pair) => *setting = list(&pair).and_then(|pair| text(pair.get(1)?)).map(str::to_owned),
                // A server that is only busy must not pass for one that hides its settings.
                Err(reply) if reply.is_transient() => return Err(conn.reply_error(reply).into()),
                Err(_) => {}
            }
        }
        Ok(Self { node: node.clone(), conn, info, settings })
    }

    fn judge(&self, log: &mut SaveLog) -> Verdict {
        let [appendfsync, save, no_appendfsync_on_rewrite] = self.settings.each_ref().map(Option::as_deref);
        let settings = Settings { appendfsync, save, no_appendfsync_on_rewrite };
        log.0.entry(self.node.id.clone()).or_default().advance(&Info::parse(&self.info), settings)
    }

    /// Asks the server to save. Returns `None` if the next reading should decide whether to ask again.
    async fn send(&self, pool: &ConnectionPool, request: Request) -> Option<Result<(), Obstacle>> {
        if request == Request::Rewrite {
            return self.send_command("BGREWRITEAOF").await;
        }
        let answer = self.send_command("BGSAVE").await?;
        if matches!(answer, Err(Obstacle::Refusal(_))) && self.may_block_for_save(pool).await {
            return match self.send_command("SAVE").await? {
                Err(Obstacle::Refusal(_)) => Some(answer),
                answer => Some(answer),
            };
        }
        Some(answer)
    }

    /// `SAVE` blocks the server while it writes all keys, much as `MIGRATE` does for one. The limit for a key that
    /// moves without an acknowledgement therefore applies to the whole data set.
    async fn may_block_for_save(&self, pool: &ConnectionPool) -> bool {
        let Some(data_bytes) = parse_data_bytes(&Info::parse(&self.info)) else { return false };
        let Ok(safe_bytes) = safe_key_bytes(&self.conn).await else { return false };
        data_bytes <= safe_bytes.min(pool.settings().big_key_bytes)
    }

    async fn send_command(&self, name: &str) -> Option<Result<(), Obstacle>> {
        match self.conn.request(&command(&[name]), REQUEST_TIMEOUT).await.ok()? {
            Ok(_) => Some(Ok(())),
            Err(reply) if reply.is_transient() || has_lost_race_to_fork(&reply) => None,
            Err(reply) if reply.is_denied() || reply.text().contains("unknown command") => {
                Some(Err(Obstacle::Refusal(reply.to_string())))
            }
            Err(reply) => Some(Err(Obstacle::Failure(format!("{name} returns {reply}")))),
        }
    }

    fn describe(&self, verdict: Verdict, obstacle: Option<&Obstacle>) -> UnsavedTarget {
        let node = &self.node;
        let info = Info::parse(&self.info);
        let (state, reason) = match (verdict, obstacle) {
            (Verdict::Unknown, _) => {
                let message = format!(
                    "{node} was not asked to save its keys, because it hides whether it has persistence; if it has, \
                     run BGSAVE there, and allow CONFIG GET"
                );
                (SaveState::Unknown, message.into())
            }
            (_, Some(Obstacle::Failure(evidence))) => {
                let message = format!("{node} fails to write its keys to disk ({evidence}); its log has the error");
                (SaveState::Obstructed, Reason::new(message, Remedy::Treat(Condition::RefusingWrites)))
            }
            // An append-only file reaches the disk without a command.
            (_, Some(Obstacle::Refusal(reply))) if info.get("aof_enabled") != Some("1") && !has_child(&info) => {
                let message = format!(
                    "{node} has keys that are not on disk, and refuses BGSAVE ({reply}); allow that command, run it \
                     there yourself, or wait for the server's own next snapshot"
                );
                (SaveState::Obstructed, message.into())
            }
            (Verdict::Request(_), _) => (SaveState::Queued, format!("{node} has yet to write its keys to disk").into()),
            _ => {
                let message = format!("{node} is writing its keys to disk{}", describe_progress(&info));
                (SaveState::Writing, Reason::new(message, Remedy::AwaitSave))
            }
        };
        UnsavedTarget { state, reason }
    }
}

/// Returns whether the server has forked for another reason since it was read.
fn has_lost_race_to_fork(reply: &ErrorReply) -> bool {
    ["already in progress", "Another child process"].iter().any(|words| reply.text().contains(words))
}

/// Returns how far the server's child process has come, such as ` (40%)`, or nothing if it has not reported that.
fn describe_progress(info: &Info<'_>) -> String {
    let processed = info.number("current_save_keys_processed").unwrap_or(0);
    let percent = processed.saturating_mul(100).checked_div(info.number("current_save_keys_total").unwrap_or(0));
    match percent.unwrap_or(0) / PERCENT_STEP {
        0 => String::new(),
        steps => format!(" ({}%)", steps * PERCENT_STEP),
    }
}

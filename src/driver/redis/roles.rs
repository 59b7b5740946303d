//! Makes replicas primaries, and nodes replicas.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::advice;
use super::links::Links;
use super::nodes::link_lost_ms;
use super::sight::{Fault, Sight, member_ids, members, primaries, primary};
use super::soon;
use super::value::{command, field, text};
use crate::cluster_nodes::{Health, NodeEntry, Role};
use crate::domain::{Node, NodeId, NodeState, TopologyShard, advised};
use crate::driver::nodes::missed_s;
use crate::driver::{DriverError, Job};

/// How long the servers may take to agree on a new primary, and between two looks.
const PATIENCE: Duration = Duration::from_secs(if cfg!(test) { 10 } else { 25 });
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// How long a node may take to begin copying the shard that it had left.
const GOING_HOME: Duration = Duration::from_secs(5);
/// A replica further behind is not promoted: `CLUSTER FAILOVER` keeps the clients waiting until it has caught up.
const LAG_MAX_BYTES: u64 = 16 << 20;

/// Makes a replica the primary of its shard. With the primary alive this loses nothing: it stops its clients, the replica
/// catches up, then takes over. A primary that every other one calls failed is taken over by force, by the replica that
/// has most; what had not reached it is lost, as in any failover.
pub(super) async fn promote(links: &Links, job: &Job, shard: &TopologyShard, to: &NodeId) -> Result<(), DriverError> {
    let Some(node) = members(shard).find(|node| node.id == *to) else {
        return Err(DriverError::Halt(format!("{to} is no node of shard {}", shard.id)));
    };
    let (start, mut asked) = (Instant::now(), None::<Instant>);
    loop {
        job.lease.held().await;
        let why = match step(links, job, shard, node, asked.is_none()).await {
            Ok(Next::Done) => return Ok(()),
            Ok(Next::Asked) => {
                asked = Some(Instant::now());
                continue;
            }
            Ok(Next::Wait(why)) | Err(Fault::Passing(why)) => why,
            Err(Fault::Lasting(why)) => return Err(DriverError::Halt(why)),
        };
        // A manual failover ends by itself after five seconds, one way or the other.
        if asked.is_some_and(|at| at.elapsed() > Duration::from_secs(6)) {
            asked = None;
        }
        if start.elapsed() > PATIENCE {
            let why = format!("{node} does not become the primary of shard {}: {why}", shard.id);
            return Err(if job.ending { DriverError::Halt(why) } else { DriverError::Open(why) });
        }
        advice::tell(job, start, || why);
        sleep(LOOK_EVERY).await;
    }
}

enum Next {
    Done,
    Asked,
    Wait(String),
}

async fn step(links: &Links, job: &Job, shard: &TopologyShard, to: &Node, ask: bool) -> Result<Next, Fault> {
    let link = links.shared(&job.cluster, to).await?;
    let replica = Sight::take(&link, to, &[]).await?;
    if replica.is_master {
        if replica.view.myself().is_some_and(|me| me.ranges.is_empty())
            && let Some(owner) = replica.view.nodes.iter().find(|node| owns_for(shard, node))
        {
            let why = format!("{to} is a master without slots, and {} has those of shard {}", owner.id, shard.id);
            return Err(Fault::Lasting(advised(&why, "CLUSTER REPLICATE that one at it")));
        }
        return Ok(match doubter(links, job, shard, &replica).await? {
            None => Next::Done,
            Some(who) => Next::Wait(format!("{who} has not heard of it")),
        });
    }
    if !ask {
        return Ok(Next::Wait("it has been asked to take over".to_owned()));
    }
    let state = replication(links, job, to).await?;
    let force = match primary(links, Some(&job.cluster), shard, &shard.primary.id, &[]).await {
        Ok(now) => {
            if replica.view.myself().map(|seen| &seen.role) != Some(&Role::ReplicaOf(now.id.clone())) {
                return Ok(Next::Wait(format!("it is no replica of {}", now.node)));
            }
            let ahead = replication(links, job, &now.node).await?.offset;
            let behind = ahead.saturating_sub(state.offset);
            if !state.link_up || behind > LAG_MAX_BYTES {
                return Ok(Next::Wait(format!("it is {behind} bytes behind {}", now.node)));
            }
            false
        }
        Err(fault) => {
            if !failed(links, job, shard).await {
                return Err(fault);
            }
            if !copies(&replica, shard) {
                // By force it would take over from whoever it copies.
                return Ok(Next::Wait(format!("it is no replica of {}", shard.primary)));
            }
            if let Some(missed_s) = missed_s(&replica.view, &shard.primary.id, state.link_lost_ms)
                && !job.acks.contains("stale-replica")
            {
                return Err(Fault::Lasting(left_behind(&shard.primary, to, missed_s)));
            }
            for other in members(shard).filter(|other| other.id != to.id) {
                if let Ok(other_state) = replication(links, job, other).await
                    && other_state.offset > state.offset
                {
                    return Err(Fault::Lasting(format!(
                        "the primary failed, and {other} has more of its data than {to}"
                    )));
                }
            }
            true
        }
    };
    let mut failover = command(&["CLUSTER", "FAILOVER"]);
    if force {
        failover.arg("FORCE");
    }
    // Asking the others took time, and the primary may be back.
    let replica = Sight::take(&link, to, &[]).await?;
    if force && replica.view.node(&shard.primary.id).is_some_and(|primary| primary.health < Health::Failed) {
        return Ok(Next::Wait(format!("{} answers it again", shard.primary)));
    }
    job.lease.held().await;
    soon::order(&link, &replica, failover).await?;
    Ok(Next::Asked)
}

/// Whom a server copies, by its own word.
fn copied(sight: &Sight) -> Option<&NodeId> {
    match &sight.view.myself()?.role {
        Role::ReplicaOf(primary) => Some(primary),
        _ => None,
    }
}

/// Whether a server copies a node of the shard.
fn copies(sight: &Sight, shard: &TopologyShard) -> bool {
    copied(sight).is_some_and(|primary| members(shard).any(|member| member.id == *primary))
}

/// Whether a node of the shard, as another one sees it, has its slots.
fn owns_for(shard: &TopologyShard, node: &NodeEntry) -> bool {
    !node.ranges.is_empty() && members(shard).any(|member| member.id == node.id)
}

/// Why a replica is not made the primary by force, unless that was acknowledged in the plan.
fn left_behind(primary: &Node, to: &Node, missed_s: u64) -> String {
    let copy = match missed_s {
        u64::MAX => "nobody knows how old the copy is that it has".to_owned(),
        seconds => format!("the copy that it has ends {seconds} s before {primary} did"),
    };
    let why = format!("{to} would take over from {primary} by force, and {copy}");
    advised(
        &why,
        &format!(
            "start {primary} again if its data is there, then rollout resume; else rollout abort, then node drain --lost {}, whose plan asks whether what is missing may be lost",
            primary.id
        ),
    )
}

/// How far a node is in the stream of its shard.
struct Replication {
    link_up: bool,
    in_progress: bool,
    offset: u64,
    link_lost_ms: Option<u64>,
    /// Names of the streams that its data comes of: the one it is in, and of a primary that took over also the one before.
    streams: Vec<String>,
}

async fn replication(links: &Links, job: &Job, node: &Node) -> Result<Replication, Fault> {
    let link = links.shared(&job.cluster, node).await?;
    let value = link.call(&command(&["INFO"])).await?;
    let info = text(&value).ok_or_else(|| link.unexpected("INFO"))?;
    let offset = field(info, "slave_repl_offset").or_else(|| field(info, "master_repl_offset"));
    let streams = ["master_replid", "master_replid2"].into_iter().filter_map(|name| field(info, name));
    Ok(Replication {
        link_up: field(info, "master_link_status") == Some("up"),
        in_progress: field(info, "master_sync_in_progress") == Some("1"),
        offset: offset.and_then(|text| text.parse().ok()).ok_or_else(|| link.unexpected("replication offset"))?,
        link_lost_ms: link_lost_ms(info),
        streams: streams.map(str::to_owned).collect(),
    })
}

/// Another primary that does not know the new one as a master yet.
async fn doubter(links: &Links, job: &Job, shard: &TopologyShard, new: &Sight) -> Result<Option<Node>, Fault> {
    for other in others(links, job, shard).await {
        let seen = other.view.node(&new.id);
        if seen.is_none_or(|seen| seen.role != Role::Master) {
            return Ok(Some(other.node));
        }
    }
    Ok(None)
}

/// Whether all other primaries that can be asked say that the shard's primary failed.
async fn failed(links: &Links, job: &Job, shard: &TopologyShard) -> bool {
    let ids = member_ids(shard);
    let sights = others(links, job, shard).await;
    let says = |sight: &Sight| {
        let masters = sight.view.nodes.iter().filter(|node| ids.contains(&node.id) && node.role == Role::Master);
        masters.fold(None, |all: Option<bool>, node| Some(all.unwrap_or(true) && node.health == Health::Failed))
    };
    !sights.is_empty() && sights.iter().all(|sight| says(sight) == Some(true))
}

async fn others(links: &Links, job: &Job, shard: &TopologyShard) -> Vec<Sight> {
    let others: Vec<&TopologyShard> = job.topology.shards.iter().filter(|other| other.id != shard.id).collect();
    primaries(links, Some(&job.cluster), others, &[]).await.into_iter().filter_map(Result::ok).collect()
}

/// Makes a node a replica of a shard and waits until it has its data. Where that does not come about and the rollout ends, the node goes
/// back to the shard that it left.
pub(super) async fn follow(links: &Links, job: &Job, node: &NodeId, shard: &TopologyShard) -> Result<(), DriverError> {
    let known = job.topology.shards.iter().flat_map(members).find(|known| known.id == *node);
    let Some(node) = known else {
        return Err(DriverError::Halt(format!("the cluster has no node {node}")));
    };
    let (mut since, mut copies_since) = (Instant::now(), None::<Instant>);
    loop {
        job.lease.held().await;
        let why = match follows(links, job, node, shard).await {
            Ok(Following::InSync) => return Ok(()),
            Ok(Following::Copying) => {
                // It takes as long as it takes, unless somebody waits for the end.
                if !job.is_ending() {
                    since = Instant::now();
                }
                let begun = *copies_since.get_or_insert_with(Instant::now);
                let why =
                    format!("{node} copies the data of shard {}, for {} s by now", shard.id, begun.elapsed().as_secs());
                advice::tell(job, begun, || why.clone());
                why
            }
            Ok(Following::Waits(why)) | Err(Fault::Passing(why)) => {
                advice::tell(job, since, || why.clone());
                why
            }
            Err(Fault::Lasting(why)) => return Err(given_up(links, job, node, shard, why).await),
        };
        if since.elapsed() > PATIENCE {
            let why = format!("{node} does not become a replica of shard {}: {why}", shard.id);
            let ends = job.ending || job.is_ending();
            return Err(if ends { given_up(links, job, node, shard, why).await } else { DriverError::Open(why) });
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Why a node does not become a replica of another shard. It goes back to the one that the table has it in, or stays in flight.
async fn given_up(links: &Links, job: &Job, node: &Node, left_for: &TopologyShard, why: String) -> DriverError {
    let home = job.topology.shards.iter().find(|shard| members(shard).any(|member| member.id == node.id));
    match home.filter(|home| home.id != left_for.id && home.primary.id != node.id) {
        Some(home) if !goes_home(links, job, node, home).await => DriverError::Open(why),
        _ => DriverError::Halt(why),
    }
}

/// Whether a node copies its old shard, again or still, or nothing can be said of it: one that leads that shard by now is followed, and one
/// that does not answer is told as drift when it is back.
async fn goes_home(links: &Links, job: &Job, node: &Node, home: &TopologyShard) -> bool {
    let start = Instant::now();
    let look = async || -> Result<Sight, Fault> {
        let link = links.shared(&job.cluster, node).await?;
        Sight::take(&link, node, &[]).await
    };
    loop {
        job.lease.held().await;
        let followed = follows(links, job, node, home).await;
        let now = look().await;
        if matches!(followed, Err(Fault::Lasting(_))) || now.as_ref().is_ok_and(|now| copies(now, home)) {
            return true;
        }
        if start.elapsed() > GOING_HOME {
            return now.is_err();
        }
        sleep(LOOK_EVERY).await;
    }
}

enum Following {
    InSync,
    Copying,
    Waits(String),
}

async fn follows(links: &Links, job: &Job, node: &Node, shard: &TopologyShard) -> Result<Following, Fault> {
    let primary = primary(links, Some(&job.cluster), shard, &shard.primary.id, &[]).await?;
    if primary.id == node.id {
        return Err(Fault::Lasting(format!("{node} is the primary of shard {}", shard.id)));
    }
    let link = links.shared(&job.cluster, node).await?;
    let now = Sight::take(&link, node, &[]).await?;
    if now.view.myself().is_some_and(|myself| myself.role == Role::ReplicaOf(primary.id.clone())) {
        let state = replication(links, job, node).await?;
        return Ok(match state {
            Replication { link_up: true, .. } => Following::InSync,
            Replication { in_progress: true, .. } => Following::Copying,
            _ => Following::Waits(format!("its link to {} is down", primary.node)),
        });
    }
    if now.is_master && now.view.myself().is_some_and(|myself| !myself.ranges.is_empty()) {
        return Err(Fault::Lasting(format!("{node} owns slots: what it holds would be deleted")));
    }
    if now.view.node(&primary.id).is_none() {
        return Ok(Following::Waits(format!("it does not know {}", primary.node)));
    }
    if let Some(why) = is_needed(links, job, &now, &primary).await? {
        return Ok(Following::Waits(why));
    }
    let mut replicate = command(&["CLUSTER", "REPLICATE"]);
    replicate.arg(primary.id.as_str());
    job.lease.held().await;
    link.call(&replicate).await?;
    Ok(Following::Waits("it has been asked to".to_owned()))
}

/// Why a replica stays where it is for now: its shard has no primary that serves, and what it has may be all that is left of it.
/// Redis would let it go at once.
async fn is_needed(links: &Links, job: &Job, replica: &Sight, new: &Sight) -> Result<Option<String>, Fault> {
    let Some(shard) = job.topology.shards.iter().find(|shard| copies(replica, shard)) else { return Ok(None) };
    let is_given_up = members(shard).all(|node| node.state == NodeState::Lost);
    if is_given_up || !new.view.nodes.iter().any(|node| owns_for(shard, node)) {
        return Ok(None);
    }
    let first = copied(replica).unwrap_or(&shard.primary.id);
    let why = match primary(links, Some(&job.cluster), shard, first, &[]).await {
        Ok(now) => now.doubted_by(new, shard),
        Err(fault) => Some(fault.why().to_owned()),
    };
    let Some(why) = why else { return Ok(None) };
    // One that was sent there and never came to copy it has the data of the new one still.
    let (its, of_new) = (replication(links, job, &replica.node).await?, replication(links, job, &new.node).await?);
    let has_nothing = its.streams.first().is_some_and(|stream| of_new.streams.contains(stream));
    Ok((!has_nothing).then(|| format!("{} may have the last copy of its shard: {why}", replica.node)))
}

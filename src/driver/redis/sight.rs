//! What a server says of itself and of some slots, asked in one go, and who is the primary of a shard at this moment.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use redis::{Cmd, Value};
use tokio::time::{Instant, timeout};

use super::advice;
use super::link::{Link, LinkError, Reply};
use super::links::Links;
use super::method;
use super::protocol::End;
use super::value::{bytes, command, field, list, number, text};
use crate::cluster_nodes::{self, Flag, Health, NodeEntry, Role, View};
use crate::domain::{
    ClusterName, Node, NodeId, NodeState, ShardId, Slot, Topology, TopologyShard, advised, split_advice,
};
use crate::driver::drift::live_shards;

/// A look may take as long as a connection: whoever needs longer is not able to take part in a move.
const LOOK_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for a server that should be away.
pub(super) const AWAY: Duration = Duration::from_millis(500);

/// A server that leaves a question of another one open for so long is not heard by it. Many times what an answer takes.
const SILENT_MS: u64 = 1000;

/// Why something could not be done: whether that may pass by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It may pass: somebody starts, fails over, or has not heard yet.
    Passing(String),
    /// Somebody has to change something.
    Lasting(String),
}

impl Fault {
    /// What it is.
    #[must_use]
    pub fn why(&self) -> &str {
        match self {
            Self::Passing(why) | Self::Lasting(why) => why,
        }
    }
}

impl From<LinkError> for Fault {
    fn from(error: LinkError) -> Self {
        let why = advised(&error.to_string(), &advice::of_link(&error));
        if error.passes() || error == LinkError::SteppedDown { Self::Passing(why) } else { Self::Lasting(why) }
    }
}

/// A server at one moment.
#[derive(Clone, Debug)]
pub struct Sight {
    /// As it is registered.
    pub node: Node,
    /// Who it says it is.
    pub id: NodeId,
    /// Whether it says that it is a master.
    pub is_master: bool,
    /// The process: another one after a restart.
    pub run_id: String,
    /// The process and the history of its data: another one also after it was a replica, for all that it has came from elsewhere then. Told by
    /// where the stream ended that it copied (`shiftReplicationId` of Redis 7.0): the name of its own changes with its first replica as well.
    pub history: String,
    /// Whether it is Valkey.
    pub is_valkey: bool,
    /// Whether it tells every node at once of a slot that it took: from Redis 6.2 on.
    pub tells_others: bool,
    /// Which Redis it is, or is like.
    version: Vec<u32>,
    /// Its view of the cluster.
    pub view: View,
    /// When it was asked.
    pub taken: Instant,
    /// Its clock then, in milliseconds since 1970, where it tells.
    pub clock_ms: Option<u64>,
    keys: BTreeMap<Slot, u64>,
}

impl Sight {
    /// Asks a server about itself and the slots.
    ///
    /// # Errors
    /// [`Fault`] naming it.
    pub async fn take(link: &Link, node: &Node, slots: &[Slot]) -> Result<Self, Fault> {
        // Before Redis 7 `INFO` takes one section.
        let questions = [&["CLUSTER", "NODES"][..], &["ROLE"], &["INFO", "server"], &["INFO", "replication"]];
        let mut commands: Vec<Cmd> = questions.into_iter().map(command).collect();
        for slot in slots {
            let mut count = command(&["CLUSTER", "COUNTKEYSINSLOT"]);
            count.arg(slot.get());
            commands.push(count);
        }
        let taken = Instant::now();
        let replies = link.pipeline(commands, LOOK_TIMEOUT).await?;
        Self::read(link, node, slots, &replies, taken)
    }

    fn read(link: &Link, node: &Node, slots: &[Slot], replies: &[Reply], taken: Instant) -> Result<Self, Fault> {
        let value = |at: usize, what: &str| -> Result<&Value, Fault> {
            match replies.get(at) {
                Some(Ok(value)) => Ok(value),
                Some(Err(refusal)) => Err(Fault::from(link.answered(refusal.clone()))),
                None => Err(Fault::from(link.unexpected(what))),
            }
        };
        let odd = |what: &str| Fault::from(link.unexpected(what));
        let nodes = bytes(value(0, "CLUSTER NODES")?).ok_or_else(|| odd("CLUSTER NODES"))?;
        // A view that cannot be read may be that of a node that is joining or leaving.
        let view = cluster_nodes::view(nodes, Some(&node.host))
            .map_err(|error| Fault::Passing(format!("the view of {}: {error}", link.at())))?;
        let myself = view.myself().ok_or_else(|| odd("line of itself"))?;
        let role = list(value(1, "ROLE")?).and_then(|parts| text(parts.first()?)).ok_or_else(|| odd("role"))?;
        let info = text(value(2, "INFO")?).ok_or_else(|| odd("INFO"))?;
        let run_id = field(info, "run_id").ok_or_else(|| odd("run_id"))?.to_owned();
        let clock_ms =
            field(info, "server_time_usec").and_then(|time| time.parse::<u64>().ok()).map(|time| time / 1000);
        let is_valkey = field(info, "valkey_version").is_some();
        let version = field(info, "redis_version").unwrap_or_default();
        let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
        let tells_others = numbers >= vec![6, 2];
        let replication = text(value(3, "INFO")?).ok_or_else(|| odd("INFO"))?;
        let history = format!("{run_id} {}", field(replication, "second_repl_offset").unwrap_or_default());
        let is_master = role == "master" && myself.role == Role::Master;
        let id = myself.id.clone();
        let mut keys = BTreeMap::new();
        for (at, slot) in (4..).zip(slots) {
            let count = number(value(at, "COUNTKEYSINSLOT")?).ok_or_else(|| odd("count of keys"))?;
            keys.insert(*slot, count);
        }
        Ok(Self {
            node: node.clone(),
            id,
            is_master,
            run_id,
            history,
            is_valkey,
            tells_others,
            version: numbers,
            view,
            taken,
            clock_ms,
            keys,
        })
    }

    /// Refuses a server with several databases: slots are counted and moved key by key in the first of them, and the keys of the
    /// others would be lost (`cluster-databases`, Valkey 9 on). It moves whole slots by itself.
    ///
    /// # Errors
    /// [`Fault`] naming it.
    pub(super) async fn has_one_database(&self, link: &Link) -> Result<(), Fault> {
        if !self.is_valkey {
            return Ok(());
        }
        method::check_single_database(link.at(), method::count_databases(link).await?)
            .map_err(|reason| Fault::Lasting(advised(&reason, method::MULTI_DATABASE_HINT)))
    }

    /// What it says of one of the slots.
    #[must_use]
    pub fn end(&self, slot: Slot) -> End<NodeId> {
        End {
            me: self.id.clone(),
            owner: self.view.owner(slot).map(|owner| owner.id.clone()),
            flag: self.view.flag(slot).cloned(),
            keys: self.keys.get(&slot).copied().unwrap_or(0),
        }
    }

    /// Whether it calls slots empty that it neither owns nor imports, whatever keys it has of them: Redis from 8.4 on.
    pub(super) fn counts_only_its_own(&self) -> bool {
        self.version.is_empty() || self.version >= vec![8, 4]
    }

    /// Whether it has not taken over from anybody since it was started, as far as it tells.
    pub(super) fn has_always_led(&self) -> bool {
        self.history.ends_with(" -1")
    }

    /// Whether it has a slot open to somebody.
    #[must_use]
    pub fn migrates(&self, slot: Slot) -> bool {
        matches!(self.view.flag(slot), Some(Flag::Migrating(_)))
    }

    /// Whether it takes slots of others.
    #[must_use]
    pub(super) fn imports(&self) -> bool {
        let open = self.view.myself().into_iter().flat_map(|me| &me.open);
        open.into_iter().any(|open| matches!(open.flag, Flag::Importing(_)))
    }

    /// Whether every node of a shard copies somebody, by what this server knows.
    pub(super) fn has_as_replicas(&self, shard: &TopologyShard) -> bool {
        let copies = |id: &NodeId| self.view.node(id).is_some_and(|node| matches!(node.role, Role::ReplicaOf(_)));
        member_ids(shard).iter().all(copies)
    }

    /// The slots that it takes for its own.
    pub(super) fn owned(&self) -> impl Iterator<Item = Slot> {
        self.view.myself().into_iter().flat_map(|me| &me.ranges).flat_map(|range| range.slots())
    }

    /// Returns whether the node reports itself as the owner of `slot`.
    pub(super) fn owns(&self, slot: Slot) -> bool {
        self.view.myself().is_some_and(|me| me.ranges.iter().any(|range| range.contains(slot)))
    }

    /// Returns the primary of `shard` that has replaced this node according to `view`.
    fn successor<'v>(&self, view: &'v View, shard: &TopologyShard) -> Option<&'v NodeEntry> {
        let has_slots = view.node(&self.id).is_some_and(|entry| !entry.ranges.is_empty());
        view.nodes.iter().find(|node| {
            node.role == Role::Master
                && node.id != self.id
                // A former primary without slots can obtain a higher epoch through an epoch collision.
                && (!node.ranges.is_empty(), node.config_epoch) > (has_slots, self.config_epoch())
                && members(shard).any(|member| member.id == node.id)
        })
    }

    /// Whether it knows any node of a shard.
    pub(super) fn knows(&self, shard: &TopologyShard) -> bool {
        members(shard).any(|node| self.view.node(&node.id).is_some())
    }

    /// Whether it has left the cluster, reset or for another one: it knows at most half of the shards with slots, and has no slot that
    /// the table gives it.
    pub(super) fn is_astray(&self, topology: &Topology) -> bool {
        let home = topology.shards.iter().find(|shard| member_ids(shard).contains(&self.id));
        if home.is_some_and(|home| self.owned().any(|slot| topology.table.owner(slot) == Some(&home.id))) {
            return false;
        }
        let with_slots = live_shards(topology).filter(|shard| topology.table.count_of(&shard.id) > 0);
        let known: Vec<bool> = with_slots.map(|shard| self.knows(shard)).collect();
        !known.is_empty() && 2 * known.iter().filter(|known| **known).count() <= known.len()
    }

    /// Why nothing moves between two servers that do not know each other, in a rollout that is `ending` or is to end.
    pub(super) fn parted_from(&self, other: &Self, ending: bool) -> Fault {
        let why = format!("{} and {} do not know each other: one was removed from the cluster", self.node, other.node);
        let first = if ending { "" } else { "rollout abort, then " };
        let advice = "cluster import --replace --seed HOST:PORT, to go on with the cluster as it is";
        Fault::Lasting(advised(&why, &format!("{first}{advice}")))
    }

    /// Whether it knows a node that the cluster has not called failed.
    pub(super) fn takes_for_running(&self, node: &NodeId) -> bool {
        self.view.node(node).is_some_and(|line| line.health < Health::Failed)
    }

    /// Version of its claim to its slots.
    #[must_use]
    pub fn config_epoch(&self) -> u64 {
        self.view.myself().map_or(0, |myself| myself.config_epoch)
    }

    /// Whether its next claim is newer than that of another one: it takes a version above all that it knows of, or keeps its own where
    /// that is the highest (`clusterBumpConfigEpochWithoutConsensus` of Redis 7.0).
    #[must_use]
    pub fn outbids(&self, other: &Self) -> bool {
        let heard = self.view.node(&other.id).map_or(0, |seen| seen.config_epoch);
        heard >= other.config_epoch() && self.config_epoch() != other.config_epoch()
    }

    /// Whether another node has left a question of this one open for a while.
    fn waits_for(&self, node: &NodeEntry) -> bool {
        self.clock_ms.is_some_and(|now| node.ping_sent_ms > 0 && node.ping_sent_ms + SILENT_MS < now)
    }

    /// Whether another node runs and answers this one.
    pub(super) fn hears(&self, node: &NodeEntry) -> bool {
        node.health == Health::Good && node.connected && node.pong_received_ms > 0 && !self.waits_for(node)
    }

    /// Why it is to get no slots: most other masters with slots leave its questions open, as they do where the servers' own connections are
    /// cut and those of clients are not. It asks one of them each second.
    #[must_use]
    pub fn is_cut_off(&self) -> Option<String> {
        let others = || {
            let is_other = |node: &&NodeEntry| node.role == Role::Master && !node.myself && !node.ranges.is_empty();
            self.view.nodes.iter().filter(is_other).filter(|node| node.health < Health::Failed)
        };
        let silent = others().filter(|node| self.waits_for(node)).count();
        (2 * silent > others().count()).then(|| format!("{} hears nothing from {silent} other masters", self.node))
    }

    /// Why this server cannot be taken for the primary of its shard, by what another server says. A primary that was cut
    /// off does not know yet that it was replaced.
    #[must_use]
    pub fn doubted_by(&self, other: &Self, shard: &TopologyShard) -> Option<String> {
        let seen = other.view.node(&self.id)?;
        if let Some(newer) = self.successor(&other.view, shard).filter(|node| node.config_epoch > self.config_epoch()) {
            return Some(format!("{} says that {} took over from {}", other.node, newer.id, self.node));
        }
        let fails_over = seen.health == Health::Failed && members(shard).count() > 1;
        fails_over.then(|| format!("{} says that {} failed", other.node, self.node))
    }
}

/// Every node of a shard.
pub fn members(shard: &TopologyShard) -> impl Iterator<Item = &Node> {
    std::iter::once(&shard.primary).chain(&shard.replicas)
}

/// The ids of every node of a shard.
#[must_use]
pub fn member_ids(shard: &TopologyShard) -> Vec<NodeId> {
    members(shard).map(|node| node.id.clone()).collect()
}

/// Looks at the node of a shard that says it is its master: `first`, if it still does, else whoever does with the
/// newest claim.
///
/// # Errors
/// [`Fault`] naming the shard and what each of its nodes said.
pub async fn primary(
    links: &Links,
    cluster: Option<&ClusterName>,
    shard: &TopologyShard,
    first: &NodeId,
    slots: &[Slot],
) -> Result<Sight, Fault> {
    let look = async |node: &Node| -> Result<Sight, Fault> {
        let link = links.shared_at(cluster, &node.host, node.port).await?;
        let sight = Sight::take(&link, node, slots).await?;
        if sight.id != node.id {
            let why = format!("{node} is not {}: it says that it is {}", node.id, sight.id);
            return Err(Fault::Lasting(advised(&why, advice::ADOPT)));
        }
        Ok(sight)
    };
    let ask = async |node: &Node| {
        let sight = look(node).await;
        if !matches!(sight, Err(Fault::Lasting(_))) {
            links.heard(node, sight.is_ok());
        }
        sight
    };
    let (mut said, mut advices) = (Vec::new(), BTreeSet::new());
    let mut lasting = true;
    let hinted = members(shard).find(|node| node.id == *first).unwrap_or(&shard.primary);
    let mut note = |node: &Node, answer: &Result<Sight, Fault>| match answer {
        Ok(_) => {
            lasting = false;
            advices.insert(advice::START_IT.to_owned());
            said.push(format!("{node} is a replica"));
        }
        Err(fault) => {
            lasting &= matches!(fault, Fault::Lasting(_));
            let (why, advice) = split_advice(fault.why());
            advices.insert(advice.unwrap_or(advice::START_IT).to_owned());
            said.push(why.to_owned());
        }
    };
    let mut masters = Vec::new();
    match ask(hinted).await {
        Ok(sight) if sight.is_master && sight.successor(&sight.view, shard).is_none() => return Ok(sight),
        Ok(sight) if sight.is_master => masters.push(sight),
        answer => note(hinted, &answer),
    }
    let others: Vec<&Node> = members(shard).filter(|node| node.id != hinted.id).collect();
    let answers = join_all(others.iter().map(|node| ask(node))).await;
    for (node, answer) in others.into_iter().zip(answers) {
        match answer {
            Ok(sight) if sight.is_master => masters.push(sight),
            answer => note(node, &answer),
        }
    }
    if let Some(newest) = masters.into_iter().max_by_key(|probe| (probe.owned().next().is_some(), probe.config_epoch()))
    {
        return Ok(newest);
    }
    let why = format!("shard {} has no primary that answers: {}", shard.id, said.join("; "));
    // What helps with each of them; else one of them has to be started.
    let advice = advices.pop_first().filter(|_| advices.is_empty());
    let why = advised(&why, advice.as_deref().unwrap_or(advice::START_IT));
    Err(if lasting { Fault::Lasting(why) } else { Fault::Passing(why) })
}

/// The primaries of shards, as [`primary`] finds each, all asked at the same time.
pub async fn primaries<'a>(
    links: &Links,
    cluster: Option<&ClusterName>,
    shards: impl IntoIterator<Item = &'a TopologyShard>,
    slots: &[Slot],
) -> Vec<Result<Sight, Fault>> {
    let mut asked: Vec<BoxFuture<'_, _>> = Vec::new();
    for shard in shards {
        let look = primary(links, cluster, shard, &shard.primary.id, slots);
        if !members(shard).all(|node| node.state == NodeState::Lost) {
            asked.push(Box::pin(look));
            continue;
        }
        // Nobody waits long for hosts that are gone and refuse nothing.
        asked.push(Box::pin(async move {
            let silent = || Err(Fault::Passing(format!("shard {} was given up, and does not answer", shard.id)));
            timeout(AWAY, look).await.unwrap_or_else(|_| silent())
        }));
    }
    join_all(asked).await
}

/// The same for all shards of a cluster but one, each beside its shard. Left out is also who has no slots and has left the cluster: what it
/// says of slots is about another one.
pub(super) async fn primaries_of<'a>(
    links: &Links,
    cluster: Option<&ClusterName>,
    topology: &'a Topology,
    but: Option<&ShardId>,
    slots: &[Slot],
) -> Vec<(&'a TopologyShard, Result<Sight, Fault>)> {
    let shards: Vec<&TopologyShard> = topology.shards.iter().filter(|shard| Some(&shard.id) != but).collect();
    let looks = primaries(links, cluster, shards.clone(), slots).await;
    let mut looks: Vec<_> = shards.into_iter().zip(looks).collect();
    looks.retain(|(shard, look)| {
        topology.table.count_of(&shard.id) > 0 || !look.as_ref().is_ok_and(|sight| sight.is_astray(topology))
    });
    looks
}

/// Whether a server owns all of the slots, none open, and every node of the shard they came from copies somebody by what it
/// knows: that shard, emptied, has become replicas by itself (`cluster-allow-replica-migration`).
pub(super) fn has_gone_over(target: &Sight, from: &TopologyShard, mut slots: impl Iterator<Item = Slot>) -> bool {
    let arrived = |slot: Slot| {
        let end = target.end(slot);
        end.owner.as_ref() == Some(&end.me) && end.flag.is_none()
    };
    slots.all(arrived) && target.has_as_replicas(from)
}

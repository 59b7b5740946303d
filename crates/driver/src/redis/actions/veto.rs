//! Keeps a replica of a migration's source from winning back the slots that have just moved.
//!
//! A classic migration ends when the target claims the slots, by running `CLUSTER SETSLOT <slot> NODE <target>`.
//! Suppose that slot 5 moves from primary S to primary T, and that R is a replica of S:
//!
//! 1. T claims slot 5, but R misses the news.
//! 2. S fails, and R is elected. R takes all slots that it attributes to S, including 5, with a new and higher epoch.
//! 3. T sees the higher epoch and deletes its keys in slot 5. Those were the only copies.
//!
//! A primary does not vote for a replica that asks for a slot whose owner has a higher config epoch than the replica's
//! primary (`clusterSendFailoverAuthIfNeeded` in Redis 7.0). Before T claims, slotkeeper therefore sends
//! `CLUSTER SETSLOT 5 NODE T` to so many other primaries that R cannot get a majority. That command is the *veto*, and
//! the primaries that receive it are the *voters*. One slot is enough, because a vote covers all slots of a replica.
//!
//! A veto without a claim is harmful, because it keeps every replica of S from being elected. Since Redis 7.0.13, it
//! *expires* at the next ping of T that does not claim the slot. To *lift* it is to send `CLUSTER SETSLOT 5 NODE S`.
//!
//! The caller, `classic::hand_over`, takes these steps:
//!
//! 1. [`Veto::prepare`] chooses the voters.
//! 2. [`Veto::place_early`] and [`Veto::accompany`] place the veto before and during the claim.
//! 3. [`Veto::lift`] takes it back if the claim has failed.
//!
//! Before the move ends, `completion` waits for each [`Straggler`] that has missed the claim.

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use rand::seq::SliceRandom as _;
use redis::{Cmd, Value};
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Node, Remedy, Slot, TopologyShard};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use crate::reading::Reading;
use crate::redis::confirm::gather_quorum;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command, field, text};
use crate::redis::info::Info;
use crate::redis::ownership::{find_node, is_loss_acknowledged};
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members};
use crate::redis::setslot::{CLAIM_DELAY_MAX, SetSlot, set_slot};
use crate::{Job, Reason};

/// From this version on, a primary drops a veto when the target's next message does not claim the slot. See
/// `owner_not_claiming_slot` in redis/redis#12344.
const VETO_EXPIRES_SINCE: (u32, u32, u32) = (7, 0, 13);

/// The time limit for a reply. It exceeds the 2 s for which Valkey may wait for its replicas in `SETSLOT`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// How long to wait for a node that the action can do without.
const OPTIONAL_REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// The primaries that will refuse a replica which has missed one claim.
pub(crate) struct Veto<'a> {
    pool: &'a ConnectionPool,
    job: &'a Job,
    source: &'a NodeProbe,
    target: &'a NodeProbe,
    /// The slot that the veto names. It is the one that the target claims last, so a replica that has heard of this
    /// claim has heard of the earlier ones too.
    slot: Slot,
    voters: Vec<Voter<'a>>,
}

/// Why a veto would have no effect now.
pub(crate) enum Unready {
    /// A node does not know that the target's epoch exceeds the source's.
    Epoch(Reason),
    /// The target must raise its epoch above that of an election.
    Election(Reason),
    /// A node cannot be read, or reports a failover of the source. A new epoch would not help.
    Node(NodeError),
}

impl Unready {
    pub(crate) const fn reason(&self) -> &Reason {
        match self {
            Self::Epoch(reason) | Self::Election(reason) => reason,
            Self::Node(error) => error.reason(),
        }
    }
}

impl<'a> Veto<'a> {
    /// Chooses the primaries, and changes nothing. There are none if the source has no replica.
    pub(in crate::redis) async fn prepare(
        pool: &'a ConnectionPool,
        job: &'a Job,
        (source, target): (&'a NodeProbe, &'a NodeProbe),
        slot: Slot,
    ) -> Result<Self, Unready> {
        let mut veto = Self { pool, job, source, target, slot, voters: Vec::new() };
        // A replica can win back only a slot that its primary still owns. Otherwise the veto has no voters, and all its
        // methods do nothing.
        if !source.owns(slot) || source.replicas_of(&source.id).next().is_none() {
            return Ok(veto);
        }
        if !source.sees_as_newer(target) {
            return Err(veto.describe_old_epoch(&source.node));
        }
        let (ready, on_source, voters) =
            futures::join!(veto.wait_for_target(), veto.read_voter(&source.node), veto.choose_voters());
        ready.map_err(Unready::Node)?;
        let known_epoch = on_source?.reading.epoch_of(&target.id);
        veto.voters = voters?;
        // A voter with the veto answers the source's next ping with an `UPDATE` message, which names the target as the
        // owner, at the target's epoch. The source ignores that message only if it already knows that epoch. Otherwise
        // it would give up the slot before the target has claimed it, and the two would redirect clients to each other.
        // No voter may therefore know a higher epoch of the target than the source does.
        if veto.voters.iter().any(|voter| voter.reading.epoch_of(&target.id) > known_epoch) {
            return Err(veto.describe_old_epoch(&source.node));
        }
        Ok(veto)
    }

    /// Waits until the target can run a script. The claim runs in one, and `CLIENT PAUSE` delays scripts. It is better
    /// to wait here than with the veto in place. An error reply also shows that the target is not paused.
    async fn wait_for_target(&self) -> Result<(), NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &self.target.node).await?;
        drop(conn.request(&command(&["EVAL", "return 0", "0"]), REPLY_TIMEOUT).await?);
        Ok(())
    }

    /// Places the veto on the primaries on which it expires by itself.
    ///
    /// # Errors
    /// Fails if one of them refuses, or has voted since [`Self::prepare`]. The caller must then not claim.
    pub(super) async fn place_early(&self) -> Result<(), NodeError> {
        self.job.lease.held().await;
        self.place(Expiry::ByItself).await
    }

    /// Runs `claiming`, the claim of `slots`, and at the same time places the veto on the voters on which it does not
    /// expire. They cannot get it earlier: if the controller died before the claim, they would refuse the source's
    /// replicas for good.
    ///
    /// A veto expires only through a message of the target. If the target dies, the voters regard the slot as unserved
    /// and report the cluster as down. The veto is therefore lifted as soon as the claim has missed its deadline,
    /// without waiting for the reply.
    pub(super) async fn accompany<T>(&self, slots: &[Slot], claiming: impl Future<Output = T>) -> T {
        let answered = Notify::new();
        let claiming = claiming.inspect(|_| answered.notify_one());
        let guarding = async {
            if self.job.lease.holds() {
                // The claim is already on its way, so an error could no longer prevent it.
                drop(self.place(Expiry::Never).await);
            }
            // On Redis, the claim runs in a script that refuses to start more than `CLAIM_DELAY_MAX` late. On Valkey,
            // the claim has no such deadline and can still take effect, so the veto stays.
            if !self.target.is_valkey() && timeout(CLAIM_DELAY_MAX, answered.notified()).await.is_err() {
                self.lift(slots).await;
            }
        };
        futures::join!(guarding, claiming).1
    }

    /// Takes the veto back, by naming the source as the owner again.
    ///
    /// `claimed` has the slots for which a claim was sent, if any. The veto stays if the target has taken one of them,
    /// or if that cannot be determined, because it then protects the keys.
    pub(super) async fn lift(&self, claimed: &[Slot]) {
        if self.voters.is_empty() {
            return;
        }
        if !claimed.is_empty() {
            let Some(reading) = self.read_outcome().await else { return };
            if claimed.iter().any(|slot| reading.sees_as_owner(&self.target.id, *slot)) {
                return;
            }
        }
        self.job.lease.held().await;
        let commands = vec![set_slot(self.slot, SetSlot::Node(&self.source.id))];
        let lifts = self.voters.iter().map(|voter| send(self.pool, self.job, voter.node, commands.clone()));
        for error in join_all(lifts).await.into_iter().filter_map(Result::err) {
            warn!(slot = %self.slot, reason = %error.reason(), "could not lift a veto; it ends with the target's next ping");
        }
    }

    /// Reads `CLUSTER NODES` to learn whether the claim has taken effect. Asks the target, or else the source, to which
    /// the target broadcasts a claim. Returns `None` if neither replies.
    async fn read_outcome(&self) -> Option<Reading> {
        let Node { host, port, .. } = &self.target.node;
        let query = async {
            // The claim may be blocking the action's own connection.
            let conn = self.pool.dial_unfenced(host, *port).await.ok()?;
            let reply = conn.call(&command(&["CLUSTER", "NODES"])).await.ok()?;
            Reading::parse(bytes(&reply)?, host).ok()
        };
        match timeout(OPTIONAL_REPLY_TIMEOUT, query).await {
            Ok(Some(reading)) => Some(reading),
            // The source gets more time, because it may already be blocked in a `MIGRATE` for the next slots.
            _ => read_view(self.pool, self.job, &self.source.node, REPLY_TIMEOUT).await,
        }
    }

    /// Places the veto on the voters on which it has this `expiry`.
    async fn place(&self, expiry: Expiry) -> Result<(), NodeError> {
        let mut pending = Vec::new();
        for voter in self.voters.iter().filter(|voter| voter.expiry == expiry) {
            pending.push(self.place_on(voter));
        }
        join_all(pending).await.into_iter().collect()
    }

    /// Places the veto on one voter. Fails if it has voted since it was read, because the veto then came too late.
    async fn place_on(&self, voter: &Voter<'_>) -> Result<(), NodeError> {
        let commands = vec![set_slot(self.slot, SetSlot::Node(&self.target.id)), command(&["CLUSTER", "INFO"])];
        let replies = send(self.pool, self.job, voter.node, commands).await?;
        if text(&replies[1]).map(parse_votes_cast) == Some(voter.votes_cast) {
            return Ok(());
        }
        Err(NodeError::Transient(format!("{} has just voted in an election", voter.node).into()))
    }
}

/// Takes back the vetoes that any earlier attempt has left for those of `slots` that stay with `source`.
///
/// A veto shows as a primary that names a node of the target shard `to` as the owner. Errors are ignored.
pub(super) async fn lift_all(pool: &ConnectionPool, job: &Job, source: &NodeProbe, to: &TopologyShard, slots: &[Slot]) {
    let targets = &member_ids(to);
    let voters = source.slot_owners().filter(|entry| !entry.myself);
    let mut pending = Vec::new();
    for node in voters.filter(|entry| !targets.contains(&entry.id)).filter_map(|entry| find_node(job, &entry.id)) {
        pending.push(async move {
            let reading = read_view(pool, job, node, OPTIONAL_REPLY_TIMEOUT).await?;
            let has_veto = |slot: &&Slot| targets.iter().any(|target| reading.sees_as_owner(target, **slot));
            let vetoed = slots.iter().filter(|slot| source.owns(**slot)).filter(has_veto);
            let commands = vetoed.map(|slot| set_slot(*slot, SetSlot::Node(&source.id))).collect();
            job.lease.held().await;
            send(pool, job, node, commands).await.ok()
        });
    }
    join_all(pending).await;
}

/// Returns how many primaries must get the veto, so that the rest of all `primaries` with slots are no majority.
///
/// `harmless` of them need no veto. Failed primaries cast no vote. The target's vote does no harm, because its claim
/// then gets a higher epoch than that election. For example, a replica needs 3 votes of 5 primaries. If only the target
/// is harmless, 2 vetoes leave the replica with 2 votes that matter.
pub(in crate::redis) const fn count_needed(primaries: usize, harmless: usize) -> usize {
    primaries.div_ceil(2).saturating_sub(harmless)
}

/// A primary as it was read before the veto.
struct Voter<'a> {
    node: &'a Node,
    /// Its parsed `CLUSTER NODES` reply.
    reading: Reading,
    /// The highest epoch that it has seen, including those of elections.
    current_epoch: u64,
    /// How many votes it has granted since it started.
    votes_cast: u64,
    expiry: Expiry,
}

/// Whether a veto ends on a voter if the target does not take the slot after all.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expiry {
    ByItself,
    Never,
}

impl<'a> Veto<'a> {
    /// Reads other primaries until enough of them are ready for the veto.
    ///
    /// A primary refuses its vote only if it knows that the target's config epoch exceeds the source's, and only if it
    /// has not voted yet.
    async fn choose_voters(&self) -> Result<Vec<Voter<'a>>, Unready> {
        let all: Vec<&NodeEntry> = self.source.slot_owners().collect();
        let (harmless, mut others): (Vec<&NodeEntry>, Vec<&NodeEntry>) =
            all.iter().filter(|entry| !entry.myself).partition(|entry| {
                entry.id == self.target.id || entry.has_failed() || is_loss_acknowledged(self.job, &entry.id)
            });
        // If the source is the only primary with slots, no primary is left to take a veto, so `min` asks for none.
        let needed = count_needed(all.len(), harmless.len()).min(others.len());
        // Vary the choice, so that one primary which refuses the veto does not stop every attempt.
        others.shuffle(&mut rand::rng());
        others.sort_by_key(|entry| !entry.is_healthy());
        let mut queries = Vec::new();
        for node in others.into_iter().filter_map(|entry| find_node(self.job, &entry.id)) {
            queries.push(self.read_voter(node));
        }
        gather_quorum(queries, needed).await.map_err(|refusals| {
            // Prefer a refusal that a new epoch can resolve to the error of a node.
            let cause = refusals.into_iter().min_by_key(|refusal| matches!(refusal, Unready::Node(_)));
            cause
                .unwrap_or_else(|| Unready::Node(NodeError::Transient("most primaries are not in the topology".into())))
        })
    }

    /// Reads a primary, and checks that it would honor a veto and has not already helped a replica of the source.
    async fn read_voter(&self, node: &'a Node) -> Result<Voter<'a>, Unready> {
        let queries = [["CLUSTER", "INFO"], ["CLUSTER", "NODES"], ["INFO", "server"]].map(|words| command(&words));
        let replies = send(self.pool, self.job, node, queries.into()).await.map_err(Unready::Node)?;
        let wait = |reason: String| Unready::Node(NodeError::Transient(reason.into()));
        let voter =
            parse_voter(node, &replies).ok_or_else(|| wait(format!("{node} sent a malformed cluster state")))?;
        let primaries = || voter.reading.entries().filter(|entry| entry.is_primary());
        let source_epoch = self.source.config_epoch().max(voter.reading.epoch_of(&self.source.id));
        let is_elected = |entry: &NodeEntry| {
            entry.config_epoch > self.source.config_epoch()
                && self.source.sees_as_replica_of(&entry.id, &self.source.id)
        };
        if primaries().any(|entry| entry.has_slots() && is_elected(entry)) {
            return Err(wait(format!("{node} reports that {} has failed over", self.source.node)));
        }
        if voter.reading.epoch_of(&self.target.id) <= source_epoch {
            return Err(self.describe_old_epoch(node));
        }
        // A replica raises the current epoch when it asks for votes, and gets that as its config epoch if it wins. A
        // current epoch above that of every primary thus means an open election, for which a veto may come too late.
        if primaries().chain(self.target.own_entry()).all(|entry| entry.config_epoch < voter.current_epoch) {
            return Err(Unready::Election(format!("{node} has seen an election that has no winner yet").into()));
        }
        Ok(voter)
    }

    fn describe_old_epoch(&self, node: &Node) -> Unready {
        let target = &self.target.node;
        let remedy = Remedy::CheckClusterBus { from: target.into(), to: node.to_string() };
        Unready::Epoch(Reason::new(format!("{node} has not learned the config epoch of {target}"), remedy))
    }
}

fn parse_voter<'a>(node: &'a Node, replies: &[Value]) -> Option<Voter<'a>> {
    let [state, nodes, server] = replies else { return None };
    let state = text(state)?;
    let lets_veto_expire =
        Info::parse(text(server)?).release().is_some_and(|release| release.number >= VETO_EXPIRES_SINCE);
    Some(Voter {
        node,
        reading: Reading::parse(bytes(nodes)?, &node.host).ok()?,
        current_epoch: field(state, "cluster_current_epoch")?.parse().ok()?,
        votes_cast: parse_votes_cast(state),
        expiry: if lets_veto_expire { Expiry::ByItself } else { Expiry::Never },
    })
}

/// `CLUSTER INFO` omits a counter that is zero.
fn parse_votes_cast(state: &str) -> u64 {
    field(state, "cluster_stats_messages_auth-ack_sent").and_then(|count| count.parse().ok()).unwrap_or(0)
}

/// Returns the node's parsed `CLUSTER NODES` reply, or `None` if there is none within `time_limit`.
async fn read_view(pool: &ConnectionPool, job: &Job, node: &Node, time_limit: Duration) -> Option<Reading> {
    let query = send(pool, job, node, vec![command(&["CLUSTER", "NODES"])]);
    let replies = timeout(time_limit, query).await.ok()?.ok()?;
    Reading::parse(bytes(replies.first()?)?, &node.host).ok()
}

/// Returns one value per command. An error reply is transient, because roles can change at any time.
async fn send(pool: &ConnectionPool, job: &Job, node: &Node, commands: Vec<Cmd>) -> Result<Vec<Value>, NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let values: Result<Vec<Value>, _> = conn.pipeline(commands, REPLY_TIMEOUT).await?.into_iter().collect();
    values.map_err(|reply| NodeError::Transient(NodeError::from(conn.reply_error(reply)).reason().clone()))
}

/// A node of the source's shard that has not learned of a claim.
///
/// If such a node is promoted, it announces the slots with a higher config epoch, and the target deletes their keys. A
/// move therefore waits for these nodes before it ends.
pub(crate) struct Straggler<'a> {
    pub(crate) node: &'a Node,
    /// Whether it is a primary with at least the target's config epoch, and could thus win the slots back by gossip.
    pub(super) outranks_target: bool,
    /// The slots that it would claim if it were promoted.
    inherited: Vec<Slot>,
}

impl<'a> Straggler<'a> {
    /// Returns the nodes of the source's shard `from` that do not yet see `target` as the owner of all `slots`.
    ///
    /// A shard without replicas cannot fail over, and has no stragglers. A node that does not reply is left out,
    /// because the veto keeps it from being elected.
    pub(super) async fn find_all(
        pool: &ConnectionPool,
        job: &Job,
        from: &'a TopologyShard,
        target: &NodeProbe,
        slots: &[Slot],
    ) -> Vec<Self> {
        let mut pending = Vec::new();
        for node in members(from).filter(|node| !from.replicas.is_empty() && target.sees_as_running(&node.id)) {
            pending.push(async move {
                let reading = read_view(pool, job, node, OPTIONAL_REPLY_TIMEOUT)
                    .await
                    .filter(|_| !is_loss_acknowledged(job, &node.id))?;
                // A node that was reset will never learn of the claim.
                if !reading.knows(&target.id) || slots.iter().all(|slot| reading.sees_as_owner(&target.id, *slot)) {
                    return None;
                }
                let me = reading.own_entry()?;
                let is_inherited =
                    |slot: &Slot| me.followed_primary().is_some_and(|id| reading.sees_as_owner(id, *slot));
                Some(Self {
                    node,
                    outranks_target: me.is_primary() && me.config_epoch >= target.config_epoch(),
                    inherited: slots.iter().copied().filter(is_inherited).collect(),
                })
            });
        }
        join_all(pending).await.into_iter().flatten().collect()
    }

    /// Makes a replica forget who owns the slots, with `CLUSTER DELSLOTS`, because a replica accepts no `SETSLOT`. It
    /// then no longer asks for them, so it can be elected again. Even `CLUSTER FAILOVER TAKEOVER` cannot win them back.
    pub(super) async fn disinherit(&self, pool: &ConnectionPool, job: &Job) {
        if self.inherited.is_empty() {
            return;
        }
        let mut forget = command(&["CLUSTER", "DELSLOTS"]);
        for slot in &self.inherited {
            forget.arg(slot.get());
        }
        job.lease.held().await;
        drop(send(pool, job, self.node, vec![forget]).await);
    }
}

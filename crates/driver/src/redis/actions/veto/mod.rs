//! Keeps a replica of a migration's source from winning back the slots that have just moved.
//!
//! A key-by-key migration ends when the target *claims* the slots, by running `CLUSTER SETSLOT <slot> NODE <target>`.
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

mod query;
mod straggler;
mod voters;

use futures::FutureExt as _;
use futures::future::join_all;
use slotkeeper_core::domain::{Node, Slot, TopologyShard};
use tokio::sync::Notify;
use tokio::time::timeout;
use tracing::warn;

use self::query::{OPTIONAL_REPLY_TIMEOUT, REPLY_TIMEOUT, read_view, send};
pub(crate) use self::straggler::Straggler;
use self::voters::{Expiry, Voter, parse_votes_cast};
use crate::reading::Reading;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command, text};
use crate::redis::ownership::find_node;
use crate::redis::probe::{NodeError, NodeProbe, member_ids};
use crate::redis::setslot::{CLAIM_DELAY_MAX, SetSlot, set_slot};
use crate::{Job, Reason};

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
    pub(crate) async fn prepare(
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
    pub(crate) async fn place_early(&self) -> Result<(), NodeError> {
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
    pub(crate) async fn accompany<T>(&self, slots: &[Slot], claiming: impl Future<Output = T>) -> T {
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
    pub(crate) async fn lift(&self, claimed: &[Slot]) {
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
pub(crate) async fn lift_all(pool: &ConnectionPool, job: &Job, source: &NodeProbe, to: &TopologyShard, slots: &[Slot]) {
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
pub(crate) const fn count_needed(primaries: usize, harmless: usize) -> usize {
    primaries.div_ceil(2).saturating_sub(harmless)
}

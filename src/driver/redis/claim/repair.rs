//! Brings a slot home that several own or have open, or another one, with all keys of it that any primary has.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use redis::Cmd;
use tokio::time::Instant;

use super::super::drain::{Drain, Drained};
use super::super::handover::hear;
use super::super::hold::settle;
use super::super::keys::{Listings, largest};
use super::super::ownership::{authorize_claim, withdraw_claim};
use super::super::pace::Pace;
use super::super::sight::{Fault, Sight, member_ids};
use super::super::value::command;
use super::{Claim, Missing, claim, set_slot};
use crate::cluster_nodes::Flag;
use crate::domain::{Slot, SlotSet, advised};
use crate::driver::drift::hints::{RESHARD_UNKNOWN_NODE, START_UNKNOWN_NODE};

/// All primaries at one moment.
struct Seen {
    slot: Slot,
    target: Sight,
    others: Vec<Sight>,
}

/// What a slot needs next.
enum Next<'a> {
    /// Of two owners, the one with the older claim is to let it go to the other.
    LetGo(&'a Sight, &'a Sight),
    /// This one has keys of it.
    Fetch(&'a Sight),
    /// This one owns it and is to accept no new keys.
    Open(&'a Sight),
    /// This one is to claim it, from its owner if there is one: the target, or who has keys of a slot that nobody owns.
    Claim(&'a Sight, Option<&'a Sight>),
    /// The target owns it; it may be open somewhere.
    Close,
}

impl Seen {
    fn all(&self) -> impl Iterator<Item = &Sight> {
        self.others.iter().chain([&self.target])
    }

    /// Who has keys of it beside the target.
    fn keeper(&self) -> Option<&Sight> {
        self.others.iter().find(|other| other.end(self.slot).keys > 0)
    }

    fn next(&self) -> Next<'_> {
        let (slot, target) = (self.slot, &self.target);
        let owners: Vec<&Sight> =
            self.all().filter(|sight| sight.end(slot).owner.as_ref() == Some(&sight.id)).collect();
        let newest = owners.iter().copied().max_by_key(|owner| owner.config_epoch());
        let older = owners.iter().copied().find(|owner| newest.is_some_and(|newest| newest.id != owner.id));
        if let (Some(older), Some(newest)) = (older, newest) {
            return Next::LetGo(older, newest);
        }
        if let Some(other) = self.keeper() {
            // Neither serves nor sends keys of a slot that nobody owns.
            return if newest.is_some() { Next::Fetch(other) } else { Next::Claim(other, None) };
        }
        match newest {
            Some(owner) if owner.id == target.id => Next::Close,
            Some(owner) if owner.end(slot).flag != Some(Flag::Migrating(target.id.clone())) => Next::Open(owner),
            owner => Next::Claim(target, owner),
        }
    }

    /// Whether the target owns the slot and nobody has it open.
    fn is_closed(&self) -> bool {
        matches!(self.next(), Next::Close) && self.all().all(|sight| sight.end(self.slot).flag.is_none())
    }

    /// A slot that a server takes for its own and another one has claimed since, and that other one.
    fn lost_by(&self, at: &Sight) -> Option<(Slot, &Sight)> {
        let mine: SlotSet = at.owned().collect();
        let mut newer = self.all().filter(|other| other.id != at.id && other.config_epoch() >= at.config_epoch());
        newer.find_map(|other| Some((other.owned().find(|slot| mine.contains(*slot))?, other)))
    }
}

impl Claim<'_> {
    pub(super) async fn repair_once(&self, slot: Slot) -> Missing {
        let seen = self.look(slot).await?;
        let is_involved = |probe: &&Sight| probe.id == seen.target.id || probe.end(slot).keys > 0;
        let nodes: Vec<_> = seen.all().filter(is_involved).map(|probe| &probe.node).collect();
        self.loss_check.record(self.links, self.job, &nodes, &[slot]).await?;
        let (target, next) = (&seen.target, seen.next());
        if !matches!(next, Next::LetGo(..))
            && seen.keeper().is_none()
            && !seen.is_closed()
            && let Some((other, _)) = self.uncounted(&seen.others, &[slot], target).await?
        {
            // From now on it counts them.
            return Err(Fault::Passing(format!("{} has keys of slot {slot}", other.node)));
        }
        match next {
            Next::LetGo(older, newer) => self.let_go(slot, older, newer).await,
            Next::Fetch(other) => {
                self.fetch(slot, other, target).await?;
                Err(Fault::Passing(format!("{} has just sent its keys", other.node)))
            }
            Next::Open(owner) => {
                // What it accepted until it hears of the claim, it would delete then.
                self.open(slot, owner, target).await?;
                let why = format!("{} has just been told to accept no new keys of slot {slot}", owner.node);
                Err(Fault::Passing(why))
            }
            Next::Claim(..) => self.take(slot).await,
            Next::Close => {
                for sight in seen.all().filter(|sight| sight.end(slot).flag.is_some()) {
                    self.order(sight, vec![set_slot(slot, &["STABLE"])]).await?;
                }
                self.agreed(target, &[slot], self.answers(&[slot]).await).await
            }
        }
    }

    /// All primaries, where nobody else can have keys of the slot.
    async fn look(&self, slot: Slot) -> Result<Seen, Fault> {
        let mut others = self.primaries(&[slot]).await?;
        let at = others.iter().position(|sight| member_ids(self.to).contains(&sight.id));
        let target = others.swap_remove(at.ok_or_else(|| Fault::Passing("the owner cannot be asked".to_owned()))?);
        let seen = Seen { slot, target, others };
        let (others, target) = (&seen.others, &seen.target);
        for sight in seen.all() {
            sight.has_one_database(&*self.links.shared(&self.job.cluster, &sight.node).await?).await?;
        }
        if let Some(owner) = self.stranger(slot, others, target) {
            let (down, advice) = if seen.all().any(|sight| sight.takes_for_running(&owner)) {
                ("", RESHARD_UNKNOWN_NODE.to_owned())
            } else {
                (" and is down", format!("rollout abort, then {START_UNKNOWN_NODE}"))
            };
            let why = format!(
                "node {owner} has slot {slot}, whole or in part, and is not in the table{down}: its keys would be lost"
            );
            return Err(Fault::Lasting(advised(&why, &advice)));
        }
        if let Some(owner) = self.unasked(slot, others, target) {
            let why =
                format!("node {owner} has slot {slot} and is not the primary of its shard: its keys would be lost");
            return Err(Fault::Passing(advised(&why, RESHARD_UNKNOWN_NODE)));
        }
        for one in seen.all() {
            let end = one.end(slot);
            if one.id == target.id || end.keys > 0 || end.owner.as_ref() == Some(&one.id) {
                self.not_replaced(one, seen.all())?;
            }
        }
        Ok(seen)
    }

    /// Has the target claim a slot of which it has every key, or another server one that nobody owns and of which it has keys. With each
    /// slot a server claims all that it has anew, also one that another has claimed since and of which it has not heard: that one would drop
    /// it with its keys. So the repairs of a cluster claim one after the other, each by a look of its own and until who gave the slot has been told.
    async fn take(&self, slot: Slot) -> Missing {
        let (turn, since) = (self.links.claims(&self.job.cluster), Instant::now());
        let mut claimed_at = turn.lock().await;
        if *claimed_at > since {
            // Who waits for others that come on is not stuck.
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        let seen = self.look(slot).await?;
        let Next::Claim(taker, owner) = seen.next() else {
            return Err(Fault::Passing(format!("slot {slot} has changed since it was looked at")));
        };
        for one in owner.into_iter().chain([taker]) {
            if let Some((lost, newer)) = seen.lost_by(one) {
                return self.let_go(lost, one, newer).await;
            }
        }
        self.not_cut_off(taker)?;
        let probes: Vec<&Sight> = seen.all().collect();
        authorize_claim(self.links, self.job, taker, &probes, &[slot]).await?;
        // Importing from somebody raises the epoch of the claim; any other node will do.
        let from = owner.or_else(|| seen.all().find(|other| other.id != taker.id));
        let from = from.ok_or_else(|| Fault::Lasting("a cluster of one node has nobody to claim from".to_owned()))?;
        if let Some(other) = owner.filter(|other| !taker.outbids(other)) {
            // What that says on its way would win, and this one drop the slot with its keys.
            let why = format!("{} has not heard yet how new the claim of {} is", taker.node, other.node);
            return Err(Fault::Passing(why));
        }
        // Who hears that its last slot is another's makes itself a replica of that one, and drops what it has of others that are still to be
        // fetched. Who has none by then stays as it is.
        let is_last = owner.is_some_and(|owner| owner.owned().count() == 1);
        if is_last {
            self.order(from, vec![delete(slot)]).await?;
        }
        self.order(taker, claim(slot, &from.id, &taker.id)).await?;
        if let Some(owner) = owner.filter(|_| !is_last) {
            let link = self.links.shared(&self.job.cluster, &owner.node).await?;
            hear(&link, &self.job.lease, slot, &taker.id).await?;
            drop(self.tell(owner, &taker.id, &[slot]).await);
        }
        *claimed_at = Instant::now();
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(Fault::Passing(format!("{} has just claimed slot {slot}", taker.node)))
    }

    /// Of two that own a slot, the one with the older claim lets it go and keeps its keys. As long as it owns the slot it deletes them when it
    /// hears of the newer claim; while it imports the slot it takes no news of it (`clusterUpdateSlotsConfigWith` of Redis 7.0). `DELSLOTS` deletes
    /// no keys, and without it `SETSLOT NODE` is refused where there are some. From then on the other sends clients on to it for what it does
    /// not have itself.
    async fn let_go(&self, slot: Slot, older: &Sight, newer: &Sight) -> Missing {
        withdraw_claim(self.links, self.job, older, newer, &[slot]).await?;
        settle(self.links, self.job, newer, older, &[slot]).await?;
        self.order(newer, vec![set_slot(slot, &["MIGRATING", older.id.as_str()])]).await?;
        Err(Fault::Passing(format!("{} has just let slot {slot} go to {}", older.node, newer.node)))
    }

    /// Has the target send clients on to who still has keys of the slot: it closed the slot to fetch them, and says that they are not there.
    pub(super) async fn send_on(&self, slot: Slot) {
        let sights = self.answers(&[slot]).await;
        let Some(target) = sights.iter().find(|sight| member_ids(self.to).contains(&sight.id)) else { return };
        let end = target.end(slot);
        let serves = |other: &&Sight| {
            let there = other.end(slot);
            there.keys > 0 && matches!(there.flag, Some(Flag::Importing(_)))
        };
        if end.owner.as_ref() == Some(&end.me)
            && end.flag.is_none()
            && let Some(other) = sights.iter().filter(serves).max_by_key(|other| other.end(slot).keys)
        {
            drop(self.order(target, vec![set_slot(slot, &["MIGRATING", other.id.as_str()])]).await);
        }
    }

    /// Opens a slot from one to the other, whoever owns it.
    async fn open(&self, slot: Slot, from: &Sight, to: &Sight) -> Missing {
        let home = from.end(slot).owner;
        let owns = home.as_ref() == Some(&from.id);
        // `MIGRATE` works on what a server owns and on what it has open; `RESTORE-ASKING` likewise.
        let target = to.end(slot);
        if target.owner.as_ref() != Some(&to.id) {
            // From who owns it: Valkey takes a slot for its own that it imports from somebody else.
            let owner = target.owner.as_ref().filter(|_| !owns).unwrap_or(&from.id);
            let mut commands = vec![set_slot(slot, &["IMPORTING", owner.as_str()])];
            if owns && target.owner.as_ref() != Some(owner) {
                // From then on it takes no news of who that is.
                commands.insert(0, set_slot(slot, &["NODE", owner.as_str()]));
            }
            self.order(to, commands).await?;
        } else if target.flag.is_some() {
            self.order(to, vec![set_slot(slot, &["STABLE"])]).await?;
        }
        settle(self.links, self.job, from, to, &[slot]).await?;
        let (open, other) = if owns { ("MIGRATING", &to.id) } else { ("IMPORTING", home.as_ref().unwrap_or(&to.id)) };
        self.order(from, vec![set_slot(slot, &[open, other.as_str()])]).await
    }

    /// Moves the keys that another primary has of a slot to the target. Where that one does not own it, the target may have closed the slot for
    /// them: no key is too large then.
    async fn fetch(&self, slot: Slot, from: &Sight, to: &Sight) -> Missing {
        self.open(slot, from, to).await?;
        let homeward = from.end(slot).owner.as_ref() != Some(&from.id);
        let drain = Drain {
            links: self.links,
            job: self.job,
            source: from,
            target: to,
            bucket: &self.bucket,
            trusted: &BTreeMap::new(),
            homeward,
            largest: largest(self.links, self.job, self.job.ending || homeward),
            sent: &self.sent,
        };
        match drain.run(&[slot], &mut Listings::new(), &mut Pace::new(self.links.settings().busy)).await?.remove(&slot)
        {
            Some(Drained::Halted(why)) => Err(Fault::Lasting(format!("slot {slot}: {why}"))),
            Some(Drained::Again(why)) => Err(Fault::Passing(why)),
            Some(Drained::Emptied) | None => Ok(()),
        }
    }
}

/// Has a server own a slot no more, and keep its keys.
fn delete(slot: Slot) -> Cmd {
    let mut delete = command(&["CLUSTER", "DELSLOTS"]);
    delete.arg(slot.get());
    delete
}

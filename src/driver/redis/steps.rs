//! The steps of a move, each for all slots that are at it, in one pipeline per server.

use futures::future::{BoxFuture, join_all};
use redis::Cmd;
use tokio::time::{Duration, timeout};

use super::classic::{Mover, Pair, Todo};
use super::drain::Drain;
use super::handover;
use super::hold::settle;
use super::keys::{Listings, largest, list_keys, too_big};
use super::link::{LinkError, Reply};
use super::ownership::{authorize_claim, withdraw_claim};
use super::pace::at_once;
use super::protocol::{Step, Way};
use super::sight::{Fault, Sight};
use super::soon;
use super::value::command;
use crate::cluster_nodes::{Flag, Open};
use crate::domain::{Node, NodeId, Slot, advised};
use crate::driver::Job;

/// Other masters are told of a new owner; those that do not answer learn it by gossip.
const ANNOUNCE: Duration = Duration::from_millis(500);
/// Keys listed before a batch is opened: what was listed need not be listed again.
const LISTED_BEFORE: u64 = 20_000;

/// A look allows the target to take slots for so long: far less than the time after which a replica takes over, who would not
/// have what the look saw.
const LOOK_HOLDS: Duration = Duration::from_secs(1);

/// Keys that are missed at a time while slots are taken back, unless a single slot has more: some milliseconds of moving them.
const MISSED_AT_ONCE: u64 = 200;

/// About what a server needs after `SETSLOT`, however many came at once: it writes its `nodes.conf`. It answers nobody else meanwhile.
const NOTING: Duration = Duration::from_micros(80);
/// And for each of them: little to note something, more for the new owner, who tells every node.
pub(super) const OPENING: Duration = Duration::from_micros(3);
pub(super) const OWNING: Duration = Duration::from_micros(25);

/// What `SETSLOT` is told.
#[derive(Clone, Copy)]
pub(super) enum Set<'a> {
    Importing(&'a NodeId),
    Migrating(&'a NodeId),
    Node(&'a NodeId),
    Stable,
}

impl Mover<'_> {
    /// Lists the keys of slots that are about to be opened: `Some` when one must not be moved without a person's word, so
    /// that nothing is opened that cannot be moved.
    pub(super) async fn first_look_at_keys(&mut self, pair: &Pair, todo: &Todo) -> Option<String> {
        if self.opened {
            return None;
        }
        let mut room = LISTED_BEFORE;
        let mut slots = Vec::new();
        for slot in todo.get(&(Way::Straight, Step::Import)).into_iter().flatten() {
            let keys = pair.source.end(*slot).keys;
            // Of one that is half way the target has to hear who its owner is by now, whatever is in it.
            if pair.target.end(*slot).is_untouched() && keys > 0 && keys <= room {
                room -= keys;
                slots.push(*slot);
            }
        }
        if slots.is_empty() {
            return None;
        }
        let listed = async {
            let link = self.links.own(&self.job.cluster, &pair.source.node).await?;
            list_keys(&link, &slots, self.links.settings().busy, false).await
        };
        // A fault here is met again where it counts.
        let listings: Listings = listed.await.ok()?;
        if let Some(limit) = largest(self.links, self.job, false) {
            let big = listings.iter().find_map(|(slot, listing)| Some((slot, too_big(listing, limit)?)));
            if let Some((slot, why)) = big {
                return Some(format!("slot {slot}: {why}"));
            }
        }
        self.listings = listings;
        None
    }

    /// Does what is to be done, as far as it may be done without another look.
    pub(super) async fn advance(&mut self, pair: &Pair, todo: &Todo) -> Result<(), Fault> {
        // What a claim is newer than was looked at before: one end claims, and the other one after another look.
        let mut claimed = false;
        for way in [Way::Straight, Way::Exchanged, Way::Homeward] {
            let (source, target) = match way {
                Way::Straight | Way::Homeward => (&pair.source, &pair.target),
                Way::Exchanged => (&pair.target, &pair.source),
            };
            let take = |step: Step| todo.get(&(way, step)).cloned().unwrap_or_default();
            if self.withdraw_losing_claims(source, target, &[take(Step::Migrate), take(Step::Drain)].concat()).await? {
                return Ok(());
            }
            // Straight after the look that allowed it.
            let own = if claimed { Vec::new() } else { self.when_newer(source, target, take(Step::Own)) };
            let own = if way == Way::Exchanged { self.when_others_are_done(source, target, own) } else { own };
            let own = self.all_but_the_last(way, source, own);
            claimed |= !own.is_empty();
            let release = take(Step::Release);
            authorize_claim(self.links, self.job, target, &[source], &[&own[..], &release].concat()).await?;
            let owned = self.set(target, own, Set::Node(&target.id), "own").await?;
            let mut untold = Vec::new();
            if !release.is_empty() && target.config_epoch() <= source.config_epoch() {
                // It took the slot without raising its claim: to everybody else the source would go on owning it.
                self.raise(target).await?;
                untold.clone_from(&release);
            }
            let release = [release, owned].concat();
            if !target.tells_others {
                untold.clone_from(&release);
            }
            if !release.is_empty() {
                let told = self.announce(&untold, pair, &target.id);
                let (released, ()) =
                    futures::join!(self.send(source, &release, Set::Node(&target.id), "release"), told);
                self.judge(&release, released)?;
            }
            if way != Way::Homeward {
                settle(self.links, self.job, source, target, &take(Step::CloseSource)).await?;
                self.set(source, take(Step::CloseSource), Set::Stable, "close-source").await?;
            }
            self.set(target, take(Step::CloseTarget), Set::Stable, "close-target").await?;

            let importing = take(Step::Import);
            // Valkey claims an importing slot as soon as it sees that the source does not own it.
            let implicit: Vec<Slot> = importing.iter().copied().filter(|slot| !source.owns(*slot)).collect();
            authorize_claim(self.links, self.job, target, &[source], &implicit).await?;
            // A server that imports a slot does not take news of its owner from the others: after a failover it goes on
            // calling the old primary the owner, and the cluster down.
            let stale = importing.iter().filter(|slot| target.end(**slot).owner.as_ref() != Some(&source.id));
            self.set(target, stale.copied().collect(), Set::Node(&source.id), "import").await?;
            self.opens(&importing);
            let imported = self.set(target, importing, Set::Importing(&source.id), "import").await?;
            if way == Way::Homeward {
                // The keys come from the target to the source, which owns the slots.
                let drained = [imported, take(Step::Drain)].concat();
                let closed = self.close_few(source, target, take(Step::CloseSource), drained.is_empty()).await?;
                self.drain(target, source, &[drained, closed].concat(), way).await?;
                continue;
            }
            let migrating = [imported, take(Step::Migrate)].concat();
            self.opens(&migrating);
            settle(self.links, self.job, source, target, &migrating).await?;
            let opened = self.set(source, migrating, Set::Migrating(&target.id), "migrate").await?;
            // A slot that was empty when it was looked at is looked at again before it is given away.
            let filled = opened.into_iter().filter(|slot| source.end(*slot).keys > 0).collect();
            self.drain(source, target, &[filled, take(Step::Drain)].concat(), way).await?;
        }
        Ok(())
    }

    /// Turns claims of the target that would lose against the source's into imports. Otherwise the target would delete
    /// the migrated keys as soon as gossip arrives. Returns whether there were such claims.
    async fn withdraw_losing_claims(&mut self, source: &Sight, target: &Sight, slots: &[Slot]) -> Result<bool, Fault> {
        let contested: Vec<Slot> =
            slots.iter().copied().filter(|slot| source.owns(*slot) && target.owns(*slot)).collect();
        if contested.is_empty() || target.config_epoch() > source.config_epoch() {
            return Ok(false);
        }
        self.opens(&contested);
        withdraw_claim(self.links, self.job, target, source, &contested).await?;
        Ok(true)
    }

    /// Closes slots at the source that are taken back, a few at a time: it accepts keys only of a slot that it has closed, and from
    /// then on it sends nobody to the target for those that are still there. What waits stays open, and is served whole. `is_free`:
    /// no others are on their way. Those whose keys can come at once.
    async fn close_few(
        &mut self,
        source: &Sight,
        target: &Sight,
        slots: Vec<Slot>,
        is_free: bool,
    ) -> Result<Vec<Slot>, Fault> {
        let (mut missed, mut few) = (0, Vec::new());
        for slot in slots {
            let keys = target.end(slot).keys;
            if keys == 0 || is_free && (missed == 0 || missed + keys <= MISSED_AT_ONCE) {
                missed += keys;
                few.push(slot);
            } else {
                self.refused.insert(slot, "it waits until others are home".to_owned());
            }
        }
        settle(self.links, self.job, source, target, &few).await?;
        let closed = self.set(source, few, Set::Stable, "close-source").await?;
        let comes = |slot: &Slot| {
            let (here, there) = (source.end(*slot), target.end(*slot));
            let is_home = here.owner.as_ref() == Some(&here.me);
            is_home && there.keys > 0 && matches!(there.flag, Some(Flag::Importing(_)))
        };
        Ok(closed.into_iter().filter(comes).collect())
    }

    /// A claim is newer than all those that its server has heard of. What the source says on its way to others would win against an
    /// older one, and the target would drop the slots with their keys; so it must have heard of the source's. Where the others do not hear
    /// the target, a replica may take over from it with a claim as new as that.
    fn when_newer(&mut self, source: &Sight, target: &Sight, slots: Vec<Slot>) -> Vec<Slot> {
        let unheard = || format!("{} has not heard yet how new the claim of {} is", target.node, source.node);
        let why = target.is_cut_off().or_else(|| (!target.outbids(source)).then(unheard));
        let Some(why) = why else { return slots };
        self.refused.extend(slots.into_iter().map(|slot| (slot, why.clone())));
        Vec::new()
    }

    /// With each slot that a server takes it claims all that it has anew, also one that it gives away and has not let go of yet. That claim
    /// may win, and the new owner drops the slot with its keys: so plans have a server give or take, not both. What is taken back
    /// goes the other way, and waits for other moves that either end has open.
    fn when_others_are_done(&mut self, giver: &Sight, taker: &Sight, slots: Vec<Slot>) -> Vec<Slot> {
        let job = self.job;
        let other = |end: &Sight, takes: bool| {
            let is_other = |open: &&Open| {
                matches!(open.flag, Flag::Importing(_)) == takes && !job.action.kind.affects_slot(open.slot)
            };
            let slot = end.view.myself()?.open.iter().find(is_other)?.slot;
            let why = format!("{} has slot {slot} open, which goes the other way", end.node);
            Some(advised(&why, &to_close(job, &end.node, slot)))
        };
        let Some(why) = other(giver, true).or_else(|| other(taker, false)) else { return slots };
        self.refused.extend(slots.into_iter().map(|slot| (slot, why.clone())));
        Vec::new()
    }

    /// A server that hears that its last slot is another one's makes itself a replica of that one (`cluster-allow-replica-migration`,
    /// on by default), and the keys of what it imports are gone. So one slot stays with it until it imports nothing, where it could run
    /// out of them: what several moves that are taken back at the same time can take from it counts. (Were it kept always, two that
    /// import from each other would wait for ever.)
    fn all_but_the_last(&mut self, way: Way, giver: &Sight, mut slots: Vec<Slot>) -> Vec<Slot> {
        let Some(me) = giver.view.myself() else { return slots };
        let owns: usize = me.ranges.iter().map(|range| range.count()).sum();
        let imports = me.open.iter().find(|open| matches!(open.flag, Flag::Importing(_)));
        let limits = &self.job.limits;
        let at_once = limits.moves_per_source.saturating_add(limits.moves_per_target);
        let others = if way == Way::Exchanged { at_once.saturating_mul(limits.slots_per_move) as usize } else { 0 };
        if let Some(open) = imports.filter(|_| owns <= slots.len() + others)
            && let Some(last) = slots.pop()
        {
            let why =
                format!("{} has slot {} open, and would become a replica without this one", giver.node, open.slot);
            self.refused.insert(last, advised(&why, &to_close(self.job, &giver.node, open.slot)));
        }
        slots
    }

    async fn drain(&mut self, source: &Sight, target: &Sight, slots: &[Slot], way: Way) -> Result<(), Fault> {
        if slots.is_empty() {
            return Ok(());
        }
        let failpoints = self.links.settings().failpoints.clone();
        failpoints.reach("before-drain").await;
        let (mut listings, mut pace) = (std::mem::take(&mut self.listings), self.links.pace(&source.id));
        let drain = Drain {
            links: self.links,
            job: self.job,
            source,
            target,
            bucket: &self.bucket,
            trusted: &self.past.trusted,
            homeward: way == Way::Homeward,
            largest: largest(self.links, self.job, way != Way::Straight),
            sent: &self.sent,
        };
        let drained = drain.run(slots, &mut listings, &mut pace).await;
        self.links.keep_pace(&source.id, pace);
        self.note_drained(drained?);
        failpoints.reach("after-drain").await;
        Ok(())
    }

    /// Sets slots at one server; those for which it agreed.
    async fn set(
        &mut self,
        at: &Sight,
        slots: Vec<Slot>,
        what: Set<'_>,
        step: &'static str,
    ) -> Result<Vec<Slot>, Fault> {
        if slots.is_empty() {
            return Ok(slots);
        }
        let answers = self.send(at, &slots, what, step).await;
        self.judge(&slots, answers)
    }

    async fn raise(&self, at: &Sight) -> Result<(), Fault> {
        let link = self.links.shared(&self.job.cluster, &at.node).await?;
        self.job.lease.held().await;
        Ok(soon::order(&link, at, command(&["CLUSTER", "BUMPEPOCH"])).await?)
    }

    fn judge(&mut self, slots: &[Slot], answers: Result<Vec<Option<String>>, Fault>) -> Result<Vec<Slot>, Fault> {
        let mut agreed = Vec::with_capacity(slots.len());
        for (slot, refused) in slots.iter().zip(answers?) {
            match refused {
                None => agreed.push(*slot),
                // Whatever it was: the next look tells how it stands.
                Some(why) => drop(self.refused.insert(*slot, why)),
            }
        }
        Ok(agreed)
    }

    /// Sends `SETSLOT` for slots to one server; what it refused, by slot.
    async fn send(
        &self,
        at: &Sight,
        slots: &[Slot],
        what: Set<'_>,
        step: &'static str,
    ) -> Result<Vec<Option<String>>, Fault> {
        let failpoints = &self.links.settings().failpoints;
        failpoints.reach(before(step)).await;
        let link = self.links.shared(&self.job.cluster, &at.node).await?;
        self.job.lease.held().await;
        if step == "own" && at.taken.elapsed() > LOOK_HOLDS {
            return Err(Fault::Passing("the look that allowed it is too old".to_owned()));
        }
        let mut replies = Vec::with_capacity(slots.len());
        let busy = self.links.settings().busy.saturating_sub(NOTING);
        if let Set::Node(owner) = what
            && *owner == at.id
        {
            replies = handover::take_over(&link, at, slots, busy).await?;
        } else {
            // Who takes slots himself may claim these anew with each of them, and is told at once. Of this action he takes none.
            let is_of_this = |open: &Open| self.job.action.kind.affects_slot(open.slot);
            let takes = at.imports() && !at.view.myself().is_some_and(|me| me.open.iter().all(is_of_this));
            if at.tells_others
                && !takes
                && let (Set::Node(owner), Some(last)) = (what, slots.last())
            {
                handover::hear(&link, &self.job.lease, *last, owner).await?;
            }
            // Who takes no slot itself tells nobody.
            for few in slots.chunks(at_once(busy, OPENING)) {
                let commands = few.iter().map(|slot| set_slot(*slot, what)).collect();
                replies.extend(link.pipeline(commands, link.timeout()).await?);
            }
        }
        let mut refused = Vec::with_capacity(slots.len());
        for reply in replies {
            match reply {
                Ok(_) => refused.push(None),
                Err(refusal) if refusal.denies() => return Err(link.answered(refusal).into()),
                Err(refusal) => refused.push(Some(format!("{} answered to SETSLOT: {refusal}", at.node))),
            }
        }
        failpoints.reach(after(step)).await;
        Ok(refused)
    }

    /// Tells the other masters of the new owner. They learn it by gossip as well, but later.
    async fn announce(&self, slots: &[Slot], pair: &Pair, owner: &NodeId) {
        let failpoints = &self.links.settings().failpoints;
        failpoints.reach("before-announce").await;
        let known = [&pair.source.id, &pair.target.id];
        let others =
            self.job.topology.shards.iter().map(|shard| &shard.primary).filter(|node| !known.contains(&&node.id));
        if slots.is_empty() || !self.job.lease.holds() {
            return;
        }
        let mut told: Vec<BoxFuture<'_, Result<Vec<Reply>, LinkError>>> = Vec::new();
        for node in others {
            let commands = slots.iter().map(|slot| set_slot(*slot, Set::Node(owner))).collect();
            told.push(Box::pin(async move {
                let link = self.links.shared(&self.job.cluster, node).await?;
                link.pipeline(commands, ANNOUNCE).await
            }));
        }
        drop(timeout(ANNOUNCE, join_all(told)).await);
        failpoints.reach("after-announce").await;
    }
}

/// What a person can do about a slot that a server has open, and that others wait for: nothing where their own action closes it.
pub(super) fn to_close(job: &Job, at: &Node, slot: Slot) -> String {
    if job.action.kind.affects_slot(slot) {
        return String::new();
    }
    if job.topology.moving.iter().any(|moving| moving.range.contains(slot)) {
        return format!("see in rollout show what keeps the action that moves slot {slot}");
    }
    // With keys there, those would be out of reach.
    format!(
        "end the tool that moves slot {slot}; where it has died, and the node that imports the slot has no key of it in any database (CLUSTER COUNTKEYSINSLOT {slot}): redis-cli -h {} -p {} CLUSTER SETSLOT {slot} STABLE",
        at.host.as_str(),
        at.port
    )
}

pub(super) fn set_slot(slot: Slot, what: Set<'_>) -> Cmd {
    let mut set = command(&["CLUSTER", "SETSLOT"]);
    set.arg(slot.get());
    match what {
        Set::Importing(node) => set.arg("IMPORTING").arg(node.as_str()),
        Set::Migrating(node) => set.arg("MIGRATING").arg(node.as_str()),
        Set::Node(node) => set.arg("NODE").arg(node.as_str()),
        Set::Stable => set.arg("STABLE"),
    };
    set
}

fn before(step: &str) -> &'static str {
    match step {
        "import" => "before-import",
        "migrate" => "before-migrate",
        "own" => "before-own",
        "release" => "before-release",
        "close-source" => "before-close-source",
        _ => "before-close-target",
    }
}

fn after(step: &str) -> &'static str {
    match step {
        "import" => "after-import",
        "migrate" => "after-migrate",
        "own" => "after-own",
        "release" => "after-release",
        "close-source" => "after-close-source",
        _ => "after-close-target",
    }
}

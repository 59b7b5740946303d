//! Gives slots an owner without a move: slots that nobody owns or whose owner is lost, and slots that several claim or
//! have open.

mod others;
mod repair;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use redis::Cmd;
use tokio::time::{Instant, sleep, timeout};

use super::advice;
use super::links::Links;
use super::loss_check::LossCheck;
use super::ownership::authorize_claim;
use super::pace::Bucket;
use super::sight::{AWAY, Fault, Sight, member_ids, members, primary};
use super::soon::{self, until_ms};
use super::value::{command, text};
use crate::domain::{Node, NodeId, Slot, TopologyShard, advised, split_advice};
use crate::driver::{DriverError, Job};

/// How long the servers may take to agree, and between two looks.
const PATIENCE: Duration = Duration::from_secs(if cfg!(test) { 10 } else { 25 });
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Nodes have mostly heard of a claim from each other by then.
const HEARD_WITHIN: Duration = Duration::from_secs(2);

/// Slots that get an owner.
pub(super) struct Claim<'a> {
    pub(super) links: &'a Arc<Links>,
    pub(super) job: &'a Job,
    pub(super) to: &'a TopologyShard,
    /// Whose slots they were, and who is not asked: it is lost.
    pub(super) lost: Option<&'a TopologyShard>,
    pub(super) bucket: Arc<Bucket>,
    /// Since when somebody has not heard of the new owner.
    pub(super) unheard: OnceLock<Instant>,
    /// How often something came of it: portions of keys that were fetched, slots that were claimed.
    pub(super) sent: AtomicU64,
    pub(super) loss_check: Arc<LossCheck>,
}

/// Most words that a script can pass on are some thousands.
const ADDED_AT_ONCE: usize = 1000;

/// What is claimed.
#[derive(Clone, Copy)]
pub(super) enum What<'a> {
    /// Slots, without reading any source.
    Assign(&'a [Slot]),
    /// A slot, with all keys of it that any primary has; it is closed everywhere.
    Repair(Slot),
}

/// What is still missing.
type Missing = Result<(), Fault>;

impl Claim<'_> {
    /// Does it. A repair that ends before all keys are home leaves them where clients find them.
    pub(super) async fn run(&self, what: What<'_>) -> Result<(), DriverError> {
        let ended = self.until_done(what).await;
        if let (Err(_), What::Repair(slot)) = (&ended, what) {
            self.send_on(slot).await;
        }
        ended
    }

    /// Again and again until nothing is missing.
    async fn until_done(&self, what: What<'_>) -> Result<(), DriverError> {
        let (mut start, mut sent) = (Instant::now(), 0);
        loop {
            self.job.lease.held().await;
            if let Some(lost) = self.returned().await {
                let why = format!("{lost} was given up as lost and runs again, with keys that nobody else has");
                let why = advised(&why, "node undrain it: its shard keeps the slots that it still has");
                self.unless_claimed(what, DriverError::Abort(why)).await?;
            }
            let missing = match what {
                What::Assign(slots) => self.assign_once(slots).await,
                What::Repair(slot) => self.repair_once(slot).await,
            };
            // It comes on, however many keys there are and whoever else has to claim slots first.
            let now = self.sent.load(Ordering::Relaxed);
            if std::mem::replace(&mut sent, now) != now {
                start = Instant::now();
            }
            match missing {
                Ok(()) => return Ok(()),
                Err(Fault::Lasting(why)) => return self.unless_claimed(what, DriverError::Pause(why)).await,
                Err(Fault::Passing(why)) if start.elapsed() > PATIENCE => {
                    if !self.job.ending {
                        return Err(DriverError::Open(why));
                    }
                    // What was nobody's or everybody's before may stay so: an abort ends.
                    return self.unless_claimed(what, DriverError::Halt(why)).await;
                }
                Err(Fault::Passing(why)) => {
                    advice::tell(self.job, start, || why);
                    sleep(LOOK_EVERY).await;
                }
            }
        }
    }

    /// Why slots were not assigned: after that they are taken to be where they were. So where the target has claimed them all it is done,
    /// and where it has claimed some they stay in flight, unless others have the rest: then only a person can say.
    async fn unless_claimed(&self, what: What<'_>, error: DriverError) -> Result<(), DriverError> {
        let What::Assign(slots) = what else { return Err(error) };
        let some = self.claimed(slots).await;
        if some == 0 {
            return Err(error);
        }
        if some == slots.len() {
            return Ok(());
        }
        let text = error.to_string();
        let why = format!("{}; {} has claimed {some} of {} slots", split_advice(&text).0, self.to.primary, slots.len());
        Err(match error {
            DriverError::Pause(_) => {
                DriverError::Pause(advised(&why, "rollout abort, then cluster import --replace --seed HOST:PORT"))
            }
            DriverError::Abort(_) => DriverError::Open(advised(&why, "stop the one that runs again")),
            _ => DriverError::Open(why),
        })
    }

    /// How many of the slots the target has claimed; where it does not answer, by what the others have heard.
    async fn claimed(&self, slots: &[Slot]) -> usize {
        let ids = member_ids(self.to);
        let has = |sight: &Sight| {
            let owned = |slot: &&Slot| sight.end(**slot).owner.is_some_and(|owner| ids.contains(&owner));
            slots.iter().filter(owned).count()
        };
        match primary(self.links, Some(&self.job.cluster), self.to, &self.to.primary.id, &[]).await {
            Ok(target) if !target.is_astray(&self.job.topology) => has(&target),
            _ => self.answers(&[]).await.iter().map(has).max().unwrap_or(0),
        }
    }

    /// Where a node of the lost shard runs after all: what clients write to its primary now would go with its slots, and a replica would
    /// copy their new owner. It may have come back under another address, of which the target has heard.
    async fn returned(&self) -> Option<String> {
        let lost = self.lost?;
        let runs = join_all(members(lost).map(|node| timeout(AWAY, self.runs(node)))).await;
        if let Some((node, _)) = members(lost).zip(runs).find(|(_, runs)| matches!(runs, Ok(true))) {
            return Some(node.to_string());
        }
        let target = primary(self.links, Some(&self.job.cluster), self.to, &self.to.primary.id, &[]).await.ok()?;
        let heard = |node: &Node| target.view.node(&node.id).filter(|seen| target.hears(seen));
        let (node, seen) = members(lost).find_map(|node| Some((node, heard(node)?)))?;
        Some(seen.host.as_ref().map_or_else(|| node.to_string(), |host| format!("{host}:{}", seen.port)))
    }

    /// Whether a node answers as itself, or still reads its data.
    async fn runs(&self, node: &Node) -> bool {
        // One that there is may be from before it died.
        let Ok(link) = self.links.anew(&self.job.cluster, node).await else { return false };
        match link.ask(&command(&["CLUSTER", "MYID"]), AWAY).await {
            Ok(Ok(id)) => text(&id) == Some(node.id.as_str()),
            Ok(Err(refusal)) => refusal.is_loading(),
            Err(_) => false,
        }
    }

    async fn assign_once(&self, slots: &[Slot]) -> Missing {
        let mut others = self.answers(slots).await;
        let target = primary(self.links, Some(&self.job.cluster), self.to, &self.to.primary.id, slots).await?;
        if target.is_astray(&self.job.topology) {
            let why = format!("{} does not know this cluster: it was reset, or is of another one by now", target.node);
            return Err(Fault::Lasting(advised(&why, &format!("rollout abort, then node remove {}", target.node))));
        }
        others.retain(|other| other.id != target.id);
        self.not_replaced(&target, &others)?;
        let lost = self.lost.map(member_ids).unwrap_or_default();
        let (mut free, mut taken) = (Vec::new(), Vec::new());
        for slot in slots {
            let end = target.end(*slot);
            match &end.owner {
                Some(owner) if *owner == end.me && end.flag.is_none() => {}
                Some(owner) if *owner == end.me => taken.push(vec![set_slot(*slot, &["STABLE"])]),
                Some(owner) if lost.contains(owner) => taken.push(claim(*slot, owner, &end.me)),
                Some(owner) => {
                    let why = format!("{} says that {owner} owns slot {slot}", target.node);
                    return Err(Fault::Lasting(why));
                }
                None => free.push(*slot),
            }
        }
        if free.is_empty() && taken.is_empty() {
            return self.agreed(&target, slots, others).await;
        }
        self.not_cut_off(&target)?;
        let mut commands: Vec<Cmd> = taken.into_iter().flatten().collect();
        if !free.is_empty() {
            self.nobody_has_keys(&free, &target, &others).await?;
            for few in free.chunks(ADDED_AT_ONCE) {
                let mut add = command(&["CLUSTER", "ADDSLOTS"]);
                for slot in few {
                    add.arg(slot.get());
                }
                commands.push(add);
            }
            // So that the claim wins over whatever others remember.
            commands.push(command(&["CLUSTER", "BUMPEPOCH"]));
        }
        authorize_claim(self.links, self.job, &target, &Vec::from_iter(&others), slots).await?;
        self.order(&target, commands).await?;
        Err(Fault::Passing(format!("{} has just been given the slots", target.node)))
    }

    /// Refuses slots without an owner of which another primary has keys: nobody would be sent there for them.
    async fn nobody_has_keys(&self, slots: &[Slot], target: &Sight, others: &[Sight]) -> Missing {
        let mut found = others.iter().find_map(|other| {
            let slot = slots.iter().find(|slot| other.end(**slot).keys > 0)?;
            Some((other, *slot))
        });
        if found.is_none() {
            found = self.uncounted(others, slots, target).await?;
        }
        let Some((other, slot)) = found else { return Ok(()) };
        let why = format!("{} has keys of slot {slot}, which nobody owns", other.node);
        let advice = if self.lost.is_some() {
            "rollout abort, then CLUSTER ADDSLOTS at that server, then cluster import --replace --seed HOST:PORT"
        } else {
            "rollout abort, then CLUSTER ADDSLOTS at that server, then plan create --repair"
        };
        Err(Fault::Lasting(advised(&why, advice)))
    }

    /// Whether all of these say that the target owns the slots, and have none of them open. Who has not heard it after a while
    /// is told: before that, an older word of the target may come later and count more.
    async fn agreed(&self, target: &Sight, slots: &[Slot], others: Vec<Sight>) -> Missing {
        let mut late = Vec::new();
        for sight in others {
            let unheard = |slot: &&Slot| sight.end(**slot).owner.as_ref() != Some(&target.id);
            let unheard: Vec<Slot> = slots.iter().filter(unheard).copied().collect();
            if !unheard.is_empty() {
                late.push((sight, unheard));
            } else if let Some((slot, flag)) = slots.iter().find_map(|slot| Some((slot, sight.end(*slot).flag?))) {
                return Err(Fault::Passing(format!("{} has slot {slot} open: {flag}", sight.node)));
            }
        }
        let Some((sight, unheard)) = late.first() else { return Ok(()) };
        let why = format!("{} has not heard that {} owns slot {}", sight.node, target.node, unheard[0]);
        if self.unheard.get_or_init(Instant::now).elapsed() > HEARD_WITHIN {
            join_all(late.iter().map(|(sight, unheard)| self.tell(sight, &target.id, unheard))).await;
        }
        Err(Fault::Passing(why))
    }

    /// Commands that must be done, one after the other.
    async fn order(&self, at: &Sight, commands: Vec<Cmd>) -> Missing {
        self.job.lease.held().await;
        let link = self.links.shared(&self.job.cluster, &at.node).await?;
        for reply in soon::ask(&link, at, until_ms(at), commands).await? {
            reply.map_err(|refusal| Fault::Passing(link.answered(refusal).to_string()))?;
        }
        Ok(())
    }

    /// Tells another primary who owns slots.
    async fn tell(&self, at: &Sight, owner: &NodeId, slots: &[Slot]) -> Missing {
        self.order(at, slots.iter().map(|slot| set_slot(*slot, &["NODE", owner.as_str()])).collect()).await
    }

    /// All shards but the lost one.
    fn shards(&self) -> impl Iterator<Item = &TopologyShard> {
        let lost = self.lost.map(|shard| &shard.id);
        self.job.topology.shards.iter().filter(move |shard| Some(&shard.id) != lost)
    }
}

/// A claim with a raised epoch: `SETSLOT NODE` raises it when the slot is imported.
fn claim(slot: Slot, from: &NodeId, me: &NodeId) -> Vec<Cmd> {
    vec![set_slot(slot, &["IMPORTING", from.as_str()]), set_slot(slot, &["NODE", me.as_str()])]
}

fn set_slot(slot: Slot, what: &[&str]) -> Cmd {
    let mut set = command(&["CLUSTER", "SETSLOT"]);
    set.arg(slot.get()).arg(what);
    set
}

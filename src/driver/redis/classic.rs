//! Moves a batch of slots in the classic way: looks at both ends, does for all slots what [`protocol`] says, looks again,
//! until every slot has arrived, or is home again.

mod look;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::debug;

use super::advice;
use super::drain::Drained;
use super::keys::Listings;
use super::links::Links;
use super::loss_check::LossCheck;
use super::pace::Bucket;
use super::protocol::{self, Ends, Obstacle, Step, Way};
use super::sight::{Fault, Sight, member_ids, members};
use crate::cluster_nodes::Flag;
use crate::domain::{NodeId, Slot, TopologyShard, advised, split_advice};
use crate::driver::{DriverError, Job};

/// How long an end may be away, or slots make no progress, before it is told: well within the 30 s after which a person
/// wants to know.
const PATIENCE: Duration = Duration::from_secs(if cfg!(test) { 10 } else { 25 });
/// How long a contradiction between the servers may last: news travel by gossip.
const OBSTACLE_PATIENCE: Duration = Duration::from_secs(6);
/// Pause between looks that bring nothing new, at first and at most.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));

/// Where the slots are to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aim {
    /// At the target.
    There,
    /// At the source, as before.
    Home,
}

/// What is to be done now, by way and step.
pub(super) type Todo = BTreeMap<(Way, Step), Vec<Slot>>;

/// Both ends at one moment.
pub(super) struct Pair {
    pub(super) source: Sight,
    pub(super) target: Sight,
}

/// What stands in a slot's way by what the servers say, since when.
struct Doubt {
    since: Instant,
    why: String,
    /// Neither end has it.
    gone: bool,
}

type Doubts = BTreeMap<Slot, Doubt>;

/// Why slots got stuck.
struct Stuck {
    why: String,
    /// Every slot is at the source, with no flag and no key elsewhere.
    clean: bool,
}

/// What the next attempt has to know of an action that stays open.
#[derive(Debug, Default)]
pub(super) struct Past {
    /// Why it cannot go on, once it has begun to go home.
    turned: Option<String>,
    /// Slots of which the target had keys when it was last seen.
    there: BTreeSet<Slot>,
    /// The history of the owner's data when the other end was seen without keys of a slot. None where it had some and the owner had
    /// closed the slot: clients may have written those anew, and whose are newer nobody knows.
    pub(super) trusted: BTreeMap<Slot, Option<String>>,
}

/// A batch of slots on its way.
#[expect(clippy::struct_excessive_bools, reason = "what is known so far: each by itself")]
pub(super) struct Mover<'a> {
    pub(super) links: &'a Arc<Links>,
    pub(super) job: &'a Job,
    pub(super) from: &'a TopologyShard,
    pub(super) to: &'a TopologyShard,
    pub(super) bucket: Arc<Bucket>,
    /// Who was primary at the last look.
    hints: (NodeId, NodeId),
    pub(super) past: &'a mut Past,
    loss_check: &'a LossCheck,
    pub(super) listings: Listings,
    /// What the servers last refused, by slot.
    pub(super) refused: BTreeMap<Slot, String>,
    /// Slots that only a person can help, and why.
    pub(super) halted: BTreeMap<Slot, String>,
    /// Whether anything was sent that opens a slot.
    pub(super) opened: bool,
    /// Whether both ends were seen.
    seen: bool,
    /// Whether both ends were found to have no more than one database.
    one_database: bool,
    /// Slots that were not as before when they were last seen, and those that have not been seen.
    unclean: BTreeSet<Slot>,
    /// Slots that a third node has, or nobody, for too long to be news on its way.
    gone: BTreeSet<Slot>,
    /// On their way home they were found at the target for good.
    arrived: bool,
    /// Slots whose owner sends nobody to the other end until that has settled some keys.
    held: BTreeSet<Slot>,
    /// How many portions of keys have gone.
    pub(super) sent: AtomicU64,
}

impl<'a> Mover<'a> {
    /// A mover of one job.
    pub(super) fn new(
        links: &'a Arc<Links>,
        job: &'a Job,
        (from, to): (&'a TopologyShard, &'a TopologyShard),
        bucket: Arc<Bucket>,
        past: &'a mut Past,
        loss_check: &'a LossCheck,
    ) -> Self {
        // Another one may have led meanwhile, and closed slots.
        past.trusted.retain(|_, history| history.is_none());
        Self {
            links,
            job,
            from,
            to,
            bucket,
            hints: (from.primary.id.clone(), to.primary.id.clone()),
            past,
            loss_check,
            listings: Listings::new(),
            refused: BTreeMap::new(),
            halted: BTreeMap::new(),
            opened: false,
            seen: false,
            one_database: false,
            unclean: BTreeSet::new(),
            gone: BTreeSet::new(),
            arrived: false,
            held: BTreeSet::new(),
            sent: AtomicU64::new(0),
        }
    }

    /// Moves the slots, or tells why they are where they are.
    pub(super) async fn run(mut self, slots: &[Slot]) -> Result<(), DriverError> {
        self.unclean = slots.iter().copied().collect();
        // What has begun to go home goes on with that: opened once more, it would miss keys once more.
        if self.past.turned.is_none() {
            let Err(stuck) = self.carry(slots, Aim::There).await else { return Ok(()) };
            if stuck.clean {
                return Err(self.as_before(stuck.why));
            }
            if !self.job.ending {
                return Err(DriverError::Open(stuck.why));
            }
            debug!(cluster = %self.job.cluster, action = %self.job.action.id, why = stuck.why, "taking slots back");
            self.halted.clear();
            self.refused.clear();
            self.listings.clear();
            self.past.turned = Some(split_advice(&stuck.why).0.to_owned());
        }
        let at_home = self.carry(slots, Aim::Home).await;
        let why = self.past.turned.as_deref().unwrap_or_default();
        match at_home {
            Ok(()) if self.arrived => Ok(()),
            Ok(()) => {
                let advice = if self.gone.is_empty() { "" } else { "plan create --repair" };
                Err(DriverError::Halt(advised(why, advice)))
            }
            Err(stuck) if stuck.clean => Err(self.as_before(why.to_owned())),
            Err(stuck) => Err(DriverError::Open(format!("{why}; and it cannot be taken back: {}", stuck.why))),
        }
    }

    /// Nothing is open, by what those say who answer: an action ends also where a node is gone for good. Where it is not, its keys are missed.
    fn as_before(&self, why: String) -> DriverError {
        if !self.past.there.is_empty() {
            let slots: Vec<Slot> = self.past.there.iter().copied().collect();
            self.job.warn(&format!(
                "{}: {} may have keys and does not answer: when it is back, plan create --repair brings them home",
                advice::named(&slots),
                self.to.primary
            ));
        }
        DriverError::Halt(why)
    }

    async fn carry(&mut self, slots: &[Slot], aim: Aim) -> Result<(), Stuck> {
        let mut left: Vec<Slot> = slots.to_vec();
        let mut doubts = Doubts::new();
        // One that has been away for long is not waited for anew with each batch.
        let silent = [self.from, self.to].map(|shard| self.links.silent_since(&shard.primary));
        let (mut since, mut pause, mut before) = (silent[0].min(silent[1]), PAUSE.0, None);
        loop {
            left.retain(|slot| !self.halted.contains_key(slot));
            if left.is_empty() {
                break;
            }
            self.job.lease.held().await;
            let mut fault = None;
            match self.look(&left, aim).await {
                Ok(None) => break,
                Ok(Some(pair)) => {
                    let todo = self.decide(&mut left, &pair, aim, &mut doubts);
                    if left.is_empty() {
                        continue;
                    }
                    if let Some(why) = self.first_look_at_keys(&pair, &todo).await {
                        return Err(Stuck { why, clean: self.unclean.is_empty() });
                    }
                    // What changes while there is progress.
                    let now = (todo.clone(), self.sent.load(Ordering::Relaxed));
                    let progress = before.as_ref() != Some(&now);
                    if progress {
                        (since, pause, before) = (Instant::now(), PAUSE.0, Some(now));
                        self.job.waits.say(self.job.action.id, None);
                    }
                    match self.advance(&pair, &todo).await {
                        // Many slots take a while: they are not stuck as long as it comes on.
                        Ok(()) if progress && !todo.is_empty() => {
                            since = Instant::now();
                            continue;
                        }
                        Ok(()) => {}
                        Err(error) => fault = Some(error),
                    }
                }
                Err(error) => fault = Some(error),
            }
            let lasting = matches!(fault, Some(Fault::Lasting(_)));
            if since.elapsed() >= PATIENCE || lasting && since.elapsed() >= OBSTACLE_PATIENCE {
                return Err(self.stuck(&left, fault.as_ref(), &doubts));
            }
            advice::tell(self.job, since, || self.stuck(&left, fault.as_ref(), &doubts).why);
            self.halt_doubted(&mut doubts, aim);
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
        if self.halted.is_empty() { Ok(()) } else { Err(self.stuck(&[], None, &doubts)) }
    }

    /// Notes that slots are opened, or about to be: until both ends are seen again nobody knows how far that came.
    pub(super) fn opens(&mut self, slots: &[Slot]) {
        self.opened |= !slots.is_empty();
        self.unclean.extend(slots);
    }

    /// What comes next for each slot; those that have arrived are left out from then on.
    fn decide(&mut self, left: &mut Vec<Slot>, pair: &Pair, aim: Aim, doubts: &mut Doubts) -> Todo {
        let (from, to) = (member_ids(self.from), member_ids(self.to));
        let named = |id: &NodeId| self.named(id);
        let mut todo = Todo::new();
        left.retain(|slot| {
            let (mut source, mut target) = (pair.source.end(*slot), pair.target.end(*slot));
            let handed_over = target.owner.as_ref() == Some(&target.me);
            if self.held.contains(slot) && (handed_over || aim == Aim::There) {
                // As if it had not been opened yet.
                let owner = if handed_over { &mut target } else { &mut source };
                owner.flag = None;
            } else if self.held.contains(slot) {
                // Its own, to be closed.
                source.flag = Some(Flag::Migrating(target.me.clone()));
            }
            let ends = Ends { source: &source, target: &target, from: &from, to: &to };
            let way = if aim == Aim::There { Way::Straight } else { ends.way_home() };
            let next = match way {
                Way::Straight => protocol::forward(&ends),
                Way::Exchanged => protocol::forward(&Ends { source: &target, target: &source, from: &to, to: &from }),
                Way::Homeward => match protocol::back(&ends) {
                    // The rollout ends, and what the table says is for a repair.
                    Err(Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. }) if self.gone.contains(slot) => {
                        protocol::let_go(&ends)
                    }
                    next => next,
                },
            };
            match next {
                Ok(Step::Done) => {
                    doubts.remove(slot);
                    return false;
                }
                Ok(step) => {
                    doubts.remove(slot);
                    todo.entry((way, step)).or_default().push(*slot);
                }
                Err(obstacle) => {
                    let since = doubts.get(slot).map_or_else(Instant::now, |doubt| doubt.since);
                    let advice = advice::of_obstacle(&obstacle, named, &self.from.primary);
                    let why = advised(&obstacle.named(named).to_string(), &advice);
                    let gone = matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. });
                    doubts.insert(*slot, Doubt { since, why, gone });
                }
            }
            true
        });
        todo
    }

    /// What the servers say has been in the way for too long to be news on its way.
    fn halt_doubted(&mut self, doubts: &mut Doubts, aim: Aim) {
        doubts.retain(|slot, doubt| {
            if doubt.since.elapsed() < OBSTACLE_PATIENCE {
                return true;
            }
            let is_new = doubt.gone && self.gone.insert(*slot);
            // On the way home it is left to who has it.
            if !is_new || aim == Aim::There {
                self.halted.insert(*slot, std::mem::take(&mut doubt.why));
            }
            false
        });
    }

    /// A node by its address, as far as it is in the table.
    fn named(&self, id: &NodeId) -> String {
        let mut nodes = self.job.topology.shards.iter().flat_map(members);
        nodes.find(|node| node.id == *id).map_or_else(|| id.to_string(), ToString::to_string)
    }

    fn stuck(&self, left: &[Slot], fault: Option<&Fault>, doubts: &Doubts) -> Stuck {
        const REASONS_MAX: usize = 3;
        let clean = self.unclean.is_empty();
        let mut reasons: BTreeMap<&str, Vec<Slot>> = BTreeMap::new();
        for (slot, why) in &self.halted {
            reasons.entry(why).or_default().push(*slot);
        }
        for slot in left.iter().filter(|slot| !self.halted.contains_key(slot)) {
            let doubt = doubts.get(slot).map(|doubt| doubt.why.as_str());
            let why = fault.map(Fault::why).or(doubt).or(self.refused.get(slot).map(String::as_str));
            reasons.entry(why.unwrap_or("it makes no progress")).or_default().push(*slot);
        }
        let more = reasons.len().saturating_sub(REASONS_MAX);
        let (mut told, mut advices) = (Vec::new(), Vec::new());
        for (why, slots) in reasons.into_iter().take(REASONS_MAX) {
            let (why, advice) = split_advice(why);
            told.push(format!("{}: {why}", advice::named(&slots)));
            if let Some(advice) = advice.map(|advice| advice::for_slots(advice, &slots))
                && !advices.contains(&advice)
            {
                advices.push(advice);
            }
        }
        if more > 0 {
            told.push(format!("and {more} more reasons"));
        }
        Stuck { why: advised(&told.join("; "), &advices.join("; ")), clean }
    }

    /// Notes what the drain said of each slot.
    pub(super) fn note_drained(&mut self, drained: BTreeMap<Slot, Drained>) {
        for (slot, end) in drained {
            match end {
                Drained::Emptied => {}
                Drained::Again(why) => drop(self.refused.insert(slot, why)),
                Drained::Halted(why) => drop(self.halted.insert(slot, why)),
            }
        }
    }
}

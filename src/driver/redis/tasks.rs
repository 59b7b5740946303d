//! Moves a batch of slots where both servers can do it by themselves: asks for it, waits, and believes only who owns the
//! slots. [`atomic`] says what comes next.

mod listed;
mod spoken;
mod turn;
mod withdraw;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::listed::Listing;
pub(super) use self::spoken::Spoken;
pub(super) use self::turn::Busy;
use self::turn::Claim;
use super::advice;
use super::atomic::{self, Asked, Dialect, FAILURES_MAX, Failures, Next, Task, Whereabouts};
use super::links::Links;
use super::loss_check::LossCheck;
use super::method;
use super::pace::Bucket;
use super::sight::{Fault, Sight, has_gone_over, member_ids, primary};
use super::soon::{self, until_ms};
use super::value::command;
use crate::domain::{MigrationMethod, Node, NodeId, Slot, SlotSet, TopologyShard};
use crate::driver::{DriverError, Job};

/// How long an end may be away, or a hand-over unheard of, before it is told.
const PATIENCE: Duration = Duration::from_secs(if cfg!(test) { 10 } else { 25 });
/// How long a task may be in a state that should pass in a moment: the servers themselves give up after `repl-timeout`,
/// which is a minute; a source that granted a hand-over and hears nothing more after ten seconds.
const STILL: Duration = Duration::from_secs(if cfg!(test) { 15 } else { 90 });
/// How long a task may go on when the rollout is being ended.
const ENDING: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Pause between two looks, at least and at most; in between a quarter of the time for which the servers have been as they are.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// Pause before what failed is asked for again, times how often it has.
const AGAIN: Duration = Duration::from_millis(if cfg!(test) { 100 } else { 500 });
/// Why slots have not arrived that were handed over.
const UNHEARD: &str = "one end says that they were handed over, and the other does not";
/// Why slots are not asked for yet that Redis is to move.
const ANOTHER: &str = "one of them has another task, and Redis has one at a time";

/// How a batch of slots that the servers were to move has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ran {
    /// Every slot is at the target.
    Whole,
    /// They do not as long as one of them has a slot open: it has to be done in the classic way.
    Classic,
}

/// A batch of slots that the servers move.
pub(super) struct Whole<'a> {
    pub(super) links: &'a Arc<Links>,
    pub(super) job: &'a Job,
    pub(super) from: &'a TopologyShard,
    pub(super) to: &'a TopologyShard,
    pub(super) dialect: Dialect,
    pub(super) bucket: Arc<Bucket>,
    pub(super) busy: &'a Arc<Busy>,
    pub(super) loss_check: &'a LossCheck,
}

/// Both ends, and where the slots are.
struct Look {
    source: Sight,
    target: Sight,
    at: Whereabouts,
    tasks: Vec<Task>,
    /// Whether the target takes no other task now.
    busy: bool,
}

impl Look {
    /// Whether the source would make itself a replica if all that is left came over at once: Redis does who hears that all
    /// which the new owner has was his last, whatever his `cluster-allow-replica-migration` says (`handover.rs` has the same).
    fn would_follow(&self) -> bool {
        let slots = |end: &Sight| -> SlotSet {
            let mut slots = SlotSet::default();
            end.view.myself().iter().flat_map(|myself| &myself.ranges).for_each(|range| slots.insert_range(*range));
            slots
        };
        slots(&self.target).is_empty() && slots(&self.source) == self.at.left
    }
}

/// What was seen so far.
struct Course {
    failures: Failures,
    /// How often it was refused in a row; with which words the last time, or why it was not asked for.
    refusals: u64,
    refused: String,
    /// Slots that were left at the last look, and since when neither fewer are nor a task sends what they hold.
    left: usize,
    quiet: Instant,
    /// Whether the target is known to have no key of them that an import would remove.
    cleared: bool,
    /// When the next task may start, once that is known; and whether the bytes of the one under way were counted.
    turn: Option<Instant>,
    counted: bool,
    /// Both ends, where they have one task at a time.
    claim: Option<Claim>,
    /// Why the move is being given up, once its task has ended.
    ends: Option<String>,
    /// Since when the rollout is being ended.
    ending: Option<Instant>,
    /// What came next the last time, and since when it has.
    last: Option<(Next, Instant)>,
    /// Who was primary at the last look.
    hints: (NodeId, NodeId),
    /// Who has the list of the tasks.
    asked: Node,
    /// Identifies the target process at the last probe.
    target_history: Option<String>,
}

/// When to look again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Again {
    /// In a while: the servers are at work.
    Later,
    /// It was waited for something else, and what was seen is old.
    Now,
}

/// Why the loop does not simply go on.
enum Ended {
    Ran(Ran),
    Given(DriverError),
    Fault(Fault),
}

impl From<Fault> for Ended {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

impl Whole<'_> {
    /// Moves the slots, or tells why they are where they are.
    pub(super) async fn run(self, slots: &[Slot]) -> Result<Ran, DriverError> {
        let slots: SlotSet = slots.iter().copied().collect();
        let asked = if self.dialect == Dialect::Valkey { &self.from.primary } else { &self.to.primary };
        let mut course = Course {
            failures: Failures::default(),
            refusals: 0,
            refused: String::new(),
            left: slots.len(),
            quiet: Instant::now(),
            cleared: false,
            turn: None,
            counted: false,
            claim: None,
            ends: None,
            ending: None,
            last: None,
            hints: (self.from.primary.id.clone(), self.to.primary.id.clone()),
            asked: asked.clone(),
            target_history: None,
        };
        let begun = Instant::now();
        let mut seen = [self.from, self.to]
            .map(|shard| self.links.silent_since(&shard.primary))
            .into_iter()
            .fold(begun, Instant::min);
        loop {
            self.job.lease.held().await;
            let done = match self.look(&slots, &mut course).await {
                Ok(Some(look)) => {
                    seen = Instant::now();
                    let done = self.advance(&look, &slots, &mut course).await;
                    if matches!(done, Err(Ended::Ran(Ran::Classic))) {
                        self.make_way(&look, &slots).await;
                    }
                    done
                }
                Ok(None) => return Ok(Ran::Whole),
                Err(fault) => Err(Ended::Fault(fault)),
            };
            match done {
                Ok(Again::Now) => continue,
                Ok(Again::Later) => {}
                Err(Ended::Ran(ran)) => return Ok(ran),
                Err(Ended::Given(error)) => return Err(error),
                Err(Ended::Fault(fault)) => {
                    if matches!(fault, Fault::Lasting(_)) || seen.elapsed() >= PATIENCE {
                        if course.last.is_none() {
                            // Nothing was seen of both ends, and nothing asked for: they may not even do it any more.
                            return Ok(Ran::Classic);
                        }
                        return Err(DriverError::Open(self.told(&slots, fault.why())));
                    }
                    advice::tell(self.job, seen, || self.told(&slots, fault.why()));
                }
            }
            let since = course.last.as_ref().map_or(begun, |(_, since)| *since);
            sleep((since.elapsed() / 4).clamp(PAUSE.0, PAUSE.1)).await;
        }
    }

    /// Does what comes next.
    async fn advance(&self, look: &Look, slots: &SlotSet, course: &mut Course) -> Result<Again, Ended> {
        // What is being ended is not tried again; what is being taken back is, and the rest of what has arrived in part.
        let ending = self.job.is_ending() && look.at.left == *slots;
        course.ending = course.ending.filter(|_| ending).or_else(|| ending.then(Instant::now));
        let asked = Asked {
            dialect: self.dialect,
            slots,
            target: &look.target.id,
            members: &member_ids(self.to),
            failures_max: if ending { 1 } else { FAILURES_MAX },
        };
        let next = match asked.next(&look.at, &look.tasks, &mut course.failures) {
            Ok(next) => next,
            Err(why) if is_about_open_slots(&why) => return Err(Ended::Ran(Ran::Classic)),
            Err(why) => {
                let mut why = course.ends.take().unwrap_or(why);
                if self.dialect == Dialect::Valkey
                    && why.contains("Connection lost")
                    && let Some(said) = listed::at_target(self.links, self.job, &look.target.node, slots).await
                {
                    why = format!("{why}; {} says: {}", look.target.node, said.escape_debug());
                }
                return Err(given_up(look, slots, why));
            }
        };
        let since = match &course.last {
            Some((last, since)) if *last == next => *since,
            _ => Instant::now(),
        };
        course.last = Some((next.clone(), since));
        self.tell(&next, look, slots, course);
        match next {
            Next::Done => {
                self.reach("after-task").await;
                return Err(Ended::Ran(Ran::Whole));
            }
            Next::Settle => {
                if since.elapsed() >= PATIENCE {
                    return Err(Ended::Given(DriverError::Open(self.told(slots, UNHEARD))));
                }
            }
            Next::Wait(said) => {
                self.reach("in-task").await;
                self.count(look, course).await;
                let long = course.ending.is_some_and(|since| since.elapsed() >= ENDING);
                if long && !self.dialect.hands_over(&look.tasks) {
                    self.cancel(look).await?;
                } else if !self.dialect.may_last(&said) && !atomic::has_another(&said) && since.elapsed() >= STILL {
                    let why = format!("their task does not come on: {said}");
                    return Err(Ended::Given(DriverError::Open(self.told(slots, &why))));
                }
            }
            Next::Redirect => self.cancel(look).await?,
            Next::Start => return self.ask(look, slots, course).await,
            Next::Cancel(id, why) => {
                withdraw::cancel(self.links, self.job, &look.target.node, &id).await?;
                if is_about_open_slots(&why) {
                    return Err(Ended::Ran(Ran::Classic));
                }
                course.ends = Some(why);
            }
        }
        Ok(Again::Later)
    }

    /// Asks for what is left.
    async fn ask(&self, look: &Look, slots: &SlotSet, course: &mut Course) -> Result<Again, Ended> {
        if let Some(why) = course.ends.take() {
            return Err(given_up(look, slots, why));
        }
        if [&look.source, &look.target].into_iter().any(has_open_slots) {
            // Redis looks at the open slots of the target alone. One that has lost them, in a failover, deletes the keys that it has of such a slot.
            return Err(Ended::Ran(Ran::Classic));
        }
        // Others may have their turn meanwhile.
        course.claim = None;
        if !course.cleared && self.keeps_keys(look).await? {
            return Err(Ended::Ran(Ran::Classic));
        }
        course.cleared = true;
        if self.job.is_ending() && look.at.left == *slots {
            return Err(given_up(look, slots, turn::ENDED.to_owned()));
        }
        // Checked before every task, because settings and primaries change during a rollout.
        let choice = method::select_for_action(self.links, &self.job.cluster, &look.source.node, &look.target.node);
        let choice = choice.await.map_err(Fault::from)?.map_err(|reason| given_up(look, slots, reason))?;
        if choice.method == MigrationMethod::Classic {
            tracing::debug!(action = %self.job.action.id, reason = choice.reason, "migrating key by key");
            return Err(Ended::Ran(Ran::Classic));
        }
        if !self.turn(look, slots, course).await? {
            return Ok(Again::Now);
        }
        if !self.claim(course).await {
            // Where the rollout is being ended it has not waited.
            return Ok(if self.job.is_ending() { Again::Later } else { Again::Now });
        }
        if self.dialect == Dialect::Redis && (look.busy || self.tasks(&look.source.node).await?.busy) {
            // Somebody else's, or one of which the source has not heard yet that it has ended.
            ANOTHER.clone_into(&mut course.refused);
            course.claim = None;
            return Ok(Again::Later);
        }
        let tried = course.failures.count.max(course.refusals);
        sleep(AGAIN * u32::try_from(tried).unwrap_or(u32::MAX)).await;
        self.reach("before-ask").await;
        match self.start(look).await? {
            Ok(()) => {
                (course.refusals, course.refused, course.turn) = (0, String::new(), None);
                course.failures.asked = true;
            }
            Err(refused) if is_about_open_slots(&refused) => return Err(Ended::Ran(Ran::Classic)),
            // It was asked for something else since it was looked at, or stood still.
            Err(refused) if atomic::has_another(&refused) || refused.contains("TRYAGAIN") => course.refused = refused,
            Err(refused) => {
                course.refusals += 1;
                course.refused.clone_from(&refused);
                if course.refusals >= FAILURES_MAX {
                    return Err(given_up(look, slots, refused));
                }
            }
        }
        self.reach("after-ask").await;
        Ok(Again::Later)
    }

    /// Says what the action waits for, when nothing has come of it for a while.
    fn tell(&self, next: &Next, look: &Look, slots: &SlotSet, course: &mut Course) {
        let left = look.at.left.len() + look.at.between.len();
        let sends = matches!(next, Next::Wait(said) if self.dialect.sends(said));
        if left != course.left || sends {
            (course.left, course.quiet) = (left, Instant::now());
            return self.job.waits.say(self.job.action.id, None);
        }
        let why = match next {
            Next::Wait(said) => format!("their task does not come on: {said}"),
            Next::Settle => UNHEARD.to_owned(),
            Next::Start if !course.refused.is_empty() => course.refused.clone(),
            Next::Start if course.failures.count > 0 => format!("it failed: {}", course.failures.message),
            Next::Start | Next::Redirect | Next::Cancel(..) | Next::Done => return,
        };
        advice::tell(self.job, course.quiet, || self.told(slots, &why));
    }

    async fn look(&self, slots: &SlotSet, course: &mut Course) -> Result<Option<Look>, Fault> {
        let (links, cluster) = (self.links, Some(&self.job.cluster));
        // Before ownership: a task that ends in between is seen as under way, and looked at again.
        let listed = self.tasks(&course.asked).await;
        let (source, target) = futures::join!(
            primary(links, cluster, self.from, &course.hints.0, &[]),
            primary(links, cluster, self.to, &course.hints.1, &[])
        );
        let (source, target) = match (source, target) {
            (Err(_), Ok(target)) if has_gone_over(&target, self.from, slots.iter()) => return Ok(None),
            (source, target) => (source?, target?),
        };
        for (one, other, shard) in [(&source, &target, self.from), (&target, &source, self.to)] {
            if let Some(why) = one.doubted_by(other, shard) {
                return Err(Fault::Passing(why));
            }
        }
        let nodes = [&source.node, &target.node];
        let numbers: Vec<Slot> = slots.iter().collect();
        self.loss_check.record(links, self.job, &nodes, &numbers).await?;
        let previous = course.target_history.replace(target.history.clone());
        if previous.is_some_and(|history| history != target.history) || self.job.failed_over.contains(&self.to.id) {
            self.job.warn(&format!(
                "slots {slots}: the target shard {} restarted or failed over during atomic migration; writes that \
                 were acknowledged between the hand-over and the return of its former primary may be lost",
                self.to.id
            ));
        }
        course.hints = (source.id.clone(), target.id.clone());
        let holder = if self.dialect == Dialect::Valkey { &source } else { &target };
        if holder.node != course.asked {
            course.asked = holder.node.clone();
            return Err(Fault::Passing(format!("{} has become primary", holder.node)));
        }
        let mut at = Whereabouts::default();
        for slot in slots.iter() {
            let owner = |sight: &Sight| sight.view.owner(slot).map(|owner| owner.id.clone());
            let (here, there) = (owner(&source), owner(&target));
            if let Some(other) = there.iter().chain(&here).find(|owner| ![&source.id, &target.id].contains(owner)) {
                // News of a failover travel; what another tool did does not pass.
                return Err(Fault::Passing(format!(
                    "slot {slot} is owned by node {other}, not by the source or target"
                )));
            }
            match [here, there].iter().flatten().filter(|owner| **owner == target.id).count() {
                0 => at.left.insert(slot),
                1 => at.between.insert(slot),
                _ => false,
            };
        }
        let Listing { tasks, busy, .. } = listed?;
        Ok(Some(Look { source, target, at, tasks, busy }))
    }

    async fn tasks(&self, at: &Node) -> Result<Listing, Fault> {
        listed::tasks(self.dialect, self.links, self.job, at).await
    }

    /// Asks for the slots that are left; what the server refused.
    async fn start(&self, look: &Look) -> Result<Result<(), String>, Fault> {
        let (at, mut start) = match self.dialect {
            Dialect::Valkey => (&look.source, command(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE"])),
            Dialect::Redis => (&look.target, command(&["CLUSTER", "MIGRATION", "IMPORT"])),
        };
        let mut slots = look.at.left.clone();
        if self.dialect == Dialect::Redis && look.would_follow() {
            slots = slots.iter().take(1).collect();
        }
        for (first, last) in atomic::pairs(&slots) {
            start.arg(first).arg(last);
        }
        if self.dialect == Dialect::Valkey {
            start.arg("NODE").arg(look.target.id.as_str());
        }
        // Nobody else waits behind it while the server has stopped writes.
        let link = self.links.own(&self.job.cluster, &at.node).await?;
        self.job.lease.held().await;
        let reply = soon::ask_in_scripts(&link, until_ms(at), vec![start]).await?.remove(0);
        match reply {
            Ok(_) => Ok(Ok(())),
            Err(refusal) if refusal.denies() => Err(link.answered(refusal).into()),
            Err(refusal) => Ok(Err(format!("{} does not move the slots: {refusal}", at.node))),
        }
    }

    async fn reach(&self, place: &'static str) {
        self.links.settings().failpoints.reach(place).await;
    }

    fn told(&self, slots: &SlotSet, why: &str) -> String {
        let (from, to) = (&self.from.id, &self.to.id);
        format!("shards {from} and {to} move slots {slots} by themselves: {why}")
    }
}

/// All or nothing, and nothing it is; else a person has to look.
fn given_up(look: &Look, slots: &SlotSet, why: String) -> Ended {
    Ended::Given(if look.at.left == *slots { DriverError::Halt(why) } else { DriverError::Open(why) })
}

fn has_open_slots(end: &Sight) -> bool {
    end.view.myself().is_some_and(|myself| !myself.open.is_empty())
}

/// Neither Valkey nor Redis moves anything by itself while a slot is open by hand.
fn is_about_open_slots(why: &str) -> bool {
    ["being manually", "must be STABLE"].iter().any(|words| why.contains(words))
}

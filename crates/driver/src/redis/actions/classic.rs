//! Classic, key-by-key slot migration.
//!
//! The migration loop probes the source and the target, gets each slot's next step from [`protocol`], and executes the
//! steps. It ends when every slot has moved or has been rolled back. A slot is *open* on a node while it is `MIGRATING`
//! or `IMPORTING` there, and *closed* otherwise. A node *claims* a slot by assigning it to itself with `SETSLOT NODE`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::OptionFuture;
use slotkeeper_cluster_nodes::{Flag, Open};
use slotkeeper_core::domain::{Ack, NextStep, NodeId, Slot, SlotSet, TopologyShard, plural};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tracing::debug;

use super::hand_over::{self, HandOver};
use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use super::step_history::StepHistory;
use super::veto::{Unready, Veto};
use super::{claims, epoch, redirects, turns};
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::keys::in_doubt::{self, resolve_in_doubt};
use crate::redis::keys::listing::{BYTES_MAX, Listings, find_big_key, key_size_limit, list_keys};
use crate::redis::keys::migrate::{KeyMigrator, SlotOutcome};
use crate::redis::migration_state::{ClaimLock, EpochWait, MigrationState};
use crate::redis::ownership::{authorize_claim, withdraw_claim};
use crate::redis::probe::{NodeError, NodeProbe, find_address, has_absorbed, member_ids, probe_primary};
use crate::redis::protocol::{self, Mode, Obstacle, SlotPair, SlotState, Step};
use crate::redis::setslot::SetSlot;
use crate::redis::throttle::{BatchLimits, ByteRateLimiter};
use crate::redis::wait::{Interval, PollTimer};
use crate::redis::window::count_as_keys;
use crate::{DriverError, Hint, Job, Reason};

/// How long to wait for gossip to resolve an unexpected slot state (an `Obstacle`) before the slot counts as blocked.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(6);
/// The initial and maximum delay between probes that show no progress.
const BACKOFF: Interval = Interval::Doubling { min: Duration::from_millis(20), max: Duration::from_secs(2) };
/// The maximum number of keys whose sizes are checked in advance, before any slot is set to `IMPORTING` or `MIGRATING`.
const PRELISTED_KEYS_MAX: u64 = 20_000;
/// Keys that were listed longer ago than this are listed again, because they may have grown.
const LISTING_AGE_MAX: Duration = Duration::from_secs(1);
/// The maximum number of keys that a rollback makes unreachable for clients at one time, unless a single slot has more.
/// Moving this many keys back to the source takes a few milliseconds.
const HIDDEN_KEYS_MAX: u64 = 200;

/// The shard on which the slots should end up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Target,
    Source,
}

/// Slots grouped by their next step.
type StepGroups = BTreeMap<(Mode, Step), Vec<Slot>>;

/// Concurrent probes of the source and the target.
struct ProbePair {
    source: NodeProbe,
    target: NodeProbe,
}

/// An unexpected slot state that gossip may still resolve.
struct PendingObstacle {
    since: Instant,
    reason: Reason,
    /// Whether neither the source nor the target owns the slot.
    foreign: bool,
}

type PendingObstacles = BTreeMap<Slot, PendingObstacle>;

/// A migration that cannot continue.
struct Stall {
    reason: Reason,
    /// Whether every slot is in its original state: it is neither `MIGRATING` nor `IMPORTING`, and all its keys are on
    /// the source.
    clean: bool,
}

/// State that is kept between attempts of an incomplete action.
#[derive(Debug, Default)]
pub(crate) struct RetryState {
    /// Why the migration failed. Set once its rollback has begun.
    rollback_reason: Option<String>,
    /// The slots in which the target had keys at the last probe.
    keys_on_target: BTreeSet<Slot>,
    /// Records, per slot, whether the owner's copy is the newer one if a key exists on both nodes. `Some` holds the
    /// owner's `NodeProbe::history` from a probe in which the other node had no keys in the slot. The owner's copy is
    /// newer as long as that history is unchanged. `None` means that the owner stopped redirecting clients while the
    /// other node had keys, so either copy may be newer.
    trusted: BTreeMap<Slot, Option<String>>,
}

/// One attempt to migrate an action's slots.
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub(crate) struct ClassicMigration<'a> {
    pool: &'a Arc<ConnectionPool>,
    migrations: &'a MigrationState,
    job: &'a Job,
    from: &'a TopologyShard,
    to: &'a TopologyShard,
    limiter: Arc<ByteRateLimiter>,
    /// The source and target primaries at the last probe.
    last_primaries: (NodeId, NodeId),
    retry_state: &'a mut RetryState,
    loss_check: &'a LossCheck,
    listings: Listings,
    /// The latest transient failure of each slot.
    rejections: BTreeMap<Slot, Reason>,
    /// Slots that cannot move until an operator intervenes, each with the reason.
    blocked: BTreeMap<Slot, Reason>,
    /// Whether this attempt may have set a slot to `IMPORTING` or `MIGRATING`.
    opened: bool,
    probed_both: bool,
    /// Whether the last attempt to open the slots was postponed because a replica did not confirm.
    waits_for_replica: bool,
    /// Whether both nodes are known to have only one database. Classic migration covers only database 0.
    one_database: bool,
    /// Slots that are not known to be in their original state.
    unclean: BTreeSet<Slot>,
    /// Slots that stayed unassigned or owned by a third node for [`OBSTACLE_TIMEOUT`].
    foreign: BTreeSet<Slot>,
    /// Whether a rollback found that the migration had irreversibly completed.
    arrived: bool,
    /// Slots that are redirected to a third node because a `MIGRATE` had an unknown outcome. See the `in_doubt` module.
    redirected: BTreeSet<Slot>,
    /// Slots that cannot return without hiding keys, if both nodes replied to the last probe.
    half_moved: BTreeSet<Slot>,
    /// Slots that the source serves as usual until it is their turn. See [`turns`].
    waiting: BTreeSet<Slot>,
    /// The lock for which the last claim waited until its probe was too old. The next probe is made under that lock.
    contended_lock: Option<Arc<ClaimLock>>,
    /// That lock, from the probe until the claim.
    early_guard: Option<OwnedMutexGuard<Option<EpochWait>>>,
    /// When this attempt began to wait for the target's epoch to spread.
    epoch_wait_since: Option<Instant>,
    /// Whether the last hand-over has taken all its slots. Only then does a turn begin during the next one.
    has_handed_over: bool,
    /// The number of key batches migrated so far. An increase counts as progress.
    sent: AtomicU64,
}

impl<'a> ClassicMigration<'a> {
    pub(crate) fn new(
        pool: &'a Arc<ConnectionPool>,
        migrations: &'a MigrationState,
        job: &'a Job,
        (from, to): (&'a TopologyShard, &'a TopologyShard),
        limiter: Arc<ByteRateLimiter>,
        retry_state: &'a mut RetryState,
        loss_check: &'a LossCheck,
    ) -> Self {
        // Forget for which slots the owner was known to have the newer copy of a duplicate key. Since the last attempt,
        // another leader may have cleared their `MIGRATING` state, after which either copy may be newer.
        retry_state.trusted.retain(|_, history| history.is_none());
        Self {
            pool,
            migrations,
            job,
            from,
            to,
            limiter,
            last_primaries: (from.primary.id.clone(), to.primary.id.clone()),
            retry_state,
            loss_check,
            listings: Listings::new(),
            rejections: BTreeMap::new(),
            blocked: BTreeMap::new(),
            opened: false,
            probed_both: false,
            waits_for_replica: false,
            one_database: false,
            unclean: BTreeSet::new(),
            foreign: BTreeSet::new(),
            arrived: false,
            redirected: BTreeSet::new(),
            half_moved: BTreeSet::new(),
            waiting: BTreeSet::new(),
            contended_lock: None,
            early_guard: None,
            epoch_wait_since: None,
            has_handed_over: false,
            sent: AtomicU64::new(0),
        }
    }

    /// Migrates the slots. If they cannot be migrated and the rollout is aborting or rolling back, returns them to the
    /// source.
    pub(in crate::redis) async fn run(mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<(), DriverError> {
        let result = self.move_or_return(slots, suspensions).await;
        // A node has come back during the rollback, so its half-moved slots may be able to move forward now.
        if result.is_err() && self.must_move_forward() && self.retry_state.rollback_reason.take().is_some() {
            return self.move_or_return(slots, suspensions).await;
        }
        result
    }

    async fn move_or_return(&mut self, slots: &[Slot], suspensions: &Suspensions) -> Result<(), DriverError> {
        self.unclean = slots.iter().copied().collect();
        // Never restart a migration whose rollback has begun. Each rollback briefly hides keys from clients.
        if self.retry_state.rollback_reason.is_none() {
            let _export = self.migrations.begin_export(self.job, &self.from.id);
            let Err(stall) = self.drive(slots, Destination::Target).await else { return Ok(()) };
            let is_ending = self.job.ending || self.job.is_ending();
            // An action that waits for a replica stays in flight, so that it continues when the replica is back.
            if stall.clean && (is_ending || !self.waits_for_replica) {
                return Err(self.fail_cleanly(stall.reason));
            }
            if !is_ending {
                return Err(DriverError::Incomplete(stall.reason));
            }
            if self.must_move_forward() {
                return Err(DriverError::Incomplete(hints::offer_return(&stall.reason)));
            }
            debug!(cluster = %self.job.cluster, action = %self.job.action.id, reason = %stall.reason, "rolling back");
            self.blocked.clear();
            self.rejections.clear();
            self.listings.clear();
            self.retry_state.rollback_reason = Some(stall.reason.message);
        }
        // A new shard must stay one when it returns the only slots that it has.
        suspensions.prepare_move(self.pool, self.job, self.to, slots).await;
        let result = self.drive(slots, Destination::Source).await;
        let reason = self.retry_state.rollback_reason.as_deref().unwrap_or_default();
        match result {
            Ok(()) if self.arrived => Ok(()),
            Ok(()) => {
                let hint = if self.foreign.is_empty() { Hint::default() } else { Hint::fix(NextStep::Check) };
                Err(DriverError::Failed(Reason::new(reason, hint)))
            }
            Err(stall) if stall.clean => Err(self.fail_cleanly(reason.into())),
            Err(stall) => {
                Err(DriverError::Incomplete(stall.reason.context(format_args!("{reason}; cannot roll back"))))
            }
        }
    }

    fn must_move_forward(&self) -> bool {
        !self.half_moved.is_empty() && !self.job.has_ack(&Ack::HiddenKeys)
    }

    /// Returns the final error for an action whose slots are not `MIGRATING` or `IMPORTING` on any reachable node. The
    /// action can thus end even if the target never returns. Warns if the target may still hold keys.
    fn fail_cleanly(&self, reason: Reason) -> DriverError {
        if !self.retry_state.keys_on_target.is_empty() {
            let slots: Vec<Slot> = self.retry_state.keys_on_target.iter().copied().collect();
            self.job.warn(&format!(
                "{}: {} is unreachable and may hold keys; when it returns, recover them with a repair (--repair)",
                hints::format_slots(&slots),
                self.to.primary
            ));
        }
        DriverError::Failed(reason)
    }

    async fn drive(&mut self, slots: &[Slot], destination: Destination) -> Result<(), Stall> {
        let mut remaining: Vec<Slot> = slots.to_vec();
        let mut obstacles = PendingObstacles::new();
        // If the source or target is already unreachable, measure the stall timeout from the start of that outage.
        let outages = [self.from, self.to].map(|shard| self.pool.outages.unreachable_since(&shard.primary));
        let mut timer = PollTimer::start_at(outages[0].min(outages[1]), BACKOFF);
        let mut history = StepHistory::default();
        loop {
            remaining.retain(|slot| !self.blocked.contains_key(slot));
            if remaining.iter().all(|slot| self.is_doomed() && self.waiting.contains(slot)) {
                break;
            }
            self.job.lease.held().await;
            let mut early_guard = OptionFuture::from(self.contended_lock.take().map(ClaimLock::lock_owned)).await;
            let mut last_error = None;
            match self.probe_pair(&remaining, destination).await {
                Ok(None) => break,
                Ok(Some(_)) if destination == Destination::Source && self.must_move_forward() => {
                    return Err(Stall { reason: "a slot is half-moved".into(), clean: false });
                }
                Ok(Some(pair)) => {
                    let steps = self.decide(&mut remaining, &pair, destination, &mut obstacles);
                    if remaining.is_empty() {
                        continue;
                    }
                    if let Some(reason) = self.precheck_keys(&pair, &steps).await {
                        return Err(Stall { reason, clean: self.unclean.is_empty() });
                    }
                    let sent = self.sent.load(Ordering::Relaxed);
                    let has_progress = history.record(&steps, sent);
                    if has_progress {
                        timer = PollTimer::start(BACKOFF);
                        self.job.progress.set_waiting(self.job.action.id, None);
                    }
                    self.early_guard = early_guard.take();
                    let advanced = Box::pin(self.advance(&pair, &steps)).await;
                    self.early_guard = None;
                    match advanced {
                        // The migration made progress, so restart the stall timer and probe again without a delay.
                        Ok(()) if has_progress && !steps.is_empty() || self.sent.load(Ordering::Relaxed) != sent => {
                            timer.reset_elapsed();
                            continue;
                        }
                        Ok(()) => {}
                        Err(error) => last_error = Some(error),
                    }
                }
                Err(error) => last_error = Some(error),
            }
            drop(early_guard);
            let is_permanent = matches!(last_error, Some(NodeError::Permanent(_)));
            let stall_timeout = match destination {
                Destination::Target => hints::stall_timeout(self.pool, self.job),
                Destination::Source => self.pool.settings().action_timeouts.stall,
            };
            if timer.has_lasted(stall_timeout) || is_permanent && timer.has_lasted(OBSTACLE_TIMEOUT) {
                return Err(self.stall(&remaining, last_error.as_ref(), &obstacles));
            }
            hints::report_wait(self.job, timer.started_at(), || {
                self.stall(&remaining, last_error.as_ref(), &obstacles).reason
            });
            self.expire_obstacles(&mut obstacles, destination);
            tokio::select! {
                () = timer.pause() => {}
                () = self.loss_check.redirects.wait_for_failover() => timer = PollTimer::start(BACKOFF),
            }
        }
        if self.blocked.is_empty() { Ok(()) } else { Err(self.stall(&[], None, &obstacles)) }
    }

    /// Returns whether the move cannot succeed. Further turns would only disturb clients and lengthen a rollback.
    fn is_doomed(&self) -> bool {
        !self.blocked.is_empty() && self.retry_state.rollback_reason.is_none()
    }

    /// Records that `slots` may now be `IMPORTING` or `MIGRATING`. The next probe of both nodes shows their real state.
    fn mark_opened(&mut self, slots: &[Slot]) {
        self.opened |= !slots.is_empty();
        self.unclean.extend(slots);
    }

    /// Computes each slot's next step and removes finished slots from `remaining`.
    fn decide(
        &mut self,
        remaining: &mut Vec<Slot>,
        pair: &ProbePair,
        destination: Destination,
        obstacles: &mut PendingObstacles,
    ) -> StepGroups {
        let from = member_ids(self.from);
        let to = member_ids(self.to);
        let address_of = |id: &NodeId| find_address(&self.job.topology, id);
        let mut steps = StepGroups::new();
        self.waiting.clear();
        remaining.retain(|slot| {
            let mut source = pair.source.slot_state(*slot);
            let mut target = pair.target.slot_state(*slot);
            let handed_over = target.owner.as_ref() == Some(&target.me);
            if self.redirected.contains(slot) && (handed_over || destination == Destination::Target) {
                // After a `MIGRATE` with an unknown outcome, the driver marked this slot as migrating to a third node
                // (see `in_doubt`). Ignore that flag, so that the next steps remove stale copies of keys and start the
                // migration again.
                let owner = if handed_over { &mut target } else { &mut source };
                owner.flag = None;
            } else if self.redirected.contains(slot) {
                // After a `MIGRATE` with an unknown outcome, the driver marked this slot as migrating to a third node.
                // Treat it as migrating to the target, so that the rollback may clear the flag.
                source.flag = Some(Flag::Migrating(target.me.clone()));
            }
            let states = SlotPair { source: &source, target: &target, from: &from, to: &to };
            let mode = if destination == Destination::Target { Mode::Forward } else { states.rollback_mode() };
            let next = match mode {
                Mode::Forward => protocol::forward(&states),
                Mode::Reverse => {
                    protocol::forward(&SlotPair { source: &target, target: &source, from: &to, to: &from })
                }
                Mode::ReturnKeys => match protocol::back(&states) {
                    // Neither node owns the slot. Only clear its `MIGRATING` and `IMPORTING` flags, so that the rollout
                    // can end. A repair plan can fix the ownership later.
                    Err(Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. }) if self.foreign.contains(slot) => {
                        protocol::abandon(&states)
                    }
                    next => next,
                },
            };
            match next {
                Ok(Step::Done) => {
                    obstacles.remove(slot);
                    return false;
                }
                Ok(step) => {
                    obstacles.remove(slot);
                    let (owner, other) = if mode == Mode::Reverse { (&target, &source) } else { (&source, &target) };
                    let is_whole =
                        owner.is_stable_owner() && other.keys == 0 && other.owner.as_ref() != Some(&other.me);
                    if is_whole && matches!(step, Step::Import | Step::Migrate) && !self.redirected.contains(slot) {
                        self.waiting.insert(*slot);
                    }
                    steps.entry((mode, step)).or_default().push(*slot);
                }
                Err(obstacle) => {
                    let since = obstacles.get(slot).map_or_else(Instant::now, |entry| entry.since);
                    let hint = hints::for_obstacle(&obstacle);
                    let reason = Reason::new(obstacle.map_nodes(address_of).to_string(), hint);
                    let foreign = matches!(obstacle, Obstacle::OwnedElsewhere { .. } | Obstacle::Unowned { .. });
                    obstacles.insert(*slot, PendingObstacle { since, reason, foreign });
                }
            }
            true
        });
        steps
    }

    /// Marks slots as blocked if their unexpected state has lasted too long to be explained by delayed gossip.
    fn expire_obstacles(&mut self, obstacles: &mut PendingObstacles, destination: Destination) {
        obstacles.retain(|slot, entry| {
            if entry.since.elapsed() < OBSTACLE_TIMEOUT {
                return true;
            }
            let is_new = entry.foreign && self.foreign.insert(*slot);
            // Block the slot, unless a rollback has just found that neither the source nor the target owns it. The
            // next iteration then clears `MIGRATING` and `IMPORTING`, so that the rollback can finish.
            if !is_new || destination == Destination::Target {
                self.blocked.insert(*slot, std::mem::take(&mut entry.reason));
            }
            false
        });
    }

    fn stall(&self, remaining: &[Slot], last_error: Option<&NodeError>, obstacles: &PendingObstacles) -> Stall {
        const REASONS_MAX: usize = 3;
        let clean = self.unclean.is_empty();
        let no_progress = Reason::from("no progress");
        // A slot that only waits for its turn is not the cause.
        let has_cause = remaining.iter().any(|slot| !self.waiting.contains(slot)) && last_error.is_none();
        let is_pending = |slot: &&Slot| !(self.blocked.contains_key(slot) || has_cause && self.waiting.contains(slot));
        let pending = remaining.iter().filter(is_pending).map(|slot| {
            let obstacle = obstacles.get(slot).map(|entry| &entry.reason);
            (slot, last_error.map(NodeError::reason).or(obstacle).or(self.rejections.get(slot)).unwrap_or(&no_progress))
        });
        // Slots with the same message share the hint of the first one.
        let mut groups: BTreeMap<&str, (&Hint, Vec<Slot>)> = BTreeMap::new();
        for (slot, reason) in self.blocked.iter().chain(pending) {
            groups.entry(&reason.message).or_insert_with(|| (&reason.hint, Vec::new())).1.push(*slot);
        }
        let omitted = groups.len().saturating_sub(REASONS_MAX);
        let mut messages = Vec::new();
        let mut group_hints = Vec::new();
        for (message, (hint, slots)) in groups.into_iter().take(REASONS_MAX) {
            messages.push(format!("{}: {message}", hints::format_slots(&slots)));
            group_hints.push(hint.clone());
        }
        if omitted > 0 {
            messages.push(format!("and {omitted} more reasons"));
        }
        Stall { reason: Reason::new(messages.join("; "), Hint::merge(&group_hints)), clean }
    }

    fn record_outcomes(&mut self, outcomes: BTreeMap<Slot, SlotOutcome>) {
        for (slot, outcome) in outcomes {
            match outcome {
                SlotOutcome::Emptied => {}
                SlotOutcome::Retry(reason) => drop(self.rejections.insert(slot, reason)),
                SlotOutcome::Blocked(reason) => drop(self.blocked.insert(slot, reason)),
            }
        }
    }

    /// Probes both primaries and checks that each still regards the other as its shard's primary. Returns `None` if the
    /// slots have moved and the emptied node has become a replica (`cluster-allow-replica-migration`), or if stray keys
    /// block all of them.
    async fn probe_pair(&mut self, slots: &[Slot], destination: Destination) -> Result<Option<ProbePair>, NodeError> {
        let pool = self.pool;
        let (source, target) = futures::join!(
            probe_primary(pool, self.job.into(), self.from, &self.last_primaries.0, slots),
            probe_primary(pool, self.job.into(), self.to, &self.last_primaries.1, slots),
        );
        let (source, target) = match (source, target) {
            (Ok(source), Ok(target)) => (source, target),
            (source, target) => {
                self.half_moved.clear();
                if self.is_finished(slots, destination, [source.as_ref().ok(), target.as_ref().ok()]) {
                    return Ok(None);
                }
                return Err(source.err().or_else(|| target.err()).expect("the source or target probe failed"));
            }
        };
        if source.id == target.id {
            return Err(NodeError::Permanent(format!("{} is the primary of both shards", source.node).into()));
        }
        // One of the two nodes was removed from the cluster. It may still be running, but each node rejects commands
        // that name the other.
        if !source.knows(self.to) && !target.knows(self.from) {
            self.mark_clean(slots, |slot| {
                source.slot_state(slot).flag.is_none() && target.slot_state(slot).flag.is_none()
            });
            return Err(source.separation_error(&target, self.job.ending));
        }
        for (probe, other, shard) in [(&source, &target, self.from), (&target, &source, self.to)] {
            if let Some(reason) = probe.disputed_by(other, shard) {
                return Err(NodeError::Transient(reason.into()));
            }
        }
        self.loss_check.record(pool, self.job, &[&source.node, &target.node], slots).await?;
        if let Some(reason) = self.find_stray_keys(slots, &source, &target) {
            self.unclean.clear();
            self.blocked.extend(slots.iter().map(|slot| (*slot, reason.clone())));
            return Ok(None);
        }
        self.probed_both = true;
        claims::check(pool, self.job, &source, &target).await?;
        self.follow_keys(slots, destination, &source, &target).await;
        match destination {
            Destination::Target => self.warn_of_hidden_keys(slots, &source, &target),
            Destination::Source => claims::withdraw(self.job).await?,
        }
        self.last_primaries = (source.id.clone(), target.id.clone());
        self.record_target_keys(slots, &target);
        self.record_redirects(slots, &source, &target);
        self.record_slot_states(slots, &source, &target);
        if !self.one_database {
            for probe in [&source, &target] {
                probe.check_single_database(&*pool.shared(&self.job.cluster, &probe.node).await?).await?;
            }
            self.one_database = true;
        }
        let from = member_ids(self.from);
        let to = member_ids(self.to);
        self.redirected.clear();
        for (owner, other) in [(&source, &target), (&target, &source)] {
            let records = &self.migrations.in_doubt;
            let found = in_doubt::find_redirected(pool, records, self.job, owner, other, [&from, &to], slots).await;
            self.redirected.extend(found);
        }
        Ok(Some(ProbePair { source, target }))
    }

    /// Records which slots are in their original state, and in which the owner's copy of a key is the newer one.
    fn record_slot_states(&mut self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        for slot in slots {
            let on_source = source.slot_state(*slot);
            let on_target = target.slot_state(*slot);
            if on_source.is_stable_owner() && on_target.is_untouched() {
                self.unclean.remove(slot);
            } else {
                self.unclean.insert(*slot);
            }
            let owns = |state: &SlotState<NodeId>| state.owner.as_ref() == Some(&state.me);
            // After a failover, trust a key count of zero only if the slot is `IMPORTING` or `MIGRATING`. A failover
            // can leave keys in a slot that the node neither owns nor imports, and Redis 8.4 does not count those keys.
            let has_none = |state: &SlotState<NodeId>| {
                state.keys == 0 && (state.flag.is_some() || self.job.failed_over.is_empty())
            };
            for (owner, own_state, other) in [(source, &on_source, &on_target), (target, &on_target, &on_source)] {
                if owns(own_state) && !owns(other) && has_none(other) {
                    self.retry_state.trusted.insert(*slot, Some(owner.history.clone()));
                } else if owns(own_state) && own_state.flag.is_none() && other.keys > 0 {
                    self.retry_state.trusted.insert(*slot, None);
                }
            }
        }
    }

    /// Handles a probe in which the source or target shard has no reachable primary. Returns `true` if that shard has
    /// handed over the slots and its nodes have become replicas. Also records which slots are known to be in their
    /// original state.
    fn is_finished(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        [source, target]: [Option<&NodeProbe>; 2],
    ) -> bool {
        if let Some(source) = source {
            // The rollback is complete if the target has returned all its slots and has become a replica.
            if destination == Destination::Source && has_absorbed(source, self.to, slots.iter().copied()) {
                return true;
            }
            self.mark_clean(slots, |slot| source.slot_state(slot).is_stable_owner());
        }
        if let Some(target) = target {
            if has_absorbed(target, self.from, slots.iter().copied()) {
                self.arrived = destination == Destination::Source;
                return true;
            }
            self.record_target_keys(slots, target);
            for &slot in slots.iter().filter(|_| destination == Destination::Target) {
                // A new leader has not seen the source's flags.
                if let SlotState { flag: Some(Flag::Importing(source)), keys: 1.., .. } = target.slot_state(slot) {
                    self.loss_check.redirects.add(&target.view, &source, &target.node, &[slot]);
                }
            }
            self.mark_clean(slots, |slot| target.slot_state(slot).is_untouched());
        }
        // After a controller backup is restored, one of the two shards may no longer exist. In that case, treat a slot
        // as unchanged if it is neither `MIGRATING` nor `IMPORTING` on the remaining shard.
        for (probe, peer_shard) in [(source, self.to), (target, self.from)] {
            if let Some(probe) = probe
                && !probe.knows(peer_shard)
            {
                self.mark_clean(slots, |slot| probe.slot_state(slot).flag.is_none());
            }
        }
        false
    }

    fn record_target_keys(&mut self, slots: &[Slot], target: &NodeProbe) {
        for slot in slots {
            if target.slot_state(*slot).keys > 0 {
                self.retry_state.keys_on_target.insert(*slot);
            } else {
                self.retry_state.keys_on_target.remove(slot);
            }
        }
    }

    /// Reports the keys that a restart or a failover of the receiving node may have lost.
    async fn follow_keys(&self, slots: &[Slot], destination: Destination, source: &NodeProbe, target: &NodeProbe) {
        let transit = &self.loss_check.transit;
        let is_inherited = self.job.resumed && transit.is_new();
        transit.skip_lossless_failover(self.pool, self.job, target).await;
        let inherited =
            slots.iter().copied().filter(|slot| is_inherited && !source.slot_state(*slot).is_stable_owner());
        transit.follow(self.job, target, inherited);
        if destination == Destination::Source {
            transit.follow(self.job, source, []);
        }
    }

    /// Returns whether no earlier attempt and no failover can have left keys of the action on the target.
    fn is_first_attempt(&self) -> bool {
        !self.job.resumed && self.job.failed_over.is_empty() && !self.opened
    }

    /// Finds keys that the target holds from before the action, if no slot is open yet. They may have been deleted or
    /// changed on the source since, and opening their slot would show them to clients.
    fn find_stray_keys(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> Option<Reason> {
        if !self.is_first_attempt() || !slots.iter().all(|slot| source.slot_state(*slot).is_stable_owner()) {
            return None;
        }
        let is_closed = |slot: &Slot| target.view.flag(*slot).is_none() && !target.owns(*slot);
        describe_stray_keys(&slots.iter().copied().filter(is_closed).collect::<Vec<_>>(), target)
    }

    /// Like [`Self::find_stray_keys`], for a target that counts keys only in slots that it imports. `slots` were just
    /// set to `IMPORTING`. If there are keys, closes the slots again and blocks them.
    async fn reject_hidden_keys(&mut self, slots: &[Slot], target: &NodeProbe) -> Result<bool, NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &target.node).await?;
        let counted = NodeProbe::fetch(&conn, &target.node, slots).await?;
        let Some(reason) = describe_stray_keys(slots, &counted) else { return Ok(false) };
        for slot in self.set(target, slots.to_vec(), SetSlot::Stable, "close-target").await? {
            self.unclean.remove(&slot);
        }
        self.blocked.extend(slots.iter().map(|slot| (*slot, reason.clone())));
        Ok(true)
    }

    /// Waits until the replicas of `primary` have everything that it has received.
    async fn confirm_keys(&self, primary: &NodeProbe) -> Result<(), NodeError> {
        let replicas = Replicas::of(self.pool, self.job, primary);
        if !replicas.is_empty() {
            let confirmed = self.migrations.window(&primary.id).confirm(&replicas).await?;
            self.loss_check.transit.confirm(self.job, primary, &confirmed);
        }
        Ok(())
    }

    /// Sets `slots` to `IMPORTING` on the target, and returns those that it accepted.
    async fn import(
        &mut self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: Vec<Slot>,
    ) -> Result<Vec<Slot>, NodeError> {
        let is_new =
            |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).is_untouched();
        let new: Vec<Slot> = slots.iter().copied().filter(is_new).collect();
        // Open new slots only if their keys can be confirmed. A slot that is partly migrated must not wait, because
        // clients cannot reach its moved keys until it is open again.
        if !self.opened && !new.is_empty() && new.len() == slots.len() {
            let confirmation = self.confirm_keys(target).await;
            self.waits_for_replica = confirmation.is_err();
            confirmation?;
        }
        // Valkey takes ownership of an `IMPORTING` slot as soon as it sees that the source does not own it.
        // Importing such a slot therefore needs the same safety check as an explicit claim.
        let implicit: Vec<Slot> = slots.iter().copied().filter(|slot| !source.owns(*slot)).collect();
        authorize_claim(self.pool, self.job, target, &[source], &implicit).await?;
        // Tell the target who owns these slots, because an importing node ignores gossip about them. After a
        // failover of the source, it would keep the failed primary as the owner and report the cluster as down.
        let stale = slots.iter().filter(|slot| target.slot_state(**slot).owner.as_ref() != Some(&source.id));
        self.set(target, stale.copied().collect(), SetSlot::Node(&source.id), "import").await?;
        let may_hide_keys = self.is_first_attempt() && target.hides_unowned_keys() && !new.is_empty();
        self.mark_opened(&slots);
        let mut imported = self.set(target, slots, SetSlot::Importing(&source.id), "import").await?;
        if may_hide_keys && self.reject_hidden_keys(&new, target).await? {
            imported.retain(|slot| !new.contains(slot));
        }
        self.loss_check.transit.find_doubtful(self.pool, self.job, &[target, source]).await?;
        Ok(imported)
    }

    /// Warns about partly migrated slots that the source no longer redirects. Redis does not replicate the `MIGRATING`
    /// state, so a promoted replica reports the keys that have already moved as missing.
    fn warn_of_hidden_keys(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        let is_hidden = |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).keys > 0;
        let hidden: SlotSet = slots.iter().copied().filter(is_hidden).collect();
        redirects::warn_of_hidden_keys(self.job, &source.node, &target.node, &hidden);
    }

    /// Records which of `slots` either node redirects to the other.
    fn record_redirects(&mut self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        let redirects = &self.loss_check.redirects;
        redirects.remove(slots);
        for (owner, other) in [(source, target), (target, source)] {
            let open: Vec<Slot> = slots.iter().copied().filter(|slot| owner.redirects(*slot)).collect();
            redirects.add(&owner.view, &owner.id, &other.node, &open);
        }
        for &slot in slots {
            if source.redirects(slot) && !target.owns(slot) && target.slot_state(slot).keys > 0 {
                self.half_moved.insert(slot);
            } else {
                self.half_moved.remove(&slot);
            }
        }
    }

    /// Marks the slots that satisfy `is_clean` as being in their original state. Callers use this when they cannot get
    /// a usable probe of both nodes. Such evidence is weak, so it is ignored once this attempt has changed a slot's
    /// state or has probed both nodes.
    fn mark_clean(&mut self, slots: &[Slot], is_clean: impl Fn(Slot) -> bool) {
        if !self.opened && !self.probed_both {
            for slot in slots.iter().filter(|slot| is_clean(**slot)) {
                self.unclean.remove(slot);
            }
        }
    }

    /// Lists the keys of slots whose migration is about to start. Returns a reason if a key is too large, so that the
    /// action fails before it sets any slot to `IMPORTING`.
    async fn precheck_keys(&mut self, pair: &ProbePair, steps: &StepGroups) -> Option<Reason> {
        if self.opened {
            return None;
        }
        let mut budget = PRELISTED_KEYS_MAX;
        let mut slots = Vec::new();
        for slot in steps.get(&(Mode::Forward, Step::Import)).into_iter().flatten() {
            let keys = pair.source.slot_state(*slot).keys;
            // Skip the size check for a partly migrated slot. Even if the slot has an oversized key, its `Import` step
            // must run, because that step tells the target who the current owner is.
            if pair.target.slot_state(*slot).is_untouched() && keys > 0 && keys <= budget {
                budget -= keys;
                slots.push(*slot);
            }
        }
        if slots.is_empty() {
            return None;
        }
        let listing = async {
            let conn = self.pool.exclusive(&self.job.cluster, &pair.source.node).await?;
            list_keys(&conn, &slots, BatchLimits::of(self.pool, self.job), false).await
        };
        // Ignore a listing error here. If it persists, it is reported when the keys are migrated.
        let listings: Listings = listing.await.ok()?;
        if let Some(limit) = key_size_limit(self.pool, self.job, false) {
            let big = listings.iter().find_map(|(slot, listing)| Some((slot, find_big_key(listing, limit)?)));
            if let Some((slot, reason)) = big {
                return Some(reason.context(format_args!("slot {slot}")));
            }
        }
        self.listings = listings;
        None
    }

    /// Executes as many steps as are safe without another probe. Each step is pipelined across its slots.
    async fn advance(&mut self, pair: &ProbePair, steps: &StepGroups) -> Result<(), NodeError> {
        if self.waits_for_epoch(pair, steps).await? {
            return Ok(());
        }
        // Claiming slots changes the config epochs that the probe read, so only one node may claim before the next
        // probe.
        let mut claimed = false;
        for mode in [Mode::Forward, Mode::Reverse, Mode::ReturnKeys] {
            let (source, target) = match mode {
                Mode::Forward | Mode::ReturnKeys => (&pair.source, &pair.target),
                Mode::Reverse => (&pair.target, &pair.source),
            };
            let slots_at = |step: Step| steps.get(&(mode, step)).cloned().unwrap_or_default();
            if self
                .withdraw_losing_claims(source, target, &[slots_at(Step::Migrate), slots_at(Step::MoveKeys)].concat())
                .await?
            {
                return Ok(());
            }
            // Assign slots to the target before the other steps, because this requires a recent probe
            // (`MAX_PROBE_AGE`).
            let own =
                if claimed { Vec::new() } else { self.require_winning_epoch(source, target, slots_at(Step::Own)) };
            let own = if mode == Mode::Reverse { self.require_no_opposite_moves(source, target, own) } else { own };
            let mut own = self.retain_last_slot(mode, source, own);
            // A primary that loses all its slots at once to an empty node becomes that node's replica, regardless of
            // `cluster-allow-replica-migration`.
            if target.owned().next().is_none() {
                own.truncate(1);
            }
            claimed |= !own.is_empty();
            let is_routine = steps.keys().all(|key| matches!(key, (Mode::Forward, Step::Own | Step::Migrate)));
            let next = slots_at(Step::Migrate);
            if is_routine && !own.is_empty() && own == slots_at(Step::Own) && self.can_overlap(source, &next) {
                return Box::pin(self.overlap_turns(pair, &own, next)).await;
            }
            let listing = self.list_next_turn(source, next, !own.is_empty());
            let handing_over = self.hand_over((source, target), &own, slots_at(Step::Release));
            let (owned, listings) = futures::try_join!(handing_over, async { Ok(listing.await) })?;
            self.listings.extend(listings.into_iter().flatten());
            if mode != Mode::ReturnKeys {
                resolve_in_doubt(
                    self.pool,
                    &self.migrations.in_doubt,
                    self.job,
                    source,
                    target,
                    &slots_at(Step::CloseSource),
                )
                .await?;
                self.set(source, slots_at(Step::CloseSource), SetSlot::Stable, "close-source").await?;
            }
            self.set(target, slots_at(Step::CloseTarget), SetSlot::Stable, "close-target").await?;

            // Such a target shows the keys of an earlier attempt only in a probe that follows the import.
            let may_hide_keys = !self.is_first_attempt() && target.hides_unowned_keys();
            let imported = self.import(source, target, slots_at(Step::Import)).await?;
            if mode == Mode::ReturnKeys {
                // The source still owns these slots, so the keys move from the target to the source.
                let returning = [imported, slots_at(Step::MoveKeys)].concat();
                let closed =
                    self.close_for_return(source, target, slots_at(Step::CloseSource), returning.is_empty()).await?;
                self.move_keys(target, source, &[returning, closed].concat(), mode).await?;
                continue;
            }
            let is_counted = imported.is_empty() || !may_hide_keys;
            let is_idle = slots_at(Step::MoveKeys).is_empty() && owned == slots_at(Step::Own).len();
            let mut candidates = [imported, slots_at(Step::Migrate)].concat();
            // Some clients cannot follow `ASK` to a node without slots, so its first turn is never widened.
            if owned == 0 && target.owned().next().is_none() {
                let first = turns::choose(&candidates, 1, |slot| source.slot_state(slot).keys).to_vec();
                candidates.retain(|slot| first.contains(slot) || !self.waiting.contains(slot));
            }
            let migrating = self.choose_migrating(source, candidates, is_idle && is_counted);
            self.take_turn((source, target), migrating, slots_at(Step::MoveKeys), mode).await?;
        }
        Ok(())
    }

    /// Returns whether the first turn must wait until a veto is possible. It would otherwise wait with open slots.
    async fn waits_for_epoch(&mut self, pair: &ProbePair, steps: &StepGroups) -> Result<bool, NodeError> {
        let ProbePair { source, target } = pair;
        let Some(slots) = steps.get(&(Mode::Forward, Step::Import)) else { return Ok(false) };
        let is_known = self.epoch_wait_since.is_none() && source.sees_as_newer(target);
        if is_known || self.opened || !self.unclean.is_empty() || target.partition_reason().is_some() {
            return Ok(false);
        }
        let waited = self.epoch_wait_since.get_or_insert_with(Instant::now).elapsed();
        if waited >= hints::stall_timeout(self.pool, self.job) / 2 {
            return Ok(false);
        }
        let unready = match Veto::prepare(self.pool, self.job, (source, target), slots[0]).await {
            Ok(_) | Err(Unready::Node(_)) => return Ok(false),
            Err(unready) => unready,
        };
        self.postpone(slots, &Reason::new(&unready.reason().message, Hint::fix("wait for gossip")));
        // Whichever action has the lock is spreading the epoch.
        if let Ok(mut wait) = self.migrations.claim_lock(&target.id).try_lock() {
            hand_over::require_recent(target)?;
            epoch::announce(self.pool, self.job, (source, target), &unready, &mut wait).await?;
        }
        Ok(true)
    }

    /// Sets `migrating` to `MIGRATING`, and moves their keys and those of `open`. Lists the next turn meanwhile.
    async fn take_turn(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        migrating: Vec<Slot>,
        open: Vec<Slot>,
        mode: Mode,
    ) -> Result<(), NodeError> {
        self.mark_opened(&migrating);
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, source, target, &migrating).await?;
        self.loss_check.redirects.add(&source.view, &source.id, &target.node, &migrating);
        let opened = self.set(source, migrating, SetSlot::Migrating(&target.id), "migrate").await?;
        // Move keys only for slots that had keys at the last probe. The other slots are probed again before the
        // target takes ownership, so keys written since then are not missed.
        let non_empty = opened.into_iter().filter(|slot| source.slot_state(*slot).keys > 0).collect();
        let moving: Vec<Slot> = [non_empty, open].concat();
        let began_at = Instant::now();
        let is_due =
            self.has_handed_over && mode == Mode::Forward && !moving.is_empty() && self.are_small(source, &moving);
        let listing = self.list_next_turn(source, self.waiting.iter().copied().collect(), is_due);
        let (moved, listings) = futures::join!(self.move_keys(source, target, &moving, mode), listing);
        if began_at.elapsed() < LISTING_AGE_MAX {
            self.listings.extend(listings.into_iter().flatten());
        }
        moved
    }

    /// Returns whether the next turn of `slots` may begin during a hand-over. A large key would hold the claim back.
    fn can_overlap(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        let all_wait = slots.iter().all(|slot| self.waiting.contains(slot));
        self.has_handed_over && all_wait && self.are_small(source, self.choose_turn(source, slots))
    }

    /// Returns whether each of `slots` is empty, or is listed and has no key that needs a batch of its own.
    fn are_small(&self, source: &NodeProbe, slots: &[Slot]) -> bool {
        slots.iter().all(|slot| match self.listings.get(slot) {
            Some(listing) => listing.keys.iter().all(|key| key.bytes <= BYTES_MAX),
            None => source.key_count(*slot) == Some(0),
        })
    }

    /// Hands `own` over while the next turn of `next` moves.
    async fn overlap_turns(&mut self, pair: &ProbePair, own: &[Slot], next: Vec<Slot>) -> Result<(), NodeError> {
        let ProbePair { source, target } = pair;
        // The confirmation vouches for all keys that the action has sent, so it must precede the next batch.
        self.confirm_keys(target).await?;
        let mut hand_over = self.begin_hand_over(source, target);
        let committing = claims::record(self.job, self.to, target, self.select_recorded(own));
        let handing_over = async {
            let result = match committing.await {
                Ok(()) => hand_over.run(own, Vec::new()).await,
                Err(error) => Err(error),
            };
            hand_over.early_guard = None;
            result
        };
        let migrating = self.choose_migrating(source, next, true);
        // An error must not cancel the other half, which may have a claim or a batch in flight.
        let (owned, moved) =
            futures::join!(handing_over, self.take_turn((source, target), migrating, Vec::new(), Mode::Forward));
        self.end_hand_over(hand_over, owned == Ok(own.len()));
        owned.and(moved)
    }

    /// Makes the target claim `own`, and the source release those slots and `release`. Returns how many were claimed.
    async fn hand_over(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        own: &[Slot],
        release: Vec<Slot>,
    ) -> Result<usize, NodeError> {
        if !own.is_empty() {
            let committing = claims::record(self.job, self.to, target, self.select_recorded(own));
            let (confirmed, committed) = futures::join!(self.confirm_keys(target), committing);
            confirmed.and(committed)?;
        } else if release.is_empty() {
            return Ok(0);
        }
        let mut hand_over = self.begin_hand_over(source, target);
        let owned = hand_over.run(own, release).await;
        self.end_hand_over(hand_over, owned == Ok(own.len()));
        owned
    }

    /// Returns the slots whose claim must be committed. A rollback commits none.
    const fn select_recorded<'s>(&self, own: &'s [Slot]) -> &'s [Slot] {
        if self.retry_state.rollback_reason.is_none() { own } else { &[] }
    }

    fn begin_hand_over<'p>(&mut self, source: &'p NodeProbe, target: &'p NodeProbe) -> HandOver<'p>
    where
        'a: 'p,
    {
        let Self { pool, migrations, job, from, .. } = *self;
        let early_guard = self.early_guard.take();
        HandOver {
            pool,
            migrations,
            job,
            from,
            source,
            target,
            early_guard,
            contended_lock: None,
            rejections: BTreeMap::new(),
        }
    }

    fn end_hand_over(&mut self, hand_over: HandOver<'_>, is_complete: bool) {
        self.has_handed_over = is_complete;
        self.early_guard = hand_over.early_guard;
        self.contended_lock = hand_over.contended_lock.or(self.contended_lock.take());
        self.rejections.extend(hand_over.rejections);
    }

    /// Lists the first keys of the next turn if one `is_due`. After a failure, they are listed when they move.
    fn list_next_turn<'p>(
        &self,
        source: &'p NodeProbe,
        mut slots: Vec<Slot>,
        is_due: bool,
    ) -> impl Future<Output = Option<Listings>> + use<'a, 'p> {
        let Self { pool, job, .. } = *self;
        slots.retain(|slot| is_due && self.waiting.contains(slot));
        let mut slots = self.choose_turn(source, &slots).to_vec();
        slots.retain(|slot| source.slot_state(*slot).keys > 0);
        async move {
            slots.first()?;
            let conn = pool.exclusive(&job.cluster, &source.node).await.ok()?;
            list_keys(&conn, &slots, BatchLimits::of(pool, job), false).await.ok()
        }
    }

    /// Returns those of `slots` that become `MIGRATING` now. A partly moved slot cannot wait, because clients miss its
    /// moved keys. The others wait until the previous turn has ended, which `is_idle` says.
    fn choose_migrating(&mut self, source: &NodeProbe, slots: Vec<Slot>, is_idle: bool) -> Vec<Slot> {
        let (waiting, urgent): (Vec<Slot>, Vec<Slot>) = slots.into_iter().partition(|slot| self.waiting.contains(slot));
        if !urgent.is_empty() || !is_idle || self.is_doomed() {
            return urgent;
        }
        let turn = self.choose_turn(source, &waiting);
        self.waiting.retain(|slot| !turn.contains(slot));
        turn.to_vec()
    }

    fn choose_turn<'s>(&self, source: &NodeProbe, waiting: &'s [Slot]) -> &'s [Slot] {
        turns::choose(waiting, self.job.limits.pace.turn_width(source.view.nodes.len()), |slot| {
            let listed = self.listings.get(&slot).into_iter().flat_map(|listing| &listing.keys);
            count_as_keys(source.slot_state(slot).keys, listed.map(|key| key.bytes).sum())
        })
    }

    /// Records why `slots` must wait, and returns no slots.
    fn postpone(&mut self, slots: &[Slot], reason: &Reason) -> Vec<Slot> {
        self.rejections.extend(slots.iter().map(|slot| (*slot, reason.clone())));
        Vec::new()
    }

    /// Makes the target give up and import the slots that both nodes claim, unless its config epoch is higher than the
    /// source's. Otherwise the source's claim would win through gossip, and the target would delete the migrated keys.
    /// Returns whether any claim was withdrawn.
    async fn withdraw_losing_claims(
        &mut self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: &[Slot],
    ) -> Result<bool, NodeError> {
        let contested: Vec<Slot> =
            slots.iter().copied().filter(|slot| source.owns(*slot) && target.owns(*slot)).collect();
        if contested.is_empty() || target.config_epoch() > source.config_epoch() {
            return Ok(false);
        }
        self.mark_opened(&contested);
        withdraw_claim(self.pool, self.job, target, source, &contested).await?;
        Ok(true)
    }

    /// Clears the source's `MIGRATING` flag for a few of `slots` during a rollback. Returns the slots whose keys can
    /// now move back from the target.
    ///
    /// The source accepts returned keys only after the flag is cleared, but clients then cannot reach the keys that are
    /// still on the target. To limit that outage, the other slots wait. `is_idle` means that no other keys are being
    /// returned.
    async fn close_for_return(
        &mut self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: Vec<Slot>,
        is_idle: bool,
    ) -> Result<Vec<Slot>, NodeError> {
        let mut hidden = 0;
        let mut selected = Vec::new();
        for slot in slots {
            let keys = target.slot_state(slot).keys;
            if keys == 0 || is_idle && (hidden == 0 || hidden + keys <= HIDDEN_KEYS_MAX) {
                hidden += keys;
                selected.push(slot);
            } else {
                self.rejections.insert(slot, "waiting for other slots to roll back".into());
            }
        }
        // Hide keys only if they can move back without waiting for a replica.
        if hidden > 0 {
            self.confirm_keys(source).await?;
        }
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, source, target, &selected).await?;
        self.loss_check.redirects.remove(&selected);
        let filled = selected.iter().copied().filter(|slot| target.slot_state(*slot).keys > 0).collect();
        redirects::warn_of_return(self.job, &target.node, &filled);
        let closed = self.set(source, selected, SetSlot::Stable, "close-source").await?;
        let can_return = |slot: &Slot| {
            let on_source = source.slot_state(*slot);
            let on_target = target.slot_state(*slot);
            let source_owns = on_source.owner.as_ref() == Some(&on_source.me);
            source_owns && on_target.keys > 0 && matches!(on_target.flag, Some(Flag::Importing(_)))
        };
        Ok(closed.into_iter().filter(can_return).collect())
    }

    /// Returns `slots` if the target can claim them with a higher config epoch than the source's. Otherwise records why
    /// they must wait and returns no slots.
    ///
    /// The target must know the source's epoch, or delayed gossip from the source would make it delete the keys. It
    /// must not be partitioned either, because its replica could be promoted with an equal epoch.
    fn require_winning_epoch(&mut self, source: &NodeProbe, target: &NodeProbe, slots: Vec<Slot>) -> Vec<Slot> {
        let unknown_epoch = || format!("{} has not learned the config epoch of {} yet", target.node, source.node);
        let reason = target.partition_reason().or_else(|| (!target.would_win_against(source)).then(unknown_epoch));
        let Some(reason) = reason else { return slots };
        self.postpone(&slots, &reason.into())
    }

    /// Defers a reverse migration while either node has another action's slot open in the opposite direction.
    ///
    /// Claiming a slot raises the node's config epoch, which applies to every slot that the node thinks it owns. The
    /// node could thus win back a slot that another action has just moved away, and that slot's new owner would delete
    /// its keys. Plans never make a node import and export at the same time, but a rollback can.
    fn require_no_opposite_moves(&mut self, source: &NodeProbe, target: &NodeProbe, slots: Vec<Slot>) -> Vec<Slot> {
        let job = self.job;
        let find_opposite = |probe: &NodeProbe, is_importing: bool| {
            let is_other = |open: &&Open| {
                matches!(open.flag, Flag::Importing(_)) == is_importing && !job.action.kind.affects_slot(open.slot)
            };
            let slot = probe.view.myself()?.open.iter().find(is_other)?.slot;
            let reason = format!("{} has slot {slot} open in the opposite direction", probe.node);
            Some(Reason::new(reason, hints::for_open_slot(job, slot)))
        };
        let is_exporting = self.migrations.is_exporting(job, &self.from.id);
        let export = is_exporting.then(|| format!("another action is moving slots away from {}", target.node).into());
        let Some(reason) = find_opposite(source, true).or_else(|| find_opposite(target, false)).or(export) else {
            return slots;
        };
        self.postpone(&slots, &reason)
    }

    /// Holds back one of `slots` if the source is importing other slots and could otherwise be left without any. Slots
    /// that concurrent rollbacks take from the source are taken into account.
    ///
    /// A primary without slots becomes a replica (`cluster-allow-replica-migration`) and discards imported keys. A slot
    /// is held back only if the source could run out of slots. Waiting whenever the source imports would deadlock two
    /// nodes that import from each other.
    fn retain_last_slot(&mut self, mode: Mode, source: &NodeProbe, mut slots: Vec<Slot>) -> Vec<Slot> {
        let Some(me) = source.view.myself() else { return slots };
        let owned_count: usize = me.ranges.iter().map(|range| range.count()).sum();
        let imports = me.open.iter().find(|open| matches!(open.flag, Flag::Importing(_)));
        let limits = &self.job.limits;
        let concurrency = limits.moves_per_source.saturating_add(limits.moves_per_target);
        let others = if mode == Mode::Reverse { concurrency.saturating_mul(limits.slots_per_move) as usize } else { 0 };
        if let Some(open) = imports.filter(|_| owned_count <= slots.len() + others)
            && let Some(last) = slots.pop()
        {
            let reason = format!(
                "{} has slot {} open and would become a replica if it lost its last slot",
                source.node, open.slot
            );
            self.rejections.insert(last, Reason::new(reason, hints::for_open_slot(self.job, open.slot)));
        }
        slots
    }

    async fn move_keys(
        &mut self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: &[Slot],
        mode: Mode,
    ) -> Result<(), NodeError> {
        if slots.is_empty() {
            return Ok(());
        }
        self.early_guard = None;
        let failpoints = self.pool.settings().failpoints.clone();
        failpoints.reach("before-drain").await;
        let mut listings = std::mem::take(&mut self.listings);
        let route = [source.id.clone(), target.id.clone()];
        let mut sizer = self.migrations.batch_sizes.get(&route, BatchLimits::of(self.pool, self.job).block_time);
        let window = self.migrations.window(&target.id);
        let migrator = KeyMigrator {
            pool: self.pool,
            migrations: self.migrations,
            window: &window,
            transit: &self.loss_check.transit,
            job: self.job,
            source,
            target,
            limiter: &self.limiter,
            trusted: &self.retry_state.trusted,
            returns_keys: mode == Mode::ReturnKeys,
            max_key_bytes: key_size_limit(self.pool, self.job, mode != Mode::Forward),
            sent: &self.sent,
        };
        let outcomes = Box::pin(migrator.run(slots, &mut listings, &mut sizer)).await;
        self.migrations.batch_sizes.insert(route, sizer);
        self.record_outcomes(outcomes?);
        failpoints.reach("after-drain").await;
        Ok(())
    }

    /// Sends `SETSLOT` for `slots` and returns those that the server accepted.
    async fn set(
        &mut self,
        server: &NodeProbe,
        slots: Vec<Slot>,
        state: SetSlot<'_>,
        step: &'static str,
    ) -> Result<Vec<Slot>, NodeError> {
        if slots.is_empty() {
            return Ok(slots);
        }
        let results = hand_over::send(self.pool, self.job, server, &slots, state, step).await;
        hand_over::record_rejections(&mut self.rejections, &slots, results)
    }
}

/// Describes the keys that `target` holds in `slots`, if any.
fn describe_stray_keys(slots: &[Slot], target: &NodeProbe) -> Option<Reason> {
    let stray: Vec<Slot> = slots.iter().copied().filter(|slot| target.slot_state(*slot).keys > 0).collect();
    if stray.is_empty() {
        return None;
    }
    let hint = Hint::alternative(hints::abort_and_repair());
    let keys: u64 = stray.iter().map(|slot| target.slot_state(*slot).keys).sum();
    let message = format!(
        "{} already holds {} in {} without owning it, and the move could bring back deleted keys",
        target.node,
        plural(keys, "key"),
        hints::format_slots(&stray)
    );
    Some(Reason::new(message, hint))
}

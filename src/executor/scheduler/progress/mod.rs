//! What only the leader knows about a rollout: driver results, retry timers and reports that are not committed yet.
//!
//! The *runner*, which is the leader's task for the rollout, writes to `LocalProgress`. The scheduler reads it to
//! choose the runner's next step. A new leader starts with an empty value, and calls the driver again for each action
//! *in flight*, whose beginning is committed and whose outcome is not.

mod observe;
mod retries;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionId, Arrival, Cause, DataLossReport, NodeId, PlanState, Route, SlotSet};
use slotkeeper_driver::{StopSignal, Transfer};

use self::observe::ActionStart;
pub use self::retries::{ATTEMPTS_MAX, HealthWatch};
use self::retries::{Backoff, Deferral};
use super::limits;
use crate::executor::backoff::{AutomaticBackoff, RecoveryWait};
use crate::executor::memory::Reservations;
use crate::executor::rate_limit::SlotRateLimiter;

/// The part of a rollout's progress that is not replicated. Times are milliseconds on a monotonic clock.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub struct LocalProgress {
    // Where each action in flight is. It passes through `undispatched` and `executing` to `executed` or `failed`.
    //
    /// Actions that this leader has begun but not yet passed to the driver.
    pub undispatched: BTreeSet<ActionId>,
    /// Actions with a pending driver call.
    pub executing: BTreeSet<ActionId>,
    /// Actions whose driver call has succeeded but whose success is not committed yet, with the time they finished.
    pub executed: BTreeMap<ActionId, u64>,
    /// Actions whose failure is not committed yet.
    pub failed: BTreeMap<ActionId, Cause>,
    /// For each move in `executed` that has stopped early, for example for a pause, the slots that are still on its
    /// source.
    pub unmoved: BTreeMap<ActionId, SlotSet>,
    /// For each move in `executed`, how many keys its slots had on the target. The counts are committed with the
    /// outcome, so that a later loss can be detected.
    pub arrivals: BTreeMap<ActionId, Arrival>,
    /// For each move in flight, the signal with which the runner asks the driver to stop it early. A retry of the move
    /// gets the same signal, so a request is not lost.
    pub stop_signals: BTreeMap<ActionId, StopSignal>,
    /// When each action in flight began.
    starts: BTreeMap<ActionId, ActionStart>,

    // Actions that are tried again.
    //
    /// Actions in flight whose last driver call failed and will be retried.
    pub retries: BTreeMap<ActionId, Backoff>,
    /// Actions that the driver left partly applied, each with its last error. Their timers are in `retries`.
    pub incomplete: BTreeMap<ActionId, Cause>,
    /// Whether an incomplete action has failed again since the runner last handled a `Block` step.
    pub has_new_incomplete_error: bool,
    /// Actions that could not begin or could not be reverted.
    pub deferred: BTreeMap<ActionId, Deferral>,
    /// Actions that have failed while the rollout was blocked or paused. A resume retries only the failures that are
    /// committed by then, so the scheduler retries these if the resume has missed them.
    pub failed_before_resume: BTreeSet<ActionId>,

    // What the driver has reported, and the scheduler has yet to commit.
    //
    /// The driver's request to block the rollout.
    pub block_request: Option<Cause>,
    /// The driver's request to abort the rollout.
    pub abort_request: Option<Cause>,
    /// What an action in flight is waiting for.
    pub action_wait: Option<Cause>,
    /// The oldest uncommitted warning.
    pub warning: Option<Cause>,
    /// The oldest uncommitted data loss report.
    pub data_loss: Option<DataLossReport>,

    // What this leader has told operators. A *cause* is the message that says why a rollout waits or is blocked.
    //
    /// The cause of the last `Block` step that was committed in the current rollout state. It keeps the same cause from
    /// being committed again.
    pub last_block: Option<Cause>,
    /// When any cause was last committed.
    pub cause_committed_at_ms: u64,

    // What limits the next moves.
    //
    /// The token bucket that limits how many slots begin to move per second.
    pub rate_limiter: SlotRateLimiter,
    /// The operator's limit at the previous call of `request_stops`, which stops the moves if it has fallen since.
    pub(super) last_slots_per_second: Option<u32>,
    /// Delays moves while their servers seem overloaded. Only the `apply` command without a controller group has this.
    pub automatic_backoff: Option<AutomaticBackoff>,
    /// Set while no move may begin because a node exceeds a limit on latency, memory or replica lag.
    pub recovery_wait: Option<RecoveryWait>,
    /// Set while no move may begin because a shard is down, or because a target has too little free memory for now.
    pub outage: Option<OutageWait>,
    /// The memory that is set aside on the targets for the moves in flight.
    pub reservations: Reservations,
    /// The size and duration of the last successful atomic slot migration between each source and target shard. The
    /// scheduler uses them to decide how many moves to combine into the next one, and the entry is then removed.
    pub transfers: BTreeMap<Route, Transfer>,

    // Facts about the cluster, which the runner refreshes before each step.
    //
    /// Whether more urgent work, such as a failover plan, waits for the rollout to stop.
    pub must_yield: bool,
    /// Whether that work is a plan that repairs or assigns slots. It will also close the slots that a stuck move has
    /// left `MIGRATING`, so the runner may give that move up.
    pub yields_to_repair: bool,
    /// Whether it must yield to a plan that ends an outage.
    pub yields_to_outage: bool,
    /// What the runner has seen of the servers while the rollout was blocked.
    pub health: HealthWatch,
    /// The promotions of replicas that must not begin yet, because the leader is still copying values to or from their
    /// shard. Only a *cache* has these, whose standalone servers cannot migrate keys themselves.
    pub held_promotions: BTreeSet<ActionId>,
    /// The replicas that the plan has added to a cache, and to which the leader is still copying their primary's
    /// values. The rollout does not complete before this is empty.
    pub filling: BTreeSet<NodeId>,
    /// The slots of a cache that have no overlap now. The failure of a previous owner ends an overlap early.
    pub slots_without_overlap: SlotSet,
    /// The limit on concurrent *surveys*, which are actions that query every primary, such as joins and promotions. It
    /// falls as the cluster grows.
    pub surveys_max: usize,
    /// The nodes to remove that are primaries and still have replicas, for example after a failover. A primary cannot
    /// leave before its replicas, so the scheduler removes these last.
    pub followed_primaries: BTreeSet<NodeId>,

    // The rollout's state, as `observe` last saw it.
    //
    last_state: Option<PlanState>,
    /// When this leader first saw `last_state`.
    state_since_ms: u64,
}

/// The state of a rollout that waits for a shard.
#[derive(Debug)]
pub struct OutageWait {
    /// When the wait began.
    pub since_ms: u64,
    /// When the runner asks the servers again.
    pub next_check_ms: u64,
    /// What to report. A brief outage is not reported.
    pub cause: Option<Cause>,
}

impl LocalProgress {
    pub fn new(now_ms: u64) -> Self {
        Self {
            undispatched: BTreeSet::new(),
            executing: BTreeSet::new(),
            executed: BTreeMap::new(),
            failed: BTreeMap::new(),
            unmoved: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            stop_signals: BTreeMap::new(),
            starts: BTreeMap::new(),
            retries: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            has_new_incomplete_error: false,
            deferred: BTreeMap::new(),
            failed_before_resume: BTreeSet::new(),
            block_request: None,
            abort_request: None,
            action_wait: None,
            warning: None,
            data_loss: None,
            last_block: None,
            cause_committed_at_ms: now_ms,
            rate_limiter: SlotRateLimiter::new(now_ms),
            last_slots_per_second: None,
            automatic_backoff: None,
            recovery_wait: None,
            outage: None,
            reservations: Reservations::new(),
            transfers: BTreeMap::new(),
            must_yield: false,
            yields_to_repair: false,
            yields_to_outage: false,
            health: HealthWatch::default(),
            held_promotions: BTreeSet::new(),
            filling: BTreeSet::new(),
            slots_without_overlap: SlotSet::new(),
            surveys_max: limits::SURVEYS_MAX,
            followed_primaries: BTreeSet::new(),
            last_state: None,
            state_since_ms: now_ms,
        }
    }

    /// Returns when the shards are checked again, if no action may begin until then because one is overloaded or down.
    pub(super) fn find_next_shard_check(&self, now_ms: u64) -> Option<u64> {
        let recovery_check_ms = self.recovery_wait.as_ref().map(|wait| wait.next_check_ms);
        let outage_check_ms = self.outage.as_ref().map(|wait| wait.next_check_ms);
        recovery_check_ms.into_iter().chain(outage_check_ms).find(|check_ms| *check_ms > now_ms)
    }

    /// Returns what to report about a shard that is down or short of memory, if anything.
    pub(super) fn outage_cause(&self) -> Option<&Cause> {
        self.outage.as_ref()?.cause.as_ref()
    }
}

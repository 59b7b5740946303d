//! The page on which people review a plan.
//!
//! It shows the slot owners before and after, the moves and the plan's checks. `decision` has its buttons, and
//! `history` says who has done what.
//!
//! The web console, its preview of a new plan, and `-o html` all use this page: see [`Mode`]. The template
//! `review.html` calls most of the methods.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use slotkeeper_core::domain::{
    ActionId, Activity, CheckLevel, Closure, FindingCode, MaintenanceState, NodeId, PlanId, PlanState, Rollback,
    ShardId, ShardState, Slot, SlotTable,
};
use slotkeeper_core::wire::plan::{ActionKindView, MoveView, RebalanceView, ShardChangeView};
use slotkeeper_core::wire::{AuditView, ClusterView, FindingView, NodeView, PlanView, WhoAmI};

use super::flows::Flows;
use super::form::ROWS_SHOWN;
use super::load::meter;
use super::slot_map::{Cell, SlotMap};
use super::text::{Markup, Number, ToHtml, Words, code_spans, escape, plan_badge};
use super::title::{describe_failover, plan_title};
use super::{Form, ShardIndex};
use crate::format::{describe_keys, duration, span};

/// The page lists this many actions, and folds the rest away.
const STEPS_SHOWN: usize = 8;

/// The signed-in user who views a stored plan, and what only a controller knows about that plan.
#[derive(Clone, Copy)]
pub struct Reviewer<'a> {
    pub user: &'a WhoAmI,
    pub cluster: &'a ClusterView,
    pub form: &'a Form,
    /// The audit records of the plan's proposal and approvals, as far as the log still has them.
    pub records: &'a [AuditView],
    /// The present nodes, if the plan is stale. The causes can mention nodes that the plan does not know.
    pub nodes: &'a [NodeView],
}

#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// A stored plan in the web console, with buttons.
    Interactive(Reviewer<'a>),
    /// A preview of an unsaved plan, embedded in the page that proposes a new plan.
    Preview,
    /// A file without links or forms, which lists every shard and move.
    Export,
}

#[derive(Template)]
#[template(path = "review.html")]
pub struct Review<'a> {
    pub(super) plan: &'a PlanView,
    pub(super) shards: ShardIndex<'a>,
    /// Maximum number of rows per table.
    pub(super) limit: usize,
    /// The slot table, if available. It supplies the owners of the slots that the plan does not move.
    table: Option<&'a SlotTable>,
    mode: Mode<'a>,
}

/// A row of the shard table.
struct Row<'a> {
    shard: &'a ShardChangeView,
    is_new: bool,
    /// The difference in slots, with its sign.
    change: String,
    /// The number of slots that the shard's weight entitles it to.
    target: u32,
    /// The bar that compares the slot counts before and after with `target`.
    bar: Markup,
    /// The primary's memory before and after the plan, if it is known.
    memory: Option<[Markup; 2]>,
}

impl<'a> Review<'a> {
    /// Creates the page. A plan records only the slots that it moves, so the present `table` supplies the owners of the
    /// other slots. It is ignored once the plan is stale or has ended, because other plans can have changed it.
    #[must_use]
    pub fn new(plan: &'a PlanView, table: Option<&'a SlotTable>, mode: Mode<'a>) -> Self {
        let (shards, limit) = match mode {
            Mode::Interactive(Reviewer { form, nodes, .. }) => {
                (ShardIndex::of_plan(plan, Some(form.selection())).with_nodes(nodes), form.row_limit())
            }
            Mode::Preview => (ShardIndex::of_plan(plan, None), ROWS_SHOWN),
            Mode::Export => (ShardIndex::of_plan(plan, None), usize::MAX),
        };
        let review = Self { plan, shards, limit, table, mode };
        if review.is_current() && review.has_matching_table() { review } else { Self { table: None, ..review } }
    }

    /// Returns whether the plan is still about the present cluster.
    const fn is_current(&self) -> bool {
        self.plan.state.can_act() && self.plan.freshness.fresh
    }

    /// Returns whether the slot table, with the plan's moves undone, gives each shard as many slots as it had before
    /// the plan. It does not if the plan is made for the result of a running rollout.
    fn has_matching_table(&self) -> bool {
        let mut counts = BTreeMap::<_, usize>::new();
        for run in self.owners_before().chunk_by(PartialEq::eq) {
            *counts.entry(run[0]).or_default() += run.len();
        }
        self.plan.shards.iter().all(|shard| *counts.get(&Some(&shard.id)).unwrap_or(&0) == shard.before as usize)
    }

    /// Describes the change in one sentence.
    #[must_use]
    pub fn title(&self) -> String {
        let PlanView { intent, reverts, actions, author, driver, .. } = self.plan;
        let shard_name = |id: &ShardId| self.shards.name(id).to_owned();
        let node_name = |id: &NodeId| self.shards.node_name(id).to_owned();
        let is_failover = author.is_system() && !driver.capabilities().observes_nodes;
        if is_failover && let Some(title) = describe_failover(intent, actions, shard_name, node_name) {
            return title;
        }
        plan_title(intent, reverts.as_ref(), actions, actions.is_empty(), *driver, shard_name, node_name)
    }

    /// Returns the owner of each slot before the plan, or `None` if it is unknown or the slot had none.
    fn owners_before(&self) -> Vec<Option<&'a ShardId>> {
        let mut owners: Vec<_> = Slot::all().map(|slot| self.table?.owner(slot)).collect();
        for entry in &self.plan.moves {
            for slot in entry.ranges.iter().flat_map(|range| range.slots()) {
                owners[slot.index()] = entry.from.as_ref();
            }
        }
        owners
    }

    /// Returns the cells of a slot map in which the slots that have moved stand out, because all others are dimmed.
    pub(super) fn highlight_moved(&self, has_moved: impl Fn(Slot) -> bool) -> Vec<Option<Cell<'a>>> {
        let mut cells: Vec<_> = self.owners_before().into_iter().map(|owner| owner.map(Cell::dimmed)).collect();
        for entry in &self.plan.moves {
            for slot in entry.ranges.iter().flat_map(|range| range.slots()) {
                if has_moved(slot) {
                    cells[slot.index()] = Some(Cell::bright(&entry.to));
                }
            }
        }
        cells
    }

    pub(super) fn before(&self) -> SlotMap {
        let cells: Vec<_> = self.owners_before().into_iter().map(|owner| owner.map(Cell::bright)).collect();
        SlotMap::new("Slot owners before the plan", &cells, &self.shards)
    }

    pub(super) fn after(&self) -> SlotMap {
        SlotMap::new("Slot owners after the plan", &self.highlight_moved(|_| true), &self.shards)
    }

    /// Returns the diagram of how many slots go from which shard to which.
    fn flows(&self) -> Flows {
        Flows::new(&self.plan.moves, &self.shards)
    }

    /// Returns the rows of the table of moves: first those of the shard that the user has selected, then the largest.
    pub(super) fn moves(&self) -> Vec<&'a MoveView> {
        let mut moves: Vec<_> = self.plan.moves.iter().collect();
        moves.sort_by_key(|entry| !entry.from.iter().chain([&entry.to]).any(|shard| self.shards.is_selected(shard)));
        moves.truncate(self.limit);
        moves
    }

    /// Returns the rows of the shard table: first the shard that the user has selected, then those that change most.
    fn rows(&self) -> Vec<Row<'a>> {
        let mut shards: Vec<_> = self.plan.shards.iter().collect();
        let max = shards.iter().map(|shard| shard.before.max(shard.after).max(quota(shard))).max().unwrap_or(0);
        shards.sort_by_cached_key(|&shard| {
            let priority = (self.shards.is_selected(&shard.id), shard.after.abs_diff(shard.before));
            (Reverse(priority), self.shards.order(&shard.id))
        });
        let memories = self.plan.shards.iter().filter_map(|shard| shard.memory);
        let largest_bytes = memories.map(|memory| memory.before_bytes.max(memory.after_bytes)).max().unwrap_or(0);
        let row = |shard: &'a ShardChangeView| Row {
            memory: shard.memory.map(|memory| {
                [memory.before_bytes, memory.after_bytes]
                    .map(|bytes| meter(&bytes.iec(), bytes, memory.max_bytes, largest_bytes))
            }),
            shard,
            is_new: self.plan.intent.add.iter().any(|added| added.shard == shard.id),
            change: match shard.after.cmp(&shard.before) {
                Ordering::Greater => format!("+{}", (shard.after - shard.before).grouped()),
                Ordering::Less => format!("−{}", (shard.before - shard.after).grouped()),
                Ordering::Equal => "0".to_owned(),
            },
            target: quota(shard),
            bar: self.shards.bar(&shard.id, Some(shard.before), shard.after, quota(shard), max),
        };
        shards.into_iter().take(self.limit).map(row).collect()
    }

    fn has_memory(&self) -> bool {
        self.plan.shards.iter().any(|shard| shard.memory.is_some())
    }

    /// Renders the message of a check. Only the web console shows the text between backticks as code.
    pub(super) fn message(&self, check: &FindingView) -> Markup {
        let text = self.shards.describe(&check.message);
        if self.reviewer().is_some() { code_spans(&text) } else { Markup(escape(text).to_string()) }
    }

    /// Describes the plan's actions other than slot moves, such as promotions and repairs, in their order.
    fn steps(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let mut steps = Vec::new();
        for action in &self.plan.actions {
            // An assignment is more than a move only if it leaves keys behind.
            let is_move = match &action.kind {
                ActionKindView::AssignSlots { from, .. } => from.is_none() || self.shards.is_plain(),
                kind => matches!(kind, ActionKindView::MoveSlots { .. }),
            };
            if is_move {
                continue;
            }
            // The assignments to one shard have the same description.
            let step = self.shards.action(action);
            if seen.insert(step.clone()) {
                steps.push(step);
            }
        }
        steps
    }

    /// Returns the faults of the cluster that a repair plan fixes. The plan stores them among its checks.
    fn faults(&self) -> Vec<&FindingView> {
        self.plan.checks.iter().filter(|check| check.code == FindingCode::Fault).collect()
    }

    /// Returns the plan checks that did not pass: first the failures, then the warnings that need an acknowledgement,
    /// then the other warnings.
    fn findings(&self) -> Vec<&FindingView> {
        let mut checks: Vec<_> = self.plan.checks.iter().filter(|check| check.level != CheckLevel::Ok).collect();
        checks.sort_by_key(|check| Reverse((check.level == CheckLevel::Fail, check.needs_ack)));
        checks
    }

    /// Returns the checks that have passed. Those with the code `fault` are listed by `faults` instead, and a plan
    /// without moves needs no proof that it has the fewest.
    fn passed(&self) -> Vec<&FindingView> {
        let PlanView { checks, summary, .. } = self.plan;
        let is_shown = |code| code != FindingCode::Fault && (code != FindingCode::Minimal || summary.slots > 0);
        checks.iter().filter(|check| check.level == CheckLevel::Ok && is_shown(check.code)).collect()
    }

    /// Returns the warning about the keys that the plan gives up, unless it has ended without running.
    pub(super) fn loss(&self) -> Option<&FindingView> {
        let PlanView { checks, state, started_at, .. } = self.plan;
        let has_effect = state.is_open() || started_at.is_some();
        checks.iter().find(|check| has_effect && check.code == FindingCode::DataLoss && check.needs_ack)
    }

    /// Returns whether the summary has figures about data. They count only the keys that move.
    fn moves_data(&self) -> bool {
        let PlanView { summary, migrates_keys, .. } = self.plan;
        !self.shards.is_plain() && summary.slots > 0 && (*migrates_keys || summary.keys_est != Some(0))
    }

    /// Returns the label and the value of the summary's first figure.
    fn slots(&self) -> (&'static str, u32) {
        let PlanView { summary, state, started_at, .. } = self.plan;
        let (done, to_do, count) = match summary.assigned {
            assigned @ 1.. if summary.slots == 0 => ("Slots assigned", "Slots to assign", assigned),
            _ => ("Slots moved", "Slots to move", summary.slots),
        };
        if state.is_complete() && started_at.is_some() {
            (done, count)
        } else {
            (if state.can_act() { to_do } else { "Slots planned" }, count)
        }
    }

    /// Describes why the plan is stale. The controller has a cause for each action, which begins with the action's ID.
    fn causes(&self) -> Vec<String> {
        let mut causes = Vec::new();
        for change in &self.plan.freshness.changes {
            let cause = match change.split_once(": ") {
                Some((id, cause)) if id.parse::<ActionId>().is_ok() => cause,
                _ => change,
            };
            causes.push(self.shards.describe(cause));
        }
        causes.dedup();
        causes
    }

    fn required_acks(&self) -> Vec<&FindingView> {
        self.plan.checks.iter().filter(|check| self.plan.awaits_ack(check)).collect()
    }

    fn acknowledged(&self) -> String {
        self.plan.acks.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Returns a label that says whether the plan can be rolled back, and a short explanation to show with it.
    fn rollback(&self) -> (&'static str, &'static str) {
        match self.plan.rollback {
            _ if !self.plan.state.can_act() => ("Closed", "The plan has ended"),
            Rollback::Full => ("Possible", "Until the rollout ends"),
            Rollback::StaleCache => ("Possible", "May expose stale cache values"),
            Rollback::Partial => ("Partial", "Repairs and removals are final"),
            Rollback::Ineffective => ("Not possible", "Repairs and removals are final"),
            Rollback::Refused => ("Not possible", "The slots cannot move back"),
        }
    }

    fn keys(&self) -> String {
        describe_keys(self.plan.driver, self.plan.migrates_keys).sentence()
    }

    /// Formats the estimated duration. Without an estimate, the rate limit gives a lower bound.
    fn eta(&self) -> String {
        match (self.plan.summary.eta_seconds, self.plan.limits.slots_per_second) {
            (Some((low, high)), _) => span(low, high),
            (None, Some(rate @ 1..)) => format!("≥ {}", duration(self.plan.summary.slots.div_ceil(rate).into())),
            _ => "Unknown".to_owned(),
        }
    }

    fn rate_limits(&self) -> String {
        let slots = self.plan.limits.slots_per_second.map(|rate| rate.counted("slot"));
        let limits: Vec<_> = slots.into_iter().chain(self.plan.limits.bytes_per_second.map(Number::iec)).collect();
        if limits.is_empty() { "No rate limit".to_owned() } else { format!("At most {}/s", limits.join("/s, ")) }
    }

    /// Says what the planner has aimed for.
    fn goal(&self) -> String {
        // Tolerances and deviations are in parts per million.
        let percent = |ppm: u32| format!("{}.{:02}%", ppm / 10_000, ppm / 100 % 100);
        let goal = match self.plan.intent.rebalance {
            _ if self.plan.intent.move_slots.is_some() => "Move only the named slots".to_owned(),
            None => "Move only what the changes need".to_owned(),
            Some(RebalanceView { max_moves: Some(moves), .. }) => {
                format!("Best balance with {}", moves.counted("move"))
            }
            Some(RebalanceView { tolerance_ppm: None, .. }) => "Balance slots exactly".to_owned(),
            Some(RebalanceView { by, tolerance_ppm: Some(ppm), .. }) => {
                format!("Balance {} within {}", by.metric().map_or("slots", Into::into), percent(ppm))
            }
        };
        let Some(load) = &self.plan.load else { return goal };
        format!("{goal}. The largest deviation goes from {} to {}", percent(load.before_ppm), percent(load.reached_ppm))
    }

    /// Returns the label and the ID of each plan that this one replaces or reverts.
    fn related(&self) -> Vec<(&'static str, &PlanId)> {
        let plan = self.plan;
        let all = [("Replaces", &plan.supersedes), ("Reverts", &plan.reverts)];
        all.into_iter().filter_map(|(label, id)| Some((label, id.as_ref()?))).collect()
    }

    /// Returns the plan that has superseded this one.
    pub(super) fn successor(&self) -> Option<&PlanId> {
        if self.plan.state == PlanState::Closed(Closure::Superseded) { self.plan.next.as_ref() } else { None }
    }

    /// Returns the follow-up plan that does the rest of the request.
    pub(super) fn follow_up(&self) -> Option<&PlanId> {
        if self.plan.state == PlanState::Continued { self.plan.next.as_ref() } else { None }
    }

    /// Returns whether the rollout has succeeded, but the controller has yet to confirm on the servers that the request
    /// is fulfilled.
    pub(super) const fn is_verifying(&self) -> bool {
        matches!(self.plan.state, PlanState::Running(Activity::Verifying))
    }

    /// Returns whether the plan has made the switchovers of a maintenance that is not granted yet.
    pub(super) fn awaits_continue(&self) -> bool {
        let mut all = self.reviewer().into_iter().flat_map(|reviewer| &reviewer.cluster.maintenance);
        self.plan.state.has_succeeded()
            && all.any(|own| own.state == MaintenanceState::Requested && own.plan.as_ref() == Some(&self.plan.id))
    }

    pub(super) const fn is_open(&self) -> bool {
        self.plan.state.is_open()
    }

    const fn is_preview(&self) -> bool {
        matches!(self.mode, Mode::Preview)
    }

    pub(super) const fn reviewer(&self) -> Option<Reviewer<'a>> {
        if let Mode::Interactive(reviewer) = self.mode { Some(reviewer) } else { None }
    }
}

/// Returns the shard's fair share of slots, rounded to the nearest integer. `shard.quota` holds the exact share as
/// text, such as `4096` or `16384/3`.
fn quota(shard: &ShardChangeView) -> u32 {
    let rounded = || {
        let (numerator, denominator) = shard.quota.split_once('/').unwrap_or((&shard.quota, "1"));
        let denominator: u32 = denominator.parse().ok()?;
        numerator.parse::<u32>().ok()?.checked_add(denominator / 2)?.checked_div(denominator)
    };
    rounded().unwrap_or(shard.target)
}

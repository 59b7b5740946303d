//! The page on which people review a plan.
//!
//! It shows the slot owners before and after, the moves, the plan's checks, and the buttons to approve, reject, refresh
//! or start it.
//!
//! The web console, its preview of a new plan, and `-o html` all use this page: see [`Mode`]. The template
//! `review.html` calls most of the methods.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use slotkeeper_core::domain::{
    Activity, CheckLevel, Closure, FindingCode, Ineligibility, NodeId, Permission, PlanId, PlanState, Rollback,
    ShardId, ShardState, Slot, SlotTable,
};
use slotkeeper_core::wire::plan::{ActionKindView, MoveView, RebalanceView, ShardChangeView};
use slotkeeper_core::wire::{ClusterView, FindingView, PlanView, WhoAmI};

use super::flows::Flows;
use super::form::{Button, Buttons, ROWS_SHOWN};
use super::load::meter;
use super::slot_map::{Cell, SlotMap};
use super::text::{Markup, Number, ToHtml, Words, code_spans, escape};
use super::title::{describe_failover, plan_title};
use super::{Form, ShardIndex, review_path};
use crate::format::{describe_keys, duration, span};

/// The signed-in user who views a stored plan.
#[derive(Clone, Copy)]
pub struct Reviewer<'a> {
    pub user: &'a WhoAmI,
    pub cluster: &'a ClusterView,
    pub form: &'a Form,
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
    /// Creates the page. A plan records only the slots that it moves, so `table` supplies the owners of the other
    /// slots. `table` is ignored if it does not match the plan's slot counts, which happens once a later plan has run.
    #[must_use]
    pub fn new(plan: &'a PlanView, table: Option<&'a SlotTable>, mode: Mode<'a>) -> Self {
        let (selected, limit) = match mode {
            Mode::Interactive(Reviewer { form, .. }) => (Some(form.get("shard")), form.row_limit()),
            Mode::Preview => (None, ROWS_SHOWN),
            Mode::Export => (None, usize::MAX),
        };
        let review = Self { plan, shards: ShardIndex::of_plan(plan, selected), limit, table, mode };
        if review.has_matching_table() { review } else { Self { table: None, ..review } }
    }

    /// Returns whether the slot table, with the plan's moves undone, gives each shard as many slots as it had before
    /// the plan.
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
        plan_title(intent, reverts.as_ref(), actions, actions.is_empty(), shard_name, node_name)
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

    fn before(&self) -> SlotMap {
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

    pub(super) fn moves(&self) -> &[MoveView] {
        &self.plan.moves[..self.limit.min(self.plan.moves.len())]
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
    fn message(&self, check: &FindingView) -> Markup {
        let text = self.shards.describe(&check.message);
        if self.reviewer().is_some() { code_spans(&text) } else { Markup(escape(text).to_string()) }
    }

    /// Describes the plan's actions other than slot moves, such as promotions and repairs, in their order.
    fn steps(&self) -> Vec<String> {
        let mut seen = BTreeSet::new();
        let mut steps = Vec::new();
        for action in &self.plan.actions {
            if matches!(action.kind, ActionKindView::MoveSlots { .. }) {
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

    /// Returns the checks that have passed. Those with the code `fault` are listed by `faults` instead.
    fn passed(&self) -> Vec<&FindingView> {
        self.plan
            .checks
            .iter()
            .filter(|check| check.level == CheckLevel::Ok && check.code != FindingCode::Fault)
            .collect()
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
    fn successor(&self) -> Option<&PlanId> {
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

    const fn is_open(&self) -> bool {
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

/// The part of the page that lets the user act on the plan: a sentence on what happens next, and the buttons.
impl Review<'_> {
    /// Tells the reader what happens next.
    const fn guidance(&self) -> &'static str {
        match self.plan.state {
            PlanState::Proposed if self.plan.starts_on_approval && self.plan.urgent => {
                "The rollout starts as soon as this plan is approved. It goes before other rollouts and time windows."
            }
            PlanState::Proposed if self.plan.starts_on_approval => {
                "The rollout starts as soon as this plan is approved and no other rollout runs."
            }
            PlanState::Approved if self.plan.starts_on_approval => {
                "The plan is approved and waits in the queue. The rollout starts automatically."
            }
            PlanState::Proposed => "Nothing changes until the plan is approved and an operator starts it.",
            PlanState::Approved => "The plan is approved. An operator can start the rollout.",
            state if state.is_rolling_out() => "The rollout has started.",
            PlanState::Closed(Closure::Superseded) => "A newer plan has replaced this one.",
            PlanState::Aborted => "The rollout was aborted. A new plan can continue its changes.",
            _ if self.plan.started_at.is_some() => "The rollout has ended.",
            _ => "The plan has ended before any slot moved.",
        }
    }

    pub(super) fn buttons(&self) -> Buttons {
        let mut buttons = Vec::new();
        let Some(Reviewer { user, cluster, .. }) = self.reviewer() else { return Buttons { buttons } };
        let path = review_path(&cluster.name, &self.plan.id);
        let operate = |op, label| Button::new(op, label, "primary").require(user, Permission::Operate);
        match self.plan.state {
            PlanState::Proposed => buttons.push(self.approve_button(user)),
            PlanState::Approved if !self.plan.starts_on_approval => {
                buttons.push(self.require_startable(operate("start", "Start rollout").page_of(&path)));
            }
            PlanState::Aborted => buttons.push(operate("continue", "Propose the rest")),
            _ => {}
        }
        if self.is_open() {
            if !self.plan.freshness.fresh || self.plan.has_failed_checks() {
                buttons.push(operate("refresh", "Refresh plan"));
            }
            // These buttons open a confirmation page, and pass on the reason that the user has typed.
            let close = |op, label, style| Button::new(op, label, style).page_of(&path).forward_input();
            buttons.push(close("reject", "Reject", "danger").require(user, Permission::Review));
            if user.grants.may(Permission::Operate) {
                buttons.push(close("withdraw", "Withdraw", ""));
            }
        } else if self.plan.started_at.is_some() {
            buttons.push(Button::new("rollout", "View rollout", "").page_of(&path));
        }
        Buttons { buttons }
    }

    fn can_approve(&self) -> bool {
        self.plan.state == PlanState::Proposed
            && self.reviewer().is_some_and(|reviewer| self.approve_button(reviewer.user).is_enabled())
    }

    /// Returns the Approve button, disabled with the reason if `user` cannot approve the plan.
    fn approve_button(&self, user: &WhoAmI) -> Button {
        let plan = self.plan;
        let button =
            self.require_startable(Button::new("approve", "Approve", "primary")).require(user, Permission::Review);
        let earlier = plan.approvals.iter().map(|approval| &approval.by);
        // The plan's rules say whether tokens and its author may approve it. No reviewer may approve it twice.
        let Err(ineligibility) = plan.approval_rules().check(&user.principal, earlier) else { return button };
        let reason = match ineligibility {
            Ineligibility::Token => "A token cannot approve this plan. Sign in with the identity provider.",
            Ineligibility::Author if user.principal.is(&plan.author) => {
                "You are an author of this plan, so another user must approve it."
            }
            Ineligibility::Author => "A token counts as the person who created it, so you count as the author.",
            Ineligibility::Repeated(other) if user.principal.is(other) => "You have already approved.",
            Ineligibility::Repeated(_) => "A token counts as the person who created it, so you have already approved.",
        };
        button.disable_if(true, reason)
    }

    /// Disables `button` if the controller would refuse to start the plan.
    fn require_startable(&self, button: Button) -> Button {
        button
            .disable_if(!self.plan.freshness.fresh, "The plan is stale and must be refreshed.")
            .disable_if(self.plan.has_failed_checks(), "A check failed. Fix the cause, then refresh the plan.")
    }
}

//! Parses a plan document and validates its structure. Whether the plan is correct and minimal is checked separately,
//! by `plan::verify`.

use std::collections::BTreeMap;

use super::metrics::parse_metrics;
use super::parts::{
    ActionKindView, ActionName, ActionView, GoalView, IntentView, LimitsView, ShardMemoryView, ShardWeight,
    SlotMoveView,
};
use super::{FORMAT_VERSION, PlanView};
use crate::domain::{
    Action, ActionId, ActionKind, Band, Base, Certificate, Check, Epoch, Generation, Goal, Intent, Invalid, Limits,
    Plan, PlanBody, PlanNode, Quota, ShardBounds, ShardChange, ShardId, ShardMemory, SlotMove, SlotRange, SlotSet,
    Summary, Tolerance, Version, Weight,
};

/// An error from parsing a plan document.
#[derive(Debug, thiserror::Error)]
pub enum PlanTextError {
    /// The input is not JSON or does not match the plan schema.
    #[error("invalid plan document: {0}")]
    Syntax(#[from] serde_json::Error),
    /// A field has an invalid value.
    #[error(transparent)]
    Invalid(#[from] Invalid),
}

impl PlanView {
    /// Parses a plan document. The version is checked first, so a newer format is not reported as a syntax error.
    ///
    /// # Errors
    /// Returns [`PlanTextError`] if the document is malformed or has an unsupported version.
    pub fn from_json(text: &[u8]) -> Result<Self, PlanTextError> {
        #[derive(serde::Deserialize)]
        struct Versioned {
            format_version: String,
        }
        let head: Versioned = serde_json::from_slice(text)?;
        check_version(&head.format_version)?;
        Ok(serde_json::from_slice(text)?)
    }
}

fn check_version(version: &str) -> Result<(), Invalid> {
    if version == FORMAT_VERSION {
        return Ok(());
    }
    let excerpt: String = version.chars().take(32).collect();
    Err(Invalid::new("format_version", format!("unsupported version {excerpt:?}: expected {FORMAT_VERSION}")))
}

impl TryFrom<GoalView> for Goal {
    type Error = Invalid;
    fn try_from(goal: GoalView) -> Result<Self, Invalid> {
        let ppm = |field, ppm| {
            if ppm <= 1_000_000 {
                Ok(Tolerance(ppm))
            } else {
                Err(Invalid::new(field, format!("must be between 0 and 1000000, got {ppm}")))
            }
        };
        let tolerance = |number| ppm("tolerance_ppm", number);
        Ok(match goal {
            GoalView::Balance { tolerance_ppm } => Self::Balance { tolerance: tolerance(tolerance_ppm)? },
            GoalView::BalanceAbove { trigger_ppm } => Self::BalanceAbove { trigger: ppm("trigger_ppm", trigger_ppm)? },
            GoalView::DrainOnly {} => Self::DrainOnly,
            GoalView::Budget { max_moves } => Self::Budget { max_moves },
            GoalView::BalanceLoad { metric, tolerance_ppm } => {
                Self::BalanceLoad { metric, tolerance: tolerance(tolerance_ppm)? }
            }
        })
    }
}

impl TryFrom<LimitsView> for Limits {
    type Error = Invalid;
    fn try_from(limits: LimitsView) -> Result<Self, Invalid> {
        let limits = Self {
            moves_per_source: limits.moves_per_source,
            moves_per_target: limits.moves_per_target,
            slots_per_move: limits.slots_per_move,
            slots_per_second: limits.slots_per_second,
            bytes_per_second: limits.bytes_per_second,
            overlap_ms: limits.overlap_ms,
            pace: limits.pace,
            windows: limits.windows,
        };
        limits.validate()?;
        Ok(limits)
    }
}

impl TryFrom<IntentView> for Intent {
    type Error = Invalid;
    fn try_from(intent: IntentView) -> Result<Self, Invalid> {
        let weights = |field, list: Vec<ShardWeight>| {
            let pairs: Vec<(ShardId, Weight)> = list.into_iter().map(|entry| (entry.shard, entry.weight)).collect();
            check_sorted(field, pairs.iter().map(|(shard, _)| shard))?;
            Ok::<_, Invalid>(pairs)
        };
        check_sorted("intent.drain", &intent.drain)?;
        Ok(Self {
            goal: intent.goal.try_into()?,
            scope: intent.scope,
            move_slots: intent.move_slots.map(|SlotMoveView { ranges, to }| SlotMove { ranges, to }),
            add: weights("intent.add", intent.add)?,
            drain: intent.drain,
            remove: intent.remove,
            reweight: weights("intent.reweight", intent.reweight)?,
            reason: intent.reason,
            switchover: intent.switchover,
            shutdown: intent.shutdown,
            roll: intent.roll,
        })
    }
}

/// Rebuilds a `Plan` from its document, so that it can be hashed and verified. `author.token` is `None`, because the
/// document does not contain it.
impl TryFrom<PlanView> for Plan {
    type Error = Invalid;
    fn try_from(view: PlanView) -> Result<Self, Invalid> {
        check_version(&view.format_version)?;
        check_moves(&view)?;
        if view.approvals_required > 2 {
            return Err(Invalid::new(
                "approvals_required",
                format!("must be between 0 and 2, got {}", view.approvals_required),
            ));
        }
        let body = parse_body(&view)?;
        let nodes = parse_nodes(&view)?;
        let checks = view.checks.into_iter().map(|check| Check {
            name: check.name,
            level: check.level,
            text: check.message,
            needs_ack: check.needs_ack,
            // They are opaque to clients, and the digest does not cover them.
            risks: [].into(),
        });
        let version = Version { generation: Generation(view.base.generation), epoch: Epoch(view.base.epoch) };
        let plan = Self {
            id: view.id,
            supersedes: view.supersedes,
            reverts: view.reverts,
            intent: view.intent.try_into()?,
            base: Base { cluster_id: view.base.cluster_id, version, fingerprint: view.base.fingerprint },
            driver: view.driver,
            nodes,
            body,
            checks: checks.collect(),
            limits: view.limits.try_into()?,
            approvals_required: view.approvals_required,
            author_may_approve: view.author_may_approve,
            tokens_may_approve: view.tokens_may_approve,
            author: view.author,
            created_at: view.created_at.0,
            expires_at: view.expires_at.0,
        };
        if view.migrates_keys && !plan.migrates_keys() {
            return Err(Invalid::new("migrates_keys", "inconsistent with `driver` and `actions`"));
        }
        Ok(plan)
    }
}

/// Rejects the document if `moves` lists a slot twice, moves slots from a shard to itself, or has an entry whose
/// `slots` count does not match its ranges.
fn check_moves(view: &PlanView) -> Result<(), Invalid> {
    let mut listed = SlotSet::new();
    for entry in &view.moves {
        if entry.from.as_ref() == Some(&entry.to) {
            return Err(Invalid::new("moves", format!("shard {} moves slots to itself", entry.to)));
        }
        let count = insert_ranges("moves", &entry.ranges, &mut listed)?;
        if count != u64::from(entry.slots) {
            let from = entry.from.as_ref().map_or("unassigned", ShardId::as_str);
            let reason =
                format!("{from} -> {}: the ranges contain {count} slots, but `slots` is {}", entry.to, entry.slots);
            return Err(Invalid::new("moves", reason));
        }
    }
    Ok(())
}

fn parse_body(view: &PlanView) -> Result<PlanBody, Invalid> {
    let shards = view.shards.iter().map(parse_shard).collect::<Result<Vec<_>, _>>()?;
    check_sorted("shards", shards.iter().map(|shard| &shard.id))?;
    check_sorted("certificate.bands", view.certificate.bands.iter().map(|band| &band.shard))?;
    let mut listed = SlotSet::new();
    let actions = (1..).zip(&view.actions).map(|(number, view)| parse_action(number, view, &mut listed));
    let actions = actions.collect::<Result<Vec<_>, _>>()?;
    let is_reached = view.load.as_ref().is_none_or(|load| load.unreached.is_none());
    if view.summary.minimal != (is_reached && view.summary.slots == view.summary.lower_bound) {
        return Err(Invalid::new("summary.minimal", "inconsistent with `slots`, `lower_bound` and `load.unreached`"));
    }
    Ok(PlanBody {
        summary: Summary {
            slots: view.summary.slots,
            assigned: view.summary.assigned,
            ranges_before: view.summary.ranges_before,
            ranges_after: view.summary.ranges_after,
            lower_bound: view.summary.lower_bound,
            waves: view.summary.waves,
            waves_lower_bound: view.summary.waves_lower_bound,
            keys_est: view.summary.keys_est,
            bytes_est: view.summary.bytes_est,
            eta_seconds: view.summary.eta_seconds,
            worst_before: view.summary.worst_deviation.before,
            worst_after: view.summary.worst_deviation.after,
        },
        certificate: Certificate {
            surplus: view.certificate.surplus,
            deficit: view.certificate.deficit,
            unassigned: view.certificate.unassigned,
            bands: view
                .certificate
                .bands
                .iter()
                .map(|band| Band { shard: band.shard.clone(), lo: band.min, hi: band.max })
                .collect(),
        },
        shards,
        waves: parse_waves(&view.waves, actions.len())?,
        actions,
        figures: parse_metrics(view.costs, &view.curve, view.load.as_ref())?,
        no_plan_reason: view.no_plan_reason.clone(),
    })
}

fn parse_nodes(view: &PlanView) -> Result<BTreeMap<ShardId, Vec<PlanNode>>, Invalid> {
    let mut shards = BTreeMap::new();
    for shard in &view.shards {
        if shard.nodes.len() != shard.addresses.len() {
            return Err(Invalid::new("addresses", format!("shard {} does not have one for each node", shard.id)));
        }
        if !shard.nodes.is_empty() {
            let nodes = shard.nodes.iter().cloned().zip(shard.addresses.iter().cloned());
            shards.insert(shard.id.clone(), nodes.map(|(id, address)| PlanNode { id, address }).collect());
        }
    }
    Ok(shards)
}

fn parse_shard(view: &super::ShardChangeView) -> Result<ShardChange, Invalid> {
    let number = |text: &str| crate::domain::is_plain_number(text).then(|| text.parse::<u64>().ok()).flatten();
    let quota = match view.quota.split_once('/') {
        None => number(&view.quota).map(|numerator| Quota { numerator, denominator: 1 }),
        Some((n, d)) => number(n).zip(number(d)).map(|(numerator, denominator)| Quota { numerator, denominator }),
    };
    let quota = quota.filter(|quota| quota.denominator > 0).ok_or_else(|| {
        let excerpt: String = view.quota.chars().take(64).collect();
        Invalid::new("quota", format!("{excerpt:?} of shard {} is not a fraction", view.id))
    })?;
    if view.target != view.after {
        return Err(Invalid::new(
            "target",
            format!("shard {} has target {}, but `after` is {}", view.id, view.target, view.after),
        ));
    }
    SlotSet::from_ranges(view.pinned.iter().copied())?;
    Ok(ShardChange {
        id: view.id.clone(),
        weight: view.weight,
        state: view.state,
        quota,
        before: view.before,
        after: view.after,
        bounds: ShardBounds { min_slots: view.min_slots, max_slots: view.max_slots, pinned: view.pinned.clone() },
        memory: view.memory.map(|ShardMemoryView { before_bytes, after_bytes, max_bytes }| ShardMemory {
            before_bytes,
            after_bytes,
            max_bytes,
        }),
    })
}

fn parse_action(number: u32, view: &ActionView, listed: &mut SlotSet) -> Result<Action, Invalid> {
    let ActionName(id) = view.id;
    if id != ActionId(number) {
        return Err(Invalid::new("actions", format!("expected ID a-{number}, got {id}")));
    }
    let kind = match view.kind.clone() {
        ActionKindView::Join { node, replica_of } => ActionKind::Join { node, replica_of },
        ActionKindView::Remove { node } => ActionKind::Remove { node },
        ActionKindView::MoveSlots { from, to, ranges } => ActionKind::MoveSlots { from, to, ranges },
        ActionKindView::AssignSlots { from, to, ranges } => ActionKind::AssignSlots { from, to, ranges },
        ActionKindView::Promote { shard, from, to } => ActionKind::Promote { shard, from, to },
        ActionKindView::SetReplicaOf { node, shard } => ActionKind::SetReplicaOf { node, shard },
        ActionKindView::RepairNode { node, repair } => ActionKind::RepairNode { node, repair },
        ActionKindView::RepairSlot { slot, owner } => ActionKind::RepairSlot { slot, owner },
    };
    if let (Some(from), Some(to)) = (kind.source(), kind.target())
        && from == to
    {
        return Err(Invalid::new("actions", format!("{id} moves slots of {from} to itself")));
    }
    if kind.target().is_some() && kind.ranges().is_empty() {
        return Err(Invalid::new("actions", format!("{id} has no slots")));
    }
    insert_ranges("actions", kind.ranges(), listed)
        .map_err(|error| Invalid::new("actions", format!("{id}: {}", error.reason)))?;
    Ok(Action { id, kind })
}

/// Adds `ranges` to `listed` and returns their slot count. Rejects duplicates and unsorted ranges.
fn insert_ranges(field: &'static str, ranges: &[SlotRange], listed: &mut SlotSet) -> Result<u64, Invalid> {
    let mut count = 0;
    for (i, range) in ranges.iter().enumerate() {
        if let Some(slot) = range.slots().find(|slot| !listed.insert(*slot)) {
            return Err(Invalid::new(field, format!("slot {slot} is listed twice (again in {range})")));
        }
        if i > 0 && ranges[i - 1].last() >= range.first() {
            return Err(Invalid::new(field, format!("range {range} is out of order: it follows {}", ranges[i - 1])));
        }
        count += range.count() as u64;
    }
    Ok(count)
}

fn parse_waves(waves: &[Vec<ActionName>], actions: usize) -> Result<Vec<Vec<ActionId>>, Invalid> {
    let mut listed = vec![false; actions];
    for ActionName(id) in waves.iter().flatten() {
        let index = usize::try_from(id.0).ok().and_then(|number| number.checked_sub(1));
        match index.and_then(|index| listed.get_mut(index)) {
            None => return Err(Invalid::new("waves", format!("{id} is not an action of the plan"))),
            Some(true) => return Err(Invalid::new("waves", format!("{id} is listed twice"))),
            Some(is_listed) => *is_listed = true,
        }
    }
    if let Some(missing) = listed.iter().position(|listed| !listed) {
        return Err(Invalid::new("waves", format!("a-{} is not in any wave", missing + 1)));
    }
    Ok(waves.iter().map(|wave| wave.iter().map(|name| name.0).collect()).collect())
}

fn check_sorted<'a>(field: &'static str, ids: impl IntoIterator<Item = &'a ShardId>) -> Result<(), Invalid> {
    let mut last: Option<&ShardId> = None;
    for id in ids {
        if last.is_some_and(|last| last >= id) {
            return Err(Invalid::new(field, format!("shard {id} is listed twice or out of order")));
        }
        last = Some(id);
    }
    Ok(())
}

impl TryFrom<String> for ActionName {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().map(Self)
    }
}

impl From<ActionName> for String {
    fn from(name: ActionName) -> Self {
        name.0.to_string()
    }
}

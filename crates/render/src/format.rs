//! Formats numbers, durations and slot ranges for people, and has the phrases about a plan that the terminal and the
//! web console share.

use slotkeeper_core::domain::SlotRange;
use slotkeeper_core::domain::{DriverKind, NodeId};
use slotkeeper_core::wire::plan::{ActionKindView, ActionView, IntentView, PlanView};

/// Formats a duration with at most two units: `52s`, `12m`, `23h41m`, `6d3h`.
#[must_use]
pub fn duration(seconds: u64) -> String {
    let two = |a: u64, x: &str, b: u64, y: &str| if b == 0 { format!("{a}{x}") } else { format!("{a}{x}{b}{y}") };
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => two(seconds / 60, "m", seconds % 60, "s"),
        3600..86_400 => two(seconds / 3600, "h", seconds / 60 % 60, "m"),
        _ => two(seconds / 86_400, "d", seconds / 3600 % 24, "h"),
    }
}

/// Formats the range from `low` to `high` seconds, such as `10-14m` or `50s-2m`.
#[must_use]
pub fn span(low: u64, high: u64) -> String {
    let low = duration(low);
    let high = duration(high);
    let unit = |text: &str| text.trim_start_matches(|c: char| c.is_ascii_digit()).to_owned();
    if low == high {
        return low;
    }
    // A unit that both ends share is written once.
    match low.strip_suffix(&unit(&high)) {
        Some(number) if unit(&low) == unit(&high) => format!("{number}-{high}"),
        _ => format!("{low}-{high}"),
    }
}

/// Formats a number of slots as a share of all 16,384, rounded to one decimal.
#[must_use]
pub fn percent(slots: u32) -> String {
    // Adding half of the divisor rounds to the nearest tenth.
    let tenths = (u64::from(slots) * 1000 + 8192) / 16384;
    format!("{}.{}%", tenths / 10, tenths % 10)
}

/// Formats a change, with `+` if it is positive.
#[must_use]
pub fn signed(number: i64) -> String {
    if number > 0 { format!("+{number}") } else { number.to_string() }
}

pub fn join_ranges(ranges: &[SlotRange]) -> String {
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Lists as many slot ranges as fit in `max_width` characters, but at least one. Appends `… N more` if any are omitted.
#[must_use]
pub fn first_ranges(ranges: &[SlotRange], max_width: usize) -> String {
    let all = join_ranges(ranges);
    if all.len() <= max_width || ranges.len() == 1 {
        return all;
    }
    let mut kept = ranges.len() - 1;
    loop {
        let text = format!("{},… {} more", join_ranges(&ranges[..kept]), ranges.len() - kept);
        if kept <= 1 || text.chars().count() <= max_width {
            return text;
        }
        kept -= 1;
    }
}

/// Formats with a decimal prefix: `8.2M`.
#[must_use]
pub fn si(number: u64) -> String {
    scaled(number, 1000, &["", "k", "M", "G", "T", "P", "E"])
}

/// Formats with a binary prefix: `9.7 GiB`.
#[must_use]
pub fn iec(bytes: u64) -> String {
    scaled(bytes, 1024, &[" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"])
}

/// Formats the memory in use and its share of the limit, if there is one: `9.7 GiB (61%)`.
#[must_use]
pub fn used_memory(bytes: u64, limit: Option<u64>) -> String {
    let percent = limit.and_then(|limit| (u128::from(bytes) * 100).checked_div(limit.into()));
    percent.map_or_else(|| iec(bytes), |percent| format!("{} ({percent}%)", iec(bytes)))
}

/// Formats `number` in the largest of `units` that it reaches, rounded down to one decimal. Each unit is `base` times
/// the previous one.
fn scaled(number: u64, base: u64, units: &[&str]) -> String {
    let mut unit = 0;
    let mut divisor = 1_u64;
    while unit + 1 < units.len() && number / divisor >= base {
        divisor *= base;
        unit += 1;
    }
    let tenths = u128::from(number) * 10 / u128::from(divisor);
    if unit == 0 || tenths % 10 == 0 {
        format!("{}{}", tenths / 10, units[unit])
    } else {
        format!("{}.{}{}", tenths / 10, tenths % 10, units[unit])
    }
}

/// Says what happens to the keys of the slots that a plan moves. `migrates_keys` is false if the plan reassigns the
/// slots of a dead shard, or if the controller cannot move the values of a cache.
#[must_use]
pub const fn describe_keys(driver: DriverKind, migrates_keys: bool) -> &'static str {
    match driver {
        DriverKind::Redis | DriverKind::Manual if !migrates_keys => "the keys of lost shards are not migrated",
        DriverKind::Redis => "keys are migrated with their slots",
        DriverKind::Manual => "keys are migrated by an external mover",
        DriverKind::None => "only the slot table changes",
        DriverKind::Cache if migrates_keys => "the controller moves the values, and a full target evicts others",
        DriverKind::Cache => "the controller does not move or copy all values",
    }
}

/// Returns the part of a title that names the promoted servers, such as `promote 10.0.0.2:6379, 10.0.0.4:6379`, or
/// `None` if the plan promotes none. Of many servers, it names the first few and counts the rest.
pub(crate) fn describe_promotions(actions: &[ActionView], node_name: impl Fn(&NodeId) -> String) -> Option<String> {
    const NAMES_MAX: usize = 3;
    let mut names = Vec::new();
    for action in actions {
        if let ActionKindView::Promote { to, .. } = &action.kind {
            names.push(node_name(to));
        }
    }
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(format!("promote {}", names.join(", "))),
        count => Some(format!("promote {} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}

/// Returns the verb, the noun and the nodes of each kind of membership change that a plan's title names.
///
/// The plan's `intent` records the shards that the user has asked to add. The title already names those, so their new
/// primaries are left out here.
pub(crate) fn membership_changes<'a>(
    intent: &'a IntentView,
    actions: &'a [ActionView],
) -> [(&'static str, &'static str, Vec<&'a NodeId>); 3] {
    let [mut primaries, mut replicas, mut removed] = [const { Vec::new() }; 3];
    for action in actions {
        match &action.kind {
            ActionKindView::Join { node, replica_of: None } if intent.add.is_empty() => primaries.push(node),
            ActionKindView::Join { node, replica_of: Some(_) } => replicas.push(node),
            ActionKindView::Remove { node } => removed.push(node),
            _ => {}
        }
    }
    // Only Redis nodes leave through an action. The others are named unless a drain or a promotion explains it.
    let has_promotion = actions.iter().any(|action| matches!(action.kind, ActionKindView::Promote { .. }));
    if intent.drain.is_empty() && !has_promotion {
        removed.extend(&intent.remove);
    }
    [("add", "node", primaries), ("add", "replica", replicas), ("remove", "node", removed)]
}

/// Returns whether the plan has no action, but changes nodes or shards. Its reviewer must not read "nothing to do".
pub(crate) const fn only_edits_records(plan: &PlanView) -> bool {
    plan.actions.is_empty() && !(plan.changes.is_empty() && plan.intent.remove.is_empty())
}

/// Returns whether the plan only promotes replicas and removes nodes. That is the result of draining a primary that has
/// a replica. The author may have meant to remove the whole shard, so the caller points that out.
pub(crate) fn only_replaces_primaries(plan: &PlanView) -> bool {
    let kinds = plan.actions.iter().map(|action| &action.kind);
    let mut kinds = kinds.filter(|kind| !matches!(kind, ActionKindView::Remove { .. })).peekable();
    // A planned switchover and the revert of another plan also promote replicas, but on purpose.
    let is_drain = !plan.intent.switchover && plan.reverts.is_none();
    is_drain && kinds.peek().is_some() && kinds.all(|kind| matches!(kind, ActionKindView::Promote { .. }))
}

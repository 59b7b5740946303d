//! The text chart for `--curve`: the minimum number of slot moves for each tolerance (allowed imbalance between
//! shards).

use std::fmt::Write as _;

use slotkeeper_core::domain::Tolerance;
use slotkeeper_core::wire::plan::{GoalView, PlanView};

use crate::text::{WIDTH, escape, plural};

#[must_use]
pub fn draw(plan: &PlanView) -> String {
    let rows = rows(plan);
    let Some(max_moves) = rows.iter().map(|row| row.moves).max().filter(|max_moves| *max_moves > 0) else {
        return format!(
            "Plan {} has no curve: it needs no moves at any tolerance, or its goal is not to balance.\n",
            plan.id
        );
    };
    let title = match &plan.load {
        None => "minimum moves to bring every shard within each tolerance".to_owned(),
        Some(load) => format!("lower bound on moves to balance {} within each tolerance", load.metric.as_str()),
    };
    let mut text = format!("CURVE   {}\n", escape(&title));
    let tolerances: Vec<String> = rows.iter().map(|row| Tolerance(row.tolerance_ppm).percent()).collect();
    let width = tolerances.iter().map(String::len).max().unwrap_or(0).max(4);
    let digits = max_moves.to_string().len();
    let max_width = WIDTH - width - digits - 19;
    let floor = plan.load.as_ref().map_or(0, |load| load.floor_ppm);
    for (row, tolerance) in rows.iter().zip(&tolerances) {
        let mark = if row.requested { "  <- target" } else { "" };
        if row.tolerance_ppm < floor {
            let none = format!("{:>digits$}  infeasible", "-");
            let _ = writeln!(text, "  {tolerance:>width$} %  {none}{mark}");
            continue;
        }
        let bar = (u64::from(row.moves) * max_width as u64).div_ceil(u64::from(max_moves));
        let bar = "█".repeat(usize::try_from(bar).expect("a bar's length fits in usize: it is at most the line width"));
        let line = format!("  {tolerance:>width$} %  {:>digits$}  {bar}{mark}", row.moves);
        let _ = writeln!(text, "{}", line.trim_end());
    }
    let reached = plan.load.as_ref().map_or_else(String::new, |load| {
        format!(" and brings every shard within {} %", Tolerance(load.reached_ppm).percent())
    });
    let _ = writeln!(text, "Plan {} moves {}{reached}.", plan.id, plural(plan.summary.slots, "slot"));
    text
}

struct Row {
    tolerance_ppm: u32,
    moves: u32,
    requested: bool,
}

/// Returns one chart row for each point of `plan.curve`. Adds a row for the plan's own tolerance if the curve lacks it.
fn rows(plan: &PlanView) -> Vec<Row> {
    let requested = match plan.intent.goal {
        GoalView::Balance { tolerance_ppm } | GoalView::BalanceLoad { tolerance_ppm, .. } => Some(tolerance_ppm),
        _ => None,
    };
    let row = |tolerance_ppm, moves| Row { tolerance_ppm, moves, requested: requested == Some(tolerance_ppm) };
    let mut rows: Vec<Row> = plan.curve.iter().map(|point| row(point.tolerance_ppm, point.moves)).collect();
    if let Some(requested) = requested.filter(|_| !rows.is_empty() && rows.iter().all(|row| !row.requested)) {
        let index = rows.partition_point(|row| row.tolerance_ppm < requested);
        rows.insert(index, row(requested, plan.summary.lower_bound));
    }
    rows
}

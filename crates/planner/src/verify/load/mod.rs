//! Verifies a plan that balances load.
//!
//! The search for such a plan is heuristic, so the verifier does not demand the fewest moves. It recomputes everything
//! that the plan reports, without calling planner code.

use bands::Bands;
use bound::Bound;
use problem::LoadInput;
use slotkeeper_core::domain::{LoadMetric, LoadReport, PlanBody, Tolerance};

use super::{Input, Replay, Violations};

mod bands;
mod bound;
mod deviation;
mod problem;

/// Compares the plan's load report with recomputed values, and adds each difference to `violations`. `replay` has the
/// slot table that results from the plan's actions.
pub(super) fn check(
    metric: LoadMetric,
    tolerance: Tolerance,
    input: &Input<'_>,
    replay: &Replay,
    body: &PlanBody,
    violations: &mut Violations,
) {
    let Some(stated) = &body.figures.load else { return violations.add("load: the load summary is missing") };
    let Some(loads) = input.statistics.and_then(|statistics| statistics.of(metric)) else {
        return violations.add("loads cannot be checked without the statistics that the plan was made with");
    };
    if (stated.metric, stated.requested) != (metric, tolerance) {
        violations.add("load: metric or tolerance does not match the goal");
    }
    let problem = LoadInput::new(input, loads);
    let bands = match bands::compute(&problem, tolerance.0, &stated.hot) {
        Ok(bands) => bands,
        Err(reason) => return violations.add(reason),
    };
    let bound = bound::bound(&problem, &bands);
    let stated_bound = body.summary.lower_bound;
    violations.compare("summary: lower_bound", stated_bound, bound.moves);
    // The bound applies only to plans that reach the bands. `unreached` is set if the plan misses its tolerance.
    if body.summary.slots < stated_bound && stated.unreached.is_none() {
        violations.add(format_args!("{} slots move, fewer than the lower bound {stated_bound}", body.summary.slots));
    }
    check_report(&problem, replay, stated, &bands, &bound, violations);
}

/// Verifies the reported loads and deviations, and that a missed tolerance is reported.
fn check_report(
    problem: &LoadInput<'_>,
    replay: &Replay,
    stated: &LoadReport,
    bands: &Bands,
    bound: &Bound,
    violations: &mut Violations,
) {
    let before = problem.shard_loads(problem.input.table);
    let after = problem.shard_loads(&replay.after);
    if !stated.shards.iter().map(|load| &load.shard).eq(problem.input.table.shards()) {
        return violations.add("load: the summary does not list every shard once, ascending by id");
    }
    for (i, load) in stated.shards.iter().enumerate() {
        let id = &load.shard;
        violations.compare(format_args!("load: {id} before"), load.before, before[i]);
        violations.compare(format_args!("load: {id} after"), load.after, after[i]);
        violations.compare(format_args!("load: {id} lo"), load.lo, bands.lo[i]);
        violations.compare(format_args!("load: {id} hi"), load.hi, bands.hi[i]);
        // `shed` and `fill` are this shard's parts of the lower bounds on the slots that must leave and arrive.
        violations.compare(format_args!("load: {id} shed"), load.shed, bound.shed[i]);
        violations.compare(format_args!("load: {id} fill"), load.fill, bound.fill[i]);
    }
    violations.compare("load: total", stated.total, problem.loads.iter().sum());
    violations.compare("load: before, in ppm", stated.before.0, deviation::largest_ppm(problem, &before));
    let reached = deviation::largest_ppm(problem, &after);
    violations.compare("load: reached, in ppm", stated.reached.0, reached);
    if (reached > stated.requested.0) != stated.unreached.is_some() {
        violations
            .add("load: `unreached` is absent although the plan misses the tolerance, or set although it meets it");
    }
    let floor = deviation::floor_ppm(problem);
    violations.compare("load: floor, in ppm", stated.floor.0, floor);
    if floor > reached {
        violations.add(format_args!("load: the floor of {floor} ppm exceeds the reached tolerance of {reached} ppm"));
    }
}

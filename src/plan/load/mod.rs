//! Balancing keys, bytes or operations: the fewest moves that bring every shard's load near its share. NP-hard, so the
//! plan carries a lower bound beside its moves, and says so where the band cannot be reached.
//!
//! `bands` (shares, hot slots, what can be reached at all), `bound`, `price`, `whole`, `relaxed` and `cases` (the certificate), `solve` (who gets
//! what), `repair` (swaps, and moves that turn out not to be needed), `anneal` (other owners for plans above their bound; `draft` is
//! what it changes), `pairs` (two moves into one), `straight` (few ranges), `order` (which move first).

use super::PlanError;
use super::aim::Aim;
use super::body;
use super::curve;
use super::explain::no_load;
use super::survey::Survey;
use super::targets::Bands;
use crate::domain::{HotSlot, Limits, LoadMetric, LoadReport, PlanBody, ShardLoad, Slot, Tolerance};

mod anneal;
mod bag;
mod bands;
mod bound;
mod cases;
mod draft;
mod order;
mod pairs;
mod price;
mod relaxed;
mod repair;
mod solve;
mod sorted;
mod straight;
mod whole;

use bands::LoadBands;
use bound::{Bound, Ranking};
use cases::Least;
use solve::Book;

/// The plan for one metric.
pub(super) fn plan(
    survey: &Survey<'_>,
    metric: LoadMetric,
    tolerance: Tolerance,
    limits: &Limits,
) -> Result<PlanBody, PlanError> {
    let loads = survey.figures_of(metric, "the goal balance_load")?;
    every_owner_has_a_share(survey)?;
    let ranking = Ranking::new(survey, loads);
    let bands = LoadBands::new(survey, loads, &ranking, tolerance);
    let bound = Bound::of(survey, loads, &ranking, &bands);
    let mut least = Least { moves: bound.moves, cases: 0 };
    let after = solve::owners(survey, loads, &ranking, &bands, &mut least);
    let after = straight::owners(survey, loads, &bands, after);
    let mut targets = vec![0_u32; survey.shards.len()];
    after.iter().filter(|&&owner| owner != survey.nobody).for_each(|&owner| targets[usize::from(owner)] += 1);
    let within = survey.bounds.iter().map(|b| (b.lb, b.ub)).unzip();
    let aim = Aim { bands: Bands { lo: within.0, hi: within.1 }, targets, left_unassigned: 0 };
    let steps = order::steps(survey, loads, &bands, &after, limits.slots_per_move);
    let mut body = body::of_steps(survey, &aim, &after, &steps, limits);
    body.summary.lower_bound = least.moves;
    let before = Book::loads(survey, loads, &survey.owners);
    let after = Book::loads(survey, loads, &after);
    let floor = bands.floor(survey, loads, &ranking);
    let mut figures = figures(survey, metric, [tolerance, floor], loads, &bands, &bound, [&before, &after]);
    figures.cases = least.cases;
    body.figures.curve = curve::until_none(|wide| {
        let narrow = LoadBands::new(survey, loads, &ranking, wide);
        // What is known of wide bands holds for narrower ones.
        let known = if wide <= tolerance && narrow.are_within(&bands) { least.moves } else { 0 };
        Bound::brief(survey, loads, &ranking, &narrow).max(known)
    });
    if body.actions.is_empty() {
        body.empty_because = Some(match &figures.unreached {
            _ if figures.total == 0 => format!("{}: there is nothing to balance", no_load(&figures)),
            Some(why) => format!("no move brings the {} nearer to balance: {why}", metric.as_str()),
            None => {
                format!("every shard's {} are within {} % of its share already", metric.as_str(), tolerance.percent())
            }
        });
    }
    body.figures.load = Some(figures);
    Ok(body)
}

/// A shard of weight 0 keeps its pins and nothing else.
fn every_owner_has_a_share(survey: &Survey<'_>) -> Result<(), PlanError> {
    for (i, (shard, bounds)) in survey.shards.iter().zip(&survey.bounds).enumerate().filter(|(_, (_, b))| b.weight == 0)
    {
        let pins = survey.pinned.iter().filter(|slot| usize::from(survey.owners[slot.index()]) == i).count();
        let pins = u32::try_from(pins).expect("at most 16384");
        if bounds.lb > pins {
            return Err(PlanError::NoShareOfLoad { shard: shard.id.clone(), min: bounds.lb, pins });
        }
    }
    Ok(())
}

fn figures(
    survey: &Survey<'_>,
    metric: LoadMetric,
    [asked, floor]: [Tolerance; 2],
    loads: &[u64],
    bands: &LoadBands,
    bound: &Bound,
    [before, after]: [&[u64]; 2],
) -> LoadReport {
    let (reached, farthest) = bands.farthest(after);
    let hot = bands.hot.iter().map(|&(slot, shard)| HotSlot {
        slot: Slot::at(usize::from(slot)),
        load: loads[usize::from(slot)],
        shard: survey.shards[usize::from(shard)].id.clone(),
    });
    let shard = |i: usize| ShardLoad {
        shard: survey.shards[i].id.clone(),
        before: before[i],
        after: after[i],
        lo: bands.lo[i],
        hi: bands.hi[i],
        shed: bound.shed[i],
        fill: bound.fill[i],
    };
    let mut figures = LoadReport {
        metric,
        total: loads.iter().sum(),
        asked,
        before: bands.farthest(before).0,
        reached,
        floor,
        unreached: None,
        hot: hot.collect(),
        cases: 0,
        shards: (0..survey.shards.len()).map(shard).collect(),
    };
    // Pins and slots that are too large for a band are so for every share there is: without them the bands are those asked for.
    if reached > asked {
        figures.unreached = Some(why_not(survey, &figures, farthest));
    }
    figures
}

/// Why the band was not reached, and what would help.
fn why_not(survey: &Survey<'_>, figures: &LoadReport, farthest: usize) -> String {
    let (metric, asked, floor) = (figures.metric.as_str(), figures.asked.percent(), figures.floor.percent());
    if let Some(hot) = figures.hot.first() {
        let more = match figures.hot.len() {
            1 => String::new(),
            count => format!(" ({count} slots are hotter than a whole band)"),
        };
        return format!(
            "slot {} alone has {} of {} {metric}, more than any shard may have within {asked} %{more}; no owners bring \
             every shard within less than {floor} %: read its keys from replicas, or split its hottest key",
            hot.slot, hot.load, figures.total
        );
    }
    let shard = &survey.shards[farthest].id;
    let reached = figures.reached.percent();
    if figures.floor > figures.asked {
        return format!(
            "no owners bring every shard within less than {floor} %, for single slots or pins are too large, and leave the others \
             too little: read the keys of the hottest slots from replicas, or split them; the farthest, {shard}, ends \
             {reached} % from its share"
        );
    }
    format!(
        "the planner found no owners within {asked} %: the slots are too few or too unequal, or min_slots and max_slots \
         bind; the farthest, {shard}, ends {reached} % from its share"
    )
}

#[cfg(test)]
mod tests;

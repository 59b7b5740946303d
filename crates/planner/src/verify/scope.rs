//! Verifies the slot counts of a plan that has no goal. This is part of the verifier, which checks each plan without
//! calling planner code.
//!
//! A request without a goal, such as adding a server, moves only the slots that it needs. Its *scope* says what it asks
//! of each shard that it changes, relative to the shard's *share* (its ideal fractional slot count):
//!
//! - A *growing* shard must reach its share.
//! - A *shrinking* shard *releases* the slots above its share, as a draining shard releases all of its slots.
//! - A *replacing* shard takes exactly the released slots.
//! - An *inheriting* shard is the first to take released slots, up to its share.
//!
//! Among the counts that satisfy the scope, the plan must be the best by the criteria of [`Outcome::rate`], and then by
//! Σt²/w over slot counts `t` and weights `w`. Each criterion is a sum of convex functions of the slot counts. A result
//! is therefore optimal if no shift of a single slot improves it (Murota, "Discrete Convex Analysis", theorem 6.26).

use std::cmp::Ordering;

use slotkeeper_core::domain::{Resize, Resizes};

use super::share::Share;
use super::{Input, Replay, Violations};

/// One shard in the plan.
struct Outcome<'a> {
    share: &'a Share,
    resize: Option<Resize>,
    before: u32,
    after: u32,
}

impl Outcome<'_> {
    /// Returns whether the shard may end with `count` slots, by the scope and by its minimum and maximum slot count.
    fn accepts(&self, count: u32) -> bool {
        let satisfies_scope = match self.resize {
            Some(Resize::Growing) => count >= self.share.floor(),
            Some(Resize::Shrinking) => count <= self.share.ceil(),
            _ => true,
        };
        satisfies_scope && self.share.bounds.contains(&count)
    }

    /// Returns the costs of ending with `count` slots, the most important first: the moves, the slots that bypass a
    /// replacement, those that an inheriting shard lacks, and the distance from the share.
    fn rate(&self, count: u32) -> [i64; 4] {
        let received = count.saturating_sub(self.before);
        let missing = self.share.floor().saturating_sub(count);
        let bypassing = if self.resize == Some(Resize::Replacing) { 0 } else { received };
        let withheld = if self.resize == Some(Resize::Inheriting) { missing } else { 0 };
        [received, bypassing, withheld, missing + count.saturating_sub(self.share.ceil())].map(i64::from)
    }

    /// Returns the cost of ending with one slot more than `count`, if both counts are acceptable.
    fn rate_step(&self, count: u32) -> Option<Step> {
        if !self.accepts(count) || !self.accepts(count + 1) {
            return None;
        }
        let from = self.rate(count);
        let to = self.rate(count + 1);
        Some(Step {
            costs: std::array::from_fn(|index| to[index] - from[index]),
            squares: i128::from(count + 1).pow(2) - i128::from(count).pow(2),
            weight: self.share.weight.max(1),
        })
    }
}

/// What one more slot adds to the costs of [`Outcome::rate`], and to the last criterion, Σt²/w.
struct Step {
    costs: [i64; 4],
    /// The step adds `squares / weight` to Σt²/w.
    squares: i128,
    weight: i128,
}

impl Step {
    /// Compares the costs, and then the fractions `squares / weight` by cross-multiplication.
    fn compare(&self, other: &Self) -> Ordering {
        (self.costs, self.squares * other.weight).cmp(&(other.costs, other.squares * self.weight))
    }
}

/// Checks the final slot counts. The certificate proves that the plan reaches them with the fewest moves.
pub(super) fn check(
    input: &Input<'_>,
    scope: &Resizes,
    replay: &Replay,
    shares: &[Share],
    violations: &mut Violations,
) {
    let id = |shard: usize| &input.shards[shard].id;
    let mut outcomes = Vec::new();
    for (i, share) in shares.iter().enumerate() {
        let resize = scope.get(id(i)).copied();
        let after = replay.count_after[i];
        let outcome = Outcome { share, resize, before: replay.count_before[i], after };
        if !outcome.accepts(after) {
            violations.add(format_args!("{} ends with {after} slots, against its bounds or its share", id(i)));
        }
        outcomes.push(outcome);
    }
    // The planner prefers the plan for exact balance if the scope needs all of its moves. That plan can round the
    // shares differently, so the test below does not apply to it.
    if is_rounded_to_balance(&outcomes, replay) {
        return;
    }
    // The best shift takes the most expensive slot that any shard has, and gives it to the shard where it is cheapest.
    let mut last_steps = Vec::new();
    let mut next_steps = Vec::new();
    for (i, outcome) in outcomes.iter().enumerate() {
        if outcome.after > 0
            && let Some(step) = outcome.rate_step(outcome.after - 1)
        {
            last_steps.push((i, step));
        }
        if let Some(step) = outcome.rate_step(outcome.after) {
            next_steps.push((i, step));
        }
    }
    if let Some((less, saved)) = last_steps.into_iter().max_by(|(_, a), (_, b)| a.compare(b))
        && let Some((more, spent)) = next_steps.into_iter().min_by(|(_, a), (_, b)| a.compare(b))
        && spent.compare(&saved).is_lt()
    {
        let benefit = if spent.costs[0] < saved.costs[0] { "move fewer slots" } else { "distribute its slots better" };
        violations.add(format_args!(
            "with one slot less on {} and one more on {}, the plan would {benefit}",
            id(less),
            id(more)
        ));
    }
}

/// Returns whether the plan is a minimal one for exact balance, and the scope calls for each of its moves. Such a plan
/// may round the shares of the resized shards either way.
fn is_rounded_to_balance(outcomes: &[Outcome<'_>], replay: &Replay) -> bool {
    // `surplus` and `deficit` count the slots that exact balance requires shards to give and to take. `released` and
    // `demanded` count those that the scope and the bounds require.
    let [mut surplus, mut deficit, mut released, mut demanded] = [0; 4];
    for &Outcome { share, resize, before, after } in outcomes {
        if resize == Some(Resize::Replacing) || !(share.floor()..=share.ceil()).contains(&after) {
            return false;
        }
        surplus += before.saturating_sub(share.ceil());
        deficit += share.floor().saturating_sub(before);
        let most = if resize == Some(Resize::Shrinking) { after } else { *share.bounds.end() };
        let least = if resize == Some(Resize::Growing) { after } else { *share.bounds.start() };
        released += before.saturating_sub(most);
        demanded += least.saturating_sub(before);
    }
    // The plan has no needless move if each slot that leaves a shard had to leave, or each slot that arrives had to
    // arrive.
    let suffices = |given: u32, taken: u32| replay.moved <= given || replay.moved + replay.assigned <= taken;
    suffices(surplus, deficit) && suffices(released, demanded)
}

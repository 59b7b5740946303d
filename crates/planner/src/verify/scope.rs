//! Verifies the slot counts of a plan that resizes some shards without rebalancing the whole cluster.
//!
//! A cluster can be uneven on purpose, so a request such as adding a server moves only the slots that it needs. Suppose
//! that three shards have 8000, 5000 and 3384 slots, and a fourth is added. Its share is 4096. It takes those slots
//! from the two largest shards, and the third keeps its 3384.
//!
//! The scope has four kinds of shard:
//!
//! - A *growing* shard, like the fourth above, must reach its share.
//! - A *shrinking* shard has got a lower weight, and releases the slots above its share.
//! - A *replacing* shard is added in exchange for draining shards of equal weight, and takes exactly the released
//!   slots.
//! - An *inheriting* shard is any other new or heavier shard. It is the first to take released slots, up to its share.
//!
//! Among the counts that satisfy the scope, the plan must be the best by the [`Costs`]. Ties go to the
//! lowest Σt²/w over slot counts `t` and weights `w`, which is lowest if the counts are proportional to the weights.
//!
//! The verifier need not search all counts. Each criterion is a sum of convex functions of the slot counts, so a result
//! is optimal if no shift of one slot from one shard to another improves it (Murota, "Discrete Convex Analysis",
//! theorem 6.26).

use std::cmp::Ordering;

use slotkeeper_core::domain::{Resize, Resizes};

use super::share::Share;
use super::{Input, Replay, Violations};

/// Checks the final slot counts. The caller checks separately that the plan reaches them with the fewest moves.
/// `replay` has the counts that result from applying the plan's actions to the slot table.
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
    // A share such as 5461.33 is normally rounded in favor of fewer moves. But if the other rounding balances the whole
    // cluster, the planner chooses that one. The test below would reject it for the extra move.
    if is_rounded_to_balance(&outcomes, replay) {
        return;
    }
    check_no_shift_improves(input, &outcomes, violations);
}

/// Looks for a shift of one slot from one shard to another that would lower the costs.
fn check_no_shift_improves(input: &Input<'_>, outcomes: &[Outcome<'_>], violations: &mut Violations) {
    let id = |shard: usize| &input.shards[shard].id;
    // `last_steps` has what each shard would save by giving up a slot, and
    // `next_steps` what it would cost to take one more. The plan is not optimal if a saving exceeds a cost.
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
        let benefit =
            if spent.costs.moves < saved.costs.moves { "move fewer slots" } else { "distribute its slots better" };
        violations.add(format_args!(
            "with one slot less on {} and one more on {}, the plan would {benefit}",
            id(less),
            id(more)
        ));
    }
}

/// One shard with its slot counts before and after the plan. `resize` is `None` if the scope does not name it.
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

    /// Returns the costs of ending with `count` slots.
    fn rate(&self, count: u32) -> Costs {
        let received = i64::from(count.saturating_sub(self.before));
        let below_share = i64::from(self.share.floor().saturating_sub(count));
        let above_share = i64::from(count.saturating_sub(self.share.ceil()));
        Costs {
            moves: received,
            moves_past_replacing: if self.resize == Some(Resize::Replacing) { 0 } else { received },
            withheld_from_inheriting: if self.resize == Some(Resize::Inheriting) { below_share } else { 0 },
            distance_from_share: below_share + above_share,
        }
    }

    /// Returns the cost of ending with one slot more than `count`, if both counts are acceptable.
    fn rate_step(&self, count: u32) -> Option<Step> {
        if !self.accepts(count) || !self.accepts(count + 1) {
            return None;
        }
        let from = self.rate(count);
        let to = self.rate(count + 1);
        Some(Step {
            costs: to.minus(from),
            squares: i128::from(count + 1).pow(2) - i128::from(count).pow(2),
            weight: self.share.weight.max(1),
        })
    }
}

/// What a plan minimizes, the most important first. Each field counts slots, and is summed over all shards.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Costs {
    moves: i64,
    /// The slots that go to other shards than the replacing ones.
    moves_past_replacing: i64,
    /// The slots that inheriting shards lack to their shares.
    withheld_from_inheriting: i64,
    distance_from_share: i64,
}

impl Costs {
    const fn minus(self, other: Self) -> Self {
        Self {
            moves: self.moves - other.moves,
            moves_past_replacing: self.moves_past_replacing - other.moves_past_replacing,
            withheld_from_inheriting: self.withheld_from_inheriting - other.withheld_from_inheriting,
            distance_from_share: self.distance_from_share - other.distance_from_share,
        }
    }
}

/// What one more slot adds to the [`Costs`], and to the last criterion, Σt²/w.
struct Step {
    costs: Costs,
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

/// Returns whether the plan leaves every shard at its share, rounded up or down, and has no needless move by either of
/// two measures: what a full rebalance has to move, and what the scope asks for with that rounding.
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

//! Verifies a plan that may move only the slots that its scope needs.
//!
//! Each criterion is a sum of convex functions of the shards' slot counts. A result is therefore optimal if no shift of
//! a single slot improves it (Murota, "Discrete Convex Analysis", theorem 6.26).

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
    fn accepts(&self, count: u32) -> bool {
        self.share.bounds.contains(&count)
            && (self.resize != Some(Resize::Growing) || count >= self.share.floor())
            && (self.resize != Some(Resize::Shrinking) || count <= self.share.ceil())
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
        let [from, to] = [count, count + 1].map(|count| self.rate(count));
        (self.accepts(count) && self.accepts(count + 1)).then(|| Step {
            costs: std::array::from_fn(|index| to[index] - from[index]),
            squares: i128::from(count + 1).pow(2) - i128::from(count).pow(2),
            weight: self.share.weight.max(1),
        })
    }
}

/// What one more slot adds to the costs of [`Outcome::rate`], and to the last criterion, Σt²/w.
struct Step {
    costs: [i64; 4],
    squares: i128,
    weight: i128,
}

impl Step {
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
    let outcome = |(i, share)| Outcome {
        share,
        resize: scope.get(id(i)).copied(),
        before: replay.count_before[i],
        after: replay.count_after[i],
    };
    let outcomes: Vec<Outcome<'_>> = shares.iter().enumerate().map(outcome).collect();
    let numbered = || outcomes.iter().enumerate();
    for (i, shard) in numbered().filter(|(_, shard)| !shard.accepts(shard.after)) {
        violations.add(format_args!("{} ends with {} slots, against its bounds or its share", id(i), shard.after));
    }
    if is_rounded_to_balance(&outcomes, replay) {
        return;
    }
    let last_steps = numbered().filter_map(|(i, shard)| Some((i, shard.rate_step(shard.after.checked_sub(1)?)?)));
    let next_steps = numbered().filter_map(|(i, shard)| Some((i, shard.rate_step(shard.after)?)));
    if let Some((less, saved)) = last_steps.max_by(|a, b| a.1.compare(&b.1))
        && let Some((more, spent)) = next_steps.min_by(|a, b| a.1.compare(&b.1))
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
    let suffices = |given: u32, taken: u32| replay.moved <= given || replay.moved + replay.assigned <= taken;
    suffices(surplus, deficit) && suffices(released, demanded)
}

//! Verifies a plan's certificate.
//!
//! The certificate has each shard's band, and the total surplus and deficit of all shards. For example, an empty fourth
//! shard joins three full ones, and the goal is exact balance. Every band is then `4096..=4096`, the surplus and the
//! deficit are both 4096, and the plan must move exactly 4096 slots.

use slotkeeper_core::domain::{PlanBody, UNASSIGNED};

use super::bands::Expected;
use super::{Input, Replay, Violations};

/// Verifies the plan's proof of minimality: each shard's allowed slot counts, the lower bound on moves that follows
/// from them, and that the plan moves exactly that many slots.
pub(super) fn check(
    input: &Input<'_>,
    replay: &Replay,
    expected: &Expected,
    body: &PlanBody,
    violations: &mut Violations,
) {
    let stated = &body.certificate;
    let unassigned = input.table.owners().iter().filter(|owner| **owner == UNASSIGNED).count();
    violations.compare("certificate: unassigned", stated.unassigned as usize, unassigned);
    let mut surplus = 0;
    let mut deficit = 0;
    for (i, band) in expected.bands.iter().enumerate() {
        surplus += replay.count_before[i].saturating_sub(*band.end());
        deficit += band.start().saturating_sub(replay.count_before[i]);
        let after = replay.count_after[i];
        if !band.contains(&after) {
            let lo = band.start();
            let hi = band.end();
            let id = &input.shards[i].id;
            violations.add(format_args!("{id} ends with {after} slots, outside its band {lo}..={hi}"));
        }
    }
    violations.compare("certificate: surplus", stated.surplus, surplus);
    violations.compare("certificate: deficit", stated.deficit, deficit);
    let expected_bands =
        expected.bands.iter().zip(input.shards).map(|(band, shard)| (&shard.id, *band.start(), *band.end()));
    let stated_bands = stated.bands.iter().map(|band| (&band.shard, band.lo, band.hi));
    if !expected_bands.eq(stated_bands) {
        violations.add("certificate: the bands do not match the goal; expected one per shard, sorted by id");
    }
    let unassigned = u32::try_from(unassigned).expect("at most 16384 slots are unassigned");
    if !expected.moves_chosen_slots {
        // Every slot above a band must move. Every slot missing from one must too, unless an unassigned slot fills it.
        let bound = surplus.max(deficit.saturating_sub(unassigned));
        violations.compare("summary: lower_bound", body.summary.lower_bound, bound);
        if replay.moved != bound {
            violations.add(format_args!("{} slots move, but the minimum is {bound}", replay.moved));
        }
    }
    let expected_assigned = if expected.assigns_all { unassigned } else { 0 };
    violations.compare("newly assigned slots", replay.assigned, expected_assigned);
}

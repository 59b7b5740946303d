//! Verifies the numbers of keys and bytes that a plan's summary says will move.
//!
//! Each number is the sum of the per-slot statistics over the moved slots. It must be absent if the statistics omit any
//! of those slots, because it would then be too low.

use slotkeeper_core::domain::{LoadMetric, PlanBody, Slot};

use super::{Input, Replay, Violations};

/// Adds a violation for each estimate in `body` that differs from the recomputed one.
///
/// `input` has the cluster before the plan. `replay` has the slot owners that result from applying the plan's actions.
pub(super) fn check(input: &Input<'_>, replay: &Replay, body: &PlanBody, violations: &mut Violations) {
    let summary = &body.summary;
    let Some(statistics) = input.statistics else {
        if summary.keys_est.is_some() || summary.bytes_est.is_some() {
            violations.add("keys and bytes cannot be checked without the statistics that the plan was made with");
        }
        return;
    };
    // `None` means that the statistics lack this metric or a moved slot, so the plan must have no estimate.
    let sum = |metric| {
        let by_slot = statistics.of(metric)?;
        if moved(input, replay).any(|slot| !statistics.listed().contains(slot)) {
            return None;
        }
        Some(moved(input, replay).map(|slot| by_slot[slot.index()]).sum::<u64>())
    };
    for (field, stated, computed) in [
        ("summary: keys_est", summary.keys_est, sum(LoadMetric::Keys)),
        ("summary: bytes_est", summary.bytes_est, sum(LoadMetric::Bytes)),
    ] {
        if stated != computed {
            let display = |sum: Option<u64>| sum.map_or_else(|| "no value".to_owned(), |sum| sum.to_string());
            violations.add(format_args!("{field}: the plan has {}, expected {}", display(stated), display(computed)));
        }
    }
}

/// Returns the slots that leave their owner. A slot that had no owner is left out, because it has no keys to move.
fn moved<'a>(input: &'a Input<'_>, replay: &'a Replay) -> impl Iterator<Item = Slot> + 'a {
    let leaves = |slot: &Slot| {
        let before = input.table.owner(*slot);
        before.is_some() && before != replay.after.owner(*slot)
    };
    Slot::all().filter(leaves)
}

//! Verifies the key and byte estimates.

use slotkeeper_core::domain::{LoadMetric, PlanBody, Slot};

use super::{Input, Replay, Violations};

pub(super) fn check(input: &Input<'_>, replay: &Replay, body: &PlanBody, violations: &mut Violations) {
    let summary = &body.summary;
    let Some(statistics) = input.statistics else {
        if summary.keys_est.is_some() || summary.bytes_est.is_some() {
            violations.add("keys and bytes cannot be checked without the statistics that the plan was made with");
        }
        return;
    };
    let unknown = |slot: &Slot| !statistics.listed().contains(*slot);
    let sum = |metric| {
        let of = statistics.of(metric)?;
        let all = !moved(input, replay).any(|slot| unknown(&slot));
        all.then(|| moved(input, replay).map(|slot| of[slot.index()]).sum::<u64>())
    };
    for (field, claimed, computed) in [
        ("summary: keys_est", summary.keys_est, sum(LoadMetric::Keys)),
        ("summary: bytes_est", summary.bytes_est, sum(LoadMetric::Bytes)),
    ] {
        if claimed != computed {
            let display = |sum: Option<u64>| sum.map_or_else(|| "no value".to_owned(), |sum| sum.to_string());
            violations.add(format_args!("{field}: the plan has {}, expected {}", display(claimed), display(computed)));
        }
    }
}

fn moved<'a>(input: &'a Input<'_>, replay: &'a Replay) -> impl Iterator<Item = Slot> + 'a {
    let leaves = |slot: &Slot| {
        let before = input.table.owner(*slot);
        before.is_some() && before != replay.after.owner(*slot)
    };
    Slot::all().filter(leaves)
}

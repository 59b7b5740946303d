//! Incomplete statistics must never produce understated totals.

use slotkeeper_core::domain::{CheckLevel, LoadMetric, PlanBody, Slot, Statistics};

use super::{BALANCE, Cluster, limits};
use crate::check;

/// Builds a cluster that grows from one shard to two. Its statistics cover only the slots that `listed` accepts, each
/// with 3 keys and 5 bytes.
fn halves(listed: impl Fn(Slot) -> bool) -> Cluster {
    let mut cluster = Cluster::equal(1);
    cluster.add(1);
    let mut statistics = Statistics::new(&[LoadMetric::Keys, LoadMetric::Bytes], None).unwrap();
    Slot::all().filter(|slot| listed(*slot)).for_each(|slot| statistics.add(slot, &[3, 5]).unwrap());
    cluster.statistics = Some(statistics);
    cluster
}

fn warning(cluster: &Cluster, body: &PlanBody) -> Option<String> {
    cluster.review_check(BALANCE, body, "partial-statistics").map(|check| {
        assert_eq!(check.level, CheckLevel::Warn);
        check.text
    })
}

#[test]
fn incomplete_statistics_omit_totals() {
    let complete = halves(|_| true);
    let body = complete.plan(BALANCE);
    assert_eq!((body.summary.keys_est, body.summary.bytes_est), (Some(8192 * 3), Some(8192 * 5)));
    assert_eq!(warning(&complete, &body), None);

    let every_other = halves(|slot| slot.index() % 2 == 0);
    let partial = every_other.plan(BALANCE);
    assert_eq!((partial.summary.keys_est, partial.summary.bytes_est), (None, None));
    assert_eq!(partial.summary.slots, 8192);
    let text = "the statistics omit 8192 assigned slots, including 4096 of the 8192 slots that move: key and \
                byte totals are omitted";
    assert_eq!(warning(&every_other, &partial).as_deref(), Some(text));

    let violations = check(&every_other.input(), BALANCE, &limits(), &body).unwrap_err().join("; ");
    assert!(violations.contains("summary: bytes_est: the plan has 40960, expected no value"), "{violations}");
}

/// If the statistics cover only the moved slots, the plan reports the keys and bytes moved.
#[test]
fn totals_are_reported_if_moved_slots_are_listed() {
    let mut without_statistics = halves(|_| true);
    without_statistics.statistics = None;
    let moved = without_statistics.plan(BALANCE).moved_slots();
    let cluster = halves(|slot| moved.contains(slot));
    let body = cluster.plan(BALANCE);
    assert_eq!((body.summary.keys_est, body.summary.bytes_est), (Some(8192 * 3), Some(8192 * 5)));
    assert!(
        warning(&cluster, &body)
            .unwrap()
            .ends_with(", including 0 of the 8192 slots that move: the totals are complete")
    );
}

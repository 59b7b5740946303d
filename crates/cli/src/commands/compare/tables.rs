//! The two tables of `slotkeeper compare`. Each has one row per *hash family*, an algorithm that maps keys to nodes.
//!
//! For example, a fifth node joins four that hold 100,000 keys. Each node's *share* is now 20,000 keys, so at least
//! 20,000 must move. This made-up family moves 1.10 times as many, and none between two old nodes. Its fullest node
//! ends up with 23,000 keys, and its emptiest with 18,000:
//!
//! ```text
//! MOVED  /MIN  STRAY  HEAVY  LIGHT
//! 22000  1.10      0   1.15   0.90
//! ```

use slotkeeper_hashing::{Comparison, FamilyMetrics, Millionths};

use crate::term::table::{left, render, right};

/// Column legend for `--help`.
pub(super) const LEGEND: &str = "\
Scaling event:
  MOVED, /MIN      keys that change node, and the ratio to the minimum needed for balance
  STRAY            keys moved between two unchanged nodes
  HEAVY, LIGHT     keys on the fullest and emptiest node, relative to its share (1 is even)
  CV               coefficient of variation of keys per node
  BUSY             for skewed requests: load on the busiest node, relative to its share
  RECV, GROWTH     when a node leaves: nodes that receive its keys, and the largest growth factor
  MISSES, PEAK/s   cache misses that the event causes in a warm cache, in total and at the peak

Clients:
  SPREAD, MAX      mean and maximum owners per key across clients with stale node lists
  LOAD             keys that any client maps to the fullest node, relative to its share
  NODES, ZONES     keys whose replicas are on distinct nodes, and in as many zones as possible
  MOVED            fraction of replicas that the event moves
  LOOKUP, MEMORY   lookup time on this machine, and client memory
  META             metadata that each client must receive";

/// The cell of a figure that is unknown or does not apply.
const DASH: &str = "-";

/// A heading, and the function that formats the cell below it.
type Column = (&'static str, fn(&FamilyMetrics) -> String);

/// Renders what the change of nodes costs with each family.
pub(super) fn event_table(comparison: &Comparison) -> String {
    let imbalance: Column = if comparison.requests_are_uneven() {
        ("BUSY", |metrics| metrics.heaviest_requests.to_string())
    } else {
        ("CV", |metrics| format!("{:.3}", metrics.balance.variation))
    };
    let columns: &[Column] = &[
        ("MOVED", |metrics| metrics.keys_moved.to_string()),
        ("/MIN", |metrics| or_dash(metrics.moved_to_least)),
        ("STRAY", |metrics| metrics.stray_moves.to_string()),
        ("HEAVY", |metrics| metrics.balance.heaviest.to_string()),
        ("LIGHT", |metrics| metrics.balance.lightest.to_string()),
        imbalance,
        ("RECV", |metrics| or_dash(metrics.takeover.map(|takeover| takeover.receivers))),
        ("GROWTH", |metrics| or_dash(metrics.takeover.and_then(|takeover| takeover.receiver_growth))),
        ("MISSES", |metrics| metrics.misses.total.to_string()),
        ("PEAK/s", |metrics| metrics.misses.peak_per_second.to_string()),
    ];
    render_families(comparison, columns)
}

/// Renders what each family means for clients.
pub(super) fn client_table(comparison: &Comparison) -> String {
    let columns: &[Column] = &[
        ("SPREAD", |metrics| metrics.views.spread_mean.to_string()),
        ("MAX", |metrics| metrics.views.spread_max.to_string()),
        ("LOAD", |metrics| metrics.views.load_max.to_string()),
        ("NODES", |metrics| percent(metrics.copies.distinct_nodes)),
        ("ZONES", |metrics| or_dash(metrics.copies.distinct_zones.map(percent))),
        ("MOVED", |metrics| percent(metrics.copies.moved)),
        ("LOOKUP", |metrics| format_nanoseconds(metrics.lookup_ps)),
        ("MEMORY", |metrics| format_bytes(metrics.memory_bytes)),
        ("META", |metrics| format_bytes(metrics.metadata_bytes)),
    ];
    render_families(comparison, columns)
}

/// Renders one row per family. A family that cannot handle the change of nodes gets dashes.
fn render_families(comparison: &Comparison, columns: &[Column]) -> String {
    let mut headings = vec![left("FAMILY")];
    headings.extend(columns.iter().map(|&(heading, _)| right(heading)));
    let mut rows = Vec::new();
    for outcome in &comparison.outcomes {
        let mut row = vec![outcome.family.to_string()];
        for (_, format_cell) in columns {
            row.push(or_dash(outcome.figures.as_ref().ok().map(format_cell)));
        }
        rows.push(row);
    }
    render(&headings, &rows)
}

fn or_dash(figure: Option<impl ToString>) -> String {
    figure.map_or_else(|| DASH.to_owned(), |figure| figure.to_string())
}

fn percent(ratio: Millionths) -> String {
    format!("{:.1}%", Millionths(ratio.0.saturating_mul(100)))
}

/// Formats 12,500 picoseconds as `12.5 ns`.
fn format_nanoseconds(picoseconds: u64) -> String {
    let nanoseconds = Millionths(picoseconds.saturating_mul(1000));
    format!("{nanoseconds:.1} ns")
}

/// Formats a size with one decimal, or in bytes if it is below 10 KiB.
fn format_bytes(count: u64) -> String {
    const UNITS: [&str; 3] = ["KiB", "MiB", "GiB"];
    let mut tenths = count * 10;
    if count < 10_240 {
        return format!("{count} B");
    }
    let mut unit = "B";
    for larger in UNITS {
        if tenths < 10_240 {
            break;
        }
        tenths /= 1024;
        unit = larger;
    }
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

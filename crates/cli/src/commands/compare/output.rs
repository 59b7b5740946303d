//! The output of `slotkeeper compare`, as two tables with one row per hash family, or as JSON.

use serde_json::{Value, json};
use slotkeeper_hashing::{Comparison, FamilyMetrics, FamilyOutcome, Millionths, PlacedNode};

use crate::term::output::{WIDTH, escape, wrap};
use crate::term::table::{left, render, right};

/// The cell of a figure that is unknown or does not apply.
const DASH: &str = "-";

pub fn text(comparison: &Comparison) -> String {
    let mut text = String::new();
    push_wrapped(&mut text, &format!("Event: {}", comparison.event));
    push_wrapped(&mut text, &describe_workload(comparison));
    text.push('\n');
    text += &event_table(comparison);
    text.push('\n');
    text += "Stale clients (spread, load), replica placement (nodes, zones, moved) and lookup cost:\n";
    text += &client_table(comparison);
    text.push('\n');
    for outcome in &comparison.outcomes {
        if let Err(why_unsupported) = &outcome.figures {
            push_wrapped(&mut text, &format!("{}: {why_unsupported}", outcome.family));
        }
    }
    push_wrapped(&mut text, &describe_evenness(comparison));
    push_wrapped(&mut text, &describe_hot_keys(comparison));
    for sentence in &comparison.advice {
        push_wrapped(&mut text, sentence);
    }
    text += "Column legend: slotkeeper compare --help\n";
    text
}

/// Appends a line, wrapped with a hanging indent.
fn push_wrapped(text: &mut String, line: &str) {
    for (index, line) in wrap(&escape(line), WIDTH - 2).iter().enumerate() {
        text.push_str(if index == 0 { "" } else { "  " });
        text.push_str(line);
        text.push('\n');
    }
}

fn describe_workload(comparison: &Comparison) -> String {
    format!(
        "Workload: {} keys, {} requests at {}/s; rebalancing must move {} keys",
        comparison.keys, comparison.requests, comparison.requests_per_second, comparison.least_keys
    )
}

/// Says how evenly the slot hash spreads the sample, as chi-squared per degree of freedom.
fn describe_evenness(comparison: &Comparison) -> String {
    let shards = comparison.evenness.per_shard.map_or_else(String::new, |chi| format!(", {chi} per shard"));
    format!(
        "CRC16 over these keys: chi2/df {} per slot{shards} (a random function gives 1; lower is more even)",
        comparison.evenness.per_slot
    )
}

/// Says how far the most requested keys overload their owner, and how much it would help to also cache each of them on
/// a tree of other nodes. `slotkeeper_hashing::HotKeys` defines the figures.
fn describe_hot_keys(comparison: &Comparison) -> String {
    let hot = &comparison.hot;
    let keys = if hot.keys == 1 { "the hottest key".to_owned() } else { format!("the {} hottest keys", hot.keys) };
    format!(
        "Random cache trees of arity {} for {keys}, load on the busiest node relative to its share: {:.1} \
         without a tree, {:.1} with node forwarding or warm caches (bound {:.1}), {:.1} with client traversal \
         in a cold burst",
        hot.arity, hot.owner_alone, hot.nodes_climb, hot.bound, hot.clients_climb_cold
    )
}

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

/// A heading, and the function that formats the cell below it.
type Column = (&'static str, fn(&FamilyMetrics) -> String);

/// Renders what the change of nodes costs with each family.
///
/// For example, a fifth node joins four that hold 100,000 keys. Each node's share is now 20,000 keys, so at least
/// 20,000 must move. This made-up family moves 1.10 times as many, and none between two old nodes. Its fullest node
/// ends up with 23,000 keys, and its emptiest with 18,000:
///
/// ```text
/// MOVED  /MIN  STRAY  HEAVY  LIGHT
/// 22000  1.10      0   1.15   0.90
/// ```
fn event_table(comparison: &Comparison) -> String {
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
fn client_table(comparison: &Comparison) -> String {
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

/// Converts a comparison to JSON.
///
/// The `slotkeeper_hashing` crate computes and documents the figures. It keeps ratios as integer millionths and times
/// as picoseconds, which become plain numbers and nanoseconds here.
pub fn comparison(comparison: &Comparison) -> Value {
    let hot = &comparison.hot;
    json!({
        "event": comparison.event,
        "before": comparison.before.iter().map(node).collect::<Value>(),
        "after": comparison.after.iter().map(node).collect::<Value>(),
        "keys": comparison.keys,
        "requests": comparison.requests,
        "requests_per_second": comparison.requests_per_second,
        "slots_per_second": comparison.slots_per_second,
        "least_keys": comparison.least_keys,
        "families": comparison.outcomes.iter().map(family).collect::<Value>(),
        "chi_per_slot": ratio(comparison.evenness.per_slot),
        "chi_per_shard": comparison.evenness.per_shard.map(ratio),
        "hot": {
            "hottest": ratio(hot.hottest),
            "keys": hot.keys,
            "arity": hot.arity,
            "requests": hot.requests,
            "owner_alone": ratio(hot.owner_alone),
            "nodes_climb": ratio(hot.nodes_climb),
            "clients_climb_cold": ratio(hot.clients_climb_cold),
            "bound": ratio(hot.bound),
        },
        "hints": comparison.advice,
    })
}

fn node(node: &PlacedNode) -> Value {
    let mut value = json!({"name": node.name.as_str(), "weight": node.weight});
    if let Some(zone) = &node.zone {
        value["zone"] = json!(zone);
    }
    value
}

fn family(outcome: &FamilyOutcome) -> Value {
    let family = outcome.family.as_str();
    match &outcome.figures {
        Ok(figures) => json!({"family": family, "metrics": metrics(figures)}),
        Err(reason) => json!({"family": family, "refused": reason}),
    }
}

fn metrics(metrics: &FamilyMetrics) -> Value {
    let FamilyMetrics { balance, views, takeover, copies, misses, .. } = metrics;
    json!({
        "keys_moved": metrics.keys_moved,
        "moved_to_least": metrics.moved_to_least.map(ratio),
        "stray_moves": metrics.stray_moves,
        "heaviest": ratio(balance.heaviest),
        "lightest": ratio(balance.lightest),
        "variation": ratio(balance.variation),
        "heaviest_requests": ratio(metrics.heaviest_requests),
        "spread_max": views.spread_max,
        "spread_mean": ratio(views.spread_mean),
        "view_load_max": ratio(views.load_max),
        "receivers": takeover.map(|takeover| takeover.receivers),
        "receiver_growth": takeover.and_then(|takeover| takeover.receiver_growth).map(ratio),
        "copies": {
            "copies": copies.copies,
            "on_distinct_nodes": ratio(copies.distinct_nodes),
            "in_distinct_zones": copies.distinct_zones.map(ratio),
            "moved": ratio(copies.moved),
        },
        "lookup_ns": metrics.lookup_ps as f64 / 1000.0,
        "memory_bytes": metrics.memory_bytes,
        "metadata_bytes": metrics.metadata_bytes,
        "misses": {
            "step_ms": misses.step_ms,
            "per_step": misses.misses,
            "peak_per_second": misses.peak_per_second,
            "total": misses.total,
        },
    })
}

fn ratio(ratio: Millionths) -> f64 {
    ratio.0 as f64 / 1e6
}

//! The text output of `slotkeeper compare`. That command simulates one change of the node list (the *event*), such as
//! adding a node, under several *hash families*: algorithms that map keys to nodes, such as a ring or fixed slots.
//!
//! The first table shows what the event costs with each family, and the second what the family costs clients. A few
//! sentences on hot keys and a recommendation follow. If you change a column, also update `COLUMNS` in the parent
//! module, which is the legend that `--help` prints.
//!
//! A node's *share* is the part of the keys or requests that it should get according to its weight. Here are
//! some columns of the first table, with made-up figures, for 100,000 keys and a fifth node that joins four others:
//!
//! ```text
//! MOVED  /MIN  STRAY  HEAVY  LIGHT
//! 22000  1.10      0   1.15   0.90
//! ```
//!
//! Each node's share is now 20,000 keys, so at least 20,000 must move. This family moves 1.10 times as many, and none
//! between two old nodes. Its fullest node ends up with 23,000 keys, and its emptiest with 18,000.

use slotkeeper_hashing::{Comparison, FamilyMetrics, Millionths};

use crate::term::output::{WIDTH, escape, wrap};
use crate::term::table::{left, render, right};

pub fn text(comparison: &Comparison) -> String {
    let mut text = String::new();
    push_wrapped(&mut text, &format!("Event: {}", comparison.event));
    push_wrapped(
        &mut text,
        &format!(
            "Workload: {} keys, {} requests at {}/s; rebalancing must move {} keys",
            comparison.keys, comparison.requests, comparison.requests_per_second, comparison.least_keys
        ),
    );
    text.push('\n');
    text += &event_table(comparison);
    text.push('\n');
    text += "Stale clients (spread, load), replica placement (nodes, zones, moved) and lookup cost:\n";
    text += &client_table(comparison);
    text.push('\n');
    for outcome in &comparison.outcomes {
        if let Err(message) = &outcome.figures {
            push_wrapped(&mut text, &format!("{}: {message}", outcome.family));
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

/// Renders the cost of the event for each family.
///
/// - `MOVED`: the number of keys that change their node.
/// - `/MIN` (`moved_to_least`): `MOVED` divided by the fewest moves that restore the balance, or a dash if that is 0.
/// - `STRAY`: the keys that move needlessly, between two nodes that the event has not changed.
/// - `HEAVY` and `LIGHT`: the keys on the fullest and on the emptiest node, relative to its share.
/// - `CV`: the coefficient of variation of the key counts. If some keys are requested more often than others, `BUSY`
///   replaces it: the requests on the busiest node, relative to its share.
/// - `RECV` and `GROWTH` (`takeover`): if one node is removed, how many nodes receive its keys, and the largest factor
///   by which one of them grows. They are dashes if that could not be computed.
/// - `MISSES` and `PEAK/s`: the cache misses that the moves cause, in total and per second at the peak.
fn event_table(comparison: &Comparison) -> String {
    let uneven = comparison.requests_are_uneven();
    let columns = [
        left("FAMILY"),
        right("MOVED"),
        right("/MIN"),
        right("STRAY"),
        right("HEAVY"),
        right("LIGHT"),
        right(if uneven { "BUSY" } else { "CV" }),
        right("RECV"),
        right("GROWTH"),
        right("MISSES"),
        right("PEAK/s"),
    ];
    let row = |metrics: &FamilyMetrics| {
        let takeover = metrics.takeover;
        vec![
            metrics.keys_moved.to_string(),
            metrics.moved_to_least.map_or_else(|| "-".to_owned(), |ratio| ratio.to_string()),
            metrics.stray_moves.to_string(),
            metrics.balance.heaviest.to_string(),
            metrics.balance.lightest.to_string(),
            if uneven { metrics.heaviest_requests.to_string() } else { format!("{:.3}", metrics.balance.variation) },
            takeover.map_or_else(|| "-".to_owned(), |takeover| takeover.receivers.to_string()),
            takeover
                .and_then(|takeover| takeover.receiver_growth)
                .map_or_else(|| "-".to_owned(), |growth| growth.to_string()),
            metrics.misses.total.to_string(),
            metrics.misses.peak_per_second.to_string(),
        ]
    };
    render(&columns, &rows(comparison, columns.len(), row))
}

/// Renders what each family means for clients.
///
/// - `SPREAD` and `MAX` (`views`): if clients have different, outdated node lists, the mean and the largest number of
///   nodes to which they send the same key.
/// - `LOAD`: for each node, count the keys that at least one of these clients sends to it, and divide by its share.
///   This is the largest result. If a node's share is 1000 keys and outdated clients send it 500 others, that is 1.5.
/// - `NODES` (`copies`): if each key is stored several times, the percentage of keys whose copies are on distinct
///   nodes.
/// - `ZONES`: the percentage of keys whose copies span as many availability zones as they can. Three copies must span
///   three zones, or both if there are only two. It is a dash if the nodes have no zones.
/// - `MOVED`: the percentage of those copies that the event moves. The first table's `MOVED` counts keys instead.
/// - `LOOKUP` and `MEMORY`: the time in which a client finds a key's node, and the size of its lookup structure.
/// - `META`: the size of the data that each client must receive, such as the slot table.
fn client_table(comparison: &Comparison) -> String {
    let columns = [
        left("FAMILY"),
        right("SPREAD"),
        right("MAX"),
        right("LOAD"),
        right("NODES"),
        right("ZONES"),
        right("MOVED"),
        right("LOOKUP"),
        right("MEMORY"),
        right("META"),
    ];
    let row = |metrics: &FamilyMetrics| {
        let copies = metrics.copies;
        vec![
            metrics.views.spread_mean.to_string(),
            metrics.views.spread_max.to_string(),
            metrics.views.load_max.to_string(),
            percent(copies.distinct_nodes),
            copies.distinct_zones.map_or_else(|| "-".to_owned(), percent),
            percent(copies.moved),
            // `Millionths(n)` prints n / 1,000,000, which gives decimals without floating point. For example, 12,500 ps
            // becomes `Millionths(12_500_000)`, which prints as 12.5, the time in nanoseconds.
            format!("{:.1} ns", Millionths(metrics.lookup_ps.saturating_mul(1000))),
            format_bytes(metrics.memory_bytes),
            format_bytes(metrics.metadata_bytes),
        ]
    };
    render(&columns, &rows(comparison, columns.len(), row))
}

/// Builds one table row per hash family. The row shows dashes if the family cannot handle the requested node change.
fn rows(comparison: &Comparison, columns: usize, row: impl Fn(&FamilyMetrics) -> Vec<String>) -> Vec<Vec<String>> {
    let family_row = |outcome: &slotkeeper_hashing::FamilyOutcome| {
        let cells = outcome.figures.as_ref().map_or_else(|_| vec!["-".to_owned(); columns - 1], &row);
        [vec![outcome.family.to_string()], cells].concat()
    };
    comparison.outcomes.iter().map(family_row).collect()
}

fn percent(ratio: Millionths) -> String {
    format!("{:.1}%", Millionths(ratio.0.saturating_mul(100)))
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

/// Says how evenly the slot hash spreads the sample, as chi-squared per degree of freedom.
fn describe_evenness(comparison: &Comparison) -> String {
    let shards = comparison.evenness.per_shard.map_or_else(String::new, |chi| format!(", {chi} per shard"));
    format!(
        "CRC16 over these keys: chi2/df {} per slot{shards} (a random function gives 1; lower is more even)",
        comparison.evenness.per_slot
    )
}

/// Says how far the hottest keys overload their owner, and how much a *random cache tree* (Karger et al., 1997) would
/// help. Each hot key then has its own tree of randomly chosen nodes that cache it, with its owner as the root. A
/// request starts at a random leaf, and *climbs* to the parent after a miss.
///
/// Each figure is the load of the busiest node, relative to its share:
///
/// - `owner_alone`: without a tree. If one of 100 equal nodes owns the only hot key, this is 100.
/// - `nodes_climb` ("node forwarding"): the client asks only the leaf. A node that misses fetches the key from its
///   parent and caches it, so a parent gets one request per child and key.
/// - `bound`: the expected upper limit of `nodes_climb`, `2 * (floor(log2(nodes)) + 1)`, which is 14 for 100 nodes. A
///   request visits at most one node per level of the tree, and the factor 2 allows for random variation.
/// - `clients_climb_warm` ("client traversal"): nodes do not forward. After a miss, the client asks the parent itself.
///   The caches are warm, so few requests climb.
/// - `clients_climb_cold` ("cold burst"): the same, but all requests arrive before any cache is filled. Each client
///   then climbs all the way to the owner, so the tree does not relieve it.
fn describe_hot_keys(comparison: &Comparison) -> String {
    let hot = &comparison.hot;
    let keys = if hot.keys == 1 { "the hottest key".to_owned() } else { format!("the {} hottest keys", hot.keys) };
    format!(
        "Random cache trees of arity {} for {keys}, load on the busiest node relative to its share: {:.1} \
         without a tree, {:.1} with node forwarding (bound {:.1}), {:.1} with client traversal and warm caches, \
         {:.1} in a cold burst",
        hot.arity, hot.owner_alone, hot.nodes_climb, hot.bound, hot.clients_climb_warm, hot.clients_climb_cold
    )
}

//! The text output of `slotkeeper compare`, which simulates one change of the node list (the *event*) under several
//! *hash families*: algorithms that map keys to nodes, such as a ring or fixed slots.

use slotkeeper_hashing::Comparison;

use super::tables::{client_table, event_table};
use crate::term::output::{WIDTH, escape, wrap};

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

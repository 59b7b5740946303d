//! `slotkeeper compare`: simulates what adding, draining or reweighting nodes costs under different *hash families*,
//! which are ways to place keys on nodes, such as a ring, rendezvous hashing or slots.
//!
//! 1. Build the *scenario*: the nodes before and after the change, which is called the *event*.
//! 2. Read or generate a sample of keys (`keys`).
//! 3. Let `slotkeeper_hashing` evaluate each family, in parallel.
//! 4. Print tables (`show`), JSON (`json`) or a chart.
//!
//! Only `--current`, which starts from a real cluster, needs a controller.

mod json;
mod keys;
mod show;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Args;
use slotkeeper_core::domain::{Invalid, NodeId, ShardState, SlotTable, Weight, Zone};
use slotkeeper_hashing::{
    self as hashing, Comparison, Family, FamilyOutcome, FamilyTuning, KeySample, Options, PlacedNode, ScaleEvent,
    Scenario,
};

use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::prefix::resolve_prefix;

/// Column legend for `--help`.
const COLUMNS: &str = "\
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

#[derive(Args, Clone, Debug)]
#[command(after_long_help = COLUMNS)]
pub struct CompareArgs {
    /// Nodes before the event: a count, or NAME[=WEIGHT][@ZONE],...
    #[arg(long, value_name = "N|LIST", required_unless_present = "current", conflicts_with = "current")]
    pub nodes: Option<String>,
    /// Start from the cluster's current shards and slots; draining shards leave (needs a controller)
    #[arg(long)]
    pub current: bool,
    /// Node count after the event; nodes are added or removed at the end of the list
    #[arg(long, value_name = "M", conflicts_with_all = ["add", "drain", "weight"])]
    pub to: Option<usize>,
    /// Add a node NAME[=WEIGHT][@ZONE]
    #[arg(long, value_name = "NODE")]
    pub add: Vec<String>,
    /// Drain a node; with --current, a shard id or unique prefix
    #[arg(long, value_name = "NAME")]
    pub drain: Vec<String>,
    /// Change a node's weight, 0..=10000
    #[arg(long, value_name = "NAME=W")]
    pub weight: Vec<String>,
    /// Families to compare: modulo, ring, vnodes, ketama, rendezvous, jump, maglev, bounded-load, anchor,
    /// multi-probe, slots
    #[arg(long, value_name = "FAMILY", value_delimiter = ',')]
    pub family: Vec<String>,
    /// Write an SVG chart to this file; - prints it instead of the tables
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    #[command(flatten)]
    pub keys: CompareKeyArgs,
    #[command(flatten)]
    pub options: ModelArgs,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Keys")]
pub struct CompareKeyArgs {
    /// Read keys from a file (- for stdin), one per line; each occurrence counts as a request
    #[arg(long, value_name = "FILE", conflicts_with_all = ["sample", "seed", "zipf"])]
    pub keys: Option<String>,
    /// Keys in the file are terminated by NUL instead of newline
    #[arg(short = '0', long, requires = "keys")]
    pub null: bool,
    /// Number of keys to generate [default: 100000]
    #[arg(long, value_name = "N")]
    pub sample: Option<usize>,
    /// Seed for generated keys
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub seed: u64,
    /// Use a Zipf request distribution: the k-th key is requested in proportion to 1/k
    #[arg(long)]
    pub zipf: bool,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Model parameters")]
pub struct ModelArgs {
    /// Total request rate of all clients
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub requests_per_second: u64,
    /// Slot migration rate
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub slots_per_second: u64,
    /// Replicas of each key, besides the primary
    #[arg(long, value_name = "R", default_value_t = 2, value_parser = clap::value_parser!(u16).range(0..=15))]
    pub replicas: u16,
    /// Ring points per unit of weight (vnodes, bounded-load)
    #[arg(long, value_name = "N", default_value_t = 160)]
    pub points: u32,
}

pub fn run(args: &CompareArgs, settings: &Settings) -> Result<(), CliError> {
    let only_chart = args.svg.as_deref().is_some_and(|path| path.as_os_str() == "-");
    if only_chart && !settings.output.is_human_readable() {
        return Err(CliError::invalid("--svg - conflicts with JSON output on stdout; write the chart to a file"));
    }
    let scenario = build_scenario(args, settings)?;
    let sample = keys::sample(&args.keys)?;
    let comparison = settings.output.while_waiting("comparing the hash families", || compare(&scenario, &sample));
    if only_chart {
        return settings.output.text(&hashing::chart(&comparison));
    }
    if let Some(path) = &args.svg {
        let written = std::fs::write(path, hashing::chart(&comparison));
        written.map_err(|error| CliError::error(format!("{}: {error}", path.display())))?;
        settings.output.note(&format!("Wrote the chart to {}.", path.display()));
    }
    if settings.output.is_human_readable() {
        settings.output.text(&show::text(&comparison))
    } else {
        settings.output.json(&json::comparison(&comparison))
    }
}

/// Evaluates the scenario for each hash family, using one thread per CPU. The slowest families start first.
fn compare(scenario: &Scenario, sample: &KeySample) -> Comparison {
    let (mut families, fast): (Vec<Family>, Vec<Family>) = scenario
        .families()
        .iter()
        .partition(|family| matches!(family, Family::MultiProbe | Family::Rendezvous | Family::Anchor));
    families.extend(fast);
    let next = AtomicUsize::new(0);
    let started = Instant::now();
    let clock = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let work = || {
        let mut done = Vec::new();
        while let Some(&family) = families.get(next.fetch_add(1, Ordering::Relaxed)) {
            done.push(hashing::evaluate(scenario, sample, family, &clock));
        }
        done
    };
    let outcomes: Vec<FamilyOutcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..keys::processors()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("evaluation thread panicked")).collect()
    });
    hashing::summarize(scenario, sample, outcomes)
}

fn build_scenario(args: &CompareArgs, settings: &Settings) -> Result<Scenario, CliError> {
    let options = parse_options(args)?;
    let mut event = parse_event(args)?;
    // `remaining` is `before` without the shards of a real cluster that are draining already. Those leave in addition
    // to the event. Only a real cluster has a slot `table`.
    let (before, remaining, table) = if let Some(nodes) = &args.nodes {
        let nodes = parse_nodes(nodes, args.to)?;
        (nodes.clone(), nodes, None)
    } else {
        let (shards, active, table) = read_current_cluster(settings)?;
        event = resolve_prefixes(event, &shards, &active)?;
        (shards, active, Some(table))
    };
    let after = match args.to {
        Some(to) => hashing::resized(&remaining, to)?,
        None => event.apply(&remaining)?,
    };
    Ok(Scenario::new(before, after, options, table)?)
}

/// Parses `--nodes`: a count or a list of nodes.
fn parse_nodes(text: &str, to: Option<usize>) -> Result<Vec<PlacedNode>, CliError> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        let count = text.parse().ok().filter(|count| (1..=hashing::NODES_MAX).contains(count));
        let count = count.ok_or_else(|| {
            CliError::invalid(format!(
                "--nodes {text:?}: expected a count in 1..={} or a list of names",
                hashing::NODES_MAX
            ))
        })?;
        // The names are `node-1` and so on, with enough leading zeros for the count of `--to`.
        return Ok(hashing::numbered(count, to.unwrap_or(count).min(hashing::NODES_MAX))?);
    }
    let named = |entry| {
        let node = parse_node("--nodes", entry)?;
        if node.name.as_str().bytes().all(|byte| byte.is_ascii_digit()) {
            let message = "a node count cannot be combined with a weight, zone or list";
            return Err(CliError::invalid(format!("--nodes {entry:?}: {message}")));
        }
        Ok(node)
    };
    text.split(',').map(named).collect()
}

/// Parses `--add`. Numeric names are rejected because `plan create --add` reads a number as a count.
fn parse_added_node(text: &String) -> Result<PlacedNode, CliError> {
    let node = parse_node("--add", text)?;
    if node.name.as_str().bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(CliError::invalid(format!(
            "--add {text:?}: expected a node name; use --to to set the final node count"
        )));
    }
    Ok(node)
}

/// Parses `NAME[=WEIGHT][@ZONE]`.
fn parse_node(flag: &str, text: &str) -> Result<PlacedNode, CliError> {
    let context = |error: Invalid| CliError::invalid(format!("{flag} {text:?}: {error}"));
    let (rest, zone) = text.split_once('@').map_or((text, None), |(rest, zone)| (rest, Some(zone)));
    let (name, weight) = rest.split_once('=').map_or((rest, None), |(name, weight)| (name, Some(weight)));
    Ok(PlacedNode {
        name: NodeId::new(name).map_err(context)?,
        weight: weight.map_or(Ok(Weight::ONE), |weight| parse_weight(flag, text, weight))?.get(),
        zone: zone.map(Zone::new).transpose().map_err(context)?,
    })
}

fn parse_weight(flag: &str, argument: &str, weight: &str) -> Result<Weight, CliError> {
    let number = slotkeeper_core::domain::is_plain_number(weight).then(|| weight.parse().ok()).flatten();
    let weight = number.and_then(|number| Weight::new(number).ok());
    weight.ok_or_else(|| CliError::invalid(format!("{flag} {argument:?}: weight must be an integer in 0..=10000")))
}

fn parse_event(args: &CompareArgs) -> Result<ScaleEvent, CliError> {
    let reweight = |text: &String| {
        let (name, weight) =
            text.split_once('=').ok_or_else(|| CliError::invalid(format!("--weight {text:?}: expected NAME=W")))?;
        let name = NodeId::new(name).map_err(|error| CliError::invalid(format!("--weight {text:?}: {error}")))?;
        Ok((name, parse_weight("--weight", text, weight)?))
    };
    let drain =
        |name: &String| NodeId::new(name).map_err(|error| CliError::invalid(format!("--drain {name:?}: {error}")));
    Ok(ScaleEvent {
        add: args.add.iter().map(parse_added_node).collect::<Result<_, CliError>>()?,
        drain: args.drain.iter().map(drain).collect::<Result<_, CliError>>()?,
        reweight: args.weight.iter().map(reweight).collect::<Result<_, CliError>>()?,
    })
}

/// Replaces the shard ID prefixes in `event` with full IDs. Ignores `--drain` for a shard that is already draining.
fn resolve_prefixes(event: ScaleEvent, shards: &[PlacedNode], active: &[PlacedNode]) -> Result<ScaleEvent, CliError> {
    let resolve = |name: &NodeId| -> Result<NodeId, CliError> {
        let names = shards.iter().map(|shard| shard.name.as_str());
        Ok(NodeId::new(resolve_prefix("shard", name.as_str(), names, Exit::NotFound)?)?)
    };
    let mut drain: Vec<NodeId> = event.drain.iter().map(resolve).collect::<Result<_, CliError>>()?;
    drain.retain(|name| active.iter().any(|shard| shard.name == *name));
    let reweight = event.reweight.iter().map(|(name, weight)| Ok((resolve(name)?, *weight)));
    Ok(ScaleEvent { reweight: reweight.collect::<Result<_, CliError>>()?, drain, add: event.add })
}

fn parse_options(args: &CompareArgs) -> Result<Options, CliError> {
    let families: Vec<Family> = args.family.iter().map(|name| name.parse()).collect::<Result<_, Invalid>>()?;
    let options = &args.options;
    let options = Options {
        families: if families.is_empty() { Family::ALL.to_vec() } else { families },
        tuning: FamilyTuning { points: options.points, ..FamilyTuning::default() },
        copies: u32::from(options.replicas) + 1,
        requests_per_second: options.requests_per_second,
        slots_per_second: options.slots_per_second,
        ..Options::default()
    };
    options.validate()?;
    Ok(options)
}

/// Fetches the cluster's topology and returns `(shards, shards that are not draining, slot table)`.
fn read_current_cluster(settings: &Settings) -> Result<(Vec<PlacedNode>, Vec<PlacedNode>, SlotTable), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let topology = api.call(api.cluster.topology())?;
    let mut table = topology.table;
    let mut shards = Vec::new();
    let mut active = Vec::new();
    for shard in topology.shards {
        // Leave a fully drained shard out of the comparison, because it has no slots to move.
        if shard.state == ShardState::Draining && table.count_of(&shard.id) == 0 {
            table.remove_shard(&shard.id)?;
            continue;
        }
        let node = PlacedNode {
            name: NodeId::new(shard.id.as_str())?,
            weight: shard.weight.get(),
            zone: shard.primary.zone.clone(),
        };
        if shard.state == ShardState::Active {
            active.push(node.clone());
        }
        shards.push(node);
    }
    Ok((shards, active, table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_count_rejects_weight_zone_and_list() {
        assert_eq!(parse_nodes("10", None).unwrap().len(), 10);
        for text in ["10@a", "10=2", "10,11"] {
            assert!(
                format!("{:?}", parse_nodes(text, None).unwrap_err()).contains("a node count cannot be combined"),
                "{text}"
            );
        }
    }

    #[test]
    fn shard_prefixes_are_expanded() {
        let shards = parse_nodes("aaaa1=1,aaab2=1,bbbb3=1,cccc4=1", None).unwrap();
        let event = |drain: &[&str], heavier: &str| ScaleEvent {
            drain: drain.iter().map(|text| NodeId::new(text).unwrap()).collect(),
            reweight: vec![(NodeId::new(heavier).unwrap(), Weight::ONE)],
            ..ScaleEvent::default()
        };
        let resolve = |event| resolve_prefixes(event, &shards, &shards[..3]).map_err(|error| format!("{error:?}"));
        assert_eq!(Ok(event(&["aaaa1", "bbbb3"], "aaab2")), resolve(event(&["aaaa", "bbbb3"], "aaab")));
        assert_eq!(Ok(event(&[], "aaab2")), resolve(event(&["cc"], "aaab2")), "cccc4 is already draining");
        assert!(resolve(event(&["aaa"], "bbbb3")).unwrap_err().contains("could be aaaa1, aaab2"));
        assert!(resolve(event(&["x"], "bbbb3")).unwrap_err().contains("not found"));
    }
}

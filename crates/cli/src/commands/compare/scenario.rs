//! Turns the flags of `slotkeeper compare` into the scenario to simulate. For example, `--nodes a,b --add c` gives
//! `a,b` before and `a,b,c` after.

use slotkeeper_core::domain::{Invalid, ShardState, SlotTable, Weight, Zone};
use slotkeeper_hashing as hashing;
use slotkeeper_hashing::{Family, FamilyTuning, NodeName, Options, PlacedNode, ScaleEvent, Scenario};

use super::CompareArgs;
use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::term::output::resolve_prefix;

/// The cluster before the scaling event.
struct StartingPoint {
    nodes: Vec<PlacedNode>,
    /// `nodes` without the shards of a real cluster that are draining already. Those leave in addition to the scaling
    /// event.
    active: Vec<PlacedNode>,
    /// Only a real cluster has a slot table.
    table: Option<SlotTable>,
}

pub(super) fn build(args: &CompareArgs, settings: &Settings) -> Result<Scenario, CliError> {
    let options = parse_options(args)?;
    let mut event = parse_event(args)?;
    let start = if let Some(nodes) = &args.nodes {
        let nodes = parse_nodes(nodes, args.to)?;
        StartingPoint { active: nodes.clone(), nodes, table: None }
    } else {
        let current = read_current_cluster(settings)?;
        event = resolve_prefixes(event, &current.nodes, &current.active)?;
        current
    };
    let after = match args.to {
        Some(to) => hashing::resized(&start.active, to)?,
        None => event.apply(&start.active)?,
    };
    Ok(Scenario::new(start.nodes, after, options, start.table)?)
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

fn parse_event(args: &CompareArgs) -> Result<ScaleEvent, CliError> {
    let reweight = |text: &String| {
        let (name, weight) =
            text.split_once('=').ok_or_else(|| CliError::invalid(format!("--weight {text:?}: expected NAME=W")))?;
        let name = NodeName::new(name).map_err(|error| CliError::invalid(format!("--weight {text:?}: {error}")))?;
        Ok((name, parse_weight("--weight", text, weight)?))
    };
    let drain =
        |name: &String| NodeName::new(name).map_err(|error| CliError::invalid(format!("--drain {name:?}: {error}")));
    Ok(ScaleEvent {
        add: args.add.iter().map(parse_added_node).collect::<Result<_, CliError>>()?,
        drain: args.drain.iter().map(drain).collect::<Result<_, CliError>>()?,
        reweight: args.weight.iter().map(reweight).collect::<Result<_, CliError>>()?,
    })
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

/// Parses `NAME[=WEIGHT][@ZONE]`.
fn parse_node(flag: &str, text: &str) -> Result<PlacedNode, CliError> {
    let context = |error: Invalid| CliError::invalid(format!("{flag} {text:?}: {error}"));
    let (rest, zone) = text.split_once('@').map_or((text, None), |(rest, zone)| (rest, Some(zone)));
    let (name, weight) = rest.split_once('=').map_or((rest, None), |(name, weight)| (name, Some(weight)));
    Ok(PlacedNode {
        name: NodeName::new(name).map_err(context)?,
        weight: weight.map_or(Ok(Weight::ONE), |weight| parse_weight(flag, text, weight))?.get(),
        zone: zone.map(Zone::new).transpose().map_err(context)?,
    })
}

fn parse_weight(flag: &str, argument: &str, weight: &str) -> Result<Weight, CliError> {
    let number = slotkeeper_core::domain::is_plain_number(weight).then(|| weight.parse().ok()).flatten();
    let weight = number.and_then(|number| Weight::new(number).ok());
    weight.ok_or_else(|| CliError::invalid(format!("{flag} {argument:?}: weight must be an integer in 0..=10000")))
}

/// Fetches the cluster's topology.
fn read_current_cluster(settings: &Settings) -> Result<StartingPoint, CliError> {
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
            name: NodeName::new(shard.id.as_str())?,
            weight: shard.weight.get(),
            zone: shard.primary.zone.clone(),
        };
        if shard.state == ShardState::Active {
            active.push(node.clone());
        }
        shards.push(node);
    }
    Ok(StartingPoint { nodes: shards, active, table: Some(table) })
}

/// Replaces the shard ID prefixes in `event` with full IDs. Ignores `--drain` for a shard that is already draining.
fn resolve_prefixes(event: ScaleEvent, shards: &[PlacedNode], active: &[PlacedNode]) -> Result<ScaleEvent, CliError> {
    let resolve = |name: &NodeName| -> Result<NodeName, CliError> {
        let names = shards.iter().map(|shard| shard.name.as_str());
        Ok(NodeName::new(resolve_prefix("shard", name.as_str(), names, Exit::NotFound)?)?)
    };
    let mut drain: Vec<NodeName> = event.drain.iter().map(resolve).collect::<Result<_, CliError>>()?;
    drain.retain(|name| active.iter().any(|shard| shard.name == *name));
    let reweight = event.reweight.iter().map(|(name, weight)| Ok((resolve(name)?, *weight)));
    Ok(ScaleEvent { reweight: reweight.collect::<Result<_, CliError>>()?, drain, add: event.add })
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
            drain: drain.iter().map(|text| NodeName::new(text).unwrap()).collect(),
            reweight: vec![(NodeName::new(heavier).unwrap(), Weight::ONE)],
            ..ScaleEvent::default()
        };
        let resolve = |event| resolve_prefixes(event, &shards, &shards[..3]).map_err(|error| format!("{error:?}"));
        assert_eq!(Ok(event(&["aaaa1", "bbbb3"], "aaab2")), resolve(event(&["aaaa", "bbbb3"], "aaab")));
        assert_eq!(Ok(event(&[], "aaab2")), resolve(event(&["cc"], "aaab2")), "cccc4 is already draining");
        assert!(resolve(event(&["aaa"], "bbbb3")).unwrap_err().contains("could be aaaa1, aaab2"));
        assert!(resolve(event(&["x"], "bbbb3")).unwrap_err().contains("not found"));
    }
}

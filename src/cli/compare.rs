//! `slotkeeper compare`: what one scale event costs under each hash family. Works without a controller; with `--current` it
//! asks for the cluster's topology and compares from there.

mod keys;
mod show;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use clap::Args;

use super::api::Api;
use super::fault::{Exit, Fault};
use super::pick;
use super::settings::Settings;
use crate::domain::{
    Comparison, Family, Invalid, Millionths, NodeId, Outcome, PlacedNode, ShardState, SlotTable, Tolerance, Weight,
    Zone,
};
use crate::hashing::{self, Event, Question, Sample, Terms, Tuning};
use crate::wire::ComparisonView;

/// What the columns of the two tables say, for `--help`.
const COLUMNS: &str = "\
The event:
  MOVED, /LEAST    keys with another node afterwards, and that over the fewest that have to move
  STRAY            of these, keys that moved between two nodes which did not change
  HEAVY, LIGHT     keys of the heaviest and the lightest node over their share: 1 is even
  CV               coefficient of variation of the nodes' keys
  BUSY             where some keys are asked for more: requests of the busiest node over its share
  HEIRS, HEIR x    a node leaves: how many take over its keys, and how much one of them grows
  MISSES, PEAK/s   what a warm cache misses by the event, each key watched for as long, and the
                   most that its source bears of it a second

The clients:
  SPREAD, MAX      owners of a key where clients do not agree on the nodes: mean and most
  LOAD             keys that some client gives to the heaviest node, over its share
  NODES, ZONES     keys whose copies are on distinct nodes, and in as many zones as can be
  MOVED            part of the copies that the event moves
  LOOKUP, MEMORY   time of a look-up here and now, and bytes that a client holds
  TOLD             bytes that a client has to be told";

/// What is compared.
#[derive(Args, Clone, Debug)]
#[command(after_long_help = COLUMNS)]
pub struct CompareArgs {
    /// The nodes before the event: a number, or NAME[=WEIGHT][@ZONE],...
    #[arg(long, value_name = "N|LIST", required_unless_present = "current", conflicts_with = "current")]
    pub nodes: Option<String>,
    /// The shards of the current cluster and their slots; asks a controller. Draining ones leave
    #[arg(long)]
    pub current: bool,
    /// So many nodes after the event: the last leave, or more join
    #[arg(long, value_name = "M", conflicts_with_all = ["add", "drain", "weight"])]
    pub to: Option<usize>,
    /// Add a node NAME[=WEIGHT][@ZONE]
    #[arg(long, value_name = "NODE")]
    pub add: Vec<String>,
    /// Drain a node; of --current the beginning of a shard's name will do
    #[arg(long, value_name = "NAME")]
    pub drain: Vec<String>,
    /// Give a node another weight, 0..=10000
    #[arg(long, value_name = "NAME=W")]
    pub weight: Vec<String>,
    /// Only these families: modulo, ring, vnodes, ketama, rendezvous, jump, maglev, bounded-load, anchor, multi-probe, slots
    #[arg(long, value_name = "FAMILY", value_delimiter = ',')]
    pub family: Vec<String>,
    /// Draw a chart into this file (SVG); - for stdout, in place of the tables
    #[arg(long, value_name = "FILE")]
    pub svg: Option<PathBuf>,
    /// Which keys.
    #[command(flatten)]
    pub keys: KeyArgs,
    /// On which terms.
    #[command(flatten)]
    pub terms: TermArgs,
}

/// Which keys.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Keys")]
pub struct KeyArgs {
    /// Keys from a file (- for stdin), one a line (LF or CRLF); a key that comes again is another request for it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["sample", "seed", "zipf"])]
    pub keys: Option<String>,
    /// Keys of the file end with a zero byte, not with a line: any other bytes are part of them
    #[arg(short = '0', long, requires = "keys")]
    pub null: bool,
    /// So many generated keys [default: 100000]
    #[arg(long, value_name = "N")]
    pub sample: Option<usize>,
    /// Which keys are generated
    #[arg(long, value_name = "S", default_value_t = 1)]
    pub seed: u64,
    /// Ask for the k-th generated key in proportion to 1/k, not for each once
    #[arg(long)]
    pub zipf: bool,
}

/// On which terms.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Terms")]
pub struct TermArgs {
    /// Requests per second of all clients
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    pub requests_per_second: u64,
    /// Slots per second that a rollout moves
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub slots_per_second: u64,
    /// Copies of each key
    #[arg(long, value_name = "R", default_value_t = 3)]
    pub copies: u32,
    /// Clients with a stale view of the nodes
    #[arg(long, value_name = "V", default_value_t = 10)]
    pub views: u32,
    /// A stale view holds at least one in so many nodes
    #[arg(long, value_name = "T", default_value_t = 2)]
    pub view_part: u32,
    /// Points for a unit of weight: vnodes and bounded-load
    #[arg(long, value_name = "N", default_value_t = 160)]
    pub points: u32,
    /// Probes of a key: multi-probe
    #[arg(long, value_name = "K", default_value_t = 21)]
    pub probes: u32,
    /// How far above its share a node may go, in percent: bounded-load
    #[arg(long, value_name = "PCT", default_value = "25")]
    pub epsilon: String,
    /// Children in the tree of a hot key
    #[arg(long, value_name = "D", default_value_t = 4)]
    pub arity: u32,
}

/// Carries out the command.
///
/// # Errors
/// [`Fault`] with the exit code.
pub fn run(args: &CompareArgs, settings: &Settings) -> Result<(), Fault> {
    let only_chart = args.svg.as_deref().is_some_and(|path| path.as_os_str() == "-");
    if only_chart && !settings.output.is_for_people() {
        return Err(Fault::invalid("--svg - and JSON would both go to stdout; give the chart a file"));
    }
    let question = question(args, settings)?;
    let sample = keys::sample(&args.keys)?;
    let comparison = compare(&question, &sample);
    if only_chart {
        return settings.output.text(&hashing::chart(&comparison));
    }
    if let Some(path) = &args.svg {
        let written = std::fs::write(path, hashing::chart(&comparison));
        written.map_err(|error| Fault::error(format!("{}: {error}", path.display())))?;
        settings.output.note(&format!("The chart is in {}.", path.display()));
    }
    if settings.output.is_for_people() {
        settings.output.text(&show::text(&comparison))
    } else {
        settings.output.json(&ComparisonView::from(&comparison))
    }
}

/// Studies the families side by side, the slowest first, as many at once as there are processors.
fn compare(question: &Question, sample: &Sample) -> Comparison {
    let slowest_first = |family: &Family| !matches!(family, Family::MultiProbe | Family::Rendezvous | Family::Anchor);
    let mut families = question.families().to_vec();
    families.sort_by_key(slowest_first);
    let next = AtomicUsize::new(0);
    let started = Instant::now();
    let clock = || u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX);
    let work = || {
        let mut done = Vec::new();
        while let Some(&family) = families.get(next.fetch_add(1, Ordering::Relaxed)) {
            done.push(hashing::study(question, sample, family, &clock));
        }
        done
    };
    let outcomes: Vec<Outcome> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..keys::processors()).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a study does not panic")).collect()
    });
    hashing::conclude(question, sample, outcomes)
}

fn question(args: &CompareArgs, settings: &Settings) -> Result<Question, Fault> {
    let terms = terms(args)?;
    let mut event = event(args)?;
    let (before, mut after, table) = if let Some(nodes) = &args.nodes {
        let before = listed(nodes, args.to)?;
        (before.clone(), before, None)
    } else {
        let sides = current(settings)?;
        event = whole_names(event, &sides.0, &sides.1)?;
        sides
    };
    after = match args.to {
        Some(to) => hashing::resized(&after, to)?,
        None => event.apply(&after)?,
    };
    Ok(Question::new(before, after, terms, table)?)
}

/// Nodes by number or by name.
fn listed(text: &str, to: Option<usize>) -> Result<Vec<PlacedNode>, Fault> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        let count = text.parse().ok().filter(|count| (1..=hashing::NODES_MAX).contains(count));
        let count = count.ok_or_else(|| {
            Fault::invalid(format!("--nodes {text:?} is not in 1..={}, nor a list of names", hashing::NODES_MAX))
        })?;
        return Ok(hashing::numbered(count, to.unwrap_or(count).min(hashing::NODES_MAX))?);
    }
    let named = |entry| {
        let node = node("--nodes", entry)?;
        if node.name.as_str().bytes().all(|byte| byte.is_ascii_digit()) {
            let why = "a number of nodes stands alone, without weight, zone or others beside it";
            return Err(Fault::invalid(format!("--nodes {entry:?}: {why}")));
        }
        Ok(node)
    };
    text.split(',').map(named).collect()
}

/// A node that joins. A number would be a name here, where elsewhere it is how many.
fn joining(text: &String) -> Result<PlacedNode, Fault> {
    let node = node("--add", text)?;
    if node.name.as_str().bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Fault::invalid(format!(
            "--add {text:?}: a number is no name of a node; to add so many, say with --to how many there are afterwards"
        )));
    }
    Ok(node)
}

/// `NAME[=WEIGHT][@ZONE]`.
fn node(flag: &str, text: &str) -> Result<PlacedNode, Fault> {
    let about = |fault: Invalid| Fault::invalid(format!("{flag} {text:?}: {fault}"));
    let (rest, zone) = text.split_once('@').map_or((text, None), |(rest, zone)| (rest, Some(zone)));
    let (name, weight) = rest.split_once('=').map_or((rest, None), |(name, weight)| (name, Some(weight)));
    Ok(PlacedNode {
        name: NodeId::new(name).map_err(about)?,
        weight: weight.map_or(Ok(Weight::ONE), |weight| parse_weight(flag, text, weight))?.get(),
        zone: zone.map(Zone::new).transpose().map_err(about)?,
    })
}

fn parse_weight(flag: &str, whole: &str, weight: &str) -> Result<Weight, Fault> {
    let number = crate::domain::is_plain_number(weight).then(|| weight.parse().ok()).flatten();
    let weight = number.and_then(|number| Weight::new(number).ok());
    weight.ok_or_else(|| Fault::invalid(format!("{flag} {whole:?}: the weight is not a number in 0..=10000")))
}

fn event(args: &CompareArgs) -> Result<Event, Fault> {
    let reweight = |text: &String| {
        let (name, weight) =
            text.split_once('=').ok_or_else(|| Fault::invalid(format!("--weight {text:?} is not NAME=W")))?;
        let name = NodeId::new(name).map_err(|fault| Fault::invalid(format!("--weight {text:?}: {fault}")))?;
        Ok((name, parse_weight("--weight", text, weight)?))
    };
    let drain = |name: &String| NodeId::new(name).map_err(|fault| Fault::invalid(format!("--drain {name:?}: {fault}")));
    Ok(Event {
        add: args.add.iter().map(joining).collect::<Result<_, Fault>>()?,
        drain: args.drain.iter().map(drain).collect::<Result<_, Fault>>()?,
        reweight: args.weight.iter().map(reweight).collect::<Result<_, Fault>>()?,
    })
}

/// The beginning of a shard's name stands for it, as in other commands. One that drains already leaves without being told.
fn whole_names(event: Event, shards: &[PlacedNode], active: &[PlacedNode]) -> Result<Event, Fault> {
    let whole = |name: &NodeId| -> Result<NodeId, Fault> {
        let names = shards.iter().map(|shard| shard.name.as_str());
        Ok(NodeId::new(pick::one("shard", name.as_str(), names, Exit::NotFound)?)?)
    };
    let mut drain: Vec<NodeId> = event.drain.iter().map(whole).collect::<Result<_, Fault>>()?;
    drain.retain(|name| active.iter().any(|shard| shard.name == *name));
    let reweight = event.reweight.iter().map(|(name, weight)| Ok((whole(name)?, *weight)));
    Ok(Event { reweight: reweight.collect::<Result<_, Fault>>()?, drain, add: event.add })
}

fn terms(args: &CompareArgs) -> Result<Terms, Fault> {
    let families: Vec<Family> = args.family.iter().map(|name| name.parse()).collect::<Result<_, Invalid>>()?;
    let terms = &args.terms;
    let epsilon = Tolerance::from_percent(&terms.epsilon)
        .map_err(|fault| Fault::invalid(format!("--epsilon {:?}: {}", terms.epsilon, fault.reason)))?;
    if epsilon.0 < 1000 {
        return Err(Fault::invalid(format!("--epsilon {:?}: it is not in 0.1..=100 percent", terms.epsilon)));
    }
    let tuning = Tuning {
        points: terms.points,
        probes: terms.probes,
        epsilon: Millionths(epsilon.0.into()),
        ..Tuning::default()
    };
    let terms = Terms {
        families: if families.is_empty() { Family::ALL.to_vec() } else { families },
        tuning,
        copies: terms.copies,
        views: terms.views,
        view_part: terms.view_part,
        requests_per_second: terms.requests_per_second,
        slots_per_second: terms.slots_per_second,
        arity: terms.arity,
    };
    terms.validate()?;
    Ok(terms)
}

type Sides = (Vec<PlacedNode>, Vec<PlacedNode>, Option<SlotTable>);

/// The shards of the cluster now, and those of them that are not draining.
fn current(settings: &Settings) -> Result<Sides, Fault> {
    let api = Api::open(settings)?;
    let topology = api.call(api.cluster.topology())?;
    let mut table = topology.table;
    let mut sides: Sides = (Vec::new(), Vec::new(), None);
    for shard in topology.shards {
        // One that is drained already was no node before the event either.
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
            sides.1.push(node.clone());
        }
        sides.0.push(node);
    }
    sides.2 = Some(table);
    Ok(sides)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_of_nodes_stands_alone() {
        assert_eq!(listed("10", None).unwrap().len(), 10);
        for text in ["10@a", "10=2", "10,11"] {
            assert!(
                format!("{:?}", listed(text, None).unwrap_err()).contains("a number of nodes stands alone"),
                "{text}"
            );
        }
    }

    #[test]
    fn shards_are_meant_by_the_beginning_of_their_names() {
        let shards = listed("aaaa1=1,aaab2=1,bbbb3=1,cccc4=1", None).unwrap();
        let event = |drain: &[&str], heavier: &str| Event {
            drain: drain.iter().map(|text| NodeId::new(text).unwrap()).collect(),
            reweight: vec![(NodeId::new(heavier).unwrap(), Weight::ONE)],
            ..Event::default()
        };
        let whole = |event| whole_names(event, &shards, &shards[..3]).map_err(|fault| format!("{fault:?}"));
        assert_eq!(Ok(event(&["aaaa1", "bbbb3"], "aaab2")), whole(event(&["aaaa", "bbbb3"], "aaab")));
        assert_eq!(Ok(event(&[], "aaab2")), whole(event(&["cc"], "aaab2")), "cccc4 drains already");
        assert!(whole(event(&["aaa"], "bbbb3")).unwrap_err().contains("could be aaaa1, aaab2"));
        assert!(whole(event(&["x"], "bbbb3")).unwrap_err().contains("there is no shard"));
    }
}

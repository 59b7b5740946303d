//! Reads and writes the *cluster file*, which says what a cluster should look like. `apply -f` reads it, and `cluster
//! export` writes it.
//!
//! The file has one of two forms: a `[[shard]]` table for each shard, with its nodes and its weight, or one list of
//! `nodes` with a number of `replicas`, from which the controller forms the shards. Both can have a `[zones]` table.
//! Each address can be a pattern such as `valkey-{0..7}:6379`. `docs/reference/cluster-file.md` describes the format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use serde::Deserialize;
use slotkeeper_core::domain::{Address, NODES_MAX, Node, NodeState, SHARDS_MAX, Topology, Weight, Zone};
use slotkeeper_core::wire::{DesiredShard, DesiredState};
use toml::Spanned;

use crate::error::CliError;
use crate::term::input;
use crate::{text_file, toml_file};

/// Longer than any address, and short enough that all expansions of a pattern fit in memory.
const PATTERN_MAX_BYTES: usize = 512;

const EXPECTED_FORM: &str = r#"expected either one table per shard, or a list of servers with a replica count:

  [[shard]]                                         nodes = ["valkey-{0..7}.valkey:6379"]
  nodes = ["10.0.4.12:6379", "10.0.4.13:6379"]      replicas = 1
  weight = 1"#;

/// A list of address patterns. `Spanned` keeps the position of a value in the file, for error messages.
type Patterns = Spanned<Vec<Spanned<String>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ClusterFile {
    nodes: Option<Patterns>,
    replicas: Option<Spanned<u8>>,
    #[serde(default)]
    shard: Vec<ShardTable>,
    #[serde(default)]
    zones: BTreeMap<Zone, Patterns>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ShardTable {
    nodes: Patterns,
    weight: Option<Weight>,
}

/// A mistake in the file, and its position in bytes.
#[derive(Debug)]
struct Mistake {
    offset: usize,
    message: String,
}

impl Mistake {
    fn at<T>(value: &Spanned<T>, message: impl Into<String>) -> Self {
        Self { offset: value.span().start, message: message.into() }
    }
}

/// Reads the file at `path`, or stdin for `-`.
///
/// # Errors
/// An invalid file gives an error with the number of the line and the expected form.
pub fn read(path: &str) -> Result<DesiredState, CliError> {
    let text = input::read(path)?;
    parse(&text).map_err(|mistake| CliError::invalid(describe(&mistake, path, &text)))
}

fn describe(mistake: &Mistake, path: &str, text: &str) -> String {
    let line = text_file::find_line(text.as_bytes(), mistake.offset);
    format!("{path}:{line}: {}\n{EXPECTED_FORM}", mistake.message)
}

fn parse(text: &str) -> Result<DesiredState, Mistake> {
    let file: ClusterFile =
        toml_file::parse(text).map_err(|error| Mistake { offset: error.offset, message: error.message })?;
    let mut listed = BTreeSet::new();
    let mut desired = match identify_form(&file)? {
        Form::List { nodes, replicas } => read_list(nodes, replicas, &mut listed)?,
        Form::ShardTables => read_shard_tables(&file.shard, &mut listed)?,
    };
    let mut with_zone = BTreeSet::new();
    for (zone, patterns) in &file.zones {
        let nodes = expand(patterns, &mut with_zone)?;
        if let Some(address) = nodes.iter().find(|address| !listed.contains(address)) {
            return Err(Mistake::at(patterns, format!("{address} is in zone {zone}, but not among the nodes")));
        }
        desired.zones.insert(zone.clone(), nodes);
    }
    Ok(desired)
}

/// How a file lists its servers.
enum Form<'a> {
    List { nodes: &'a Patterns, replicas: &'a Spanned<u8> },
    ShardTables,
}

fn identify_form(file: &ClusterFile) -> Result<Form<'_>, Mistake> {
    let has_shard_tables = !file.shard.is_empty();
    match (&file.nodes, &file.replicas) {
        (Some(nodes), _) if has_shard_tables => {
            Err(Mistake::at(nodes, "`nodes` cannot be combined with [[shard]] tables"))
        }
        (Some(nodes), Some(replicas)) => Ok(Form::List { nodes, replicas }),
        (Some(nodes), None) => Err(Mistake::at(nodes, "`nodes` needs `replicas`, which can be 0")),
        (None, Some(replicas)) => Err(Mistake::at(replicas, "`replicas` needs a top-level `nodes`")),
        (None, None) if has_shard_tables => Ok(Form::ShardTables),
        (None, None) => Err(Mistake { offset: 0, message: "the file lists no node".to_owned() }),
    }
}

fn read_list(
    nodes: &Patterns,
    replicas: &Spanned<u8>,
    listed: &mut BTreeSet<Address>,
) -> Result<DesiredState, Mistake> {
    let nodes = expand(nodes, listed)?;
    let count = nodes.len();
    let shard_size = usize::from(*replicas.get_ref()) + 1;
    if count > SHARDS_MAX * shard_size {
        return Err(Mistake::at(replicas, describe_limits()));
    }
    if !count.is_multiple_of(shard_size) {
        return Err(Mistake::at(replicas, format!("{count} nodes cannot form shards of {shard_size} nodes each")));
    }
    Ok(DesiredState { nodes, replicas: Some(*replicas.get_ref()), ..DesiredState::default() })
}

fn read_shard_tables(tables: &[ShardTable], listed: &mut BTreeSet<Address>) -> Result<DesiredState, Mistake> {
    if let Some(table) = tables.get(SHARDS_MAX) {
        return Err(Mistake::at(&table.nodes, describe_limits()));
    }
    let mut shards = Vec::new();
    for table in tables {
        let weight = Some(table.weight.unwrap_or(Weight::ONE));
        shards.push(DesiredShard { nodes: expand(&table.nodes, listed)?, weight });
    }
    Ok(DesiredState { shards, ..DesiredState::default() })
}

/// Returns the addresses of a non-empty list, and adds them to `seen`, which must not have them yet.
fn expand(patterns: &Patterns, seen: &mut BTreeSet<Address>) -> Result<Vec<Address>, Mistake> {
    let mut addresses = Vec::new();
    for pattern in patterns.get_ref() {
        for address in expand_pattern(pattern.get_ref()).map_err(|reason| Mistake::at(pattern, reason))? {
            if !seen.insert(address.clone()) {
                return Err(Mistake::at(pattern, format!("{address} is listed twice")));
            }
            if seen.len() > NODES_MAX {
                return Err(Mistake::at(pattern, describe_limits()));
            }
            addresses.push(address);
        }
    }
    if addresses.is_empty() { Err(Mistake::at(patterns, "the list is empty")) } else { Ok(addresses) }
}

fn describe_limits() -> String {
    format!("the file lists more than a cluster can have: {SHARDS_MAX} shards and {NODES_MAX} nodes")
}

/// Writes the file for the active nodes of `topology`. Sorts the nodes by address, so that a failover does not change
/// it.
pub fn write(topology: &Topology) -> String {
    let text = format_shards(topology) + &format_zones(topology);
    text.trim_end().to_owned()
}

fn format_shards(topology: &Topology) -> String {
    let mut weights_by_nodes = BTreeMap::new();
    for shard in &topology.shards {
        let nodes: BTreeSet<Address> = std::iter::once(&shard.primary)
            .chain(&shard.replicas)
            .filter(|node| is_active(node))
            .map(Address::from)
            .collect();
        // A weight sets the shard's share of the slots. If all slots belong to other shards, this one gets the weight
        // 0, because the file would otherwise ask to fill it.
        let stays_empty = topology.table.unassigned_count() == 0 && topology.table.count_of(&shard.id) == 0;
        if !nodes.is_empty() {
            weights_by_nodes.insert(nodes, if stays_empty { 0 } else { shard.weight.get() });
        }
    }
    let mut text = String::new();
    for (nodes, weight) in weights_by_nodes {
        let _ = writeln!(text, "[[shard]]\nnodes = {}", format_addresses(&nodes));
        if weight != 1 {
            let _ = writeln!(text, "weight = {weight}");
        }
        text.push('\n');
    }
    text
}

fn format_zones(topology: &Topology) -> String {
    let mut zones: BTreeMap<&Zone, BTreeSet<Address>> = BTreeMap::new();
    for node in topology.nodes().filter(|node| is_active(node)) {
        if let Some(zone) = &node.zone {
            zones.entry(zone).or_default().insert(node.into());
        }
    }
    if zones.is_empty() {
        return String::new();
    }
    let mut text = "[zones]\n".to_owned();
    for (zone, nodes) in zones {
        let _ = writeln!(text, "\"{zone}\" = {}", format_addresses(&nodes));
    }
    text
}

fn is_active(node: &Node) -> bool {
    node.state == NodeState::Active
}

fn format_addresses(addresses: &BTreeSet<Address>) -> String {
    let quoted: Vec<String> = addresses.iter().map(|address| format!("\"{address}\"")).collect();
    format!("[{}]", quoted.join(", "))
}

/// Returns the addresses that `text` stands for, in order. Expands each `{FIRST..LAST}` as a shell does: both ends are
/// included, and a leading zero sets the width.
fn expand_pattern(text: &str) -> Result<Vec<Address>, String> {
    if text.len() > PATTERN_MAX_BYTES {
        return Err(format!("the address is longer than {PATTERN_MAX_BYTES} bytes"));
    }
    // `expanded` has every expansion of the text before `rest`.
    let mut expanded = vec![String::new()];
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('{') {
        let invalid = || "invalid range: expected {FIRST..LAST}, such as {0..7}".to_owned();
        let (range, after) = after.split_once('}').ok_or_else(invalid)?;
        let (first, last, width) = parse_range(range).ok_or_else(invalid)?;
        if expanded.len().saturating_mul(usize::from(last - first) + 1) > NODES_MAX {
            return Err(describe_limits());
        }
        let extend = |start: String| (first..=last).map(move |number| format!("{start}{before}{number:0width$}"));
        expanded = expanded.into_iter().flat_map(extend).collect();
        rest = after;
    }
    let addresses = expanded.iter().map(|start| format!("{start}{rest}").parse::<Address>());
    addresses.collect::<Result<_, _>>().map_err(|invalid| invalid.reason)
}

/// Parses `FIRST..LAST` into both numbers and the minimum number of digits.
fn parse_range(text: &str) -> Option<(u16, u16, usize)> {
    let (first, last) = text.split_once("..")?;
    // `parse` alone would also accept a leading `+`.
    if !first.bytes().chain(last.bytes()).all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let has_leading_zero = first.len() > 1 && first.starts_with('0');
    let width = if has_leading_zero { first.len() } else { 0 };
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (first <= last).then_some((first, last, width))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use slotkeeper_core::wire::TopologyBody;

    use super::*;

    #[test]
    fn both_forms_are_read() {
        let vectors: Value =
            serde_json::from_str(include_str!("../../../../tests/fixtures/cluster_files.json")).unwrap();
        for file in vectors["files"].as_array().unwrap() {
            let desired = parse(file["text"].as_str().unwrap()).unwrap();
            assert_eq!(serde_json::to_value(desired).unwrap(), file["desired"]);
        }
    }

    #[test]
    fn mistakes_name_their_line() {
        for (text, line, expected) in [
            ("", 1, "lists no node"),
            ("[[shard]]\nnodes = ['a:1'\nweight = 1", 3, ""),
            ("[[shard]]\nnodes = ['a:1']\nwieght = 2", 3, "unknown field `wieght`"),
            ("[[shard]]\nnodes = ['a:1']\nweight = 10001", 3, "10001"),
            ("[[shard]]\nnodes = [\n'a:1',\n'a']", 4, "is not HOST:PORT"),
            ("[[shard]]\nnodes = ['a:1']\n[[shard]]\nnodes = ['a:{1..2}']", 4, "a:1 is listed twice"),
            ("[[shard]]\nnodes = []", 2, "empty"),
            ("\n[[shard]]\nweight = 1", 2, "missing field `nodes`"),
            ("\nnodes = ['a:1']\n[[shard]]\nnodes = ['b:1']", 2, "cannot be combined"),
            ("nodes = ['a:{1..3}']\nreplicas = 1", 2, "3 nodes cannot form shards of 2"),
            ("nodes = ['a:1']", 1, "needs `replicas`"),
            ("nodes = ['a:1']\nreplicas = 0\n[zones]\nx = ['b:1']", 4, "b:1 is in zone x, but not among"),
            ("nodes = ['a:1']\nreplicas = 0\n[zones]\nx = ['a:1']\ny = ['a:1']", 5, "listed twice"),
        ] {
            let message = describe(&parse(text).unwrap_err(), "c.toml", text);
            assert!(message.starts_with(&format!("c.toml:{line}: ")) && message.contains(expected), "{message}");
            assert!(message.ends_with(EXPECTED_FORM), "{message}");
        }
    }

    fn expand(text: &str) -> Result<String, String> {
        let addresses = expand_pattern(text)?;
        Ok(addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
    }

    /// The expected values come from `echo` in bash.
    #[test]
    fn ranges_expand_as_in_a_shell() {
        assert_eq!(expand("v-{0..2}.v:6379").unwrap(), "v-0.v:6379 v-1.v:6379 v-2.v:6379");
        assert_eq!(expand("h{1..2}:{7000..7001}").unwrap(), "h1:7000 h1:7001 h2:7000 h2:7001");
        assert_eq!(expand("h{09..10}:1").unwrap(), "h09:1 h10:1");
        assert_eq!(expand("[::1]:1").unwrap(), "[::1]:1");
    }

    #[test]
    fn malformed_and_huge_ranges_are_rejected() {
        for bad in ["h{2..1}:1", "h{1..}:1", "h{1,2}:1", "h{1..2:1", "h}:1", "h{+1..2}:1", "h:{0..1}", "h{0..9}"] {
            assert!(expand(bad).is_err(), "{bad}");
        }
        assert!(expand("h{0..65535}-{0..65535}:1").unwrap_err().contains("8192 nodes"));
        assert!(expand(&format!("{}{{0..9}}:1", "h".repeat(600))).unwrap_err().contains("longer than 512 bytes"));
    }

    #[test]
    fn whole_file_is_limited_to_the_largest_cluster() {
        let tables = |count: usize, ports: &str| -> String {
            (0..count).map(|shard| format!("[[shard]]\nnodes = ['h{shard}:{ports}']")).collect::<Vec<_>>().join("\n")
        };
        for largest in [tables(4096, "{1..2}"), "replicas = 1\nnodes = ['h{1..8192}:1']".to_owned()] {
            let desired = parse(&largest).unwrap();
            assert_eq!((desired.listed().count(), desired.validate().is_ok()), (8192, true));
        }
        for text in [
            tables(4097, "1"),
            tables(3, "{1..4096}"),
            "replicas = 0\nnodes = ['h{1..4097}:1']".to_owned(),
            "replicas = 2\nnodes = ['a{1..8192}:1', 'b:1']".to_owned(),
        ] {
            assert!(parse(&text).unwrap_err().message.ends_with("4096 shards and 8192 nodes"));
        }
    }

    /// Returns a topology at every limit: the most shards, nodes and ranges, with the longest names.
    fn build_largest_topology() -> TopologyBody {
        let label = "h".repeat(61);
        let node = |n: usize| {
            let host = format!("n{n:04}.{label}.{label}.{label}.{label}");
            json!({"id": format!("n{n:063}"), "host": host, "port": 65535, "zone": format!("z{n:063}")})
        };
        let shard = |n: usize| {
            let ranges: Vec<_> = (n..16384).step_by(SHARDS_MAX).map(|slot| [slot, slot]).collect();
            json!({"id": format!("s{n:063}"), "weight": 10000, "state": "active", "primary": node(2 * n),
                "replicas": [node(2 * n + 1)], "ranges": ranges})
        };
        let shards: Vec<Value> = (0..SHARDS_MAX).map(shard).collect();
        let ownership: Vec<_> = (0..16384_u64).map(|slot| [slot, slot, (1 << 52) + slot]).collect();
        let body = json!({"kind": "full", "cluster_id": "c-1", "generation": 1, "epoch": 1, "slots": 16384,
            "key_hash": "crc16-xmodem", "hash_tag": "{}", "shards": shards, "unassigned": [], "moving": [],
            "ownership": ownership});
        serde_json::from_value(body).unwrap()
    }

    #[test]
    fn every_export_of_the_largest_cluster_can_be_read() {
        let body = build_largest_topology();
        let json = serde_json::to_string_pretty(&body).unwrap();
        let topology = Topology::try_from(body).unwrap();
        let (file, dump) = (write(&topology), slotkeeper_cluster_nodes::print(&topology));
        let desired = parse(&file).unwrap();
        assert_eq!((desired.listed().count(), desired.validate().is_ok()), (8192, true));
        assert_eq!(slotkeeper_cluster_nodes::adopt(dump.as_bytes(), None).unwrap().nodes.len(), 8192);
        // `cluster adopt` sends its file as a JSON string, and a request has the same limit as a file.
        let requests = [serde_json::to_string(&desired), serde_json::to_string(&json), serde_json::to_string(&dump)];
        for text in requests.map(Result::unwrap).into_iter().chain([file]) {
            assert!(text.len() < text_file::TEXT_MAX_BYTES, "{} bytes: {text:.40}", text.len());
        }
    }
}

//! Selects the nodes of a `CLUSTER NODES` output that an import records. It skips leftovers, such as a dead primary
//! without slots. Each skipped or unhealthy node gets a note for the operator.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Host, Node, NodeId, NodeState, plural};

use super::ParseError;
use super::line::{FlagHealth, Line, LineRole, Lines};
use super::parse::malformed;

/// A node to import.
pub(super) struct Member<'a> {
    pub node: Node,
    /// The line number, for errors.
    number: usize,
    pub line: &'a Line,
}

/// Where the output comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// Failed replicas stay active, because drift detection will report them.
    RunningCluster,
    /// Nothing checks the nodes later, so failed replicas are imported as lost, which keeps plans from promoting them.
    File,
}

/// What the import does with one node. The text is the note for the operator.
enum Decision {
    Adopt,
    AdoptUnhealthy(NodeState, String),
    Skip(String),
}

/// Returns the members and the notes.
pub(super) fn select(
    lines: &Lines,
    source: Source,
) -> Result<(BTreeMap<&NodeId, Member<'_>>, Vec<String>), ParseError> {
    let mut members = BTreeMap::new();
    let mut notes = Vec::new();
    let healthy = healthy_addresses(lines);
    for (id, (number, line)) in lines {
        let decision = match &line.role {
            LineRole::Master => decide_primary(line).map_err(|reason| malformed(*number, reason))?,
            LineRole::ReplicaOf(primary) => {
                let (_, primary_line) = &lines[primary];
                decide_replica(line, primary_line, &healthy, source)
            }
            LineRole::Handshake => Decision::Skip(format!("node {id} is in handshake: skipped")),
            LineRole::Unknown if matches!(line.health, FlagHealth::Suspected | FlagHealth::Failed) => {
                let flag = line.health.flag();
                Decision::Skip(format!("node {id} is marked {flag} and its primary is unknown: skipped"))
            }
            LineRole::Unknown => Decision::Skip(format!("node {id} has no role yet: skipped")),
        };
        let state = match decision {
            Decision::Adopt => NodeState::Active,
            Decision::AdoptUnhealthy(state, note) => {
                notes.push(note);
                state
            }
            Decision::Skip(note) => {
                notes.push(note);
                continue;
            }
        };
        if line.port == 0 {
            return Err(malformed(*number, format!("port 0: node {id} has no client port")));
        }
        let host = line.host.clone().expect("only noaddr nodes lack a host");
        let node = Node { id: id.clone(), host, port: line.port, zone: None, state, announced: None };
        members.insert(id, Member { node, number: *number, line });
    }
    Ok((members, notes))
}

/// Fails if the primary owns slots but has no address.
fn decide_primary(line: &Line) -> Result<Decision, String> {
    if line.health == FlagHealth::Good {
        return Ok(Decision::Adopt);
    }
    let id = &line.id;
    let flag = line.health.flag();
    let owned: usize = line.ranges.iter().map(|range| range.count()).sum();
    if owned == 0 {
        return Ok(Decision::Skip(format!("primary {id} is marked {flag} and owns no slots: skipped")));
    }
    if line.health == FlagHealth::Addressless {
        return Err(format!("primary {id} has no address (noaddr) but owns {}", plural(owned, "slot")));
    }
    let note = format!(
        "primary {id} is marked {flag} and owns {}: adopted with max_slots {owned}; its \
         slots cannot move until it recovers or fails over; remove the limit afterwards",
        plural(owned, "slot")
    );
    Ok(Decision::AdoptUnhealthy(NodeState::Active, note))
}

fn decide_replica(line: &Line, primary_line: &Line, healthy: &BTreeSet<(&Host, u16)>, source: Source) -> Decision {
    let id = &line.id;
    let primary = &primary_line.id;
    if is_skipped(primary_line) {
        return Decision::Skip(format!("replica {id} replicates the skipped primary {primary}: skipped"));
    }
    let flag = line.health.flag();
    let is_address_taken = line.host.as_ref().is_some_and(|host| healthy.contains(&(host, line.port)));
    match line.health {
        FlagHealth::Good => Decision::Adopt,
        FlagHealth::Addressless => Decision::Skip(format!("replica {id} has no address (noaddr): skipped")),
        _ if is_address_taken => {
            Decision::Skip(format!("replica {id} is marked {flag} and its address belongs to another node: skipped"))
        }
        _ if source == Source::RunningCluster => Decision::AdoptUnhealthy(
            NodeState::Active,
            format!("replica {id} of {primary} is marked {flag}: adopted as active; check the cluster"),
        ),
        _ => Decision::AdoptUnhealthy(
            NodeState::Lost,
            format!("replica {id} of {primary} is marked {flag}: adopted as lost; undrain it when it recovers"),
        ),
    }
}

/// Whether the import leaves this primary out, because it is unhealthy and owns no slots.
fn is_skipped(primary: &Line) -> bool {
    primary.health != FlagHealth::Good && primary.ranges.is_empty()
}

/// Returns the addresses of healthy nodes, which are used to recognize stale entries: a server that restarts with a new
/// ID leaves its old entry behind at the same address.
fn healthy_addresses(lines: &Lines) -> BTreeSet<(&Host, u16)> {
    let is_member = |line: &&Line| matches!(line.role, LineRole::Master | LineRole::ReplicaOf(_));
    let healthy = lines.values().map(|(_, line)| line).filter(is_member).filter(|line| line.health == FlagHealth::Good);
    healthy.filter_map(|line| Some((line.host.as_ref()?, line.port))).collect()
}

/// Checks that addresses are unique.
pub(super) fn check_addresses(members: &BTreeMap<&NodeId, Member<'_>>) -> Result<(), ParseError> {
    let mut by_address: BTreeMap<(&Host, u16), &Member<'_>> = BTreeMap::new();
    let mut in_order: Vec<_> = members.values().collect();
    in_order.sort_by_key(|member| member.number);
    for member in in_order {
        let Node { id, host, port, .. } = &member.node;
        if let Some(other) = by_address.insert((host, *port), member) {
            let reason = format!(
                "nodes {} (line {}) and {id} have the same address, {}",
                other.node.id, other.number, member.node
            );
            return Err(malformed(member.number, reason));
        }
    }
    Ok(())
}

/// Returns the failed primaries without slots that the import skips, unless another node has their address. The
/// controller imports such a node after all if the request names its address.
pub(super) fn list_failed(lines: &Lines, members: &BTreeMap<&NodeId, Member<'_>>) -> Vec<Node> {
    let mut taken: BTreeSet<(&Host, u16)> =
        members.values().map(|member| (&member.node.host, member.node.port)).collect();
    let mut failed = Vec::new();
    for (_, line) in lines.values() {
        if line.role != LineRole::Master || !is_skipped(line) || line.port == 0 {
            continue;
        }
        let Some(host) = &line.host else { continue };
        if taken.insert((host, line.port)) {
            let (id, host) = (line.id.clone(), host.clone());
            failed.push(Node { id, host, port: line.port, zone: None, state: NodeState::Active, announced: None });
        }
    }
    failed
}

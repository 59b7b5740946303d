//! Parses a whole `CLUSTER NODES` output, and checks its lines against each other.
//!
//! [`Lines`] maps each node ID to its line number and its parsed line. Line number 0 in an error means the whole text.

use slotkeeper_core::domain::{Host, NodeId, Slot, SlotRange};

use super::line::{self, Line, LineRole, Lines, SLOT_FIELDS_MAX, quote};
use super::{NodeEntry, ParseError, TEXT_MAX_BYTES, View};

/// The most lines. Offline plans allow a shard for each slot.
const NODES_MAX: usize = 16_384;

/// Parses one node's `CLUSTER NODES` output into a `View`. Unlike an import, accepts replicas of replicas and replicas
/// of unknown nodes, because both occur briefly after a failover.
pub(super) fn view(text: &[u8], default_host: Option<&Host>) -> Result<View, ParseError> {
    let lines = parse_lines(text, default_host)?;
    check_roles(&lines)?;
    check_ranges(&lines)?;
    let nodes: Vec<NodeEntry> = lines.into_values().map(|(_, line)| line.into()).collect();
    let myself = nodes.iter().position(|node| node.myself);
    Ok(View { nodes, myself })
}

/// Returns `text` with single spaces between the fields of each line, and without byte order marks. A server's reply
/// must keep its spaces, because they can be part of an invalid host.
pub(super) fn remove_layout(text: &[u8]) -> Result<Vec<u8>, ParseError> {
    check_length(text)?;
    let mut plain = Vec::with_capacity(text.len());
    for (number, line) in (1..).zip(text.split_inclusive(|&b| b == b'\n')) {
        let line = std::str::from_utf8(line).map_err(|_| malformed(number, format!("{} is not UTF-8", quote(line))))?;
        let fields = line.split(|c: char| c.is_whitespace() || c == '\u{feff}').filter(|field| !field.is_empty());
        for (index, field) in fields.enumerate() {
            plain.extend((index > 0).then_some(b' '));
            plain.extend(field.as_bytes());
        }
        plain.extend(line.ends_with('\n').then_some(b'\n'));
    }
    Ok(plain)
}

fn check_length(text: &[u8]) -> Result<(), ParseError> {
    if text.len() > TEXT_MAX_BYTES {
        return Err(malformed(0, format!("the CLUSTER NODES output is longer than {TEXT_MAX_BYTES} bytes")));
    }
    Ok(())
}

/// Parses all lines and checks that IDs are unique and at most one line is `myself`.
pub(super) fn parse_lines(text: &[u8], default_host: Option<&Host>) -> Result<Lines, ParseError> {
    check_length(text)?;
    let mut slot_fields = 0;
    let mut lines = Lines::new();
    let mut myself: Option<usize> = None;
    for (number, bytes) in (1..).zip(text.split(|&b| b == b'\n')) {
        let bytes = bytes.strip_suffix(b"\r").unwrap_or(bytes);
        if bytes.contains(&0) {
            return Err(malformed(number, format!("unexpected NUL byte in {}", quote(bytes))));
        }
        if bytes.is_empty() {
            continue;
        }
        let line = line::parse(bytes, default_host).map_err(|reason| malformed(number, reason))?;
        // A parsed line is many times larger than its text.
        slot_fields += line.ranges.len() + line.open.len();
        if lines.len() == NODES_MAX || slot_fields > SLOT_FIELDS_MAX {
            return Err(malformed(number, format!("more than {NODES_MAX} nodes or {SLOT_FIELDS_MAX} slot ranges")));
        }
        if line.myself {
            if let Some(first) = myself {
                return Err(malformed(number, format!("duplicate myself flag; line {first} is the first")));
            }
            myself = Some(number);
        }
        let id = line.id.clone();
        if let Some((first, _)) = lines.insert(id.clone(), (number, line)) {
            return Err(malformed(number, format!("node {id} is listed twice; line {first} is the first")));
        }
    }
    if lines.is_empty() {
        return Err(malformed(0, "the CLUSTER NODES output is empty"));
    }
    Ok(lines)
}

/// Checks that only primaries own slots.
pub(super) fn check_roles(lines: &Lines) -> Result<(), ParseError> {
    for (id, (number, line)) in lines {
        if !matches!(line.role, LineRole::Master)
            && let Some(range) = line.ranges.first()
        {
            return Err(malformed(*number, format!("node {id} is not a primary but lists the slots {range}")));
        }
    }
    Ok(())
}

/// Checks that no slot is listed twice. Compares whole ranges instead of single slots for speed, because a migration
/// parses `CLUSTER NODES` output frequently.
pub(super) fn check_ranges(lines: &Lines) -> Result<(), ParseError> {
    let mut ranges: Vec<(SlotRange, &NodeId)> = Vec::new();
    for (id, (_, line)) in lines {
        ranges.extend(line.ranges.iter().map(|range| (*range, id)));
    }
    ranges.sort_unstable_by(|(range, id), (other, other_id)| (range.first(), id).cmp(&(other.first(), other_id)));
    for pair in ranges.windows(2) {
        let (before, one) = pair[0];
        let (range, other) = pair[1];
        let slot = range.first();
        if slot <= before.last() {
            return Err(if one == other {
                malformed(lines[one].0, format!("slot {slot} is listed twice by {one}"))
            } else {
                two_owners(lines, slot, one, other)
            });
        }
    }
    Ok(())
}

fn two_owners(lines: &Lines, slot: Slot, a: &NodeId, b: &NodeId) -> ParseError {
    let (line_a, _) = &lines[a];
    let (line_b, _) = &lines[b];
    let (first, first_line, later, later_line) =
        if line_a < line_b { (a, line_a, b, line_b) } else { (b, line_b, a, line_a) };
    malformed(*later_line, format!("slot {slot} is owned by two primaries: {first} (line {first_line}) and {later}"))
}

pub(super) fn malformed(line: usize, reason: impl Into<String>) -> ParseError {
    ParseError::Malformed { line, reason: reason.into() }
}

impl From<Line> for NodeEntry {
    fn from(line: Line) -> Self {
        let Line {
            id,
            host,
            invalid_host,
            name,
            port,
            myself,
            role,
            health,
            ping_sent_ms,
            pong_received_ms,
            config_epoch,
            connected,
            ranges,
            open,
            ..
        } = line;
        Self {
            id,
            host,
            invalid_host,
            hostname: name,
            port,
            myself,
            role,
            health,
            ping_sent_ms,
            pong_received_ms,
            config_epoch,
            connected,
            ranges,
            open,
        }
    }
}

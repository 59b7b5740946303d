//! Parses one line of `CLUSTER NODES` output, which describes one node:
//!
//! `id host:port@bus[,hostname[,aux=value…]] flags master ping pong epoch link slots…`
//!
//! Each field is checked on its own here, and an error quotes the offending text. `parse` then checks the lines against
//! each other.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Host, Invalid, NodeId, Slot, SlotRange};

/// The number of fields that precede the slot list.
const FIELDS: usize = 8;
/// The most entries in all slot lists: each slot as a range of its own, and as an open slot.
pub(super) const SLOT_FIELDS_MAX: usize = 2 * 16_384;
/// The length of a Redis node ID.
const ID_DIGITS: usize = 40;

/// The parsed `CLUSTER NODES` output: maps each node ID to `(line number, parsed line)`.
pub(super) type Lines = BTreeMap<NodeId, (usize, Line)>;

/// One parsed line. See [`super::NodeEntry`] for the shared fields.
#[derive(Debug)]
pub(super) struct Line {
    pub(super) id: NodeId,
    pub(super) host: Option<Host>,
    pub(super) invalid_host: Option<String>,
    /// The announced host name.
    pub(super) name: Option<Host>,
    pub(super) port: u16,
    pub(super) myself: bool,
    pub(super) role: LineRole,
    pub(super) health: FlagHealth,
    /// Whether this is a healthy replica whose primary field is `-`. An import from a file rejects such a line, because
    /// nothing tells which shard the replica belongs to.
    pub(super) orphaned: bool,
    pub(super) ping_sent_ms: u64,
    pub(super) pong_received_ms: u64,
    pub(super) config_epoch: u64,
    pub(super) connected: bool,
    pub(super) ranges: Vec<SlotRange>,
    pub(super) open: Vec<Open>,
}

/// A slot that a node is migrating or importing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    /// The slot.
    pub slot: Slot,
    /// Whether the slot is migrating or importing, and the node at the other end of the migration.
    pub flag: Flag,
}

/// The migration state of an open slot.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Flag<N = NodeId> {
    /// `[slot->-node]`: keys are moving to the given node, and requests for missing keys are redirected there.
    Migrating(N),
    /// `[slot-<-node]`: keys are arriving from the given node.
    Importing(N),
}

impl std::fmt::Display for Flag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Migrating(node) => write!(f, "migrating to {node}"),
            Self::Importing(node) => write!(f, "importing from {node}"),
        }
    }
}

/// A node's role in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LineRole {
    /// A primary, which may own slots.
    Master,
    /// A replica of the given node.
    ReplicaOf(NodeId),
    /// A node that has not finished joining.
    Handshake,
    /// `noflags`, or a replica whose primary is unknown or was forgotten.
    Unknown,
}

/// A node's health according to its `CLUSTER NODES` flags. The variants are ordered from best to worst. If a node has
/// several failure flags, the worst one applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlagHealth {
    /// No failure flag is set.
    Good,
    /// `fail?`: the reporting node cannot reach this node.
    Suspected,
    /// `fail`: a majority of the primaries cannot reach this node.
    Failed,
    /// `noaddr`: the node's address is unknown.
    Addressless,
}

impl FlagHealth {
    /// Returns the corresponding `CLUSTER NODES` flag.
    #[must_use]
    pub const fn flag(self) -> &'static str {
        match self {
            Self::Good => "noflags",
            Self::Suspected => "fail?",
            Self::Failed => "fail",
            Self::Addressless => "noaddr",
        }
    }
}

/// Parses one line without its line terminator. A node that has never met a peer does not know its own address, so its
/// `myself` line has an empty host. `default_host` is used for that line.
pub(super) fn parse(line: &[u8], default_host: Option<&Host>) -> Result<Line, String> {
    let text = std::str::from_utf8(line).map_err(|_| format!("{} is not UTF-8", quote(line)))?;
    let mut fields: Vec<&str> = text.trim_end_matches(' ').split(' ').take(FIELDS + SLOT_FIELDS_MAX + 1).collect();
    if fields.len() > FIELDS + SLOT_FIELDS_MAX {
        return Err(format!("more than {SLOT_FIELDS_MAX} slot ranges"));
    }
    if fields[0] == "vars" {
        return Err("this is a nodes.conf file, not CLUSTER NODES output".to_owned());
    }
    // A server can announce any text as its host, also one with spaces. The address ends with the ports.
    let joined_address;
    if let Some(last @ 2..) = fields.iter().position(|field| find_ports(field).is_some()) {
        joined_address = fields[1..=last].join(" ");
        fields.splice(1..=last, [joined_address.as_str()]);
    }
    if fields.len() < FIELDS {
        return Err(format!("{} fields, expected at least {FIELDS}: {}", fields.len(), quote(line)));
    }
    let slots = fields.split_off(FIELDS);
    let id = node_id(fields[0])?;
    let (myself, role_flag, health) = flags(fields[2])?;
    let role = role(role_flag, fields[3])?;
    let orphaned = role_flag == RoleFlag::Replica && role == LineRole::Unknown && health == FlagHealth::Good;
    let Endpoint { host, invalid_host, name, port } =
        address(fields[1], health, if myself { default_host } else { None })?;
    for (name, digits) in [("ping", fields[4]), ("pong", fields[5]), ("epoch", fields[6])] {
        if !is_number(digits) {
            return Err(format!("the {name} field {} is not a number", quote(digits.as_bytes())));
        }
    }
    if !matches!(fields[7], "connected" | "disconnected") {
        return Err(format!("unknown link state {}", quote(fields[7].as_bytes())));
    }
    let (ranges, open) = slot_fields(&slots)?;
    let config_epoch = fields[6].parse().expect("`is_number` accepted this field");
    let connected = fields[7] == "connected";
    let ping_sent_ms = fields[4].parse().expect("`is_number` accepted this field");
    let pong_received_ms = fields[5].parse().expect("`is_number` accepted this field");
    Ok(Line {
        id,
        host,
        invalid_host,
        name,
        port,
        myself,
        role,
        health,
        orphaned,
        ping_sent_ms,
        pong_received_ms,
        config_epoch,
        connected,
        ranges,
        open,
    })
}

/// Quotes, escapes and truncates input for an error message.
pub(super) fn quote(bytes: &[u8]) -> String {
    let prefix = &bytes[..bytes.len().min(64)];
    format!("\"{}{}\"", prefix.escape_ascii(), if prefix.len() < bytes.len() { "…" } else { "" })
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()) && text.parse::<u64>().is_ok()
}

/// Parses a node ID. Besides the 40 hexadecimal digits of Redis, this accepts any name that is a valid `NodeId`, such
/// as `a`. A text of 32 or more hexadecimal digits is taken for a Redis ID, and is rejected as corrupted if its length
/// is wrong.
fn node_id(text: &str) -> Result<NodeId, String> {
    let hexadecimal = text.bytes().all(|b| b.is_ascii_hexdigit());
    if hexadecimal && text.len() >= 32 && text.len() != ID_DIGITS {
        return Err(format!("the node id {text:.64} has {} digits, not {ID_DIGITS}", text.len()));
    }
    NodeId::new(text).map_err(error_text)
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn error_text(invalid: Invalid) -> String {
    invalid.to_string()
}

/// The address field of a line.
struct Endpoint {
    host: Option<Host>,
    invalid_host: Option<String>,
    name: Option<Host>,
    port: u16,
}

/// Returns the position of the `@` in the first `:port@bus` of `text`.
fn find_ports(text: &str) -> Option<usize> {
    let mut signs = text.match_indices('@').map(|(at, _)| at);
    signs.find(|at| text[..*at].rsplit_once(':').is_some_and(|(_, port)| is_number(port)))
}

/// Parses `host:port[@bus][,hostname[,aux=value…]]`. Redis prints IPv6 hosts without brackets. If `host` is empty or
/// invalid, uses `default_host`, or else `hostname`.
fn address(text: &str, health: FlagHealth, default_host: Option<&Host>) -> Result<Endpoint, String> {
    // An invalid host can contain the separators too.
    let ports = find_ports(text).unwrap_or(0);
    let (endpoint, extras) = text.split_at(text[ports..].find(',').map_or(text.len(), |comma| ports + comma));
    let (client, bus) = endpoint.rsplit_once('@').unwrap_or((endpoint, "0"));
    let (host, port) = client.rsplit_once(':').ok_or_else(|| format!("{} is not host:port", quote(text.as_bytes())))?;
    let parse_port = |digits: &str| match digits.parse::<u16>() {
        Ok(port) if is_number(digits) => Ok(port),
        _ => Err(format!("{} is not a port in address {}", quote(digits.as_bytes()), quote(text.as_bytes()))),
    };
    parse_port(bus)?;
    let port = parse_port(port)?;
    let hostname = extras.split(',').nth(1).filter(|name| !name.is_empty() && !name.contains('='));
    // Ignore an invalid host name instead of failing. Redis checks only the characters of an announced name, so it
    // accepts names such as `a..b`.
    let name = hostname.and_then(|name| Host::new(name).ok());
    // Redis does not check `cluster-announce-ip` at all, and every node lists the value. An error would make the output
    // of all of them unreadable.
    let valid_host = Host::new(host).ok();
    let invalid_host = (valid_host.is_none() && !host.is_empty()).then(|| host.to_owned());
    let host = valid_host.or_else(|| default_host.cloned()).or_else(|| name.clone());
    if host.is_none() && invalid_host.is_none() && health != FlagHealth::Addressless {
        return Err(format!("the node's host is empty ({}): specify a default host", quote(text.as_bytes())));
    }
    Ok(Endpoint { host, invalid_host, name, port })
}

/// The role according to the flags field alone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoleFlag {
    Master,
    Replica,
    Handshake,
    Unknown,
}

/// Parses the flags field into `(is myself, role, health)`.
fn flags(text: &str) -> Result<(bool, RoleFlag, FlagHealth), String> {
    let mut myself = false;
    let mut role = RoleFlag::Unknown;
    let mut health = FlagHealth::Good;
    for flag in text.split(',') {
        let mut set_role = |new: RoleFlag| {
            // The `handshake` flag overrides any role flag, because the role is not confirmed until the handshake ends.
            if role == RoleFlag::Handshake || new == RoleFlag::Handshake {
                role = RoleFlag::Handshake;
            } else if role == RoleFlag::Unknown || role == new {
                role = new;
            } else {
                return Err(format!("the flags {} include both master and slave", quote(text.as_bytes())));
            }
            Ok(())
        };
        match flag {
            "myself" => myself = true,
            "master" => set_role(RoleFlag::Master)?,
            "slave" => set_role(RoleFlag::Replica)?,
            "handshake" => set_role(RoleFlag::Handshake)?,
            "fail?" => health = health.max(FlagHealth::Suspected),
            "fail" => health = health.max(FlagHealth::Failed),
            "noaddr" => health = health.max(FlagHealth::Addressless),
            "nofailover" | "noflags" => {}
            _ => return Err(format!("unknown flag {}", quote(flag.as_bytes()))),
        }
    }
    Ok((myself, role, health))
}

fn role(role_flag: RoleFlag, primary: &str) -> Result<LineRole, String> {
    match (role_flag, primary) {
        (RoleFlag::Handshake, _) => Ok(LineRole::Handshake),
        // A replica's primary field is `-` after `CLUSTER FORGET` of its primary, or if the reporting node joined after
        // the replica failed. Gossip from other nodes does not say which primary a replica follows.
        (RoleFlag::Unknown, _) | (RoleFlag::Replica, "-") => Ok(LineRole::Unknown),
        (RoleFlag::Master, "-") => Ok(LineRole::Master),
        (RoleFlag::Master, _) => {
            Err(format!("the node is flagged master but replicates {}", quote(primary.as_bytes())))
        }
        (RoleFlag::Replica, _) => Ok(LineRole::ReplicaOf(node_id(primary)?)),
    }
}

/// Parses owned ranges (`n`, `a-b`) and open slots (`[n->-id]`, `[n-<-id]`).
fn slot_fields(fields: &[&str]) -> Result<(Vec<SlotRange>, Vec<Open>), String> {
    let mut ranges = Vec::new();
    let mut open = Vec::new();
    for field in fields {
        if let Some(inner) = field.strip_prefix('[') {
            let invalid = || format!("{} is not an open slot [n->-id] or [n-<-id]", quote(field.as_bytes()));
            let inner = inner.strip_suffix(']').ok_or_else(invalid)?;
            let (slot, flag) = if let Some((slot, id)) = inner.split_once("->-") {
                (slot, Flag::Migrating(node_id(id)?))
            } else if let Some((slot, id)) = inner.split_once("-<-") {
                (slot, Flag::Importing(node_id(id)?))
            } else {
                return Err(invalid());
            };
            let slot = slot.parse::<SlotRange>().map_err(error_text)?;
            if slot.count() != 1 {
                return Err(invalid());
            }
            open.push(Open { slot: slot.first(), flag });
        } else {
            ranges.push(field.parse::<SlotRange>().map_err(error_text)?);
        }
    }
    // Sort by slot, because `View::flag` looks up a slot by binary search.
    open.sort_by_key(|open| open.slot);
    Ok((ranges, open))
}

//! The kinds of driver, and what each can do.
//!
//! Planning, review and scheduling are the same for all drivers. Where the code must differ, it reads a flag of
//! [`Capabilities`] instead of naming a driver.

use serde::{Deserialize, Serialize};
use strum::IntoStaticStr;

use crate::domain::{ActionKind, Limits, Pace};

/// The mechanism that executes a cluster's actions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum DriverKind {
    /// Changes the owner of slots on memcached or Redis cache servers. Clients and the leader then move the values.
    Cache,
    /// An external program, called a mover, leases actions through the REST API, moves the data and reports the
    /// results.
    Manual,
    /// Migrates slots between Redis or Valkey servers.
    Redis,
    /// Only changes the slot table. The nodes keep their state in memory or in a database that they share.
    None,
}

/// The properties of a driver that other modules depend on. Branch on these instead of on [`DriverKind`].
///
/// The state machine reads them, so changing a value for an existing driver changes the result of log replay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "the capabilities are independent flags")]
pub struct Capabilities {
    /// If true, actions copy data, and slots change owner when the action finishes. If false, slots change owner when
    /// the action starts.
    pub moves_data: bool,
    /// A plan only changes the slot table, so the log entry that starts it also completes it. The cluster never has an
    /// unfinished rollout, and a plan waits for its time window before it starts.
    pub runs_at_once: bool,
    /// The nodes are memcached or Redis servers, which keep the values of the slots that they have lost.
    pub caches_values: bool,
    /// Each slot has an ownership number, which rises whenever another node serves the slot. The nodes can use it as a
    /// fencing token: their database refuses a write that has an older number.
    pub fences_owners: bool,
    /// External programs start and finish the actions, so the controller cannot enforce [`Limits::slots_per_second`].
    pub external_movers: bool,
    /// The controller can query the nodes. It tracks failovers and other differences from the recorded topology, and
    /// verifies a rollout before ending it.
    pub observes_nodes: bool,
    /// The driver measures migrated bytes and enforces [`Limits::bytes_per_second`].
    pub counts_bytes: bool,
    /// The driver supports [`ActionKind::RepairSlot`] and [`ActionKind::RepairNode`].
    pub repairs_slots: bool,
    /// The servers form a cluster of their own, which they join and leave through [`ActionKind::Join`] and
    /// [`ActionKind::Remove`].
    pub changes_membership: bool,
}

impl DriverKind {
    /// Returns the capabilities of this driver.
    #[must_use]
    pub const fn capabilities(self) -> Capabilities {
        match self {
            Self::Cache | Self::None => Capabilities {
                moves_data: false,
                runs_at_once: matches!(self, Self::None),
                caches_values: matches!(self, Self::Cache),
                fences_owners: matches!(self, Self::None),
                external_movers: false,
                observes_nodes: false,
                counts_bytes: false,
                repairs_slots: false,
                changes_membership: false,
            },
            Self::Manual => Capabilities {
                moves_data: true,
                runs_at_once: false,
                caches_values: false,
                fences_owners: false,
                external_movers: true,
                observes_nodes: false,
                counts_bytes: false,
                repairs_slots: true,
                changes_membership: false,
            },
            Self::Redis => Capabilities {
                moves_data: true,
                runs_at_once: false,
                caches_values: false,
                fences_owners: false,
                external_movers: false,
                observes_nodes: true,
                counts_bytes: true,
                repairs_slots: true,
                changes_membership: true,
            },
        }
    }

    /// Whether the driver can execute `action`.
    #[must_use]
    pub const fn can(self, action: &ActionKind) -> bool {
        let capabilities = self.capabilities();
        match action {
            ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => capabilities.repairs_slots,
            ActionKind::Remove { .. } => capabilities.changes_membership,
            // This includes `Join`. Without `changes_membership`, a plan still uses it to show clients a node that was
            // hidden from them, such as a new replica.
            _ => true,
        }
    }

    /// Returns the name used in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns the limits that apply unless the operator overrides them.
    ///
    /// A cache has a rate limit only to spread its misses over time. [`Policy`](super::Policy) therefore removes
    /// `slots_per_second` if the controller moves the cached values itself, which `ValueHandling::of` decides.
    #[must_use]
    pub const fn default_limits(self) -> Limits {
        match self {
            Self::Cache => Limits {
                // For `overlap_ms` after a move, clients can still fetch values from the previous owner. The move
                // counts as running for all that time, so fewer concurrent moves would slow the rollout down.
                moves_per_source: 1024,
                moves_per_target: 1024,
                slots_per_move: 16,
                slots_per_second: Some(64),
                bytes_per_second: None,
                overlap_ms: 300_000,
                pace: Pace::Normal,
                windows: Vec::new(),
            },
            // `Limits::check_support` refuses any other values, except for the windows.
            Self::None => Limits {
                moves_per_source: 1024,
                moves_per_target: 1024,
                slots_per_move: Limits::SLOTS_PER_MOVE_MAX,
                slots_per_second: None,
                bytes_per_second: None,
                overlap_ms: 0,
                pace: Pace::Normal,
                windows: Vec::new(),
            },
            Self::Manual | Self::Redis => Limits {
                moves_per_source: 1,
                moves_per_target: 4,
                slots_per_move: 64,
                slots_per_second: None,
                bytes_per_second: None,
                overlap_ms: 0,
                pace: Pace::Normal,
                windows: Vec::new(),
            },
        }
    }
}

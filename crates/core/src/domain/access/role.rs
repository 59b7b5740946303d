//! Roles, and the permissions that each of them has.
//!
//! Every API route requires a [`Permission`]. A token has one [`Role`], and a person who has signed in can have
//! several.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::Invalid;

/// An authorization role. [`Role::may`] defines its permissions.
///
/// The order of the variants matters. If several of a person's roles permit a request, it runs with the one that is
/// listed last. From `Viewer` to `Admin`, each role therefore comes after those whose permissions it includes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// A client library: reads topology only.
    Client,
    /// An external program that moves data for the `manual` driver: reads state and reports action progress.
    Mover,
    /// Reads everything but tokens.
    Viewer,
    /// Automation that restarts servers: reads state, and begins and ends maintenance.
    Maintainer,
    /// Proposes and withdraws plans, and controls rollouts.
    Operator,
    /// Approves and rejects plans.
    Approver,
    /// An operator who also approves and rejects the plans of others.
    Engineer,
    /// Has every permission. Required for policy, tokens, members and forced operations.
    Admin,
    /// The controller's own tasks, such as the executor. No token has this role.
    System,
    /// A process joining the Raft group. Only `member add` issues tokens with this role.
    Joiner,
}

/// A permission. Each API route requires exactly one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Permission {
    /// Read the topology and look up slots and keys.
    ReadTopology,
    /// Read clusters, nodes, shards, plans, rollouts and the audit log.
    Read,
    /// Report that an action has begun, finished or failed, in a cluster that uses the `manual` driver.
    Move,
    /// Begin and end maintenance.
    Maintain,
    /// Change the desired state, propose and withdraw plans, and control rollouts.
    Operate,
    /// Approve and reject plans.
    Review,
    /// Manage clusters, policies, tokens and members.
    Administer,
    /// Join the Raft group as the member that the token was made for.
    Join,
}

impl Permission {
    /// Every permission.
    pub const ALL: [Self; 8] = [
        Self::ReadTopology,
        Self::Read,
        Self::Move,
        Self::Maintain,
        Self::Operate,
        Self::Review,
        Self::Administer,
        Self::Join,
    ];
}

impl Role {
    /// The roles a token can have.
    pub const OF_TOKENS: [Self; 8] = [
        Self::Client,
        Self::Mover,
        Self::Viewer,
        Self::Maintainer,
        Self::Operator,
        Self::Approver,
        Self::Engineer,
        Self::Admin,
    ];

    /// Whether the role grants `permission`.
    #[must_use]
    pub const fn may(self, permission: Permission) -> bool {
        use Permission as P;
        match self {
            Self::Client => matches!(permission, P::ReadTopology),
            Self::Viewer => matches!(permission, P::ReadTopology | P::Read),
            Self::Mover => matches!(permission, P::ReadTopology | P::Read | P::Move),
            Self::Maintainer => matches!(permission, P::ReadTopology | P::Read | P::Maintain),
            Self::Operator => matches!(permission, P::ReadTopology | P::Read | P::Maintain | P::Operate),
            Self::Approver => matches!(permission, P::ReadTopology | P::Read | P::Review),
            Self::Engineer => Self::Operator.may(permission) || Self::Approver.may(permission),
            Self::Admin | Self::System => true,
            Self::Joiner => matches!(permission, P::Join),
        }
    }

    /// Returns the name used in tokens and the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Mover => "mover",
            Self::Viewer => "viewer",
            Self::Maintainer => "maintainer",
            Self::Operator => "operator",
            Self::Approver => "approver",
            Self::Engineer => "engineer",
            Self::Admin => "admin",
            Self::System => "system",
            Self::Joiner => "joiner",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        Self::OF_TOKENS.into_iter().find(|role| role.as_str() == text).ok_or_else(|| {
            Invalid::new(
                "role",
                format!("{text:?} is not client, mover, viewer, maintainer, operator, approver, engineer or admin"),
            )
        })
    }
}

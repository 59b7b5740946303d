//! What a plan waits for, and why its request is not fulfilled.

use serde::{Deserialize, Serialize};
use strum::{IntoStaticStr, VariantArray};

use crate::domain::{Drift, Remedy};
use crate::domain::{NewerName, PlanId};

/// What keeps a request from making progress now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    /// The kind of thing that the request waits for.
    pub kind: WaitKind,
    /// A description that can follow the words "waits for".
    pub message: String,
    /// The plan that goes first, for [`WaitKind::Request`].
    pub plan: Option<PlanId>,
}

/// The kinds of [`Wait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WaitKind {
    /// An approval of the plan.
    Review,
    /// An operator, who must start the approved plan.
    Start,
    /// An operator, who must remove an obstacle, refresh or resume.
    Operator,
    /// Another request.
    Request,
    /// The end of a maintenance.
    Maintenance,
    /// The next time window.
    Window,
    /// A mover of the `manual` driver.
    Mover,
    /// A server that is down or busy.
    Server,
    /// A kind of a newer release.
    #[serde(untagged)]
    Newer(NewerName),
}

impl WaitKind {
    /// Returns a wait of this kind.
    #[must_use]
    pub fn with(self, message: impl Into<String>) -> Wait {
        Wait { kind: self, message: message.into(), plan: None }
    }
}

/// The most shortfalls that a failed plan lists.
pub const SHORTFALLS_MAX: usize = 16;

/// One reason why a request is not fulfilled. The API lists them as `failures`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// The kind of reason.
    pub code: ShortfallCode,
    /// A description that names nodes by address.
    pub message: String,
    /// What `check` advises about it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Box<Remedy>>,
}

impl Shortfall {
    /// Adds the remedy of `drift`, if there is any.
    #[must_use]
    pub fn with_remedy_of(self, drift: Option<&Drift>) -> Self {
        Self { remedy: drift.map(|drift| Box::new(drift.remedy.clone())), ..self }
    }
}

/// The kinds of [`Shortfall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr, VariantArray)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ShortfallCode {
    /// The rollout has lost keys.
    DataLoss,
    /// The rollout may have lost keys.
    PossibleDataLoss,
    /// The cluster does not serve all slots.
    NotServing,
    /// A node that the request lists is down.
    NodeDown,
    /// The servers differ from the topology.
    Drift,
    /// The rest of the request could not be planned.
    NoFollowUp,
    /// The state of the servers is unknown.
    Unverified,
}

impl ShortfallCode {
    /// Returns a shortfall of this kind.
    pub fn with(self, message: impl Into<String>) -> Shortfall {
        Shortfall { code: self, message: message.into(), remedy: None }
    }
}

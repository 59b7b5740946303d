//! The hold: the right of one command or controller group to change a cluster. See decision 0012.
//!
//! Raft keeps the members of one group from acting at the same time, but not two groups, or a group and an `apply`
//! command on a laptop. A slotkeeper therefore *holds* a Redis cluster by keeping a named connection open to each
//! server, which any other one sees in `CLIENT LIST`. This file has the types through which the controller asks for the
//! hold and watches it. The Redis driver maintains the connections.

use std::fmt;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterId, Node, PlanId};
use tokio::sync::watch;
use tokio::time::timeout;

/// A holder that has been silent for longer counts as dead.
pub(crate) const SILENCE_MAX_S: u64 = 10;
/// A refusal mentions a silence of this length, because the holder has then missed heartbeats.
const SILENCE_NOTED_S: u64 = 3;
/// How long a group keeps a hold between two steps, such as those of a roll.
pub const LINGER: Duration = Duration::from_secs(1);
/// Another holder counts only if it stays for this long. It may just be letting go.
pub(crate) const PATIENCE: Duration = Duration::from_millis(1_500);

/// What to hold, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldRequest {
    /// The cluster's ID in the holder's state.
    pub cluster: ClusterId,
    /// The servers.
    pub nodes: Vec<Node>,
    /// The plan that is running, or `None` for maintenance.
    pub plan: Option<PlanId>,
}

/// Another slotkeeper that holds a cluster, as a server lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The user and process of a command, or `None` for a controller group.
    pub(crate) command: Option<String>,
    pub(crate) plan: Option<PlanId>,
    /// The IP address from which it connects.
    pub(crate) ip: String,
    pub(crate) silent_s: u64,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = self.command.as_deref().unwrap_or("a controller group");
        write!(f, "another slotkeeper ({who}, from {}) holds the cluster for ", self.ip)?;
        match &self.plan {
            Some(plan) => write!(f, "plan {plan}")?,
            None => f.write_str("maintenance")?,
        }
        if self.silent_s >= SILENCE_NOTED_S {
            write!(f, "; it has fallen silent, and loses the hold after {SILENCE_MAX_S} s of silence")?;
        }
        Ok(())
    }
}

/// Whether this process has the hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HoldState {
    /// The driver is asking the servers.
    Pending,
    /// The driver may change the cluster.
    Held {
        /// Whether somebody else may have had the hold since it was requested.
        was_interrupted: bool,
    },
    /// Somebody else has it. The driver keeps trying.
    Refused(Holder),
    /// No server can be asked. The driver keeps trying, and its actions fail with the reason.
    Unreachable,
}

/// A request for the hold. The driver takes and keeps the hold until all of these are dropped.
#[derive(Clone, Debug)]
pub struct Hold(watch::Receiver<HoldState>);

impl Hold {
    /// Wraps the state that a driver publishes.
    #[must_use]
    pub const fn new(state: watch::Receiver<HoldState>) -> Self {
        Self(state)
    }

    /// Waits for the servers' answer, which is never [`HoldState::Pending`].
    pub async fn wait_for_answer(&mut self) -> HoldState {
        if let HoldState::Refused(_) = self.wait_while_pending().await {
            drop(timeout(PATIENCE, self.0.wait_for(|state| !matches!(state, HoldState::Refused(_)))).await);
        }
        self.wait_while_pending().await
    }

    /// Waits until the last answer no longer applies.
    pub async fn wait_for_change(&mut self) {
        // An error means that the driver has stopped, which ends the hold too.
        _ = self.0.changed().await;
    }

    async fn wait_while_pending(&mut self) -> HoldState {
        let state = self.0.wait_for(|state| *state != HoldState::Pending).await;
        state.map_or(HoldState::Unreachable, |state| state.clone())
    }
}

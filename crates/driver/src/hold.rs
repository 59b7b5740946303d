//! The hold, which lets only one slotkeeper change a Redis cluster at a time. It is advisory. In comments and messages,
//! "a slotkeeper" is either a whole group, or one run of a command such as `slotkeeper apply` that works without a
//! group.
//!
//! Raft keeps the members of one group from acting at the same time, but not two groups, or a group and a command on a
//! laptop. The holder therefore keeps a connection open to each server, and names it with `CLIENT SETNAME`, which it
//! repeats as a heartbeat. Any other slotkeeper sees the name and the connection's idle time in `CLIENT LIST`.
//!
//! This file has the types through which the controller asks for the hold and watches it. The Redis driver maintains
//! the connections.

use std::fmt;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterId, Node, PlanId};
use tokio::sync::watch;
use tokio::time::timeout;

/// A holder whose connection has been idle for longer counts as dead, and another slotkeeper may take the hold.
pub(crate) const SILENCE_MAX_S: u64 = 10;
/// From this idle time on, the holder has missed heartbeats, and the message that describes it says so.
const SILENCE_NOTED_S: u64 = 3;
/// How long a controller keeps the hold after it has handled an API request that needed it. No other slotkeeper can
/// then get in before the next API request, for example between two nodes of a rolling restart.
pub const LINGER: Duration = Duration::from_secs(1);
/// How long to wait for another holder to leave before reporting it. This exceeds `LINGER`, so a holder that has just
/// finished causes no refusal.
pub(crate) const PATIENCE: Duration = Duration::from_millis(1_500);

/// The arguments with which the controller asks the driver for the hold: what to hold, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldRequest {
    /// The ID under which the requesting slotkeeper has recorded the cluster.
    pub cluster: ClusterId,
    /// The servers.
    pub nodes: Vec<Node>,
    /// The plan that is running, or `None` for a maintenance.
    pub plan: Option<PlanId>,
}

/// Another slotkeeper that holds a cluster, as a server lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The user and process of a command, or `None` for a controller group.
    pub(crate) command: Option<String>,
    /// The plan that it is running, or `None` for a maintenance.
    pub(crate) plan: Option<PlanId>,
    /// The IP address from which it connects.
    pub(crate) ip: String,
    /// The seconds since its last heartbeat.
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
        /// Whether somebody else may have had the hold since it was requested, and so may have changed the cluster.
        was_interrupted: bool,
    },
    /// Somebody else has it. The driver keeps trying.
    Refused(Holder),
    /// No server can be asked. The driver keeps trying, and its actions fail with the reason.
    Unreachable,
}

/// A guard that requests the hold. The driver takes and keeps the hold until all guards of the cluster are dropped, so
/// keep one for as long as you change the cluster. Having a guard does not mean having the hold: `wait_for_answer`
/// tells that.
#[derive(Clone, Debug)]
pub struct Hold(watch::Receiver<HoldState>);

impl Hold {
    /// Wraps the state that a driver publishes.
    #[must_use]
    pub const fn new(state: watch::Receiver<HoldState>) -> Self {
        Self(state)
    }

    /// Waits for the servers' answer, which is never [`HoldState::Pending`]. A refusal is returned only if it lasts for
    /// `PATIENCE`.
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

    /// Returns the state once it is not `Pending`, or `Unreachable` if the driver stops before that.
    async fn wait_while_pending(&mut self) -> HoldState {
        let state = self.0.wait_for(|state| *state != HoldState::Pending).await;
        state.map_or(HoldState::Unreachable, |state| state.clone())
    }
}

//! The error of an operation on one node, which says whether a retry can help.

use crate::redis::conn::error::ConnectionError;
use crate::redis::hints;
use crate::{DriverError, Reason};

/// A failed operation on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeError {
    /// A retry may succeed, for example after a restart, a failover or gossip.
    Transient(Reason),
    /// An operator must intervene.
    Permanent(Reason),
}

impl NodeError {
    /// Returns the message and the *remedy*, which is the advice that operators see with it.
    #[must_use]
    pub const fn reason(&self) -> &Reason {
        match self {
            Self::Transient(reason) | Self::Permanent(reason) => reason,
        }
    }
}

impl From<ConnectionError> for NodeError {
    fn from(error: ConnectionError) -> Self {
        let reason = Reason::new(error.to_string(), hints::for_connection_error(&error));
        // The next leader repeats the action, so stepping down needs no operator.
        if error.is_transient() || error == ConnectionError::SteppedDown {
            Self::Transient(reason)
        } else {
            Self::Permanent(reason)
        }
    }
}

impl From<NodeError> for DriverError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Transient(reason) => Self::Retry(reason),
            NodeError::Permanent(reason) => Self::Pause(reason),
        }
    }
}

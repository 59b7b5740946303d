//! Connection errors and error replies.
//!
//! An [`ErrorReply`] is an answer: the server has refused or failed one command, and the connection remains usable. A
//! [`ConnectionError`] is the failure of a whole call. Its variant says whether the command may have run. Both can be
//! *transient*, in which case actions retry instead of asking an operator.

use std::fmt;

use redis::Value;
use slotkeeper_core::domain::{Condition, NodeId};

/// An error reply from a server, such as `ERR I'm already the owner of hash slot 7`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorReply {
    code: String,
    text: String,
}

impl ErrorReply {
    /// Returns the first word, such as `ERR`, `LOADING` or `MOVED`.
    #[must_use]
    pub fn code(&self) -> &str {
        &self.code
    }

    /// Returns the full text, including the code.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether a retry may succeed without operator action.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self.code.as_str(), "LOADING" | "CLUSTERDOWN" | "MASTERDOWN" | "TRYAGAIN" | "BUSY" | "NOREPLICAS")
            || self.condition() == Condition::RefusingConnections
            // `CLUSTER FAILOVER` also gives this reply while a replica reconnects to a healthy primary.
            || self.text.starts_with("ERR Master is down or failed")
            // The replica has won an election since it was probed.
            || self.text.starts_with("ERR You should send CLUSTER FAILOVER to a replica")
            // A script reports `CLUSTERDOWN` in these words.
            || self.text.contains("while the cluster is down")
    }

    /// Returns what this reply says about the server as a whole, such as that it is loading or out of memory. Status
    /// reports and hints use this. It is `Unknown` for a reply that concerns only the command.
    #[must_use]
    pub fn condition(&self) -> Condition {
        match self.code.as_str() {
            "LOADING" => Condition::Loading,
            "BUSY" => Condition::Busy,
            "OOM" => Condition::OutOfMemory,
            "MISCONF" | "NOREPLICAS" => Condition::RefusingWrites,
            "DENIED" => Condition::RefusingConnections,
            _ if self.text.starts_with("ERR max number of clients") => Condition::RefusingConnections,
            _ if self.is_denied() => Condition::AuthenticationFailed,
            _ => Condition::Unknown,
        }
    }

    /// Parses a line of the protocol, such as `-ERR unknown command`. Returns `None` if it is not an error.
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let text = line.strip_prefix('-')?.trim_end();
        Some(Self { code: text.split(' ').next()?.to_owned(), text: text.to_owned() })
    }

    /// Returns whether the server is loading its data set.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.code == "LOADING"
    }

    /// Returns whether authentication or authorization failed.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        matches!(self.code.as_str(), "NOAUTH" | "WRONGPASS" | "NOPERM")
    }

    /// Returns whether the server refused to run the Lua script that wraps a command to enforce its deadline. The
    /// caller should then send the plain command.
    #[must_use]
    pub fn is_script_rejection(&self) -> bool {
        // The ACL user may not run `EVAL`, or the server has renamed it.
        let no_scripts =
            self.text.to_lowercase().contains("eval") && (self.is_denied() || self.text.contains("unknown command"));
        // The script can also fail after it starts: the ACL user may lack a permission that only the script needs.
        let denied_in_script = self.text.contains("user executing the script");
        no_scripts || denied_in_script
    }
}

impl From<&redis::ServerError> for ErrorReply {
    fn from(error: &redis::ServerError) -> Self {
        let code = error.code().to_owned();
        let text = error.details().map_or_else(|| code.clone(), |details| format!("{code} {details}"));
        Self { code, text }
    }
}

/// Escapes control characters, because the text comes from a server and is untrusted.
impl fmt::Display for ErrorReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `escape_debug` would also escape apostrophes, which are common in Redis errors.
        self.text.split('\'').map(|part| part.escape_debug().to_string()).collect::<Vec<_>>().join("'").fmt(f)
    }
}

/// The reply to one command.
pub type Reply = Result<Value, ErrorReply>;

/// A failed call to a server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionError {
    /// The configuration does not allow connections to this address.
    #[error("connecting to {address} is not allowed: {reason}")]
    Address {
        /// The server's `host:port`.
        address: String,
        /// Why the address is not allowed.
        reason: String,
    },
    /// The connection could not be established. No command was sent.
    #[error("{address} cannot be reached: {reason}")]
    Unreachable {
        /// The server's `host:port`.
        address: String,
        /// The underlying error.
        reason: String,
    },
    /// The server rejected the credentials or denied the command.
    #[error("{address} does not accept the credentials: {reason}")]
    Denied {
        /// The server's `host:port`.
        address: String,
        /// The server's error message.
        reason: String,
        /// The configuration table that holds the credentials.
        table: String,
    },
    /// The server at this address has a different node ID than expected. The command was not sent.
    #[error("{address} has an unexpected node id: expected {expected}, found {found}")]
    OtherNode {
        /// The server's `host:port`.
        address: String,
        /// The node that the command was meant for.
        expected: NodeId,
        /// The ID that the server reports.
        found: NodeId,
    },
    /// The connection was lost. The server may have executed the command.
    #[error("the connection to {address} ended: {reason}")]
    Lost {
        /// The server's `host:port`.
        address: String,
        /// The underlying error.
        reason: String,
    },
    /// The reply timed out. The server may have executed the command, or may still do so.
    #[error("{address} did not reply within {timeout_ms} ms")]
    Timeout {
        /// The server's `host:port`.
        address: String,
        /// The timeout that expired.
        timeout_ms: u128,
    },
    /// The Raft leader term in which the connection was opened has ended.
    #[error("this member is no longer the leader")]
    SteppedDown,
    /// The leader of a later Raft term is connected to the server. No command was sent.
    #[error("the leader of the later term {term} is connected to {address}")]
    LaterTerm {
        /// The server's `host:port`.
        address: String,
        /// The other leader's term.
        term: u64,
    },
    /// This process cannot confirm that it has the hold. No command was sent.
    #[error("{address} does not confirm that this slotkeeper holds the cluster")]
    NotHeld {
        /// The server's `host:port`.
        address: String,
    },
    /// The server returned an error reply.
    #[error("{address} replied: {reply}")]
    Server {
        /// The server's `host:port`.
        address: String,
        /// The error.
        reply: ErrorReply,
    },
}

impl ConnectionError {
    /// Returns whether a retry may succeed without operator action.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::Lost { .. }
            | Self::Timeout { .. }
            | Self::LaterTerm { .. }
            | Self::NotHeld { .. } => true,
            Self::Server { reply, .. } => reply.is_transient(),
            // `SteppedDown` is final for the connections of that term. Callers that can leave the retry to the next
            // leader test for it separately.
            Self::Address { .. } | Self::Denied { .. } | Self::OtherNode { .. } | Self::SteppedDown => false,
        }
    }
}

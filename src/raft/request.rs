//! The payload of a Raft log entry: a command for the state machine, together with its JSON encoding.
//!
//! Most commands are small, but the import of a large cluster takes megabytes. This file also defines when a command
//! counts as large, so that it gets longer timeouts and does not delay heartbeats while it is parsed.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

use super::config::transfer_time;
use super::runtime::run_blocking;
use super::{COMMAND_MAX_BYTES, RaftError};
use crate::state::Command;

/// A command above this size takes long enough to parse and apply that it could delay heartbeats.
const LARGE_BYTES: usize = 64 << 10;

/// A command, shared by the log, the network and the state machine.
///
/// The command is encoded as JSON once, when it is submitted. The Raft thread reuses those bytes when it writes the log
/// and replicates to followers. `command` is always what was read from `json`, so every member applies the same.
#[derive(Clone, Debug)]
pub(crate) struct SharedCommand {
    command: Arc<Command>,
    json: Arc<RawValue>,
}

impl SharedCommand {
    /// Encodes `command`, and reads it back as a follower or a restarted member will.
    ///
    /// # Errors
    /// Fails if the command is too large or does not read back equal. Such an entry would stop the whole group.
    pub(crate) fn encode(command: &Command) -> Result<Self, RaftError> {
        let unreadable = |reason: String| RaftError::Unreadable { operation: command.op.name(), reason };
        let json = to_raw_value(command).map_err(|error| unreadable(error.to_string()))?;
        let bytes = json.get().len();
        if bytes > COMMAND_MAX_BYTES {
            return Err(RaftError::TooLarge { bytes });
        }
        let read: Command = parse_message(json.get().as_bytes()).map_err(|error| unreadable(error.to_string()))?;
        if read != *command {
            return Err(unreadable("it would be read as another command".to_owned()));
        }
        Ok(Self { command: Arc::new(read), json: json.into() })
    }

    #[cfg(test)]
    #[expect(clippy::needless_pass_by_value, reason = "tests build the command in place")]
    pub(crate) fn new(command: Command) -> Self {
        Self::encode(&command).unwrap()
    }

    pub(crate) fn command(&self) -> &Command {
        &self.command
    }

    /// Returns the size of the command's JSON encoding in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.json.get().len()
    }

    pub(super) fn is_large(&self) -> bool {
        self.bytes() > LARGE_BYTES
    }

    /// Returns `timeout` plus the estimated time to send the part of this command that exceeds `LARGE_BYTES`.
    pub(super) fn scale_timeout(&self, timeout: Duration) -> Duration {
        timeout + transfer_time(self.bytes().saturating_sub(LARGE_BYTES))
    }
}

/// Parses a peer message that contains commands. Uses `run_blocking` for a large message, so that parsing does not
/// delay other Raft tasks.
pub(super) fn parse_message<'a, T: Deserialize<'a>>(body: &'a [u8]) -> serde_json::Result<T> {
    let parse = || serde_json::from_slice(body);
    if body.len() > LARGE_BYTES { run_blocking(parse) } else { parse() }
}

impl Serialize for SharedCommand {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SharedCommand {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let command = serde_json::from_slice(json.get().as_bytes()).map_err(D::Error::custom)?;
        Ok(Self { command, json: json.into() })
    }
}

impl PartialEq for SharedCommand {
    fn eq(&self, other: &Self) -> bool {
        self.command == other.command
    }
}

impl Eq for SharedCommand {}

impl fmt::Display for SharedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} at {}", self.command.by.principal, self.command.at.0)
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::Address;

    use super::*;
    use crate::state::Op;
    use crate::state::fixture::{command, id};

    #[test]
    fn command_that_does_not_read_back_is_refused() {
        let address = Address { host: id::<Address>("10.0.0.1:1").host, port: 0 };
        let error = SharedCommand::encode(&command(1, Op::Authenticate { cluster: id("main"), address })).unwrap_err();
        assert!(matches!(error, RaftError::Unreadable { operation: "server.authenticate", .. }), "{error}");
        assert!(error.to_string().contains("has no port in 1..=65535"), "{error}");
    }

    #[test]
    fn request_has_the_encoding_and_size_of_its_command() {
        let command = command(1, Op::Expire);
        let (text, request) = (serde_json::to_vec(&command).unwrap(), SharedCommand::new(command));
        assert_eq!(serde_json::to_vec(&request).unwrap(), text);
        assert_eq!(request.bytes(), text.len());
        assert_eq!(parse_message::<SharedCommand>(&text).unwrap(), request);
    }
}

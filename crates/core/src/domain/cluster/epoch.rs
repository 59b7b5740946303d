//! The version of a topology.
//!
//! A restore from a backup can take the epoch back, so it starts a new generation. Clients can therefore always tell
//! which of two topologies is newer.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::{Invalid, is_plain_number};

/// A counter that increases by one with each committed change that is visible to clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Epoch(pub u64);

/// The major part of a topology version. Set to `max(previous + 1, Unix seconds)` when a cluster is created or
/// restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generation(pub u64);

/// A topology version, ordered by generation and then epoch. Displayed as `GENERATION.EPOCH`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The generation.
    pub generation: Generation,
    /// The epoch within the generation.
    pub epoch: Epoch,
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation, self.epoch)
    }
}

/// Parses `GENERATION.EPOCH`. Both parts are decimal `u64` values.
impl FromStr for Version {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = || Invalid::new("version", format!("{text:?} is not GENERATION.EPOCH"));
        let (generation, epoch) = text.split_once('.').ok_or_else(invalid)?;
        if !is_plain_number(generation) || !is_plain_number(epoch) {
            return Err(invalid());
        }
        let generation = Generation(generation.parse().map_err(|_| invalid())?);
        let epoch = Epoch(epoch.parse().map_err(|_| invalid())?);
        Ok(Self { generation, epoch })
    }
}

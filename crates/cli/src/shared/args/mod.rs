//! Groups of flags that several commands share, and their conversion to API requests. The doc comments of the fields
//! are help text.

mod limits;
mod policy;
mod values;

use clap::{Args, ValueEnum};
use slotkeeper_core::domain::{DriverKind, SlotRange};
use slotkeeper_core::wire::{ShardRef, SlotMoveRequest, Text};

pub use self::limits::{LimitArgs, limits_patch};
pub use self::policy::PolicyArgs;
pub use self::values::{Bound, number_or_none};
use crate::error::CliError;

#[derive(Args, Clone, Debug, Default)]
pub struct MoveArgs {
    /// Move these slots and no others, such as 866,1000-1099
    #[arg(long, value_name = "RANGES", value_delimiter = ',', requires = "to")]
    #[arg(conflicts_with_all = ["drain", "drain_shard", "rebalance", "repair", "balance_primaries"])]
    move_slots: Vec<SlotRange>,
    /// The shard for --move-slots, by ID or HOST:PORT; it can be one that --add adds
    #[arg(long, value_name = "SHARD")]
    to: Option<String>,
}

impl MoveArgs {
    /// Returns the flags that ask for the same move, each after a space, or `None` if no move was requested.
    pub fn flags(&self) -> Option<String> {
        let ranges: Vec<String> = self.move_slots.iter().map(ToString::to_string).collect();
        Some(format!(" --move-slots {} --to {}", ranges.join(","), self.to.as_ref()?))
    }

    /// Returns the requested move, with sorted and merged ranges.
    pub fn request(&self) -> Result<Option<SlotMoveRequest>, CliError> {
        let Some(to) = self.to.clone() else { return Ok(None) };
        let to = ShardRef::try_from(to).map_err(|error| CliError::from(error).context("--to"))?;
        let named = SlotMoveRequest { ranges: self.move_slots.clone(), to };
        let slots = named.slots().map_err(|error| CliError::invalid(error.reason).context("--move-slots"))?;
        Ok(Some(SlotMoveRequest { ranges: slots.ranges(), ..named }))
    }
}

/// A value of `--driver`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DriverArg {
    /// Change ownership without moving data (for caches)
    Cache,
    /// An external mover executes actions through the REST API
    Manual,
    /// Migrate slots and their keys between the servers of a Redis or Valkey cluster
    Redis,
    /// Only change the slot table (for workers, and for clients that poll it)
    None,
}

impl DriverArg {
    /// Returns the driver that this value names.
    #[must_use]
    pub const fn kind(self) -> DriverKind {
        match self {
            Self::Cache => DriverKind::Cache,
            Self::Manual => DriverKind::Manual,
            Self::Redis => DriverKind::Redis,
            Self::None => DriverKind::None,
        }
    }
}

#[derive(Args, Clone, Debug, Default)]
pub struct ReasonArgs {
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

impl ReasonArgs {
    pub fn text(&self) -> Result<Option<Text>, CliError> {
        parse_reason(self.reason.as_deref())
    }
}

/// Validates `--reason`: rejects control characters and excessive length.
pub fn parse_reason(reason: Option<&str>) -> Result<Option<Text>, CliError> {
    reason.map(Text::new).transpose().map_err(|error| CliError::from(error).context("--reason"))
}

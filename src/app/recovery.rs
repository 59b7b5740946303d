//! The commands for disaster recovery, which work on files while no controller is running.
//!
//! If a group has lost its quorum for good, the operator creates a new one: `snapshot restore` does that from a backup,
//! and `force-new-group` from the data directory of a surviving member. `snapshot verify` checks a backup. This module
//! defines and validates the arguments, and the `raft` module does the work.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use clap::Args;
use slotkeeper_cli::paths::directory_parser;
use slotkeeper_core::domain::{Actor, Instant, MemberId, Principal, PrincipalName, Role};

use super::args::parse_member_id;
use super::group_options::parse_members;
use crate::raft::{self, OpenError, RestoreContext, RestoreReport, SnapshotContents};

/// Restores a snapshot into the data directory of a member of a new group.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Snapshot file
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Data directory to create; must be absent or empty
    #[arg(long, env = "SLOTKEEPER_DATA_DIR", value_name = "DIR", value_parser = directory_parser())]
    pub data_dir: PathBuf,
    /// This member's ID in the new group
    #[arg(long, env = "SLOTKEEPER_MEMBER_ID", value_name = "N", default_value_t = 1, value_parser = parse_member_id)]
    pub member_id: MemberId,
    /// Members of the new group, identical on each member: 1=HOST:PORT,2=HOST:PORT,…; defaults to this member only
    #[arg(long, env = "SLOTKEEPER_INITIAL_MEMBERS", value_name = "N=HOST:PORT,…")]
    pub initial_members: Option<String>,
    /// Restore time in Unix milliseconds; defaults to now. With several members, pass the same value on each
    #[arg(long, value_name = "MS")]
    pub at: Option<u64>,
    /// Keep the values of caches, although some may be outdated. With several members, pass it on each or on none
    #[arg(long, hide_short_help = true)]
    pub keep_cache_values: bool,
    #[command(flatten)]
    /// Audit details
    pub audit: AuditArgs,
}

/// Forces a new single-member group from a data directory.
#[derive(Args, Clone, Debug)]
pub struct ForceNewGroupArgs {
    /// Data directory of the stopped member
    #[arg(long, env = "SLOTKEEPER_DATA_DIR", value_name = "DIR", value_parser = directory_parser())]
    pub data_dir: PathBuf,
    /// Peer address in the new group; defaults to the member's previous address
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_peer_address: Option<String>,
    /// Confirm that the other members are permanently lost, with any writes that only they received
    #[arg(long, required = true)]
    pub confirm_data_loss: bool,
    /// Keep the values of caches, although some may be outdated
    #[arg(long)]
    pub keep_cache_values: bool,
    #[command(flatten)]
    /// Audit details
    pub audit: AuditArgs,
}

/// Operator and reason for the audit log.
#[derive(Args, Clone, Debug)]
pub struct AuditArgs {
    /// Reason to record in the audit log
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
    /// Operator name to record in the audit log
    #[arg(long, env = "USER", value_name = "NAME", default_value = "admin")]
    pub by: PrincipalName,
}

/// Maximum difference between `--at` and the current time. The effects of a wrong time cannot be undone: `--at` decides
/// token expiry, and each cluster's new generation, which must rise so that clients accept the restored topology.
const MAX_CLOCK_OFFSET_MS: u64 = 24 * 3600 * 1000;

impl AuditArgs {
    /// Returns who restores, when and why. `at` is in Unix milliseconds, and defaults to now.
    fn into_context(self, at: Option<u64>, keeps_cache_values: bool) -> Result<RestoreContext, OpenError> {
        if self.reason.trim().is_empty() || self.reason.len() > 1024 {
            return Err(OpenError::Config("--reason must be non-empty and at most 1024 bytes".to_owned()));
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let at = at.unwrap_or(now);
        if at.abs_diff(now) > MAX_CLOCK_OFFSET_MS {
            return Err(OpenError::Config(format!(
                "--at {at} is more than a day from now ({now} in Unix milliseconds)"
            )));
        }
        let by = Actor { principal: Principal::program(self.by), role: Role::Admin, token: None };
        Ok(RestoreContext { by, at: Instant(at), reason: self.reason, keeps_cache_values })
    }
}

/// Verifies a snapshot file and returns its summary, for `slotkeeper snapshot verify` and `snapshot save`.
///
/// # Errors
/// Returns [`OpenError`] if the file is corrupt or has another format.
pub fn verify_snapshot(file: &Path) -> Result<SnapshotContents, OpenError> {
    raft::inspect(file)
}

/// `slotkeeper snapshot restore`.
///
/// # Errors
/// Returns [`OpenError`] if the arguments, snapshot or directory are unusable.
pub fn restore(args: RestoreArgs) -> Result<RestoreReport, OpenError> {
    let members = match &args.initial_members {
        Some(list) => parse_members(list).map_err(|error| OpenError::Config(error.to_string()))?,
        // Raft needs an address for each member. Port 0 marks a placeholder, because a single member has no peers.
        None => BTreeMap::from([(args.member_id, "127.0.0.1:0".to_owned())]),
    };
    // The time becomes part of the restored state, so members that used their own clocks would diverge.
    if members.len() > 1 && args.at.is_none() {
        let example = args.audit.clone().into_context(None, args.keep_cache_values)?.at.0;
        return Err(OpenError::Config(format!(
            "--at is required with several members so that all restore the same state; on each member, pass \
             --at {example}"
        )));
    }
    let context = args.audit.into_context(args.at, args.keep_cache_values)?;
    raft::restore(&args.file, &args.data_dir, args.member_id, &members, &context)
}

/// `slotkeeper force-new-group`.
///
/// # Errors
/// Returns [`OpenError`] if the arguments are invalid or the store is missing, locked or corrupt.
pub fn force_new_group(args: ForceNewGroupArgs) -> Result<RestoreReport, OpenError> {
    let context = args.audit.into_context(None, args.keep_cache_values)?;
    raft::force_new_group(&args.data_dir, args.advertise_peer_address.as_deref(), &context)
}

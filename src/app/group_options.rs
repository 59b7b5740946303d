//! Validates the options that decide which Raft group a controller belongs to, and how the other members reach it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use slotkeeper_cli::text_file;
use slotkeeper_core::domain::{MemberId, is_peer_address, is_plain_number};
use slotkeeper_driver::redis::Secret;

use super::args::ServeArgs;
use super::validation::{ConfigError, inconsistent};

/// Minimum length of the peer secret in bytes. A shorter secret would be too easy to guess.
const PEER_SECRET_MIN: usize = 16;

/// How a controller gets its group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupMode {
    /// It is the only member of a new group.
    Standalone,
    /// It founds a group together with the other `--initial-members`.
    Founding,
    /// It enters an existing group with `--join`.
    Joining,
}

/// How to join a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinConfig {
    /// API endpoints of existing members.
    pub endpoints: Vec<String>,
    /// File with the join token created by `member add`.
    pub token_file: PathBuf,
    /// CA certificates for the endpoints. `None` uses the system roots.
    pub ca_file: Option<PathBuf>,
}

pub(super) fn group_mode(args: &ServeArgs) -> Result<GroupMode, ConfigError> {
    let joins = !args.join.is_empty();
    let has_initial_members = !args.initial_members.is_empty();
    match (joins, has_initial_members) {
        (false, false) => Ok(GroupMode::Standalone),
        (false, true) => Ok(GroupMode::Founding),
        (true, false) => Ok(GroupMode::Joining),
        (true, true) => Err(inconsistent("--join and --initial-members are mutually exclusive")),
    }
}

/// Parses `1=host:port,2=host:port`. IDs and addresses must be unique.
pub(super) fn parse_members(text: &str) -> Result<BTreeMap<MemberId, String>, ConfigError> {
    let invalid = |part: &str, reason: &str| inconsistent(format!("--initial-members: {part:?} {reason}"));
    let mut members = BTreeMap::new();
    for part in text.split(',') {
        let (id, address) = part.split_once('=').ok_or_else(|| invalid(part, "is not N=HOST:PORT"))?;
        let id = match id.parse::<MemberId>() {
            Ok(number) if number > 0 && is_plain_number(id) => number,
            _ => return Err(invalid(part, "must start with a positive member ID")),
        };
        if !is_peer_address(address) {
            return Err(invalid(part, "has no HOST:PORT after the ="));
        }
        if members.values().any(|known: &String| known.eq_ignore_ascii_case(address)) {
            return Err(invalid(part, "has a duplicate address"));
        }
        if members.insert(id, address.to_owned()).is_some() {
            return Err(invalid(part, "has a duplicate member ID"));
        }
    }
    Ok(members)
}

/// Returns the settings of `--join`, or `None` if this member does not join an existing group.
pub(super) fn join(args: &ServeArgs) -> Result<Option<JoinConfig>, ConfigError> {
    let endpoints = args.join.clone();
    let ca_file = args.join_ca_file.clone();
    match (endpoints.is_empty(), args.join_token_file.clone()) {
        (true, None) => Ok(None),
        (false, Some(token_file)) => Ok(Some(JoinConfig { endpoints, token_file, ca_file })),
        (true, Some(_)) => Err(inconsistent("--join-token-file needs --join")),
        (false, None) => Err(inconsistent("--join needs --join-token-file")),
    }
}

/// Checks the options that decide how the other members reach this one. `peer_address` is the advertised address.
pub(super) fn check_peers(
    peer_listen: Option<SocketAddr>,
    peer_address: Option<&str>,
    mode: GroupMode,
) -> Result<(), ConfigError> {
    if mode == GroupMode::Joining && peer_listen.is_none() {
        return Err(inconsistent("--join needs --peer-listen"));
    }
    let is_standalone = mode == GroupMode::Standalone;
    let Some(address) = peer_address else {
        // A standalone member advertises its listen address, and other members could not connect to a wildcard.
        if is_standalone && peer_listen.is_some_and(|listen| listen.ip().is_unspecified()) {
            return Err(inconsistent("--peer-listen is a wildcard address: also pass --advertise-peer-address"));
        }
        return Ok(());
    };
    if !is_standalone {
        return Err(inconsistent(
            "--advertise-peer-address is only for a standalone member; other members get their address from \
             --initial-members or `member add`",
        ));
    }
    if peer_listen.is_none() {
        return Err(inconsistent("--advertise-peer-address needs --peer-listen"));
    }
    if !is_peer_address(address) {
        return Err(inconsistent(format!("--advertise-peer-address {address:?} is not HOST:PORT")));
    }
    Ok(())
}

/// Checks that a founding member is in `--initial-members`. A standalone member has the ID 1, and a joining member gets
/// its ID from the group.
pub(super) fn check_member_id(
    args: &ServeArgs,
    initial_members: &BTreeMap<MemberId, String>,
) -> Result<(), ConfigError> {
    if initial_members.is_empty() {
        if args.member_id.is_some_and(|id| id != 1) {
            return Err(inconsistent("--member-id must be 1 without --initial-members"));
        }
        return Ok(());
    }
    let id = args.member_id.ok_or_else(|| inconsistent("--initial-members needs --member-id"))?;
    if !initial_members.contains_key(&id) {
        return Err(inconsistent(format!("--member-id {id} is not in --initial-members")));
    }
    if args.peer_listen.is_none() {
        return Err(inconsistent("--initial-members needs --peer-listen"));
    }
    Ok(())
}

pub(super) fn peer_secret(path: &Path) -> Result<Secret, ConfigError> {
    let invalid = |reason: &str| inconsistent(format!("--peer-secret-file {}: {reason}", path.display()));
    let text = text_file::read(path).map_err(|error| invalid(&error.to_string()))?;
    if text.trim().len() < PEER_SECRET_MIN {
        return Err(invalid(&format!("the secret must have at least {PEER_SECRET_MIN} characters")));
    }
    Ok(Secret::new(text.trim()))
}

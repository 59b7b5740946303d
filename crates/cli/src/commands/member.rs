//! `slotkeeper member`: changes which controllers are in the Raft group. It does not concern Redis nodes.
//!
//! A new member passes through three roles. `member add` makes it *invited*, and returns a join token. When its process
//! starts with that token, it becomes a *learner*, which receives the log. `member promote` or `add --voter` makes it a
//! *voter* once it has caught up.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use slotkeeper_core::domain::MemberId;
use slotkeeper_core::wire::{MemberAdded, MemberRequest, MemberRole, MemberView};

use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::{Settings, duration};
use crate::shared::args::ReasonArgs;
use crate::shared::prompt::confirm;
use crate::term::table::{left, render, right};

const CHANGING_MEMBERSHIP: &str = "changing the membership";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A member counts as reachable if the leader heard from it less than this many milliseconds ago.
const MAX_CONTACT_AGE_MS: u64 = 2_000;
/// Maximum number of log entries that a learner may lag when it is promoted.
const MAX_PROMOTION_LAG: u64 = 1_000;

#[derive(Subcommand, Clone, Debug)]
pub enum MemberCommand {
    /// List members and their replication lag
    List,
    /// Add a member and print its join token
    Add(AddArgs),
    /// Promote a learner to voter once it has caught up
    Promote(MemberArgs),
    /// Change a member's peer address; restart the member at the new address first
    Set(MemberSetArgs),
    /// Permanently remove a member, whether or not it is running
    Remove(MemberRemoveArgs),
    /// Transfer leadership to a voter
    Transfer(MemberArgs),
}

#[derive(Args, Clone, Debug)]
pub struct AddArgs {
    /// Address at which the other members reach the new member
    #[arg(long = "advertise-peer-address", value_name = "HOST:PORT")]
    pub peer_address: String,
    /// Wait until the member has joined and caught up, then promote it
    #[arg(long)]
    pub voter: bool,
    /// Timeout for --voter
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10m", requires = "voter")]
    pub wait: Duration,
    /// Write the join token to this file (mode 0600) instead of stdout
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MemberArgs {
    /// Member id
    #[arg(value_name = "MEMBER")]
    pub member: MemberId,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MemberSetArgs {
    /// Member id
    #[arg(value_name = "MEMBER")]
    pub member: MemberId,
    /// New address at which the other members reach this member
    #[arg(long = "advertise-peer-address", value_name = "HOST:PORT")]
    pub peer_address: String,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MemberRemoveArgs {
    /// Member id
    #[arg(value_name = "MEMBER")]
    pub member: MemberId,
    /// Remove even if the remaining voters have no quorum; writes fail until they regain it
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

pub fn run(command: MemberCommand, settings: &Settings) -> Result<(), CliError> {
    let api = Api::open(settings)?;
    match command {
        MemberCommand::List => {
            let members = api.call(api.client.members())?;
            show(&members, settings)
        }
        MemberCommand::Add(args) => add(&args, &api, settings),
        MemberCommand::Promote(args) => {
            let members =
                api.call_while(CHANGING_MEMBERSHIP, api.client.promote_member(args.member, args.reason.text()?))?;
            print_result(&format!("Member {} is now a voter.", args.member), &members, settings)
        }
        MemberCommand::Set(args) => {
            let body = MemberRequest { peer_address: args.peer_address, reason: args.reason.text()? };
            let members = api.call_while(CHANGING_MEMBERSHIP, api.client.change_member(args.member, &body))?;
            print_result(
                &format!("Member {} now has peer address {}.", args.member, body.peer_address),
                &members,
                settings,
            )
        }
        MemberCommand::Remove(args) => remove(&args, &api, settings),
        MemberCommand::Transfer(args) => {
            let members = api.call_while(
                "transferring the leadership",
                api.client.transfer_leadership(args.member, args.reason.text()?),
            )?;
            print_result(&format!("Member {} is now the leader.", args.member), &members, settings)
        }
    }
}

fn remove(args: &MemberRemoveArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    if args.force {
        let members = api.call(api.client.members())?;
        if members.iter().all(|member| !member.leader) {
            settings.output.note("warning: no leader; the removal cannot start until the group has a quorum");
        } else if let Some(quorum_warning) = quorum_warning(&members, args.member) {
            settings.output.note(&format!("warning: {quorum_warning}"));
        }
    }
    confirm(settings, &format!("Permanently remove member {} from the group?", args.member))?;
    let members =
        api.call_while(CHANGING_MEMBERSHIP, api.client.remove_member(args.member, args.force, args.reason.text()?))?;
    // A forced removal can return before it has committed, because the remaining voters may have no quorum.
    if args.force && members.iter().any(|member| member.id == args.member) {
        let quorum_warning = quorum_warning(&members, args.member);
        let message =
            quorum_warning.unwrap_or_else(|| format!("member {} will be removed when the change commits", args.member));
        return Err(CliError::Exit(Exit::Unavailable, format!("removal started but not completed: {message}")));
    }
    print_result(&format!("Member {} removed.", args.member), &members, settings)
}

/// Returns a warning if the voters that remain after a removal would have no quorum.
fn quorum_warning(members: &[MemberView], leaving: MemberId) -> Option<String> {
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter);
    let remaining: Vec<&MemberView> = voters.filter(|member| member.id != leaving).collect();
    let reachable = remaining.iter().filter(|member| member.leader || has_recent_contact(member)).count();
    let needed = remaining.len() / 2 + 1;
    if remaining.is_empty() || reachable >= needed {
        return None;
    }
    Some(format!(
        "{reachable} of {} remaining voters reachable, {needed} required; writes and the removal of member \
         {leaving} are blocked until quorum is restored",
        remaining.len()
    ))
}

fn has_recent_contact(member: &MemberView) -> bool {
    member.last_contact_ms.is_some_and(|ms| ms < MAX_CONTACT_AGE_MS)
}

fn print_result(message: &str, members: &[MemberView], settings: &Settings) -> Result<(), CliError> {
    if settings.output.is_human_readable() { settings.output.text(message) } else { settings.output.json_list(members) }
}

fn show(members: &[MemberView], settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json_list(members);
    }
    let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
    let row = |member: &MemberView| {
        vec![
            member.id.to_string(),
            member.peer_address.clone(),
            if member.leader { "leader" } else { member.role.as_str() }.to_owned(),
            number(member.lag),
            member.last_contact_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms} ms ago")),
        ]
    };
    let columns = [right("MEMBER"), left("PEER ADDRESS"), left("ROLE"), right("LAG"), right("LAST CONTACT")];
    settings.output.text(&render(&columns, &members.iter().map(row).collect::<Vec<_>>()))
}

fn add(args: &AddArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let body = MemberRequest { peer_address: args.peer_address.clone(), reason: args.reason.text()? };
    // Open the token file before adding the member. The API returns the join token only once, so the token would be
    // lost if the file could not be opened afterwards.
    let file = match &args.join_token_file {
        Some(path) => Some(open_secret(path).map_err(|error| CliError::from(error).context(path.display()))?),
        None => None,
    };
    let added = api.call_while(CHANGING_MEMBERSHIP, api.client.add_member(&body))?;
    if let (Some(file), Some(path)) = (file, &args.join_token_file) {
        write_secret(&file, &added.token).map_err(|error| CliError::from(error).context(path.display()))?;
    }
    let output = settings.output;
    if output.is_human_readable() {
        output.note(&join_instructions(&added, args, &api.client.endpoints().join(",")));
        if args.join_token_file.is_none() {
            output.text(&added.token)?;
        }
    } else {
        output.json(&added)?;
    }
    if args.voter { promote_when_ready(args, &added, api, settings) } else { Ok(()) }
}

/// Returns the text that tells the user how to start the new member.
fn join_instructions(added: &MemberAdded, args: &AddArgs, endpoint: &str) -> String {
    let file = args.join_token_file.as_deref().unwrap_or(Path::new("join.token")).display().to_string();
    let save_step = match args.join_token_file {
        Some(_) => String::new(),
        None => format!("save the token below (shown only once) to {file} and "),
    };
    let is_loopback = ["127.", "localhost:", "[::1]:"].iter().any(|start| args.peer_address.starts_with(start));
    let uses_tls = endpoint.starts_with("https:");
    let plaintext = if is_loopback || uses_tls { "" } else { " --allow-plaintext" };
    let credentials = if uses_tls {
        "--join-ca-file FILE\nFILE is the CA of the API certificate. Add the TLS and peer secret options that the \
         other members use."
    } else {
        "--peer-secret-file FILE\nFILE is a copy of the other members' peer secret (mode 0600)."
    };
    format!(
        "Member {} may join until {}; on its host, {save_step}run\n  slotkeeper serve --data-dir DIR \
         --listen HOST:PORT --peer-listen {}{plaintext} \\\n    --join {endpoint} --join-token-file {file} {credentials}",
        added.member_id, added.expires_at, args.peer_address
    )
}

/// Opens the destination of the join token: a regular file, which is given mode 0600, or a pipe. The file is not
/// truncated yet, so that its contents survive if the request for a new token fails.
fn open_secret(path: &Path) -> std::io::Result<std::fs::File> {
    use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
    let file = std::fs::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    if file.metadata()?.is_file() {
        // `OpenOptions::mode` applies only to a newly created file, so restrict an existing file explicitly.
        file.set_permissions(std::fs::Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

fn write_secret(mut file: &std::fs::File, secret: &str) -> std::io::Result<()> {
    if file.metadata()?.is_file() {
        file.set_len(0)?;
    }
    writeln!(file, "{secret}")
}

/// Waits until the member has joined and caught up, then promotes it.
fn promote_when_ready(args: &AddArgs, added: &MemberAdded, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let id = added.member_id;
    let deadline = Instant::now() + args.wait;
    let mut last_status = String::new();
    loop {
        let is_last = Instant::now() >= deadline;
        let members = api.call(api.client.members())?;
        let Some(member) = members.iter().find(|member| member.id == id) else {
            return Err(CliError::conflict(format!("member {id} was removed before it could be promoted")));
        };
        if member.role == MemberRole::Voter {
            break;
        }
        let progress = JoinProgress::of(member);
        let status = progress.describe();
        if status != last_status {
            settings.output.note(&format!("member {id} {status}"));
            last_status = status;
        }
        if progress.has_caught_up() {
            match api.call_while(CHANGING_MEMBERSHIP, api.client.promote_member(id, args.reason.text()?)) {
                Ok(_) => break,
                Err(CliError::Exit(Exit::Conflict, message)) => settings.output.note(&message),
                Err(error) => return Err(error),
            }
        }
        if is_last {
            return Err(CliError::Exit(
                Exit::Unavailable,
                format!("member {id} {last_status}: not promoted within {:?}", args.wait),
            ));
        }
        api.pause(POLL_INTERVAL);
    }
    settings.output.note(&format!("member {id} is now a voter"));
    Ok(())
}

/// How far a member that is not yet a voter has come.
#[derive(Clone, Copy)]
enum JoinProgress {
    Invited,
    Unreachable,
    Replicating { lag: u64 },
}

impl JoinProgress {
    fn of(member: &MemberView) -> Self {
        if member.role == MemberRole::Invited {
            return Self::Invited;
        }
        match member.lag {
            Some(lag) if has_recent_contact(member) => Self::Replicating { lag },
            _ => Self::Unreachable,
        }
    }

    const fn has_caught_up(self) -> bool {
        matches!(self, Self::Replicating { lag } if lag <= MAX_PROMOTION_LAG)
    }

    fn describe(self) -> String {
        match self {
            Self::Invited => "has not joined yet".to_owned(),
            Self::Unreachable => "is a learner and not reachable yet".to_owned(),
            Self::Replicating { lag } => format!("is a learner, {lag} entries behind"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn existing_token_file_is_restricted_to_its_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("join.token");
        std::fs::write(&path, "an earlier one").unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        let file = open_secret(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "an earlier one", "opening must not truncate");
        write_secret(&file, "new").unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "new\n");
        write_secret(&open_secret(Path::new("/dev/null")).unwrap(), "new").unwrap();
        assert!(open_secret(&dir.path().join("nowhere/join.token")).is_err());
    }
}

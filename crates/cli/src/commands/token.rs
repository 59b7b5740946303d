//! `slotkeeper token`: creates, lists and revokes the bearer tokens with which programs call the controller's API.

use std::time::Duration;

use clap::{Args, Subcommand};
use slotkeeper_core::domain::{ClusterName, ClusterScope, PrincipalName, Role, TokenId};
use slotkeeper_core::wire::{Timestamp, TokenCreate, TokenView};

use super::plan::now;
use crate::api::Api;
use crate::error::CliError;
use crate::settings::{Settings, duration};
use crate::shared::args::ReasonArgs;
use crate::shared::prompt::confirm;
use crate::term::table::{left, render};

#[derive(Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Create a token; its secret is shown only once
    Create(TokenCreateArgs),
    /// List tokens and sessions
    List,
    /// Revoke a token or a session
    Revoke(RevokeArgs),
}

#[derive(Args, Clone, Debug)]
pub struct TokenCreateArgs {
    /// Name of the user or service
    #[arg(value_name = "NAME")]
    pub name: PrincipalName,
    /// client, mover, viewer, maintainer, operator, approver, engineer or admin
    #[arg(long, value_name = "ROLE")]
    pub role: Role,
    /// Limit the token to these clusters [default: all clusters]
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub clusters: Option<Vec<ClusterName>>,
    /// Token lifetime, such as 30d [default: no expiry]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub expires_in: Option<Duration>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct RevokeArgs {
    /// Token id
    #[arg(value_name = "TOKEN")]
    pub token: TokenId,
}

pub fn run(command: TokenCommand, settings: &Settings) -> Result<(), CliError> {
    let api = Api::open(settings)?;
    match command {
        TokenCommand::Create(args) => create(args, &api, settings),
        TokenCommand::List => list(&api, settings),
        TokenCommand::Revoke(args) => revoke(&args, &api, settings),
    }
}

fn create(args: TokenCreateArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let output = settings.output;
    // The user probably meant `--clusters`. Ignoring `--cluster` would create a token for all clusters.
    if let (Some(name), None) = (&settings.cluster_flag, &args.clusters) {
        return Err(CliError::invalid(format!("--cluster does not limit a token; use --clusters {name}")));
    }
    let expires_at = args.expires_in.map(|after| Timestamp(now().plus_ms(to_millis(after))));
    let clusters = args.clusters.map_or(ClusterScope::ALL, ClusterScope::only);
    let body = TokenCreate { name: args.name, role: args.role, clusters, expires_at, reason: args.reason.text()? };
    let created = api.call(api.client.create_token(&body))?;
    if !output.is_human_readable() {
        return output.json(&created);
    }
    output.note(&format!("Token {} for {}; its secret is not shown again:", created.token.id, created.token.principal));
    output.text(&created.secret)
}

fn list(api: &Api, settings: &Settings) -> Result<(), CliError> {
    let output = settings.output;
    let tokens = api.call(api.client.tokens())?;
    if !output.is_human_readable() {
        return output.json_list(&tokens);
    }
    let row = |token: &TokenView| {
        vec![
            token.id.to_string(),
            if token.is_session { "session" } else { "token" }.to_owned(),
            token.principal.to_string(),
            token.grants.to_string(),
            token.created_at.to_string(),
            token.expires_at.map_or_else(|| "never".to_owned(), |at| at.to_string()),
            token.principal.creator().map(ToString::to_string).unwrap_or_default(),
        ]
    };
    let columns = [
        left("TOKEN"),
        left("KIND"),
        left("HOLDER"),
        left("ROLE"),
        left("CREATED"),
        left("EXPIRES"),
        left("CREATED BY"),
    ];
    output.text(&render(&columns, &tokens.iter().map(row).collect::<Vec<_>>()))
}

fn revoke(args: &RevokeArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let output = settings.output;
    confirm(settings, &format!("Revoke token {}?", args.token))?;
    let response = api.call(api.client.revoke_token(&args.token))?;
    if output.is_human_readable() {
        output.text(&format!("Token {} revoked.", response.revoked))
    } else {
        output.json(&response)
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

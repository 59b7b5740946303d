//! Asks an existing Raft group to take this controller as a new member, for `--join`.

use std::time::Duration;

use anyhow::Context;
use slotkeeper_cli::text_file;
use slotkeeper_client::Client;
use tracing::{info, warn};

use super::config::Config;
use super::group_options::JoinConfig;
use crate::raft::{self, OpenError};

const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Joins the group, unless the data directory already belongs to a member.
pub(super) async fn join(config: &Config) -> anyhow::Result<Option<raft::Join>> {
    let Some(join) = &config.join else { return Ok(None) };
    if raft::has_member(&config.data_dir)? {
        return Ok(None);
    }
    let client = create_client(join)?;
    let response = match client.join().await {
        // Another attempt cannot succeed, so the exit code must not cause a restart.
        Err(error) if error.code() == Some("unauthenticated") => {
            let file = join.token_file.display();
            return Err(OpenError::Config(format!("the group refused the join token in {file}: {error}")).into());
        }
        outcome => outcome.with_context(|| format!("joining through {}", join.endpoints.join(", ")))?,
    };
    info!(member = response.member_id, group = response.group_id, "joining");
    if config.peer_address.as_ref() != Some(&response.peer_address) {
        warn!(
            address = response.peer_address,
            "the advertised address differs from --peer-listen; make sure that it routes to that listener"
        );
    }
    Ok(Some(raft::Join {
        group_id: response.group_id,
        member_id: response.member_id,
        members: response.members.into_iter().map(|peer| (peer.id, peer.peer_address)).collect(),
    }))
}

/// Returns a client for the API of the group, which authenticates with the join token.
fn create_client(join: &JoinConfig) -> Result<Client, OpenError> {
    let token = text_file::read(&join.token_file)
        .map_err(|error| OpenError::Config(format!("join token file {}: {error}", join.token_file.display())))?;
    let mut client = Client::builder(join.endpoints.clone()).token(token.trim()).timeout(JOIN_TIMEOUT);
    let mut flags = "--join".to_owned();
    if let Some(path) = &join.ca_file {
        flags = format!("--join with --join-ca-file {}", path.display());
        let authorities = text_file::read(path).map_err(|error| OpenError::Config(format!("{flags}: {error}")))?;
        client = client.authorities(authorities.into_bytes());
    }
    client.build().map_err(|error| OpenError::Config(format!("{flags}: {error}")))
}

//! Reads how much memory a server uses for keys, and how much it has left.

use slotkeeper_core::domain::{Address, TopologyShard};

use super::client::NodeClient;
use crate::memory::Memory;
use crate::nodes::NodesError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::info::Info;
use crate::redis::memory::parse_memory;
use crate::redis::probe::members;

/// Reads the memory of the shard's primary, also after a failover that the topology does not show yet. Returns `None`
/// if the server does not report it.
pub(in crate::redis) async fn read_memory(
    pool: &ConnectionPool,
    shard: &TopologyShard,
) -> Result<Option<Memory>, NodesError> {
    let mut first_error = None;
    for address in members(shard).map(Address::from) {
        match read_info(&NodeClient::new(pool, &address)).await {
            Ok(reply) => {
                let info = Info::parse(&reply);
                if info.get("role") != Some("slave") {
                    return Ok(parse_memory(address, &info));
                }
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| NodesError::Unavailable(format!("shard {} has no primary", shard.id))))
}

pub(super) async fn read_info(server: &NodeClient<'_>) -> Result<String, NodesError> {
    let reply = server.pipeline(vec![command(&["INFO"])]).await?.remove(0);
    Ok(text(&server.check_reply(Ok(reply), &["INFO"])?).unwrap_or_default().to_owned())
}

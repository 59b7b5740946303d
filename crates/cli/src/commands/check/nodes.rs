//! The table of nodes that `slotkeeper check --seed` prints: each node's role, slots, condition, load and version.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use slotkeeper_core::domain::{Condition, Topology};
use slotkeeper_core::wire::{NodeRole, NodeStatusView, NodeView};

use crate::api::Api;
use crate::error::CliError;
use crate::shared::load;
use crate::term::table::{left, render, right};

/// How long a controller in this process may take for its first poll of the nodes.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the nodes once the controller has polled them, each primary followed by its replicas.
pub(super) fn read_nodes(api: &Api) -> Result<Vec<NodeView>, CliError> {
    let deadline = Instant::now() + STATUS_TIMEOUT;
    let is_polled = |node: &NodeView| node.status.as_ref().is_some_and(|status| status.condition != Condition::Unknown);
    let mut nodes = api.call_while("checking the nodes", async {
        loop {
            let nodes = api.cluster.nodes().await?;
            if nodes.iter().all(is_polled) || Instant::now() >= deadline {
                return Ok(nodes);
            }
            tokio::time::sleep(STATUS_POLL_INTERVAL).await;
        }
    })?;
    let primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
    let primaries: BTreeMap<_, _> = primaries.map(|node| (node.shard.clone(), node.address.clone())).collect();
    nodes.sort_by_cached_key(|node| {
        let primary_address = primaries.get(&node.shard);
        let is_replica = node.role != NodeRole::Primary;
        (primary_address, is_replica, node.address.clone())
    });
    Ok(nodes)
}

pub(super) fn format_nodes(nodes: &[NodeView], topology: &Topology) -> String {
    let row = |node: &NodeView| {
        let status = node.status.as_ref();
        let is_primary = node.role == NodeRole::Primary;
        let mut cells = vec![
            format!("{}{}", if is_primary { "" } else { "  " }, node.address),
            node.role.as_str().to_owned(),
            if is_primary { topology.table.count_of(&node.shard).to_string() } else { String::new() },
            status.map_or("-", |status| status.condition.as_str()).to_owned(),
        ];
        cells.extend(load::cells(status.and_then(NodeStatusView::current_load)));
        let server = status.and_then(|status| status.server.as_ref());
        cells.push(server.map_or_else(|| "-".to_owned(), |server| format!("{} {}", server.product, server.version)));
        cells
    };
    let mut columns = vec![left("NODE"), left("ROLE"), right("SLOTS"), left("CONDITION")];
    columns.extend(load::COLUMNS);
    columns.push(left("SERVER"));
    render(&columns, &nodes.iter().map(row).collect::<Vec<_>>())
}

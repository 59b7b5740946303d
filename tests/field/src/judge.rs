//! Compares the servers with the goal of a request. The judge only reads.

use std::slice;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::deployment::Deployment;
use crate::layout::{Layout, Shard, find_field, list_hosts};
use crate::network::Host;
use crate::process::{log, retry};
use crate::request::Goal;

/// Two default node timeouts. That is enough for gossip, but not for a slow full sync that a request has left behind.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// After a failover, the former primary may need a slow full sync, which is no part of the request.
pub const FAILOVER_SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

/// Waits until all servers agree on the requested shape. Returns it with the goal's order and weights.
pub fn wait_for_shape(deployment: &Deployment, goal: &Goal, timeout: Duration) -> Result<Layout> {
    let observe = || {
        let layout = Layout::observe(deployment, &list_hosts(&goal.shards))?;
        Ok(Layout { shards: match_shards(&layout.shards, goal)?, ..layout })
    };
    let layout = retry(timeout, observe).context("the cluster does not have the requested shape")?;
    log(format_args!("The shards are {:?}", layout.shards));
    Ok(layout)
}

fn match_shards(shards: &[Shard], goal: &Goal) -> Result<Vec<Shard>> {
    ensure!(shards.len() == goal.shards.len(), "expected {} shards, but found {shards:?}", goal.shards.len());
    let hosts_of = |shard| list_hosts(slice::from_ref(shard));
    let mut matches = Vec::new();
    for (index, expected) in goal.shards.iter().enumerate() {
        let shard = if goal.may_regroup {
            shards.get(index).filter(|shard| shard.hosts.len() == expected.hosts.len())
        } else {
            shards.iter().find(|shard| hosts_of(shard) == hosts_of(expected))
        };
        let shard = shard.with_context(|| format!("expected a shard like {:?} in {shards:?}", expected.hosts))?;
        matches.push(Shard { weight: expected.weight, ..shard.clone() });
    }
    Ok(matches)
}

/// Checks that the removed servers are empty and alone.
///
/// `reported` has the sources of the slots in a data loss report. Redis 8 keeps their keys after a late hand-over. They
/// can be the only copy of a write, so slotkeeper warns and leaves that server as it is.
pub fn check_removals(deployment: &Deployment, hosts: &[Host], reported: &[Host]) -> Result<()> {
    for &host in hosts {
        if reported.contains(&host) && deployment.call(host, "INFO keyspace")?.text().contains("db0:") {
            continue;
        }
        let nodes = deployment.call(host, "CLUSTER NODES")?.text();
        ensure!(nodes.lines().count() == 1, "the removed {host} still knows other nodes:\n{nodes}");
        let keys = deployment.call(host, "DBSIZE")?.number();
        ensure!(keys == 0, "the removed {host} still has {keys} keys");
    }
    Ok(())
}

/// Checks that no server has evicted a key. The operator never acknowledges `memory`.
pub fn check_evictions(deployment: &Deployment, hosts: &[Host]) -> Result<()> {
    for &host in hosts {
        let info = deployment.call(host, "INFO stats")?.text();
        let count = find_field(&info, "evicted_keys")?;
        ensure!(count == "0", "{host} has evicted {count} keys");
    }
    Ok(())
}

/// Returns how often a server has redirected a command in a half-moved slot since it started.
pub fn count_ask_redirects(deployment: &Deployment, host: Host) -> Result<usize> {
    let info = deployment.call(host, "INFO errorstats")?.text();
    Ok(find_field(&info, "errorstat_ASK").unwrap_or("0").trim_start_matches("count=").parse()?)
}

/// Checks that a roll has restarted every server and changed nothing else, and that other requests restart none.
pub fn check_restarts(before: &Layout, after: &Layout, is_roll: bool, crashed: Option<Host>) -> Result<()> {
    for (host, run_id) in after.run_ids.iter().filter(|&(&host, _)| Some(host) != crashed) {
        let has_restarted = before.run_ids.get(host).is_some_and(|former| former != run_id);
        ensure!(has_restarted == is_roll, "{host} {}", if is_roll { "did not restart" } else { "restarted" });
    }
    ensure!(!is_roll || before.shards == after.shards, "the roll did not restore {:?}", before.shards);
    Ok(())
}

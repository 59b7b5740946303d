//! Forms a Redis cluster from the servers of `dev --with-redis`, or waits for it to come back after a restart.

use std::time::{Duration, Instant};

use redis::{Connection, Value, cmd};
use slotkeeper_core::domain::SLOT_COUNT;

const FORM_TIMEOUT: Duration = Duration::from_secs(30);
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);

/// Forms a cluster with evenly divided slots. Resumes an interrupted attempt. `connections` has one connection for
/// each of `ports`.
pub(super) fn form_cluster(ports: &[u16], connections: &mut [Connection]) -> anyhow::Result<()> {
    let count = connections.len();
    for (index, connection) in connections.iter_mut().enumerate() {
        let info: String = cmd("CLUSTER").arg("INFO").query(connection)?;
        // Only a server that an earlier attempt has not touched gets its slots.
        if info.contains("cluster_slots_assigned:0\r") && info.contains("cluster_known_nodes:1\r") {
            let first = (SLOT_COUNT * index).div_ceil(count);
            let last = (SLOT_COUNT * (index + 1)).div_ceil(count) - 1;
            // Redis 6.2 lacks ADDSLOTSRANGE.
            let slots: Vec<usize> = (first..=last).collect();
            let () = cmd("CLUSTER").arg("ADDSLOTS").arg(slots).query(connection)?;
            // Fails harmlessly if the config epoch is already set.
            drop(cmd("CLUSTER").arg("SET-CONFIG-EPOCH").arg(index + 1).query::<Value>(connection));
        }
    }
    for port in &ports[1..] {
        let () = cmd("CLUSTER").arg("MEET").arg("127.0.0.1").arg(*port).query(&mut connections[0])?;
    }
    wait_until_healthy(connections, Some(count), FORM_TIMEOUT)
}

/// Gives a restarted cluster some time to become healthy. A timeout is no error: the cluster may be waiting for nodes
/// that the user added, which `dev` does not start. The controller reports those nodes if they are down.
pub(super) fn wait_for_restart(connections: &mut [Connection]) -> anyhow::Result<()> {
    match wait_until_healthy(connections, None, RESTART_TIMEOUT) {
        Err(error) if error.is::<ClusterTimeout>() => Ok(()),
        result => result,
    }
}

/// Waits until `is_healthy` holds for every server. Fails with `ClusterTimeout` after `time_limit`.
fn wait_until_healthy(
    connections: &mut [Connection],
    count: Option<usize>,
    time_limit: Duration,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + time_limit;
    for connection in connections {
        loop {
            let is_last = Instant::now() > deadline;
            let info: String = cmd("CLUSTER").arg("INFO").query(connection)?;
            if is_healthy(&info, count) {
                break;
            }
            if is_last {
                return Err(ClusterTimeout(info).into());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
    Ok(())
}

/// Whether the `CLUSTER INFO` reply `info` shows a healthy cluster of `count` nodes. If `count` is `None`, accepts a
/// healthy cluster of any size, and also a lone node without slots, such as one that was removed from its cluster.
fn is_healthy(info: &str, count: Option<usize>) -> bool {
    let has_line = |line: &str| info.lines().any(|info| info == line);
    match count {
        Some(count) => has_line("cluster_state:ok") && has_line(&format!("cluster_known_nodes:{count}")),
        None => {
            has_line("cluster_state:ok") || (has_line("cluster_known_nodes:1") && has_line("cluster_slots_assigned:0"))
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("timed out waiting for the Redis cluster to form: {0}")]
struct ClusterTimeout(String);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_does_not_wait_for_a_removed_node() {
        let info = |state: &str, slots: u32, nodes: usize| {
            format!("cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_known_nodes:{nodes}\r\n")
        };
        for (info, formed, restarted) in [
            (info("ok", 16384, 3), true, true),
            (info("ok", 16384, 4), false, true),
            (info("fail", 16384, 3), false, false),
            (info("fail", 0, 3), false, false),
            (info("fail", 0, 1), false, true),
            (info("fail", 5461, 1), false, false),
        ] {
            assert_eq!((is_healthy(&info, Some(3)), is_healthy(&info, None)), (formed, restarted), "{info}");
        }
    }
}

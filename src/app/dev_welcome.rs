//! Prints the banner of `slotkeeper dev`, the controller for trying the product out, once its API is ready.
//!
//! The banner names the endpoint and the Redis nodes, and suggests the next commands to run. Those depend on what `dev`
//! has set up for its cluster `default`: Redis servers of its own, a sample with an open plan, or an empty cluster.

use std::io::Write as _;
use std::net::SocketAddr;

use slotkeeper_core::domain::{Address, ClusterName, DriverKind};

use super::redis_servers::free_ports;
use crate::controller::Controller;

/// Prints the startup banner. `started` lists the ports of the Redis servers that `dev` launched. These can differ from
/// the cluster's current nodes, because the user can add and remove nodes.
pub fn print_banner(address: SocketAddr, data_dir: &str, started: &[u16], controller: &Controller) {
    let nodes = if started.is_empty() { Vec::new() } else { nodes(controller) };
    let ports = nodes.iter().map(|node| node.port).chain(started.iter().copied());
    // Suggest a port for a new node. Search above all known ports, because the port of a stopped node looks free.
    let free = ports.max().and_then(find_free_port_above);
    let driver = controller.cluster(&default_name()).map_or(DriverKind::Redis, |cluster| cluster.driver);
    let text = text(address, data_dir, driver, started, &nodes, free, open_plan(controller));
    // A closed stdout must not stop the controller.
    drop(std::io::stdout().write_all(text.as_bytes()));
    drop(std::io::stdout().flush());
}

fn find_free_port_above(port: u16) -> Option<u16> {
    let ports = free_ports(1, port.checked_add(1)?).ok()?;
    ports.first().copied()
}

/// The path of the review page of the first unfinished plan.
fn open_plan(controller: &Controller) -> Option<String> {
    controller.clusters().iter().find_map(|cluster| {
        let record = cluster.plans.values().find(|record| !record.state().is_final())?;
        Some(slotkeeper_render::html::review_path(&cluster.name, &record.plan.id))
    })
}

fn default_name() -> ClusterName {
    ClusterName::new("default").expect("`default` is a valid cluster name")
}

/// Sorted node addresses of the `default` cluster.
fn nodes(controller: &Controller) -> Vec<Address> {
    let Ok(cluster) = controller.cluster(&default_name()) else { return Vec::new() };
    let mut nodes: Vec<Address> = cluster.nodes.values().map(|node| Address::from(&node.value)).collect();
    nodes.sort();
    nodes
}

/// Returns the banner. `free` is a port for a further Redis server, and `plan` is the path of an open plan's page.
fn text(
    address: SocketAddr,
    data_dir: &str,
    driver: DriverKind,
    started: &[u16],
    nodes: &[Address],
    free: Option<u16>,
    plan: Option<String>,
) -> String {
    let next = suggest_commands(address, driver, started, nodes, free, plan.is_some());
    let servers = if nodes.is_empty() {
        String::new()
    } else {
        let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        format!("Redis servers of the cluster `default`: {}.\n", nodes.join(", "))
    };
    let review = plan.map(|path| format!("Review the open plan: http://{address}{path}\n")).unwrap_or_default();
    format!(
        "slotkeeper {version} for development: http://{address} (documentation at /docs), state in {data_dir}\n\
         Web console: http://{address}/ui\n{review}\
         {servers}No token is needed. Try, in another terminal:\n\n  {next}\n\n\
         Press Ctrl-C to stop. The state is kept.\n",
        version = env!("CARGO_PKG_VERSION"),
        next = next.join("\n  "),
    )
}

/// Returns the commands that a new user can try next.
fn suggest_commands(
    address: SocketAddr,
    driver: DriverKind,
    started: &[u16],
    nodes: &[Address],
    free: Option<u16>,
    has_open_plan: bool,
) -> Vec<String> {
    // The CLI needs no `--endpoint` for the default port.
    let endpoint = if address.port() == 7373 { String::new() } else { format!(" --endpoint http://{address}") };
    // For the suggested `redis-cli` command, prefer a server that `dev` started, because it is known to be running.
    let is_managed = |node: &&Address| node.host.as_str() == "127.0.0.1" && started.contains(&node.port);
    let mut next = Vec::new();
    if let Some(node) = nodes.iter().find(is_managed).or(nodes.first()) {
        let host = if is_managed(&node) { String::new() } else { format!("-h {} ", node.host) };
        next.push(format!("redis-cli -c {host}-p {} set greeting hello", node.port));
    }
    match Setup::of(driver, started, has_open_plan) {
        Setup::OpenPlan => next.push(format!("slotkeeper plan list{endpoint}")),
        Setup::SlotTableOnly => {
            next.push(format!("slotkeeper apply --add 10.0.0.1:9000 --add 10.0.0.2:9000{endpoint}"));
            next.push(format!("curl http://{address}/v1/clusters/default/topology"));
        }
        Setup::CacheOrService => {
            next.push(format!("slotkeeper plan create --add 127.0.0.1:11211 --add 127.0.0.1:11212{endpoint}"));
        }
        Setup::RedisOfUser => {
            next.push(format!("slotkeeper cluster adopt --seed 127.0.0.1:7000{endpoint}"));
            next.push(format!("slotkeeper plan create --add 127.0.0.1:7003 --reason 'scale out'{endpoint}"));
        }
        Setup::RedisOfDev => {
            if let Some(free) = free {
                next.push(format!(
                    "redis-server --port {free} --cluster-enabled yes --cluster-allow-replica-migration no \\\n    \
                     --appendonly yes --appendfsync always --dir $(mktemp -d) &"
                ));
                next.push(format!("slotkeeper apply --endpoint http://{address} --add 127.0.0.1:{free}"));
            }
        }
    }
    next
}

/// What the cluster `default` offers to try out.
enum Setup {
    /// A plan is unfinished, such as that of the sample.
    OpenPlan,
    SlotTableOnly,
    CacheOrService,
    /// The user must bring a Redis cluster.
    RedisOfUser,
    /// `dev` has started Redis servers.
    RedisOfDev,
}

impl Setup {
    const fn of(driver: DriverKind, started: &[u16], has_open_plan: bool) -> Self {
        let has_started_servers = !started.is_empty();
        match driver {
            _ if has_open_plan && !has_started_servers => Self::OpenPlan,
            DriverKind::None => Self::SlotTableOnly,
            DriverKind::Cache | DriverKind::Manual => Self::CacheOrService,
            DriverKind::Redis if has_started_servers => Self::RedisOfDev,
            DriverKind::Redis => Self::RedisOfUser,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn banner_lists_current_nodes_and_a_free_port() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7373));
        let nodes: [Address; 3] = [7002, 7003, 7004].map(|port| format!("127.0.0.1:{port}").parse().unwrap());
        let banner = text(address, "dir", DriverKind::Redis, &[7001, 7002, 7003], &nodes, Some(7005), None);
        assert!(banner.contains("`default`: 127.0.0.1:7002, 127.0.0.1:7003, 127.0.0.1:7004.\n"), "{banner}");
        assert!(banner.contains("redis-cli -c -p 7002 set") && !banner.contains("7001"), "{banner}");
        assert!(banner.contains("redis-server --port 7005 ") && banner.contains(" --add 127.0.0.1:7005"), "{banner}");
        let banner = text(address, "dir", DriverKind::Redis, &[7001], &["10.0.0.9:7002".parse().unwrap()], None, None);
        assert!(
            banner.contains("redis-cli -c -h 10.0.0.9 -p 7002 set") && !banner.contains("slotkeeper apply"),
            "{banner}"
        );
        let banner = text(address, "dir", DriverKind::Redis, &[], &[], None, None);
        assert!(banner.contains("cluster adopt --seed ") && !banner.contains("Redis servers"), "{banner}");
        let banner = text(address, "dir", DriverKind::Cache, &[], &[], None, None);
        assert!(banner.contains("plan create --add ") && !banner.contains("adopt"), "{banner}");
    }
}
